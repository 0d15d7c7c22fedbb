//! Deletions at a client's request: when they are committed, and what remains of the deleted batches.

use core::assert_matches;

use super::exchange::Question;
use super::*;
use crate::base::features::EXCHANGES;

impl World {
    /// Asks node 1 to delete, and returns its answer if there is one within some seconds.
    fn delete(&mut self, before: u64, seconds: u64) -> Option<Result<Answer, PartitionRequestError>> {
        self.exchange(1000, vec![Question::Delete(Offset::new(before))]);
        self.sleep(seconds * 1000);
        self.exchanged().into_iter().flatten().map(|(_, answer)| answer).next()
    }

    /// Sends the batch of producer 7 to a node, and returns the answer.
    fn retry(&mut self, node: u64) -> Result<Answer, PartitionRequestError> {
        let request_id = self.ask(node, 0, PartitionRequest::Produce(produce(&["once"], Some((7, 0)))));
        self.sleep(1000);
        self.replies[&request_id].clone()
    }

    fn tombstone_logs(&self) -> usize {
        self.hosts
            .values()
            .filter(|host| host.disk.get(self.partition(0).tombstone_log_id()).is_some())
            .count()
    }
}

#[test]
fn deletion_is_on_every_disk_when_it_is_acknowledged() {
    let mut world = World::with_batches();
    world.exchange(1000, vec![Question::Delete(Offset::new(6))]);
    loop {
        let is_busy = NODES.map(|node| world.drain(id(node))).contains(&true);
        if !world.exchanged().is_empty() {
            break;
        }
        assert!(world.deliver() || is_busy, "it is answered");
    }
    assert_eq!(world.starts(), [6; 3]);
}

#[test]
fn deletion_takes_effect_below_min_in_sync_but_is_acknowledged_only_above() {
    let mut world = World::with_batches();
    world.crash(2);
    world.crash(3);
    let short = PartitionRequestError::NotEnoughReplicas { in_sync: 1, min_in_sync: 2 };
    assert_eq!((world.delete(4, 4), world.starts()), (Some(Err(short)), vec![4, 0, 0]));
    world.restart(3);
    assert_matches!(world.delete(4, 2), Some(Ok(Answer::Offsets { .. })));
    assert_eq!(world.starts(), [4, 0, 4]);
}

#[test]
fn restarted_leader_deletes_committed_records_before_it_knows_the_end() {
    let mut world = World::with_batches();
    world.sleep(6000);
    world.crash(2);
    world.crash(3);
    let unacknowledged = Produce { acks: Acks::Leader, ..produce(&["last"], None) };
    world.ask(1, 0, PartitionRequest::Produce(unacknowledged));
    world.sleep(1000);
    world.crash(1);
    world.restart(1);
    world.sleep(2000);
    assert_matches!(world.delete(4, 4), Some(Err(PartitionRequestError::NotEnoughReplicas { .. })));
    assert_eq!(world.starts()[0], 4);
    assert_eq!(world.delete(7, 1), Some(Err(PartitionRequestError::NotAvailable)));
    assert_eq!(world.starts()[0], 4, "the last record may not be committed");
}

#[test]
fn follower_that_never_syncs_a_deletion_leaves_the_isr() {
    let mut world = World::with_batches();
    world.hosts.get_mut(&id(3)).unwrap().is_up = false;
    assert_eq!(world.delete(4, 4), Some(Err(PartitionRequestError::TimedOut)));
    world.sleep(7000);
    assert!(matches!(world.delete(4, 1), Some(Ok(_))) && world.in_sync(0) == 2);
}

#[test]
fn deleted_batch_is_recognized_after_restarts_by_a_replica_that_never_had_it_until_it_expires() {
    let mut world = World::with_batches();
    world.crash(3);
    assert_eq!(world.retry(1), first(6));
    world.produce(1, 0, &["other"]);
    world.sleep(1000);
    assert_matches!(world.delete(8, 1), Some(Ok(_)));
    world.restart(3);
    world.sleep(2000);
    for node in [3, 2, 1] {
        world.crash(node);
        world.restart(node);
        world.sleep(2000);
        if world.metadata.partition(world.partition(0)).unwrap().leader != Some(id(node)) {
            world.elect(0, node);
        }
        assert_eq!(world.retry(node), first(6), "at node {node}");
    }
    world.pass(70);
    assert_eq!(world.tombstone_logs(), 3);
    world.pass(40);
    assert_eq!((world.tombstone_logs(), world.retry(1)), (0, first(8)));
}

#[test]
fn former_leader_that_drops_an_uncommitted_record_keeps_its_tombstones() {
    let mut world = World::with_batches();
    assert_eq!(world.retry(1), first(6));
    assert_matches!(world.delete(7, 1), Some(Ok(_)));
    world.set_followers_up(false);
    world.produce(1, 0, &["uncommitted"]);
    world.run();
    world.crash(1);
    world.set_followers_up(true);
    world.restart(1);
    world.sleep(5000);
    world.elect(0, 1);
    assert_eq!(world.retry(1), first(6));
}

#[test]
fn tombstones_are_removed_with_their_topic() {
    let mut world = World::with_batches();
    assert_eq!(world.retry(1), first(6));
    assert!(matches!(world.delete(7, 1), Some(Ok(_))) && world.tombstone_logs() == 3);
    world.crash(3);
    world.hosts.get_mut(&id(3)).unwrap().replicas.abandon();
    world.order(Command::DeleteTopic { topic: world.topic });
    world.restart(3);
    world.run();
    assert!(world.hosts.values().all(|host| host.disk.iter().count() == 0));
}

/// Otherwise frequent deletions would overtake each of its fetches.
#[test]
fn empty_follower_gets_records_without_a_fetch_at_the_new_start() {
    let mut world = World::new(1, Settings::default());
    for host in world.hosts.values_mut() {
        host.replicas.note_cluster(Some(ClusterId::new(1)));
    }
    world.crash(3);
    for value in ["deleted", "kept"] {
        world.produce(1, 0, &[value]);
        world.sleep(1000);
    }
    assert_matches!(world.delete(1, 1), Some(Ok(_)));
    world.features = EXCHANGES;
    world.restart(3);
    let partition = world.partition(0);
    while world.hosts[&id(3)].replicas.replica(partition).unwrap().log().end < Offset::new(2) {
        let followers = world.hosts[&id(1)].replicas.replica(partition).unwrap().followers();
        assert!(!followers.contains(&(id(3), Offset::new(1))));
        assert!(world.step(), "the follower catches up");
    }
}

#[test]
fn records_follow_a_restart_only_while_the_link_has_fewer_than_two_copies() {
    let mut world = World::with_batches();
    world.features = EXCHANGES;
    world.crash(3);
    world.restart(3);
    world.delete(6, 2);
    world.produce(1, 0, &["kept"]);
    world.run();
    world.hosts.get_mut(&id(3)).unwrap().is_up = false;
    let partition = world.partition(0);
    let session = world.metadata.node(id(3)).unwrap().epoch;
    let has_records = |(_, to, message): &(NodeId, NodeId, Message)| {
        let Message::Fetched(deliveries) = message else { return false };
        *to == id(3) && deliveries.iter().any(|delivery| !delivery.records.is_empty())
    };
    for is_expected in [true, true, false] {
        for leader in [2, 1] {
            world.elect(0, leader);
            world.run();
        }
        let leader_epoch = world.metadata.partition(partition).unwrap().leader_epoch;
        let at = Offset::default();
        let fetch = Fetch { session, leader_epoch, at, last_epoch: None, knows: (at, at) };
        let leader = &mut world.hosts.get_mut(&id(1)).unwrap().replicas;
        leader.handle_message(world.now, id(3), Message::Fetch(vec![(partition, fetch)]));
        world.drain(id(1));
        assert_eq!(world.messages.iter().any(has_records), is_expected, "in epoch {leader_epoch}");
        world.restarts.clear();
    }
}
