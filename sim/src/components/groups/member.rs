//! A simulated member of a consumer group: its sans-IO machines, its application, and their messages.
//!
//! A member's [`Group`] runs its side of the group protocol against the key-value *store*, and a [`Reader`] reads each
//! assigned partition. A *token* is the fencing token of one assignment. A member is identified by its session.

use core::time::Duration;

use rivven_cluster::client::{
    Discontinuity, Group, GroupInput, GroupOutput, GroupRecords, GroupSettings, Reader, ReaderStep, StartAt,
};
use rivven_cluster::id::{LogIndex, PartitionId};
use rivven_cluster::kv::{Changes, Query};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use super::{AssignedReader, Event, FAULTS_END_MILLIS, Mark, Member, World, results_transaction};

/// Time that an application has to finish the records of a revoked partition.
const REVOCATION_TIMEOUT_MILLIS: u64 = 1500;
/// Interval at which a member polls its timers and the topic.
const TICK_MILLIS: u64 = 150;
/// Maximum delay before a read that has found no records is repeated, while faults are injected.
const READ_RETRY_MILLIS_MAX: u64 = 200;
/// Maximum delay before such a read is repeated after the faults have ended.
const QUIET_READ_RETRY_MILLIS_MAX: u64 = 3000;
/// Maximum bytes of records that a reader requests at a time.
const READ_BYTES_MAX: u32 = 1000;

/// Maximum number of records that an application takes at a time if it processes them in chunks.
const CHUNK_RECORDS_MAX: usize = 4;

/// Whether a member continues after an event.
#[derive(Clone, Copy, Eq, PartialEq)]
enum MemberStatus {
    Running,
    Ended,
}

impl Member {
    fn reads_any_partition(&self) -> bool {
        self.readers
            .iter()
            .any(|(partition_number, assigned)| self.group.reads(*partition_number, assigned.token))
    }
}

impl World {
    pub(super) fn now(&self) -> Instant {
        Instant::ORIGIN + Duration::from_millis(self.now_millis)
    }

    /// Opens a session, and starts a member in it.
    pub(super) fn add_member(&mut self) {
        // The ID of a session is the index of the log entry that opens it.
        let session = self.next_entry_context().index;
        let partition_count = self.partition_count();
        let commit_interval = Duration::from_millis(self.rng.between(1, 2500));
        let settings = GroupSettings {
            commit_interval,
            hand_over_within: Duration::from_millis(REVOCATION_TIMEOUT_MILLIS),
            ..GroupSettings::default()
        };
        let group = Group::join(self.group_keys.clone(), session, settings, partition_count, self.now());
        let readers = SortedMap::new();
        self.members.insert(
            session,
            Member {
                group,
                readers,
                partition_count,
                is_processing: false,
                is_leaving: false,
                paused_until_millis: 0,
            },
        );
        self.live_sessions.insert(session);
        self.schedule_with_delay(session, Event::Tick);
    }

    /// Stops a member at once, as a crash does. Its requests in flight still arrive, and its session ends after a delay.
    pub(super) fn stop_member(&mut self, session: LogIndex) {
        self.members.remove(&session);
        self.schedule_with_delay(session, Event::EndSession);
    }

    pub(super) fn pause_member(&mut self, session: LogIndex) {
        let pause_end_millis = self.now_millis + self.rng.below(1000);
        if let Some(member) = self.members.get_mut(&session) {
            member.paused_until_millis = pause_end_millis;
        }
    }

    /// Lets the store answer a request of a member, or passes an event to the member.
    pub(super) fn on_event(&mut self, session: LogIndex, event: Event) {
        let store_response = match event {
            Event::EndSession => return self.end_session(session),
            Event::Transact(_) if !self.live_sessions.contains(&session) => {
                return self.schedule_with_delay(session, Event::SessionLost);
            }
            Event::Transact(transaction) => {
                GroupInput::Transacted(self.transact(Some(session), &transaction))
            }
            Event::Query(query @ Query::Scan(_)) => GroupInput::Scanned(self.query(&query)),
            // Members send no other queries than scans and watches.
            Event::Query(watch) => {
                let response: Changes = self.query(&watch);
                if response.changes.is_empty() {
                    // The watch waits at the store, which is modelled by polling.
                    let retry_millis = self.now_millis + self.rng.between(1, TICK_MILLIS);
                    self.queue.push(retry_millis, (session, Event::Query(watch)));
                    return;
                }
                // `None` tells the member that the store has compacted the changes.
                let are_changes_retained = self.rng.chance(9, 10);
                GroupInput::Watched(are_changes_retained.then_some(response))
            }
            Event::Read { .. }
            | Event::Input(_)
            | Event::Processed(_)
            | Event::SessionLost
            | Event::Leave
            | Event::Tick => return self.deliver_to_member(session, event),
        };
        self.schedule_with_delay(session, Event::Input(store_response));
    }

    /// Passes an event to a member, if it is running. A member that ends without wanting to leave is replaced.
    fn deliver_to_member(&mut self, session: LogIndex, event: Event) {
        // The member is taken out of the map, so that it can be borrowed beside the world.
        let Some(mut member) = self.members.remove(&session) else { return };
        match self.on_member_event(session, &mut member, event) {
            MemberStatus::Running => {
                self.members.insert(session, member);
            }
            MemberStatus::Ended => {
                self.stop_member(session);
                if !member.is_leaving {
                    self.add_member();
                }
            }
        }
    }

    fn on_member_event(&mut self, session: LogIndex, member: &mut Member, event: Event) -> MemberStatus {
        let now = self.now();
        let is_paused = self.now_millis < member.paused_until_millis;
        if is_paused {
            self.queue.push(member.paused_until_millis, (session, event));
            return MemberStatus::Running;
        }
        match event {
            Event::Input(input) => member.group.handle(now, input),
            Event::Read { number: partition_number, token } => {
                if let Some(assigned) = member.readers.get_mut(&partition_number)
                    && assigned.token == token
                {
                    self.read_partition(session, partition_number, token, &mut assigned.reader);
                }
            }
            Event::Processed(records) => self.finish_processing(member, records),
            Event::Leave => member.is_leaving = true,
            Event::Tick => {
                if member.partition_count != self.partition_count() {
                    member.partition_count = self.partition_count();
                    member.group.handle(now, GroupInput::Partitions(member.partition_count));
                }
                if member.group.deadline().is_some_and(|deadline| deadline <= now) {
                    member.group.handle_timeout(now);
                }
                self.queue.push(self.now_millis + TICK_MILLIS, (session, Event::Tick));
            }
            Event::SessionLost => return MemberStatus::Ended,
            Event::Query(_) | Event::Transact(_) | Event::EndSession => {
                unreachable!("the store handles these events")
            }
        }
        let status = self.drain_outputs(session, member);
        if status == MemberStatus::Ended {
            return status;
        }
        self.start_processing(session, member);
        self.drain_outputs(session, member)
    }

    /// Carries out the outputs of a member.
    fn drain_outputs(&mut self, session: LogIndex, member: &mut Member) -> MemberStatus {
        while let Some(output) = member.group.poll() {
            match output {
                GroupOutput::Scan(scan) => self.schedule_with_delay(session, Event::Query(Query::Scan(scan))),
                GroupOutput::Watch(range, after) => {
                    self.schedule_with_delay(session, Event::Query(Query::Watch { range, after }))
                }
                GroupOutput::Transact(transaction) => {
                    self.schedule_with_delay(session, Event::Transact(transaction))
                }
                GroupOutput::Start { number: partition_number, token, position } => {
                    let reader = match position {
                        Some(committed_position) => Reader::resume(committed_position),
                        None => Reader::new(StartAt::Earliest),
                    };
                    member.readers.insert(partition_number, AssignedReader { token, reader });
                    self.schedule_with_delay(session, Event::Read { number: partition_number, token });
                }
                GroupOutput::Continue(partition_number) => {
                    let token = member.readers[&partition_number].token;
                    self.schedule_with_delay(session, Event::Read { number: partition_number, token });
                }
                GroupOutput::Stop(partition_number) => {
                    member.readers.remove(&partition_number);
                }
                GroupOutput::Committed(_) => {
                    // If only a part of the taken records was committed, the application takes the rest again.
                    member.group.put_back();
                    member.is_processing = false;
                    member.group.handle(self.now(), GroupInput::Finished);
                }
                GroupOutput::Ended(result) => {
                    assert!(!member.reads_any_partition(), "a member reads after its end");
                    assert!(result.is_ok() || self.has_failures, "a member has ended with {result:?}");
                    if result.is_ok() {
                        self.mark(Mark::MemberLeft);
                    }
                    return MemberStatus::Ended;
                }
            }
        }
        MemberStatus::Running
    }

    /// Lets an idle application take its next records, or leave.
    fn start_processing(&mut self, session: LogIndex, member: &mut Member) {
        if member.is_processing {
            return;
        }
        if member.is_leaving {
            member.group.handle(self.now(), GroupInput::Leave);
            assert!(!member.reads_any_partition(), "a member reads while it leaves");
            return;
        }
        let was_at_end = member.group.is_at_end();
        let taken = if self.processes_in_chunks {
            member.group.take_at_most(CHUNK_RECORDS_MAX)
        } else {
            member.group.take()
        };
        let Some(records) = taken else { return };
        assert!(!was_at_end, "a member at the end of its partitions had records");
        member.is_processing = true;
        let is_too_slow = self.has_failures && self.now_millis < FAULTS_END_MILLIS && self.rng.chance(1, 40);
        if is_too_slow {
            let processed_millis = self.now_millis + 2 * REVOCATION_TIMEOUT_MILLIS;
            self.queue.push(processed_millis, (session, Event::Processed(records)));
        } else {
            self.schedule_with_delay(session, Event::Processed(records));
        }
    }

    fn finish_processing(&mut self, member: &mut Member, taken: GroupRecords) {
        let partition_number = taken.position.partition().number;
        let has_reader =
            member.readers.get(&partition_number).is_some_and(|assigned| assigned.token == taken.token);
        assert_eq!(
            member.group.reads(partition_number, taken.token),
            has_reader,
            "whether partition {partition_number} is read"
        );
        // `has_work` holds while the application has unfinished records of a partition that the member still owns.
        let still_owns_partition = member.group.has_work();
        if self.processes_in_chunks && still_owns_partition {
            return self.finish_chunk(member, &taken);
        }
        let values = taken.records.into_iter().map(|consumed| consumed.record.value);
        if !still_owns_partition {
            assert!(self.has_failures, "a partition was given up before its records were finished");
            self.mark(Mark::SlowApplicationRevoked);
        } else if self.commits_results {
            member.group.handle(self.now(), GroupInput::Commit(results_transaction(values)));
            // The application stays busy until `GroupOutput::Committed`.
            return;
        } else {
            for value in values {
                let is_new = self.processed_records.insert(value.clone());
                assert!(is_new || self.has_failures, "record {value:?} came twice without a failure");
            }
        }
        member.is_processing = false;
        member.group.handle(self.now(), GroupInput::Finished);
    }

    /// Lets the partition answer the next request of a reader. `token` is the fencing token of the reader's assignment.
    fn read_partition(
        &mut self,
        session: LogIndex,
        partition_number: u32,
        token: LogIndex,
        reader: &mut Reader,
    ) {
        let id = PartitionId { topic: self.topic, number: partition_number };
        let wait_max = Duration::ZERO;
        let request = reader.request(READ_BYTES_MAX, wait_max);
        let next_read = Event::Read { number: partition_number, token };
        let Some(partition) = self.partitions.get(&partition_number) else {
            // The topic was recreated with fewer partitions.
            return self.retry_read_later(session, next_read);
        };
        let answer = partition.answer(&request);
        let step = reader.answered(id, partition.epoch, answer);
        let Some(position) = reader.position().cloned() else {
            // The reader has not found its start offset yet.
            return self.retry_read_later(session, next_read);
        };
        match step {
            ReaderStep::Records(records) if records.is_empty() => self.retry_read_later(session, next_read),
            ReaderStep::Records(records) => {
                let input = GroupInput::Read(GroupRecords { records, position, token });
                self.schedule_with_delay(session, Event::Input(input));
            }
            ReaderStep::Again => self.schedule_with_delay(session, next_read),
            ReaderStep::Refused(error) => {
                panic!("a reader of partition {partition_number} cannot go on: {error}")
            }
            ReaderStep::Stopped(discontinuity, resumed_reader) => {
                assert!(self.has_failures, "without a failure, {discontinuity}");
                *reader = resumed_reader;
                self.on_discontinuity(partition_number, &discontinuity);
                self.schedule_with_delay(session, next_read);
            }
        }
    }

    /// Repeats a read after a random delay, because it has found no records.
    fn retry_read_later(&mut self, session: LogIndex, read: Event) {
        let delay_max_millis = if self.now_millis < FAULTS_END_MILLIS {
            READ_RETRY_MILLIS_MAX
        } else {
            QUIET_READ_RETRY_MILLIS_MAX
        };
        let delay_millis = self.rng.between(1, delay_max_millis);
        self.queue.push(self.now_millis + delay_millis, (session, read));
    }

    /// Counts the reason why a reader could not continue at its position.
    fn on_discontinuity(&mut self, partition_number: u32, discontinuity: &Discontinuity) {
        if let Discontinuity::Differs { from: divergence_offset, .. } = discontinuity {
            if divergence_offset.is_some() {
                self.mark(Mark::LogDiverged);
            } else {
                // The reader cannot tell where the logs diverge, so any record of the partition may be delivered again.
                if let Some(partition) = self.partitions.get(&partition_number) {
                    self.repeatable_records.extend(partition.retained_values());
                }
                self.mark(Mark::LogDivergedAtUnknownOffset);
            }
        } else if *discontinuity == Discontinuity::Replaced {
            self.mark(Mark::TopicRecreated);
        } else {
            self.mark(Mark::RecordsDeleted);
        }
    }
}
