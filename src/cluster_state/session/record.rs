//! The encoding of a Raft log entry. To *seal* an entry is to stamp it with the cluster time and encode it.
//!
//! An entry is an optional [`CallerInfo`], followed by a [`Record`]. The first byte of each is a tag, which for a record is the
//! position of its variant. These records are unrelated to those of a partition.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::caller::CallerInfo;
use super::control::ControlEntry;
use super::termination::Termination;
use super::ticket::Ticket;
use crate::application::access::Principal;
use crate::base::codec;
use crate::base::id::NodeId;
use crate::cluster_state::directory::Listing;
use crate::cluster_state::time::ClusterTime;
use crate::partition::metadata;

/// Tag of [`Record::List`].
const LIST_TAG: u8 = 3;
/// Tag of [`Record::Metadata`].
const METADATA_TAG: u8 = 4;
/// Tag of [`Record::Control`].
const CONTROL_TAG: u8 = 6;
/// A byte that no encoded proposal starts with. It prefixes log entries that must not be decoded as a proposal.
pub const NO_RECORD: u8 = 0xfa;

/// Content of a log entry: a proposal with the cluster time at which the leader appended it.
#[derive(Debug, Deserialize, Serialize)]
pub(super) enum Record<'a> {
    /// A command outside a session.
    Command(ClusterTime, #[serde(serialize_with = "codec::bytes")] &'a [u8]),
    /// A command in a session, which is applied at most once. The ticket is its session ID and sequence number.
    Once(ClusterTime, Ticket, #[serde(serialize_with = "codec::bytes")] &'a [u8]),
    /// Opens a session with this lifetime in milliseconds.
    Open(ClusterTime, u64),
    /// Adds or replaces the *listing* of a member, which is its item in the replicated directory of members.
    List(ClusterTime, NodeId, Listing),
    /// Changes the metadata of topics and partitions.
    Metadata(ClusterTime, Cow<'a, metadata::Command>),
    /// Only advances the time. Needs feature level [`LEASES`](super::LEASES).
    Time(ClusterTime),
    /// A control entry, which is not passed to the state machine as a command. Needs feature level
    /// [`SESSIONS_END`](super::SESSIONS_END).
    Control(ClusterTime, ControlEntry),
    // Do not append a variant: its tag would be 7, which is that of a `CallerInfo`.
}

impl Record<'_> {
    /// Decodes an entry into its caller info, if it has any, and its record. `None` if the entry is malformed.
    pub(super) fn decode_entry(entry: &[u8]) -> Option<(Option<CallerInfo>, Record<'_>)> {
        let (caller_info, encoded_record) = CallerInfo::split_entry(entry);
        let record = codec::decode_borrowed(encoded_record).ok()?;
        Some((caller_info, record))
    }

    pub(super) fn time(&self) -> ClusterTime {
        match self {
            Record::Command(time, _)
            | Record::Once(time, ..)
            | Record::Open(time, _)
            | Record::List(time, ..)
            | Record::Metadata(time, _)
            | Record::Time(time)
            | Record::Control(time, _) => *time,
        }
    }
}

/// Encodes the entry with which a leader adds a member to the directory at `time`.
#[must_use]
pub fn seal_listing(time: ClusterTime, node: NodeId, listing: Listing) -> Bytes {
    Bytes::from(codec::encode(&Record::List(time, node, listing)))
}

/// Encodes an entry that only advances the cluster time to `time`, so that the sessions that are due expire.
#[must_use]
pub(crate) fn seal_time(time: ClusterTime) -> Bytes {
    Bytes::from(codec::encode(&Record::Time(time)))
}

/// Returns the cluster time of a log entry, or `None` if the entry cannot be decoded.
#[must_use]
pub fn time_in(entry: &[u8]) -> Option<ClusterTime> {
    let (_, record) = Record::decode_entry(entry)?;
    Some(record.time())
}

/// Returns the cluster time of an entry that changes only the directory or the metadata, without decoding the rest.
pub(crate) fn time_of_directory_or_metadata_entry(entry: &[u8]) -> Option<ClusterTime> {
    let (tag, encoded_fields) = entry.split_first()?;
    if !matches!(*tag, LIST_TAG | METADATA_TAG) {
        return None;
    }
    // The time is the first field of every record.
    let (time, _) = codec::decode_prefix(encoded_fields).ok()?;
    Some(time)
}

/// Returns the ticket and the state machine command in a log entry, or `None` if it contains no command. A command outside
/// a session has no ticket.
#[must_use]
pub fn command_in(entry: &[u8]) -> Option<(Option<Ticket>, &[u8])> {
    let (_, record) = Record::decode_entry(entry)?;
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
    let (caller_info, _) = CallerInfo::split_entry(entry);
    caller_info.map(|caller_info| caller_info.caller)
}

/// Replaces the command in an entry, and keeps its caller, time and ticket. An entry without a command is returned
/// unchanged. Returns `None` if the bytes are not an entry.
#[must_use]
pub fn reseal(entry: &[u8], rewrite: impl FnOnce(&[u8]) -> Bytes) -> Option<Bytes> {
    let (_, encoded_record) = CallerInfo::split_entry(entry);
    let rewritten = match codec::decode_borrowed(encoded_record).ok()? {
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
    let encoded_caller_info = &entry[..entry.len() - encoded_record.len()];
    Some([encoded_caller_info, &rewritten].concat().into())
}

impl Termination {
    /// Returns the termination with which an operator ends sessions in a log entry, or `None` for any other entry.
    #[must_use]
    pub fn in_entry(entry: &[u8]) -> Option<Termination> {
        let ControlEntry::EndSessions(termination) = ControlEntry::decode(entry)? else { return None };
        Some(termination)
    }
}

impl ControlEntry {
    /// Encodes the entry that a leader appends at `time`.
    pub(crate) fn encode_at(self, time: ClusterTime) -> Bytes {
        codec::encode(&Record::Control(time, self)).into()
    }

    /// Decodes the bytes of a log entry, if it is a control entry.
    pub(crate) fn decode(entry: &[u8]) -> Option<ControlEntry> {
        // Checking the tag first avoids decoding commands, which most entries are.
        if entry.first() != Some(&CONTROL_TAG) {
            return None;
        }
        match codec::decode_borrowed(entry).ok()? {
            Record::Control(_, control) => Some(control),
            Record::Command(..)
            | Record::Once(..)
            | Record::Open(..)
            | Record::List(..)
            | Record::Metadata(..)
            | Record::Time(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_entry_is_recognized_by_its_first_byte() {
        let control = ControlEntry::Mark { with_state: true };
        let sealed = control.clone().encode_at(ClusterTime::default());
        assert_eq!(sealed[0], CONTROL_TAG);
        assert_eq!(ControlEntry::decode(&sealed), Some(control));
        assert_eq!(ControlEntry::decode(&seal_time(ClusterTime::default())), None);
    }
}
