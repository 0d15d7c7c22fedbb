//! An application that processes only a prefix of the records that it takes, a *chunk*, at a time.
//!
//! It either *finishes* a chunk, which leaves the commit of its offset to the member, or commits the chunk together with its
//! results. It does not always wait for that commit.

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
        let chunk_length =
            if injects_faults { to_usize(self.rng.between(0, to_u64(taken_count))) } else { taken_count };
        let (chunk, rest) = taken.records.split_at(chunk_length);
        let end_offset = match rest.first() {
            Some(next_record) => next_record.offset,
            None => taken.position.offset(),
        };
        let values = chunk.iter().map(|consumed| consumed.record.value.clone());
        let only_finishes = self.rng.chance(1, 2);
        if only_finishes {
            for value in values {
                let is_new = self.processed_records.insert(value.clone());
                assert!(is_new || self.has_failures, "record {value:?} came twice without a failure");
                // After a failure, the group may deliver a finished record again, and then commit its result.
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
                // `GroupOutput::Committed` will put the rest back.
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
            // Reads pad the transaction until it has room only for the member's own write of the offset.
            transaction.then.resize(OPERATIONS_MAX - 1, Operation::get(ABSENT_KEY));
        }
        if may_fail && self.rng.chance(1, 8) {
            transaction = transaction.when(ABSENT_KEY, Test::Present);
        }
        transaction
    }
}
