//! Simulates the threads of one node's segment log, without a cluster.
//!
//! In production, one thread writes batches, a second saves snapshots and removes obsolete ones, and a third creates
//! the files for future segments. Here, the threads take [turns]. At each file system call, the seed decides which
//! thread continues, and whether the power or a sync fails.
//!
//! ```text
//!   the node's operations ─► writes, reads, tidies ─┐
//!                          ─► saves a snapshot ─────┼─► turns ─► SimFolder ─► a power loss, a failed sync
//!   the log itself        ─► creates files ─────────┘
//! ```
//!
//! After a process ends, the next one must recover every acknowledged batch, and the batch in progress either
//! completely or not at all. One seed in eight tests redb instead, which has one thread, and another one lets records decay.
//!
//! [turns]: crate::runtime::turns

mod decay;
mod folder;
mod process;

use core::fmt;
use rivven_cluster::rng::Seed;

use self::decay::Decay;
use self::process::Processes;
use crate::runtime::panics::caught;
use crate::storage::suite::{RedbRig, survives_its_ends};

/// One seed in this many plays redb, and another one decay.
const ONE_IN: u64 = 8;

/// How often each event happened.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub struct Coverage {
    /// Batches that were written while a snapshot was saved.
    pub written_during_a_save: u64,
    /// Files that were created in advance.
    pub made_in_advance: u64,
    /// Batches that waited for such a file.
    pub waited_for_a_file: u64,
    /// Steps of maintenance during a save.
    pub tidied_during_a_save: u64,
    /// Processes that ended while a snapshot was saved.
    pub ended_during_a_save: u64,
    /// Processes that ended while a file was created.
    pub ended_during_the_creation_of_a_file: u64,
    /// Batches in progress that were there after the process had ended.
    pub kept: u64,
    /// Batches in progress that were gone.
    pub lost: u64,
    /// Syncs that failed.
    pub failed_syncs: u64,
    /// Starts that have found damaged records, and continued.
    pub started_with_damage: u64,
    /// Starts that have rejected a damaged store.
    pub rejected: u64,
    /// Repairs of damaged records.
    pub repaired: u64,
    /// Full reads that have passed the gap of a damaged segment.
    pub replaced: u64,
}

impl Coverage {
    /// Returns all counts with their names.
    #[must_use]
    pub fn all(&self) -> [(&'static str, u64); 13] {
        [
            ("a batch was written while a snapshot was saved", self.written_during_a_save),
            ("a file was created in advance", self.made_in_advance),
            ("a batch waited for such a file", self.waited_for_a_file),
            ("the log was tidied while a snapshot was saved", self.tidied_during_a_save),
            ("a process ended while a snapshot was saved", self.ended_during_a_save),
            ("a process ended while a file was created", self.ended_during_the_creation_of_a_file),
            ("the batch in progress was there after the end", self.kept),
            ("the batch in progress was gone after the end", self.lost),
            ("a sync failed", self.failed_syncs),
            ("a start continued with damaged records", self.started_with_damage),
            ("a start rejected a damaged store", self.rejected),
            ("damaged records were repaired", self.repaired),
            ("a full read passed the gap of a damaged segment", self.replaced),
        ]
    }

    /// Adds the counts of another run.
    pub fn add(&mut self, other: &Coverage) {
        self.written_during_a_save += other.written_during_a_save;
        self.made_in_advance += other.made_in_advance;
        self.waited_for_a_file += other.waited_for_a_file;
        self.tidied_during_a_save += other.tidied_during_a_save;
        self.ended_during_a_save += other.ended_during_a_save;
        self.ended_during_the_creation_of_a_file += other.ended_during_the_creation_of_a_file;
        self.kept += other.kept;
        self.lost += other.lost;
        self.failed_syncs += other.failed_syncs;
        self.started_with_damage += other.started_with_damage;
        self.rejected += other.rejected;
        self.repaired += other.repaired;
        self.replaced += other.replaced;
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.all().iter().try_for_each(|(name, count)| writeln!(f, "{count:>12} {name}"))
    }
}

/// Result of one run.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Outcome {
    /// Hash of all calls of the file system, in their order.
    pub trace: u64,
    /// How often each event happened.
    pub marks: Coverage,
    /// Broken rule, if any.
    pub violation: Option<String>,
}

/// Runs several processes on one disk, one after the other. `narrates` prints each call of the file system.
#[must_use]
pub fn play(seed: u64, narrates: bool) -> Outcome {
    if seed.is_multiple_of(ONE_IN) {
        let violation = caught(|| survives_its_ends::<RedbRig>(seed)).err();
        return Outcome { trace: 0, marks: Coverage::default(), violation };
    }
    if seed % ONE_IN == 1 {
        let mut decay = Decay::new(Seed::new(seed).child("decay of a store", 0), narrates);
        let violation = caught(|| decay.run()).and_then(|result| result).err();
        return Outcome { trace: 0, marks: decay.marks, violation };
    }
    let mut processes = Processes::new(Seed::new(seed).child("threads of a store", 0), narrates);
    let violation = caught(|| processes.run()).and_then(|result| result).err();
    Outcome { trace: processes.trace(), marks: processes.marks, violation }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_coverage_marks_are_hit_and_invariants_hold() {
        let mut marks = Coverage::default();
        for seed in 1..=400 {
            let outcome = play(seed, false);
            assert_eq!(outcome.violation, None, "seed {seed}");
            marks.add(&outcome.marks);
        }
        assert!(marks.all().iter().all(|(_, count)| *count > 0), "{marks}");
    }

    #[test]
    fn runs_are_deterministic() {
        for seed in 1..=10 {
            assert_eq!(play(seed, false), play(seed, false));
        }
    }
}
