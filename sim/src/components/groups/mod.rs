//! Simulates one consumer group under random faults.
//!
//! The members run the production `Group` and `Reader` machines and the production key-value store. The cluster is a
//! model, so a seed takes milliseconds. Members join, leave, crash, pause and lose their sessions. Leaders change,
//! sometimes in unclean elections. The topic is extended, trimmed and recreated, and an operator resets positions. In one
//! seed of five, the applications process their records in chunks.
//!
//! *Failures* are the faults after which a record may be delivered again, such as crashes and unclean elections. One seed in
//! three has none. Each member has a session in the store, whose ID is a log index. A *position* is the committed
//! offset of a partition.
//!
//! | Invariant | Applies |
//! |---|---|
//! | The group has processed every record of the final logs. | always |
//! | No record is delivered twice. | in runs without failures |
//! | Data that is committed together with a record is committed once. | unless the record temporarily left the log |
//! | A partition has one owner, and the final assignments differ in size by at most one. | always |

mod chunks;
mod member;
mod topic;

use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::client::{
    Group, GroupInput, GroupKeys, GroupMember, GroupRecords, Reader, RecordPosition,
};
use rivven_cluster::id::{LogIndex, Offset, PartitionId, TopicId};
use rivven_cluster::kv::{self, KeyValue, Operation, Page, Query, Scan, Transacted, Transaction};
use rivven_cluster::primitives::{saturating_u32, to_usize};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::{Context, StateMachine as _};
use serde::de::DeserializeOwned;

use self::topic::Partition;
use super::MarkCounts;
pub use super::Outcome;
use crate::cluster::observe::coverage::marks;
use crate::kit::runtime::event_queue::Queue;
use crate::kit::runtime::panics::catch_panic;

/// Time after which no more faults are injected.
const FAULTS_END_MILLIS: u64 = 6000;
/// Time at which the run ends.
const RUN_END_MILLIS: u64 = 30_000;
/// Prefix of the key that an application writes as the *result* of processing a record.
const RESULT_PREFIX: &[u8] = b"result/";

marks! {
    LogDiverged "a log differed from a known offset on",
    LogDivergedAtUnknownOffset "a log differed from an unknown offset on",
    RecordsDeleted "unread records were deleted",
    TopicRecreated "a topic was created again",
    TransactionRejected "a transaction of a member was rejected",
    SlowApplicationRevoked "a slow program lost its partition",
    CommitNotAwaited "an application did not wait for its commit",
    MemberLeft "a member left in order",
}

/// Runs one seed. With `verbose`, it prints the events of the run.
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut rng = Seed::new(seed).stream("group", 0);
    // Some topics have more partitions than fit into one transaction.
    let partition_count = if rng.chance(1, 40) { 300 } else { rng.between(1, 6) };
    let mut world = World {
        now_millis: 0,
        verbose,
        has_failures: rng.chance(2, 3),
        commits_results: rng.chance(1, 2),
        processes_in_chunks: Seed::new(seed).stream("pieces", 0).chance(1, 5),
        rng,
        queue: Queue::default(),
        store: KeyValue::default(),
        applied_index: LogIndex::new(1),
        live_sessions: BTreeSet::new(),
        group_keys: GroupKeys::new("group", "topic"),
        topic: TopicId::new(1),
        partitions: (0..saturating_u32(partition_count))
            .map(|number| (number, Partition::default()))
            .collect(),
        members: SortedMap::new(),
        processed_records: BTreeSet::new(),
        repeatable_records: BTreeSet::new(),
        marks: MarkCounts::default(),
    };
    let violation = catch_panic(|| world.run()).err();
    Outcome { marks: world.marks.with_unreached(Mark::ALL), violation, ..Outcome::default() }
}

struct World {
    now_millis: u64,
    rng: Stream,
    verbose: bool,
    /// Whether this run injects the faults after which a record may be delivered again.
    has_failures: bool,
    /// Whether applications commit a result with each record.
    commits_results: bool,
    /// Whether applications take a few records at a time, and may finish only some of them.
    processes_in_chunks: bool,
    /// Scheduled events, each with the session of its member.
    queue: Queue<(LogIndex, Event)>,
    store: KeyValue,
    /// Index of the last entry that the store has applied.
    applied_index: LogIndex,
    /// Sessions that have not ended. A session can outlive its member, or end before it.
    live_sessions: BTreeSet<LogIndex>,
    /// Builds the keys under which the store holds the group's members and positions, and the operations on those keys.
    group_keys: GroupKeys,
    topic: TopicId,
    /// The partitions of the topic, by their numbers.
    partitions: SortedMap<u32, Partition>,
    /// The running members, by their sessions.
    members: SortedMap<LogIndex, Member>,
    /// The unique values of the records that applications have finished, or whose results were committed.
    processed_records: BTreeSet<Bytes>,
    /// The values of the records whose results may be committed a second time.
    repeatable_records: BTreeSet<Bytes>,
    marks: MarkCounts,
}

struct Member {
    /// The member's side of the group protocol.
    group: Group,
    /// The reader of each assigned partition, by its number.
    readers: SortedMap<u32, AssignedReader>,
    /// Number of partitions of the topic, as this member last saw it.
    partition_count: u32,
    /// Whether the application has taken records that it has not finished.
    is_processing: bool,
    is_leaving: bool,
    paused_until_millis: u64,
}

/// The reader of a partition, and the fencing token of that assignment.
struct AssignedReader {
    token: LogIndex,
    reader: Reader,
}

#[derive(Clone, Debug)]
enum Event {
    /// A query of the member reaches the store.
    Query(Query),
    /// A transaction of the member reaches the store.
    Transact(Transaction),
    /// The store ends the member's session.
    EndSession,
    /// The reader of partition `number` sends its next request, if its assignment still has this fencing token.
    Read { number: u32, token: LogIndex },
    /// A response reaches the member.
    Input(GroupInput),
    /// The application has processed these records.
    Processed(GroupRecords),
    /// The member learns that its session has ended.
    SessionLost,
    /// The application wants to leave the group.
    Leave,
    /// The member checks its timers and the number of partitions.
    Tick,
}

impl World {
    fn run(&mut self) {
        while self.now_millis < FAULTS_END_MILLIS {
            self.take_random_action();
            let next_action_millis = self.now_millis + self.rng.between(1, 30);
            self.run_until(next_action_millis);
        }
        // No more writes come that would update the high watermarks.
        for partition in self.partitions.values_mut() {
            partition.stale_high_watermark = None;
        }
        // At least one member must remain to process the records.
        self.add_member();
        self.run_until(RUN_END_MILLIS);
        for (number, partition) in &self.partitions {
            let skipped_record =
                partition.retained_values().into_iter().find(|value| !self.processed_records.contains(value));
            assert!(
                skipped_record.is_none(),
                "the group has skipped record {skipped_record:?} of partition {number}"
            );
        }
        self.check_balance();
    }

    /// Checks that the members own all partitions, in shares that differ by at most one.
    fn check_balance(&self) {
        let shares: Vec<usize> = self.stored_members().iter().map(|member| member.partitions.len()).collect();
        let share_min = self.partitions.len() / shares.len();
        let is_even = shares.iter().all(|share| (share_min..=share_min + 1).contains(share));
        assert!(
            is_even && shares.iter().sum::<usize>() == self.partitions.len(),
            "the shares are {shares:?}"
        );
    }

    fn run_until(&mut self, end_millis: u64) {
        while self.queue.next_at().is_some_and(|due_millis| due_millis < end_millis)
            && let Some((due_millis, (session, event))) = self.queue.pop()
        {
            self.now_millis = due_millis;
            if self.verbose {
                println!("{due_millis:>6} member {session}: {event:?}");
            }
            self.on_event(session, event);
        }
        self.now_millis = end_millis;
    }

    fn take_random_action(&mut self) {
        let partition_count = self.partition_count();
        let partition_number = saturating_u32(self.rng.below(partition_count.into()));
        // One of four slots is drawn, which may hold a member. A new member needs a vacant slot, so groups stay small.
        let slot = to_usize(self.rng.below(4));
        let slot_member = self.members.keys().nth(slot).copied();
        let partition = self.partitions.get_mut(&partition_number).expect("numbers have no gaps");
        // The rolls from 180 on are failures.
        let roll = self.rng.below(if self.has_failures { 200 } else { 180 });
        match (roll, slot_member) {
            (0..8, None) => self.add_member(),
            (0..6, Some(session)) => self.schedule_with_delay(session, Event::Leave),
            (8, _) => self.add_partition(),
            (9..40, _) => partition.elect_leader(&mut self.rng),
            (180..187, _) => {
                // A later election can bring the lost records back.
                let lost_values = partition.elect_unclean_leader(&mut self.rng);
                self.repeatable_records.extend(lost_values);
            }
            (187..189, _) => partition.trim(&mut self.rng),
            (189, _) if self.rng.chance(1, 4) => {
                let new_partition_count = partition_number + 1;
                self.recreate_topic(new_partition_count);
            }
            (190..192, _) => self.reset_position(partition_number),
            // The member crashes.
            (192..195, Some(session)) => self.stop_member(session),
            (195..198, Some(session)) => self.pause_member(session),
            (198.., Some(session)) => self.end_session(session),
            // All other cases, mainly the rolls from 40 to 179, append records.
            _ => {
                let record_count = saturating_u32(self.rng.between(1, 3));
                partition.append(self.now_millis, record_count);
            }
        }
    }

    fn add_partition(&mut self) {
        self.partitions.insert(self.partition_count(), Partition::default());
    }

    fn recreate_topic(&mut self, partition_count: u32) {
        self.topic = self.topic.next();
        self.partitions = (0..partition_count).map(|number| (number, Partition::default())).collect();
    }

    /// Rewinds the position of a partition as an operator does. The group must process its records again.
    fn reset_position(&mut self, partition_number: u32) {
        for value in self.partitions[&partition_number].retained_values() {
            self.processed_records.remove(&value);
        }
        let start_position = RecordPosition::new(
            PartitionId { topic: self.topic, number: partition_number },
            Offset::default(),
        );
        // Without the eviction, a member could overwrite the new position.
        let evict_all_members = self.group_keys.fence();
        let put_position = self.group_keys.store(&start_position);
        let reset = evict_all_members.then(put_position);
        let operator_session = None;
        self.transact(operator_session, &reset);
    }

    fn partition_count(&self) -> u32 {
        saturating_u32(self.partitions.len())
    }

    fn mark(&mut self, mark: Mark) {
        self.marks.add(mark, 1);
    }

    /// Schedules an event after a random network delay, which is sometimes long while faults are injected.
    fn schedule_with_delay(&mut self, session: LogIndex, event: Event) {
        let delay_max_millis =
            if self.now_millis < FAULTS_END_MILLIS && self.rng.chance(1, 8) { 300 } else { 5 };
        self.queue.push(self.now_millis + self.rng.between(1, delay_max_millis), (session, event));
    }

    /// Advances the log by one entry, and returns the context in which the store applies it.
    fn next_entry_context(&mut self) -> Context {
        self.applied_index = self.applied_index.next();
        // A feature level is named after the feature that it introduced.
        let feature_level = kv::SYSTEM_KEYS;
        Context::new(self.applied_index, feature_level)
    }

    fn end_session(&mut self, session: LogIndex) {
        let context = self.next_entry_context();
        self.live_sessions.remove(&session);
        self.store.session_ended(&context, session);
    }

    /// Applies a transaction to the store. Checks that it repeats no result, and that no partition has two owners afterwards.
    fn transact(&mut self, session: Option<LogIndex>, transaction: &Transaction) -> Transacted {
        let mut context = self.next_entry_context();
        context.session = session;
        let transacted: Transacted = decode(&self.store.apply_in(&context, &transaction.encode()));
        let are_conditions_met = transacted.is_met;
        if !are_conditions_met {
            self.mark(Mark::TransactionRejected);
            return transacted;
        }
        for operation in &transaction.then {
            if let Operation::Put { key, value, .. } = operation
                && key.starts_with(RESULT_PREFIX)
            {
                let is_new = self.processed_records.insert(value.clone());
                assert!(
                    is_new || self.repeatable_records.contains(value),
                    "the result of record {value:?} was committed twice"
                );
            }
        }
        let mut owned_partitions = BTreeSet::new();
        for number in self.stored_members().into_iter().flat_map(|member| member.partitions) {
            assert!(owned_partitions.insert(number), "partition {number} has two owners");
        }
        transacted
    }

    fn query<T: DeserializeOwned>(&self, query: &Query) -> T {
        decode(&self.store.query(&query.encode()))
    }

    /// Returns the members that the store lists.
    fn stored_members(&self) -> Vec<GroupMember> {
        let page: Page = self.query(&Query::Scan(Scan::of(self.group_keys.members())));
        page.entries
            .iter()
            .map(|(_, entry)| self.group_keys.decode_member(&entry.value).expect("a member has written it"))
            .collect()
    }
}

/// Returns a transaction that stores one result for each record value.
fn results_transaction(values: impl Iterator<Item = Bytes>) -> Transaction {
    let puts = values.map(|value| Operation::put([RESULT_PREFIX, &value].concat(), value)).collect();
    Transaction { then: puts, ..Transaction::new() }
}

fn decode<T: DeserializeOwned>(answer: &[u8]) -> T {
    kv::decode_answer(answer)
        .expect("the store has encoded it")
        .expect("the store accepts all requests of members")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invariants_hold_and_runs_are_deterministic() {
        for seed in 1..=30 {
            let outcome = run_seed(seed, false);
            assert_eq!(outcome.violation, None, "seed {seed}");
            assert_eq!(outcome, run_seed(seed, false), "seed {seed}");
        }
    }
}
