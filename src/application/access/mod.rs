//! Access control: the names of callers, their permissions, and revocations.
//!
//! A [`Principal`] is the name in a certificate. The cluster replicates a [`Policy`], in which an operator restricts
//! clients to [`Grant`]s, and revokes names and certificates. A state machine tells with an [`Authorizer`] which
//! permissions its commands and queries need. `docs/operate/access.md` has the threat model and the tasks.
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
//!
//! # Your own state machine
//!
//! A restricted client may send your state machine only what its hook allows, and the default allows nothing. The hook
//! sees the request and the grants. For rules that depend on the state, `apply` and `query_in` get the caller in their
//! context.
//!
//! ```
//! use std::collections::BTreeMap;
//!
//! use rivven_cluster::Replicated;
//! use rivven_cluster::access::{Access, Denial, Permissions, Resource};
//! use rivven_cluster::state_machine::Context;
//!
//! /// The last author of each page.
//! #[derive(Clone, Default, serde::Deserialize, serde::Serialize)]
//! struct Pages(BTreeMap<String, String>);
//!
//! impl Replicated for Pages {
//!     type Command = String;
//!     type Answer = ();
//!     type Query = String;
//!     type Reply = Option<String>;
//!
//!     fn apply(&mut self, context: &Context, page: String) {
//!         self.0.extend(context.caller.map(|caller| (page, caller.to_string())));
//!     }
//!
//!     fn query(&self, page: String) -> Option<String> {
//!         self.0.get(&page).cloned()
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
//! For a request about all names with a prefix, call `require`, which ignores exact grants.
//!
//! A `StateMachine` or a `Database` returns an `Authorizer` instead. Only the leader runs the hook for a command, so
//! you can change the hook without a new version of the state machine.

mod denial;
mod grant;
mod permissions;
mod policy;
pub(crate) mod principal;

pub use self::denial::{Denial, DenialKind};
pub use self::grant::{Access, Grant, Resource};
pub(crate) use self::permissions::quoted;
pub use self::permissions::{Authorizer, Permissions};
pub use self::policy::{Change, Policy, PolicyError, Revocation};
pub use self::principal::{CertificateId, ParseError, Principal, Sender};
pub use crate::base::features::{ACCESS_CHANGES, ACCESS_CONTROL};

#[cfg(test)]
mod tests;
