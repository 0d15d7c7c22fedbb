//! What happens to the damaged segment log of a stopped node: verification, quarantine, salvage and backup.
//!
//! Each call of [`SimFolder::attach`] stands for a new process that opens the directory.

use rivven_cluster::driver::{
    Folder, ReadOnly, Salvage, SegmentStorage, Storage, StorageError, is_being_quarantined,
    open_or_quarantine, quarantine_store,
};
use rivven_cluster::formation::FormationState;
use rivven_cluster::partition::replica::io::Batch;
use rivven_cluster::primitives::to_u64;

use super::faults::{Faults, Severity};
use super::history::{read_logs, recover_and_read_all};
use super::marks::Mark;
use super::run::Run;
use super::{backups, layout};
use crate::cluster::storage::block_device::CrashMode;
use crate::cluster::storage::folder::SimFolder;
use crate::cluster::storage::suite::{SEGMENT_BYTES, owner};
use crate::kit::runtime::choice::below;

/// A quarantine adds a prefix to the names of a store's files. This one selects the store that is not quarantined.
pub(super) const NO_QUARANTINE_PREFIX: &str = "";
/// The prefix that the first quarantine of a directory adds.
const FIRST_QUARANTINE_PREFIX: &str = "damaged.1.";
/// The salt of any segment that is created here. Its value does not matter.
const SALT: u64 = 0;

/// Opens a store as a starting node does: from its checkpoint, if it has one.
pub(super) fn open_store<F: Folder>(folder: F) -> Result<SegmentStorage<F>, StorageError> {
    SegmentStorage::resume_sized(folder, &owner(), SALT, SEGMENT_BYTES, |_progress| {})
}

/// Runs a random offline tool on a copy of the directory.
pub(super) fn run_random_tool(run: &mut Run, disk: &SimFolder, faults: &Faults) {
    let disk_copy = disk.duplicate();
    if run.rng.chance(1, 3) {
        // The tool then has to replay all segments.
        layout::remove_durably(&disk_copy, "checkpoint");
    }
    run.print_event(format_args!("an operator inspects {:?}", layout::file_names(&disk_copy)));
    // A verification is twice as likely as each other check. The first two checks handle their errors themselves.
    let result = match run.rng.below(5) {
        0 => return check_salvage(run, &disk_copy, faults, NO_QUARANTINE_PREFIX),
        1 => return check_partial_copy(run, &disk_copy),
        2 => check_full_replay(run, disk_copy),
        _ => check_verification(run, disk_copy),
    };
    if let Err(error) = result {
        faults.assert_explains(&error, Severity::FailsReads);
    }
}

/// Checks that a replay of all segments, which ignores the checkpoint, finds the state of the model.
fn check_full_replay(run: &Run, disk_copy: SimFolder) -> Result<(), StorageError> {
    let recovered = SegmentStorage::open(ReadOnly(disk_copy), &owner(), SALT)?.recover()?;
    assert!(recovered == run.history.model.durable, "a full replay finds another state");
    Ok(())
}

/// Checks that a verification succeeds only if all live batches are intact, and that it counts them correctly.
fn check_verification(run: &mut Run, disk_copy: SimFolder) -> Result<(), StorageError> {
    let mut store = open_store(ReadOnly(disk_copy))?;
    let durable = store.recover()?;
    run.history.check_recovered_state(&durable);
    let read_batches = read_logs(&mut store, &durable.logs)?;
    run.history.check_batches(&read_batches);
    // `survey` verifies every segment and fails at any damage, so from here on no batch may be lost.
    let survey = store.survey()?;
    let surveyed_count: u64 = survey.sizes.values().map(|(batch_count, _bytes)| batch_count).sum();
    assert!(read_batches == run.history.live_batches(), "a verification overlooks lost records");
    assert_eq!(surveyed_count, to_u64(read_batches.len()), "a verification miscounts the batches");
    Ok(())
}

/// Checks that a store without its first segments is rejected, unless it no longer needs them.
fn check_partial_copy(run: &mut Run, disk_copy: &SimFolder) {
    let segment_names = layout::segment_names(disk_copy);
    let missing_count = 1 + below(&mut run.rng, segment_names.len());
    for name in &segment_names[..missing_count] {
        layout::remove_durably(disk_copy, name);
    }
    let snapshot_names = layout::names_with_prefix(disk_copy, "snapshot-");
    // Without a snapshot, what remains could rightly pass for a new store.
    if snapshot_names.is_empty() {
        return;
    }
    // A spare segment file also shows that the store is not new, so the snapshots may then be missing too.
    let has_spare_segment = !layout::names_with_prefix(disk_copy, "spare-").is_empty();
    if has_spare_segment && run.rng.chance(1, 4) {
        for name in snapshot_names {
            layout::remove_durably(disk_copy, &name);
        }
    }
    run.print_event(format_args!("only {:?} were copied", layout::file_names(disk_copy)));
    if let Ok(recovered) = open_store(disk_copy.attach()).and_then(|mut store| store.recover()) {
        run.history.check_recovered_state(&recovered);
    }
}

/// Checks that a salvage invents no batch, and that harmless damage costs it nothing.
fn check_salvage(run: &mut Run, disk: &SimFolder, faults: &Faults, quarantine_prefix: &str) {
    let mut salvage = match Salvage::read(ReadOnly(disk.attach()), &owner(), quarantine_prefix) {
        Ok(salvage) => salvage,
        Err(StorageError::Open { .. }) => {
            // The salvage has found no log, so no segment may have intact records.
            for name in layout::names_with_prefix(disk, &format!("{quarantine_prefix}log-")) {
                let original_name = &name[quarantine_prefix.len()..];
                let may_be_damaged = faults.worst_severity >= Severity::OutlastsScrub
                    || faults.faults_by_file.contains_key(original_name);
                let is_empty =
                    layout::record_ranges(&disk.durable_content(&name).unwrap_or_default()).is_empty();
                assert!(may_be_damaged || is_empty, "a salvage finds nothing, although {name} is intact");
            }
            return;
        }
        Err(error) => return faults.assert_explains(&error, Severity::FailsStart),
    };
    let read_batches = match recover_and_read_all(&mut salvage) {
        Ok(read_batches) => read_batches,
        Err(error) => return faults.assert_explains(&error, Severity::FailsStart),
    };
    for (partition, batch) in &read_batches {
        let original = &run.history.appended_batches[&(*partition, batch.epoch, batch.first)];
        // A truncation may have lowered the count of a batch.
        let untruncated_batch = Batch { count: original.count, ..batch.clone() };
        assert!(untruncated_batch == *original, "a salvage invents a batch");
    }
    for [(partition, batch), (next_partition, next_batch)] in read_batches.array_windows() {
        if partition == next_partition {
            assert_eq!(batch.end(), next_batch.first, "a salvaged log is not consecutive");
        }
    }
    assert!(
        faults.worst_severity > Severity::Harmless || read_batches == run.history.live_batches(),
        "a salvage loses intact batches"
    );
    run.marks.add_if(Mark::Salvaged, salvage.lost_writes() > 0);
}

/// Checks that a rejected store never passes for a fresh or an older one, even if its quarantine is interrupted.
pub(super) fn check_quarantine(run: &mut Run, disk: &SimFolder, faults: &Faults) {
    disk.settle();
    let is_interrupted = run.rng.chance(1, 3);
    // A store that an operator's correction would make usable is not quarantined.
    if is_interrupted && open_store(disk.attach()).is_err_and(|error| !error.needs_correction()) {
        interrupt_quarantine(run, disk);
    }
    let count_quarantined_segments = || layout::names_with_prefix(disk, "damaged.1.log-").len();
    // An interrupted quarantine may have renamed some of the segments already.
    let segment_count = layout::segment_names(disk).len() + count_quarantined_segments();
    match open_or_quarantine(&disk.attach(), open_store) {
        Ok((_store, recovered)) => {
            assert_eq!(recovered.standing, FormationState::Damaged, "a quarantine leaves no trace")
        }
        Err(error) => {
            assert!(error.needs_correction(), "a quarantine fails: {error}");
            return;
        }
    }
    disk.settle();
    run.marks.add(Mark::Quarantined, 1);
    // A second quarantine would use the prefix `damaged.2.`.
    let is_quarantined_together = count_quarantined_segments() == segment_count
        && layout::names_with_prefix(disk, "damaged.2.").is_empty();
    assert!(is_quarantined_together, "a quarantine splits the store, so that no salvage can read it");
    check_salvage(run, disk, faults, FIRST_QUARANTINE_PREFIX);
}

/// Interrupts a quarantine with a power loss, and checks that a retry whose sync fails leaves the marker file as it is.
fn interrupt_quarantine(run: &mut Run, disk: &SimFolder) {
    quarantine_store(&disk.attach()).expect("the directory is writable");
    // Cuts the power.
    disk.cut(CrashMode::Torn, &mut run.rng);
    let had_marker = is_being_quarantined(&disk.attach());
    let mut disk_faults = disk.disk_faults();
    disk_faults.fails_next_sync = true;
    disk.set_disk_faults(disk_faults);
    assert!(quarantine_store(&disk.attach()).is_err(), "a quarantine ignores a failed sync");
    assert_eq!(is_being_quarantined(&disk.attach()), had_marker, "a failed quarantine changes the marker");
}

/// Backs up the store, or what a salvage finds in it, and restores the backup.
pub(super) fn back_up(run: &mut Run, disk: &SimFolder, faults: &Faults) {
    let result = if faults.worst_severity <= Severity::FailsReads && run.rng.chance(1, 3) {
        backups::back_up_and_restore(run, || {
            Salvage::read(ReadOnly(disk.attach()), &owner(), NO_QUARANTINE_PREFIX)
        })
    } else {
        backups::back_up_and_restore(run, || open_store(ReadOnly(disk.attach())))
    };
    if let Err(error) = result {
        faults.assert_explains(&error, Severity::FailsStart);
    }
}
