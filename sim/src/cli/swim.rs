//! `swim`: measures SWIM membership alone, and prints the results beside the expected values.

use core::time::Duration;
use std::collections::BTreeSet;
use std::time::Instant;

use clap::ValueEnum;
use rivven_cluster::primitives::saturating_u32;
use rivven_sim::components::swim::chaos;
use rivven_sim::components::swim::theory::{
    self, Gate, detection, dissemination, false_deaths, false_suspicions, join, lifeguard, merge, pause,
    quiet_load,
};
use rivven_sim::components::swim::world::{Setting, World};

use super::component::{Component, SeedArguments};

/// The arguments of `swim`.
#[derive(clap::Args)]
#[group(args = ["members", "crashes", "long", "only"], conflicts_with_all = ["narrate", "jobs"])]
pub struct Arguments {
    /// Number of members.
    #[arg(long, default_value_t = 1000)]
    members: usize,
    #[command(flatten)]
    seeds: SeedArguments,
    /// Number of crashes over which the detection time is averaged.
    #[arg(long)]
    crashes: Option<usize>,
    /// Add experiments that take minutes: hours of simulated packet loss, and the experiment from the Lifeguard paper.
    #[arg(long)]
    long: bool,
    /// Run only this measurement; may be repeated.
    #[arg(long, value_name = "MEASUREMENT", conflicts_with = "long")]
    only: Vec<Measurement>,
}

/// A measurement that can be run alone.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Measurement {
    /// Simulation speed and memory use of an idle cluster.
    Speed,
    /// Messages per member and protocol period.
    Load,
    /// Time until a crash is detected.
    Detection,
    /// Time until the survivors of a mass failure have detected it.
    Mass,
    /// Time until an update has reached all members.
    News,
    /// Time until a joining member knows all members, and all members know it.
    Join,
    /// Time until the halves of a partitioned cluster have merged again.
    Merge,
    /// Members that join and leave.
    Churn,
}

/// Runs the measurements. Returns whether all results are as expected.
pub fn run(arguments: &Arguments) -> Result<bool, String> {
    let Arguments {
        members: member_count,
        crashes: crash_count,
        long: includes_long_experiments,
        only: ref selected_measurements,
        ..
    } = *arguments;
    let seed = arguments.seeds.seed;
    // With seeds, the command tests SWIM under random faults instead of measuring it.
    if arguments.seeds.has_any_run_flag() {
        return arguments.seeds.run(&Component::new("swim", &chaos::run_seed));
    }
    if member_count < 4 {
        return Err(format!("--members must be at least 4, but is {member_count}"));
    }
    println!("{member_count} members, seed {seed}");
    let mut unexpected_count = 0;
    let mut print_rows = |rows: Vec<Gate>| {
        for row in rows {
            let marker = if row.holds { "  " } else { "!!" };
            println!("{marker} {:<66} {:<18} {}", row.name, row.expected, row.measured);
            if !row.holds {
                unexpected_count += 1;
            }
        }
    };
    let all_measurements = Measurement::value_variants().iter();
    for measurement in all_measurements
        .filter(|measurement| selected_measurements.is_empty() || selected_measurements.contains(measurement))
    {
        print_rows(measure(*measurement, member_count, seed, crash_count));
    }
    if includes_long_experiments {
        const MEMBERS: usize = 100;
        const MEMBER_HOURS: u64 = 300;
        const FAILURES_MIN: u64 = 2000;
        const PAUSES: u64 = 20;
        print_rows(
            [10, 20].map(|loss_percent| false_deaths(MEMBERS, loss_percent, MEMBER_HOURS, seed)).to_vec(),
        );
        print_rows(
            [5, 10, 20, 30].map(|loss_percent| false_suspicions(loss_percent, FAILURES_MIN, seed)).to_vec(),
        );
        print_rows(vec![pause(MEMBERS, PAUSES, seed)]);
        print_rows(lifeguard(seed));
    }
    if unexpected_count == 0 {
        println!("all results are as expected");
    } else {
        println!("{unexpected_count} results are not as expected");
    }
    Ok(unexpected_count == 0)
}

/// Returns the rows of one measurement.
fn measure(
    measurement: Measurement,
    member_count: usize,
    seed: u64,
    crash_count: Option<usize>,
) -> Vec<Gate> {
    let is_large = member_count > 5000;
    match measurement {
        Measurement::Speed => vec![measure_speed(member_count, seed)],
        Measurement::Load => vec![quiet_load(member_count, seed)],
        Measurement::Detection => {
            detection(member_count, crash_count.unwrap_or(if is_large { 100 } else { 1500 }), seed)
        }
        Measurement::Mass => {
            // Each survivor suspects all others, which takes too much memory if thousands survive.
            let candidate_counts = [1, 2, member_count / 10, member_count / 4, member_count / 2].into_iter();
            let survivor_counts: BTreeSet<usize> =
                candidate_counts.filter(|survivor_count| (1..=500).contains(survivor_count)).collect();
            survivor_counts
                .into_iter()
                .map(|survivor_count| theory::mass_failure(member_count, survivor_count, seed))
                .collect()
        }
        Measurement::News => {
            let repetitions = if is_large { 3 } else { 20 };
            vec![dissemination(member_count, repetitions, seed)]
        }
        Measurement::Join => join(member_count, seed),
        // The longer separation lets each half declare the other one dead.
        Measurement::Merge => {
            let partition_seconds: &[u64] = if member_count <= 1000 { &[60, 150] } else { &[60] };
            partition_seconds.iter().flat_map(|seconds| merge(member_count, *seconds, seed)).collect()
        }
        Measurement::Churn => {
            let minutes = if is_large { 1 } else { 3 };
            theory::churn(member_count, minutes, seed)
        }
    }
}

/// Shortest real time of the speed measurement. A small world simulates ten seconds in a few milliseconds, which is too
/// short to measure.
const SPEED_MEASUREMENT_MIN: Duration = Duration::from_secs(2);

/// Measures how fast a quiet cluster of this size is simulated.
fn measure_speed(member_count: usize, seed: u64) -> Gate {
    let mut world = World::new(Setting::new(member_count, seed));
    let warm_up = Duration::from_secs(2);
    world.run_for(warm_up);
    let started_at = Instant::now();
    let events_before = world.events;
    let mut simulated_seconds = 0.0;
    while started_at.elapsed() < SPEED_MEASUREMENT_MIN {
        world.run_for(Duration::from_secs(10));
        simulated_seconds += 10.0;
    }
    let real_seconds = started_at.elapsed().as_secs_f64();
    // A protocol period lasts one second.
    let micros_per_member_period =
        real_seconds * 1e6 / simulated_seconds / f64::from(saturating_u32(member_count));
    Gate {
        name: "simulated seconds per second, idle".to_owned(),
        expected: "(reported)".to_owned(),
        measured: format!(
            "{:.0}, {} events; {micros_per_member_period:.2} us per member and period, including the simulator; {}",
            simulated_seconds / real_seconds,
            world.events - events_before,
            peak_memory()
        ),
        holds: true,
    }
}

/// Returns the peak memory of this process, as reported by Linux.
fn peak_memory() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    peak.map_or_else(|| "peak memory unknown".to_owned(), |peak| format!("peak memory {}", peak.trim()))
}
