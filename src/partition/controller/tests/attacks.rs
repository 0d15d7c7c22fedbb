//! Orders of events that a reader found, and that broke the controller before.

use core::assert_matches;

use super::*;
use crate::partition::metadata::PlanPart;
use crate::partition::planner::Change;
use crate::partition::retention::Retention;

fn drain(world: &mut World, node: u64) {
    let seen = world.metadata.node(id(node)).unwrap().changed;
    world.execute(Command::SetDraining { node: id(node), seen, is_draining: true }).unwrap();
}

/// Each partition's last replica goes somewhere else.
fn moves(world: &World) -> Vec<Change> {
    let change = |(partition, record): (PartitionId, Partition)| {
        let other = (1..=6).map(id).find(|node| !record.replicas.contains(node)).unwrap();
        let to = vec![record.replicas[0], record.replicas[1], other];
        Change { partition, from: record.replicas, to }
    };
    world.partitions().into_iter().map(change).collect()
}

fn submit(world: &mut World, changes: &[Change]) -> Outcome {
    let part = PlanPart::First { last: world.metadata.last_plan() };
    world.execute(Command::SubmitPlan { part, changes: changes.to_vec(), is_last: false }).unwrap()
}

#[test]
fn incomplete_plan_is_canceled_after_timeout() {
    let mut world = World::new(6, 40);
    let changes = moves(&world);
    let Outcome::Planned(plan) = submit(&mut world, &changes[..20]) else { panic!() };
    world.pass(SECOND * 30);
    let part = PlanPart::Further { plan, from: 20 };
    world.execute(Command::SubmitPlan { part, changes: changes[20..].to_vec(), is_last: true }).unwrap();
    world.pass(SECOND * 120);
    assert_eq!(world.metadata.plan(), None);
    assert_eq!(world.count(|command| matches!(command, Command::StartReassignment { .. })), 40);
    // An upload that stalls is canceled, and its author cannot complete it afterwards.
    let changes = moves(&world);
    let Outcome::Planned(plan) = submit(&mut world, &changes[..20]) else { panic!() };
    world.pass(SECOND * 59);
    assert!(world.metadata.plan().is_some_and(|plan| !plan.is_cancelled));
    world.pass(SECOND * 3);
    assert_eq!(world.metadata.plan(), None);
    let part = PlanPart::Further { plan, from: 20 };
    let late = world.execute(Command::SubmitPlan { part, changes: changes[20..].to_vec(), is_last: true });
    assert_eq!(late, Err(Refusal::PlanUnknown(plan)));
}

#[test]
fn controller_never_appends_to_operator_plan() {
    let mut world = World::new(6, 40);
    let changes = moves(&world)[..3].to_vec();
    drain(&mut world, 6);
    world.now = world.now + SECOND;
    world.hear_all();
    let own = world.review();
    assert!(own.iter().any(|command| matches!(command, Command::SubmitPlan { .. })));
    submit(&mut world, &changes);
    for command in own {
        drop(world.execute(command));
    }
    world.pass(SECOND * 10);
    assert_eq!(world.metadata.plan().map(|plan| plan.changes.len()), Some(3));
    world.pass(SECOND * 120);
    assert_eq!((world.holds(6), world.metadata.plan()), (0, None), "then its own is executed");
}

#[test]
fn a_single_heartbeat_does_not_unfence_a_node() {
    let mut world = World::new(3, 3);
    world.process(3).hint = None;
    world.process(3).speaks = false;
    world.pass(SECOND * 32);
    assert!(!world.active().contains(&3));
    let beat = world.beat(3, 0, 1);
    world.controller.hear(world.now, beat, &world.metadata);
    world.pass(SECOND * 10);
    assert!(!world.active().contains(&3));
}

#[test]
fn paused_controller_does_not_fence_for_missed_heartbeats() {
    for nodes in [1, 3, 20] {
        let mut world = World::new(nodes, 0);
        world.pass(SECOND * 5);
        world.now = world.now + SECOND * 11;
        assert_eq!(world.review(), []);
        world.pass(SECOND * 20);
        assert_eq!(world.count(|command| matches!(command, Command::FenceNode { .. })), 0);
    }
}

#[test]
fn unrepairable_partition_does_not_block_other_moves() {
    for replace_after in [0, 900] {
        let mut world = World::new(4, 0);
        let replace_after = SECOND * replace_after;
        world.controller = Controller::start(Settings { replace_after, ..Settings::default() }, world.now);
        for (name, replicas, min_in_sync, count) in [("all", 4, 3, 1), ("easy", 2, 1, 30)] {
            let assignments = planning::assign(&world.metadata, name, (0, count), replicas).unwrap();
            let name = name.to_owned();
            let recovery = Recovery::Manual;
            let spec = TopicSpec { name, replicas, min_in_sync, recovery, retention: Retention::default() };
            world.execute(Command::CreateTopic { spec, assignments }).unwrap();
        }
        world.pass(SECOND * 20);
        world.die(4);
        world.pass(SECOND * 1000);
        drain(&mut world, 3);
        world.pass(SECOND * 600);
        let easy: usize = world
            .partitions()
            .iter()
            .filter(|(_, partition)| partition.replicas.len() == 2 && partition.replicas.contains(&id(3)))
            .filter(|(_, partition)| !partition.replicas.contains(&id(4)))
            .count();
        assert_eq!(easy, 0, "what could leave node 3 has left it");
        assert_eq!(world.count(|command| matches!(command, Command::CancelPlan { .. })), 0);
    }
}

#[test]
fn no_copy_starts_while_retained_replica_is_down() {
    let mut world = World::new(6, 0);
    let replace_after = Duration::ZERO;
    world.controller = Controller::start(Settings { replace_after, ..Settings::default() }, world.now);
    let spec = TopicSpec::for_test("t", 3, 2);
    let assignments = (0..20).map(|_| vec![id(1), id(2), id(3)]).collect();
    world.execute(Command::CreateTopic { spec, assignments }).unwrap();
    world.pass(SECOND * 10);
    world.die(2);
    world.pass(SECOND * 10);
    drain(&mut world, 3);
    world.pass(SECOND * 3600);
    let count = |world: &World| world.count(|command| matches!(command, Command::CancelReassignment { .. }));
    assert_eq!(count(&world), 0);
    world.restart(2);
    world.pass(SECOND * 300);
    assert_eq!((world.holds(3), world.metadata.plan()), (0, None));
}

#[test]
fn node_fenced_by_operator_stays_fenced_until_restart() {
    let mut world = World::new(3, 3);
    let record = world.metadata.node(id(3)).unwrap();
    let epoch = record.epoch;
    let seen = record.changed;
    let reason = FenceReason::Operator;
    world.execute(Command::FenceNode { node: id(3), epoch, seen, reason }).unwrap();
    world.pass(SECOND * 60);
    assert_eq!((world.verdict(3), world.active().contains(&3)), (Verdict::Barred, false));
    world.restart(3);
    world.pass(SECOND * 6);
    assert!(world.active().contains(&3));
}

#[test]
fn delayed_heartbeat_from_other_disk_is_ignored() {
    let mut world = World::new(3, 3);
    world.die(3);
    world.pass(SECOND * 6);
    let late = world.beat(3, 77, 1);
    world.controller.hear(world.now, late, &world.metadata);
    let observation = |node| NodeObservation {
        is_member: true,
        token: Some(Token::new(0)),
        hint: world.observation()(node).hint,
    };
    let explained = world.controller.explain(world.now, id(3), &world.metadata, &observation);
    assert_eq!(explained.verdict, Verdict::Away);
}

#[test]
fn contradictory_settings_are_rejected() {
    let settings = Settings { fence_delay: SECOND * 60, ..Settings::default() };
    assert_matches!(settings.validate(), Err(SettingsError::TooStrict { .. }));
    let settings = Settings { fence_delay: SECOND, ..Settings::default() };
    assert_matches!(settings.validate(), Err(SettingsError::TooHasty { .. }));
    assert_eq!(Settings::default().validate(), Ok(()));
}

#[test]
fn huge_heartbeat_interval_is_rejected() {
    let settings = Settings { beat_interval: Duration::MAX, ..Settings::default() };
    assert_matches!(settings.validate(), Err(SettingsError::TooHasty { .. }));
}

#[test]
fn late_heartbeat_during_registration_does_not_register_the_older_process() {
    let mut world = World::new(3, 0);
    world.arrive(4);
    let older = world.beat(4, 0, 1);
    let newer = world.beat(4, 0, 2);
    world.controller.hear(world.now, older, &world.metadata);
    world.execute(Command::RegisterNode(newer.registration)).unwrap();
    assert_eq!(world.review(), []);
}

#[test]
fn first_heartbeat_after_registration_is_not_lost() {
    let mut world = World::new(3, 0);
    world.arrive(4);
    world.hear_all();
    let registration = world.beat(4, 0, 1).registration;
    world.execute(Command::RegisterNode(registration)).unwrap();
    world.hear_all();
    assert_matches!(world.review()[..], [Command::UnfenceNode { .. }]);
}
