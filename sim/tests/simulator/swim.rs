//! Membership in the simulated world: few members with every step checked, and what theory promises.
use core::time::Duration;

use rivven_cluster::id::PeerName;
use rivven_cluster::swim::{Event, Input, State, Swim};
use rivven_sim::swim::gates::{
    Comparison, agrees_on_membership, detection, dissemination, false_deaths, false_suspicions, idle_load,
    is_dead_to_all, join, mass_failure, merge, pause,
};
use rivven_sim::swim::world::{Setting, World, address_of, id_of_slot};

const STEP: Duration = Duration::from_millis(100);

fn checked(setting: Setting) -> World {
    let mut world = World::new(setting);
    world.checks_each_step = true;
    world.event_filter = |_| true;
    world
}

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn hold(comparisons: impl IntoIterator<Item = Comparison>) {
    for comparison in comparisons {
        assert!(
            comparison.is_as_expected,
            "{}: {}, expected {}",
            comparison.name, comparison.measured, comparison.expected
        );
    }
}

#[test]
fn members_discover_each_other_from_three_seed_nodes() {
    for members in [2, 3, 10, 60] {
        let mut world = checked(Setting { starts_converged: false, ..Setting::new(members, 1) });
        let took = world.run_until_done(STEP, seconds(10), agrees_on_membership);
        assert!(took.is_some(), "{members} members do not find each other");
    }
}

#[test]
fn all_members_detect_a_crash() {
    let mut world = checked(Setting::new(20, 2));
    world.run_for(seconds(3));
    world.crash(7);
    let took = world.run_until_done(STEP, seconds(60), |world| is_dead_to_all(world, 7));
    assert!(took.is_some());
}

#[test]
fn small_clusters_meet_the_theoretical_bounds() {
    hold([idle_load(2, 1), idle_load(10, 1), idle_load(100, 1)]);
    hold(detection(10, 1500, 1));
    hold(detection(100, 300, 1));
    hold([dissemination(10, 10, 1), dissemination(100, 10, 1)]);
    hold(join(100, 1));
}

#[test]
fn split_cluster_merges_after_short_and_long_partitions() {
    for members in [4, 10, 100, 300] {
        hold([3, 90].into_iter().flat_map(|cut| merge(members, cut, 3)));
    }
}

#[test]
fn members_isolated_together_are_all_declared_dead_or_none_is() {
    // In a hundred, the longest suspicion lasts 48 s.
    for cut in [10, 15, 20, 30, 40, 47, 52, 60] {
        hold((1..4).flat_map(|seed| merge(100, cut, seed)));
    }
}

#[test]
fn survivors_detect_a_mass_failure_within_the_documented_time() {
    let cases = [(5, 1), (24, 2), (30, 3), (100, 1), (100, 10), (100, 40), (300, 2)];
    hold(cases.map(|(members, survivors)| mass_failure(members, survivors, 1)));
}

#[test]
fn groups_merge_behind_a_name_with_more_addresses_than_a_member_keeps() {
    let name: PeerName = "service:7946".parse().unwrap();
    let mut world =
        World::new(Setting { starts_converged: false, seeds: vec![name.clone()], ..Setting::new(140, 1) });
    for member in 0..140 {
        let side = member / 70;
        world.set_side(member, u8::try_from(side).unwrap());
        // A resolver lists the addresses of the caller's own network first.
        world.set_dns_record(
            member,
            &name,
            (0..140).map(|slot| address_of((slot + side * 70) % 140)).collect(),
        );
    }
    world.run_for(seconds(20));
    assert!(world.running().all(|(_, swim)| swim.size() == 70));
    world.heal_partition();
    assert!(world.run_until_done(STEP, seconds(30), agrees_on_membership).is_some());
}

#[test]
fn groups_merge_through_an_address_that_has_a_new_owner() {
    let name: PeerName = "service:7946".parse().unwrap();
    let mut world =
        checked(Setting { starts_converged: false, seeds: vec![name.clone()], ..Setting::new(6, 1) });
    for member in 0..6 {
        world.set_dns_record(member, &name, vec![address_of(member / 3 * 3)]);
    }
    world.run_for(seconds(10));
    assert!(world.running().all(|(_, swim)| swim.size() == 3));
    world.swap_addresses(0, 3);
    assert!(world.run_until_done(STEP, seconds(60), agrees_on_membership).is_some());
}

#[test]
fn member_that_receives_only_streams_suspects_no_healthy_member() {
    let mut world = checked(Setting::new(20, 1));
    world.ingress_loss_ppm.insert(0, 1_000_000);
    for member in 15..20 {
        world.crash(member);
    }
    world.run_for(seconds(90));
    let is_wrong = |event| matches!(event, Event::Suspected(id) if (2..=15).contains(&id.value()));
    assert!(!world.reported_events.iter().any(|told| is_wrong(told.event)));
}

#[test]
fn member_that_crashed_while_paused_rejoins_after_a_restart() {
    let mut world = checked(Setting { starts_converged: false, ..Setting::new(4, 1) });
    world.run_for(seconds(5));
    world.pause(3, seconds(60));
    world.crash(3);
    world.run_for(seconds(1));
    world.send_input(3, Input::Describe(Vec::new()));
    world.run_for(seconds(1));
    world.restart(3);
    world.run_for(seconds(10));
    assert_eq!(world.swim(3).map(Swim::size), Some(4));
}

#[test]
fn members_that_swap_addresses_keep_their_identities() {
    for seed in 0..20 {
        let mut world = checked(Setting::new(10, seed));
        world.run_for(seconds(3));
        world.swap_addresses(4, 7);
        let is_known = |world: &World, member: usize| {
            let address = world.swim(member).unwrap().record().address;
            world.running().all(|(_, swim)| {
                swim.member(id_of_slot(member))
                    .is_some_and(|seen| (seen.state, seen.record.address) == (State::Alive, address))
            })
        };
        let is_done = |world: &World| agrees_on_membership(world) && is_known(world, 4) && is_known(world, 7);
        assert!(world.run_until_done(STEP, seconds(20), is_done).is_some(), "seed {seed}");
        assert_eq!(world.death_reports_about(..).count(), 0, "seed {seed}");
    }
}

#[test]
fn packet_loss_fails_probes_at_the_predicted_rate_without_false_deaths() {
    hold([20, 30].map(|loss| false_suspicions(loss, 2000, 1)));
    hold([false_deaths(100, 10, 5, 1)]);
}

#[test]
fn paused_member_declares_no_peer_dead() {
    hold([pause(30, 5, 1)]);
}

#[test]
fn members_with_heavy_inbound_loss_cause_no_false_deaths_of_others() {
    let mut world = checked(Setting::new(20, 5));
    for member in 0..2 {
        world.ingress_loss_ppm.insert(member, 800_000);
    }
    world.run_for(seconds(120));
    assert_eq!(world.death_reports_about(2..).count(), 0);
}

#[test]
fn dead_members_are_distinguished_from_members_that_left() {
    let mut world = checked(Setting::new(10, 4));
    world.run_for(seconds(2));
    world.send_input(3, Input::Leave);
    world.run_for(seconds(10));
    let gone = world.swim(3).unwrap().record().id;
    for (_, swim) in world.running().filter(|(slot, _)| *slot != 3) {
        assert_eq!(swim.member(gone).unwrap().state, State::Left);
    }
}

#[test]
fn one_way_link_causes_no_false_deaths() {
    let mut world = checked(Setting::new(10, 6));
    for other in 1..4 {
        world.cut_path(0, other);
    }
    world.run_for(seconds(120));
    assert_eq!(world.death_reports_about(..).count(), 0);
    assert!(
        world.reported_events.iter().any(|told| matches!(told.event, Event::LinkDegraded(_))),
        "but it is said"
    );
}

#[test]
fn briefly_isolated_failure_domain_is_not_declared_dead() {
    for (cut, seed) in [(6, 7), (12, 7), (15, 7), (20, 8), (30, 9), (34, 10)] {
        let mut world = checked(Setting { zone_count: 3, ..Setting::new(30, seed) });
        world.run_for(seconds(3));
        for member in (0..30).filter(|member| member % 3 == 2) {
            world.set_side(member, 1);
        }
        world.run_for(seconds(cut));
        let told =
            |world: &World| world.reported_events.iter().any(|told| told.event == Event::ZoneUnreachable(2));
        assert!(told(&world));
        world.heal_partition();
        world.reported_events.clear();
        assert!(world.run_until_done(STEP, seconds(30), agrees_on_membership).is_some());
        assert_eq!(world.death_reports_about(..).count(), 0, "cut off for {cut} s, seed {seed}");
    }
}

#[test]
fn rolling_restart_causes_no_lasting_suspicion_of_other_members() {
    let mut world = checked(Setting { starts_converged: false, ..Setting::new(40, 8) });
    assert!(world.run_until_done(STEP, seconds(20), agrees_on_membership).is_some());
    world.reported_events.clear();
    for member in 0..40 {
        world.crash(member);
        world.run_for(Duration::from_millis(500));
        world.restart(member);
        world.run_for(Duration::from_millis(1500));
    }
    assert!(world.run_until_done(STEP, seconds(30), agrees_on_membership).is_some());
    assert_eq!(world.death_reports_about(..).count(), 0, "each was back before its time was up");
}

#[test]
fn restarted_member_supersedes_its_dead_record_despite_a_clock_reset() {
    let mut world = checked(Setting::new(10, 9));
    world.run_for(seconds(3));
    for _ in 0..3 {
        world.crash(5);
        world.run_for(seconds(40));
        world.restart(5);
        assert!(world.run_until_done(STEP, seconds(10), agrees_on_membership).is_some());
    }
}

#[test]
fn intermittent_inbound_loss_causes_no_false_deaths_of_others() {
    let mut world = checked(Setting::new(30, 10));
    world.run_for(seconds(3));
    for _ in 0..6 {
        world.ingress_loss_ppm.insert(7, 1_000_000);
        world.run_for(seconds(20));
        world.ingress_loss_ppm.clear();
        world.run_for(seconds(20));
    }
    let others =
        world.death_reports_about(..).filter(|told| told.event != Event::Dead(id_of_slot(7))).count();
    assert_eq!(others, 0, "it accuses others, and they object");
    assert!(world.run_until_done(STEP, seconds(10), agrees_on_membership).is_some());
}

#[test]
fn loss_of_large_datagrams_neither_blocks_joins_nor_causes_false_deaths() {
    let mut world =
        checked(Setting { datagram_bytes_max: 600, starts_converged: false, ..Setting::new(60, 11) });
    assert!(
        world.run_until_done(STEP, seconds(60), agrees_on_membership).is_some(),
        "tables are compared on streams"
    );
    world.reported_events.clear();
    world.run_for(seconds(120));
    assert_eq!(world.death_reports_about(..).count(), 0);
    let size = world.join();
    assert!(
        world.run_until_done(STEP, seconds(60), agrees_on_membership).is_some(),
        "member {size} is let in"
    );
}
