//! `swim`: measures SWIM membership alone, and prints the results beside the expected values.
//!
//! Each row of the output is a [`Comparison`]: a measured value with the bound that it must meet.

use core::time::Duration;
use std::collections::BTreeSet;
use std::time::Instant;

use clap::ValueEnum;
use rivven_cluster::primitives::saturating_u32;
use rivven_sim::components::swim::chaos;
use rivven_sim::components::swim::theory::{self, Comparison};
use rivven_sim::components::swim::world::{Setting, World};

use super::Status;
use super::component::{Component, SeedArguments};

/// A cluster with more members than this gets fewer repetitions, because each takes long.
const SMALL_CLUSTER_MEMBERS_MAX: usize = 5000;
/// Maximum number of survivors of a mass failure. Each survivor suspects all other members, which takes much memory.
const SURVIVORS_MAX: usize = 500;
/// Maximum number of members with which the merge after a long network partition is measured.
const LONG_PARTITION_MEMBERS_MAX: usize = 1000;
/// Shortest real time of the speed measurement. A small cluster simulates ten seconds in a few milliseconds, which is too
/// short to measure.
const SPEED_MEASUREMENT_MIN: Duration = Duration::from_secs(2);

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

/// Runs the measurements. Passes if all results are as expected.
pub fn run(arguments: &Arguments) -> Result<Status, String> {
    // With a flag such as `--seeds`, the command tests SWIM under random faults instead of measuring it.
    if arguments.seeds.has_any_run_flag() {
        return arguments.seeds.run(&Component::new("swim", &chaos::run_seed));
    }
    let member_count = arguments.members;
    let seed = arguments.seeds.seed;
    if member_count < 4 {
        return Err(format!("--members must be at least 4, but is {member_count}"));
    }
    println!("{member_count} members, seed {seed}");
    let mut unexpected_count = 0;
    let mut print_rows = |rows: Vec<Comparison>| {
        for row in rows {
            let marker = if row.is_as_expected { "  " } else { "!!" };
            println!("{marker} {:<66} {:<18} {}", row.name, row.expected, row.measured);
            if !row.is_as_expected {
                unexpected_count += 1;
            }
        }
    };
    for measurement in Measurement::value_variants() {
        if arguments.only.is_empty() || arguments.only.contains(measurement) {
            print_rows(measure(*measurement, member_count, seed, arguments.crashes));
        }
    }
    if arguments.long {
        const MEMBER_COUNT: usize = 100;
        // The simulated hours, summed over all members.
        const MEMBER_HOURS: u64 = 300;
        const FAILED_PROBES_MIN: u64 = 2000;
        const PAUSE_COUNT: u64 = 20;
        let false_deaths =
            |loss_percent| theory::false_deaths(MEMBER_COUNT, loss_percent, MEMBER_HOURS, seed);
        let false_suspicions = |loss_percent| theory::false_suspicions(loss_percent, FAILED_PROBES_MIN, seed);
        print_rows([10, 20].map(false_deaths).to_vec());
        print_rows([5, 10, 20, 30].map(false_suspicions).to_vec());
        print_rows(vec![theory::pause(MEMBER_COUNT, PAUSE_COUNT, seed)]);
        print_rows(theory::lifeguard(seed));
    }
    if unexpected_count == 0 {
        println!("all results are as expected");
    } else {
        println!("{unexpected_count} results are not as expected");
    }
    Ok(Status::passed_if(unexpected_count == 0))
}

/// Returns the rows of one measurement. `crash_count` is the value of `--crashes`.
fn measure(
    measurement: Measurement,
    member_count: usize,
    seed: u64,
    crash_count: Option<usize>,
) -> Vec<Comparison> {
    let is_large = member_count > SMALL_CLUSTER_MEMBERS_MAX;
    match measurement {
        Measurement::Speed => vec![measure_speed(member_count, seed)],
        Measurement::Load => vec![theory::idle_load(member_count, seed)],
        Measurement::Detection => {
            let default_crash_count = if is_large { 100 } else { 1500 };
            theory::detection(member_count, crash_count.unwrap_or(default_crash_count), seed)
        }
        Measurement::Mass => {
            let mut survivor_counts =
                BTreeSet::from([1, 2, member_count / 10, member_count / 4, member_count / 2]);
            survivor_counts.retain(|count| (1..=SURVIVORS_MAX).contains(count));
            survivor_counts
                .into_iter()
                .map(|survivor_count| theory::mass_failure(member_count, survivor_count, seed))
                .collect()
        }
        Measurement::News => {
            let repetitions = if is_large { 3 } else { 20 };
            vec![theory::dissemination(member_count, repetitions, seed)]
        }
        Measurement::Join => theory::join(member_count, seed),
        Measurement::Merge => {
            // In the longer network partition, each half declares the other one dead.
            let partition_seconds: &[u64] =
                if member_count <= LONG_PARTITION_MEMBERS_MAX { &[60, 150] } else { &[60] };
            partition_seconds.iter().flat_map(|seconds| theory::merge(member_count, *seconds, seed)).collect()
        }
        Measurement::Churn => {
            let minutes = if is_large { 1 } else { 3 };
            theory::churn(member_count, minutes, seed)
        }
    }
}

/// Measures how fast an idle cluster of this size is simulated.
fn measure_speed(member_count: usize, seed: u64) -> Comparison {
    let mut world = World::new(Setting::new(member_count, seed));
    let warm_up = Duration::from_secs(2);
    world.run_for(warm_up);
    let started_at = Instant::now();
    let event_count_before = world.handled_event_count;
    let step = Duration::from_secs(10);
    let mut simulated_seconds = 0.0;
    while started_at.elapsed() < SPEED_MEASUREMENT_MIN {
        world.run_for(step);
        simulated_seconds += step.as_secs_f64();
    }
    let real_seconds = started_at.elapsed().as_secs_f64();
    // A protocol period lasts one second, so `simulated_seconds` is also the number of periods.
    let micros_per_period = real_seconds * 1e6 / simulated_seconds;
    let micros_per_member_period = micros_per_period / f64::from(saturating_u32(member_count));
    Comparison {
        name: "simulated seconds per second, idle".to_owned(),
        expected: "(reported)".to_owned(),
        measured: format!(
            "{:.0}, {} events; {micros_per_member_period:.2} us per member and period, including the simulator; {}",
            simulated_seconds / real_seconds,
            world.handled_event_count - event_count_before,
            describe_peak_memory()
        ),
        // The speed is only reported, and has no bound.
        is_as_expected: true,
    }
}

/// Describes the peak resident memory of this process, which Linux reports as `VmHWM`.
fn describe_peak_memory() -> String {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    match status.lines().find_map(|line| line.strip_prefix("VmHWM:")) {
        Some(peak) => format!("peak memory {}", peak.trim()),
        None => "peak memory unknown".to_owned(),
    }
}
