//! What a restricted client may do, and the hook with which a state machine checks that.

use core::fmt;
use core::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::principal::{ParseError, Principal};
use crate::base::id::LogIndex;

/// Maximum number of bytes of a key that a denial repeats.
const QUOTED_BYTES_MAX: usize = 128;

/// Read or write access. Write access includes read access.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Access {
    /// Read, watch and consume.
    Read,
    /// Also create, change and delete.
    Write,
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Access::Read => "read",
            Access::Write => "write",
        })
    }
}

/// The kind of thing that a [`Grant`] applies to.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Resource {
    /// Keys of the key-value store.
    Key,
    /// Locks, elections, semaphores, barriers and services.
    Lock,
    /// Topics and their records.
    Topic,
    /// Consumer groups and their positions.
    Group,
    /// Whatever the [`Authorizer`] of your state machine names.
    Custom,
}

impl Resource {
    const ALL: [Resource; 5] =
        [Resource::Key, Resource::Lock, Resource::Topic, Resource::Group, Resource::Custom];

    fn as_str(self) -> &'static str {
        match self {
            Resource::Key => "key",
            Resource::Lock => "lock",
            Resource::Topic => "topic",
            Resource::Group => "group",
            Resource::Custom => "custom",
        }
    }
}

impl fmt::Display for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for Resource {
    type Err = ParseError;

    fn from_str(text: &str) -> Result<Resource, ParseError> {
        Resource::ALL.into_iter().find(|resource| resource.as_str() == text).ok_or(ParseError::Resource)
    }
}

/// Access to all resources of one kind whose names begin with a prefix.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[non_exhaustive]
pub struct Grant {
    /// Whether the client may only read.
    pub access: Access,
    /// The kind of resource.
    pub resource: Resource,
    /// The prefix. The empty one matches every name.
    pub prefix: String,
}

impl Grant {
    /// Creates a grant.
    #[must_use]
    pub fn new(access: Access, resource: Resource, prefix: impl Into<String>) -> Grant {
        Grant { access, resource, prefix: prefix.into() }
    }

    /// Returns a grant for each kind of resource, all with the same prefix.
    #[must_use]
    pub fn all(access: Access, prefix: &str) -> Vec<Grant> {
        Resource::ALL.into_iter().map(|resource| Grant::new(access, resource, prefix)).collect()
    }

    /// Returns whether these grants leave nothing out.
    pub(super) fn cover_everything(grants: &[Grant]) -> bool {
        Grant::all(Access::Write, "").iter().all(|needed| grants.contains(needed))
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}:{:?}", self.access, self.resource, self.prefix)
    }
}

/// The reason why a caller may not make a request. The caller and the audit log get this text.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct Denial(String);

impl Denial {
    /// Creates a denial with your own text.
    #[must_use]
    pub fn new(reason: impl Into<String>) -> Denial {
        Denial(reason.into())
    }
}

/// The grants of a restricted client, as an [`Authorizer`] sees them for one command or query.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Permissions<'a> {
    /// The client.
    pub caller: &'a Principal,
    /// Its grants.
    pub grants: &'a [Grant],
    /// The session of the command, if it has one.
    pub session: Option<LogIndex>,
    /// The version of the state machine that applies the command or answers the query.
    pub version: u16,
}

impl<'a> Permissions<'a> {
    /// Creates permissions with no session and version 1, for example to test an authorizer.
    #[must_use]
    pub fn new(caller: &'a Principal, grants: &'a [Grant]) -> Permissions<'a> {
        Permissions { caller, grants, session: None, version: 1 }
    }

    /// Iterates over the prefixes to which the client has at least this access.
    pub fn prefixes(&self, access: Access, resource: Resource) -> impl Iterator<Item = &'a str> + use<'a> {
        let grants =
            self.grants.iter().filter(move |grant| grant.resource == resource && grant.access >= access);
        grants.map(|grant| grant.prefix.as_str())
    }

    /// Checks that the client has this access to a name, and therefore to all names that begin with it.
    ///
    /// # Errors
    ///
    /// Returns a [`Denial`] that names the missing permission.
    pub fn require(&self, access: Access, resource: Resource, name: impl AsRef<[u8]>) -> Result<(), Denial> {
        let name = name.as_ref();
        if self.prefixes(access, resource).any(|prefix| name.starts_with(prefix.as_bytes())) {
            return Ok(());
        }
        Err(self.lacks(access, format_args!("{resource} {}", quoted(name))))
    }

    /// Returns the denial for a missing permission.
    pub(crate) fn lacks(&self, access: Access, what: impl fmt::Display) -> Denial {
        Denial(format!(
            "{} may not {access} {what}; an operator grants that with `access restrict`",
            self.caller
        ))
    }
}

/// Quotes the beginning of a name, with control characters escaped.
pub(crate) fn quoted(name: &[u8]) -> String {
    let more = if name.len() > QUOTED_BYTES_MAX { "…" } else { "" };
    format!("{:?}{more}", String::from_utf8_lossy(&name[..name.len().min(QUOTED_BYTES_MAX)]))
}

type Check = dyn Fn(&Permissions<'_>, &[u8]) -> Result<(), Denial> + Send + Sync;

/// Decides which commands and queries of a state machine a restricted client may send.
///
/// Return one from [`StateMachine::authorizer`](crate::StateMachine::authorizer). A node calls it on its own task, so
/// it must be fast and must not block. It does not see the state: a rule that depends on the state belongs in `apply`
/// or `query_in`, whose context has the caller. A panic counts as a denial.
///
/// ```
/// use rivven_cluster::access::{Access, Authorizer, Resource};
///
/// // Commands and queries begin with the name of an account.
/// let authorizer = Authorizer::new(
///     |permissions, command| permissions.require(Access::Write, Resource::Custom, command),
///     |permissions, query| permissions.require(Access::Read, Resource::Custom, query),
/// );
/// ```
#[derive(Clone)]
pub struct Authorizer {
    commands: Arc<Check>,
    queries: Arc<Check>,
}

impl Authorizer {
    /// Creates an authorizer from one check for commands and one for queries.
    #[must_use]
    pub fn new(
        commands: impl Fn(&Permissions<'_>, &[u8]) -> Result<(), Denial> + Send + Sync + 'static,
        queries: impl Fn(&Permissions<'_>, &[u8]) -> Result<(), Denial> + Send + Sync + 'static,
    ) -> Authorizer {
        Authorizer { commands: Arc::new(commands), queries: Arc::new(queries) }
    }

    /// Checks a command.
    ///
    /// # Errors
    ///
    /// Returns the reason why the client may not send it.
    pub fn command(&self, permissions: &Permissions<'_>, command: &[u8]) -> Result<(), Denial> {
        (self.commands)(permissions, command)
    }

    /// Checks a query.
    ///
    /// # Errors
    ///
    /// Returns the reason why the client may not send it.
    pub fn query(&self, permissions: &Permissions<'_>, query: &[u8]) -> Result<(), Denial> {
        (self.queries)(permissions, query)
    }
}

/// Denies everything.
impl Default for Authorizer {
    fn default() -> Authorizer {
        Authorizer::new(|permissions, _| permissions.no_rules(), |permissions, _| permissions.no_rules())
    }
}

impl Permissions<'_> {
    /// Returns the verdict of a state machine without rules.
    pub(crate) fn no_rules(&self) -> Result<(), Denial> {
        Err(Denial(format!(
            "{} is restricted, and the state machine has no authorizer for this request; add one, or lift the \
             restriction",
            self.caller
        )))
    }
}

impl fmt::Debug for Authorizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authorizer").finish_non_exhaustive()
    }
}
