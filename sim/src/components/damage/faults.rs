//! Draws damage to the files of a segment log, and keeps track of the errors that it explains.

use rivven_cluster::driver::{FileBytes as _, Folder as _, StorageError};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::sorted_map::SortedMap;

use super::layout::{self, RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES};
use super::run::{Run, pick_if_any};
use crate::cluster::storage::folder::SimFolder;
use crate::kit::runtime::choice::{below, pick};

// Positions in the header of a segment, which ends with its checksum.
const FORMAT_OFFSET: usize = 8;
const OWNER_OFFSET: usize = 32;
const CHECKSUM_BYTES: usize = 4;

/// The errors that damage may cause. Each level includes those before it.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Severity {
    /// No error.
    #[default]
    Harmless,
    /// Reads and verifications may report damage.
    Records,
    /// A start may reject the store.
    Store,
    /// The damage can outlast a scrub, in a file that is recycled.
    Sectors,
    /// Any operation may fail, because a file is missing or too short.
    Files,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Fault {
    /// One bit of a batch flips, which the store can correct.
    PayloadBit,
    /// One byte of a batch is inverted.
    Payload,
    /// One byte of a header is inverted, which the store can correct.
    HeaderByte,
    /// The whole header of a record is overwritten.
    Header,
    /// Any bit of a file flips.
    Bit,
    /// Up to 8 KiB are zeroed.
    Zeros,
    /// Bytes from elsewhere in the same file overwrite a range.
    Misdirected,
    /// The file gets a valid header of another format or owner.
    Foreign,
    /// The content of a random segment overwrites the file.
    Swapped,
    /// A sector becomes unreadable.
    Sector,
    /// The file is truncated.
    Shortened,
    /// The file is deleted.
    Missing,
}

impl Fault {
    pub(super) const ALL: [Fault; 12] = [
        Fault::PayloadBit,
        Fault::Payload,
        Fault::HeaderByte,
        Fault::Header,
        Fault::Bit,
        Fault::Zeros,
        Fault::Misdirected,
        Fault::Foreign,
        Fault::Swapped,
        Fault::Sector,
        Fault::Shortened,
        Fault::Missing,
    ];

    fn severity(self) -> Severity {
        match self {
            Fault::PayloadBit | Fault::HeaderByte => Severity::Harmless,
            Fault::Payload => Severity::Records,
            Fault::Header
            | Fault::Bit
            | Fault::Zeros
            | Fault::Misdirected
            | Fault::Foreign
            | Fault::Swapped => Severity::Store,
            Fault::Sector => Severity::Sectors,
            Fault::Shortened | Fault::Missing => Severity::Files,
        }
    }
}

/// The damage that a disk has suffered.
#[derive(Default)]
pub(super) struct Faults {
    /// The kinds of damage in this run.
    pub(super) kinds: Vec<Fault>,
    /// Whether the log is that of a release whose writes had no seal, a checksum over everything but the payloads.
    pub(super) lacks_seals: bool,
    /// The worst damage that is not known to be repaired.
    pub(super) worst_severity: Severity,
    /// The faults in each file.
    pub(super) faults_by_file: SortedMap<String, Vec<Fault>>,
}

impl Faults {
    /// Checks that the damage explains an error.
    ///
    /// An error that reports damage needs at least `severity`. Any other error needs [`Severity::Files`].
    pub(super) fn assert_explains(&self, error: &StorageError, severity: Severity) {
        let is_foreign = error.needs_correction() && self.kinds.contains(&Fault::Foreign);
        let is_damage = is_foreign || matches!(error, StorageError::Damaged { .. });
        let required_severity = if is_damage { severity } else { Severity::Files };
        assert!(
            self.worst_severity >= required_severity,
            "damage of severity {:?} costs {required_severity:?}: {error}",
            self.worst_severity
        );
    }

    /// Damages a file. It spares `newest_segment` from `last_write_offset` on, because damage to the last write looks like a crash.
    pub(super) fn inflict(
        &mut self,
        run: &mut Run,
        disk: &SimFolder,
        newest_segment: &str,
        last_write_offset: usize,
    ) {
        let fault = *pick(&mut run.rng, &self.kinds);
        let Some((name, offset)) = random_target(run, disk, fault) else { return };
        let Some(content) = disk.content(&name) else { return };
        let damageable_end = if name == newest_segment { last_write_offset } else { content.len() };
        let destroys_last_write = name == newest_segment && fault.severity() == Severity::Files;
        if offset >= damageable_end || destroys_last_write {
            return;
        }
        let rng = &mut run.rng;
        let write = |bytes: &[u8]| {
            layout::overwrite(disk, &name, offset, &bytes[..bytes.len().min(damageable_end - offset)])
        };
        match fault {
            Fault::PayloadBit | Fault::Bit => write(&[content[offset] ^ (1 << rng.below(8))]),
            Fault::Payload | Fault::HeaderByte => write(&[!content[offset]]),
            Fault::Header => write(&[0x5a; RECORD_HEADER_BYTES]),
            Fault::Zeros => write(&vec![0; 1 << rng.below(14)]),
            Fault::Misdirected => write(&content[below(rng, content.len())..]),
            Fault::Foreign => {
                let Some(mut header) =
                    content.get(..SEGMENT_HEADER_BYTES - CHECKSUM_BYTES).map(<[u8]>::to_vec)
                else {
                    return;
                };
                header[*pick(rng, &[FORMAT_OFFSET, OWNER_OFFSET])] ^= 1;
                header.extend(layout::crc32c(&header));
                write(&header);
            }
            Fault::Swapped => {
                let segments = layout::file_names(disk, "log-");
                write(&disk.content(pick(rng, &segments).as_str()).unwrap_or_default());
            }
            Fault::Sector => disk.lose_sector(&name, offset),
            Fault::Shortened => {
                let mut file = disk.attach().open(&name).expect("the file exists");
                file.set_length(to_u64(offset)).and_then(|()| file.sync()).expect("the file does not grow");
            }
            Fault::Missing => layout::remove(disk, &name),
        }
        disk.settle();
        run.print_event(format_args!("{fault:?} at byte {offset} of {name}"));
        // A damaged checkpoint excuses no error.
        if name != "checkpoint" {
            self.record_fault(name, fault);
        }
    }

    fn record_fault(&mut self, name: String, fault: Fault) {
        let file_faults = self.faults_by_file.entry(name).or_default();
        file_faults.push(fault);
        let is_in_payloads =
            file_faults.iter().all(|fault| matches!(fault, Fault::PayloadBit | Fault::Payload));
        let combined_severity = match file_faults[..] {
            // The store can correct such a fault only if it is the only one in its file.
            [Fault::PayloadBit | Fault::HeaderByte] => Severity::Harmless,
            _ if is_in_payloads && !self.lacks_seals => Severity::Records,
            _ => Severity::Store,
        };
        self.worst_severity = self.worst_severity.max(combined_severity).max(fault.severity());
    }
}

/// Draws the file and the offset of a fault.
fn random_target(run: &mut Run, disk: &SimFolder, fault: Fault) -> Option<(String, usize)> {
    let rng = &mut run.rng;
    if matches!(fault, Fault::PayloadBit | Fault::Payload) {
        let live_batches = run.history.live_batches();
        let (_, batch) = pick_if_any(rng, &live_batches)?;
        let (name, start) = disk.locate(&batch.records, 0)?;
        return Some((name, start + below(rng, batch.records.len())));
    }
    let name_pattern = *pick(rng, &["log-", "log-", "log-", "log-", ".gap", "snapshot-", "checkpoint"]);
    let mut names = layout::file_names(disk, "");
    names.retain(|name| name.contains(name_pattern) && !name.starts_with("damaged"));
    let name = pick_if_any(rng, &names)?.clone();
    let bytes = disk.content(&name)?;
    let records = layout::record_ranges(&bytes);
    // `None` stands for a place that need not be in a record.
    let record = records.get(below(rng, records.len() + 1));
    let offset = match (fault, record) {
        (Fault::HeaderByte, _) if records.is_empty() || name_pattern != "log-" => return None,
        (Fault::HeaderByte, Some(record)) => record.start + below(rng, RECORD_HEADER_BYTES),
        (Fault::HeaderByte, None) => below(rng, SEGMENT_HEADER_BYTES),
        (Fault::Foreign | Fault::Swapped, _) => 0,
        (Fault::Header, Some(record)) => record.start,
        (_, Some(record)) => record.start + below(rng, record.len()),
        // The shift moves half of these faults into the first 256th of the file.
        (_, None) => below(rng, bytes.len().max(1)) >> *pick(rng, &[0, 8]),
    };
    Some((name, offset))
}
