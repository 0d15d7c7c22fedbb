//! Access control: the names of callers, their permissions, and revocations.
//!
//! A [`Principal`] is the name in a certificate. The cluster replicates a [`Policy`], in which an operator restricts
//! clients to [`Grant`]s, and revokes names and certificates. The [`Authorizer`] of a state machine decides which
//! grants its commands and queries need. `docs/operate/access.md` has the threat model and the operator's procedures.
//!
//! # Where requests are checked
//!
//! The policy changes through the Raft log, so each check uses the policy as of some entry.
//!
//! | Request | Checked by | Against the policy as of |
//! |---|---|---|
//! | a command | the leader, as it appends the entry | the last entry of its log |
//! | a query | the node that answers it | both the last applied entry and the last entry of its log |
//! | any other | the node that receives it | the last entry of its log |
//!
//! So a command is in the log only if it is permitted at its position, and replicas apply it without another check. A
//! refused command uses no disk space, and two versions of an authorizer cannot make replicas diverge.
//!
//! # Your own state machine
//!
//! A restricted client may send your state machine only what `authorize_command` and `authorize_query` allow, and by
//! default they allow nothing. They see the request and the client's grants, but not the state. Check permissions that
//! depend on the state in `apply` or `query_in`, whose context has the caller.
//!
//! ```
//! use std::collections::BTreeMap;
//!
//! use rivven_cluster::Replicated;
//! use rivven_cluster::access::{Access, Denial, Permissions, Resource};
//! use rivven_cluster::state_machine::Context;
//!
//! #[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
//! struct Pages {
//!     /// The last author of each page, by the name of the page.
//!     authors: BTreeMap<String, String>,
//! }
//!
//! impl Replicated for Pages {
//!     type Command = String;
//!     type Answer = ();
//!     type Query = String;
//!     type Reply = Option<String>;
//!
//!     fn apply(&mut self, context: &Context, page: String) {
//!         if let Some(caller) = context.caller {
//!             self.authors.insert(page, caller.to_string());
//!         }
//!     }
//!
//!     fn query(&self, page: String) -> Option<String> {
//!         self.authors.get(&page).cloned()
//!     }
//!
//!     fn authorize_command(permissions: &Permissions<'_>, page: &String) -> Result<(), Denial> {
//!         permissions.require_name(Access::Write, Resource::Custom, page)
//!     }
//!
//!     fn authorize_query(permissions: &Permissions<'_>, page: &String) -> Result<(), Denial> {
//!         permissions.require_name(Access::Read, Resource::Custom, page)
//!     }
//! }
//! ```
//!
//! For a request that affects all names with a prefix, call [`Permissions::require`] instead of `require_name`.
//!
//! If you implement `StateMachine` or `Database` instead of `Replicated`, return an [`Authorizer`] with the same two
//! checks. Only the leader checks a command, so you can change the checks without a new version of the state machine.

mod denial;
mod grant;
mod permissions;
mod policy;
pub(crate) mod principal;

pub use self::denial::{Denial, DenialKind};
pub use self::grant::{Access, Grant, Resource};
pub(crate) use self::permissions::quote_name;
pub use self::permissions::{Authorizer, Permissions};
pub use self::policy::{Change, Policy, PolicyError, Revocation};
pub use self::principal::{CertificateId, ParseError, Principal, Sender};
pub use crate::base::features::{ACCESS_CHANGES, ACCESS_CONTROL};

#[cfg(test)]
mod tests;
