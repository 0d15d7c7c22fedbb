//! Missing replicas are added without a plan.

use super::*;

/// Returns a cluster whose node 1 has survived with all partitions. Nodes 2 to 4 have just registered.
fn survivor(partitions: u32) -> World {
    let mut world = World::new(3, partitions);
    world.metadata.keep_only(world.index, id(1), &"node1:9093".parse().unwrap());
    world.arrive(4);
    world.pass(SECOND * 5);
    assert_eq!(world.active().len(), 4);
    world
}

fn additions(world: &World) -> usize {
    world.partitions().iter().map(|(_, partition)| partition.adding().count()).sum()
}

#[test]
fn missing_replicas_are_added_after_a_grace_period_and_none_is_removed() {
    let mut world = survivor(12);
    assert_eq!((additions(&world), world.holds(2)), (0, 0));
    world.pass(SECOND * 120);
    assert!(world.partitions().iter().all(|(_, partition)| partition.in_sync.len() == 3));
    assert_eq!([1, 2, 3, 4].map(|node| world.holds(node)), [12, 8, 8, 8]);
    assert_eq!(world.metadata.last_plan(), None);
}

#[test]
fn additions_keep_to_the_limits_and_leave_a_node_that_fails() {
    let mut world = survivor(40);
    world.copies = false;
    world.pass(SECOND * 60);
    let per_node = to_usize(world.controller.settings.limits.per_node);
    assert!((1..=per_node + 1).contains(&additions(&world)), "{}", additions(&world));
    world.die(2);
    world.pass(SECOND * 30);
    assert_eq!(world.holds(2), 0);
    world.copies = true;
    world.pass(SECOND * 300);
    assert_eq!([1, 3, 4].map(|node| world.holds(node)), [40; 3]);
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
    world.pass(SECOND * 60);
    let moving = world.partitions().into_iter().filter(|(_, partition)| partition.adding().count() > 0);
    let damaged: BTreeSet<PartitionId> = moving.map(|(id, _)| id).collect();
    assert!(!damaged.is_empty());
    world.controller.note_damage(id(1), damaged.clone(), world.now + SECOND * 100);
    world.pass(SECOND);
    world.copies = true;
    world.pass(SECOND * 90);
    for (id, partition) in world.partitions() {
        assert_eq!(partition.replicas.len(), if damaged.contains(&id) { 1 } else { 3 });
    }
    world.pass(SECOND * 30);
    assert!(world.metadata.short().is_empty());
}
