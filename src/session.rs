//! Client sessions: a command that is sent twice is executed once.
//!
//! # The problem
//!
//! A client that does not receive an answer cannot know whether its command was executed. Without a retry the command
//! may be lost; with a retry it may be executed twice.
//!
//! # The idea (Raft thesis §6.3)
//!
//! A client opens a *session*. The session's ID is the index of the log entry that opened it, so it is unique. Each
//! command of the session has its own number. For each session, the replicated state stores the answers to the commands
//! that the client may still resend. If a command arrives again, the stored answer is returned and the command is not
//! executed. Each command also carries the number below which the client has received all answers, so that those can be
//! deleted.
//!
//! # Expiry of sessions
//!
//! Unused sessions must expire, on all nodes at the same position of the log. So no node may use its own clock to
//! decide that. Instead, each entry carries the *cluster time*: the leader's monotonic clock, which continues that of the
//! leader before it. Cluster time pauses while there is no leader, never goes back, and depends on no wall clock. A session
//! expires when its lifetime has passed in cluster time without a command. If there are too many sessions, the one that would
//! expire first is removed.
//!
//! A command of an expired session is not executed, and the client receives [`Applied::Expired`]. An earlier attempt of
//! the same command may have been executed.
//!
//! # Deletion of answers
//!
//! A session stores at most [`ANSWERS_MAX`] answers and [`ANSWER_BYTES_MAX`] bytes of them. Beyond that it deletes the
//! answer with the lowest number. From then on it executes no command with that number or a lower one, even one that
//! never arrived, since it does not store numbers without their answers. So a client with several commands in flight
//! and long answers can receive [`Applied::Expired`] although its session is still open. It may resend such a command
//! under a new number if no earlier attempt can have been appended; [`ClientSession`](crate::quic::ClientSession) does
//! that. To execute the old number instead would need another rule here, and nodes of an earlier version would then
//! apply the same entry differently.
//!
//! # Sessions as leases
//!
//! From feature level [`LEASES`] on, the state machine learns of the end of each session, and can delete what belonged to
//! it, such as locks. Three more rules make a session a lease:
//!
//! * An empty command renews the session and does nothing else.
//! * The leader appends an entry with only the time when the next session ends. So sessions also end in an idle
//!   cluster.
//! * One entry ends at most [`ENDED_AT_ONCE`] sessions, so that it takes a limited time. The next entry ends the others.
//!
//! From feature level [`SESSIONS_END`] on, a session takes no more than it needs:
//!
//! * The client can end it, with an empty command that has the number [`Ticket::END`].
//! * A renewal also says which answers the client has received, so they are deleted.
//! * If there are too many sessions, no further one is opened. Before, the one that would expire first had to go, and that is
//!   always a short lease in use.

mod note;

use core::time::Duration;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

pub(crate) use self::note::Note;
use crate::directory::Listing;
use crate::id::{LogIndex, NodeId};
use crate::partition::metadata::{self, Delta, Outcome, Refusal};
use crate::payload;
use crate::raft::Position;
use crate::shared_map::SharedMap;
use crate::wire::codec;

/// Lowest feature level at which sessions are leases.
pub const LEASES: u16 = 3;
/// Lowest feature level at which clients can end sessions, and sessions in use do not have to make room for others.
pub const SESSIONS_END: u16 = 4;
/// Maximum number of open sessions below feature level [`LEASES`]. Beyond it, the session that would expire first is
/// removed.
pub const SESSIONS_MAX: usize = 16_384;
/// The same maximum from feature level [`LEASES`] on. From [`SESSIONS_END`] on, no further session is opened beyond it.
pub const LEASES_MAX: usize = 262_144;
/// Maximum number of sessions that one log entry ends, from feature level [`LEASES`] on.
pub const ENDED_AT_ONCE: usize = 100;
/// Maximum number of answers that are stored per session. Beyond it, the oldest one is deleted. So the numbers that a
/// client has in flight must not span more than this.
pub const ANSWERS_MAX: usize = 1024;
/// Maximum size of the answers that are stored per session, in bytes. The latest answer is always stored.
pub const ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Minimum and maximum lifetime of a session. Values outside are clamped.
pub const LIFETIMES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(24 * 3600));

/// Time in the log, in milliseconds since the cluster was formed.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct ClusterTime(u64);

impl ClusterTime {
    /// Returns the time `elapsed` later.
    #[must_use]
    pub fn after(self, elapsed: Duration) -> ClusterTime {
        let millis = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        ClusterTime(self.0.saturating_add(millis))
    }

    /// Returns the time that has passed since the cluster was formed.
    #[must_use]
    pub fn elapsed(self) -> Duration {
        Duration::from_millis(self.0)
    }
}

/// Identifies a command within a session, so that it is executed once.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Ticket {
    /// ID of the session.
    pub session: LogIndex,
    /// Number of the command in its session. The same number means the same command.
    pub number: u64,
    /// Number below which the client has received all answers.
    pub oldest: u64,
}

impl Ticket {
    /// Number of the empty command that ends the session. Below feature level [`SESSIONS_END`] it only renews it.
    pub const END: u64 = u64::MAX;
}

/// Request of a client to append something to the log.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Proposal {
    /// A command outside a session. Each copy that is sent is executed.
    Command(#[serde(serialize_with = "payload::plain")] Bytes),
    /// A command of a session, which is executed once.
    Once {
        /// Session and number of the command.
        ticket: Ticket,
        /// The command.
        #[serde(serialize_with = "payload::plain")]
        command: Bytes,
    },
    /// Opens a session, which expires when it is not used for `lifetime`.
    Open {
        /// Lifetime of the session, within [`LIFETIMES`].
        lifetime: Duration,
    },
    /// A change of the metadata. It can be resent: it names the version that it is based on, so a copy changes nothing.
    Metadata(Box<metadata::Command>),
}

/// Content of a log entry: a proposal with the cluster time at which the leader appended it.
#[derive(Debug, Deserialize, Serialize)]
enum Record<'a> {
    Command(ClusterTime, &'a [u8]),
    Once(ClusterTime, Ticket, &'a [u8]),
    Open(ClusterTime, u64),
    List(ClusterTime, NodeId, Listing),
    Metadata(ClusterTime, Cow<'a, metadata::Command>),
    /// Nothing but the time. Only clusters of feature level [`LEASES`] have such entries.
    Time(ClusterTime),
    /// Something about the state machine, not for it. Only clusters of feature level [`SESSIONS_END`] have such entries.
    Note(ClusterTime, Note),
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
        self.seal_into(&mut BytesMut::new(), time)
    }

    /// Returns the memory that [`Proposal::seal_into`] needs, in bytes. A change of the metadata may need more.
    pub(crate) fn sealed_bytes(&self) -> usize {
        self.command().map_or(0, Bytes::len) + ENVELOPE_BYTES
    }

    /// Works as [`Proposal::seal`], but uses the free memory of `buffer`, which has no content. Entries from one buffer
    /// share its memory.
    pub(crate) fn seal_into(&self, buffer: &mut BytesMut, time: ClusterTime) -> Bytes {
        let record = match self {
            Proposal::Command(command) => Record::Command(time, command),
            Proposal::Once { ticket, command } => Record::Once(time, *ticket, command),
            Proposal::Open { lifetime } => {
                let (shortest, longest) = LIFETIMES;
                let millis = (*lifetime).clamp(shortest, longest).as_millis();
                Record::Open(time, u64::try_from(millis).unwrap_or(u64::MAX))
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

/// Returns the cluster time that the leader wrote into an entry.
#[must_use]
pub fn time_in(entry: &[u8]) -> Option<ClusterTime> {
    Some(match codec::decode_borrowed(entry).ok()? {
        Record::Command(time, _)
        | Record::Once(time, ..)
        | Record::Open(time, _)
        | Record::List(time, ..)
        | Record::Metadata(time, _)
        | Record::Time(time)
        | Record::Note(time, _) => time,
    })
}

/// Returns the command for the state machine in an entry, with its ticket, if there is one.
#[must_use]
pub fn command_in(entry: &[u8]) -> Option<(Option<Ticket>, &[u8])> {
    match codec::decode_borrowed(entry).ok()? {
        Record::Command(_, command) => Some((None, command)),
        Record::Once(_, ticket, command) => Some((Some(ticket), command)),
        Record::Open(..) | Record::List(..) | Record::Metadata(..) | Record::Time(_) | Record::Note(..) => {
            None
        }
    }
}

/// Replaces the command in an entry and keeps its envelope. Returns an entry without a command unchanged, and `None` if
/// the bytes are not an entry.
#[must_use]
pub fn reseal(entry: &[u8], rewrite: impl FnOnce(&[u8]) -> Bytes) -> Option<Bytes> {
    let rewritten = match codec::decode_borrowed(entry).ok()? {
        Record::Command(time, command) => codec::encode(&Record::Command(time, &rewrite(command))),
        Record::Once(time, ticket, command) => codec::encode(&Record::Once(time, ticket, &rewrite(command))),
        Record::Open(..) | Record::List(..) | Record::Metadata(..) | Record::Time(_) | Record::Note(..) => {
            return Some(Bytes::copy_from_slice(entry));
        }
    };
    Some(rewritten.into())
}

/// Maximum length of an encoded entry without its command, in bytes.
const ENVELOPE_BYTES: usize = 48;
/// First byte that no valid entry has.
pub const NO_RECORD: u8 = 0xfa;

/// Result of applying an entry.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Applied {
    /// The command was executed, now or when an earlier copy was applied.
    Answered {
        /// Position of the copy that was executed.
        at: Position,
        /// Answer of the state machine.
        answer: Bytes,
        /// Whether this copy was executed.
        is_new: bool,
    },
    /// A session with this ID was opened.
    Opened(LogIndex),
    /// The directory entry of a member was added or replaced.
    Listed(NodeId, Listing),
    /// A command to the metadata was applied or refused.
    Metadata(Box<Ordered>),
    /// The session has expired, or has already deleted the answer to this number, or there are too many sessions to open
    /// another one. Nothing was executed.
    Expired,
    /// The entry cannot be decoded; no leader of this version writes such an entry. Nothing was executed.
    Malformed,
}

/// Result of a command to the metadata.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Ordered {
    /// Position of the command in the log.
    pub at: Position,
    /// The command.
    pub command: metadata::Command,
    /// Outcome of the command, or the reason for its refusal.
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
    /// A command is to be executed, in this session if there is one.
    Execute(Option<LogIndex>, &'a [u8]),
    /// The entry is about the state machine.
    Note(&'a Note),
}

/// Returns a function for [`Sessions::apply_by`] that passes on the command and ignores the end of sessions.
pub(crate) fn commands_only<T>(execute: impl FnOnce(&[u8]) -> Bytes) -> impl FnMut(T, Call<'_>) -> Bytes {
    let mut execute = Some(execute);
    move |_, call| match (call, execute.take()) {
        (Call::Execute(_, command), Some(execute)) => execute(command),
        (Call::Execute(..), None) => unreachable!("an entry has one command"),
        (Call::Ended(_) | Call::Note(_), unused) => {
            execute = unused;
            Bytes::new()
        }
    }
}

/// The sessions of a cluster, a part of the replicated state.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Sessions {
    time: ClusterTime,
    /// Sessions by ID. Snapshots in progress share them, so that copying the map is cheap.
    open: SharedMap<LogIndex, Arc<Session>>,
    /// IDs of the same sessions, ordered by expiry.
    by_end: SharedMap<(ClusterTime, LogIndex), ()>,
}

/// Stored answer, with the position of its command.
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
    ends: ClusterTime,
    /// Lowest number that may still be executed or answered.
    oldest: u64,
    answers: BTreeMap<u64, StoredAnswer>,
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
    pub(crate) fn next_end(&self) -> Option<ClusterTime> {
        self.by_end.iter().next().map(|((ends, _), ())| *ends)
    }

    /// Applies the entry at `at`, by the rules of feature level 1. Calls at most one of `execute` (with a command to the
    /// state machine) and `order` (with a command to the metadata), at most once.
    pub fn apply(
        &mut self,
        at: Position,
        entry: &[u8],
        execute: impl FnOnce(&[u8]) -> Bytes,
        order: impl FnOnce(&metadata::Command) -> (Result<Outcome, Refusal>, Vec<Delta>),
    ) -> Applied {
        self.apply_by(metadata::FEATURE_LEVEL_FIRST, (at, entry), commands_only(execute), order)
    }

    /// Applies an entry by the rules of a feature level. Passes to `call` what it means for the state machine, with the
    /// cluster time.
    pub(crate) fn apply_by(
        &mut self,
        level: u16,
        (at, entry): (Position, &[u8]),
        mut call: impl FnMut(ClusterTime, Call<'_>) -> Bytes,
        order: impl FnOnce(&metadata::Command) -> (Result<Outcome, Refusal>, Vec<Delta>),
    ) -> Applied {
        let Ok(record) = codec::decode_borrowed(entry) else { return Applied::Malformed };
        let (Record::Command(time, _)
        | Record::Once(time, ..)
        | Record::Open(time, _)
        | Record::List(time, ..)
        | Record::Metadata(time, _)
        | Record::Time(time)
        | Record::Note(time, _)) = record;
        self.pass(time, level, &mut call);
        let now = self.time;
        match record {
            Record::Command(_, command) => {
                Applied::Answered { at, answer: call(now, Call::Execute(None, command)), is_new: true }
            }
            Record::Once(_, ticket, command) => self.once(at, ticket, level, command, &mut call),
            Record::Open(_, lifetime) => self.open(at.index, lifetime, level, &mut call),
            Record::List(_, node, listing) => Applied::Listed(node, listing),
            Record::Metadata(_, command) => {
                let command = command.into_owned();
                let (answer, deltas) = order(&command);
                Applied::Metadata(Box::new(Ordered { at, command, answer, deltas, length: entry.len() }))
            }
            Record::Time(_) => Applied::Answered { at, answer: Bytes::new(), is_new: false },
            Record::Note(_, note) => {
                call(now, Call::Note(&note));
                Applied::Answered { at, answer: Bytes::new(), is_new: false }
            }
        }
    }

    fn once(
        &mut self,
        at: Position,
        ticket: Ticket,
        level: u16,
        command: &[u8],
        call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes,
    ) -> Applied {
        let now = self.time;
        // A session that has to wait for its end, because too many end at once, is not renewed any more.
        let is_open = |session: &&mut Arc<Session>| level < LEASES || session.ends > now;
        let Some(session) = self.open.get_mut(&ticket.session).filter(is_open).map(Arc::make_mut) else {
            return Applied::Expired;
        };
        let ends = now.after(Duration::from_millis(session.lifetime));
        let ended = core::mem::replace(&mut session.ends, ends);
        self.by_end.remove(&(ended, ticket.session));
        self.by_end.insert((ends, ticket.session), ());
        let only_renews = level >= LEASES && command.is_empty();
        if level >= SESSIONS_END || !only_renews {
            session.forget_below(ticket.oldest);
        }
        if only_renews {
            if level >= SESSIONS_END && ticket.number == Ticket::END {
                self.end((ends, ticket.session), level, call);
            }
            return Applied::Answered { at, answer: Bytes::new(), is_new: false };
        }
        if ticket.number < session.oldest {
            return Applied::Expired;
        }
        if let Some(StoredAnswer { at, answer }) = session.answers.get(&ticket.number) {
            return Applied::Answered { at: *at, answer: answer.clone(), is_new: false };
        }
        let answer = call(now, Call::Execute(Some(ticket.session), command));
        session.remember(ticket.number, at, answer.clone());
        Applied::Answered { at, answer, is_new: true }
    }

    fn open(
        &mut self,
        id: LogIndex,
        lifetime: u64,
        level: u16,
        call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes,
    ) -> Applied {
        let most = if level < LEASES { SESSIONS_MAX } else { LEASES_MAX };
        if self.open.len() >= most {
            if level >= SESSIONS_END {
                return Applied::Expired;
            }
            self.end_next(level, call);
        }
        let ends = self.time.after(Duration::from_millis(lifetime));
        self.by_end.insert((ends, id), ());
        let session = Session { lifetime, ends, oldest: 0, answers: BTreeMap::new(), bytes: 0 };
        self.open.insert(id, Arc::new(session));
        Applied::Opened(id)
    }

    /// Advances the cluster time and removes expired sessions.
    fn pass(&mut self, time: ClusterTime, level: u16, call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes) {
        self.time = self.time.max(time);
        let most = if level < LEASES { usize::MAX } else { ENDED_AT_ONCE };
        for _ in 0..most {
            if self.next_end().is_none_or(|ends| ends > self.time) {
                return;
            }
            self.end_next(level, call);
        }
    }

    /// Removes the session that expires first.
    fn end_next(&mut self, level: u16, call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes) {
        let next = self.by_end.iter().next().map(|(next, ())| *next);
        if let Some(next) = next {
            self.end(next, level, call);
        }
    }

    fn end(
        &mut self,
        (ends, id): (ClusterTime, LogIndex),
        level: u16,
        call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes,
    ) {
        self.by_end.remove(&(ends, id));
        self.open.remove(&id);
        if level >= LEASES {
            call(self.time, Call::Ended(id));
        }
    }

    /// Removes all sessions, because an operator continues the cluster after a loss.
    pub(crate) fn end_all(&mut self, level: u16, call: &mut impl FnMut(ClusterTime, Call<'_>) -> Bytes) {
        while self.next_end().is_some() {
            self.end_next(level, call);
        }
    }

    /// Returns the part of the sessions that is stored in a snapshot.
    pub(crate) fn table(&self) -> (ClusterTime, &SharedMap<LogIndex, Arc<Session>>) {
        (self.time, &self.open)
    }

    /// Restores the sessions from the part that is stored in a snapshot.
    pub(crate) fn of_table((time, open): (ClusterTime, SharedMap<LogIndex, Arc<Session>>)) -> Sessions {
        let by_end = open.iter().map(|(id, session)| ((session.ends, *id), ())).collect();
        Sessions { time, open, by_end }
    }
}

impl Session {
    fn remember(&mut self, number: u64, at: Position, answer: Bytes) {
        self.bytes += answer.len();
        self.answers.insert(number, StoredAnswer { at, answer });
        while self.answers.len() > ANSWERS_MAX || (self.bytes > ANSWER_BYTES_MAX && self.answers.len() > 1) {
            let Some((oldest, _)) = self.answers.first_key_value() else { return };
            self.forget_below(oldest.saturating_add(1));
        }
    }

    fn forget_below(&mut self, oldest: u64) {
        self.oldest = self.oldest.max(oldest);
        while let Some(first) = self.answers.first_entry().filter(|first| *first.key() < self.oldest) {
            self.bytes -= first.remove().answer.len();
        }
    }
}

#[cfg(test)]
mod tests;
