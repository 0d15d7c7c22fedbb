//! Tools that find and explain violations: sweeps, exhaustive search, shrinking, and locating the time of the cause.

pub mod explore;
pub mod inevitable;
pub mod shrink;

use core::ops::Range;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use clap::{Arg, ArgMatches, arg, value_parser};
use rivven_cluster::primitives::lock;

/// Minimum number of seeds at which a sweep must cover every kind of fault and every coverage mark.
pub const COVERAGE_SEEDS_MIN: u64 = 800;

/// The `(shard_number, shard_count)` that selects all seeds: shard 1 of 1.
#[doc(hidden)]
pub const UNSHARDED: (u64, u64) = (1, 1);

/// Calls `run_seed` for each seed of a shard, on `jobs` threads. Stops when `run_seed` returns `false`.
///
/// `shard` is `(shard_number, shard_count)`, and shards are numbered from 1.
pub fn for_each_seed(
    seeds: Range<u64>,
    shard: (u64, u64),
    jobs: usize,
    run_seed: impl Fn(u64) -> bool + Sync,
) {
    let (shard_number, shard_count) = shard;
    let remaining_seeds = Mutex::new(seeds);
    let should_stop = AtomicBool::new(false);
    let worker = || {
        while !should_stop.load(Ordering::Relaxed) {
            let Some(seed) = lock(&remaining_seeds).next() else { return };
            // The last shard, whose number is `shard_count`, gets the seeds with the remainder 0.
            let is_in_shard = seed % shard_count == shard_number % shard_count;
            if !is_in_shard {
                continue;
            }
            let should_continue = run_seed(seed);
            if !should_continue {
                should_stop.store(true, Ordering::Relaxed);
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(worker);
        }
    });
}

/// Parses a text such as `1/4` into `(shard_number, shard_count)`.
///
/// # Errors
///
/// A message for the user, if the text has another form or the shard does not exist.
pub fn parse_shard(text: &str) -> Result<(u64, u64), String> {
    if let Some((shard_number, shard_count)) = text.split_once('/')
        && let Ok(shard_number) = shard_number.parse::<u64>()
        && let Ok(shard_count) = shard_count.parse::<u64>()
        && (1..=shard_count).contains(&shard_number)
    {
        return Ok((shard_number, shard_count));
    }
    Err(format!("{text:?} is no part: say 1/4 for the first of four"))
}

/// Returns the number of CPUs, or 1 if it is unknown. It is the default number of runs in parallel.
pub fn cpu_count() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

pub(super) fn jobs_flag() -> Arg {
    let flag = arg!(--jobs <JOBS> "Number of runs in parallel").value_parser(value_parser!(usize));
    flag.default_value(cpu_count().to_string())
}

/// Returns the value of an argument that is required or has a default.
pub(super) fn argument_value<T: Clone + Send + Sync + 'static>(matches: &ArgMatches, name: &str) -> T {
    matches.get_one(name).cloned().expect("clap has checked the argument")
}
