//! Certificates: the authority of a cluster, and the identities that its certificates contain.

pub(super) mod authority;
pub(super) mod credentials;
pub(super) mod identity;
pub(super) mod token;
