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
//! In the code, a cached response is an *answer*, and the session ID and sequence numbers of a command are its [`Ticket`].
//! To *seal* a [`Proposal`] is to encode it as a log entry, together with the cluster time.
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
//! response with the lowest sequence number. The session remembers a number only together with its response, so from then on
//! it rejects every command with that number or a lower one, even a command that it has never seen.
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
//! From feature level 5, an entry names its caller (the authenticated sender of the proposal), and a session belongs to the
//! caller that opened it. From level 6, a restricted client has a quota of sessions, and operators can end sessions. See
//! `docs/operate/access.md#sessions`.

mod administration;
mod caller;
mod control;
mod lookahead;
mod owners;
mod record;
mod table;
mod termination;
mod ticket;

use core::time::Duration;
use std::borrow::Cow;

use bytes::{Bytes, BytesMut};
use serde::{Deserialize, Serialize};

pub(crate) use self::administration::SESSIONS_PER_PAGE;
pub use self::administration::{SessionPage, SessionRow, SessionSelector};
pub(crate) use self::caller::CallerInfo;
pub(crate) use self::control::ControlEntry;
pub(crate) use self::lookahead::Lookahead;
pub(crate) use self::owners::Owners;
use self::record::Record;
pub use self::record::{NO_RECORD, caller_in, command_in, reseal, seal_listing, time_in};
pub(crate) use self::record::{seal_time, time_of_directory_or_metadata_entry};
pub use self::table::{
    ANSWER_BYTES_MAX, ANSWERS_MAX, Applied, ENDED_AT_ONCE, LEASES_MAX, Ordered, SESSIONS_MAX, Sessions,
};
pub(crate) use self::table::{Call, callback_for_commands};
pub use self::termination::Release;
#[doc(hidden)]
pub use self::termination::Termination;
pub use self::ticket::Ticket;
pub use crate::base::features::{LEASES, SESSIONS_END, TIMERS};
use crate::base::primitives::saturating_u64;
use crate::base::{codec, payload};
pub use crate::cluster_state::time::ClusterTime;
use crate::partition::metadata;

/// Minimum and maximum lifetime (TTL) of a session. A requested lifetime is clamped to this range.
pub const LIFETIMES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(24 * 3600));

/// Bytes to allow for the parts of an entry other than its command. A caller with a long name needs more.
const ENTRY_OVERHEAD_BYTES: usize = 48;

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

impl Proposal {
    /// Returns the command for the state machine, if there is one.
    #[must_use]
    pub fn command(&self) -> Option<&Bytes> {
        match self {
            Proposal::Command(command) | Proposal::Once { command, .. } => Some(command),
            Proposal::Open { .. } | Proposal::Metadata(_) => None,
        }
    }

    /// Returns the size of the proposal's command in bytes, which approximates its size in the log. `Open` has no command.
    #[must_use]
    pub fn length(&self) -> usize {
        match self {
            Proposal::Command(command) | Proposal::Once { command, .. } => command.len(),
            Proposal::Open { .. } => 0,
            Proposal::Metadata(command) => codec::encode(command).len(),
        }
    }

    /// Encodes the entry that a leader appends at `time`, without naming a caller.
    #[must_use]
    pub fn seal(&self, time: ClusterTime) -> Bytes {
        let caller_info = None;
        self.seal_into(&mut BytesMut::new(), time, caller_info)
    }

    /// Estimates the buffer capacity that [`Proposal::seal_into`] needs, in bytes. A metadata command is not counted.
    pub(crate) fn estimated_entry_bytes(&self) -> usize {
        let command_bytes = self.command().map_or(0, Bytes::len);
        command_bytes + ENTRY_OVERHEAD_BYTES
    }

    /// Like [`Proposal::seal`], but prefixes the entry with `caller_info`, and writes it into the spare capacity of
    /// `buffer`, which must be empty. Entries from one buffer share its allocation.
    pub(crate) fn seal_into(
        &self,
        buffer: &mut BytesMut,
        time: ClusterTime,
        caller_info: Option<&CallerInfo>,
    ) -> Bytes {
        if let Some(caller_info) = caller_info {
            caller_info.append_to(buffer);
        }
        let entry_content = match self {
            Proposal::Command(command) => Record::Command(time, command),
            Proposal::Once { ticket, command } => Record::Once(time, *ticket, command),
            Proposal::Open { lifetime } => {
                let (shortest, longest) = LIFETIMES;
                let lifetime_ms = (*lifetime).clamp(shortest, longest).as_millis();
                Record::Open(time, saturating_u64(lifetime_ms))
            }
            Proposal::Metadata(command) => Record::Metadata(time, Cow::Borrowed(command)),
        };
        codec::encode_shared(&entry_content, buffer)
    }
}

/// Returns whether a log entry fires the state machine's timer.
#[must_use]
#[doc(hidden)]
pub fn is_timer(entry: &[u8]) -> bool {
    ControlEntry::decode(entry) == Some(ControlEntry::Timer)
}

#[cfg(test)]
mod tests;
