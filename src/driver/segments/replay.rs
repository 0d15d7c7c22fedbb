//! Replay: folds the records of segments into what a store has to know of them.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::content::{Content, Decoded, Fault};
use super::current::Full;
use super::format::{Change, Record, State};
use super::index::Index;
use super::logs::{self, Found, PayloadLocation};
use super::record::{HEADER_BYTES, Header, record_bytes};
use crate::id::PartitionId;
use crate::partition::log::{self, Logs, Stored, Summaries};
use crate::raft::Entry;

/// Result of the records that were replayed so far. A checkpoint contains the fields that are not skipped.
#[derive(Default, Deserialize, Serialize)]
pub(super) struct Replay {
    pub(super) state: State,
    pub(super) index: Index,
    summaries: Summaries,
    pub(super) full: VecDeque<Full>,
    /// Serial number and checksum of the last record.
    pub(super) serial: u64,
    pub(super) checksum: u32,
    /// Bytes of partition records that were written after the last snapshot.
    pub(super) awaiting_snapshot: u64,
    /// Last index of the log before the first segment that still exists.
    pub(super) before: u64,
    /// Entries after the snapshot.
    #[serde(skip)]
    pub(super) entries: Vec<Entry>,
    /// All batches, if they are to be listed.
    #[serde(skip)]
    pub(super) listed: Option<Logs<()>>,
    /// Placeholders for records that the disk had lost when they were to be moved.
    #[serde(skip)]
    placeholders: Vec<(PartitionId, log::Entry<PayloadLocation>)>,
}

/// A segment that was replayed.
pub(super) struct Replayed {
    pub(super) full: Full,
    /// Offset of its last record, or 0 if it has none.
    pub(super) latest: u64,
}

impl Replay {
    /// Returns whether a record continues after the last replayed one.
    pub(super) fn continues_with(&self, header: Header) -> bool {
        (header.serial, header.before) == (self.serial + 1, self.checksum)
    }

    /// Replays a segment up to the first offset without a record that continues it.
    pub(super) fn run(&mut self, content: &mut Content) -> Result<Replayed, Fault> {
        let (mut begin, mut end, mut latest, mut highest) = (HEADER_BYTES, HEADER_BYTES, 0, 0);
        // Nothing is known of the record before the first segment that still exists.
        while let Some(header) =
            content.record(end).filter(|next| self.serial == 0 || self.continues_with(*next))
        {
            let decoded = content.decode(end, header)?;
            (latest, end) = (end, end + record_bytes(header.length));
            match &decoded.record {
                Record::State(_) => begin = end,
                Record::Batch(_) if self.serial == 0 && header.serial > 1 => {
                    return Err(Fault::Body("the records before its first record are missing".to_owned()));
                }
                Record::Batch(change) => {
                    highest = highest.max(change.entries.last().map_or(0, |entry| entry.at.index.value()));
                }
            }
            self.apply(decoded);
        }
        let (number, length) = (content.segment.number, content.length());
        Ok(Replayed { full: Full { number, length, written: end - begin, end, highest }, latest })
    }

    fn apply(&mut self, decoded: Decoded) {
        decoded.changes().for_each(|found| self.change_log(&found));
        self.awaiting_snapshot += decoded.payload_bytes;
        match decoded.record {
            Record::State(state) => {
                if self.serial == 0 {
                    (self.before, self.index) = (state.last.value(), Index::begin(&state.logs));
                    self.listed.iter_mut().for_each(|listed| *listed = logs::begin(&state.logs));
                }
                self.state = State { logs: Vec::new(), ..state.into_owned() };
            }
            Record::Batch(change) => {
                self.state.note(&change);
                if change.snapshot.is_some() || change.compact.is_some() {
                    self.awaiting_snapshot = 0;
                }
                change_entries(&mut self.entries, change);
            }
        }
        self.forget_compacted();
        (self.serial, self.checksum) = (decoded.header.serial, decoded.header.checksum);
    }

    fn change_log(&mut self, found: &Found<'_>) {
        self.index.note(found);
        if let Found::Moved(partition, entry @ log::Entry { length: 0, .. }) = found {
            self.placeholders.push((*partition, entry.clone()));
        }
        if let Some(listed) = &mut self.listed {
            return logs::replay(listed, found);
        }
        match found {
            Found::Appended(partition, entry) | Found::Moved(partition, entry) => {
                self.summaries.add(*partition, entry)
            }
            Found::Changed(partition, what) => self.summaries.change(*partition, what),
        }
    }

    fn forget_compacted(&mut self) {
        let compacted = self.entries.partition_point(|entry| entry.at.index.value() <= self.state.start());
        self.entries.drain(..compacted);
    }

    /// Returns whether this has summaries of partition logs. Without any, a checkpoint saves no time.
    pub(super) fn is_worth_saving(&self) -> bool {
        self.listed.is_none() && self.index.partitions().next().is_some()
    }

    /// Returns a placeholder that is still a part of its log.
    pub(super) fn lost(&self) -> Option<&(PartitionId, log::Entry<PayloadLocation>)> {
        self.placeholders.iter().find(|(partition, entry)| {
            let stretch = self.index.stretches(*partition, entry.first).next();
            stretch.is_some_and(|stretch| {
                stretch.first < entry.end() && stretch.segment == entry.records.segment
            })
        })
    }

    /// Takes the logs, with all their batches or with summaries.
    pub(super) fn take_logs(&mut self) -> Logs<()> {
        self.listed.take().unwrap_or_else(|| {
            let (logs, summaries) = (logs::begin(&self.index.states()), core::mem::take(&mut self.summaries));
            let mut stored: Vec<Stored> = logs.stored();
            stored.iter_mut().for_each(|log| summaries.fill(log));
            logs.with_summaries(stored)
        })
    }
}

/// Applies the changes of a write batch to the entries of Raft.
pub(super) fn change_entries(entries: &mut Vec<Entry>, change: Change<'_>) {
    if change.snapshot.is_some() {
        entries.clear();
    }
    if let Some(first) = change.entries.first() {
        entries.truncate(entries.partition_point(|entry| entry.at.index < first.at.index));
        entries.extend(change.entries.into_owned());
    }
}
