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
    FailsReads,
    /// A start may reject the store.
    FailsStart,
    /// The damage can outlast a scrub, in a file that is recycled.
    OutlastsScrub,
    /// Any operation may fail, because a file is missing or too short.
    FailsAnything,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Fault {
    /// One bit of a batch flips, which the store can correct.
    PayloadBit,
    /// One byte of a batch is inverted.
    PayloadByte,
    /// One byte of a header is inverted, which the store can correct.
    HeaderByte,
    /// The whole header of a record is overwritten.
    RecordHeader,
    /// Any bit of a file flips.
    AnyBit,
    /// Up to 8 KiB are zeroed.
    ZeroedRange,
    /// Bytes from elsewhere in the same file overwrite a range.
    MisdirectedWrite,
    /// The file gets a valid header of another format or owner.
    ForeignHeader,
    /// The content of a random segment overwrites the file.
    WrongContent,
    /// A sector becomes unreadable.
    UnreadableSector,
    /// The file is truncated.
    TruncatedFile,
    /// The file is deleted.
    DeletedFile,
}

impl Fault {
    pub(super) const ALL: [Fault; 12] = [
        Fault::PayloadBit,
        Fault::PayloadByte,
        Fault::HeaderByte,
        Fault::RecordHeader,
        Fault::AnyBit,
        Fault::ZeroedRange,
        Fault::MisdirectedWrite,
        Fault::ForeignHeader,
        Fault::WrongContent,
        Fault::UnreadableSector,
        Fault::TruncatedFile,
        Fault::DeletedFile,
    ];

    fn severity(self) -> Severity {
        match self {
            Fault::PayloadBit | Fault::HeaderByte => Severity::Harmless,
            Fault::PayloadByte => Severity::FailsReads,
            Fault::RecordHeader
            | Fault::AnyBit
            | Fault::ZeroedRange
            | Fault::MisdirectedWrite
            | Fault::ForeignHeader
            | Fault::WrongContent => Severity::FailsStart,
            Fault::UnreadableSector => Severity::OutlastsScrub,
            Fault::TruncatedFile | Fault::DeletedFile => Severity::FailsAnything,
        }
    }
}

/// The damage that a disk has suffered.
#[derive(Default)]
pub(super) struct Faults {
    /// The kinds of damage in this run.
    pub(super) enabled_kinds: Vec<Fault>,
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
    /// An error that reports damage needs at least `severity`. Any other error needs [`Severity::FailsAnything`].
    pub(super) fn assert_explains(&self, error: &StorageError, severity: Severity) {
        let is_foreign = error.needs_correction() && self.enabled_kinds.contains(&Fault::ForeignHeader);
        let is_damage = is_foreign || matches!(error, StorageError::Damaged { .. });
        let required_severity = if is_damage { severity } else { Severity::FailsAnything };
        assert!(
            self.worst_severity >= required_severity,
            "damage of severity {:?} costs {required_severity:?}: {error}",
            self.worst_severity
        );
    }

    /// Damages a file. It spares `newest_segment` from `last_write_offset` on, because damage to the last write looks like a crash.
    pub(super) fn inject(
        &mut self,
        run: &mut Run,
        disk: &SimFolder,
        newest_segment: &str,
        last_write_offset: usize,
    ) {
        let fault = *pick(&mut run.rng, &self.enabled_kinds);
        let Some((name, offset)) = random_target(run, disk, fault) else { return };
        let Some(content) = disk.content(&name) else { return };
        let damageable_end = if name == newest_segment { last_write_offset } else { content.len() };
        let destroys_last_write = name == newest_segment && fault.severity() == Severity::FailsAnything;
        if offset >= damageable_end || destroys_last_write {
            return;
        }
        let rng = &mut run.rng;
        let overwrite = |bytes: &[u8]| {
            layout::overwrite(disk, &name, offset, &bytes[..bytes.len().min(damageable_end - offset)])
        };
        match fault {
            Fault::PayloadBit | Fault::AnyBit => overwrite(&[content[offset] ^ (1 << rng.below(8))]),
            Fault::PayloadByte | Fault::HeaderByte => overwrite(&[!content[offset]]),
            Fault::RecordHeader => overwrite(&[0x5a; RECORD_HEADER_BYTES]),
            Fault::ZeroedRange => overwrite(&vec![0; 1 << rng.below(14)]),
            Fault::MisdirectedWrite => overwrite(&content[below(rng, content.len())..]),
            Fault::ForeignHeader => {
                let Some(mut header) =
                    content.get(..SEGMENT_HEADER_BYTES - CHECKSUM_BYTES).map(<[u8]>::to_vec)
                else {
                    return;
                };
                header[*pick(rng, &[FORMAT_OFFSET, OWNER_OFFSET])] ^= 1;
                header.extend(layout::crc32c(&header));
                overwrite(&header);
            }
            Fault::WrongContent => {
                let segments = layout::names_with_prefix(disk, "log-");
                overwrite(&disk.content(pick(rng, &segments).as_str()).unwrap_or_default());
            }
            Fault::UnreadableSector => disk.lose_sector(&name, offset),
            Fault::TruncatedFile => {
                let mut file = disk.attach().open(&name).expect("the file exists");
                file.set_length(to_u64(offset)).and_then(|()| file.sync()).expect("the file does not grow");
            }
            Fault::DeletedFile => layout::remove(disk, &name),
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
            file_faults.iter().all(|fault| matches!(fault, Fault::PayloadBit | Fault::PayloadByte));
        let combined_severity = match file_faults[..] {
            // The store can correct such a fault only if it is the only one in its file.
            [Fault::PayloadBit | Fault::HeaderByte] => Severity::Harmless,
            _ if is_in_payloads && !self.lacks_seals => Severity::FailsReads,
            _ => Severity::FailsStart,
        };
        self.worst_severity = self.worst_severity.max(combined_severity).max(fault.severity());
    }
}

/// Draws the file and the offset of a fault.
fn random_target(run: &mut Run, disk: &SimFolder, fault: Fault) -> Option<(String, usize)> {
    let rng = &mut run.rng;
    if matches!(fault, Fault::PayloadBit | Fault::PayloadByte) {
        let live_batches = run.history.live_batches();
        let (_, batch) = pick_if_any(rng, &live_batches)?;
        let (name, batch_start) = disk.locate(&batch.records, 0)?;
        return Some((name, batch_start + below(rng, batch.records.len())));
    }
    let name_pattern = *pick(rng, &["log-", "log-", "log-", "log-", ".gap", "snapshot-", "checkpoint"]);
    let mut names = layout::names_with_prefix(disk, "");
    names.retain(|name| name.contains(name_pattern) && !name.starts_with("damaged"));
    let name = pick_if_any(rng, &names)?.clone();
    let content = disk.content(&name)?;
    let records = layout::record_ranges(&content);
    // `None` stands for a place that need not be in a record.
    let record = records.get(below(rng, records.len() + 1));
    let offset = match (fault, record) {
        (Fault::HeaderByte, _) if records.is_empty() || name_pattern != "log-" => return None,
        (Fault::HeaderByte, Some(record)) => record.start + below(rng, RECORD_HEADER_BYTES),
        (Fault::HeaderByte, None) => below(rng, SEGMENT_HEADER_BYTES),
        (Fault::ForeignHeader | Fault::WrongContent, _) => 0,
        (Fault::RecordHeader, Some(record)) => record.start,
        (_, Some(record)) => record.start + below(rng, record.len()),
        // The shift moves half of these faults into the first 256th of the file.
        (_, None) => below(rng, content.len().max(1)) >> *pick(rng, &[0, 8]),
    };
    Some((name, offset))
}
