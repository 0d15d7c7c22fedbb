//! A simulated group member: its sans-IO machines, its application, and their messages.

use core::time::Duration;

use rivven_cluster::client::{
    Discontinuity, Group, GroupInput, GroupOutput, GroupRecords, GroupSettings, Reader, ReaderStep, StartAt,
};
use rivven_cluster::id::{LogIndex, PartitionId};
use rivven_cluster::kv::{Changes, Operation, Query, Transaction};
use rivven_cluster::machine::Machine as _;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use super::topic::Partition;
use super::{Event, FAULTS_UNTIL, Mark, Member, RESULT, World};

/// Time that a program has for a partition that it must give up, in milliseconds.
const HAND_OVER: u64 = 1500;
/// Interval at which a member looks at its timers and at the topic, in milliseconds.
const TICK: u64 = 150;

impl Member {
    fn reads_any(&self) -> bool {
        self.readers.iter().any(|(number, (token, _))| self.group.reads(*number, *token))
    }
}

impl World {
    pub(super) fn instant(&self) -> Instant {
        Instant::ORIGIN + Duration::from_millis(self.now)
    }

    pub(super) fn join(&mut self) {
        let session = self.next_entry(None).index;
        let partitions = self.count();
        let [commit_interval, hand_over_within] =
            [self.random.between(1, 2500), HAND_OVER].map(Duration::from_millis);
        let settings = GroupSettings { commit_interval, hand_over_within, ..GroupSettings::default() };
        let group = Group::join(self.keys.clone(), session, settings, partitions, self.instant());
        let readers = SortedMap::new();
        self.members.insert(
            session,
            Member { group, readers, partitions, is_working: false, is_leaving: false, paused_until: 0 },
        );
        self.sessions.insert(session);
        self.later(session, Event::Tick);
    }

    /// Ends a member. Its requests still arrive, and its session lasts for a while.
    pub(super) fn crash(&mut self, session: LogIndex) {
        self.members.remove(&session);
        self.later(session, Event::Expire);
    }

    pub(super) fn pause(&mut self, session: LogIndex) {
        let until = self.now + self.random.below(1000);
        self.members.entry(session).and_modify(|member| member.paused_until = until);
    }

    pub(super) fn on_event(&mut self, session: LogIndex, event: Event) {
        let input = match event {
            Event::Expire => return self.end_session(session),
            Event::Transact(_) if !self.sessions.contains(&session) => {
                return self.later(session, Event::Expired);
            }
            Event::Transact(transaction) => {
                GroupInput::Transacted(self.transact(Some(session), &transaction))
            }
            Event::Query(query @ Query::Scan(_)) => GroupInput::Scanned(self.query(&query)),
            Event::Query(query) => {
                let changes: Changes = self.query(&query);
                if changes.changes.is_empty() {
                    return self
                        .queue
                        .push(self.now + self.random.between(1, TICK), (session, Event::Query(query)));
                }
                GroupInput::Watched(self.random.chance(9, 10).then_some(changes))
            }
            Event::Read(..)
            | Event::Input(_)
            | Event::Worked(_)
            | Event::Expired
            | Event::Leave
            | Event::Tick => {
                let Some(mut member) = self.members.remove(&session) else { return };
                if self.on_own_event(session, &mut member, event) {
                    self.members.insert(session, member);
                } else {
                    self.crash(session);
                    if !member.is_leaving {
                        self.join();
                    }
                }
                return;
            }
        };
        self.later(session, Event::Input(input));
    }

    /// Returns whether the member goes on.
    fn on_own_event(&mut self, session: LogIndex, member: &mut Member, event: Event) -> bool {
        let now = self.instant();
        if self.now < member.paused_until {
            self.queue.push(member.paused_until, (session, event));
            return true;
        }
        match event {
            Event::Input(input) => member.group.handle(now, input),
            Event::Read(number, token) => {
                if let Some((_, reader)) = member.readers.get_mut(&number).filter(|(own, _)| *own == token) {
                    self.read(session, number, token, reader);
                }
            }
            Event::Worked(records) => self.finish(member, records),
            Event::Leave => member.is_leaving = true,
            Event::Tick => {
                if core::mem::replace(&mut member.partitions, self.count()) != self.count() {
                    member.group.handle(now, GroupInput::Partitions(member.partitions));
                }
                if member.group.deadline().is_some_and(|deadline| deadline <= now) {
                    member.group.handle_timeout(now);
                }
                self.queue.push(self.now + TICK, (session, Event::Tick));
            }
            Event::Expired => return false,
            Event::Query(_) | Event::Transact(_) | Event::Expire => unreachable!("these reach the map"),
        }
        self.drain(session, member) && {
            self.work(session, member);
            self.drain(session, member)
        }
    }

    fn drain(&mut self, session: LogIndex, member: &mut Member) -> bool {
        while let Some(output) = member.group.poll() {
            match output {
                GroupOutput::Scan(scan) => self.later(session, Event::Query(Query::Scan(scan))),
                GroupOutput::Watch(range, after) => {
                    self.later(session, Event::Query(Query::Watch { range, after }))
                }
                GroupOutput::Transact(transaction) => self.later(session, Event::Transact(transaction)),
                GroupOutput::Start { number, token, position } => {
                    member.readers.insert(
                        number,
                        (token, position.map_or(Reader::new(StartAt::Earliest), Reader::resume)),
                    );
                    self.later(session, Event::Read(number, token));
                }
                GroupOutput::Continue(number) => {
                    self.later(session, Event::Read(number, member.readers[&number].0))
                }
                GroupOutput::Stop(number) => drop(member.readers.remove(&number)),
                GroupOutput::Committed(_) => {
                    member.group.put_back();
                    member.is_working = false;
                    member.group.handle(self.instant(), GroupInput::Finished);
                }
                GroupOutput::Ended(result) => {
                    assert!(!member.reads_any(), "a member reads after its end");
                    assert!(result.is_ok() || self.has_failures, "a member has ended with {result:?}");
                    if let Ok(()) = &result {
                        self.mark(Mark::Left);
                    }
                    return false;
                }
            }
        }
        true
    }

    /// Lets an idle program take its next records, or leave.
    fn work(&mut self, session: LogIndex, member: &mut Member) {
        if member.is_working {
            return;
        }
        if member.is_leaving {
            member.group.handle(self.instant(), GroupInput::Leave);
            assert!(!member.reads_any(), "a member reads while it leaves");
            return;
        }
        let is_at_end = member.group.is_at_end();
        let most = if self.works_in_pieces { 4 } else { usize::MAX };
        let Some(records) = member.group.take_at_most(most) else { return };
        assert!(!is_at_end, "a member at the end of its partitions had records");
        member.is_working = true;
        if self.has_failures && self.now < FAULTS_UNTIL && self.random.chance(1, 40) {
            return self.queue.push(self.now + 2 * HAND_OVER, (session, Event::Worked(records)));
        }
        self.later(session, Event::Worked(records));
    }

    fn finish(&mut self, member: &mut Member, worked: GroupRecords) {
        let number = worked.position.partition().number;
        let has_reader = member.readers.get(&number).is_some_and(|(token, _)| *token == worked.token);
        assert_eq!(
            member.group.reads(number, worked.token),
            has_reader,
            "whether partition {number} is read"
        );
        if self.works_in_pieces && member.group.has_work() {
            return self.finish_piece(member, &worked);
        }
        let values = worked.records.into_iter().map(|consumed| consumed.record.value);
        if !member.group.has_work() {
            assert!(self.has_failures, "a partition was given up before its records were finished");
            self.mark(Mark::Slow);
        } else if self.commits_results {
            let then = values.map(|value| Operation::put([RESULT, &value].concat(), value)).collect();
            return member
                .group
                .handle(self.instant(), GroupInput::Commit(Transaction { then, ..Transaction::new() }));
        } else {
            for value in values {
                assert!(
                    self.done.insert(value.clone()) || self.has_failures,
                    "record {value:?} came twice without a failure"
                );
            }
        }
        member.is_working = false;
        member.group.handle(self.instant(), GroupInput::Finished);
    }

    fn read(&mut self, session: LogIndex, number: u32, token: LogIndex, reader: &mut Reader) {
        let id = PartitionId { topic: self.topic, number };
        let partition = self.partitions.get(&number);
        let request = reader.request(1000, Duration::ZERO);
        let step =
            partition.map(|partition| reader.answered(id, partition.epoch, partition.answer(&request)));
        match step.zip(reader.position().cloned()) {
            Some((ReaderStep::Records(records), position)) if !records.is_empty() => {
                return self.later(
                    session,
                    Event::Input(GroupInput::Read(GroupRecords { records, position, token })),
                );
            }
            Some((ReaderStep::Records(_), _)) | None => {
                let waits = self.random.between(1, if self.now < FAULTS_UNTIL { 200 } else { 3000 });
                return self.queue.push(self.now + waits, (session, Event::Read(number, token)));
            }
            Some((ReaderStep::Again, _)) => {}
            Some((ReaderStep::Refused(error), _)) => {
                panic!("a reader of partition {number} cannot go on: {error}")
            }
            Some((ReaderStep::Stopped(discontinuity, next), _)) => {
                assert!(self.has_failures, "without a failure, {discontinuity}");
                *reader = next;
                if let Discontinuity::Differs { from: None, .. } = discontinuity {
                    self.may_repeat.extend(partition.into_iter().flat_map(Partition::values));
                    self.mark(Mark::DiffersAnywhere);
                } else if let Discontinuity::Differs { .. } = discontinuity {
                    self.mark(Mark::Differs);
                } else {
                    self.mark(if discontinuity == Discontinuity::Replaced {
                        Mark::Replaced
                    } else {
                        Mark::Deleted
                    });
                }
            }
        }
        self.later(session, Event::Read(number, token));
    }
}
