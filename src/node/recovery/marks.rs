//! The marks that end the log of a stopped node. They are local: no other node ever receives one.
//!
//! A mark is an entry that no release applies. A prefix names its kind, and a release ignores the kinds that it does not know.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::base::codec;
use crate::base::id::LogIndex;
use crate::cluster_state::lineage::{Succession, Superseded};
use crate::cluster_state::session::NO_RECORD;
use crate::raft::Entry;

/// The last entry of a forced recovery, with the index at which the log continues.
const RESUME_PREFIX: &[u8] = b"goes on at";
/// Precedes the resumption mark, with the replicas that the metadata does not name.
pub(super) const COPIES_PREFIX: &[u8] = b"has copies";
/// Precedes the resumption mark, with a [`Succession`].
pub(super) const SUCCESSION_PREFIX: &[u8] = b"succeeds";
/// The last entry of a node that a later generation has stopped.
const SUPERSEDED_PREFIX: &[u8] = b"is superseded";

pub(super) fn encode(prefix: &[u8], value: &impl Serialize) -> Bytes {
    [&[NO_RECORD], prefix, &codec::encode(value)].concat().into()
}

/// Returns the values of the marks with this prefix.
pub(super) fn decode_all<'a, T: DeserializeOwned>(
    entries: &'a [Entry],
    prefix: &'a [u8],
) -> impl Iterator<Item = T> {
    let payloads = entries.iter().filter_map(move |entry| payload_of(entry, prefix));
    payloads.filter_map(|payload| codec::decode(payload).ok())
}

pub(super) fn encode_resume_index(index: LogIndex) -> Bytes {
    [&[NO_RECORD], RESUME_PREFIX, &index.value().to_le_bytes()].concat().into()
}

/// Returns the index at which the log continues, if it ends with the mark of a forced recovery.
pub(super) fn decode_resume_index(entries: &[Entry]) -> Option<LogIndex> {
    let payload = payload_of(entries.last()?, RESUME_PREFIX)?;
    let bytes = payload.try_into().ok()?;
    Some(LogIndex::new(u64::from_le_bytes(bytes)))
}

/// Returns the index of the last entry that is not a mark of a forced recovery.
pub(super) fn last_unmarked_index(entries: &[Entry]) -> Option<LogIndex> {
    let is_mark = |entry: &Entry| {
        [RESUME_PREFIX, COPIES_PREFIX, SUCCESSION_PREFIX]
            .iter()
            .any(|prefix| payload_of(entry, prefix).is_some())
    };
    entries.iter().rfind(|entry| !is_mark(entry)).map(|entry| entry.at.index)
}

pub(in crate::node) fn encode_superseded(superseded: &Superseded) -> Bytes {
    encode(SUPERSEDED_PREFIX, superseded)
}

/// Returns the reason for the stop, if the log ends with such a mark.
pub(super) fn decode_superseded(entries: &[Entry]) -> Option<Superseded> {
    codec::decode(payload_of(entries.last()?, SUPERSEDED_PREFIX)?).ok()
}

/// Combines the successions of all recoveries that have been planned since the last start.
pub(super) fn combined_succession(entries: &[Entry]) -> Option<Succession> {
    decode_all(entries, SUCCESSION_PREFIX).reduce(Succession::followed_by)
}

fn payload_of<'a>(entry: &'a Entry, prefix: &[u8]) -> Option<&'a [u8]> {
    entry.command()?.strip_prefix(&[NO_RECORD])?.strip_prefix(prefix)
}
