//! `stores`, `groups`, `load` and `links`: run many seeds of one component world.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Instant;

use anstream::println;
use rivven_sim::runtime::lock::lock;
use rivven_sim::search::sweep::each_seed;
use rivven_sim::storage::threads;
use rivven_sim::{groups, links, load};

use super::hunt::one_by_one;

/// Number of seeds from which every event must have happened.
const COVERING_SEEDS: u64 = 500;

/// The arguments of `stores`, `groups`, `load` and `links`.
#[derive(clap::Args)]
pub struct Arguments {
    /// First seed.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of seeds.
    #[arg(long, default_value_t = 1000)]
    seeds: u64,
    /// Stop at the first seed that fails, and print it as one line of JSON.
    #[arg(long)]
    hunt: bool,
    /// Run only the first seed, and print what happens in it.
    #[arg(long, conflicts_with = "hunt")]
    narrate: bool,
}

/// How often each event happened in a run, and the rule that it broke.
type Played = (Vec<(&'static str, u64)>, Option<String>);

/// Tests the threads of one node's segment log. Returns whether all invariants held.
pub fn stores(arguments: &Arguments) -> Result<bool, String> {
    run("stores", arguments, |seed, narrates| {
        let outcome = threads::play(seed, narrates);
        if narrates {
            println!("trace-hash: {:016x}", outcome.trace);
        }
        (outcome.marks.all().into(), outcome.violation)
    })
}

/// Tests one consumer group. Returns whether all invariants held.
pub fn groups(arguments: &Arguments) -> Result<bool, String> {
    run("groups", arguments, |seed, narrates| {
        let outcome = groups::play(seed, narrates);
        (groups::MARKS.into_iter().zip(outcome.marks).collect(), outcome.violation)
    })
}

/// Tests three nodes under load. Returns whether all invariants held.
pub fn load(arguments: &Arguments) -> Result<bool, String> {
    run("load", arguments, |seed, narrates| {
        let (disturbance, violation) = load::play(seed);
        if narrates {
            println!("{disturbance}");
        }
        (vec![(disturbance, 1)], violation)
    })
}

/// Tests transfers of records over one link. Returns whether all invariants held.
pub fn links(arguments: &Arguments) -> Result<bool, String> {
    run("links", arguments, |seed, narrates| {
        let played = links::play(seed);
        if let (true, Ok(measured)) = (narrates, &played) {
            println!("{}: {measured}", links::Case::of(seed));
        }
        (Vec::new(), played.err())
    })
}

fn run(command: &str, arguments: &Arguments, play: fn(u64, bool) -> Played) -> Result<bool, String> {
    let Arguments { seed: from, seeds, .. } = *arguments;
    let end = from
        .checked_add(seeds)
        .filter(|end| *end > from)
        .ok_or("--seeds must be at least 1, and the last seed must fit into 64 bits")?;
    // Panics are reported as violations, so they are not printed.
    std::panic::set_hook(Box::new(|_| {}));
    if arguments.narrate {
        return Ok(report(command, play(from, true).1.map(|text| (from, text)).as_slice()));
    }
    if arguments.hunt {
        return one_by_one(from, seeds, |seed| play(seed, false).1);
    }
    let began = Instant::now();
    let found = Mutex::new((BTreeMap::<&str, u64>::new(), Vec::new()));
    let jobs = std::thread::available_parallelism().map_or(1, usize::from);
    each_seed(from..end, (1, 1), jobs, |seed| {
        let (marks, violation) = play(seed, false);
        let mut found = lock(&found);
        marks.into_iter().for_each(|(name, count)| *found.0.entry(name).or_default() += count);
        found.1.extend(violation.map(|text| (seed, text)));
        true
    });
    let (marks, mut broken) = found.into_inner().unwrap_or_default();
    broken.sort_unstable();
    marks.iter().for_each(|(name, count)| println!("{count:>12} {name}"));
    println!("{seeds} seeds in {:.1} s", began.elapsed().as_secs_f64());
    let idle: Vec<&str> = marks.iter().filter(|(_, count)| **count == 0).map(|(name, _)| *name).collect();
    let is_covered = idle.is_empty() || seeds < COVERING_SEEDS;
    if !is_covered {
        println!("never happened: {}", idle.join(", "));
    }
    Ok(report(command, &broken) && is_covered)
}

fn report(command: &str, broken: &[(u64, String)]) -> bool {
    for (seed, text) in broken {
        println!("seed {seed}: {text}");
        println!("  replay: cargo run --release -p rivven-sim -- {command} --narrate --seed {seed}");
    }
    println!("{}", if broken.is_empty() { "no violation" } else { "VIOLATED" });
    broken.is_empty()
}
