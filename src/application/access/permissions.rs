//! The [`Permissions`] of a restricted client, and the [`Authorizer`] with which a state machine checks them.

use core::fmt;
use std::sync::Arc;

use super::denial::Denial;
use super::grant::{Access, Grant, Resource};
use super::principal::Principal;
use crate::application::rules::FIRST_VERSION;
use crate::base::features::ACCESS_CONTROL;
use crate::base::id::LogIndex;

/// Maximum number of bytes of a resource's name that a denial quotes.
const QUOTED_BYTES_MAX: usize = 128;

/// The grants of a restricted client, as an [`Authorizer`] sees them for one command or query.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Permissions<'a> {
    /// The client.
    pub caller: &'a Principal,
    /// The client's grants for prefixes, except those for [`Resource::Produce`]. See also [`names`](Self::names).
    pub grants: &'a [Grant],
    /// The client's exact grants and those for producing, which need a feature level above [`ACCESS_CONTROL`].
    ///
    /// They are kept out of `grants`, where an authorizer that ignores `is_exact` would mistake a name for a prefix.
    pub(crate) higher_level_grants: &'a [Grant],
    /// The session in which the command was sent, if any. A session's ID is the log index at which it was opened.
    pub session: Option<LogIndex>,
    /// The version of the state machine that applies the command or answers the query.
    pub version: u16,
}

impl<'a> Permissions<'a> {
    /// Creates permissions with no session and version 1, for example to test an authorizer.
    #[must_use]
    pub fn new(caller: &'a Principal, grants: &'a [Grant]) -> Permissions<'a> {
        // The policy sorts the grants of a client by the feature level that they need. Those for prefixes need the lowest one,
        // `ACCESS_CONTROL`, and so come first.
        let prefix_grant_count =
            grants.iter().take_while(|grant| grant.required_level() == ACCESS_CONTROL).count();
        let (prefix_grants, higher_level_grants) = grants.split_at(prefix_grant_count);
        Permissions {
            caller,
            grants: prefix_grants,
            higher_level_grants,
            session: None,
            version: FIRST_VERSION,
        }
    }

    /// Iterates over the prefixes to which the client has at least this access.
    pub fn prefixes(&self, access: Access, resource: Resource) -> impl Iterator<Item = &'a str> + use<'a> {
        self.matching_grants(access, resource)
            .filter(|grant| !grant.is_exact)
            .map(|grant| grant.prefix.as_str())
    }

    /// Iterates over the names for which the client has an [exact grant](Grant::exact) with at least this access.
    pub fn names(&self, access: Access, resource: Resource) -> impl Iterator<Item = &'a str> + use<'a> {
        // The `prefix` of an exact grant is the whole name.
        self.matching_grants(access, resource)
            .filter(|grant| grant.is_exact)
            .map(|grant| grant.prefix.as_str())
    }

    /// Iterates over all grants that allow `access` to some resources of the kind `resource`.
    pub(crate) fn matching_grants(
        &self,
        access: Access,
        resource: Resource,
    ) -> impl Iterator<Item = &'a Grant> + use<'a> {
        let grants = self.grants.iter().chain(self.higher_level_grants);
        grants.filter(move |grant| grant.allows(access, resource))
    }

    /// Checks that the client has this access to one name, by a prefix or by an exact grant.
    ///
    /// # Errors
    ///
    /// Returns a [`Denial`] that names the missing permission.
    pub fn require_name(
        &self,
        access: Access,
        resource: Resource,
        name: impl AsRef<[u8]>,
    ) -> Result<(), Denial> {
        if self.names(access, resource).any(|granted_name| granted_name.as_bytes() == name.as_ref()) {
            return Ok(());
        }
        // No exact grant matches, so a grant for a prefix has to.
        self.require(access, resource, name)
    }

    /// Checks that the client has this access to all names that begin with `prefix`.
    ///
    /// An exact grant does not suffice. Use [`require_name`](Self::require_name) for a request about one name.
    ///
    /// # Errors
    ///
    /// Returns a [`Denial`] that names the missing permission.
    pub fn require(
        &self,
        access: Access,
        resource: Resource,
        prefix: impl AsRef<[u8]>,
    ) -> Result<(), Denial> {
        let prefix = prefix.as_ref();
        if self.prefixes(access, resource).any(|granted_prefix| prefix.starts_with(granted_prefix.as_bytes()))
        {
            return Ok(());
        }
        // The denial says "topic", because producing is write access to a topic.
        let reported_resource = if resource == Resource::Produce { Resource::Topic } else { resource };
        Err(self.missing_permission(access, format_args!("{reported_resource} {}", quote_name(prefix))))
    }

    /// Returns the denial that says that the client lacks `access` to `target`, such as `key "a"` or `all groups`.
    pub(crate) fn missing_permission(&self, access: Access, target: impl fmt::Display) -> Denial {
        Denial::new(format!(
            "{} may not {access} {target}; `access show` lists its grants, and an operator adds one with `access grant`",
            self.caller
        ))
    }

    /// Denies a request, because the state machine has no authorizer for it.
    pub(crate) fn deny_without_authorizer(&self) -> Result<(), Denial> {
        Err(Denial::new(format!(
            "{} is restricted, and the state machine has no authorizer for this request; add one, or lift the \
             restriction",
            self.caller
        )))
    }
}

/// Quotes a name, with control characters escaped. It is truncated to [`QUOTED_BYTES_MAX`].
pub(crate) fn quote_name(name: &[u8]) -> String {
    let truncated_name = &name[..name.len().min(QUOTED_BYTES_MAX)];
    let ellipsis = if name.len() > QUOTED_BYTES_MAX { "…" } else { "" };
    format!("{:?}{ellipsis}", String::from_utf8_lossy(truncated_name))
}

/// Checks an encoded command or query against the permissions of its sender.
type CheckFn = dyn Fn(&Permissions<'_>, &[u8]) -> Result<(), Denial> + Send + Sync;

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
    check_command: Arc<CheckFn>,
    check_query: Arc<CheckFn>,
}

impl Authorizer {
    /// Creates an authorizer from one check for commands and one for queries.
    #[must_use]
    pub fn new(
        check_command: impl Fn(&Permissions<'_>, &[u8]) -> Result<(), Denial> + Send + Sync + 'static,
        check_query: impl Fn(&Permissions<'_>, &[u8]) -> Result<(), Denial> + Send + Sync + 'static,
    ) -> Authorizer {
        Authorizer { check_command: Arc::new(check_command), check_query: Arc::new(check_query) }
    }

    /// Checks a command.
    ///
    /// # Errors
    ///
    /// Returns the reason why the client may not send it.
    pub fn command(&self, permissions: &Permissions<'_>, command: &[u8]) -> Result<(), Denial> {
        (self.check_command)(permissions, command)
    }

    /// Checks a query.
    ///
    /// # Errors
    ///
    /// Returns the reason why the client may not send it.
    pub fn query(&self, permissions: &Permissions<'_>, query: &[u8]) -> Result<(), Denial> {
        (self.check_query)(permissions, query)
    }
}

/// Denies everything.
impl Default for Authorizer {
    fn default() -> Authorizer {
        Authorizer::new(
            |permissions, _| permissions.deny_without_authorizer(),
            |permissions, _| permissions.deny_without_authorizer(),
        )
    }
}

impl fmt::Debug for Authorizer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authorizer").finish_non_exhaustive()
    }
}
