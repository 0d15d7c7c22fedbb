//! *Marks*: entries at the end of a stopped node's log that carry instructions for its next start. No other node ever
//! receives one.
//!
//! A mark consists of the byte [`NO_RECORD`], which keeps every release from applying it, a prefix that names its kind, and a
//! payload. A release ignores the kinds that it does not know.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::base::codec;
use crate::base::id::LogIndex;
use crate::cluster_state::lineage::{RecoveryOptions, Superseded};
use crate::cluster_state::session::NO_RECORD;
use crate::raft::Entry;

/// The *resume mark* is the last entry of a forced recovery. Its payload is the index at which the log continues.
const RESUME_PREFIX: &[u8] = b"goes on at";
/// This mark precedes the resume mark. Its payload says which partitions a node has restored from the backup of a cluster.
pub(super) const COPIES_PREFIX: &[u8] = b"has copies";
/// This mark precedes the resume mark. Its payload is a [`RecoveryOptions`], which describes the cluster's next generation.
pub(super) const OPTIONS_PREFIX: &[u8] = b"succeeds";
/// This mark is the last entry of a node that a later generation has stopped. Its payload is a [`Superseded`].
const SUPERSEDED_PREFIX: &[u8] = b"is superseded";

pub(super) fn encode(prefix: &[u8], value: &impl Serialize) -> Bytes {
    [&[NO_RECORD], prefix, &codec::encode(value)].concat().into()
}

/// Returns the payloads of the marks with this prefix, skipping those that cannot be decoded.
pub(super) fn decode_all<'a, T: DeserializeOwned>(
    entries: &'a [Entry],
    prefix: &'a [u8],
) -> impl Iterator<Item = T> {
    let payloads = entries.iter().filter_map(move |entry| payload_of(entry, prefix));
    payloads.filter_map(|payload| codec::decode(payload).ok())
}

/// Encodes the resume mark. Unlike the other payloads, its index has a fixed width.
pub(super) fn encode_resume_index(index: LogIndex) -> Bytes {
    [&[NO_RECORD], RESUME_PREFIX, &index.value().to_le_bytes()].concat().into()
}

/// Returns the index at which the log continues, if the last entry is a resume mark.
pub(super) fn decode_resume_index(entries: &[Entry]) -> Option<LogIndex> {
    let payload = payload_of(entries.last()?, RESUME_PREFIX)?;
    let bytes = payload.try_into().ok()?;
    Some(LogIndex::new(u64::from_le_bytes(bytes)))
}

/// Returns the index of the last entry that is not a mark of a forced recovery.
pub(super) fn last_index_before_marks(entries: &[Entry]) -> Option<LogIndex> {
    let is_mark = |entry: &Entry| {
        [RESUME_PREFIX, COPIES_PREFIX, OPTIONS_PREFIX]
            .iter()
            .any(|prefix| payload_of(entry, prefix).is_some())
    };
    entries.iter().rfind(|entry| !is_mark(entry)).map(|entry| entry.at.index)
}

pub(in crate::node) fn encode_superseded(superseded: &Superseded) -> Bytes {
    encode(SUPERSEDED_PREFIX, superseded)
}

/// Returns why a later generation has stopped the node, if the last entry is the mark for that.
pub(super) fn decode_superseded(entries: &[Entry]) -> Option<Superseded> {
    let payload = payload_of(entries.last()?, SUPERSEDED_PREFIX)?;
    codec::decode(payload).ok()
}

/// Combines the successions of all recoveries that have been planned since the last start.
pub(super) fn merged_recovery_options(entries: &[Entry]) -> Option<RecoveryOptions> {
    decode_all(entries, OPTIONS_PREFIX).reduce(RecoveryOptions::merge)
}

/// Returns the payload of an entry, if it is a mark with this prefix.
fn payload_of<'a>(entry: &'a Entry, prefix: &[u8]) -> Option<&'a [u8]> {
    entry.command()?.strip_prefix(&[NO_RECORD])?.strip_prefix(prefix)
}
