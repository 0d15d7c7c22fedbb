//! Fenced, unfenced, relieved: who, when and how often.

use core::assert_matches;

use super::*;

#[test]
fn new_node_is_registered_and_unfenced_immediately() {
    let world = World::new(3, 0);
    assert_eq!(world.count(|command| matches!(command, Command::RegisterNode(_))), 3);
    assert_eq!(world.count(|command| matches!(command, Command::UnfenceNode { .. })), 3);
    assert_eq!(world.verdict(1), Verdict::Well);
    assert_eq!(world.verdict(9), Verdict::Unknown);
}

#[test]
fn dead_silent_node_is_fenced_after_delay_and_partitions_fail_over() {
    let mut world = World::new(4, 12);
    let before = world.leads(4);
    assert!(before > 0);
    world.die(4);
    let died = world.now;
    world.pass(SECOND * 2);
    assert_matches!(world.verdict(4), Verdict::Silent(_));
    world.pass(SECOND * 3);
    let fences = world.fences(4);
    assert_eq!(fences.len(), 1);
    assert_eq!(fences[0].1, FenceReason::Dead);
    assert!(fences[0].0.saturating_since(died) <= SECOND * 4);
    assert_eq!(world.leads(4), 0);
    assert_eq!(world.verdict(4), Verdict::Away);
}

#[test]
fn suspect_or_heartbeating_node_is_not_fenced() {
    let mut world = World::new(3, 3);
    world.process(2).hint = Some((1, Life::Suspect));
    world.process(3).hint = Some((1, Life::Dead));
    world.pass(SECOND * 60);
    assert_eq!(world.active(), BTreeSet::from([1, 2, 3]));
}

#[test]
fn silent_node_is_fenced_even_if_gossip_reports_it_alive() {
    let mut world = World::new(4, 3);
    world.process(4).speaks = false;
    world.pass(SECOND * 8);
    assert_eq!(world.active().len(), 4);
    world.pass(SECOND * 4);
    assert_eq!(world.fences(4).iter().map(|(_, reason)| *reason).collect::<Vec<_>>(), [FenceReason::Silent]);
}

/// Scenario 23.
#[test]
fn flapping_node_causes_few_leader_changes() {
    let mut world = World::new(4, 12);
    // Ten minutes: silent and held dead for five seconds, there for five.
    for _ in 0..60 {
        world.die(4);
        world.pass(SECOND * 5);
        world.process(4).speaks = true;
        world.process(4).hint = Some((1, Life::Alive));
        world.pass(SECOND * 5);
    }
    let fences = world.fences(4).len();
    assert!((1..=3).contains(&fences), "it was fenced {fences} times in ten minutes");
    // Once it stays, it is taken back, and what it was is forgotten little by little.
    world.pass(Duration::from_secs(6 * 60));
    assert!(world.active().contains(&4));
    let explained = |world: &World| {
        world.controller.explain(world.now, id(4), &world.metadata, &world.observation()).flaps
    };
    let flaps = explained(&world);
    world.pass(Duration::from_secs(20 * 60));
    assert!(explained(&world) < flaps, "{flaps}");
}

/// Scenario 23, with a node that gossip slanders.
#[test]
fn heartbeating_node_is_not_fenced_regardless_of_gossip() {
    let mut world = World::new(4, 12);
    for second in 0..600 {
        let life = if second % 10 < 5 { Life::Dead } else { Life::Alive };
        world.process(4).hint = Some((1, life));
        world.pass(SECOND);
    }
    assert_eq!(world.fences(4), []);
}

/// Scenario 24: without a majority nothing is committed; and with one, not all are fenced at once.
#[test]
fn circuit_breaker_fences_one_node_at_a_time() {
    let mut world = World::new(10, 20);
    let before = world.log.len();
    for node in 6..=10 {
        world.die(node);
    }
    // The controller is on the smaller side: what it proposes is never executed.
    let mut alone = World { log: Vec::new(), ..world };
    let mut asked = BTreeSet::new();
    for _ in 0..40 {
        alone.now = alone.now + TICK;
        for node in 1..=5 {
            let beat = alone.beat(node, 0, 1);
            alone.controller.hear(alone.now, beat, &alone.metadata);
        }
        for command in alone.review() {
            asked.extend(subject_of(&command));
        }
    }
    assert_eq!(asked.len(), 1, "what it asks for may be carried out later, all of it: {asked:?}");
    assert!(alone.is_braking);
    // With a majority they are fenced, one after the other.
    let mut world = World { controller: Controller::start(Settings::default(), alone.now), ..alone };
    world.pass(SECOND * 12);
    assert_eq!(world.active(), (1..=5).collect());
    let mut at: Vec<Instant> = (6..=10).map(|node| world.fences(node)[0].0).collect();
    at.sort();
    assert!(at.windows(2).all(|pair| pair[1].saturating_since(pair[0]) >= SECOND), "{at:?}");
    assert!(before > 0);
}

/// Scenario 25.
#[test]
fn stale_gossip_about_previous_process_is_ignored() {
    let mut world = World::new(3, 3);
    world.die(3);
    world.pass(SECOND * 5);
    world.restart(3);
    world.pass(SECOND * 8);
    assert!(world.active().contains(&3));
    let fences = world.fences(3).len();
    world.process(3).hint = Some((1, Life::Dead));
    world.process(3).speaks = false;
    world.pass(SECOND * 5);
    assert_eq!(world.fences(3).len(), fences, "only its own silence counts, and that is short");
}

/// Scenario 26.
#[test]
fn new_leader_completes_fencing_missed_by_old_leader() {
    let mut world = World::new(3, 3);
    world.die(3);
    world.pass(SECOND * 2);
    assert_eq!(world.fences(3), []);
    world.controller = Controller::start(Settings::default(), world.now);
    let began = world.now;
    world.pass(SECOND * 4);
    let fenced = world.fences(3)[0].0.saturating_since(began);
    assert!(fenced >= SECOND * 3 && fenced <= SECOND * 3 + TICK * 2, "{fenced:?}");
}

#[test]
fn new_leader_restarts_heartbeat_timeouts() {
    let mut world = World::new(3, 3);
    for node in 1..=3 {
        world.die(node);
    }
    world.now = world.now + SECOND * 3600;
    world.controller = Controller::start(Settings::default(), world.now);
    world.pass(SECOND * 2);
    assert_eq!(world.active().len(), 3, "the silence before may have been its own");
}

#[test]
fn restarted_node_gets_new_session_and_regains_leadership() {
    let mut world = World::new(4, 12);
    let before = world.leads(4);
    world.restart(4);
    world.pass(SECOND * 2);
    assert_eq!(world.fences(4)[0].1, FenceReason::Restarted);
    assert!(!world.active().contains(&4), "it speaks for a while first");
    assert_matches!(world.verdict(4), Verdict::Held(_));
    world.pass(SECOND * 3);
    assert!(world.active().contains(&4));
    assert_eq!(world.metadata.node(id(4)).unwrap().boot, BootId::new(2));
    world.pass(SECOND * 10);
    assert_eq!(world.leads(4), before);
}

#[test]
fn a_heartbeat_of_an_older_process_changes_nothing() {
    let mut world = World::new(3, 3);
    world.restart(3);
    world.pass(SECOND * 6);
    let before = world.metadata.clone();
    let log = world.log.len();
    let beat = world.beat(3, 0, 1);
    world.controller.hear(world.now, beat, &world.metadata);
    world.pass(SECOND);
    assert_eq!((world.metadata, world.log.len()), (before, log));
}

/// Scenario 22.
#[test]
fn clone_is_not_registered_while_original_runs() {
    let mut world = World::new(3, 3);
    let epoch = world.metadata.node(id(3)).unwrap().epoch;
    for _ in 0..20 {
        let beat = world.beat(3, 7, 1);
        world.controller.hear(world.now, beat, &world.metadata);
        world.pass(SECOND);
    }
    assert_eq!(world.verdict(3), Verdict::Doubled);
    assert_eq!(world.metadata.node(id(3)).unwrap().epoch, epoch);
    // Fenced or not: two that both speak do not take turns.
    let record = world.metadata.node(id(3)).unwrap().clone();
    let node = id(3);
    let seen = record.changed;
    world.execute(Command::FenceNode { node, epoch, seen, reason: FenceReason::Operator }).unwrap();
    for _ in 0..5 {
        let beat = world.beat(3, 7, 1);
        world.controller.hear(world.now, beat, &world.metadata);
        world.pass(SECOND);
    }
    assert_eq!(world.metadata.node(id(3)).unwrap().epoch, epoch);
    // When the original is gone, the other disk begins a session of its own.
    world.die(3);
    world.process(3).token = 7;
    world.pass(SECOND * 5);
    world.restart(3);
    world.pass(SECOND * 6);
    assert_eq!(world.metadata.node(id(3)).unwrap().token, Token::new(7));
    assert!(world.active().contains(&3));
}

#[test]
fn registration_of_outdated_node_is_not_proposed() {
    let mut world = World::new(3, 0);
    world.arrive(4);
    world.process(4).speaks = false;
    let mut beat = world.beat(4, 0, 1);
    beat.registration.features = 0;
    for _ in 0..10 {
        world.controller.hear(world.now, beat.clone(), &world.metadata);
        world.pass(SECOND);
    }
    assert_eq!((world.verdict(4), world.metadata.node(id(4))), (Verdict::Outdated, None));
    assert_eq!(world.count(|command| matches!(command, Command::RegisterNode(_))), 3);
}

/// Scenario 21, as far as metadata goes.
#[test]
fn a_leaving_node_loses_its_leaderships_before_it_stops() {
    let mut world = World::new(4, 12);
    world.process(4).is_leaving = true;
    world.pass(SECOND * 2);
    assert_eq!(world.metadata.node(id(4)).unwrap().state, NodeState::ShuttingDown);
    assert_eq!((world.leads(4), world.verdict(4)), (0, Verdict::Stopping));
    world.process(4).speaks = false;
    world.process(4).hint = Some((1, Life::Left));
    world.pass(SECOND);
    assert_eq!(world.fences(4)[0].1, FenceReason::Left);
    world.process(4).is_leaving = false;
    world.restart(4);
    world.pass(SECOND * 6);
    assert!(world.active().contains(&4));
}

#[test]
fn a_removed_node_without_replicas_is_deregistered() {
    let mut world = World::new(4, 0);
    world.process(4).is_member = false;
    world.process(4).speaks = false;
    world.pass(SECOND * 12);
    assert_eq!(world.metadata.node(id(4)), None);
    // Its last words do not bring it back.
    let beat = world.beat(4, 0, 1);
    world.controller.hear(world.now, beat, &world.metadata);
    world.pass(SECOND * 2);
    assert_eq!(world.metadata.node(id(4)), None);
}

#[test]
fn a_removed_node_that_has_halted_is_fenced_without_gossip() {
    let mut world = World::new(4, 8);
    world.process(4).is_member = false;
    world.process(4).hint = None;
    world.pass(SECOND * 4);
    assert!(world.active().contains(&4), "a suspended member still sends heartbeats");
    world.process(4).speaks = false;
    world.pass(Settings::default().fence_delay + SECOND);
    assert_eq!((world.fences(4)[0].1, world.leads(4)), (FenceReason::Silent, 0));
}

#[test]
fn unanswered_command_is_retried_after_timeout() {
    let mut world = World::new(3, 3);
    world.die(3);
    let mut asked = Vec::new();
    for _ in 0..40 {
        world.now = world.now + TICK;
        for node in 1..=2 {
            let beat = world.beat(node, 0, 1);
            world.controller.hear(world.now, beat, &world.metadata);
        }
        asked.extend(world.review().into_iter().map(|command| (world.now, command)));
    }
    assert!((2..=5).contains(&asked.len()), "{asked:?}");
    assert!(asked.windows(2).all(|pair| pair[1].0.saturating_since(pair[0].0) >= SECOND * 2), "{asked:?}");
    // Each of them does what the first one did, and nothing more (scenario 27).
    let answers: Vec<_> = asked.into_iter().map(|(_, command)| world.execute(command)).collect();
    assert_eq!(answers[0], Ok(Outcome::Changed));
    assert!(answers[1..].iter().all(|answer| *answer == Ok(Outcome::Same)), "{answers:?}");
}

#[test]
fn command_pending_in_log_is_not_retried() {
    let mut world = World::new(3, 3);
    world.die(3);
    let mut asked = |applied: u64| {
        let mut commands = 0;
        for _ in 0..40 {
            world.now = world.now + TICK;
            for node in 1..=2 {
                let beat = world.beat(node, 0, 1);
                world.controller.hear(world.now, beat, &world.metadata);
            }
            world.controller.postpone_retries(world.now, LogIndex::new(applied));
            commands += world.review().len();
            world.controller.record_appended(LogIndex::new(9));
        }
        commands
    };
    assert_eq!(asked(8), 1);
    assert!(asked(9) > 1, "it was executed, and has changed nothing");
}

/// Scenario 39.
#[test]
fn node_failure_takes_one_command_regardless_of_replica_count() {
    let mut world = World::new(4, 2000);
    assert!(world.holds(4) >= 1000);
    world.copies = false;
    world.die(4);
    let before = world.log.len();
    world.pass(SECOND * 5);
    assert_eq!(world.log.len() - before, 1);
}

/// Lets some seconds pass in which these nodes report that they are unfit to lead.
fn pass_with_unfit(world: &mut World, nodes: &[u64], seconds: u32) {
    let slow = FitnessReport { delay: SECOND * 4, takeover_delay_max: Some(SECOND), lacks_state: false };
    let speed_of = |node: NodeId| if nodes.contains(&node.value()) { slow } else { FitnessReport::default() };
    for _ in 0..seconds {
        world.controller.record_fitness(world.now, &speed_of);
        world.pass(SECOND);
    }
}

#[test]
fn unfit_node_loses_its_leaderships_and_waits_longer_for_them_each_time() {
    let mut world = World::new(4, 12);
    let before = world.leads(4);
    pass_with_unfit(&mut world, &[4], 2);
    assert_eq!(world.leads(4), before, "it has not lasted");
    for wait in [5, 10, 20] {
        pass_with_unfit(&mut world, &[4], 5);
        assert_eq!(world.leads(4), 0);
        pass_with_unfit(&mut world, &[], wait - 2);
        assert_eq!(world.leads(4), 0);
        pass_with_unfit(&mut world, &[], 3);
        assert_eq!(world.leads(4), before);
    }
    assert_eq!(world.fences(4), []);
}

#[test]
fn no_leadership_moves_while_all_nodes_are_unfit() {
    let mut world = World::new(4, 12);
    pass_with_unfit(&mut world, &[1, 2, 3, 4], 60);
    assert_eq!(world.count(|command| matches!(command, Command::ElectLeader { .. })), 0);
}

#[test]
fn node_is_fenced_for_as_long_as_it_fetches_its_state() {
    let mut world = World::new(4, 12);
    let fetching = FitnessReport { delay: SECOND * 4, takeover_delay_max: Some(SECOND), lacks_state: true };
    for _ in 0..60 {
        world.controller.record_fitness(world.now, &|node| {
            if node == id(4) { fetching } else { FitnessReport::default() }
        });
        world.pass(SECOND);
    }
    assert_eq!((world.fences(4).len(), world.verdict(4)), (1, Verdict::Behind));
    pass_with_unfit(&mut world, &[], 60);
    assert_eq!(world.verdict(4), Verdict::Well);
}
