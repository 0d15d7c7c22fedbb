//! Partitions are kept as their topics ask, without a command.

use super::*;
use crate::partition::metadata::{FactorChange, PlanPart};
use crate::partition::planner::Change;
use crate::partition::spread::Racks;

/// Returns a cluster whose node 1 has survived with all partitions. Nodes 2 to 4 are about to register.
fn survivor(partitions: u32) -> World {
    let mut world = World::new(3, partitions);
    world.metadata.keep_only_survivor(world.index, id(1), &"node1:9093".parse().unwrap());
    world.controller.enable_disk_queries();
    world.arrive(4);
    world
}

/// Returns a cluster at the latest feature level, with a node in each of these racks, and no topic.
fn in_racks(racks: &str) -> World {
    let mut world = World::new(0, 0);
    for (node, rack) in (1..).zip(racks.chars()) {
        world.arrive(node);
        world.process(node).rack = Some(rack.to_string());
    }
    world.controller.enable_disk_queries();
    world.pass(SECOND * 2);
    world.execute(Command::SetFeatureLevel { from: 1, to: FEATURE_LEVEL }).unwrap();
    world
}

fn set_factor(world: &mut World, replicas: u16) {
    let (topic, record) = world.metadata.topic_named("t").unwrap();
    world.metadata.apply_factor_change(FactorChange { topic, version: record.version, replicas });
    world.controller.restart_repair_search(world.now);
}

fn drain(world: &mut World, node: u64) {
    let seen = world.metadata.node(id(node)).unwrap().changed;
    world.execute(Command::SetDraining { node: id(node), seen, is_draining: true }).unwrap();
}

fn additions(world: &World) -> usize {
    world.partitions().iter().map(|(_, partition)| partition.adding().count()).sum()
}

fn starts(world: &World) -> usize {
    world.count(|command| matches!(command, Command::StartReassignment { .. }))
}

fn crowded(world: &World) -> usize {
    let racks = Racks::of(&world.metadata);
    world
        .metadata
        .all_partitions()
        .filter(|(_, partition)| racks.find_crowded_rack(&partition.replicas).is_some())
        .count()
}

fn progress(world: &World) -> Vec<MoveProgress> {
    world.controller.list_moves(&world.metadata).moves.iter().map(|listed| listed.progress).collect()
}

#[test]
fn missing_replicas_are_added_without_a_plan_and_none_is_removed() {
    let mut world = survivor(12);
    world.pass(SECOND * 60);
    assert!(world.partitions().iter().all(|(_, partition)| partition.in_sync.len() == 3));
    assert_eq!([1, 2, 3, 4].map(|node| world.holds(node)), [12, 8, 8, 8]);
    assert_eq!(world.metadata.last_plan(), None);
}

#[test]
fn additions_keep_to_the_limits_and_leave_a_node_that_fails() {
    let mut world = survivor(40);
    world.copies = false;
    world.pass(SECOND * 30);
    let per_node = to_usize(world.controller.settings.limits.per_node);
    assert!((1..=per_node + 1).contains(&additions(&world)), "{}", additions(&world));
    world.die(2);
    world.pass(SECOND * 10);
    world.copies = true;
    world.pass(SECOND * 300);
    assert_eq!([1, 2, 3, 4].map(|node| world.holds(node)), [40, 0, 40, 40]);
}

#[test]
fn nothing_is_added_if_replacement_is_switched_off() {
    let mut world = survivor(4);
    world.controller.settings.replace_after = Duration::ZERO;
    world.pass(SECOND * 120);
    assert_eq!([1, 2, 3, 4].map(|node| world.holds(node)), [4, 0, 0, 0]);
}

#[test]
fn damaged_partitions_give_way_to_the_others_until_they_are_repaired() {
    let mut world = survivor(6);
    world.copies = false;
    world.pass(SECOND * 30);
    world.damaged = world.metadata.reassigning().map(|(id, _)| id).collect();
    assert!(!world.damaged.is_empty());
    world.pass(SECOND * 7);
    world.copies = true;
    world.pass(SECOND * 30);
    for (id, partition) in world.partitions() {
        assert_eq!(partition.replicas.len(), if world.damaged.contains(&id) { 1 } else { 3 });
    }
    assert_eq!(progress(&world), vec![MoveProgress::Blocked(MoveObstacle::Damaged); world.damaged.len()]);
    world.damaged.clear();
    world.pass(SECOND * 30);
    assert_eq!((1..=4).map(|node| world.holds(node)).sum::<usize>(), 18);
}

#[test]
fn small_disk_gets_only_the_partitions_that_fit_and_holds_up_no_others() {
    let mut world = survivor(12);
    world.process(2).capacity = 5 * SIZE;
    world.process(3).speaks = false;
    world.process(4).speaks = false;
    world.pass(SECOND * 60);
    assert_eq!(world.holds(2), 4, "a tenth of its disk stays free");
    assert_eq!(progress(&world), [MoveProgress::Blocked(MoveObstacle::NoRoom(id(2))); 8]);
    world.process(3).speaks = true;
    world.process(4).speaks = true;
    world.pass(SECOND * 60);
    assert_eq!([1, 2, 3, 4].map(|node| world.holds(node)), [12, 4, 10, 10]);
}

#[test]
fn copy_is_canceled_when_its_target_fills_up() {
    let mut world = in_racks("abcd");
    world.create("t", 1);
    let target = (1..=4).find(|node| world.holds(*node) == 0).unwrap();
    world.copies = false;
    set_factor(&mut world, 4);
    world.pass(SECOND * 5);
    assert_eq!(progress(&world), [MoveProgress::Copying { copied_bytes: 0, total_bytes: SIZE }]);
    world.process(target).capacity = SIZE / 2;
    world.pass(SECOND * 3);
    assert_eq!(world.holds(target), 0);
    world.pass(SECOND * 200);
    assert_eq!(starts(&world), 1);
}

#[test]
fn canceled_copy_starts_again_as_soon_as_its_target_has_room() {
    let mut world = in_racks("abcd");
    world.create("t", 1);
    let target = (1..=4).find(|node| world.holds(*node) == 0).unwrap();
    world.copies = false;
    set_factor(&mut world, 4);
    world.pass(SECOND * 5);
    let capacity = core::mem::replace(&mut world.process(target).capacity, SIZE / 2);
    world.pass(SECOND * 15);
    assert_eq!(progress(&world), [MoveProgress::Blocked(MoveObstacle::NoRoom(id(target)))]);
    world.process(target).capacity = capacity;
    world.pass(SECOND * 15);
    assert_eq!(starts(&world), 2);
}

#[test]
fn node_that_every_copy_fills_gets_only_two_attempts() {
    let mut world = in_racks("abcd");
    world.create("t", 1);
    let target = (1..=4).find(|node| world.holds(*node) == 0).unwrap();
    world.copies = false;
    set_factor(&mut world, 4);
    let capacity = world.process(target).capacity;
    for _ in 0..50 {
        let is_copying = world.holds(target) > 0;
        world.process(target).capacity = if is_copying { 0 } else { capacity };
        world.pass(SECOND);
    }
    assert_eq!(starts(&world), 2);
    assert_eq!(progress(&world), [MoveProgress::Blocked(MoveObstacle::CopyFailed(id(target)))]);
}

#[test]
fn second_attempt_counts_although_it_outlasts_the_pause() {
    let mut world = in_racks("abcd");
    world.create("t", 1);
    let target = (1..=4).find(|node| world.holds(*node) == 0).unwrap();
    world.copies = false;
    set_factor(&mut world, 4);
    let capacity = world.process(target).capacity;
    for fills_after in [5, 62] {
        world.pass(SECOND * fills_after);
        assert_eq!(additions(&world), 1);
        world.process(target).capacity = 0;
        world.pass(SECOND * 3);
        assert_eq!(additions(&world), 0);
        world.process(target).capacity = capacity;
    }
    world.pass(SECOND * 30);
    assert_eq!(starts(&world), 2);
}

#[test]
fn pause_of_the_controller_does_not_use_up_the_patience_of_a_plan() {
    let mut world = in_racks("abcd");
    world.create("t", 1);
    let target = (1..=4).find(|node| world.holds(*node) == 0).unwrap();
    world.process(target).capacity = SIZE / 2;
    let (partition, record) = world.partitions().remove(0);
    let to = vec![record.replicas[0], record.replicas[1], id(target)];
    let changes = vec![Change { partition, from: record.replicas, to }];
    world
        .execute(Command::SubmitPlan { part: PlanPart::First { last: None }, changes, is_last: true })
        .unwrap();
    world.pass(SECOND * 10);
    world.now = world.now + SECOND * 60;
    world.pass(SECOND * 30);
    assert!(world.metadata.plan().is_some());
    world.pass(SECOND * 40);
    assert!(world.metadata.plan().is_none());
}

#[test]
fn copy_is_not_canceled_for_a_stall_while_the_metadata_lags() {
    let mut world = in_racks("abcd");
    world.create("t", 1);
    world.copies = false;
    set_factor(&mut world, 4);
    world.pass(SECOND * 5);
    let index = LogIndex::new;
    world.controller.record_apply_lag(world.now, index(1), index(2));
    world.pass(SECOND * 70);
    world.controller.record_apply_lag(world.now, index(2), index(3));
    world.pass(SECOND * 2);
    assert_eq!(additions(&world), 1);
    // It still lags, but has all that was committed when the patience ended.
    world.controller.record_apply_lag(world.now, index(3), index(4));
    world.pass(SECOND * 2);
    assert_eq!(additions(&world), 0);
}

#[test]
fn failed_copy_starts_again_as_soon_as_its_target_has_restarted() {
    let mut world = in_racks("abcd");
    world.create("t", 1);
    let target = (1..=4).find(|node| world.holds(*node) == 0).unwrap();
    world.copies = false;
    set_factor(&mut world, 4);
    world.pass(SECOND * 70);
    assert_eq!(progress(&world), [MoveProgress::Blocked(MoveObstacle::CopyFailed(id(target)))]);
    world.die(target);
    world.restart(target);
    world.pass(SECOND * 15);
    assert_eq!(starts(&world), 2);
}

#[test]
fn stalled_copy_is_canceled_and_another_node_gets_the_replica() {
    let mut world = in_racks("abcde");
    world.create("t", 1);
    world.copies = false;
    set_factor(&mut world, 4);
    world.pass(SECOND * 55);
    let first = world.partitions()[0].1.adding().next().unwrap();
    world.pass(SECOND * 20);
    let second = world.partitions()[0].1.adding().next().unwrap();
    assert_ne!(first, second);
}

#[test]
fn replicas_return_to_a_rack_after_its_outage_and_then_rest() {
    let mut world = in_racks("aabbc");
    world.create("t", 6);
    world.die(5);
    world.pass(Duration::from_secs(16 * 60));
    assert_eq!((world.holds(5), crowded(&world)), (0, 0), "no other rack is available");
    world.restart(5);
    world.copies = false;
    world.pass(SECOND * 15);
    let reasons = world.controller.list_moves(&world.metadata).moves.into_iter().map(|listed| listed.reason);
    assert!(reasons.eq([MoveReason::TooFewRacks; 6]));
    world.copies = true;
    world.pass(SECOND * 15);
    assert_eq!((world.holds(5), crowded(&world)), (6, 0));
    let moved = starts(&world);
    world.pass(SECOND * 120);
    assert_eq!(starts(&world), moved);
}

#[test]
fn factor_is_raised_and_lowered_evenly_and_across_racks() {
    let mut world = in_racks("aabbcc");
    world.create("t", 12);
    for factor in [5, 4, 2] {
        set_factor(&mut world, factor);
        world.pass(SECOND * 60);
        assert!(
            world.partitions().iter().all(|(_, partition)| partition.replicas.len() == usize::from(factor))
        );
        assert_eq!(crowded(&world), 0);
        let share = 2 * usize::from(factor);
        assert!((1..=6).all(|node| world.holds(node).abs_diff(share) <= 2), "at factor {factor}");
    }
}

#[test]
fn new_node_gets_nothing_for_the_sake_of_balance() {
    let mut world = World::new(4, 12);
    world.arrive(5);
    world.pass(SECOND * 60);
    assert_eq!(starts(&world), 0);
    let evacuated = world.holds(1);
    let seen = world.metadata.node(id(1)).unwrap().changed;
    world.execute(Command::SetDraining { node: id(1), seen, is_draining: true }).unwrap();
    world.pass(SECOND * 60);
    assert_eq!((world.holds(1), starts(&world)), (0, evacuated));
}

#[test]
fn repairs_and_a_plan_do_not_wait_for_each_other() {
    let mut world = in_racks("abcde");
    world.create("planned", 1);
    world.create("t", 1);
    world.copies = false;
    let (partition, record) = world.partitions().remove(0);
    let mut to = record.replicas.clone();
    to[2] = (1..=5).map(id).find(|node| !record.replicas.contains(node)).unwrap();
    let changes = vec![Change { partition, from: record.replicas, to }];
    world
        .execute(Command::SubmitPlan { part: PlanPart::First { last: None }, changes, is_last: true })
        .unwrap();
    world.pass(SECOND * 3);
    set_factor(&mut world, 4);
    world.pass(SECOND * 3);
    assert_eq!(additions(&world), 2);
}

#[test]
fn topic_is_created_while_a_minority_of_its_nodes_restarts() {
    let mut world = in_racks("abc");
    world.die(3);
    world.pass(SECOND * 10);
    world.create("t", 6);
    assert!(world.partitions().iter().all(|(_, partition)| partition.in_sync == [id(1), id(2)]));
    world.restart(3);
    world.pass(SECOND * 20);
    assert_eq!([1, 2, 3].map(|node| (world.holds(node), world.leads(node))), [(6, 2); 3]);
    world.die(2);
    world.die(3);
    world.pass(SECOND * 20);
    assert!(planning::assign(&world.metadata, "u", (0, 1), 3).is_err());
}

#[test]
fn leaders_of_small_topics_are_spread() {
    for (nodes, partitions) in [(3, 1), (5, 1), (3, 2), (4, 3)] {
        let mut world = World::new(nodes, 0);
        for number in 0..15 {
            world.create(&format!("tenant-{number}"), partitions);
        }
        let share = 15 * to_usize(partitions) / to_usize(nodes);
        assert!(
            (1..=nodes).all(|node| world.leads(node).abs_diff(share) <= 1),
            "{nodes} nodes, {partitions} partitions"
        );
    }
}

#[test]
fn new_partitions_with_more_replicas_than_racks_span_all_racks() {
    let mut world = in_racks("aaabbbc");
    let assignments = planning::assign(&world.metadata, "t", (0, 20), 4).unwrap();
    world.execute(Command::CreateTopic { spec: TopicSpec::for_test("t", 4, 3), assignments }).unwrap();
    assert_eq!(world.holds(7), 20);
    let nodes = planning::nodes(&world.metadata, |_| false);
    let changes = planning::rebalance(&world.metadata, &nodes).unwrap().changes;
    assert!(changes.iter().all(|change| change.to.contains(&id(7))), "a rebalance keeps them there");
}

#[test]
fn plan_ends_when_the_repairs_disagree_with_it() {
    let changes: [fn(&mut World); 3] =
        [|world| world.restart(5), |world| set_factor(world, 2), |world| drain(world, 1)];
    for change in changes {
        let mut world = in_racks("aabbc");
        world.create("t", 200);
        world.die(5);
        while world.holds(5) > 100 {
            world.pass(SECOND);
        }
        assert!(world.metadata.plan().is_some());
        change(&mut world);
        world.pass(SECOND * 400);
        assert_eq!((world.metadata.plan(), progress(&world), crowded(&world)), (None, Vec::new(), 0));
    }
}

#[test]
fn failed_copy_ends_although_its_move_cannot_be_reverted() {
    let mut world = in_racks("abc");
    world.copies = false;
    let spec = TopicSpec::for_test("t", 1, 1);
    world.execute(Command::CreateTopic { spec, assignments: vec![vec![id(1)]] }).unwrap();
    set_factor(&mut world, 3);
    let topic = world.partitions()[0].0.topic;
    let raise =
        Command::ConfigureTopic { topic, version: 2, min_in_sync: Some(2), recovery: None, retention: None };
    world.execute(raise).unwrap();
    world.pass(SECOND * 5);
    let (partition, record) = world.partitions().remove(0);
    let epoch = |node| world.metadata.node(id(node)).unwrap().epoch;
    let alteration = Alteration {
        partition,
        leader: id(1),
        node_epoch: epoch(1),
        leader_epoch: record.leader_epoch,
        epoch: record.epoch,
        in_sync: vec![(id(1), epoch(1)), (id(2), epoch(2))],
        is_recovered: false,
        voids_earlier: false,
    };
    world.execute(Command::AlterPartition(alteration)).unwrap();
    world.process(3).capacity = SIZE / 2;
    world.pass(SECOND * 5);
    assert_eq!(world.partitions()[0].1.replicas, [id(1), id(2)]);
}

#[test]
fn lower_factor_keeps_no_replica_on_a_node_that_has_just_crashed() {
    let mut world = in_racks("abc");
    world.create("t", 6);
    world.die(3);
    set_factor(&mut world, 2);
    world.pass(SECOND * 20);
    assert_eq!([1, 2, 3].map(|node| world.holds(node)), [6, 6, 0]);
}

#[test]
fn replica_that_was_assigned_before_a_drain_is_not_placed_on_that_node() {
    let mut world = in_racks("abcd");
    let create = |metadata: &Metadata| Command::CreateTopic {
        spec: TopicSpec::for_test("t", 3, 2),
        assignments: planning::assign(metadata, "t", (0, 4), 3).unwrap(),
    };
    let outdated = create(&world.metadata);
    drain(&mut world, 1);
    assert_eq!(world.execute(outdated), Err(Refusal::NodeIsNotActive(id(1))));
    world.execute(create(&world.metadata)).unwrap();
    assert_eq!([1, 2, 3, 4].map(|node| world.holds(node)), [0, 4, 4, 4]);
    let (partition, record) = world.partitions().remove(0);
    let target = [1, 2, 3].map(id).to_vec();
    let start = Command::StartReassignment { partition, epoch: record.epoch, target };
    assert_eq!(world.execute(start), Err(Refusal::NodeIsNotActive(id(1))));
}

#[test]
fn plan_keeps_a_partition_whose_repair_waits_for_its_turn() {
    let mut world = in_racks("abcde");
    world.controller.settings.limits.total = 1;
    let assignments = vec![[1, 2, 3].map(id).to_vec(); 2];
    world.execute(Command::CreateTopic { spec: TopicSpec::for_test("t", 3, 2), assignments }).unwrap();
    world.copies = false;
    world.die(5);
    world.pass(SECOND * 10);
    let (partition, record) = world.partitions().remove(1);
    let changes = vec![Change { partition, from: record.replicas, to: [1, 2, 5].map(id).to_vec() }];
    world
        .execute(Command::SubmitPlan { part: PlanPart::First { last: None }, changes, is_last: true })
        .unwrap();
    set_factor(&mut world, 4);
    world.pass(SECOND * 10);
    assert_eq!(world.metadata.partition(partition).unwrap().reassignment, None);
    assert!(world.metadata.plan().is_some());
    world.copies = true;
    world.pass(SECOND * 10);
    assert_eq!(world.metadata.plan(), None);
    assert_eq!(world.holds(4), 2);
}
