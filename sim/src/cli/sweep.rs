//! `sweep`: runs many seeds, and prints their violations, speed and coverage.

use core::time::Duration;
use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use indicatif::{ProgressBar, ProgressStyle};
use rivven_sim::checkers::{Exemption, Rule};
use rivven_sim::cluster::observe::coverage::Mark;
use rivven_sim::cluster::search::shards::{Shard, parse_shard};
use rivven_sim::cluster::search::sweep::{Order, Summary, sweep};
use rivven_sim::kit::faults::FaultKind;
use rivven_sim::kit::search::processors;
use rivven_sim::kit::trace::TRACE_FORMAT;
use rivven_sim::scenario::WorldKind;

/// The arguments of `sweep`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Number of seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    /// First seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    /// World to run the seeds in.
    #[arg(long, default_value_t = WorldKind::Pure)]
    world: WorldKind,
    /// Number of runs in parallel. The default is the number of CPUs.
    #[arg(long)]
    jobs: Option<usize>,
    /// Run only shard I of N (counted from 1), to divide a sweep among hosts.
    #[arg(long, value_name = "I/N", value_parser = parse_shard, default_value = "1/1")]
    shard: (u64, u64),
    /// Stop after this many minutes, even if seeds remain.
    #[arg(long)]
    minutes: Option<u64>,
    /// Do not inject this kind of fault; may be repeated.
    #[arg(long, value_name = "KIND")]
    without: Vec<FaultKind>,
    /// Run only seeds whose plan has this kind of fault; if repeated, any of the kinds is enough.
    #[arg(long, value_name = "KIND")]
    only: Vec<FaultKind>,
    /// Run only seeds whose state is in a database.
    #[arg(long)]
    on_disk: bool,
    /// Print the trace hash of each seed.
    #[arg(long)]
    hashes: bool,
    /// Do not check this invariant; may be repeated.
    #[arg(long, value_name = "INVARIANT")]
    ignore: Vec<Rule>,
    /// Write the result to this file, for `merge`.
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
}

impl Arguments {
    /// Returns the arguments of a short sweep, which runs if no command is given.
    pub fn short() -> Arguments {
        Arguments {
            on_disk: false,
            seeds: 100,
            from: 1,
            world: WorldKind::Pure,
            jobs: None,
            shard: (1, 1),
            minutes: None,
            without: Vec::new(),
            only: Vec::new(),
            hashes: false,
            ignore: Vec::new(),
            save: None,
        }
    }
}

/// Runs the sweep.
pub fn run(arguments: &Arguments) -> Result<bool, String> {
    super::seed_range(arguments.from, 1)?;
    if let Some(kind) = arguments.only.iter().find(|kind| !kind.is_of(arguments.world)) {
        return Err(format!("the {} world has no fault {kind}; choose another --world", arguments.world));
    }
    let processors = processors();
    let without: BTreeSet<FaultKind> = arguments.without.iter().copied().collect();
    let order = Order {
        world: arguments.world,
        from: arguments.from,
        seeds: arguments.seeds,
        shard: arguments.shard,
        jobs: arguments.jobs.unwrap_or(processors),
        without,
        only: arguments.only.iter().copied().collect(),
        ignored: arguments.ignore.iter().copied().collect(),
        only_on_disk: arguments.on_disk,
        stops_at_violation: false,
        has_hashes: arguments.hashes,
    };
    let flags = super::flags(&arguments.without, &arguments.ignore);
    let bar = progress(order.seeds / order.shard.1)?;
    let started = Instant::now();
    let limit = arguments.minutes.map(|minutes| Duration::from_secs(minutes * 60));
    let is_cut_short = AtomicBool::new(false);
    let summary = sweep(&order, |scenario, report| {
        if arguments.hashes {
            bar.suspend(|| println!("seed {}: trace-hash: {:016x}", scenario.seed, report.hash));
        }
        if let Some(violation) = &report.violation {
            let (seed, replay) = (scenario.seed, super::replay(scenario));
            let commit = super::commit();
            bar.suspend(|| {
                println!(
                    "seed {seed}: VIOLATION {violation}\n  commit {commit}, trace format {TRACE_FORMAT}"
                );
                println!("  replay: {replay}{flags}");
            });
        }
        bar.inc(1);
        if bar.is_hidden() {
            print_progress(bar.position(), order.seeds / order.shard.1, started.elapsed());
        }
        let continues = limit.is_none_or(|limit| started.elapsed() < limit);
        is_cut_short.fetch_or(!continues, Ordering::Relaxed);
        continues
    });
    bar.finish_and_clear();
    print(&summary, arguments.world, started.elapsed());
    let is_clean = summary.is_clean(arguments.world);
    if let Some(path) = &arguments.save {
        let is_whole = !is_cut_short.into_inner();
        let shard = Shard { commit: super::commit(), order, is_whole, took: started.elapsed(), summary };
        super::save(path, &shard.to_text())?;
    }
    Ok(is_clean)
}

/// Prints a line for each tenth of the seeds, if standard error is not a terminal.
fn print_progress(done: u64, seeds: u64, took: Duration) {
    let tenth = (seeds / 10).max(1);
    if done.is_multiple_of(tenth) && seeds >= 100 {
        let rate = in_float(done) / took.as_secs_f64();
        eprintln!("{done} of {seeds} seeds, {rate:.1} seeds/s");
    }
}

/// Creates a progress bar, which is hidden if standard error is not a terminal.
fn progress(seeds: u64) -> Result<ProgressBar, String> {
    let bar = if std::io::stderr().is_terminal() { ProgressBar::new(seeds) } else { ProgressBar::hidden() };
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} seeds, {per_sec}, {eta} left {msg}");
    bar.set_style(style.map_err(|error| error.to_string())?);
    Ok(bar)
}

/// Prints the result of a sweep.
pub fn print(summary: &Summary, world: WorldKind, took: Duration) {
    let (wall, simulated) = (took.as_secs_f64(), summary.simulated.as_secs_f64());
    let seeds = in_float(summary.seeds.max(1));
    println!(
        "{} seeds in {wall:.1} s, {world} world: {:.1} seeds/s, {:.0} simulated seconds per second",
        summary.seeds,
        seeds / wall,
        simulated / wall
    );
    if summary.events > 0 {
        println!("{:.0} events per second", in_float(summary.events) / wall);
    }
    let each = |count: u64| in_float(count) / seeds;
    println!(
        "average per seed: {:.1} simulated seconds, {:.0} acknowledged commands, {:.1} faults that had an effect",
        simulated / seeds,
        each(summary.counts.done),
        each(summary.effective_faults)
    );
    println!("  and {:.1} elections, {:.1} restarts", each(summary.elections), each(summary.restarts));
    println!(
        "commands: {} acknowledged, {} failed, {} unknown",
        summary.counts.done, summary.counts.failed, summary.counts.unknown
    );
    println!("effects of the faults:");
    for kind in &summary.planned {
        println!("  {:<18} {:>12}", kind.name(), summary.effects.of(*kind));
    }
    println!("coverage marks:");
    for mark in Mark::ALL.iter().filter(|mark| mark.is_of(world)) {
        println!("  {:<60} {:>12}", mark.to_string(), summary.marks.of(*mark));
    }
    print_tally(summary);
    if summary.forgiven > 0 {
        println!(
            "in {} runs a disk lost synced data, which Raft does not tolerate; most checks were skipped",
            summary.forgiven
        );
    }
    if summary.undecided > 0 {
        println!("in {} runs the linearizability check reached its step limit", summary.undecided);
    }
    print_verdict(summary, world);
}

fn print_tally(summary: &Summary) {
    println!("{:<72} {:>8} {:>12}", "judged by each rule:", "runs", "cases");
    for rule in Rule::ALL {
        let count = summary.tally.judged(*rule);
        println!("  {rule:<70} {:>8} {:>12}", count.runs, count.cases);
    }
    println!("{:<72} {:>8} {:>12}", "exemptions:", "runs", "cases");
    for exemption in Exemption::ALL {
        let count = summary.tally.exempted(*exemption);
        println!("  {exemption:<70} {:>8} {:>12}  {}", count.runs, count.cases, exemption.ground());
    }
}

/// Converts a count for rates and averages, which are rounded anyway.
#[expect(clippy::as_conversions, reason = "there is no other way from u64 to f64")]
fn in_float(count: u64) -> f64 {
    count as f64
}

fn print_verdict(summary: &Summary, world: WorldKind) {
    if summary.is_covering() {
        for kind in summary.idle_faults() {
            println!("NOT COVERED: {kind} had no effect in this sweep");
        }
        for mark in summary.idle_marks(world) {
            println!("NOT COVERED: {mark}");
        }
        for (rule, needed) in summary.idle_rules(world) {
            let runs = summary.tally.judged(rule).runs;
            println!("NOT COVERED: the rule {rule} has judged in {runs} runs, and needs {needed}");
        }
        for (first, second) in summary.strangers(world) {
            println!("NOT COVERED: the features {first:?} and {second:?} never met");
        }
    }
    let failing: Vec<String> = summary.violations.iter().map(|(seed, _)| seed.to_string()).collect();
    if failing.is_empty() {
        println!("no violation");
    } else {
        println!("{} seeds violate a rule: {}", failing.len(), failing.join(", "));
    }
}
