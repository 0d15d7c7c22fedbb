//! Draws damage to the files of a segment log, and keeps track of the errors that it explains.

use rivven_cluster::driver::{FileBytes as _, Folder as _, StorageError};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::sorted_map::SortedMap;

use super::layout::{self, RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES, SEGMENT_PREFIX};
use super::run::{Run, pick_if_any};
use crate::cluster::storage::folder::SimFolder;
use crate::kit::runtime::choice::{below, pick};

// Offsets in the header of a segment.
const FORMAT_OFFSET: usize = 8;
const OWNER_OFFSET: usize = 32;
/// Offset of the checksum, which covers all fields before it.
const CHECKSUM_OFFSET: usize = SEGMENT_HEADER_BYTES - size_of::<u32>();

/// The byte with which a record's header is overwritten. Its value does not matter.
const GARBAGE_BYTE: u8 = 0x5a;
/// Name of the store's checkpoint file.
const CHECKPOINT_FILE: &str = "checkpoint";
/// Parts of the names of the files that a fault can hit. Segments are drawn most often.
const TARGET_PATTERNS: [&str; 7] =
    [SEGMENT_PREFIX, SEGMENT_PREFIX, SEGMENT_PREFIX, SEGMENT_PREFIX, ".gap", "snapshot-", CHECKPOINT_FILE];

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
    /// Errors may persist after a scrub, because the store recycles the damaged file.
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
    /// The kinds of faults that this run injects.
    pub(super) enabled_kinds: Vec<Fault>,
    /// Whether an earlier release has written the log, without a *seal*: a checksum over all of a write but its payloads.
    pub(super) lacks_seals: bool,
    /// The worst damage that is not known to be repaired.
    pub(super) worst_severity: Severity,
    /// The injected faults, by file name.
    pub(super) faults_by_file: SortedMap<String, Vec<Fault>>,
}

impl Faults {
    /// Checks that the damage explains an error.
    ///
    /// An error that reports damage needs at least `severity_min`. Any other error needs [`Severity::FailsAnything`].
    pub(super) fn assert_explains(&self, error: &StorageError, severity_min: Severity) {
        // The store reports a foreign header as a mistake of the operator, not as damage.
        let reports_foreign_header =
            error.needs_correction() && self.enabled_kinds.contains(&Fault::ForeignHeader);
        let reports_damage = reports_foreign_header || matches!(error, StorageError::Damaged { .. });
        let required_severity = if reports_damage { severity_min } else { Severity::FailsAnything };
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
        let Some(content) = disk.durable_content(&name) else { return };
        let damageable_end = if name == newest_segment { last_write_offset } else { content.len() };
        let destroys_last_write =
            name == newest_segment && matches!(fault, Fault::TruncatedFile | Fault::DeletedFile);
        if offset >= damageable_end || destroys_last_write {
            return;
        }
        let rng = &mut run.rng;
        let overwrite = |bytes: &[u8]| {
            let length = bytes.len().min(damageable_end - offset);
            layout::overwrite_durably(disk, &name, offset, &bytes[..length]);
        };
        match fault {
            Fault::PayloadBit | Fault::AnyBit => {
                let bit_index = rng.below(8);
                overwrite(&[content[offset] ^ (1 << bit_index)]);
            }
            Fault::PayloadByte | Fault::HeaderByte => overwrite(&[!content[offset]]),
            Fault::RecordHeader => overwrite(&[GARBAGE_BYTE; RECORD_HEADER_BYTES]),
            Fault::ZeroedRange => {
                // The length is a power of two, up to 2^13 bytes.
                let length = 1 << rng.below(14);
                overwrite(&vec![0; length]);
            }
            Fault::MisdirectedWrite => {
                let source_offset = below(rng, content.len());
                overwrite(&content[source_offset..]);
            }
            Fault::ForeignHeader => {
                let Some(fields) = content.get(..CHECKSUM_OFFSET) else { return };
                let mut header = fields.to_vec();
                let field_offset = *pick(rng, &[FORMAT_OFFSET, OWNER_OFFSET]);
                header[field_offset] ^= 1;
                header.extend(layout::crc32c(&header));
                overwrite(&header);
            }
            Fault::WrongContent => {
                let segment_names = layout::segment_names(disk);
                let source_name = pick(rng, &segment_names);
                overwrite(&disk.durable_content(source_name).unwrap_or_default());
            }
            Fault::UnreadableSector => disk.make_sector_unreadable(&name, offset),
            Fault::TruncatedFile => {
                let mut file = disk.attach().open(&name).expect("the file exists");
                file.set_length(to_u64(offset)).and_then(|()| file.sync()).expect("the file does not grow");
            }
            Fault::DeletedFile => layout::remove_durably(disk, &name),
        }
        // Completes the pending changes of the disk.
        disk.settle();
        run.print_event(format_args!("{fault:?} at byte {offset} of {name}"));
        // The store can do without its checkpoint, so damage to that file explains no error.
        if name != CHECKPOINT_FILE {
            self.record_fault(name, fault);
        }
    }

    fn record_fault(&mut self, name: String, fault: Fault) {
        let file_faults = self.faults_by_file.entry(name).or_default();
        file_faults.push(fault);
        let is_only_in_payloads =
            file_faults.iter().all(|fault| matches!(fault, Fault::PayloadBit | Fault::PayloadByte));
        let combined_severity = match file_faults[..] {
            // The store can correct such a fault only if it is the only one in its file.
            [Fault::PayloadBit | Fault::HeaderByte] => Severity::Harmless,
            // A seal confirms the rest of a write, so damaged payloads cost only their own batches.
            _ if is_only_in_payloads && !self.lacks_seals => Severity::FailsReads,
            _ => Severity::FailsStart,
        };
        self.worst_severity = self.worst_severity.max(combined_severity).max(fault.severity());
    }
}

/// Draws the file name and the offset of a fault. Returns `None` if the directory has no suitable place.
fn random_target(run: &mut Run, disk: &SimFolder, fault: Fault) -> Option<(String, usize)> {
    let rng = &mut run.rng;
    if matches!(fault, Fault::PayloadBit | Fault::PayloadByte) {
        let live_batches = run.history.live_batches();
        let (_, batch) = pick_if_any(rng, &live_batches)?;
        let spared_segment_count = 0;
        let (name, batch_start) = disk.locate_in_log(&batch.records, spared_segment_count)?;
        let payload_bytes = batch.records.len();
        return Some((name, batch_start + below(rng, payload_bytes)));
    }
    let name_pattern = *pick(rng, &TARGET_PATTERNS);
    let mut names = layout::file_names(disk);
    // The names of quarantined files begin with `damaged`.
    names.retain(|name| name.contains(name_pattern) && !name.starts_with("damaged"));
    let name = pick_if_any(rng, &names)?.clone();
    let content = disk.durable_content(&name)?;
    let record_ranges = layout::record_ranges(&content);
    // The draw has one extra outcome, `None`, for a fault that is not aimed at a record.
    let record = record_ranges.get(below(rng, record_ranges.len() + 1));
    let offset = match (fault, record) {
        (Fault::HeaderByte, _) if record_ranges.is_empty() || name_pattern != SEGMENT_PREFIX => return None,
        (Fault::HeaderByte, Some(record)) => record.start + below(rng, RECORD_HEADER_BYTES),
        (Fault::HeaderByte, None) => below(rng, SEGMENT_HEADER_BYTES),
        (Fault::ForeignHeader | Fault::WrongContent, _) => 0,
        (Fault::RecordHeader, Some(record)) => record.start,
        (_, Some(record)) => record.start + below(rng, record.len()),
        (_, None) => {
            let uniform_offset = below(rng, content.len().max(1));
            // Half of these faults hit the first 256th of the file.
            let divisor = *pick(rng, &[1, 256]);
            uniform_offset / divisor
        }
    };
    Some((name, offset))
}
