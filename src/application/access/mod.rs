//! Access control: the names of callers, their permissions, and revocations.
//!
//! A [`Principal`] is the name in a certificate. The cluster replicates a [`Policy`], in which an operator restricts
//! clients to [`Grant`]s, and revokes names and certificates. A state machine tells with an [`Authorizer`] which
//! permissions its commands and queries need. [The guide](crate::guide::access) has the threat model and the tasks.
//!
//! # Where requests are checked
//!
//! | Request | Checked by | Against the policy |
//! |---|---|---|
//! | a proposal | the leader, as it appends the entry | after the last entry of its log |
//! | a query | the node that answers it | after the last applied entry, and after the last entry of its log |
//! | any other | the node that receives it | after the last entry of its log |
//!
//! So a command is in the log only if it is permitted at its position, and replicas apply it without another check. A
//! refused command uses no disk space, and two versions of an authorizer cannot make replicas diverge.

mod denial;
mod grant;
mod permissions;
mod policy;
pub(crate) mod principal;

pub use self::denial::{Denial, DenialKind};
pub use self::grant::{Access, Grant, Resource};
pub(crate) use self::permissions::quoted;
pub use self::permissions::{Authorizer, Permissions};
#[doc(hidden)]
pub use self::policy::Change;
pub use self::policy::{ACCESS_CHANGES, ACCESS_CONTROL, Policy, PolicyError, Revocation};
pub use self::principal::{CertificateId, ParseError, Principal, Sender};

#[cfg(test)]
mod tests;
