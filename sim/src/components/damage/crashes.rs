//! Two crashes in a row, at every pair of points, on copies of an intact directory.
//!
//! A random crash rarely hits a short phase, such as the rotation of a segment, and a second fault almost never follows it.

use rivven_cluster::driver::{ReadOnly, Storage, StorageError};

use super::history::{Appends, History};
use super::layout;
use super::offline::open_store;
use super::run::Run;
use crate::cluster::storage::block_device::Cut;
use crate::cluster::storage::folder::SimFolder;
use crate::kit::runtime::choice::pick;

/// Maximum number of segments in a store that is examined, because each pair of points replays all of them.
const SEGMENTS_MAX: usize = 3;

#[derive(Clone, Copy, Debug)]
enum Operation {
    /// The next operation of the generator.
    NextStep,
    Append {
        bytes: usize,
    },
    InstallSnapshot,
    Compact,
}

/// Interrupts a drawn write, and then the maintenance of the next process.
pub(super) fn check_double_crashes(run: &mut Run, disk: &SimFolder) {
    if layout::names_with_prefix(disk, "log-").len() > SEGMENTS_MAX {
        return;
    }
    let append = Operation::Append { bytes: 4096 << run.probe_rng.below(3) };
    let first_operation =
        *pick(&mut run.probe_rng, &[Operation::NextStep, Operation::InstallSnapshot, append, append]);
    let mut history = run.history.clone();
    history.model.take_saved();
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
    // A point is the number of changes of the disk that precede the crash.
    for crash_point in 0.. {
        let copy = disk.duplicate();
        let mut history = history.clone();
        let mut store = open_store(copy.attach())?;
        copy.settle();
        match *operation {
            Operation::NextStep => history.perform_next_step(&mut store)?,
            Operation::Append { bytes } => {
                history.append(&mut store, Appends { count: 1, bytes_each: bytes })?
            }
            Operation::InstallSnapshot => history.install_snapshot(&mut store, 0)?,
            Operation::Compact => {
                store.tidy()?;
            }
        }
        if crash_point > copy.pending() {
            break;
        }
        let cut = *pick(&mut run.probe_rng, &[Cut::Killed, Cut::Torn, Cut::Lost]);
        run.print_event(format_args!("{operation:?} on a copy ends after {crash_point} changes: {cut:?}"));
        copy.cut_after(crash_point, cut, &mut run.probe_rng);
        history.check_recovered_state(&open_store(ReadOnly(copy.attach()))?.recover()?);
        crash_at_each_point(run, &copy, &history, later_operations)?;
    }
    Ok(())
}

/// Checks that a store without one of its earlier segments is rejected, unless it no longer needs that segment.
fn check_missing_segment(run: &Run, disk: &SimFolder, history: &History) {
    for name in layout::names_with_prefix(disk, "log-").iter().rev().skip(1) {
        run.print_event(format_args!("a copy loses {name}"));
        let copy = disk.duplicate();
        layout::remove(&copy, name);
        if let Ok(recovered) = open_store(ReadOnly(copy)).and_then(|mut store| store.recover()) {
            history.clone().check_recovered_state(&recovered);
        }
    }
}
