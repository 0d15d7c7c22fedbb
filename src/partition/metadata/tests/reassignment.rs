//! Partitions that move: the phases, a change of mind, and the copies that must not get fewer.

use super::*;

#[test]
fn a_partition_moves_in_three_phases() {
    let mut world = World::new(6);
    world.reassign(&[4, 5, 6]).unwrap();
    assert_eq!(values(&world.partition().replicas), [4, 5, 6, 1, 2, 3]);
    assert_eq!(world.partition().adding().map(NodeId::value).collect::<Vec<_>>(), [4, 5, 6]);
    assert_eq!(world.looks(), (Some(1), vec![1, 2, 3], vec![]));
    world.alter(&[1, 2, 3, 4, 5]).unwrap();
    assert!(world.partition().reassignment.is_some());
    let before = world.partition().leader_epoch;
    world.alter(&[1, 4, 5, 6]).unwrap();
    assert_eq!(world.looks(), (Some(4), vec![4, 5, 6], vec![]));
    assert_eq!(values(&world.partition().replicas), [4, 5, 6]);
    assert_eq!(world.partition().leader_epoch, before.next());
    assert_eq!(world.metadata.partitions_of(id(1)).count(), 0);
    assert_eq!(world.metadata.partitions_of(id(6)).count(), 1);
}

#[test]
fn reassignment_survives_leader_failure_and_can_be_canceled() {
    let mut world = World::new(6);
    world.reassign(&[4, 5, 6]).unwrap();
    world.alter(&[1, 2, 3, 4]).unwrap();
    world.fence(1).unwrap();
    assert_eq!(world.looks().0, Some(4), "the first of the target that is in sync");
    let cancel = |world: &World| Command::CancelReassignment {
        partition: world.place(),
        epoch: world.partition().epoch,
    };
    let command = cancel(&world);
    assert_eq!(world.run(command), Ok(Outcome::Changed));
    assert_eq!(world.looks(), (Some(2), vec![2, 3], vec![]));
    assert_eq!(values(&world.partition().replicas), [1, 2, 3]);
    // With only new ones in sync it cannot be.
    world.unfence(1).unwrap();
    world.reassign(&[4, 5, 6]).unwrap();
    world.alter(&[2, 4, 5]).unwrap();
    world.elect(Election::Designated(id(4))).unwrap();
    world.alter(&[4, 5]).unwrap();
    let command = cancel(&world);
    assert_eq!(world.run(command), Err(Refusal::NoneInSync));
}

#[test]
fn new_target_replaces_reassignment_and_reordering_moves_nothing() {
    let mut world = World::new(6);
    world.reassign(&[4, 2, 3]).unwrap();
    world.reassign(&[5, 2, 3]).unwrap();
    assert_eq!(values(&world.partition().replicas), [5, 2, 3, 1]);
    world.reassign(&[3, 1, 2]).unwrap();
    assert_eq!(values(&world.partition().replicas), [3, 1, 2]);
    assert_eq!(world.partition().reassignment, None);
    assert_eq!(world.elect(Election::Preferred), Ok(Outcome::Changed));
    assert_eq!((world.looks().0, world.elect(Election::Preferred)), (Some(3), Ok(Outcome::Same)));
    // Fewer replicas copy nothing: it is done at once.
    world.reassign(&[3, 1]).unwrap();
    assert_eq!(world.looks(), (Some(3), vec![1, 3], vec![]));
    assert_eq!(world.reassign(&[3, 1]), Ok(Outcome::Same));
}

/// What was acknowledged while 1 and 4 were in sync is on their disks and on no others.
#[test]
fn canceling_or_replacing_reassignment_keeps_min_isr_complete_copies() {
    let under_way = || {
        let mut world = World::new(5);
        world.reassign(&[4, 5, 2]).unwrap();
        world.alter(&[1, 4]).unwrap();
        assert_eq!(world.looks(), (Some(1), vec![1, 4], vec![]), "enough: it commits, on 1 and 4");
        world
    };
    let cancel = |world: &World| {
        let partition = world.place();
        let epoch = world.partition().epoch;
        Command::CancelReassignment { partition, epoch }
    };
    let mut world = under_way();
    let command = cancel(&world);
    assert_eq!(world.run(command), Err(Refusal::NoneInSync));
    assert_eq!(world.reassign(&[2, 3, 5]), Err(Refusal::NoneInSync));
    // A target that keeps both copies may replace it, and once an old replica has everything it may end.
    assert_eq!(world.reassign(&[4, 3, 2]), Ok(Outcome::Changed));
    world.alter(&[1, 2, 4]).unwrap();
    let command = cancel(&world);
    assert_eq!(world.run(command), Ok(Outcome::Changed));
    assert_eq!(world.looks(), (Some(1), vec![1, 2], vec![]));
    // When the disk of 4 is lost, 1 has the only copy, and none can be given up by this.
    let mut world = under_way();
    world.fence_for(4, FenceReason::Disk).unwrap();
    let command = cancel(&world);
    assert_eq!(world.run(command), Ok(Outcome::Changed));
}

/// A leader of an earlier version may have put such a command into the log: all nodes must do the same then.
#[test]
fn logged_command_is_applied_even_if_leader_would_reject_it() {
    let mut world = World::new(5);
    world.reassign(&[4, 5, 2]).unwrap();
    world.alter(&[1, 4]).unwrap();
    let partition = world.place();
    let epoch = world.partition().epoch;
    let cancel = Command::CancelReassignment { partition, epoch };
    assert_eq!(world.metadata.judge(&cancel), Err(Refusal::NoneInSync));
    assert_eq!(world.metadata.replay(LogIndex::new(100), &cancel).0, Ok(Outcome::Changed));
    assert_eq!(world.looks(), (Some(1), vec![1], vec![]));
}
