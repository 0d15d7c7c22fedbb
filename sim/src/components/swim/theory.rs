//! Measurements of what SWIM, Lifeguard and arithmetic promise, taken from the production state machine.
//!
//! Each measurement takes a size and a seed, and returns expected values beside measured ones. The theory:
//!
//! * *First detection.* Each of `n - 1` members probes one of `n - 1` others per period. So the round in which a
//!   crashed member is first probed has a geometric distribution with `p = 1 - (1 - 1/(n-1))^(n-1)`. Its mean is
//!   `1/p` rounds, which tends to `e/(e-1) = 1.582` (SWIM §3.1). That holds if each target is drawn independently.
//!   Our members probe their targets in turn, so a given member has not probed the crashed one after k rounds with
//!   probability `1 - k/(n-1)`. The mean is then `Σ (1 - k/(n-1))^(n-1)`: the same limit, but 1.482 instead of 1.530
//!   among ten. Measured in time, a member is probed once per period on average: the first probe after a crash comes
//!   after `(n-1)/n` periods on average, and fails one period later.
//! * *Load.* One ping and one ack per member and period, whatever the size (SWIM §3.1).
//! * *Dissemination.* A rumor with fanout f reaches all members in `O(log n)` rounds (SWIM §4.1).
//! * *False suspicions* with independent loss p and k helpers: `(1 - (1-p)²)(1 - (1-p)⁴)^k` per probe.

use core::time::Duration;

use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::swim::{Caution, Input, State, Stats};

use super::world::{SEED_MEMBERS, Setting, World, id_of, is_death};

/// One measured quantity.
#[derive(Clone, Debug)]
pub struct Gate {
    /// Name of the quantity.
    pub name: String,
    /// Expected value or limit.
    pub expected: String,
    /// Measured value.
    pub measured: String,
    /// Whether the measured value is acceptable.
    pub holds: bool,
}

impl Gate {
    /// Requires the measured value to be within a relative tolerance of the expected value.
    fn near(name: &str, expected: f64, share: f64, measured: f64) -> Gate {
        Gate {
            name: name.to_owned(),
            expected: format!("{expected:.3} ± {:.0} %", share * 100.0),
            measured: format!("{measured:.3}"),
            holds: (measured / expected - 1.0).abs() <= share,
        }
    }

    /// Requires a measured value that does not exceed a limit.
    fn below(name: &str, limit_value: f64, unit: &str, measured: Option<f64>) -> Gate {
        Gate {
            name: name.to_owned(),
            expected: format!("at most {limit_value} {unit}"),
            measured: measured.map_or_else(|| "never".to_owned(), |value| format!("{value:.3} {unit}")),
            holds: measured.is_some_and(|value| value <= limit_value),
        }
    }

    /// Requires something to have happened within a number of seconds.
    fn within(name: &str, seconds: f64, elapsed: Option<Duration>) -> Gate {
        Gate::below(name, seconds, "s", elapsed.map(|elapsed| elapsed.as_secs_f64()))
    }
}

const TICK: Duration = Duration::from_millis(50);

#[expect(clippy::as_conversions, clippy::cast_precision_loss, reason = "counts below 2^52")]
fn float(n: u64) -> f64 {
    n as f64
}

fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / float(to_u64(values.len()))
}

/// Returns the sum of a counter over the running members.
fn total(world: &World, counter: fn(&Stats) -> u64) -> u64 {
    world.running().map(|(_, swim)| counter(swim.stats())).sum()
}

/// Returns the value below which the given share of the values lies.
fn quantile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let skipped =
        (0..sorted.len()).filter(|at| float(to_u64(*at)) < share * float(to_u64(sorted.len()))).count();
    sorted.get(skipped.saturating_sub(1)).copied().unwrap_or_default()
}

/// Measures the messages per member and period in a quiet cluster.
#[must_use]
pub fn quiet_load(members: usize, seed: u64) -> Gate {
    let mut world = World::new(Setting::new(members, seed));
    world.run_for(Duration::from_secs(3));
    let before = world.datagrams;
    let periods = 20_u32;
    world.run_for(Duration::from_secs(u64::from(periods)));
    let sent = float(world.datagrams - before) / float(to_u64(members) * u64::from(periods));
    Gate::near("messages a member and period", 2.0, 0.025, sent)
}

/// Checks that every running member considers exactly the running members alive.
#[must_use]
pub fn is_whole(world: &World) -> bool {
    let running_count = world.running().count();
    let mut members = world.running();
    let Some((_, first)) = members.next() else { return true };
    let first_hash = first.membership_hash();
    first.size() == running_count
        && members.all(|(_, swim)| swim.size() == running_count && swim.membership_hash() == first_hash)
}

/// Checks that [`is_whole`] holds, and that the tables hold only members that are alive.
pub(super) fn is_whole_without_suspects(world: &World) -> bool {
    is_whole(world)
        && world.running().all(|(_, swim)| swim.members().all(|known| known.state == State::Alive))
}

/// Checks that no running member considers `member` alive or suspect.
#[must_use]
pub fn is_dead_to_all(world: &World, member: usize) -> bool {
    world.running().all(|(_, swim)| {
        let state = swim.member(id_of(member)).map(|member| member.state);
        state.is_none_or(|state| !state.is_live())
    })
}

/// Measures how quickly `crashes` crashes are detected. A hundredth of the members crashes at a time.
#[must_use]
pub fn detection(members: usize, crashes: usize, seed: u64) -> Vec<Gate> {
    let at_once = (members / 100).max(1);
    let mut rounds = Vec::new();
    let mut waits = Vec::new();
    let mut last = Vec::new();
    let mut run = 0;
    while rounds.len() < crashes {
        let mut world = World::new(Setting::new(members, seed.wrapping_mul(1_000_003).wrapping_add(run)));
        run += 1;
        // The crashes happen at different points of the protocol period.
        world.run_for(Duration::from_secs(3) + Duration::from_millis(run * 37 % 1000));
        let victims: Vec<usize> = (0..at_once).map(|index| (index * 97 + 1) % members).collect();
        let crashed = world.now();
        for victim in victims.iter() {
            world.crash(*victim);
        }
        let longest = Duration::from_secs(if members > 5000 { 8 } else { 150 });
        let done = |world: &World| victims.iter().all(|victim| is_dead_to_all(world, *victim));
        let elapsed = world.run_until_done(Duration::from_millis(200), longest, done);
        last.extend(elapsed.map(|elapsed| elapsed.as_secs_f64()));
        for victim in &victims {
            let keys_of_victim = (*victim, 0)..(*victim + 1, 0);
            let pings = world.pings_to_crashed.range(keys_of_victim).map(|(_, at)| *at);
            let Some(first) = pings.min() else { continue };
            let wait = first.saturating_since(crashed).as_secs_f64();
            waits.push(wait);
            rounds.push(wait.floor() + 1.0);
        }
    }
    let others = float(to_u64(members - 1));
    let theory: f64 = (0..members).map(|k| (1.0 - float(to_u64(k)) / others).max(0.0).powf(others)).sum();
    // The bounds of 5 % are meant for 1500 samples. With fewer samples they are three standard errors: the standard
    // deviation of the rounds is 0.6 of their mean, and that of the waits, which are about exponential, is their
    // mean.
    let error = 3.0 / float(to_u64(rounds.len())).sqrt();
    let (of_rounds, of_waits) = if members > 5000 {
        (0.15, 0.15)
    } else if rounds.len() >= 1500 {
        (0.05, 0.05)
    } else {
        (0.6 * error, error)
    };
    let mut gates = vec![
        Gate::near("first detection, rounds", theory, of_rounds, mean(&rounds)),
        Gate::near(
            "first probe of a crashed member, periods",
            others / (others + 1.0),
            of_waits,
            mean(&waits),
        ),
    ];
    if !last.is_empty() {
        let p50 = quantile(&last, 0.5);
        let p99 = quantile(&last, 0.99);
        gates.push(Gate {
            name: "crash known to all, periods p50 / p99".to_owned(),
            expected: "(reported)".to_owned(),
            measured: format!("{p50:.1} / {p99:.1}"),
            holds: true,
        });
    }
    gates
}

/// Returns the maximum suspicion timeout of `Timing::LAN`.
#[must_use]
pub fn suspicion_longest(members: usize) -> Duration {
    Duration::from_secs_f64(24.0 * float(to_u64(members)).log10().max(1.0))
}

/// Returns the time within which the manual promises that all survivors detect a mass failure.
#[must_use]
pub fn mass_failure_limit(members: usize) -> Duration {
    suspicion_longest(members) + Duration::from_secs(15 + to_u64(members) / 64)
}

/// Measures the time until `survivors` members have declared all others dead, which crashed at once.
#[must_use]
pub fn mass_failure(members: usize, survivors: usize, seed: u64) -> Gate {
    let mut world = World::new(Setting::new(members, seed));
    world.run_for(Duration::from_secs(3));
    for member in survivors..members {
        world.crash(member);
    }
    let limit = mass_failure_limit(members);
    let is_done = |world: &World| world.running().all(|(_, swim)| swim.size() == survivors);
    let elapsed = world.run_until_done(Duration::from_millis(500), limit * 4, is_done);
    let name = format!("crash of {} members known to all {survivors} survivors", members - survivors);
    Gate::within(&name, float(limit.as_secs()), elapsed)
}

/// Measures the time until all members know a new description of one member.
#[must_use]
pub fn dissemination(members: usize, tries: u64, seed: u64) -> Gate {
    let mut world = World::new(Setting::new(members, seed));
    world.run_for(Duration::from_secs(3));
    let mut times = Vec::new();
    for number in 0..tries {
        let member = to_usize(number * 13) % members;
        world.send_input(member, Input::Describe(number.to_le_bytes().to_vec()));
        world.run_for(Duration::from_millis(1));
        let epoch = world.swim(member).expect("it runs").record().epoch;
        let all = to_u64(members) - to_u64(members / 10_000);
        let knows = |world: &World| {
            let known = world.running().filter(|(_, swim)| {
                swim.member(id_of(member)).is_some_and(|member| member.record.epoch == epoch)
            });
            to_u64(known.count()) >= all
        };
        if let Some(elapsed) = world.run_until_done(TICK, Duration::from_secs(30), knows) {
            times.push(elapsed.as_secs_f64());
        }
        world.run_for(Duration::from_secs(5));
    }
    let gossip_interval_seconds = 0.2;
    let limit = rumor_rounds(members) * gossip_interval_seconds;
    Gate::below("news known to 99.99 %, median", limit, "s", Some(quantile(&times, 0.5)))
}

/// Returns the rounds of a rumor with fanout 3, by the logistic law: `x(t) = 1 / (1 + (n+1) e^(-f t / 2))`.
fn rumor_rounds(members: usize) -> f64 {
    let n = float(to_u64(members));
    let reached = |rounds: f64| 1.0 / (1.0 + (n + 1.0) * (-1.5 * rounds).exp());
    let mut rounds = 1.0;
    while reached(rounds) < 0.9999 {
        rounds += 1.0;
    }
    rounds
}

/// Measures how quickly two halves merge after a partition of `cut` seconds.
#[must_use]
pub fn merge(members: usize, cut: u64, seed: u64) -> Vec<Gate> {
    let mut world = World::new(Setting::new(members, seed));
    world.run_for(Duration::from_secs(3));
    world.split(members / 2);
    world.run_for(Duration::from_secs(cut));
    world.reunite();
    world.event_filter = is_death;
    let held_dead = world.running().next().map_or(0, |(_, swim)| members - swim.size());
    let sent = world.datagrams;
    let limit = if members <= 100 {
        5
    } else if members <= 1000 {
        10
    } else {
        30
    };
    let elapsed = world.run_until_done(TICK, Duration::from_secs(2 * limit), is_whole_without_suspects);
    world.run_for(Duration::from_secs(5));
    let deaths = world.reported_events.len();
    let name = format!(
        "whole after {cut} s in halves ({held_dead} declared dead), {} datagrams",
        world.datagrams - sent
    );
    vec![
        Gate::within(&name, float(limit), elapsed),
        Gate::below(
            &format!("healthy members declared dead in the merge after {cut} s"),
            0.0,
            "",
            Some(float(to_u64(deaths))),
        ),
    ]
}

/// Measures how quickly a new member that knows three addresses joins.
#[must_use]
pub fn join(members: usize, seed: u64) -> Vec<Gate> {
    let mut world = World::new(Setting::new(members, seed));
    world.run_for(Duration::from_secs(3));
    let joiner = world.join();
    let size = |world: &World| world.swim(joiner).map_or(0, |swim| swim.size());
    let knows_all = world.run_until_done(TICK, Duration::from_secs(60), |world| size(world) > members);
    let whole = world.run_until_done(TICK, Duration::from_secs(60), is_whole);
    let total_time = knows_all.zip(whole).map(|(first_phase, second_phase)| first_phase + second_phase);
    let limit = if members <= 1000 { 3.0 } else { 10.0 };
    vec![
        Gate::within("a newcomer knows all", limit, knows_all),
        Gate::within("and is known to all", limit, total_time),
    ]
}

/// Measures the false deaths per member and hour when datagrams are lost.
#[must_use]
pub fn false_deaths(members: usize, loss_percent: u64, hours: u64, seed: u64) -> Gate {
    let setting = Setting { loss_ppm: loss_percent * 10_000, ..Setting::new(members, seed) };
    let mut world = World::new(setting);
    let seconds = hours * 3600 / to_u64(members);
    world.run_for(Duration::from_secs(seconds));
    let dead = total(&world, |stats| stats.declared_dead);
    let limit = if loss_percent <= 10 { 0.0 } else { 0.05 };
    let name = format!("false deaths a member and hour at {loss_percent} % loss, {hours} h");
    Gate::below(&name, limit, "", Some(float(dead) / float(hours)))
}

/// Measures the share of probes that fail although their target is healthy, without the probe over a stream.
#[must_use]
pub fn false_suspicions(loss_percent: u64, failures: u64, seed: u64) -> Gate {
    let caution = Caution { stream_ping: false, awareness: false, ..Caution::ALL };
    let setting = Setting { loss_ppm: loss_percent * 10_000, caution, ..Setting::new(100, seed) };
    let p = float(loss_percent) / 100.0;
    let theory = (1.0 - (1.0 - p).powi(2)) * (1.0 - (1.0 - p).powi(4)).powi(3);
    let mut world = World::new(setting);
    // Runs until there are enough failures for a small error of the mean.
    while total(&world, |stats| stats.probes_failed) < failures {
        world.run_for(Duration::from_secs(10));
    }
    let failed = total(&world, |stats| stats.probes_failed);
    let measured = float(failed) / float(total(&world, |stats| stats.probes));
    Gate::near(
        &format!("probes that fail at {loss_percent} % loss, a thousand"),
        theory * 1e3,
        0.1,
        measured * 1e3,
    )
}

/// Checks that a member that was paused for half a minute does not declare others dead.
#[must_use]
pub fn pause(members: usize, tries: u64, seed: u64) -> Gate {
    let mut deaths = 0;
    for number in 0..tries {
        let mut world = World::new(Setting::new(members, seed + number));
        world.event_filter = is_death;
        world.run_for(Duration::from_secs(3) + Duration::from_millis(number * 91));
        world.pause(0, Duration::from_secs(30));
        world.run_for(Duration::from_secs(90));
        deaths += to_u64(world.deaths(1..).count());
    }
    let name = format!("healthy members declared dead by one that was stopped for 30 s, {tries} runs");
    Gate::below(&name, 0.0, "", Some(float(deaths)))
}

/// Repeats Lifeguard's experiment: some of a hundred members are paused again and again. Compares the false deaths of
/// healthy members with and without Lifeguard's extensions.
#[must_use]
pub fn lifeguard(seed: u64) -> Vec<Gate> {
    let without = slow_members(Caution::NONE, seed);
    let with = slow_members(Caution::ALL, seed);
    let factor = float(without) / float(with.max(1));
    vec![Gate {
        name: "false deaths of healthy members, plain SWIM against ours".to_owned(),
        expected: "at least 50 times fewer".to_owned(),
        measured: format!("{without} against {with}: {factor:.0} times"),
        holds: factor >= 50.0,
    }]
}

/// Pauses different numbers of members again and again, and counts the false deaths of the other members.
fn slow_members(caution: Caution, seed: u64) -> u64 {
    let mut deaths = 0;
    for slow in [1, 4, 16, 32_usize] {
        for pause in [1_000, 4_000, 16_000, 32_000] {
            let mut world = World::new(Setting { caution, ..Setting::new(100, seed + to_u64(slow)) });
            world.event_filter = is_death;
            let mut played = 0;
            while played < 120_000 {
                // They run only for a moment between pauses: long enough to send their claims and to receive a few
                // messages.
                for member in 0..slow {
                    world.starve(member, Duration::from_millis(pause), 2);
                }
                world.run_for(Duration::from_millis(pause + 1));
                played += pause + 1;
            }
            deaths += to_u64(world.deaths(slow..).count());
        }
    }
    deaths
}

/// Measures how long the members need to agree again after churn, in which 5 % of them crash and restart per minute.
#[must_use]
pub fn churn(members: usize, minutes: u64, seed: u64) -> Vec<Gate> {
    let mut world = World::new(Setting::new(members, seed));
    world.run_for(Duration::from_secs(3));
    let each_second = (members / 20 / 60).max(1);
    let mut down = SortedMap::<u64, Vec<usize>>::new();
    let mut next = SEED_MEMBERS;
    for second in 0..minutes * 60 {
        for _ in 0..each_second {
            if world.swim(next).is_some() {
                world.crash(next);
                down.entry(second + 30).or_default().push(next);
            }
            // The members crash in turn, except for the seeds.
            next = SEED_MEMBERS + (next + 1 - SEED_MEMBERS) % (members - SEED_MEMBERS);
        }
        for member in down.remove(&second).unwrap_or_default() {
            world.restart(member);
        }
        world.run_for(Duration::from_secs(1));
    }
    for member in down.into_values().flatten() {
        world.restart(member);
    }
    let elapsed = world.run_until_done(Duration::from_millis(500), Duration::from_secs(300), |world| {
        world.running().all(|(_, swim)| {
            swim.members().filter(|known| known.state == State::Alive).count() == world.running().count()
        })
    });
    vec![Gate::within("all agree after churn of 5 % a minute", 300.0, elapsed)]
}
