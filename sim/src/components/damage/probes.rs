//! *Probes* inject a fault into a copy of the directory and check the result, so the run continues whatever they destroy.

use rivven_cluster::driver::{ReadOnly, Salvage, Storage, StorageError};
use rivven_cluster::node::WriteBatch;
use rivven_cluster::partition::upkeep::Upkeep;

use super::faults::{Faults, Severity};
use super::history::recover_and_read_all;
use super::layout;
use super::offline::{NO_QUARANTINE_PREFIX, open_store};
use super::run::{Run, pick_if_any};
use crate::cluster::storage::folder::SimFolder;
use crate::cluster::storage::suite::owner;
use crate::kit::runtime::choice::pick;

/// Number of scrub steps that a pass may need in addition to one for each segment.
const EXTRA_SCRUB_STEPS: usize = 4;

/// Runs a random probe, if the store is intact.
pub(super) fn run_random_probe(run: &mut Run, disk: &SimFolder, faults: &Faults) {
    if faults.worst_severity > Severity::Harmless {
        return;
    }
    let copy = disk.duplicate();
    let result = match run.probe_rng.below(4) {
        0 => check_log_ending_in_gap(&copy),
        1 => check_corruption_during_salvage(run, &copy),
        _ => check_scrub_on_failing_disk(run, &copy),
    };
    result.expect("the faults of a probe do not explain this error");
}

/// Checks that a log without the segments after a gap cannot be opened, but that those before the gap can be salvaged.
///
/// A gap is a `.gap` file, with which a scrub has replaced a damaged segment.
fn check_log_ending_in_gap(copy: &SimFolder) -> Result<(), StorageError> {
    let segment_names = layout::segment_names(copy);
    let Some(gap_position) = segment_names.iter().position(|name| name.ends_with(".gap")) else {
        return Ok(());
    };
    for name in &segment_names[gap_position + 1..] {
        layout::remove_durably(copy, name);
    }
    assert!(open_store(copy.attach()).is_err(), "a log that ends with a gap starts");
    let salvage = Salvage::read(ReadOnly(copy.attach()), &owner(), NO_QUARANTINE_PREFIX);
    let has_earlier_segments = gap_position > 0;
    assert_eq!(salvage.is_ok(), has_earlier_segments, "a salvage misjudges the segments before a gap");
    Ok(())
}

/// Checks that a salvage returns no records that are corrupted after it has scanned the log.
fn check_corruption_during_salvage(run: &mut Run, copy: &SimFolder) -> Result<(), StorageError> {
    let mut salvage = Salvage::read(ReadOnly(copy.attach()), &owner(), NO_QUARANTINE_PREFIX)?;
    let segment_names = layout::segment_names(copy);
    corrupt_random_file(run, copy, &segment_names);
    match recover_and_read_all(&mut salvage) {
        Ok(read_batches) => {
            assert!(read_batches == run.history.live_batches(), "a salvage returns damaged records")
        }
        Err(StorageError::Damaged { .. }) => {}
        Err(error) => return Err(error),
    }
    Ok(())
}

/// Checks that a scrub reports a failed write, and that it keeps the intact batches on a full disk.
fn check_scrub_on_failing_disk(run: &mut Run, copy: &SimFolder) -> Result<(), StorageError> {
    let is_disk_full = run.probe_rng.chance(1, 2);
    if is_disk_full {
        // The store could otherwise write into the spare files that it keeps for new segments.
        for name in layout::names_with_prefix(copy, "spare-") {
            layout::remove_durably(copy, &name);
        }
        copy.limit_free_space(Some(0));
    }
    let mut store = open_store(copy.attach())?;
    copy.settle();
    let segment_names = layout::segment_names(copy);
    corrupt_random_file(run, copy, &segment_names);
    let only_newest_segment = &segment_names[segment_names.len() - 1..];
    corrupt_random_file(run, copy, only_newest_segment);
    // A disk that is not full fails a sync instead.
    let mut disk_faults = copy.disk_faults();
    disk_faults.fails_next_sync = !is_disk_full;
    copy.set_disk_faults(disk_faults);
    let result = scrub_and_write(&mut store, segment_names.len() + EXTRA_SCRUB_STEPS);
    assert!(is_disk_full || result.is_err(), "a failed sync is not reported");
    if result.is_ok() {
        run.history.check_batches(&recover_and_read_all(&mut store)?);
    }
    Ok(())
}

/// Runs steps of the scrub, and then an empty write. Returns the first error.
fn scrub_and_write(store: &mut impl Storage, step_count: usize) -> Result<(), StorageError> {
    for _ in 0..step_count {
        store.upkeep(&Upkeep::Scrub)?;
    }
    store.write(&WriteBatch::default())
}

/// Overwrites the body of a record in one of these files. If the file has no records, overwrites its second half.
fn corrupt_random_file(run: &mut Run, copy: &SimFolder, names: &[String]) {
    let name = pick(&mut run.probe_rng, names);
    let bytes = copy.durable_content(name).unwrap_or_default();
    let records = layout::record_ranges(&bytes);
    let range = match pick_if_any(&mut run.probe_rng, &records) {
        Some(record) => record.start + layout::RECORD_HEADER_BYTES..record.end,
        None => bytes.len() / 2..bytes.len(),
    };
    layout::overwrite_durably(copy, name, range.start, &vec![0xff; range.len()]);
}
