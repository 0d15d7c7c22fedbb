//! Plans: who begins them, how they are executed, and how they end.

use super::*;
use crate::partition::metadata::PlanPart;
use crate::partition::planner::Change;

fn submit(world: &mut World, changes: Vec<Change>) {
    let part = PlanPart::First { last: world.metadata.last_plan() };
    world.execute(Command::SubmitPlan { part, changes, is_last: true }).unwrap();
}

fn rebalance(world: &World) -> Vec<Change> {
    let nodes = planning::nodes(&world.metadata, |_| false);
    planning::rebalance(&world.metadata, &nodes).unwrap().changes
}

fn drain(world: &mut World, number: u64, is_draining: bool) {
    let node = id(number);
    let seen = world.metadata.node(id(number)).unwrap().changed;
    world.execute(Command::SetDraining { node, seen, is_draining }).unwrap();
}

#[test]
fn draining_node_loses_all_replicas() {
    let mut world = World::new(5, 20);
    assert!(world.holds(5) > 0);
    drain(&mut world, 5, true);
    world.pass(SECOND * 60);
    assert_eq!((world.holds(5), world.metadata.plan().is_none()), (0, true));
    let replicas: usize = (1..=4).map(|node| world.holds(node)).sum();
    assert_eq!(replicas, 60, "no partition has fewer replicas than before");
    assert!((1..=4).all(|node| world.holds(node) == 15));
}

#[test]
fn drain_ends_although_another_replica_is_down() {
    let mut world = World::new(5, 20);
    world.die(2);
    world.pass(SECOND * 10);
    let has = |partition: &Partition, node| partition.replicas.contains(&id(node));
    let unaffected = world.partitions().iter().filter(|(_, it)| has(it, 2) && !has(it, 5)).count();
    drain(&mut world, 5, true);
    world.pass(SECOND * 40);
    assert!(world.holds(5) > 0, "node 2 may only be restarting");
    world.pass(SECOND * 120);
    assert_eq!((world.holds(5), world.holds(2)), (0, unaffected));
    assert!(world.partitions().iter().all(|(_, partition)| partition.replicas.len() == 3));
}

#[test]
fn drain_ends_although_a_move_in_progress_waits_for_a_node_that_is_down() {
    let mut world = World::new(5, 0);
    let spec = TopicSpec::for_test("moves", 2, 2);
    world.execute(Command::CreateTopic { spec, assignments: vec![vec![id(1), id(4)]] }).unwrap();
    world.die(4);
    world.pass(SECOND * 10);
    let (partition, record) = world.partitions().remove(0);
    let epoch = record.epoch;
    let target = vec![id(4), id(3)];
    world.execute(Command::StartReassignment { partition, epoch, target }).unwrap();
    drain(&mut world, 1, true);
    world.pass(SECOND * 180);
    let (_, record) = world.partitions().remove(0);
    assert_eq!((world.holds(1), record.reassignment, record.in_sync.len()), (0, None, 2));
}

#[test]
fn no_replica_moves_without_target_node() {
    let mut world = World::new(3, 4);
    drain(&mut world, 3, true);
    world.pass(SECOND * 60);
    assert_eq!((world.holds(3), world.metadata.last_plan()), (4, None));
}

#[test]
fn replicas_of_long_fenced_node_are_reassigned() {
    let mut world = World::new(5, 20);
    world.die(5);
    world.pass(Duration::from_secs(14 * 60));
    assert!(world.holds(5) > 0, "it is expected back");
    world.pass(Duration::from_secs(3 * 60));
    assert_eq!(world.holds(5), 0);
    assert!(world.partitions().iter().all(|(_, partition)| partition.in_sync.len() == 3));
}

/// Scenario 33, smaller: one node more than 40.
#[test]
fn new_node_gets_its_share_and_no_partition_moves_twice() {
    let mut world = World::new(40, 400);
    world.arrive(41);
    world.pass(SECOND * 2);
    let changes = rebalance(&world);
    assert!((29..=30).contains(&changes.iter().filter(|change| change.to.contains(&id(41))).count()));
    submit(&mut world, changes);
    world.copies = false;
    let limits = Settings::default().limits;
    for _ in 0..300 {
        world.pass(SECOND);
        let adding = world.partitions().into_iter().filter(|(_, partition)| partition.adding().count() > 0);
        let copied = u32::try_from(adding.count()).unwrap();
        assert!(copied <= limits.per_node, "{copied} are copied to one node at a time");
        world.copy();
    }
    assert_eq!(world.metadata.plan(), None, "the plan is done");
    assert!((29..=30).contains(&world.holds(41)));
    let start = |(_, command): &(Instant, Command)| {
        let Command::StartReassignment { partition, .. } = command else { return None };
        Some(*partition)
    };
    let mut moved: Vec<PartitionId> = world.log.iter().filter_map(start).collect();
    let all = moved.len();
    moved.sort();
    moved.dedup();
    assert_eq!(moved.len(), all, "no partition moves twice");
    assert_eq!(rebalance(&world), [], "and nothing is left to be moved");
}

/// Scenario 34.
#[test]
fn canceled_plan_is_rolled_back() {
    let mut world = World::new(5, 20);
    let before = sets(&world);
    world.copies = false;
    drain(&mut world, 5, true);
    world.pass(SECOND * 3);
    let is_moving =
        |world: &World| world.partitions().iter().any(|(_, partition)| partition.reassignment.is_some());
    assert!(is_moving(&world));
    drain(&mut world, 5, false);
    let plan = world.metadata.plan().unwrap().id;
    world.execute(Command::CancelPlan { plan }).unwrap();
    world.pass(SECOND * 10);
    assert_eq!((is_moving(&world), world.metadata.plan()), (false, None));
    assert_eq!(before, sets(&world));
}

fn sets(world: &World) -> Vec<BTreeSet<NodeId>> {
    let replicas = |(_, partition): (PartitionId, Partition)| partition.replicas.into_iter().collect();
    world.partitions().into_iter().map(replicas).collect()
}

/// Scenario 19.
#[test]
fn plan_blocked_by_unavailable_node_ends_without_loss() {
    let mut world = World::new(5, 20);
    world.copies = false;
    drain(&mut world, 5, true);
    world.pass(SECOND * 3);
    let target = world.partitions().iter().find_map(|(_, partition)| partition.adding().next()).unwrap();
    let plan = world.metadata.plan().unwrap().id;
    world.die(target.value());
    world.pass(SECOND * 10);
    world.copies = true;
    world.pass(SECOND * 45);
    assert_eq!(world.metadata.plan().map(|plan| plan.id), Some(plan), "it may come back");
    world.pass(SECOND * 25);
    assert_ne!(world.metadata.plan().map(|plan| plan.id), Some(plan));
    assert!(world.partitions().iter().all(|(_, partition)| partition.leader.is_some()));
}

/// Scenario 37.
#[test]
fn plan_skips_concurrently_reassigned_partition_and_finishes() {
    let mut world = World::new(5, 6);
    let stay: Vec<NodeId> = world.partitions()[0].1.replicas.clone();
    let gone = stay[0];
    let to: Vec<NodeId> = (1..=5).map(id).filter(|node| *node != gone).take(3).collect();
    let changes: Vec<Change> = world
        .partitions()
        .into_iter()
        .take(1)
        .map(|(partition, _)| Change { partition, from: vec![id(77), id(78), id(79)], to: to.clone() })
        .collect();
    submit(&mut world, changes);
    world.pass(SECOND * 5);
    assert_eq!(world.metadata.plan(), None);
    assert_eq!(world.partitions()[0].1.replicas, stay);
}

#[test]
fn rejected_change_is_not_retried_forever() {
    let mut world = World::new(5, 6);
    let (partition, record) = world.partitions()[0].clone();
    // Fewer replicas than have to be in sync.
    let to = vec![record.replicas[0]];
    submit(&mut world, vec![Change { partition, from: record.replicas.clone(), to }]);
    world.pass(SECOND * 10);
    assert_eq!(world.metadata.plan(), None);
    assert_eq!(world.count(|command| matches!(command, Command::StartReassignment { .. })), 1);
}

#[test]
fn large_plan_is_submitted_in_parts_and_canceled_if_left_incomplete() {
    let mut world = World::new(4, 5000);
    drain(&mut world, 4, true);
    let mut parts = 0;
    while !world.metadata.plan().is_some_and(|plan| plan.is_complete) {
        parts += 1;
        assert!(parts < 10, "it is not whole after ten reviews");
        world.now = world.now + TICK;
        world.hear_all();
        for command in world.review() {
            world.execute(command).unwrap();
            if parts == 1 {
                // The leader that planned it leads no longer.
                world.controller = Controller::start(Settings::default(), world.now);
            }
        }
    }
    let begun =
        world.count(|command| matches!(command, Command::SubmitPlan { part: PlanPart::First { .. }, .. }));
    assert_eq!(begun, 1);
}

/// Fences nodes 1 to 3 for disk failures, and restarts them.
fn lose_three_disks(world: &mut World) {
    for node in 1..=3 {
        let record = world.metadata.node(id(node)).unwrap();
        let epoch = record.epoch;
        let seen = record.changed;
        let reason = FenceReason::Disk;
        world.execute(Command::FenceNode { node: id(node), epoch, seen, reason }).unwrap();
        world.restart(node);
    }
    world.pass(SECOND * 10);
}

/// Seed 2744 of the pure world.
#[test]
fn partition_with_all_replicas_lost_does_not_block_other_moves() {
    let mut world = World::new(6, 20);
    let spec = TopicSpec::for_test("lost", 3, 2);
    world.execute(Command::CreateTopic { spec, assignments: vec![vec![id(1), id(2), id(3)]] }).unwrap();
    lose_three_disks(&mut world);
    assert_eq!(world.active().len(), 6);
    assert!(world.metadata.leaderless().next().is_some(), "no complete replica is left");
    drain(&mut world, 6, true);
    world.pass(SECOND * 60);
    assert_eq!((world.holds(6), world.metadata.plan()), (0, None));
}

/// Seed 2744 of the pure world, too.
#[test]
fn uncopyable_partition_does_not_consume_move_limit() {
    let mut world = World::new(6, 20);
    let limits = steps::Limits { per_node: 1, total: 1 };
    world.controller = Controller::start(Settings { limits, ..Settings::default() }, world.now);
    lose_three_disks(&mut world);
    let lost: Vec<PartitionId> = world.metadata.leaderless().collect();
    assert!(!lost.is_empty());
    let mut changes = Vec::new();
    for (partition, record) in world.partitions() {
        let other = (1..=6).map(id).find(|node| !record.replicas.contains(node)).unwrap();
        let to = vec![record.replicas[0], record.replicas[1], other];
        changes.push(Change { partition, from: record.replicas, to });
    }
    submit(&mut world, changes);
    world.pass(SECOND * 60);
    assert_eq!(world.metadata.plan(), None, "what could be moved was");
}

/// Seed 341 of the pure world: what was copied is needed, so the move cannot be taken back.
#[test]
fn move_waiting_for_evacuated_node_is_redirected() {
    let mut world = World::new(6, 0);
    let spec = TopicSpec::for_test("moves", 3, 2);
    world.execute(Command::CreateTopic { spec, assignments: vec![vec![id(1), id(2), id(3)]] }).unwrap();
    let (partition, record) = world.partitions().remove(0);
    let epoch = record.epoch;
    let target = vec![id(1), id(4), id(5)];
    world.execute(Command::StartReassignment { partition, epoch, target }).unwrap();
    world.copies = false;
    world.die(5);
    world.pass(SECOND * 10);
    world.copies = true;
    world.pass(SECOND);
    world.die(2);
    world.die(3);
    world.pass(SECOND * 30);
    let (_, record) = world.partitions().remove(0);
    assert_eq!(record.in_sync.iter().collect::<BTreeSet<_>>(), BTreeSet::from([&id(1), &id(4)]));
    let cancel = Command::CancelReassignment { partition, epoch: record.epoch };
    assert_eq!(world.execute(cancel), Err(Refusal::NoneInSync));
    world.pass(Duration::from_secs(17 * 60));
    let (_, record) = world.partitions().remove(0);
    assert_eq!((record.reassignment, record.in_sync.len(), world.metadata.plan()), (None, 3, None));
    assert_eq!(record.replicas.into_iter().collect::<BTreeSet<_>>(), BTreeSet::from([id(1), id(4), id(6)]));
}

#[test]
fn slow_copy_of_an_at_risk_partition_is_not_started_again() {
    let mut world = World::new(5, 0);
    let spec = TopicSpec::for_test("moves", 3, 2);
    let assignments = [3, 4].map(|third| vec![id(1), id(2), id(third)]).to_vec();
    world.execute(Command::CreateTopic { spec, assignments }).unwrap();
    world.die(3);
    world.pass(SECOND * 10);
    world.copies = false;
    let moved = |(partition, record): (_, Partition)| Change {
        partition,
        from: record.replicas,
        to: vec![id(1), id(2), id(5)],
    };
    let changes = world.partitions().into_iter().map(moved).collect();
    submit(&mut world, changes);
    world.pass(SECOND * 200);
    world.copies = true;
    world.pass(SECOND * 10);
    assert_eq!(world.count(|command| matches!(command, Command::CancelPlan { .. })), 0);
    assert_eq!((world.holds(5), world.metadata.plan()), (2, None));
}

#[test]
fn rejected_reassignment_of_an_operator_does_not_stop_a_drain() {
    let mut world = World::new(5, 10);
    drain(&mut world, 5, true);
    world.pass(TICK);
    let plan = world.metadata.plan().expect("the drain has begun").id;
    for (partition, record) in world.partitions() {
        let twice = Command::StartReassignment { partition, epoch: record.epoch, target: vec![id(1), id(1)] };
        assert!(world.execute(twice).is_err());
    }
    world.pass(SECOND * 120);
    assert_eq!(world.holds(5), 0);
    assert_eq!(world.metadata.last_plan(), Some(plan), "the first plan moves all replicas");
}

/// Seed 289 of the pure world: a survivor's partitions have one replica, and writes ask for two.
#[test]
fn plan_never_leaves_fewer_replicas_than_min_isr() {
    let mut world = World::new(3, 4);
    world.metadata.keep_only_survivor(world.index, id(1), &"node1:9093".parse().unwrap());
    world.die(3);
    world.pass(SECOND * 10);
    assert_eq!(world.active(), BTreeSet::from([1, 2]));
    drain(&mut world, 1, true);
    world.pass(SECOND * 60);
    assert_eq!((world.holds(1), world.metadata.last_plan()), (4, None));
}

#[test]
fn a_plan_is_carried_out_part_by_part() {
    let mut world = World::new(5, 4200);
    let mut changes = Vec::new();
    let mut moved = Vec::new();
    for (partition, record) in world.partitions() {
        let mut to = record.replicas.clone();
        if partition.number >= 4190 {
            to[2] = (1..=5).map(id).find(|node| !record.replicas.contains(node)).unwrap();
            moved.push((partition, to.clone()));
        }
        changes.push(Change { partition, from: record.replicas, to });
    }
    submit(&mut world, changes);
    world.pass(SECOND * 20);
    assert_eq!(world.metadata.plan(), None);
    for (partition, to) in moved {
        assert_eq!(world.metadata.partition(partition).unwrap().replicas, to);
    }
}

/// What is planned somewhere else comes back when the cluster has gone on.
#[test]
fn plan_computed_by_driver_runs_only_if_still_needed() {
    let mut world = World::new(5, 20);
    world.controller.delegate_repair_searches();
    drain(&mut world, 5, true);
    world.pass(SECOND * 30);
    assert_eq!(world.metadata.last_plan(), None, "no search has run");
    let search = world.controller.take_repair_search(&world.metadata).unwrap();
    assert!(world.controller.take_repair_search(&world.metadata).is_none(), "one is under way");
    drain(&mut world, 5, false);
    drain(&mut world, 4, true);
    world.controller.handle_repairs(search.run());
    world.pass(SECOND);
    assert_eq!(world.metadata.last_plan(), None, "another node is to be relieved now");
    let search = world.controller.take_repair_search(&world.metadata).unwrap();
    world.controller.handle_repairs(search.run());
    world.pass(SECOND * 60);
    assert_eq!((world.holds(4), world.metadata.plan()), (0, None));
    assert_eq!(world.holds(5), 15);
}

#[test]
fn rejected_change_of_an_earlier_plan_does_not_stop_a_drain() {
    let mut world = World::new(5, 6);
    let (partition, record) = world.partitions()[0].clone();
    let node = record.replicas[0];
    submit(&mut world, vec![Change { partition, from: record.replicas, to: vec![node] }]);
    world.pass(SECOND * 10);
    drain(&mut world, node.value(), true);
    world.pass(SECOND * 120);
    assert_eq!(world.holds(node.value()), 0);
}

#[test]
fn reassignment_completes_after_its_only_target_is_elected() {
    assert_completes_after_election(false);
}

#[test]
fn reassignment_to_a_draining_node_completes_after_its_election() {
    assert_completes_after_election(true);
}

fn assert_completes_after_election(is_draining: bool) {
    let mut world = World::new(3, 0);
    let spec = TopicSpec::for_test("t", 2, 1);
    world.execute(Command::CreateTopic { spec, assignments: vec![vec![id(1), id(2)]] }).unwrap();
    for node in [2, 1] {
        world.die(node);
        world.pass(SECOND * 15);
    }
    let (partition, record) = world.partitions()[0].clone();
    world
        .execute(Command::StartReassignment { partition, epoch: record.epoch, target: vec![id(1)] })
        .unwrap();
    let seen = world.metadata.node(id(1)).unwrap().changed;
    world.execute(Command::SetDraining { node: id(1), seen, is_draining }).unwrap();
    world.restart(1);
    world.pass(SECOND * 30);
    assert_eq!(world.holds(2), 0);
}

#[test]
fn completion_is_not_proposed_for_a_target_below_min_isr() {
    let mut world = World::new(3, 0);
    let spec = TopicSpec::for_test("t", 2, 1);
    world.execute(Command::CreateTopic { spec, assignments: vec![vec![id(1), id(2)]] }).unwrap();
    for node in [2, 1] {
        world.die(node);
        world.pass(SECOND * 15);
    }
    let (partition, record) = world.partitions().remove(0);
    world
        .execute(Command::StartReassignment { partition, epoch: record.epoch, target: vec![id(1)] })
        .unwrap();
    let topic = partition.topic;
    let version = world.metadata.topic(partition.topic).unwrap().version;
    let raise =
        Command::ConfigureTopic { topic, version, min_in_sync: Some(2), recovery: None, retention: None };
    world.execute(raise).unwrap();
    world.restart(1);
    world.pass(SECOND * 30);
    assert_eq!((world.leads(1), world.holds(2)), (1, 1));
    assert_eq!(world.count(|command| matches!(command, Command::StartReassignment { .. })), 1);
}

#[test]
fn rejected_redirection_is_not_retried() {
    let mut world = World::new(6, 0);
    world.copies = false;
    let spec = TopicSpec::for_test("moves", 2, 2);
    world.execute(Command::CreateTopic { spec, assignments: vec![vec![id(1), id(2)]] }).unwrap();
    let (partition, record) = world.partitions().remove(0);
    let from = vec![id(2), id(3)];
    world
        .execute(Command::StartReassignment { partition, epoch: record.epoch, target: from.clone() })
        .unwrap();
    world.die(2);
    world.pass(SECOND * 10);
    world.log.clear();
    // The target is below the minimum ISR size.
    submit(&mut world, vec![Change { partition, from, to: vec![id(1)] }]);
    world.pass(SECOND * 90);
    assert_eq!(world.count(|command| matches!(command, Command::StartReassignment { .. })), 1);
    assert_eq!(world.metadata.plan(), None);
}
