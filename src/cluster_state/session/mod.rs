//! Client sessions, which deduplicate retried commands and serve as leases.
//!
//! # The problem
//!
//! A client that receives no response cannot know whether its command was applied. If it does not retry, the command
//! may be lost. If it retries, the command may be applied twice.
//!
//! # The idea (Raft thesis §6.3)
//!
//! The client opens a *session*, whose unique ID is the index of the log entry that opened it, and gives each command a
//! sequence number. For each session, the replicated state caches the responses to the commands that the client may
//! still retry. A duplicate gets the cached response and is not applied again. Each command also carries the sequence
//! number below which the client has received all responses, so that those can be discarded.
//!
//! # Expiry
//!
//! An idle session must expire at the same log index on every node, so a node cannot use its own clock. Instead, each
//! entry carries the *cluster time*, which the leader advances with its monotonic clock from where the previous leader
//! left off. Cluster time pauses while there is no leader, never decreases, and is independent of wall clocks. A
//! session expires when its lifetime passes in cluster time without a command.
//!
//! A command in an expired session is not applied, and its result is [`Applied::Expired`]. An earlier attempt of the
//! same command may have been applied.
//!
//! # A full session table
//!
//! | Feature level | Limit | A request for one more session |
//! |---|---|---|
//! | 1 and 2 | [`SESSIONS_MAX`] | evicts the session that would expire first |
//! | 3 | [`LEASES_MAX`] | evicts the session that would expire first |
//! | 4 and later | [`LEASES_MAX`] | is rejected, because eviction tends to hit a short lease that is in use |
//!
//! # The response cache
//!
//! A session caches at most [`ANSWERS_MAX`] responses and [`ANSWER_BYTES_MAX`] bytes. Beyond that, it discards the
//! response with the lowest sequence number. From then on it applies no command with that number or a lower one, even
//! one that never arrived, because it does not store numbers without their responses.
//!
//! A client with several commands in flight and large responses can therefore get [`Applied::Expired`] while its
//! session is still open. It may retry such a command under a new number if no earlier attempt can have been appended,
//! and [`ClientSession`](crate::quic::ClientSession) does so. Accepting the old number instead would change the
//! semantics of the log, and nodes of an earlier release would diverge.
//!
//! # Sessions as leases
//!
//! From feature level 3 ([`LEASES`]), the state machine is notified when a session ends, and can release what the
//! session owned, such as locks. In addition:
//!
//! * An empty command is a keep-alive: it renews the session and has no other effect.
//! * When a session is due to expire, the leader appends an entry that contains only the time. Sessions therefore also
//!   expire in an idle cluster.
//! * One entry expires at most [`ENDED_AT_ONCE`] sessions, which bounds the time to apply it. Later entries expire the
//!   rest.
//!
//! From feature level 4 ([`SESSIONS_END`]):
//!
//! * A client can end its session by sending an empty command with the sequence number [`Ticket::END`].
//! * A keep-alive also acknowledges responses, so that the session discards them.
//!
//! From feature level 5, an entry names its caller, and a session belongs to the caller that opened it. From level 6, a
//! restricted client has a quota, and operators can end sessions. See `docs/operate/access.md#sessions`.

mod administration;
mod caller;
mod control;
mod lookahead;
mod owners;

use core::time::Duration;
use std::borrow::Cow;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

pub(crate) use self::administration::SESSIONS_PER_PAGE;
#[doc(hidden)]
pub use self::administration::Termination;
pub use self::administration::{Release, SessionPage, SessionRow, SessionSelector};
pub(crate) use self::caller::CallerInfo;
pub(crate) use self::control::ControlEntry;
pub(crate) use self::lookahead::Lookahead;
pub(crate) use self::owners::Owners;
use self::owners::Permission;
use crate::application::access::Principal;
use crate::base::features::SESSION_QUOTAS;
pub use crate::base::features::{LEASES, SESSIONS_END, TIMERS};
use crate::base::id::{LogIndex, NodeId};
use crate::base::knobs::Knob;
use crate::base::primitives::saturating_u64;
use crate::base::shared_map::SharedMap;
use crate::base::sorted_map::SortedMap;
use crate::base::{codec, payload};
use crate::cluster_state::directory::Listing;
pub use crate::cluster_state::time::ClusterTime;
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
/// Minimum and maximum lifetime (TTL) of a session. A requested lifetime is clamped to this range.
pub const LIFETIMES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(24 * 3600));

/// The session ID and sequence number by which a retried command is deduplicated.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Ticket {
    /// ID of the session.
    pub session: LogIndex,
    /// Sequence number of the command in its session. A retry uses the same number.
    pub number: u64,
    /// Sequence number below which the client has received all responses.
    pub oldest: u64,
}

impl Ticket {
    /// Sequence number of the empty command that ends a session. At feature level 3, that command only renews it.
    pub const END: u64 = u64::MAX;
}

/// A client's request to append an entry to the Raft log.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Proposal {
    /// A command outside a session. It is not deduplicated, so a retry may apply it twice.
    Command(#[serde(serialize_with = "payload::plain")] Bytes),
    /// A command in a session. It is applied at most once, however often it is retried.
    Once {
        /// Session and sequence number of the command.
        ticket: Ticket,
        /// The command.
        #[serde(serialize_with = "payload::plain")]
        command: Bytes,
    },
    /// Opens a session that expires after being idle for `lifetime`.
    Open {
        /// Lifetime of the session, within [`LIFETIMES`].
        lifetime: Duration,
    },
    /// A change to the cluster metadata. It names the version that it is based on, so a retry is idempotent.
    Metadata(Box<metadata::Command>),
}

/// Content of a log entry: a proposal with the cluster time at which the leader appended it.
#[derive(Debug, Deserialize, Serialize)]
enum Record<'a> {
    Command(ClusterTime, #[serde(serialize_with = "codec::bytes")] &'a [u8]),
    Once(ClusterTime, Ticket, #[serde(serialize_with = "codec::bytes")] &'a [u8]),
    Open(ClusterTime, u64),
    List(ClusterTime, NodeId, Listing),
    Metadata(ClusterTime, Cow<'a, metadata::Command>),
    /// Only advances the time. Needs feature level [`LEASES`].
    Time(ClusterTime),
    /// A control entry, which is not passed to the state machine as a command. Needs feature level [`SESSIONS_END`].
    Control(ClusterTime, ControlEntry),
    // The next first byte is that of a `CallerInfo`, which a record follows.
}

impl Record<'_> {
    /// Decodes an entry.
    fn read(entry: &[u8]) -> Option<(Option<CallerInfo>, Record<'_>)> {
        let (caller_info, record) = CallerInfo::split(entry);
        Some((caller_info, codec::decode_borrowed(record).ok()?))
    }
}

impl Proposal {
    /// Returns the command for the state machine, if there is one.
    #[must_use]
    pub fn command(&self) -> Option<&Bytes> {
        match self {
            Proposal::Command(command) | Proposal::Once { command, .. } => Some(command),
            Proposal::Open { .. } | Proposal::Metadata(_) => None,
        }
    }

    /// Returns the approximate size of the proposal in the log, in bytes.
    #[must_use]
    pub fn length(&self) -> usize {
        match self {
            Proposal::Command(command) | Proposal::Once { command, .. } => command.len(),
            Proposal::Open { .. } => 0,
            Proposal::Metadata(command) => codec::encode(command).len(),
        }
    }

    /// Encodes the entry that a leader appends at `time`.
    #[must_use]
    pub fn seal(&self, time: ClusterTime) -> Bytes {
        self.seal_into(&mut BytesMut::new(), time, None)
    }

    /// Returns the memory that [`Proposal::seal_into`] needs, in bytes. A change of the metadata may need more.
    pub(crate) fn sealed_bytes(&self) -> usize {
        self.command().map_or(0, Bytes::len) + ENVELOPE_BYTES
    }

    /// Works as [`Proposal::seal`], but uses the free memory of `buffer`, which has no content. Entries from one buffer
    /// share its memory.
    pub(crate) fn seal_into(
        &self,
        buffer: &mut BytesMut,
        time: ClusterTime,
        caller_info: Option<&CallerInfo>,
    ) -> Bytes {
        if let Some(caller_info) = caller_info {
            caller_info.append_to(buffer);
        }
        let record = match self {
            Proposal::Command(command) => Record::Command(time, command),
            Proposal::Once { ticket, command } => Record::Once(time, *ticket, command),
            Proposal::Open { lifetime } => {
                let (shortest, longest) = LIFETIMES;
                let millis = (*lifetime).clamp(shortest, longest).as_millis();
                Record::Open(time, saturating_u64(millis))
            }
            Proposal::Metadata(command) => Record::Metadata(time, Cow::Borrowed(command)),
        };
        codec::encode_shared(&record, buffer)
    }
}

/// Encodes the entry with which a leader adds a member to the directory at `time`.
#[must_use]
pub fn seal_listing(time: ClusterTime, node: NodeId, listing: Listing) -> Bytes {
    Bytes::from(codec::encode(&Record::List(time, node, listing)))
}

/// Encodes the entry with which a leader ends sessions at `time`.
#[must_use]
pub(crate) fn seal_time(time: ClusterTime) -> Bytes {
    Bytes::from(codec::encode(&Record::Time(time)))
}

/// Returns whether a log entry fires the state machine's timer.
#[must_use]
#[doc(hidden)]
pub fn is_timer(entry: &[u8]) -> bool {
    ControlEntry::read(entry) == Some(ControlEntry::Timer)
}

/// Returns the cluster time of a log entry, or `None` if the entry cannot be decoded.
#[must_use]
pub fn time_in(entry: &[u8]) -> Option<ClusterTime> {
    let (_, record) = Record::read(entry)?;
    Some(match record {
        Record::Command(time, _)
        | Record::Once(time, ..)
        | Record::Open(time, _)
        | Record::List(time, ..)
        | Record::Metadata(time, _)
        | Record::Time(time)
        | Record::Control(time, _) => time,
    })
}

/// Returns the cluster time of an entry that changes only the directory or the metadata, without decoding the rest.
pub(crate) fn time_of_cluster_entry(entry: &[u8]) -> Option<ClusterTime> {
    let (kind, rest) = entry.split_first()?;
    if !CLUSTER_KINDS.contains(kind) {
        return None;
    }
    let (time, _) = codec::decode_prefix(rest).ok()?;
    Some(time)
}

/// First bytes of [`Record::List`] and [`Record::Metadata`].
const CLUSTER_KINDS: [u8; 2] = [3, 4];

/// Returns the ticket and the state machine command in a log entry, or `None` if it contains no command.
#[must_use]
pub fn command_in(entry: &[u8]) -> Option<(Option<Ticket>, &[u8])> {
    let (_, record) = Record::read(entry)?;
    match record {
        Record::Command(_, command) => Some((None, command)),
        Record::Once(_, ticket, command) => Some((Some(ticket), command)),
        Record::Open(..)
        | Record::List(..)
        | Record::Metadata(..)
        | Record::Time(_)
        | Record::Control(..) => None,
    }
}

/// Returns the caller that has proposed a log entry, or `None` if the entry does not record one.
#[must_use]
pub fn caller_in(entry: &[u8]) -> Option<Principal> {
    let (caller_info, _) = CallerInfo::split(entry);
    caller_info.map(|info| info.caller)
}

/// Replaces the command in an entry and keeps its envelope. Returns an entry without a command unchanged, and `None` if
/// the bytes are not an entry.
#[must_use]
pub fn reseal(entry: &[u8], rewrite: impl FnOnce(&[u8]) -> Bytes) -> Option<Bytes> {
    let (_, record) = CallerInfo::split(entry);
    let rewritten = match codec::decode_borrowed(record).ok()? {
        Record::Command(time, command) => codec::encode(&Record::Command(time, &rewrite(command))),
        Record::Once(time, ticket, command) => codec::encode(&Record::Once(time, ticket, &rewrite(command))),
        Record::Open(..)
        | Record::List(..)
        | Record::Metadata(..)
        | Record::Time(_)
        | Record::Control(..) => {
            return Some(Bytes::copy_from_slice(entry));
        }
    };
    Some([&entry[..entry.len() - record.len()], &rewritten].concat().into())
}

/// Length of an encoded entry without its command, in bytes, unless its caller has a long name.
const ENVELOPE_BYTES: usize = 48;
/// A byte that no encoded proposal starts with.
pub const NO_RECORD: u8 = 0xfa;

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

/// A committed metadata command and its result.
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

/// What a log entry means for the state machine.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Call<'a> {
    /// A session has ended.
    Ended(LogIndex),
    /// A command must be applied, with its session and its caller if it has them.
    Execute(Option<LogIndex>, Option<&'a Principal>, &'a [u8]),
    /// The entry is a control entry.
    Control(&'a ControlEntry),
}

/// Returns a function for [`Sessions::apply_by`] that passes on the command and ignores the end of sessions.
pub(crate) fn commands_only<T>(execute: impl FnOnce(&[u8]) -> Bytes) -> impl FnMut(T, Call<'_>) -> Bytes {
    let mut execute = Some(execute);
    move |_, call| match (call, execute.take()) {
        (Call::Execute(.., command), Some(execute)) => execute(command),
        (Call::Execute(..), None) => unreachable!("an entry has one command"),
        (Call::Ended(_) | Call::Control(_), unused) => {
            execute = unused;
            Bytes::new()
        }
    }
}

/// The session table, which is part of the replicated state.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Sessions {
    time: ClusterTime,
    /// Sessions by ID. Snapshots in progress share them, so that copying the map is cheap.
    open: SharedMap<LogIndex, Arc<Session>>,
    /// IDs of the same sessions, ordered by expiry.
    by_expiry: SharedMap<(ClusterTime, LogIndex), ()>,
    pub(crate) owners: Owners,
}

/// A cached response, with the position of its command.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct StoredAnswer {
    at: Position,
    #[serde(serialize_with = "payload::plain")]
    answer: Bytes,
}

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Session {
    /// Lifetime in milliseconds.
    lifetime: u64,
    /// Time at which the session expires unless it is used before.
    expires: ClusterTime,
    /// Lowest number that may still be executed or answered.
    oldest: u64,
    answers: SortedMap<u64, StoredAnswer>,
    /// Total length of the answers in bytes.
    bytes: usize,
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
        self.by_expiry.iter().next().map(|((expires, _), ())| *expires)
    }

    /// Returns whether a caller may use a session.
    fn allows(&self, caller_info: &CallerInfo, ticket: &Ticket) -> bool {
        caller_info.may_use(self.owners.owner_of(ticket.session))
    }

    /// Returns whether a session is known to belong to another caller.
    pub(crate) fn is_foreign(&self, caller_info: &CallerInfo, ticket: &Ticket) -> bool {
        self.owners.owner_of(ticket.session).is_some_and(|owner| !caller_info.may_use(Some(owner)))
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
        self.apply_by(metadata::FEATURE_LEVEL_FIRST, at, entry, commands_only(execute), apply_metadata)
    }

    /// Applies an entry with the semantics of feature level `level`. Passes each effect on the state machine to `call`,
    /// with the cluster time.
    pub(crate) fn apply_by(
        &mut self,
        level: u16,
        at: Position,
        entry: &[u8],
        mut call: impl FnMut(ClusterTime, Call<'_>) -> Bytes,
        apply_metadata: impl FnOnce(&metadata::Command) -> (Result<Outcome, Refusal>, Vec<Delta>),
    ) -> Applied {
        let Some((caller_info, record)) = Record::read(entry) else { return Applied::Malformed };
        let (Record::Command(time, _)
        | Record::Once(time, ..)
        | Record::Open(time, _)
        | Record::List(time, ..)
        | Record::Metadata(time, _)
        | Record::Time(time)
        | Record::Control(time, _)) = record;
        self.advance_time(time, level, &mut call);
        let now = self.time;
        let caller = caller_info.as_ref().map(|caller_info| &caller_info.caller);
        match record {
            Record::Command(_, command) => Applied::Answered {
                at,
                answer: call(now, Call::Execute(None, caller, command)),
                is_new: true,
            },
            Record::Once(_, ticket, command) => {
                self.apply_once(at, ticket, caller_info.as_ref(), level, command, &mut call)
            }
            Record::Open(_, lifetime) => {
                self.open(at.index, caller_info.as_ref(), lifetime, level, &mut call)
            }
            Record::List(_, node, listing) => Applied::Listed(node, listing),
            Record::Metadata(_, command) => {
                let command = command.into_owned();
                let (answer, deltas) = apply_metadata(&command);
                Applied::Metadata(Box::new(Ordered { at, command, answer, deltas, length: entry.len() }))
            }
            Record::Time(_) => Applied::Answered { at, answer: Bytes::new(), is_new: false },
            Record::Control(_, control) => {
                if let ControlEntry::EndSessions(termination) = &control {
                    self.terminate(termination);
                }
                call(now, Call::Control(&control));
                Applied::Answered { at, answer: Bytes::new(), is_new: false }
            }
        }
    }

    fn apply_once(
        &mut self,
        at: Position,
        ticket: Ticket,
        caller_info: Option<&CallerInfo>,
        level: u16,
        command: &[u8],
        call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes,
    ) -> Applied {
        let now = self.time;
        // An expired session may still be in the table because of `ENDED_AT_ONCE`. It must not be renewed.
        let is_open = |session: &&mut Arc<Session>| level < LEASES || session.expires > now;
        let Some(session) = self.open.get_mut(&ticket.session).filter(is_open).map(Arc::make_mut) else {
            return Applied::Expired;
        };
        // The leader could not check the owner if it had not applied the opening of the session yet.
        let permission = self.owners.admit(ticket.session, caller_info, !command.is_empty(), level);
        match (permission, session.answers.last_key_value()) {
            (Permission::Nothing, _) => return Applied::Expired,
            (Permission::Extension, _) if ticket.number == Ticket::END => return Applied::Expired,
            (Permission::Claim, Some((last, _))) => session.discard_answers_below(last.saturating_add(1)),
            (Permission::Claim | Permission::Extension | Permission::Full, _) => {}
        }
        let expires = now.after(Duration::from_millis(session.lifetime));
        let previous_expiry = core::mem::replace(&mut session.expires, expires);
        self.by_expiry.remove(&(previous_expiry, ticket.session));
        self.by_expiry.insert((expires, ticket.session), ());
        if permission == Permission::Extension {
            return Applied::Answered { at, answer: Bytes::new(), is_new: false };
        }
        let only_renews = level >= LEASES && command.is_empty();
        if level >= SESSIONS_END || !only_renews {
            session.discard_answers_below(ticket.oldest);
        }
        if only_renews {
            if level >= SESSIONS_END && ticket.number == Ticket::END {
                self.end(expires, ticket.session, level, call);
            }
            return Applied::Answered { at, answer: Bytes::new(), is_new: false };
        }
        if ticket.number < session.oldest {
            return Applied::Expired;
        }
        if let Some(StoredAnswer { at, answer }) = session.answers.get(&ticket.number) {
            return Applied::Answered { at: *at, answer: answer.clone(), is_new: false };
        }
        let caller = caller_info.map(|caller_info| &caller_info.caller);
        let answer = call(now, Call::Execute(Some(ticket.session), caller, command));
        session.cache_answer(ticket.number, at, answer.clone());
        Applied::Answered { at, answer, is_new: true }
    }

    fn open(
        &mut self,
        id: LogIndex,
        caller_info: Option<&CallerInfo>,
        lifetime: u64,
        level: u16,
        call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes,
    ) -> Applied {
        let capacity = Knob::Sessions.or(if level < LEASES { SESSIONS_MAX } else { LEASES_MAX });
        let free = capacity.saturating_sub(self.open.len().saturating_sub(self.owners.ended_count()));
        if level >= SESSION_QUOTAS
            && let Some(info) = caller_info
            && info.is_restricted
            && self.owners.is_at_quota(&info.caller, free, capacity)
        {
            return Applied::Expired;
        }
        if free == 0 {
            if level >= SESSIONS_END {
                return Applied::Expired;
            }
            self.end_next(level, call);
        }
        let expires = self.time.after(Duration::from_millis(lifetime));
        self.by_expiry.insert((expires, id), ());
        let session = Session { lifetime, expires, oldest: 0, answers: SortedMap::new(), bytes: 0 };
        self.open.insert(id, Arc::new(session));
        if let Some(caller_info) = caller_info {
            self.owners.insert(id, caller_info.caller);
        }
        Applied::Opened(id)
    }

    /// Advances the cluster time and removes expired sessions.
    fn advance_time(
        &mut self,
        time: ClusterTime,
        level: u16,
        call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes,
    ) {
        self.time = self.time.max(time);
        let limit = if level < LEASES { usize::MAX } else { Knob::SessionsPerEntry.or(ENDED_AT_ONCE) };
        for _ in 0..limit {
            if self.next_expiry().is_none_or(|expires| expires > self.time) {
                return;
            }
            self.end_next(level, call);
        }
    }

    /// Removes the session that expires first.
    fn end_next(&mut self, level: u16, call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes) {
        let next = self.by_expiry.iter().next().map(|(next, ())| *next);
        if let Some((expires, id)) = next {
            self.end(expires, id, level, call);
        }
    }

    fn end(
        &mut self,
        expires: ClusterTime,
        id: LogIndex,
        level: u16,
        call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes,
    ) {
        self.by_expiry.remove(&(expires, id));
        self.open.remove(&id);
        self.owners.remove(id);
        if level >= LEASES {
            call(self.time, Call::Ended(id));
        }
    }

    /// Advances the cluster time in a forced recovery. [`end_all`](Self::end_all) must follow.
    pub(crate) fn advance_to(&mut self, time: ClusterTime) {
        self.time = time.max(self.time);
    }

    /// Ends all sessions after a forced recovery.
    pub(crate) fn end_all(&mut self, level: u16, call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes) {
        while self.next_expiry().is_some() {
            self.end_next(level, call);
        }
    }

    /// Returns the part of the sessions that is stored in a snapshot.
    pub(crate) fn table(&self) -> (ClusterTime, &SharedMap<LogIndex, Arc<Session>>) {
        (self.time, &self.open)
    }

    /// Restores the sessions from the part that is stored in a snapshot.
    pub(crate) fn from_table((time, open): (ClusterTime, SharedMap<LogIndex, Arc<Session>>)) -> Sessions {
        let by_expiry = open.iter().map(|(id, session)| ((session.expires, *id), ())).collect();
        Sessions { time, open, by_expiry, owners: Owners::default() }
    }
}

impl Session {
    fn cache_answer(&mut self, number: u64, at: Position, answer: Bytes) {
        self.bytes += answer.len();
        self.answers.insert(number, StoredAnswer { at, answer });
        while self.answers.len() > Knob::SessionAnswers.or(ANSWERS_MAX)
            || (self.bytes > ANSWER_BYTES_MAX && self.answers.len() > 1)
        {
            let (oldest, _) = self.answers.first_key_value().expect("a session above a limit has an answer");
            self.discard_answers_below(oldest.saturating_add(1));
        }
    }

    fn discard_answers_below(&mut self, oldest: u64) {
        self.oldest = self.oldest.max(oldest);
        while let Some((_, first)) = self.answers.pop_first_if(|number, _| *number < self.oldest) {
            self.bytes -= first.answer.len();
        }
    }
}

#[cfg(test)]
mod tests;
