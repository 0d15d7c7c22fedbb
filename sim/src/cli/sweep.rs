//! `sweep`: runs many seeds, and prints their violations, speed and coverage.
//!
//! A coverage *mark* names a rare situation that some seed should reach. A *rule* is an invariant, which *judges* a run if it has
//! checked at least one case in it. An *exemption* is a documented reason to skip a case.

use core::time::Duration;
use std::io::IsTerminal;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use indicatif::{ProgressBar, ProgressStyle};
use rivven_sim::checkers::{Exemption, Rule};
use rivven_sim::cluster::observe::coverage::Mark;
use rivven_sim::cluster::search::shards::{Shard, parse_shard};
use rivven_sim::cluster::search::sweep::{Summary, SweepConfig, sweep};
use rivven_sim::kit::faults::FaultKind;
use rivven_sim::kit::search::cpu_count;
use rivven_sim::kit::trace::TRACE_FORMAT;
use rivven_sim::scenario::WorldKind;

use super::Status;
use super::source::Variation;

/// Time after which a sweep without a terminal begins to print its progress.
const PROGRESS_DELAY: Duration = Duration::from_secs(30);

/// The arguments of `sweep`.
#[derive(clap::Parser)]
pub struct Arguments {
    /// Number of seeds.
    #[arg(long, default_value_t = 100)]
    seeds: u64,
    #[command(flatten)]
    selection: Selection,
    /// Run only shard I of N (counted from 1), to divide a sweep among hosts.
    #[arg(long, value_name = "I/N", value_parser = parse_shard, default_value = "1/1")]
    shard: (u64, u64),
    /// Stop after this many minutes, even if seeds remain.
    #[arg(long, value_parser = parse_minutes)]
    minutes: Option<Duration>,
    /// Print the trace hash of each seed.
    #[arg(long)]
    hashes: bool,
    /// Also print how often each fault, coverage mark, invariant and exemption has applied.
    #[arg(long)]
    tables: bool,
    /// Write the result to this file, for `merge`.
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
}

/// The arguments that `sweep` and `hunt` share.
#[derive(clap::Args)]
pub struct Selection {
    /// First seed.
    #[arg(long, default_value_t = 1)]
    from: u64,
    #[command(flatten)]
    pub variation: Variation,
    /// Run only seeds whose plan has this kind of fault; if repeated, any of the kinds is enough.
    #[arg(long, value_name = "KIND")]
    only: Vec<FaultKind>,
    /// Run only seeds whose state is in a database.
    #[arg(long)]
    on_disk: bool,
    /// Number of runs in parallel. The default is the number of CPUs.
    #[arg(long)]
    jobs: Option<usize>,
}

impl Selection {
    /// Validates the arguments, and returns the configuration of a sweep of this many seeds.
    pub fn sweep_config(&self, seed_count: u64) -> Result<SweepConfig, String> {
        // Validate only the first seed, because a sweep with a time limit may ask for seeds beyond `u64::MAX`.
        let validated_seed_count = seed_count.min(1);
        super::seed_range(self.from, validated_seed_count)?;
        self.variation.check_node_count()?;
        let world = self.variation.world();
        if let Some(kind) = self.only.iter().find(|kind| !kind.is_supported_in(world)) {
            return Err(format!("the {world} world has no fault {kind}; choose another --world"));
        }
        Ok(SweepConfig {
            from: self.from,
            jobs: self.jobs.unwrap_or_else(cpu_count),
            nodes: self.variation.nodes,
            without: self.variation.excluded_faults(),
            only: self.only.iter().copied().collect(),
            ignored: self.variation.options().ignored,
            only_on_disk: self.on_disk,
            ..SweepConfig::new(world, seed_count)
        })
    }
}

/// Parses a number of minutes, which may have a fraction.
pub fn parse_minutes(text: &str) -> Result<Duration, &'static str> {
    const ERROR: &str = "expected a number of minutes, such as 10 or 2.5";
    let minutes: f64 = text.parse().map_err(|_| ERROR)?;
    Duration::try_from_secs_f64(minutes * 60.0).map_err(|_| ERROR)
}

/// Runs the sweep. Passes if it has neither a violation nor a gap in its required coverage.
pub fn run(arguments: &Arguments) -> Result<Status, String> {
    let unsharded_config = arguments.selection.sweep_config(arguments.seeds)?;
    let config = SweepConfig { shard: arguments.shard, has_hashes: arguments.hashes, ..unsharded_config };
    let (_shard_number, shard_count) = config.shard;
    let seeds_in_shard = config.seeds / shard_count;
    let bar = progress_bar(seeds_in_shard)?;
    let started_at = Instant::now();
    let has_hit_time_limit = AtomicBool::new(false);
    let summary = sweep(&config, |scenario, report| {
        if arguments.hashes {
            bar.suspend(|| println!("seed {}: trace-hash: {:016x}", scenario.seed, report.hash));
        }
        if let Some(violation) = &report.violation {
            let seed = scenario.seed;
            let replay_command = arguments.selection.variation.replay_command(scenario);
            let commit = super::describe_commit();
            bar.suspend(|| {
                println!(
                    "seed {seed}: VIOLATION {violation}\n  commit {commit}, trace format {TRACE_FORMAT}"
                );
                println!("  replay: {replay_command}");
            });
        }
        bar.inc(1);
        if bar.is_hidden() {
            print_progress(bar.position(), seeds_in_shard, started_at.elapsed());
        }
        let has_time_left = arguments.minutes.is_none_or(|limit| started_at.elapsed() < limit);
        if !has_time_left {
            has_hit_time_limit.store(true, Ordering::Relaxed);
        }
        // The sweep continues while this returns `true`.
        has_time_left
    });
    bar.finish_and_clear();
    print_summary(&summary, &config, started_at.elapsed(), arguments.tables);
    let is_clean = summary.is_clean(config.world);
    if let Some(path) = &arguments.save {
        let shard_result = Shard {
            commit: super::describe_commit(),
            // The file format calls the configuration `order`.
            order: config,
            is_whole: !has_hit_time_limit.into_inner(),
            took: started_at.elapsed(),
            summary,
        };
        super::write_text(path, &shard_result.to_text())?;
    }
    Ok(Status::passed_if(is_clean))
}

/// Prints a line after each tenth of a long sweep. This replaces the progress bar if there is no terminal.
fn print_progress(finished_count: u64, seed_count: u64, elapsed: Duration) {
    let report_interval = (seed_count / 10).max(1);
    if finished_count.is_multiple_of(report_interval) && elapsed >= PROGRESS_DELAY {
        let rate = to_f64(finished_count) / elapsed.as_secs_f64();
        eprintln!("{finished_count} of {seed_count} seeds, {rate:.1} seeds/s");
    }
}

/// Creates a progress bar, which is hidden if standard error is not a terminal.
fn progress_bar(seed_count: u64) -> Result<ProgressBar, String> {
    let bar =
        if std::io::stderr().is_terminal() { ProgressBar::new(seed_count) } else { ProgressBar::hidden() };
    let style = ProgressStyle::with_template("{bar:40} {pos}/{len} seeds, {per_sec}, {eta} left {msg}");
    bar.set_style(style.map_err(|error| error.to_string())?);
    Ok(bar)
}

/// Prints the result of a sweep: the tables if requested, the gaps in its coverage, and then its totals.
pub fn print_summary(summary: &Summary, config: &SweepConfig, elapsed: Duration, with_tables: bool) {
    let Summary { seeds: seed_count, counts: command_counts, violations, .. } = summary;
    if with_tables {
        print_tables(summary, config.world);
    }
    if summary.requires_full_coverage() {
        print_coverage_gaps(summary, config.world);
    }
    let real_seconds = elapsed.as_secs_f64();
    let simulated_seconds = summary.simulated.as_secs_f64();
    println!(
        "{seed_count} seeds in {real_seconds:.1} s, {} world from seed {}: {:.1} seeds/s, {:.0} simulated seconds per second",
        config.world,
        config.from,
        to_f64(*seed_count) / real_seconds,
        simulated_seconds / real_seconds
    );
    // A filter may have skipped all seeds, so avoid a division by zero.
    let per_seed = |count: u64| to_f64(count) / to_f64((*seed_count).max(1));
    println!(
        "average per seed: {:.1} faults that had an effect, {:.1} elections, {:.1} restarts",
        per_seed(summary.effective_faults),
        per_seed(summary.elections),
        per_seed(summary.restarts)
    );
    println!(
        "commands: {} acknowledged, {} failed, {} unknown",
        command_counts.done, command_counts.failed, command_counts.unknown
    );
    let mark_count = Mark::ALL.iter().filter(|mark| mark.is_reachable_in(config.world)).count();
    let reached_mark_count = mark_count - summary.unreached_marks(config.world).len();
    let checked_rule_count = Rule::ALL.iter().filter(|rule| summary.tally.checks_of(**rule).runs > 0).count();
    let applied_exemption_count =
        Exemption::ALL.iter().filter(|exemption| summary.tally.uses_of(**exemption).runs > 0).count();
    println!(
        "coverage: {reached_mark_count} of {mark_count} marks, {checked_rule_count} of {} invariants; \
         {applied_exemption_count} exemptions applied (see --tables)",
        Rule::ALL.len()
    );
    let failing_seeds: Vec<String> = violations.iter().map(|(seed, _)| seed.to_string()).collect();
    if failing_seeds.is_empty() {
        println!("no violation");
    } else {
        println!("{} seeds violate a rule: {}", failing_seeds.len(), failing_seeds.join(", "));
    }
}

fn print_tables(summary: &Summary, world: WorldKind) {
    println!("effects of the faults:");
    for kind in &summary.planned {
        println!("  {:<18} {:>12}", kind.name(), summary.effects.of(*kind));
    }
    println!("coverage marks:");
    for mark in Mark::ALL.iter().filter(|mark| mark.is_reachable_in(world)) {
        println!("  {:<60} {:>12}", mark.to_string(), summary.marks.count_of(*mark));
    }
    print_rule_counts(summary);
    let Summary { forgiven: data_loss_run_count, undecided: undecided_run_count, .. } = *summary;
    if data_loss_run_count > 0 {
        println!(
            "in {data_loss_run_count} runs a disk lost synced data, which Raft does not tolerate; most checks were skipped"
        );
    }
    if undecided_run_count > 0 {
        println!("in {undecided_run_count} runs the linearizability check reached its step limit");
    }
}

/// Prints in how many runs and cases each rule was checked, and each exemption was applied.
fn print_rule_counts(summary: &Summary) {
    println!("{:<72} {:>8} {:>12}", "judged by each rule:", "runs", "cases");
    for rule in Rule::ALL {
        let count = summary.tally.checks_of(*rule);
        println!("  {rule:<70} {:>8} {:>12}", count.runs, count.cases);
    }
    println!("{:<72} {:>8} {:>12}", "exemptions:", "runs", "cases");
    for exemption in Exemption::ALL {
        let count = summary.tally.uses_of(*exemption);
        println!("  {exemption:<70} {:>8} {:>12}  {}", count.runs, count.cases, exemption.justification());
    }
}

/// Converts a count for rates and averages, which are rounded anyway.
#[expect(clippy::as_conversions, reason = "there is no other way from u64 to f64")]
fn to_f64(count: u64) -> f64 {
    count as f64
}

fn print_coverage_gaps(summary: &Summary, world: WorldKind) {
    for kind in summary.ineffective_faults() {
        println!("NOT COVERED: {kind} had no effect in this sweep");
    }
    for mark in summary.unreached_marks(world) {
        println!("NOT COVERED: {mark}");
    }
    for (rule, needed_runs) in summary.underchecked_rules(world) {
        let judged_runs = summary.tally.checks_of(rule).runs;
        println!("NOT COVERED: the rule {rule} has judged in {judged_runs} runs, and needs {needed_runs}");
    }
    for (first, second) in summary.missing_feature_pairs(world) {
        println!("NOT COVERED: the features {first:?} and {second:?} never met");
    }
}
