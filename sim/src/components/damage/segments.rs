//! Runs one process after another on a segment log, and damages the log while they write, read, scrub and repair it.

use rivven_cluster::driver::{Folder, ReadOnly, SegmentStorage, Storage, StorageError};
use rivven_cluster::node::WriteBatch;
use rivven_cluster::partition::upkeep::{Upkeep, UpkeepResult};

use super::faults::{Fault, Faults, Severity};
use super::history::{Appends, EMPTY_STATE_BYTES};
use super::marks::Mark;
use super::run::Run;
use super::{crashes, layout, offline, probes};
use crate::cluster::storage::block_device::CrashMode;
use crate::cluster::storage::folder::SimFolder;
use crate::cluster::storage::suite::{SEGMENT_BYTES, owner};
use crate::kit::runtime::choice::{below, pick};

const PROCESS_COUNT: u64 = 6;
/// Length of a segment in the few runs in which the store must divide its work into steps, in bytes.
const LARGE_SEGMENT_BYTES: u64 = 400 * 1024;
/// Size of the application state in a snapshot that takes several steps to scrub.
const LARGE_STATE_BYTES: usize = 17 * 1024 * 1024;
/// Number of passes of the scrub after which no damage may be left.
const SCRUB_PASS_COUNT: usize = 5;

type Store = SegmentStorage<SimFolder>;

/// Which of the damaged batches that a scrub finds are repaired.
#[derive(Clone, Copy, Eq, PartialEq)]
enum RepairScope {
    All,
    RandomHalf,
}

/// The disk on which one process after another opens the store, and the damage that the disk has suffered.
struct Host<'a> {
    run: &'a mut Run,
    disk: SimFolder,
    faults: Faults,
    segment_bytes: u64,
}

pub(super) fn simulate(run: &mut Run) {
    // A *seal* is a checksum over everything in a write but its payloads. The logs of old releases have none, so nothing
    // detects further damage to a write that has a damaged payload.
    let lacks_seals = run.rng.chance(1, 5);
    let possible_kinds: &[Fault] = if lacks_seals { &[Fault::PayloadByte] } else { &Fault::ALL };
    let kind_count = run.rng.between(1, 5);
    let enabled_kinds = (0..kind_count).map(|_| *pick(&mut run.rng, possible_kinds)).collect();
    let segment_bytes =
        if run.rng.chance(1, 100) && !lacks_seals { LARGE_SEGMENT_BYTES } else { SEGMENT_BYTES };
    let faults = Faults { enabled_kinds, lacks_seals, ..Faults::default() };
    let mut host = Host { run, disk: SimFolder::default(), faults, segment_bytes };
    host.write_initial_history().expect("the disk is intact");
    let has_large_segments = segment_bytes == LARGE_SEGMENT_BYTES;
    if !has_large_segments {
        crashes::check_double_crashes(host.run, &host.disk);
    }
    for process_number in 1..=PROCESS_COUNT {
        let Some(mut store) = host.start_process() else {
            offline::check_quarantine(host.run, &host.disk, &host.faults);
            return;
        };
        let result = if process_number < PROCESS_COUNT {
            host.run_operations(&mut store)
        } else {
            host.damage_and_back_up(&mut store)
        };
        host.run.print_event(format_args!("the process ends with {result:?}"));
        // Only a full disk or the worst damage may end a process with an error.
        if let Err(error) = result
            && !host.disk.has_run_out_of_space()
        {
            host.faults.assert_explains(&error, Severity::FailsAnything);
        }
        let crash_mode = *pick(&mut host.run.rng, &[CrashMode::Killed, CrashMode::Torn, CrashMode::Lost]);
        // The process crashes, after a random prefix of its pending disk operations.
        host.disk.cut(crash_mode, &mut host.run.rng);
        if host.run.rng.chance(1, 3) && host.disk.durable_content("checkpoint").is_some() {
            host.run.print_event(format_args!("the checkpoint is lost"));
            layout::remove_durably(&host.disk, "checkpoint");
        }
    }
}

impl Host<'_> {
    fn open_store<F: Folder>(&mut self, folder: F) -> Result<SegmentStorage<F>, StorageError> {
        // The salt of a store may be any number.
        let random_salt = self.run.rng.below(u64::MAX);
        SegmentStorage::resume_sized(folder, &owner(), random_salt, self.segment_bytes, |_progress| {})
    }

    /// Fills the store with random writes before any fault is injected.
    fn write_initial_history(&mut self) -> Result<(), StorageError> {
        let mut store = self.open_store(self.disk.attach())?;
        let step_count = *pick(&mut self.run.rng, &[2, 10, 10, 30, 30, 30, 60, 130]);
        for _ in 0..step_count {
            self.run.history.perform_next_step(&mut store)?;
            if self.run.rng.chance(1, 5) {
                self.run
                    .history
                    .append_to_quiet_partition(&mut store, Appends { batch_count: 2, bytes_each: 600 })?;
            }
            self.make_durable();
        }
        if self.segment_bytes == LARGE_SEGMENT_BYTES {
            // The snapshot and the batches are large, so that the store needs several steps for them.
            self.run.history.install_snapshot(&mut store, LARGE_STATE_BYTES)?;
            self.finish_scrub_pass(&mut store)?;
            self.run.history.install_snapshot(&mut store, EMPTY_STATE_BYTES)?;
            self.run
                .history
                .append_to_quiet_partition(&mut store, Appends { batch_count: 4, bytes_each: 300 * 1024 })?;
        }
        self.make_durable();
        if self.faults.lacks_seals {
            layout::remove_seals(&self.disk);
        }
        Ok(())
    }

    /// Completes the pending disk operations, so that no crash can undo the last write.
    fn make_durable(&mut self) {
        self.disk.settle();
        // A recovery may no longer return the state before that write.
        self.run.history.model_before_last_write = None;
    }

    /// Opens the store for a new process. Returns `None` if the damage prevents that.
    fn start_process(&mut self) -> Option<Store> {
        self.run.print_event(format_args!("a process starts on {:?}", layout::file_names(&self.disk)));
        self.lift_space_limit();
        self.disk.clear_out_of_space();
        // A `verify-` file makes the start verify the whole log, so that it also finds damage that otherwise only fails reads.
        let verifies_at_start = !layout::names_with_prefix(&self.disk, "verify-").is_empty();
        let opens_read_only = self.open_store(ReadOnly(self.disk.attach())).is_ok();
        let open_result = self.open_store(self.disk.attach());
        assert_eq!(
            open_result.is_ok(),
            opens_read_only,
            "a node and a read-only tool disagree about a store"
        );
        let severity_min = if verifies_at_start { Severity::FailsReads } else { Severity::FailsStart };
        let mut store = match open_result {
            Ok(store) => store,
            Err(error) => {
                self.faults.assert_explains(&error, severity_min);
                return None;
            }
        };
        let recovered = store.recover().expect("the store is open");
        self.run.history.check_recovered_state(&recovered);
        self.make_durable();
        // The model discards a snapshot that the previous process saved without using it, as the new process does.
        self.run.history.model.take_snapshot_to_save();
        self.run.marks.add_if(Mark::StartedWithDamage, recovered.logs.damage().is_some());
        Some(store)
    }

    /// Performs random operations. The crash that ends the process can interrupt the last one.
    fn run_operations(&mut self, store: &mut Store) -> Result<(), StorageError> {
        let newest_content = self.disk.durable_content(&self.newest_segment_name()).unwrap_or_default();
        let is_newest_empty = layout::record_ranges(&newest_content).is_empty();
        if is_newest_empty && self.run.rng.chance(1, 2) {
            self.run.print_event(format_args!(
                "a batch is too large for the empty segment that a crash has left"
            ));
            self.run.history.append_to_quiet_partition(
                store,
                Appends { batch_count: 1, bytes_each: newest_content.len() },
            )?;
        }
        let operation_count = self.run.rng.below(40);
        for _ in 0..operation_count {
            self.make_durable();
            let segments_before = layout::segment_names(&self.disk);
            // The width of an arm is the weight of its operation. The last arm, an ordinary write or snapshot, has the rest.
            match self.run.rng.below(40) {
                0..5 => self.inject_damage(store)?,
                5..17 => {
                    self.run_scrub_step(store, RepairScope::RandomHalf)?;
                }
                17..20 => self.read_records(store),
                20 | 21 => self.offer_random_repair(store)?,
                22 | 23 => offline::run_random_tool(self.run, &self.disk, &self.faults),
                24 => self.fill_disk(),
                25 => self.repair_all(store)?,
                26 => self.scrub_unreadable_disk(store),
                27 => {
                    if self.run.rng.chance(1, 4) {
                        store.verify_at_next_start();
                    } else {
                        self.append_random_batch(store)?;
                    }
                }
                28 => self.append_random_batch(store)?,
                _ => self.run.history.perform_next_step(store)?,
            }
            // Sometimes the process crashes right after it has added or removed a segment.
            if segments_before != layout::segment_names(&self.disk) && self.run.rng.chance(1, 8) {
                return Ok(());
            }
        }
        if self.run.rng.chance(1, 2) { self.repair_all(store) } else { Ok(()) }
    }

    fn newest_segment_name(&self) -> String {
        layout::segment_names(&self.disk).pop().expect("a log has a segment")
    }

    /// Appends a batch whose size is a power of two, from 64 bytes to 8 KiB.
    fn append_random_batch(&mut self, store: &mut Store) -> Result<(), StorageError> {
        let bytes_each = 64 << self.run.rng.below(8);
        self.run.history.append_to_quiet_partition(store, Appends { batch_count: 1, bytes_each })
    }

    fn lift_space_limit(&self) {
        self.disk.limit_free_space(None);
    }

    fn fill_disk(&mut self) {
        self.run.print_event(format_args!("the disk fills up"));
        let free_bytes = *pick(&mut self.run.rng, &[0, 0, 6000]);
        self.disk.limit_free_space(Some(free_bytes));
    }

    fn inject_damage(&mut self, store: &mut Store) -> Result<(), StorageError> {
        let content_before = self.disk.durable_content(&self.newest_segment_name()).unwrap_or_default();
        // Damage to the last write would look like a torn write. So an empty write is added, which the fault spares.
        store.write(&WriteBatch::default())?;
        self.disk.settle();
        let segment_name = self.newest_segment_name();
        let content_after = self.disk.durable_content(&segment_name).unwrap_or_default();
        // The empty write begins in the aligned block with the first changed byte.
        let unchanged_bytes = content_before
            .iter()
            .zip(&content_after)
            .take_while(|(byte_before, byte_after)| byte_before == byte_after)
            .count();
        let last_write_offset = unchanged_bytes - unchanged_bytes % layout::RECORD_ALIGNMENT;
        self.faults.inject(self.run, &self.disk, &segment_name, last_write_offset);
        Ok(())
    }

    /// Reads random ranges of each partition, and compares them with the model.
    fn read_records(&mut self, store: &mut Store) {
        for _ in 0..8 {
            if let Err(error) = self.run.history.model.try_check_records(store) {
                self.faults.assert_explains(&error, Severity::FailsReads);
            }
        }
    }

    /// Offers the store a repair with a batch that may be intact, deleted or replaced, as a late reply of another replica does.
    fn offer_random_repair(&mut self, store: &mut Store) -> Result<(), StorageError> {
        let appended_batches = &self.run.history.appended_batches;
        // A position is drawn even if there is no batch, and the bound of a draw must not be zero.
        let position = below(&mut self.run.rng, appended_batches.len().max(1));
        let Some((&(partition, _epoch, _offset), batch)) = appended_batches.iter().nth(position) else {
            return Ok(());
        };
        let result = store.upkeep(&Upkeep::Repair { partition, batches: vec![batch.clone()] })?;
        self.run
            .print_event(format_args!("the batch at {} of {partition} is offered: {result:?}", batch.first));
        if let UpkeepResult::Repaired(replaced_count) = result
            && replaced_count > 0
        {
            assert!(!self.faults.faults_by_file.is_empty(), "an intact store repairs a batch");
        }
        Ok(())
    }

    /// Scrubs until the current pass ends, and repairs all that it finds.
    fn finish_scrub_pass(&mut self, store: &mut Store) -> Result<(), StorageError> {
        loop {
            let ends_pass = self.run_scrub_step(store, RepairScope::All)?;
            if ends_pass {
                return Ok(());
            }
        }
    }

    /// Does a step of the scrub, and repairs all or some of what it finds. Returns whether it has ended a pass.
    fn run_scrub_step(&mut self, store: &mut Store, repair_scope: RepairScope) -> Result<bool, StorageError> {
        let UpkeepResult::Scrubbed(report) = store.upkeep(&Upkeep::Scrub)? else {
            panic!("the log declines a scrub")
        };
        self.run.print_event(format_args!("{report:?}"));
        assert!(
            report.damaged.is_empty() || self.faults.worst_severity >= Severity::FailsReads,
            "the scrub invents damage"
        );
        for (partition, offsets) in report.damaged {
            let mut batches = self.run.history.original_batches(partition, offsets.start, offsets.end);
            if repair_scope == RepairScope::RandomHalf {
                batches.retain(|_| self.run.rng.chance(1, 2));
            }
            let result = store.upkeep(&Upkeep::Repair { partition, batches })?;
            self.run.print_event(format_args!("{offsets:?} of {partition}: {result:?}"));
        }
        if report.is_snapshot_damaged {
            assert!(
                self.faults.worst_severity >= Severity::FailsStart,
                "the scrub rejects an intact snapshot"
            );
            // The snapshot in use is saved again. That replaces any newer one that is not in use yet, so the model drops it, too.
            let model = &mut self.run.history.model;
            model.take_snapshot_to_save();
            store.save(model.durable.snapshot.as_ref().expect("the node is a member"))?;
        }
        if report.wants_snapshot {
            self.make_durable();
            let state_bytes = 100;
            self.run.history.install_snapshot(store, state_bytes)?;
        }
        Ok(report.ends_pass)
    }

    /// Checks that the scrub does not take a transient failure of the whole disk for damage.
    fn scrub_unreadable_disk(&mut self, store: &mut Store) {
        // With worse damage, the scrub may rightly report some.
        if self.faults.worst_severity > Severity::FailsReads {
            return;
        }
        let original_disk_faults = self.disk.disk_faults();
        let mut unreadable_disk_faults = original_disk_faults;
        unreadable_disk_faults.is_unreadable = true;
        self.disk.set_disk_faults(unreadable_disk_faults);
        for _ in 0..8 {
            let Ok(UpkeepResult::Scrubbed(report)) = store.upkeep(&Upkeep::Scrub) else {
                panic!("a failed read stops the scrub")
            };
            assert!(
                report.damaged.is_empty() && !report.is_snapshot_damaged,
                "a failed read counts as damage"
            );
        }
        self.disk.set_disk_faults(original_disk_faults);
    }

    /// Repairs all that a scrub can find. Afterwards, the repaired damage no longer explains an error.
    fn repair_all(&mut self, store: &mut Store) -> Result<(), StorageError> {
        if self.faults.worst_severity == Severity::Harmless {
            return Ok(());
        }
        self.run.print_event(format_args!("all damage is repaired"));
        self.lift_space_limit();
        for _ in 0..SCRUB_PASS_COUNT {
            self.finish_scrub_pass(store)?;
            // `tidy` does one step of compaction, and returns whether work remains.
            while store.tidy()? {}
            self.make_durable();
        }
        self.run.history.model.check_records(store);
        if self.faults.worst_severity < Severity::OutlastsScrub {
            let would_have_failed_start = self.faults.worst_severity == Severity::FailsStart;
            self.run.marks.add_if(Mark::Healed, would_have_failed_start);
            self.faults.worst_severity = Severity::Harmless;
        }
        offline::run_random_tool(self.run, &self.disk, &self.faults);
        // A probe tests one rare fault on a copy of the disk.
        probes::run_random_probe(self.run, &self.disk, &self.faults);
        Ok(())
    }

    fn damage_and_back_up(&mut self, store: &mut Store) -> Result<(), StorageError> {
        self.run.history.install_snapshot(store, EMPTY_STATE_BYTES)?;
        self.make_durable();
        self.inject_damage(store)?;
        offline::back_up(self.run, &self.disk, &self.faults);
        Ok(())
    }
}
