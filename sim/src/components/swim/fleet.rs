//! Scenarios in which many members start, fail or change at once, each checked against the guarantees in the manual.
//!
//! Each public function runs one seed, writes the hash of its events to `trace_hash`, and returns the violation, if any.
//!
//! A *slot* is the index of a member in the [`World`], which it keeps across restarts. A *seed name* or *seed member* is one
//! through which members join, and has nothing to do with the random seed.

use core::net::{Ipv6Addr, SocketAddr};
use core::ops::Range;
use core::time::Duration;

use rivven_cluster::id::PeerName;
use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::swim::{Event, Input, METADATA_INLINE_MAX, State};

use super::theory::{agrees_on_membership, longest_suspicion_timeout, mass_failure_detection_bound};
use super::world::{PORT, SEED_MEMBER_COUNT, Setting, World, address_of, id_of_slot, is_death};
use crate::kit::runtime::choice::pick;

/// Time between two checks of whether a scenario has reached its goal.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum time until groups merge: the DNS names are resolved again within 35 s, and then the tables are compared.
const MERGE_TIMEOUT: Duration = Duration::from_secs(90);
/// Maximum time until all members have all metadata after the last change.
const METADATA_TIMEOUT: Duration = Duration::from_secs(6);

/// Draws from `low..high`, which excludes `high`.
fn draw_between(rng: &mut Stream, low: usize, high: usize) -> usize {
    to_usize(rng.between(to_u64(low), to_u64(high)))
}

/// Starts two groups that cannot reach each other, and that join through one DNS name. They must merge once the
/// partition heals.
///
/// The name may also have IPv6 addresses, may list the other group only later, and may be one of several seed names.
pub fn start_partitioned(seed: u64, trace_hash: &mut u64) -> Option<String> {
    let mut rng = Seed::new(seed).stream("start apart", 0);
    // The result is always 2. The draw stays, because the later draws of each seed depend on it.
    let group_count = draw_between(&mut rng, 2, 3);
    let group_size = draw_between(&mut rng, 2, 6);
    let member_count = group_count * group_size;
    let dns_name: PeerName = "service:7946".parse().expect("a name");
    let mut seed_names = vec![dns_name.clone()];
    // Up to two further seed names are the addresses of hosts that do not exist.
    let unused_slots: [usize; 2] = [99, 98];
    let missing_host_count: usize = *pick(&mut rng, &[0, 0, 1, 2, 2]);
    for slot in &unused_slots[..missing_host_count] {
        seed_names.push(address_of(*slot).to_string().parse().expect("a name"));
    }
    // The members use IPv4, so they cannot dial these addresses.
    let ipv6_address_count: u128 = *pick(&mut rng, &[0, 10]);
    let ipv6_addresses =
        (0..ipv6_address_count).map(|bits| SocketAddr::from((Ipv6Addr::from_bits(bits), PORT)));
    let dns_record_for = |slots: Range<usize>| ipv6_addresses.clone().chain(slots.map(address_of)).collect();
    let mut world = World::new(Setting {
        starts_converged: false,
        seeds: seed_names,
        ..Setting::new(member_count, seed)
    });
    world.checks_each_step = true;
    let lists_only_own_group = rng.chance(1, 2);
    for slot in 0..member_count {
        let group = slot / group_size;
        world.set_side(slot, u8::try_from(group).expect("a few"));
        let listed_slots =
            if lists_only_own_group { group * group_size..(group + 1) * group_size } else { 0..member_count };
        world.set_dns_record(slot, &dns_name, dns_record_for(listed_slots));
    }
    world.run_for(Duration::from_secs(rng.between(10, 60)));
    world.heal_partition();
    for slot in 0..member_count {
        world.set_dns_record(slot, &dns_name, dns_record_for(0..member_count));
    }
    let time_to_merge = world.run_until_done(CHECK_INTERVAL, MERGE_TIMEOUT, agrees_on_membership);
    *trace_hash = world.trace();
    time_to_merge.is_none().then(|| {
        format!("{group_count} groups of {group_size} behind one name did not merge within {MERGE_TIMEOUT:?}")
    })
}

/// Crashes more than half of the members at once. All survivors must declare them dead in time, and no other member.
pub fn crash_majority(seed: u64, trace_hash: &mut u64) -> Option<String> {
    let mut rng = Seed::new(seed).stream("vanish", 0);
    let member_count = draw_between(&mut rng, 8, 40);
    let has_single_survivor = rng.chance(1, 2);
    let survivor_count_max = if has_single_survivor { 1 } else { member_count / 2 - 1 };
    let survivor_count = draw_between(&mut rng, 1, survivor_count_max + 1);
    let is_lossy = rng.below(2) == 1;
    let drawn_loss_ppm = rng.below(50_000);
    let loss_ppm = if is_lossy { drawn_loss_ppm } else { 0 };
    let zone_count = draw_between(&mut rng, 1, 3);
    let mut world = World::new(Setting { loss_ppm, zone_count, ..Setting::new(member_count, seed) });
    world.checks_each_step = true;
    world.event_filter = is_death;
    world.run_for(Duration::from_millis(rng.between(2000, 4000)));
    for slot in survivor_count..member_count {
        world.crash(slot);
    }
    let timeout = mass_failure_detection_bound(member_count);
    let time_to_detect = world.run_until_done(CHECK_INTERVAL, timeout, |world| {
        // `size` counts the members that a survivor considers live.
        world.running().all(|(_, swim)| swim.size() <= survivor_count)
    });
    *trace_hash = world.trace();
    if let Some(death) = world.death_reports_about(..survivor_count).next() {
        return Some(format!("{death:?}, but that member runs"));
    }
    time_to_detect.is_none().then(|| {
        format!("{survivor_count} survivors of {member_count} still consider crashed members live after {timeout:?}")
    })
}

/// Isolates one member, from whose point of view all others have failed at once.
///
/// If the isolation lasts less than two fifths of the maximum suspicion timeout, the member suspects only the peers that
/// it has probed. If the isolation lasts less than the whole timeout, no other member may be declared dead.
pub fn isolate_member(seed: u64, trace_hash: &mut u64) -> Option<String> {
    let mut rng = Seed::new(seed).stream("cut off", 0);
    let member_count = draw_between(&mut rng, 12, 30);
    // The result is always 1. The draw stays, because the later draws of each seed depend on it.
    let isolated_count = draw_between(&mut rng, 1, 2);
    let mut world = World::new(Setting::new(member_count, seed));
    world.checks_each_step = true;
    world.event_filter = |event| matches!(event, Event::Suspected(_) | Event::Dead(_));
    world.run_for(Duration::from_millis(rng.between(2000, 4000)));
    let suspicion_timeout_max = longest_suspicion_timeout(member_count);
    let percent_of_timeout = u32::try_from(rng.between(10, 90)).expect("a percentage");
    let isolation_time = suspicion_timeout_max * percent_of_timeout / 100;
    // This partitions the first `isolated_count` slots from the others.
    world.split(isolated_count);
    world.run_for(isolation_time);
    let failed_probe_count: u64 =
        (0..isolated_count).filter_map(|slot| world.swim(slot)).map(|swim| swim.stats().probes_failed).sum();
    // `member` is the slot of the reporter.
    let suspicion_count =
        world.reported_events.iter().filter(|report| report.member < isolated_count).count();
    let is_short = isolation_time < suspicion_timeout_max * 2 / 5;
    if is_short && to_u64(suspicion_count) > failed_probe_count {
        return Some(format!(
            "{suspicion_count} suspects after {failed_probe_count} failed probes in {isolation_time:?}"
        ));
    }
    world.heal_partition();
    world.run_for(suspicion_timeout_max);
    *trace_hash = world.trace();
    if let Some(death) = world.death_reports_about(isolated_count..).next() {
        return Some(format!(
            "{death:?} after {isolated_count} of {member_count} were cut off for {isolation_time:?}"
        ));
    }
    if !agrees_on_membership(&world) {
        return Some(format!("no agreement {suspicion_timeout_max:?} after a cut of {isolation_time:?}"));
    }
    None
}

/// Lets all members replace their metadata again and again, with short and long values, while others join and restart.
///
/// No member may read an empty or an older value after a newer one. All must have the last values soon, and without a
/// restart no member may have to refute a suspicion or another stale record of itself.
pub fn update_metadata(seed: u64, trace_hash: &mut u64) -> Option<String> {
    let mut rng = Seed::new(seed).stream("update metadata", 0);
    let member_count = draw_between(&mut rng, 10, 16);
    // With a long latency, an owner changes its metadata while answers are in flight.
    let latency = Duration::from_millis(1)..Duration::from_millis(rng.between(2, 200));
    let mut world = World::new(Setting { latency, ..Setting::new(member_count, seed) });
    world.checks_each_step = true;
    let has_restarts = rng.chance(1, 2);
    let mut last_read_rounds = SortedMap::new();
    for round in 1..=12_u8 {
        for slot in 0..world.slot_count() {
            // Metadata that is too long to be gossiped inline is fetched from its owner.
            let metadata_length = *pick(&mut rng, &[1, METADATA_INLINE_MAX, METADATA_INLINE_MAX + 1, 200]);
            let metadata = vec![round; metadata_length];
            let is_seed_member = slot < SEED_MEMBER_COUNT;
            let is_restart_round = round % 4 == 1;
            let may_restart = has_restarts && !is_seed_member && is_restart_round;
            if may_restart && rng.chance(1, 8) {
                world.restart_with_metadata(slot, metadata);
            } else {
                let replace_metadata = Input::Describe(metadata);
                world.send_input(slot, replace_metadata);
            }
        }
        // A new member joins in every fifth round.
        if round % 5 == 0 {
            world.join();
        }
        for _ in 0..rng.between(1, 12) {
            world.run_for(Duration::from_millis(100));
            if let Some(violation) = find_metadata_regression(&world, &mut last_read_rounds) {
                return Some(violation);
            }
        }
    }
    let time_to_spread = world.run_until_done(CHECK_INTERVAL, METADATA_TIMEOUT, has_all_metadata);
    *trace_hash = world.trace();
    if !has_restarts && let Some((slot, _)) = world.running().find(|(_, swim)| swim.stats().refutations > 0) {
        return Some(format!("member {slot} was accused because it changed its metadata"));
    }
    time_to_spread
        .is_none()
        .then(|| format!("metadata is outdated {METADATA_TIMEOUT:?} after the last change"))
}

/// One process's view of the metadata of one member. `reader` and `owner` are slots.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct MetadataView {
    reader: usize,
    /// Counts the starts of the reader, from 1.
    reader_boot_number: u32,
    owner: usize,
}

/// Describes the first member that reads older metadata than it has read before.
///
/// The first byte of the metadata is the round of its change. Empty metadata has the round `None`.
fn find_metadata_regression(
    world: &World,
    last_read_rounds: &mut SortedMap<MetadataView, Option<u8>>,
) -> Option<String> {
    for (reader, swim) in world.running() {
        for owner in 0..world.slot_count() {
            let round = swim.metadata(id_of_slot(owner)).first().copied();
            let view = MetadataView { reader, reader_boot_number: swim.record().boot, owner };
            let previous_round = last_read_rounds.insert(view, round).flatten();
            let has_owner_restarted = world.swim(owner).is_some_and(|process| process.record().boot > 1);
            let is_regression = match (previous_round, round) {
                (None, _) => false,
                (Some(_), None) => true,
                // An answer of a restarted owner can overtake the last records of its previous process.
                (Some(previous), Some(current)) => current < previous && !has_owner_restarted,
            };
            if is_regression {
                return Some(format!(
                    "member {reader} read {previous_round:?} and then {round:?} of member {owner}"
                ));
            }
        }
    }
    None
}

/// Checks that each running member considers all running members alive, and has their current metadata.
fn has_all_metadata(world: &World) -> bool {
    world.running().all(|(_, reader)| {
        world.running().all(|(_, owner)| {
            let is_alive = reader.member(owner.id()).is_some_and(|member| member.state == State::Alive);
            is_alive && reader.metadata(owner.id()) == owner.metadata(owner.id())
        })
    })
}
