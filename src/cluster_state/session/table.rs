//! The session table, and how a log entry changes it.
//!
//! An *answer* is the state machine's response to a command. A [`Ticket`] names the session of a command, its sequence
//! `number`, and the `oldest` number that the client still waits for. A `Record` is a decoded log entry.
//!
//! `knob.or(LIMIT)` on a [`Knob`] is `LIMIT`, unless the simulator has lowered it.

use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::caller::CallerInfo;
use super::control::ControlEntry;
use super::owners::{Owners, Permission};
use super::record::Record;
use super::ticket::Ticket;
use crate::application::access::Principal;
use crate::base::features::{LEASES, SESSION_QUOTAS, SESSIONS_END};
use crate::base::id::{LogIndex, NodeId};
use crate::base::knobs::Knob;
use crate::base::payload;
use crate::base::shared_map::SharedMap;
use crate::base::sorted_map::SortedMap;
use crate::cluster_state::directory::Listing;
use crate::cluster_state::time::ClusterTime;
use crate::partition::metadata::{self, Delta, Outcome, Refusal};
use crate::raft::Position;

/// Maximum number of open sessions below feature level [`LEASES`].
///
/// Opening another one evicts the session that would expire first.
pub const SESSIONS_MAX: usize = 16_384;
/// Maximum number of open sessions from feature level [`LEASES`] on.
///
/// From level [`SESSIONS_END`] on, a request for another session is rejected. Below it, the request evicts the session
/// that would expire first.
pub const LEASES_MAX: usize = 262_144;
/// Maximum number of sessions that one log entry expires, from feature level [`LEASES`] on.
pub const ENDED_AT_ONCE: usize = 100;
/// Maximum number of cached responses per session.
///
/// Beyond it, the oldest response is discarded. The sequence numbers that a client has in flight must therefore not
/// span more than this.
pub const ANSWERS_MAX: usize = 1024;
/// Maximum total size of the cached responses per session, in bytes. A single larger response is still cached.
pub const ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;

/// The result of applying a log entry.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Applied {
    /// The command has been applied, by this entry or by an earlier duplicate.
    ///
    /// A keep-alive or an internal entry also has this result, with an empty `answer` and `is_new` set to `false`.
    Answered {
        /// Position of the entry that applied the command.
        at: Position,
        /// Result from the state machine.
        answer: Bytes,
        /// Whether this entry applied the command, as opposed to returning a cached response.
        is_new: bool,
    },
    /// A session with this ID was opened.
    Opened(LogIndex),
    /// The directory entry of a member was added or replaced.
    Listed(NodeId, Listing),
    /// A metadata command was applied or rejected.
    Metadata(Box<Ordered>),
    /// The session has expired, its response to this sequence number has been discarded, or the session table is too
    /// full to open a session. No command was applied.
    Expired,
    /// The entry cannot be decoded. No command was applied.
    Malformed,
}

impl Applied {
    /// Returns the result of a keep-alive or an internal entry.
    fn without_command(at: Position) -> Applied {
        Applied::Answered { at, answer: Bytes::new(), is_new: false }
    }
}

/// A metadata command that the log has ordered (committed), and its result.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Ordered {
    /// Position of the command in the log.
    pub at: Position,
    /// The command.
    pub command: metadata::Command,
    /// Outcome of the command, or the reason why it was rejected.
    pub answer: Result<Outcome, Refusal>,
    /// Changes that the command made.
    pub deltas: Vec<Delta>,
    /// Length of the entry in bytes.
    pub length: usize,
}

/// A call that applying a log entry makes to the state machine, or to the rest of the cluster state.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Call<'a> {
    /// A session has ended.
    SessionEnded(LogIndex),
    /// A command must be applied, with its session and its caller if it has them.
    Execute { session: Option<LogIndex>, caller: Option<&'a Principal>, command: &'a [u8] },
    /// The entry is a control entry.
    Control(&'a ControlEntry),
}

/// Returns a callback for [`Sessions::apply_with_callback`] that passes the command to `execute`.
///
/// It ignores all other calls, and its first argument, the context of a call.
pub(crate) fn callback_for_commands<T>(
    execute: impl FnOnce(&[u8]) -> Bytes,
) -> impl FnMut(T, Call<'_>) -> Bytes {
    // The `Option` lets an `FnMut` consume the `FnOnce`.
    let mut execute = Some(execute);
    move |_context, call| match call {
        Call::Execute { command, .. } => {
            let Some(execute) = execute.take() else { unreachable!("an entry has one command") };
            execute(command)
        }
        Call::SessionEnded(_) | Call::Control(_) => Bytes::new(),
    }
}

/// The session table, which is part of the replicated state.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Sessions {
    /// Latest cluster time in the log.
    pub(super) time: ClusterTime,
    /// The open sessions by ID. A snapshot in progress shares them, and a change copies the session (copy-on-write).
    pub(super) open: SharedMap<LogIndex, Arc<Session>>,
    /// The expiry time and ID of each open session, as an ordered set.
    #[serde(rename = "by_end")]
    pub(super) by_expiry: SharedMap<(ClusterTime, LogIndex), ()>,
    pub(crate) owners: Owners,
}

/// A cached response, with the position of its command.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct StoredAnswer {
    at: Position,
    #[serde(serialize_with = "payload::plain")]
    answer: Bytes,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Session {
    /// Lifetime in milliseconds.
    #[serde(rename = "lifetime")]
    pub(super) lifetime_ms: u64,
    /// Time at which the session expires unless it is used before.
    #[serde(rename = "ends")]
    pub(super) expires_at: ClusterTime,
    /// Lowest sequence number that may still be executed or answered.
    #[serde(rename = "oldest")]
    pub(super) oldest_number: u64,
    /// Cached responses, by sequence number.
    pub(super) answers: SortedMap<u64, StoredAnswer>,
    /// Total length of the answers in bytes.
    #[serde(rename = "bytes")]
    pub(super) cached_bytes: usize,
}

impl Sessions {
    /// Returns the latest cluster time in the log.
    #[must_use]
    pub fn time(&self) -> ClusterTime {
        self.time
    }

    /// Returns the number of open sessions.
    #[must_use]
    pub fn count(&self) -> usize {
        self.open.len()
    }

    /// Returns the time at which the next session ends, unless it is used before.
    pub(crate) fn next_expiry(&self) -> Option<ClusterTime> {
        self.by_expiry.iter().next().map(|((expires_at, _), ())| *expires_at)
    }

    /// Returns whether a caller may use the session that `ticket` names.
    pub(super) fn may_use_session(&self, caller_info: &CallerInfo, ticket: &Ticket) -> bool {
        caller_info.may_use_session_of(self.owners.owner_of(ticket.session))
    }

    /// Returns whether the session that `ticket` names has a recorded owner, and the caller may not use that owner's sessions.
    pub(crate) fn belongs_to_other_caller(&self, caller_info: &CallerInfo, ticket: &Ticket) -> bool {
        self.owners.owner_of(ticket.session).is_some_and(|owner| !caller_info.may_use_session_of(Some(owner)))
    }

    /// Returns whether a session is open, and the log has not recorded its owner.
    pub(crate) fn lacks_owner(&self, session: LogIndex) -> bool {
        self.open.get(&session).is_some() && self.owners.owner_of(session).is_none()
    }

    /// Applies the log entry at `at` with the semantics of feature level 1.
    ///
    /// Calls `execute` if the entry has a new command for the state machine, or `apply_metadata` if it has a metadata command.
    pub fn apply(
        &mut self,
        at: Position,
        entry: &[u8],
        execute: impl FnOnce(&[u8]) -> Bytes,
        apply_metadata: impl FnOnce(&metadata::Command) -> (Result<Outcome, Refusal>, Vec<Delta>),
    ) -> Applied {
        self.apply_with_callback(
            metadata::FEATURE_LEVEL_FIRST,
            at,
            entry,
            callback_for_commands(execute),
            apply_metadata,
        )
    }

    /// Applies an entry with the semantics of feature level `feature_level`. Passes each effect on the state machine to `on_call`,
    /// with the cluster time.
    pub(crate) fn apply_with_callback(
        &mut self,
        feature_level: u16,
        at: Position,
        entry: &[u8],
        mut on_call: impl FnMut(ClusterTime, Call<'_>) -> Bytes,
        apply_metadata: impl FnOnce(&metadata::Command) -> (Result<Outcome, Refusal>, Vec<Delta>),
    ) -> Applied {
        let Some((caller_info, record)) = Record::decode_entry(entry) else { return Applied::Malformed };
        self.advance_and_expire(record.time(), feature_level, &mut on_call);
        let now = self.time;
        let caller = caller_info.as_ref().map(|caller_info| &caller_info.caller);
        match record {
            Record::Command(_, command) => Applied::Answered {
                at,
                answer: on_call(now, Call::Execute { session: None, caller, command }),
                is_new: true,
            },
            Record::Once(_, ticket, command) => self.apply_session_command(
                at,
                ticket,
                caller_info.as_ref(),
                feature_level,
                command,
                &mut on_call,
            ),
            Record::Open(_, lifetime_ms) => {
                self.open_session(at.index, caller_info.as_ref(), lifetime_ms, feature_level, &mut on_call)
            }
            Record::List(_, node, listing) => Applied::Listed(node, listing),
            Record::Metadata(_, command) => {
                let command = command.into_owned();
                let (answer, deltas) = apply_metadata(&command);
                Applied::Metadata(Box::new(Ordered { at, command, answer, deltas, length: entry.len() }))
            }
            Record::Time(_) => Applied::without_command(at),
            Record::Control(_, control) => {
                if let ControlEntry::EndSessions(termination) = &control {
                    self.mark_ended_by_operator(termination);
                }
                on_call(now, Call::Control(&control));
                Applied::without_command(at)
            }
        }
    }

    fn apply_session_command(
        &mut self,
        at: Position,
        ticket: Ticket,
        caller_info: Option<&CallerInfo>,
        feature_level: u16,
        command: &[u8],
        on_call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes,
    ) -> Applied {
        let now = self.time;
        let Some(session) = self.open.get_mut(&ticket.session) else { return Applied::Expired };
        // An expired session may still be in the table because of `ENDED_AT_ONCE`. It must not be renewed.
        if feature_level >= LEASES && session.expires_at <= now {
            return Applied::Expired;
        }
        let session = Arc::make_mut(session);
        let has_command = !command.is_empty();
        let is_end_request = ticket.number == Ticket::END;
        // The leader has checked the owner too, but it may have appended this entry before it applied the one that opened
        // the session.
        let permission = self.owners.authorize(ticket.session, caller_info, has_command, feature_level);
        match permission {
            // A caller without the permission gets the same result as for an expired session.
            Permission::Denied => return Applied::Expired,
            Permission::RenewOnly if is_end_request => return Applied::Expired,
            Permission::Claim => {
                // The caller claims the session as its own, and must not read the responses that were cached for other callers.
                if let Some((highest_number, _)) = session.answers.last_key_value() {
                    session.discard_answers_below(highest_number.saturating_add(1));
                }
            }
            Permission::RenewOnly | Permission::Full => {}
        }
        let expires_at = now.after(Duration::from_millis(session.lifetime_ms));
        let previous_expiry = core::mem::replace(&mut session.expires_at, expires_at);
        self.by_expiry.remove(&(previous_expiry, ticket.session));
        self.by_expiry.insert((expires_at, ticket.session), ());
        if permission == Permission::RenewOnly {
            return Applied::without_command(at);
        }
        let is_keep_alive = feature_level >= LEASES && !has_command;
        // A command acknowledges the responses below `ticket.oldest`. From level `SESSIONS_END` on, a keep-alive does too.
        let acknowledges_responses = feature_level >= SESSIONS_END || !is_keep_alive;
        if acknowledges_responses {
            session.discard_answers_below(ticket.oldest);
        }
        if is_keep_alive {
            if feature_level >= SESSIONS_END && is_end_request {
                self.end_session(expires_at, ticket.session, feature_level, on_call);
            }
            return Applied::without_command(at);
        }
        if ticket.number < session.oldest_number {
            return Applied::Expired;
        }
        if let Some(StoredAnswer { at, answer }) = session.answers.get(&ticket.number) {
            return Applied::Answered { at: *at, answer: answer.clone(), is_new: false };
        }
        let caller = caller_info.map(|caller_info| &caller_info.caller);
        let answer = on_call(now, Call::Execute { session: Some(ticket.session), caller, command });
        session.cache_answer(ticket.number, at, answer.clone());
        Applied::Answered { at, answer, is_new: true }
    }

    /// Opens a session. A request that is rejected for lack of space or quota has the result [`Applied::Expired`].
    fn open_session(
        &mut self,
        id: LogIndex,
        caller_info: Option<&CallerInfo>,
        lifetime_ms: u64,
        feature_level: u16,
        on_call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes,
    ) -> Applied {
        let capacity = Knob::Sessions.or(if feature_level < LEASES { SESSIONS_MAX } else { LEASES_MAX });
        // A session that an operator has ended stays in the table until it is expired, but takes no slot.
        let used_slots = self.open.len().saturating_sub(self.owners.ended_by_operator_count());
        let free_slots = capacity.saturating_sub(used_slots);
        if feature_level >= SESSION_QUOTAS
            && let Some(caller_info) = caller_info
            && caller_info.is_restricted
            && self.owners.is_at_quota(&caller_info.caller, free_slots, capacity)
        {
            return Applied::Expired;
        }
        if free_slots == 0 {
            if feature_level >= SESSIONS_END {
                return Applied::Expired;
            }
            self.end_first_to_expire(feature_level, on_call);
        }
        let expires_at = self.time.after(Duration::from_millis(lifetime_ms));
        self.by_expiry.insert((expires_at, id), ());
        let session =
            Session { lifetime_ms, expires_at, oldest_number: 0, answers: SortedMap::new(), cached_bytes: 0 };
        self.open.insert(id, Arc::new(session));
        if let Some(caller_info) = caller_info {
            self.owners.set_owner(id, caller_info.caller);
        }
        Applied::Opened(id)
    }

    /// Advances the cluster time and removes expired sessions.
    fn advance_and_expire(
        &mut self,
        time: ClusterTime,
        feature_level: u16,
        on_call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes,
    ) {
        self.time = self.time.max(time);
        // Below level `LEASES`, one entry expires any number of sessions.
        let expiries_max =
            if feature_level < LEASES { usize::MAX } else { Knob::SessionsPerEntry.or(ENDED_AT_ONCE) };
        for _ in 0..expiries_max {
            let has_expired_session = self.next_expiry().is_some_and(|expires_at| expires_at <= self.time);
            if !has_expired_session {
                return;
            }
            self.end_first_to_expire(feature_level, on_call);
        }
    }

    /// Removes the session that expires first.
    fn end_first_to_expire(
        &mut self,
        feature_level: u16,
        on_call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes,
    ) {
        let expiry_key = self.by_expiry.iter().next().map(|(expiry_key, ())| *expiry_key);
        if let Some((expires_at, id)) = expiry_key {
            self.end_session(expires_at, id, feature_level, on_call);
        }
    }

    fn end_session(
        &mut self,
        expires_at: ClusterTime,
        id: LogIndex,
        feature_level: u16,
        on_call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes,
    ) {
        self.by_expiry.remove(&(expires_at, id));
        self.open.remove(&id);
        self.owners.remove(id);
        if feature_level >= LEASES {
            on_call(self.time, Call::SessionEnded(id));
        }
    }

    /// Advances the cluster time in a forced recovery. [`end_all`](Self::end_all) must follow.
    pub(crate) fn advance_to(&mut self, time: ClusterTime) {
        self.time = time.max(self.time);
    }

    /// Ends all sessions after a forced recovery.
    pub(crate) fn end_all(
        &mut self,
        feature_level: u16,
        on_call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes,
    ) {
        while self.next_expiry().is_some() {
            self.end_first_to_expire(feature_level, on_call);
        }
    }

    /// Returns the cluster time and the open sessions, for a snapshot. The snapshot stores the owners separately.
    pub(crate) fn snapshot_parts(&self) -> (ClusterTime, &SharedMap<LogIndex, Arc<Session>>) {
        (self.time, &self.open)
    }

    /// Restores the table from the cluster time and the open sessions in a snapshot, without the owners.
    pub(crate) fn from_snapshot_parts(parts: (ClusterTime, SharedMap<LogIndex, Arc<Session>>)) -> Sessions {
        let (time, open) = parts;
        let by_expiry = open.iter().map(|(id, session)| ((session.expires_at, *id), ())).collect();
        Sessions { time, open, by_expiry, owners: Owners::default() }
    }
}

impl Session {
    /// Caches an answer, and discards the oldest ones while the cache exceeds a limit.
    fn cache_answer(&mut self, number: u64, at: Position, answer: Bytes) {
        self.cached_bytes += answer.len();
        self.answers.insert(number, StoredAnswer { at, answer });
        while self.answers.len() > Knob::SessionAnswers.or(ANSWERS_MAX)
            || (self.cached_bytes > ANSWER_BYTES_MAX && self.answers.len() > 1)
        {
            let (lowest_number, _) =
                self.answers.first_key_value().expect("a session above a limit has an answer");
            self.discard_answers_below(lowest_number.saturating_add(1));
        }
    }

    fn discard_answers_below(&mut self, oldest_number: u64) {
        self.oldest_number = self.oldest_number.max(oldest_number);
        while let Some((_, discarded)) = self.answers.pop_first_if(|number, _| *number < self.oldest_number) {
            self.cached_bytes -= discarded.answer.len();
        }
    }
}
