//! Two crashes in a row, at every pair of crash points, on copies of an intact directory.
//!
//! A random crash rarely hits a short phase, such as the rotation of a segment, and a second fault almost never follows it.

use rivven_cluster::driver::{ReadOnly, Storage, StorageError};

use super::history::{Appends, EMPTY_STATE_BYTES, History};
use super::layout;
use super::offline::open_store;
use super::run::Run;
use crate::cluster::storage::block_device::CrashMode;
use crate::cluster::storage::folder::SimFolder;
use crate::kit::runtime::choice::pick;

/// Maximum number of segments in a store that is examined, because each pair of points replays all of them.
const SEGMENTS_MAX: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Operation {
    /// The next random operation of the [`History`].
    NextStep,
    Append {
        bytes: usize,
    },
    InstallSnapshot,
    Compact,
}

/// Interrupts a random write, and then the compaction that the next process runs.
pub(super) fn check_double_crashes(run: &mut Run, disk: &SimFolder) {
    if layout::segment_names(disk).len() > SEGMENTS_MAX {
        return;
    }
    // The batch has 4, 8 or 16 KiB. An append is drawn twice as often as each other operation.
    let append = Operation::Append { bytes: 4096 << run.probe_rng.below(3) };
    let first_operation =
        *pick(&mut run.probe_rng, &[Operation::NextStep, Operation::InstallSnapshot, append, append]);
    let mut history = run.history.clone();
    // A new process knows nothing of a snapshot that was saved but not used yet.
    history.model.take_snapshot_to_save();
    crash_at_each_point(run, disk, &history, &[first_operation, Operation::Compact])
        .expect("a crash does not damage a store");
}

/// Crashes at each point of the first operation, and continues from each result with the other operations.
fn crash_at_each_point(
    run: &mut Run,
    disk: &SimFolder,
    history: &History,
    operations: &[Operation],
) -> Result<(), StorageError> {
    let Some((operation, later_operations)) = operations.split_first() else { return Ok(()) };
    check_missing_segment(run, disk, history);
    // A crash point is the number of the operation's disk changes that precede the crash.
    for crash_point in 0.. {
        let copy = disk.duplicate();
        let mut history = history.clone();
        let mut store = open_store(copy.attach())?;
        // From here on, the pending changes of the disk are those of the operation.
        copy.settle();
        match *operation {
            Operation::NextStep => history.perform_next_step(&mut store)?,
            Operation::Append { bytes } => history
                .append_to_quiet_partition(&mut store, Appends { batch_count: 1, bytes_each: bytes })?,
            Operation::InstallSnapshot => history.install_snapshot(&mut store, EMPTY_STATE_BYTES)?,
            Operation::Compact => {
                store.tidy()?;
            }
        }
        let change_count = copy.pending();
        if crash_point > change_count {
            break;
        }
        let crash_mode = *pick(&mut run.probe_rng, &[CrashMode::Killed, CrashMode::Torn, CrashMode::Lost]);
        run.print_event(format_args!(
            "{operation:?} on a copy ends after {crash_point} changes: {crash_mode:?}"
        ));
        copy.cut_after(crash_point, crash_mode, &mut run.probe_rng);
        let recovered = open_store(ReadOnly(copy.attach()))?.recover()?;
        history.check_recovered_state(&recovered);
        crash_at_each_point(run, &copy, &history, later_operations)?;
    }
    Ok(())
}

/// Checks that a store without one of its earlier segments is rejected, unless it no longer needs that segment.
fn check_missing_segment(run: &Run, disk: &SimFolder, history: &History) {
    // The loss of the newest segment is not examined.
    for name in layout::segment_names(disk).iter().rev().skip(1) {
        run.print_event(format_args!("a copy loses {name}"));
        let copy = disk.duplicate();
        layout::remove_durably(&copy, name);
        if let Ok(recovered) = open_store(ReadOnly(copy)).and_then(|mut store| store.recover()) {
            history.clone().check_recovered_state(&recovered);
        }
    }
}
