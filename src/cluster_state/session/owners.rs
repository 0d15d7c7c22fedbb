//! Who may use each session, and how many sessions each caller has.
//!
//! The ID of a session is the log index of the entry that opened it. A client is *restricted* if the access policy limits it to
//! certain grants.
//!
//! # Sessions without an owner
//!
//! Below feature level 5, the log does not name the caller that opens a session. Such a session must remain usable if the access
//! policy later restricts its caller, but another restricted client must not be able to end it. So from level 6
//! ([`SESSION_ADOPTION`]) on:
//!
//! * An unrestricted caller that uses the session becomes its owner.
//! * Any restricted client can renew it, and none can end it.
//! * The first restricted client that sends a command *claims* it. No other restricted client can then send commands in
//!   it, or read its cached responses.

use serde::{Deserialize, Serialize};

use super::caller::CallerInfo;
use crate::application::access::Principal;
use crate::base::features::SESSION_ADOPTION;
use crate::base::id::LogIndex;
use crate::base::shared_map::SharedMap;

/// Restricted clients leave one sixteenth of the session table free for unrestricted callers.
const RESERVED_SLOTS_DIVISOR: usize = 16;

/// What a log entry may do with a session.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Permission {
    Denied,
    /// The entry may only renew the session.
    RenewOnly,
    /// The entry's caller becomes the session's claimant. Its command is applied, but it must not get the responses that the
    /// session has cached for earlier callers.
    Claim,
    Full,
}

/// The owners of the sessions.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Owners {
    /// The owner of each session, as far as the log has recorded it.
    #[serde(rename = "names")]
    owner_by_session: SharedMap<LogIndex, Principal>,
    /// The sessions that are ended or claimed.
    exceptions: Exceptions,
    /// Number of the sessions of each owner, without those that an operator has ended.
    #[serde(rename = "counts")]
    session_count_by_owner: SharedMap<Principal, usize>,
}

/// The sessions that an operator has ended, or that a client has claimed. There are none below feature level 6.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Exceptions {
    /// The set of sessions that an operator has ended. They stay in the table until they expire, but cannot be used.
    #[serde(rename = "ended")]
    ended_by_operator: SharedMap<LogIndex, ()>,
    /// The restricted client that has claimed each session without an owner.
    #[serde(rename = "claims")]
    claimant_by_session: SharedMap<LogIndex, Principal>,
}

impl Exceptions {
    pub(crate) fn is_empty(&self) -> bool {
        self.ended_by_operator.is_empty() && self.claimant_by_session.is_empty()
    }
}

impl Owners {
    /// Restores the owners from the [parts](Self::snapshot_parts) in a snapshot.
    pub(crate) fn restore(
        owner_by_session: SharedMap<LogIndex, Principal>,
        exceptions: Exceptions,
    ) -> Owners {
        let mut session_count_by_owner = SharedMap::default();
        for (session, owner) in owner_by_session.iter() {
            let is_ended_by_operator = exceptions.ended_by_operator.get(session).is_some();
            if !is_ended_by_operator {
                increment_count(&mut session_count_by_owner, *owner);
            }
        }
        Owners { owner_by_session, exceptions, session_count_by_owner }
    }

    /// Returns what a snapshot stores: the owner of each session, and the sessions that are ended or claimed.
    pub(crate) fn snapshot_parts(&self) -> (&SharedMap<LogIndex, Principal>, &Exceptions) {
        (&self.owner_by_session, &self.exceptions)
    }

    pub(super) fn owner_of(&self, session: LogIndex) -> Option<&Principal> {
        self.owner_by_session.get(&session)
    }

    /// Returns the owner of a session, or else its claimant.
    pub(super) fn owner_or_claimant_of(&self, session: LogIndex) -> Option<&Principal> {
        self.owner_of(session).or_else(|| self.exceptions.claimant_by_session.get(&session))
    }

    /// Returns the number of sessions of `owner`, without those that an operator has ended.
    pub(crate) fn session_count(&self, owner: &Principal) -> usize {
        self.session_count_by_owner.get(owner).copied().unwrap_or_default()
    }

    pub(super) fn is_ended_by_operator(&self, session: LogIndex) -> bool {
        self.exceptions.ended_by_operator.get(&session).is_some()
    }

    pub(super) fn ended_by_operator_count(&self) -> usize {
        self.exceptions.ended_by_operator.len()
    }

    /// Returns whether a restricted client has reached its quota: it has at least as many sessions as the table has free
    /// slots that are not reserved. The quota thus shrinks as the table fills.
    pub(super) fn is_at_quota(&self, client: &Principal, free_slots: usize, capacity: usize) -> bool {
        let reserved_slots = capacity / RESERVED_SLOTS_DIVISOR;
        self.session_count(client) >= free_slots.saturating_sub(reserved_slots)
    }

    /// Decides what an entry may do with an open session, and records a new owner or claimant.
    pub(super) fn authorize(
        &mut self,
        session: LogIndex,
        caller_info: Option<&CallerInfo>,
        has_command: bool,
        feature_level: u16,
    ) -> Permission {
        if self.is_ended_by_operator(session) {
            return Permission::Denied;
        }
        // An entry that does not name its caller cannot be checked.
        let Some(caller_info) = caller_info else { return Permission::Full };
        let owner = self.owner_of(session);
        if owner.is_some() || feature_level < SESSION_ADOPTION {
            return if caller_info.may_use_session_of(owner) { Permission::Full } else { Permission::Denied };
        }
        // The session has no owner, so the rules at the top of this file apply.
        if !caller_info.is_restricted {
            self.set_owner(session, caller_info.caller);
            return Permission::Full;
        }
        if !has_command {
            return Permission::RenewOnly;
        }
        match self.exceptions.claimant_by_session.get(&session) {
            Some(claimant) if *claimant == caller_info.caller => Permission::Full,
            Some(_) => Permission::Denied,
            None => {
                self.exceptions.claimant_by_session.insert(session, caller_info.caller);
                Permission::Claim
            }
        }
    }

    pub(super) fn set_owner(&mut self, session: LogIndex, owner: Principal) {
        self.owner_by_session.insert(session, owner);
        increment_count(&mut self.session_count_by_owner, owner);
    }

    pub(super) fn mark_ended_by_operator(&mut self, session: LogIndex) {
        let was_ended = self.exceptions.ended_by_operator.insert(session, ()).is_some();
        if !was_ended {
            self.release_quota(session);
        }
    }

    /// Forgets a session that has left the table.
    pub(super) fn remove(&mut self, session: LogIndex) {
        let was_ended = self.exceptions.ended_by_operator.remove(&session).is_some();
        if !was_ended {
            self.release_quota(session);
        }
        self.exceptions.claimant_by_session.remove(&session);
        self.owner_by_session.remove(&session);
    }

    /// Stops counting a session toward its owner's quota.
    fn release_quota(&mut self, session: LogIndex) {
        let Some(owner) = self.owner_by_session.get(&session) else { return };
        if let Some(count) = self.session_count_by_owner.get_mut(owner)
            && *count > 1
        {
            *count -= 1;
        } else {
            self.session_count_by_owner.remove(owner);
        }
    }
}

fn increment_count(session_count_by_owner: &mut SharedMap<Principal, usize>, owner: Principal) {
    let initial_count = || 1;
    session_count_by_owner.update_or_insert_with(owner, |count| *count += 1, initial_count);
}
