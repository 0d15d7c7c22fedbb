//! Fuzz target for the stores, on a disk that may fail at any point. Their contents are compared with a model.

use rivven_cluster::driver::{Storage as _, StorageError};
use rivven_cluster::node::{Durable, WriteBatch};
use rivven_cluster::rng::{Seed, Stream};
use rivven_sim::storage::suite::{RedbRig, Rig, SegmentRig, Step, StoreModel, perform_step};

/// Maximum number of steps that a tape decides, for the segment log and for redb, which takes much longer to open.
const STEPS_MAX: (usize, usize) = (40, 6);

/// Runs the steps of a tape, whose first half determines the writes and whose second half determines the disk faults.
///
/// After a power loss or a failed sync, the reopened store must contain everything that was written, with or without
/// the write in progress, or return an error. After bit flips, it must reject the disk or return one of its earlier
/// states. Returns the number of steps.
pub fn storage(tape: &[u8]) -> usize {
    let (life, fate) = tape.split_at(tape.len() / 2);
    let life = StoreModel::with_rng(Seed::new(0).stream("storage life", 0).behind(life));
    let mut fate = Seed::new(0).stream("storage fate", 0).behind(fate);
    let steps = tape.len() / 8;
    if fate.chance(1, 4) {
        World::<RedbRig>::begin(life, fate).play(steps.min(STEPS_MAX.1))
    } else {
        World::<SegmentRig>::begin(life, fate).play(steps.min(STEPS_MAX.0))
    }
}

struct World<R: Rig> {
    rig: R,
    store: Option<R::Store>,
    life: StoreModel,
    fate: Stream,
    /// All states that were ever durable.
    once: Vec<Durable>,
    /// Whether a sync is set to fail.
    may_fail: bool,
}

impl<R: Rig> World<R> {
    fn begin(life: StoreModel, fate: Stream) -> World<R> {
        let rig = R::empty();
        let store = rig.open().expect("an empty disk");
        rig.settle();
        World { rig, store: Some(store), life, fate, once: vec![Durable::default()], may_fail: false }
    }

    fn play(mut self, steps: usize) -> usize {
        for _ in 0..steps {
            let step = self.life.next_step();
            match self.fate.below(16) {
                0 => self.lose_power(&step),
                1 => {
                    if self.fate.chance(1, 2) {
                        self.rig.drop_pages();
                    }
                    self.rig.fail_next_sync();
                    self.may_fail = true;
                    self.take(&step);
                }
                2 => {
                    self.take(&step);
                    self.open_again();
                }
                3 => {
                    self.take(&step);
                    self.rot();
                }
                _ => self.take(&step),
            }
            self.once.push(self.life.durable.clone());
        }
        self.open_again();
        steps
    }

    fn store(&mut self) -> &mut R::Store {
        self.store.as_mut().expect("it is open between two steps")
    }

    /// Carries out a step. It may fail only because of a sync that was set to fail.
    fn take(&mut self, step: &Step) {
        match perform_step(self.store(), step) {
            Ok(()) => {
                self.rig.settle();
                self.life.apply(step);
            }
            Err(error) => {
                assert!(self.may_fail, "nothing was to fail: {error}");
                self.may_fail = false;
                self.recover_from(step);
            }
        }
    }

    /// Cuts the power during a step.
    fn lose_power(&mut self, step: &Step) {
        if perform_step(self.store(), step).is_err() {
            assert!(self.may_fail, "nothing was to fail");
            self.may_fail = false;
        }
        self.recover_from(step);
    }

    /// Ends the process, and cuts the power at some point of the writes that are not durable. Afterwards the disk
    /// contains the whole step or nothing of it. Then the step is repeated.
    fn recover_from(&mut self, step: &Step) {
        let place = self.fate.below(u64::try_from(self.rig.cuts()).expect("a few").max(1));
        self.rig.cut(usize::try_from(place).expect("a few"), &mut self.fate);
        self.store = None;
        let found = self.open().unwrap_or_else(|error| panic!("nothing is damaged, after {step:?}: {error}"));
        let mut after = self.life.durable.clone();
        if let Step::Write(batch) = step {
            after.apply(batch);
        }
        let is_done = found == after;
        assert!(is_done || found == self.life.durable, "after {step:?}: {found:?}");
        // Records are appended at the end of their logs, where they already are if the step is complete.
        let again = match step {
            Step::Write(batch) if is_done => Step::Write(WriteBatch { logs: Vec::new(), ..batch.clone() }),
            Step::Write(_) | Step::Save(_) => step.clone(),
        };
        perform_step(self.store(), &again).unwrap_or_else(|error| panic!("{again:?} again: {error}"));
        self.rig.settle();
        self.life.apply(step);
    }

    /// Ends the process, and opens the store in another one.
    fn open_again(&mut self) {
        self.store = None;
        self.rig.settle();
        match self.open() {
            Ok(found) => assert_eq!(found, self.life.durable),
            Err(error) => {
                assert!(self.may_fail, "nothing was to fail: {error}");
                self.may_fail = false;
                assert_eq!(self.open().expect("nothing fails twice"), self.life.durable);
            }
        }
        let life = &mut self.life;
        let store = self.store.as_mut().expect("it was opened");
        life.check_records(store);
    }

    fn open(&mut self) -> Result<Durable, StorageError> {
        let mut store = self.rig.open()?;
        let found = store.recover()?;
        self.rig.settle();
        self.store = Some(store);
        Ok(found)
    }

    /// Changes bits on a copy of the disk.
    fn rot(&mut self) {
        self.once.push(self.life.durable.clone());
        let copy = self.rig.copy();
        copy.rot(&mut self.fate);
        if let Ok(found) = copy.open().and_then(|mut store| store.recover()) {
            assert!(self.once.contains(&found), "bits have changed, and it was read as {found:?}");
        }
    }
}
