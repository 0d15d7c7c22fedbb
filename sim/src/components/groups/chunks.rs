//! An application that finishes or commits its records in chunks, and does not always wait for a commit.

use bytes::Bytes;
use rivven_cluster::client::{GroupInput, GroupRecords};
use rivven_cluster::kv::{OPERATIONS_MAX, Operation, Test, Transaction};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::primitives::{to_u64, to_usize};

use super::{FAULTS_END_MILLIS, Mark, Member, World, results_transaction};

/// A key that is never written.
const ABSENT_KEY: &str = "absent";

impl World {
    /// Finishes or commits a prefix of the records that the application took, and puts the rest back.
    pub(super) fn finish_chunk(&mut self, member: &mut Member, taken: &GroupRecords) {
        let injects_faults = self.now_millis < FAULTS_END_MILLIS;
        let taken_count = taken.records.len();
        let finished_count =
            if injects_faults { to_usize(self.rng.between(0, to_u64(taken_count))) } else { taken_count };
        let end_offset = taken
            .records
            .get(finished_count)
            .map_or(taken.position.offset(), |next_record| next_record.offset);
        let values = taken.records[..finished_count].iter().map(|consumed| consumed.record.value.clone());
        if self.rng.chance(1, 2) {
            for value in values {
                let is_new = self.processed_records.insert(value.clone());
                assert!(is_new || self.has_failures, "record {value:?} came twice without a failure");
                if self.has_failures {
                    self.repeatable_records.insert(value);
                }
            }
            member.group.finish_before(self.now(), end_offset);
        } else {
            let transaction = self.random_results_transaction(values, injects_faults);
            member.group.commit_before(self.now(), end_offset, transaction);
            let awaits_commit = self.rng.chance(1, 2);
            if awaits_commit {
                return;
            }
            self.mark(Mark::CommitNotAwaited);
        }
        if member.is_leaving {
            member.group.handle(self.now(), GroupInput::Leave);
        }
        member.group.put_back();
        member.is_processing = false;
    }

    /// Returns a transaction that stores the results of these records. It may be almost full, or bound to fail.
    fn random_results_transaction(
        &mut self,
        values: impl Iterator<Item = Bytes>,
        may_fail: bool,
    ) -> Transaction {
        let mut transaction = results_transaction(values);
        if self.rng.chance(1, 8) {
            transaction.then.resize(OPERATIONS_MAX - 1, Operation::get(ABSENT_KEY));
        }
        if may_fail && self.rng.chance(1, 8) {
            transaction = transaction.when(ABSENT_KEY, Test::Present);
        }
        transaction
    }
}
