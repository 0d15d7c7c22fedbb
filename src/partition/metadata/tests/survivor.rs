//! One node is left: what it leads, what it waits for, and that nothing names the others.

use super::*;
use crate::base::id::PeerName;

impl World {
    /// All others are gone for good.
    fn survive(&mut self, survivor: u64) {
        let address: PeerName = format!("node{survivor}:9093").parse().unwrap();
        self.metadata.keep_only_survivor(LogIndex::new(1 << 40), id(survivor), &address);
        assert_eq!(self.metadata.check(), Ok(()));
        let others = |node: &&NodeId| **node != id(survivor);
        for (place, partition) in self.metadata.all_partitions() {
            let sets = [&partition.replicas, &partition.in_sync, &partition.eligible, &partition.doubted];
            assert_eq!(sets.into_iter().flatten().find(others), None, "{place}: {partition:?}");
        }
        assert_eq!(self.metadata.nodes().find(|(node, _)| *node != id(survivor)), None);
        assert_eq!(
            (self.metadata.plan(), self.metadata.leaderless().count()),
            (None, self.metadata.partitions())
        );
    }

    /// It is started, as the first process of a folder that was restored.
    fn start(&mut self, node: u64) {
        let known = self.metadata.node(id(node)).map(|record| record.epoch);
        let index = LogIndex::new(1 << 41);
        let begin = Command::RegisterNode(Registration { known, ..registration(node, 1) });
        let registered = self.metadata.apply(index, &begin).0;
        assert_eq!(registered, Ok(Outcome::Registered(NodeEpoch::new(index.value()))));
        let epoch = self.epoch(node);
        let seen = self.seen(node);
        let unfence = Command::UnfenceNode { node: id(node), epoch, seen, applied: index };
        assert_eq!(self.metadata.apply(index.next(), &unfence).0, Ok(Outcome::Changed));
        assert_eq!(self.metadata.check(), Ok(()));
    }
}

#[test]
fn survivor_leads_its_in_sync_partitions_despite_min_isr() {
    let mut world = World::new(3);
    let before = world.partition().clone();
    world.survive(3);
    world.start(3);
    assert_eq!(world.looks(), (Some(3), vec![3], vec![]));
    let partition = world.partition();
    assert!(!partition.is_recovering && partition.leader_epoch.value() > before.leader_epoch.value() + 1000);
    assert_eq!(partition.min_in_sync(2), 1, "it writes, too");
}

#[test]
fn added_replica_counts_for_min_in_sync_once_it_has_caught_up() {
    let mut world = World::new(3);
    world.survive(3);
    world.start(3);
    world.arrive(4, 1);
    world.arrive(5, 1);
    world.reassign(&[3, 4, 5]).unwrap();
    assert_eq!(world.partition().min_in_sync(2), 1);
    world.alter(&[3, 4]).unwrap();
    assert_eq!(world.partition().min_in_sync(2), 2);
    world.fence(4).unwrap();
    assert_eq!(world.looks(), (Some(3), vec![3], vec![4]));
    assert_eq!(world.partition().min_in_sync(2), 2, "an eligible replica must miss no commit");
}

/// As a follower that said goodbye in order, and whose folder was then backed up.
#[test]
fn survivor_leads_incomplete_replica_in_recovering_state() {
    let mut world = World::new(3);
    let stop = Command::BeginShutdown { node: id(3), epoch: world.epoch(3), seen: world.seen(3) };
    world.run(stop).unwrap();
    assert_eq!(world.partition().holding(id(3)), Holding::Partial);
    world.survive(3);
    world.start(3);
    assert_eq!((world.looks(), world.partition().is_recovering), ((Some(3), vec![3], vec![]), true));
}

#[test]
fn lost_partition_restarts_empty_after_unclean_election() {
    let mut world = World::new(4);
    assert_eq!(world.partition().holding(id(4)), Holding::Nothing);
    world.survive(4);
    world.start(4);
    assert_eq!(world.looks(), (None, vec![], vec![]));
    let partition = world.place();
    let epoch = world.partition().epoch;
    let unclean = Command::ElectLeader { partition, epoch, election: Election::Unclean(id(4)) };
    assert_eq!(world.metadata.apply(LogIndex::new(1 << 42), &unclean).0, Ok(Outcome::Changed));
    assert_eq!(world.looks().0, Some(4));
}

#[test]
fn forced_recovery_clears_plans_reassignments_and_drains() {
    let mut world = World::new(5);
    let drain = Command::SetDraining { node: id(2), seen: world.seen(2), is_draining: true };
    world.run(drain).unwrap();
    let change = Change { partition: world.place(), from: ids(&[1, 2, 3]), to: ids(&[1, 4, 3]) };
    let part = PlanPart::First { last: None };
    world.run(Command::SubmitPlan { part, changes: vec![change], is_last: true }).unwrap();
    world.reassign(&[1, 4, 3]).unwrap();
    world.survive(2);
    world.start(2);
    assert_eq!(
        (world.looks(), world.partition().reassignment.is_some()),
        ((Some(2), vec![2], vec![]), false)
    );
    assert!(world.metadata.node(id(2)).is_some_and(|record| !record.is_draining));
}

#[test]
fn second_forced_recovery_keeps_the_recovering_state() {
    let mut world = World::new(3);
    world.fence(3).unwrap();
    world.survive(3);
    assert_eq!(world.partition().holding(id(3)), Holding::Complete);
    world.survive(3);
    assert!(world.partition().is_recovering);
}
