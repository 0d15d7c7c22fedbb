//! Exchanges with the leader of partition 0.

use core::assert_matches;

use super::*;
use crate::base::features::FENCING;
use crate::partition::replicas::exchange::{Addressed, Exchange, Question};

impl World {
    /// Returns a world with exchanges, and three batches of two records.
    pub(super) fn with_batches() -> World {
        let mut world = World::new(1, Settings::default());
        for host in world.hosts.values_mut() {
            host.replicas.note_cluster(Some(ClusterId::new(1)));
            host.replicas.set_feature_level(FENCING);
        }
        for _ in 0..3 {
            world.produce(1, 0, &["a", "b"]);
        }
        world.sleep(1000);
        world
    }

    pub(super) fn exchange(&mut self, bytes: u32, questions: Vec<Question>) {
        let partition = self.partition(0);
        let epoch = self.metadata.partition(partition).unwrap().leader_epoch;
        let questions =
            (0..).zip(questions.into_iter().map(|question| Addressed { partition, epoch, question }));
        let exchange =
            Exchange { session: 7, bytes, wait: Duration::from_secs(5), questions: questions.collect() };
        self.requests += 1;
        let leader = &mut self.hosts.get_mut(&id(1)).unwrap().replicas;
        assert!(leader.handle_exchange(self.now, RequestId::new(self.requests), exchange, |_| Ok(())));
    }

    pub(super) fn exchanged(&mut self) -> Vec<Vec<(u64, Result<Answer, PartitionRequestError>)>> {
        let leader = &mut self.hosts.get_mut(&id(1)).unwrap().replicas;
        core::iter::from_fn(|| leader.poll_exchange_reply(|_, _| true))
            .map(|(_, reply)| reply.answers)
            .collect()
    }
}

fn consume(from: u64, seconds: u64) -> Consume {
    Consume { from: Offset::new(from), bytes: 1000, wait: Duration::from_secs(seconds), from_anybody: false }
}

fn firsts(answer: &Result<Answer, PartitionRequestError>) -> Vec<u64> {
    let Ok(Answer::Consumed { batches, .. }) = answer else { panic!("{answer:?}") };
    batches.iter().map(|batch| batch.first.value()).collect()
}

#[test]
fn one_exchange_waits_for_all_idle_reads() {
    let mut world = World::with_batches();
    for _ in 0..10 {
        world.exchange(1000, vec![Question::Plain(PartitionRequest::Consume(consume(6, 20))); 500]);
    }
    world.run();
    assert_eq!(world.exchanged(), vec![Vec::new(); 9]);
}

#[test]
fn records_are_read_only_within_the_grant_and_a_batch_belongs_to_the_range_of_its_end() {
    let mut world = World::with_batches();
    let ranges =
        [(0, 3), (3, 5), (5, 6)].map(|(from, until)| Question::Range(consume(from, 0), Offset::new(until)));
    let mut questions = ranges.to_vec();
    for first in [0, 2, 4] {
        world.exchange(1, core::mem::take(&mut questions));
        world.sleep(100);
        let replies = world.exchanged();
        assert_eq!(Vec::from_iter(replies.iter().flatten().map(|(_, answer)| firsts(answer))), [[first]]);
    }
}

#[test]
fn batch_without_bytes_is_withheld_from_a_caller_that_has_lost_its_access() {
    let mut world = World::with_batches();
    world.exchange(1000, vec![Question::Plain(PartitionRequest::Consume(consume(6, 20)))]);
    world.produce(1, 0, &[""]);
    world.sleep(100);
    let leader = &mut world.hosts.get_mut(&id(1)).unwrap().replicas;
    let (_, reply) = leader.poll_exchange_reply(|_, _| false).unwrap();
    assert_eq!(reply.answers, [(0, Err(PartitionRequestError::Busy))]);
}

#[test]
fn idle_sessions_make_room_for_new_ones() {
    let mut world = World::new(1, Settings { waiting_max: 2, ..Settings::default() });
    let leader = &mut world.hosts.get_mut(&id(1)).unwrap().replicas;
    leader.note_cluster(Some(ClusterId::new(1)));
    for session in 0..10 {
        let exchange = Exchange { session, bytes: 1, wait: Duration::ZERO, questions: Vec::new() };
        assert!(leader.handle_exchange(world.now, RequestId::new(session), exchange, |_| Ok(())));
        leader.settle(world.now);
    }
}

#[test]
fn pipelined_batch_needs_the_one_before_it() {
    let mut world = World::with_batches();
    let first = produce(&["c"], Some((1, 0)));
    let second = Question::After(first.stamp.unwrap(), produce(&["d"], Some((2, 0))));
    world.exchange(1000, vec![second.clone(), Question::Plain(PartitionRequest::Produce(first)), second]);
    world.run();
    assert_eq!(world.exchanged()[0][0], (0, Err(PartitionRequestError::NotAvailable)));
    assert_eq!(world.values(1, 0, 6), ["c", "d"]);
}

#[test]
fn deletion_keeps_the_batch_of_its_offset_and_waits_for_the_followers() {
    let mut world = World::with_batches();
    world.exchange(1000, vec![Question::Delete(Offset::new(3))]);
    world.drain(id(1));
    assert!(world.exchanged().is_empty());
    world.run();
    let replies = world.exchanged();
    assert_matches!(&replies[0][..], [(0, Ok(Answer::Offsets { start, .. }))] if start.value() == 2,
        "{replies:?}");
    assert!(world.hosts.values().all(|host| host.replicas.iter().all(|(_, it)| it.log().start.value() == 2)));
}

#[test]
fn queued_read_expires_after_its_mailbox_is_dropped() {
    let mut world = World::with_batches();
    world.exchange(1, vec![Question::Plain(PartitionRequest::Consume(consume(0, 10))); 2]);
    world.run();
    let leader = &mut world.hosts.get_mut(&id(1)).unwrap().replicas;
    leader.handle_timeout(world.now + Duration::from_secs(30));
    assert_eq!((leader.mailboxes.deadline(), leader.mailboxes.unanswered_count()), (None, 1));
    leader.handle_timeout(world.now + Duration::from_secs(60));
    assert_eq!((leader.consumer_deadlines.len(), leader.mailboxes.unanswered_count()), (0, 0));
}
