//! An application that finishes or commits its records in chunks, and does not always wait for a commit.

use bytes::Bytes;
use rivven_cluster::client::{GroupInput, GroupRecords};
use rivven_cluster::kv::{OPERATIONS_MAX, Operation, Test, Transaction};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::primitives::{to_u64, to_usize};

use super::{FAULTS_UNTIL, Mark, Member, World, results_transaction};

/// A key that is never written.
const ABSENT: &str = "absent";

impl World {
    /// Finishes or commits a prefix of the records that the application took, and puts the rest back.
    pub(super) fn finish_chunk(&mut self, member: &mut Member, processed: &GroupRecords) {
        let is_erratic = self.now < FAULTS_UNTIL;
        let all = processed.records.len();
        let count = if is_erratic { to_usize(self.rng.between(0, to_u64(all))) } else { all };
        let offset = processed.records.get(count).map_or(processed.position.offset(), |next| next.offset);
        let values = processed.records[..count].iter().map(|consumed| consumed.record.value.clone());
        if self.rng.chance(1, 2) {
            for value in values {
                let is_new = self.done.insert(value.clone());
                assert!(is_new || self.has_failures, "record {value:?} came twice without a failure");
                if self.has_failures {
                    self.may_repeat.insert(value);
                }
            }
            member.group.finish_before(self.instant(), offset);
        } else {
            let changes = self.random_commit(values, is_erratic);
            member.group.commit_before(self.instant(), offset, changes);
            let awaits_commit = self.rng.chance(1, 2);
            if awaits_commit {
                return;
            }
            self.mark(Mark::Unawaited);
        }
        if member.is_leaving {
            member.group.handle(self.instant(), GroupInput::Leave);
        }
        member.group.put_back();
        member.is_working = false;
    }

    /// Returns a transaction that stores the results of these records. It may be almost full, or bound to fail.
    fn random_commit(&mut self, values: impl Iterator<Item = Bytes>, may_fail: bool) -> Transaction {
        let mut transaction = results_transaction(values);
        if self.rng.chance(1, 8) {
            transaction.then.resize(OPERATIONS_MAX - 1, Operation::get(ABSENT));
        }
        if may_fail && self.rng.chance(1, 8) {
            transaction = transaction.when(ABSENT, Test::Present);
        }
        transaction
    }
}
