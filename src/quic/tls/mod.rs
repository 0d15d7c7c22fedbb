//! Certificates: the authority of a cluster, and the identities that its certificates contain.

pub(super) mod authority;
pub(super) mod credentials;
pub(super) mod files;
pub(super) mod identity;
mod issuer;
pub(super) mod provider;
pub(super) mod token;
