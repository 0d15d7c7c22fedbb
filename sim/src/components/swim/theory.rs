//! Measures the production state machine, and compares the results with the predictions of SWIM and Lifeguard.
//!
//! Each measurement takes a size and a seed, and returns expected values beside measured ones. The theory:
//!
//! * *First detection.* Each of `n - 1` members probes one of `n - 1` others per period. So the round in which a
//!   crashed member is first probed has a geometric distribution with `p = 1 - (1 - 1/(n-1))^(n-1)`. Its mean is
//!   `1/p` rounds, which tends to `e/(e-1) = 1.582` (SWIM §3.1). That holds if each target is drawn independently.
//!   Our members probe their targets round-robin, so a given member has not probed the crashed one after k rounds with
//!   probability `1 - k/(n-1)`. The mean is then `Σ (1 - k/(n-1))^(n-1)`: the same limit, but 1.482 instead of 1.530
//!   among ten members. Measured in time, a member is probed once per period on average: the first probe after a
//!   crash comes after `(n-1)/n` periods on average, and fails one period later.
//! * *Load.* One ping and one ack per member and period, whatever the size (SWIM §3.1).
//! * *Dissemination.* A rumor with fanout f reaches all members in `O(log n)` rounds (SWIM §4.1).
//! * *False suspicions* with independent loss p and k helpers: `(1 - (1-p)²)(1 - (1-p)⁴)^k` per probe.
//!
//! A protocol period lasts one second here, so seconds and periods are interchangeable. A *slot* is the index of a member in
//! the [`World`]. The `size` of a member is the number of members that it considers alive or suspect, including itself.

use core::time::Duration;

use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::swim::{Caution, Input, State, Stats};

use super::world::{SEED_MEMBER_COUNT, Setting, World, id_of_slot, is_death};

/// One measured quantity, with the bound that it must meet for the measurement to pass.
#[derive(Clone, Debug)]
pub struct Comparison {
    /// Name of the quantity.
    pub name: String,
    /// Expected value or limit.
    pub expected: String,
    /// Measured value.
    pub measured: String,
    /// Whether the measured value is acceptable.
    pub is_as_expected: bool,
}

impl Comparison {
    /// Requires the measured value to be within a relative tolerance of the expected value.
    fn close_to(name: &str, expected: f64, tolerance: f64, measured: f64) -> Comparison {
        Comparison {
            name: name.to_owned(),
            expected: format!("{expected:.3} ± {:.0} %", tolerance * 100.0),
            measured: format!("{measured:.3}"),
            is_as_expected: (measured / expected - 1.0).abs() <= tolerance,
        }
    }

    /// Requires a measured value that does not exceed a limit. `None` means that the awaited event never happened.
    fn at_most(name: &str, limit: f64, unit: &str, measured: Option<f64>) -> Comparison {
        Comparison {
            name: name.to_owned(),
            expected: format!("at most {limit} {unit}"),
            measured: measured.map_or_else(|| "never".to_owned(), |value| format!("{value:.3} {unit}")),
            is_as_expected: measured.is_some_and(|value| value <= limit),
        }
    }

    /// Requires something to have happened within a number of seconds.
    fn within_seconds(name: &str, limit_seconds: f64, elapsed: Option<Duration>) -> Comparison {
        Comparison::at_most(name, limit_seconds, "s", elapsed.map(|elapsed| elapsed.as_secs_f64()))
    }

    /// Requires that no member was declared dead.
    fn no_deaths(name: &str, death_count: u64) -> Comparison {
        Comparison::at_most(name, 0.0, NO_UNIT, Some(to_f64(death_count)))
    }
}

/// Time between two checks of whether a measurement has ended.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// Number of members above which the measurement of detection is cut short, and has wider tolerances.
const LARGE_CLUSTER_MEMBERS: usize = 5000;
/// Time for which the members run before a measurement begins.
const WARM_UP: Duration = Duration::from_secs(3);
/// Parts per million in one percent.
const PPM_PER_PERCENT: u64 = 10_000;
/// Unit of a plain number.
const NO_UNIT: &str = "";

#[expect(clippy::as_conversions, clippy::cast_precision_loss, reason = "counts below 2^52")]
fn to_f64(n: u64) -> f64 {
    n as f64
}

fn count_to_f64(count: usize) -> f64 {
    to_f64(to_u64(count))
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / count_to_f64(values.len())
}

/// Returns the sum of a counter over the running members.
fn sum_over_members(world: &World, counter: fn(&Stats) -> u64) -> u64 {
    world.running().map(|(_, swim)| counter(swim.stats())).sum()
}

/// Returns a quantile by the nearest-rank method, or 0 if there are no values.
fn quantile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    // The rank counts from 1, and is `ceil(share * len)`. Counting it avoids a cast from `f64`.
    let fractional_rank = share * count_to_f64(sorted.len());
    let rank = (0..sorted.len()).filter(|position| count_to_f64(*position) < fractional_rank).count();
    sorted.get(rank.saturating_sub(1)).copied().unwrap_or_default()
}

/// Measures the messages per member and period in a quiet cluster.
#[must_use]
pub fn idle_load(member_count: usize, seed: u64) -> Comparison {
    let mut world = World::new(Setting::new(member_count, seed));
    world.run_for(WARM_UP);
    let datagrams_before = world.datagram_count;
    let period_count = 20_u32;
    world.run_for(Duration::from_secs(u64::from(period_count)));
    let sent_per_member_and_period = to_f64(world.datagram_count - datagrams_before)
        / to_f64(to_u64(member_count) * u64::from(period_count));
    let ping_and_ack = 2.0;
    let tolerance = 0.025;
    Comparison::close_to("messages a member and period", ping_and_ack, tolerance, sent_per_member_and_period)
}

/// Checks that every running member considers exactly the running members alive.
#[must_use]
pub fn agrees_on_membership(world: &World) -> bool {
    let running_count = world.running().count();
    let mut members = world.running();
    let Some((_, first_member)) = members.next() else { return true };
    let first_hash = first_member.membership_hash();
    first_member.size() == running_count
        && members.all(|(_, swim)| swim.size() == running_count && swim.membership_hash() == first_hash)
}

/// Checks that [`agrees_on_membership`] holds, and that the tables hold only members that are alive.
pub(super) fn agrees_without_suspects(world: &World) -> bool {
    agrees_on_membership(world)
        && world.running().all(|(_, swim)| swim.members().all(|member| member.state == State::Alive))
}

/// Checks that no running member considers the member in `slot` alive or suspect.
#[must_use]
pub fn is_dead_to_all(world: &World, slot: usize) -> bool {
    world
        .running()
        .all(|(_, swim)| swim.member(id_of_slot(slot)).is_none_or(|member| !member.state.is_live()))
}

/// Measures how quickly `crash_count` crashes are detected. A hundredth of the members crashes at a time.
#[must_use]
pub fn detection(member_count: usize, crash_count: usize, seed: u64) -> Vec<Comparison> {
    let crashes_per_run = (member_count / 100).max(1);
    let mut detection_rounds = Vec::new();
    let mut first_probe_waits = Vec::new();
    let mut full_detection_times = Vec::new();
    let mut run_number = 0;
    while detection_rounds.len() < crash_count {
        // The large prime keeps the runs of neighboring seeds apart.
        let run_seed = seed.wrapping_mul(1_000_003).wrapping_add(run_number);
        let mut world = World::new(Setting::new(member_count, run_seed));
        run_number += 1;
        // The stride of 37 ms scatters the crashes over the protocol period.
        world.run_for(WARM_UP + Duration::from_millis(run_number * 37 % 1000));
        // The stride of 97 scatters the victims over the slots.
        let victims: Vec<usize> = (0..crashes_per_run).map(|index| (index * 97 + 1) % member_count).collect();
        let crashed_at = world.now();
        for victim in &victims {
            world.crash(*victim);
        }
        let timeout = Duration::from_secs(if member_count > LARGE_CLUSTER_MEMBERS { 8 } else { 150 });
        let is_detected_by_all = |world: &World| victims.iter().all(|victim| is_dead_to_all(world, *victim));
        let elapsed = world.run_until_done(Duration::from_millis(200), timeout, is_detected_by_all);
        if let Some(elapsed) = elapsed {
            full_detection_times.push(elapsed.as_secs_f64());
        }
        for victim in &victims {
            let Some(first_ping_at) = world.first_ping_while_down.get(victim) else { continue };
            let wait_periods = first_ping_at.saturating_since(crashed_at).as_secs_f64();
            first_probe_waits.push(wait_periods);
            // Rounds count from 1.
            detection_rounds.push(wait_periods.floor() + 1.0);
        }
    }
    let other_member_count = count_to_f64(member_count - 1);
    // The sum over k of `(1 - k/(n-1))^(n-1)`, as the module's documentation derives it.
    let expected_rounds: f64 = (0..member_count)
        .map(|k| (1.0 - count_to_f64(k) / other_member_count).max(0.0).powf(other_member_count))
        .sum();
    // The tolerance is 5 % from 1500 samples on. With fewer samples it is three standard errors, relative to the mean.
    // The waits are about exponential, so their standard deviation equals their mean. That of the rounds is 0.6 of
    // their mean.
    let three_standard_errors = 3.0 / count_to_f64(detection_rounds.len()).sqrt();
    let (rounds_tolerance, waits_tolerance) = if member_count > LARGE_CLUSTER_MEMBERS {
        (0.15, 0.15)
    } else if detection_rounds.len() >= 1500 {
        (0.05, 0.05)
    } else {
        (0.6 * three_standard_errors, three_standard_errors)
    };
    let mut comparisons = vec![
        Comparison::close_to(
            "first detection, rounds",
            expected_rounds,
            rounds_tolerance,
            mean(&detection_rounds),
        ),
        Comparison::close_to(
            "first probe of a crashed member, periods",
            other_member_count / (other_member_count + 1.0),
            waits_tolerance,
            mean(&first_probe_waits),
        ),
    ];
    if !full_detection_times.is_empty() {
        let p50 = quantile(&full_detection_times, 0.5);
        let p99 = quantile(&full_detection_times, 0.99);
        comparisons.push(Comparison {
            name: "crash known to all, periods p50 / p99".to_owned(),
            expected: "(reported)".to_owned(),
            measured: format!("{p50:.1} / {p99:.1}"),
            is_as_expected: true,
        });
    }
    comparisons
}

/// Returns the maximum suspicion timeout of `Timing::LAN`: `α β max(1, log10 n)` periods (Lifeguard §4).
#[must_use]
pub fn longest_suspicion_timeout(member_count: usize) -> Duration {
    let alpha = 4.0;
    let beta = 6.0;
    Duration::from_secs_f64(alpha * beta * count_to_f64(member_count).log10().max(1.0))
}

/// Returns the time within which the manual promises that all survivors detect a mass failure.
#[must_use]
pub fn mass_failure_detection_bound(member_count: usize) -> Duration {
    // The manual allows 15 s, plus 1 s for every 64 members, on top of the suspicion timeout.
    longest_suspicion_timeout(member_count) + Duration::from_secs(15 + to_u64(member_count) / 64)
}

/// Measures the time until `survivor_count` members have declared all others dead, which crashed at once.
#[must_use]
pub fn mass_failure(member_count: usize, survivor_count: usize, seed: u64) -> Comparison {
    let mut world = World::new(Setting::new(member_count, seed));
    world.run_for(WARM_UP);
    for slot in survivor_count..member_count {
        world.crash(slot);
    }
    let limit = mass_failure_detection_bound(member_count);
    let is_done = |world: &World| world.running().all(|(_, swim)| swim.size() == survivor_count);
    let elapsed = world.run_until_done(Duration::from_millis(500), limit * 4, is_done);
    let name =
        format!("crash of {} members known to all {survivor_count} survivors", member_count - survivor_count);
    Comparison::within_seconds(&name, to_f64(limit.as_secs()), elapsed)
}

/// Measures the time until 99.99 % of the members know that one member has changed its metadata.
#[must_use]
pub fn dissemination(member_count: usize, repetition_count: u64, seed: u64) -> Comparison {
    let mut world = World::new(Setting::new(member_count, seed));
    world.run_for(WARM_UP);
    let mut spread_times = Vec::new();
    for repetition in 0..repetition_count {
        // The stride of 13 scatters the changing members over the slots.
        let slot = to_usize(repetition * 13) % member_count;
        let new_metadata = repetition.to_le_bytes().to_vec();
        world.send_input(slot, Input::Describe(new_metadata));
        world.run_for(Duration::from_millis(1));
        // The change raises the epoch of the member's record, which contains SWIM's incarnation number.
        let new_epoch = world.swim(slot).expect("it runs").record().epoch;
        let informed_count_min = member_count - member_count / 10_000;
        let has_spread = |world: &World| {
            let informed_members = world.running().filter(|(_, swim)| {
                swim.member(id_of_slot(slot)).is_some_and(|member| member.record.epoch == new_epoch)
            });
            informed_members.count() >= informed_count_min
        };
        if let Some(elapsed) = world.run_until_done(CHECK_INTERVAL, Duration::from_secs(30), has_spread) {
            spread_times.push(elapsed.as_secs_f64());
        }
        world.run_for(Duration::from_secs(5));
    }
    let gossip_interval_seconds = 0.2;
    let limit_seconds = rumor_rounds(member_count) * gossip_interval_seconds;
    Comparison::at_most(
        "news known to 99.99 %, median",
        limit_seconds,
        "s",
        Some(quantile(&spread_times, 0.5)),
    )
}

/// Returns the rounds that a rumor needs to reach 99.99 % of n members.
///
/// By the logistic law, it has reached the share `1 / (1 + (n+1) e^(-f t / 2))` after t rounds. The fanout is f.
fn rumor_rounds(member_count: usize) -> f64 {
    let n = count_to_f64(member_count);
    let fanout: f64 = 3.0;
    let reached_share = |rounds: f64| 1.0 / (1.0 + (n + 1.0) * (-fanout / 2.0 * rounds).exp());
    let mut rounds = 1.0;
    while reached_share(rounds) < 0.9999 {
        rounds += 1.0;
    }
    rounds
}

/// Measures how quickly two halves merge after a partition of `partition_seconds` seconds.
#[must_use]
pub fn merge(member_count: usize, partition_seconds: u64, seed: u64) -> Vec<Comparison> {
    let mut world = World::new(Setting::new(member_count, seed));
    world.run_for(WARM_UP);
    world.split(member_count / 2);
    world.run_for(Duration::from_secs(partition_seconds));
    world.heal_partition();
    world.event_filter = is_death;
    // The first member stands for all: it considers this many members dead when the partition heals.
    let declared_dead_count = match world.running().next() {
        Some((_, first_member)) => member_count - first_member.size(),
        None => 0,
    };
    let datagrams_before = world.datagram_count;
    let limit_seconds = if member_count <= 100 {
        5
    } else if member_count <= 1000 {
        10
    } else {
        30
    };
    let elapsed =
        world.run_until_done(CHECK_INTERVAL, Duration::from_secs(2 * limit_seconds), agrees_without_suspects);
    world.run_for(Duration::from_secs(5));
    let death_count = world.reported_events.len();
    let name = format!(
        "whole after {partition_seconds} s in halves ({declared_dead_count} declared dead), {} datagrams",
        world.datagram_count - datagrams_before
    );
    vec![
        Comparison::within_seconds(&name, to_f64(limit_seconds), elapsed),
        Comparison::no_deaths(
            &format!("healthy members declared dead in the merge after {partition_seconds} s"),
            to_u64(death_count),
        ),
    ]
}

/// Measures how quickly a new member that knows three addresses joins.
#[must_use]
pub fn join(member_count: usize, seed: u64) -> Vec<Comparison> {
    let mut world = World::new(Setting::new(member_count, seed));
    world.run_for(WARM_UP);
    let joiner_slot = world.join();
    // The joiner counts itself in addition to the `member_count` others.
    let knows_all = |world: &World| world.swim(joiner_slot).is_some_and(|swim| swim.size() > member_count);
    let time_to_know_all = world.run_until_done(CHECK_INTERVAL, Duration::from_secs(60), knows_all);
    let time_to_agree = world.run_until_done(CHECK_INTERVAL, Duration::from_secs(60), agrees_on_membership);
    let total_time =
        time_to_know_all.zip(time_to_agree).map(|(to_know_all, to_agree)| to_know_all + to_agree);
    let limit_seconds = if member_count <= 1000 { 3.0 } else { 10.0 };
    vec![
        Comparison::within_seconds("a newcomer knows all", limit_seconds, time_to_know_all),
        Comparison::within_seconds("and is known to all", limit_seconds, total_time),
    ]
}

/// Measures the false deaths per member and hour when datagrams are lost.
///
/// `member_hours` is the length of the run in hours, multiplied by the number of members.
#[must_use]
pub fn false_deaths(member_count: usize, loss_percent: u64, member_hours: u64, seed: u64) -> Comparison {
    let setting = Setting { loss_ppm: loss_percent * PPM_PER_PERCENT, ..Setting::new(member_count, seed) };
    let mut world = World::new(setting);
    let seconds = member_hours * 3600 / to_u64(member_count);
    world.run_for(Duration::from_secs(seconds));
    let death_count = sum_over_members(&world, |stats| stats.declared_dead);
    let rate_max = if loss_percent <= 10 { 0.0 } else { 0.05 };
    let name = format!("false deaths a member and hour at {loss_percent} % loss, {member_hours} h");
    Comparison::at_most(&name, rate_max, NO_UNIT, Some(to_f64(death_count) / to_f64(member_hours)))
}

/// Measures the share of probes that fail although their target is healthy.
#[must_use]
pub fn false_suspicions(loss_percent: u64, failed_probes_min: u64, seed: u64) -> Comparison {
    // The formula covers neither the fallback ping over a stream, nor Lifeguard's local health awareness.
    let caution = Caution { stream_ping: false, awareness: false, ..Caution::ALL };
    let setting = Setting { loss_ppm: loss_percent * PPM_PER_PERCENT, caution, ..Setting::new(100, seed) };
    let delivery_probability = 1.0 - to_f64(loss_percent) / 100.0;
    // The direct probe needs two datagrams, and the probe through each of the three helpers needs four.
    let direct_failure_probability = 1.0 - delivery_probability.powi(2);
    let indirect_failure_probability = 1.0 - delivery_probability.powi(4);
    let expected_share = direct_failure_probability * indirect_failure_probability.powi(3);
    let mut world = World::new(setting);
    // Runs until there are enough failures for a small error of the mean.
    while sum_over_members(&world, |stats| stats.probes_failed) < failed_probes_min {
        world.run_for(Duration::from_secs(10));
    }
    let failed_probe_count = sum_over_members(&world, |stats| stats.probes_failed);
    let measured_share = to_f64(failed_probe_count) / to_f64(sum_over_members(&world, |stats| stats.probes));
    let tolerance = 0.1;
    // The shares are reported per thousand probes.
    Comparison::close_to(
        &format!("probes that fail at {loss_percent} % loss, a thousand"),
        expected_share * 1e3,
        tolerance,
        measured_share * 1e3,
    )
}

/// Checks that a member that was paused for half a minute does not declare others dead.
#[must_use]
pub fn pause(member_count: usize, repetition_count: u64, seed: u64) -> Comparison {
    let mut death_count = 0;
    for repetition in 0..repetition_count {
        let mut world = World::new(Setting::new(member_count, seed + repetition));
        world.event_filter = is_death;
        // The pauses begin at different points of the protocol period.
        world.run_for(WARM_UP + Duration::from_millis(repetition * 91));
        let paused_slot = 0;
        world.pause(paused_slot, Duration::from_secs(30));
        world.run_for(Duration::from_secs(90));
        let healthy_slots = paused_slot + 1..;
        death_count += to_u64(world.death_reports_about(healthy_slots).count());
    }
    let name =
        format!("healthy members declared dead by one that was stopped for 30 s, {repetition_count} runs");
    Comparison::no_deaths(&name, death_count)
}

/// Repeats Lifeguard's experiment: some of a hundred members are paused again and again. Compares the false deaths of
/// healthy members with and without Lifeguard's extensions.
#[must_use]
pub fn lifeguard(seed: u64) -> Vec<Comparison> {
    let deaths_without_lifeguard = false_deaths_with_slow_members(Caution::NONE, seed);
    let deaths_with_lifeguard = false_deaths_with_slow_members(Caution::ALL, seed);
    // The divisor is at least 1, because Lifeguard may prevent all false deaths.
    let factor = to_f64(deaths_without_lifeguard) / to_f64(deaths_with_lifeguard.max(1));
    vec![Comparison {
        name: "false deaths of healthy members, plain SWIM against ours".to_owned(),
        expected: "at least 50 times fewer".to_owned(),
        measured: format!("{deaths_without_lifeguard} against {deaths_with_lifeguard}: {factor:.0} times"),
        is_as_expected: factor >= 50.0,
    }]
}

/// Pauses different numbers of members again and again, and counts the false deaths of the other members.
fn false_deaths_with_slow_members(caution: Caution, seed: u64) -> u64 {
    let mut death_count = 0;
    for slow_count in [1, 4, 16, 32_usize] {
        for pause_ms in [1_000, 4_000, 16_000, 32_000] {
            let mut world = World::new(Setting { caution, ..Setting::new(100, seed + to_u64(slow_count)) });
            world.event_filter = is_death;
            let mut elapsed_ms = 0;
            while elapsed_ms < 120_000 {
                // The slow members run only for a moment between pauses: long enough to accuse others and to
                // receive a few messages.
                let events_per_resume_max = 2;
                for slot in 0..slow_count {
                    world.pause_and_throttle(slot, Duration::from_millis(pause_ms), events_per_resume_max);
                }
                world.run_for(Duration::from_millis(pause_ms + 1));
                elapsed_ms += pause_ms + 1;
            }
            let healthy_slots = slow_count..;
            death_count += to_u64(world.death_reports_about(healthy_slots).count());
        }
    }
    death_count
}

/// Measures how long the members need to agree again after churn, in which 5 % of them crash and restart per minute.
#[must_use]
pub fn churn(member_count: usize, minutes: u64, seed: u64) -> Vec<Comparison> {
    let mut world = World::new(Setting::new(member_count, seed));
    world.run_for(WARM_UP);
    let crashes_per_minute = member_count / 20;
    let crashes_per_second = (crashes_per_minute / 60).max(1);
    let downtime_seconds = 30;
    let mut restarts_by_second = SortedMap::<u64, Vec<usize>>::new();
    let mut next_victim = SEED_MEMBER_COUNT;
    for second in 0..minutes * 60 {
        for _ in 0..crashes_per_second {
            if world.swim(next_victim).is_some() {
                world.crash(next_victim);
                restarts_by_second.entry(second + downtime_seconds).or_default().push(next_victim);
            }
            // The members crash round-robin, except for the seed members, which have the first slots.
            next_victim += 1;
            if next_victim == member_count {
                next_victim = SEED_MEMBER_COUNT;
            }
        }
        for slot in restarts_by_second.remove(&second).unwrap_or_default() {
            world.restart(slot);
        }
        world.run_for(Duration::from_secs(1));
    }
    for slot in restarts_by_second.into_values().flatten() {
        world.restart(slot);
    }
    let all_agree = |world: &World| {
        world.running().all(|(_, swim)| {
            let alive_count = swim.members().filter(|member| member.state == State::Alive).count();
            alive_count == world.running().count()
        })
    };
    let elapsed = world.run_until_done(Duration::from_millis(500), Duration::from_secs(300), all_agree);
    vec![Comparison::within_seconds("all agree after churn of 5 % a minute", 300.0, elapsed)]
}
