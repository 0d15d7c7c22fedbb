//! Finds the time from which a violation was inevitable.
//!
//! The cause of a violation usually precedes the event that reveals it. For example, a vote that was not durable does
//! no harm for seconds, until the wrong node crashes. The search replays the run up to a time t, and continues it
//! under the same fault plan but with different random delays, losses, pauses and client calls.
//!
//! It repeats this many times and measures the share of runs that violate the invariant. As t moves from the start to
//! the end, the share rises to 100%. The event at the steepest rise is the likely cause. A rise that is not
//! statistically significant is ignored.
//!
//! ```text
//!   share │                      ┌────────
//!         │                  ┌───┘
//!         │      ┌───────────┘ ◄── look for the cause here
//!         │──────┘
//!         └──────────────────────────── t
//! ```
//!
//! The first values of t are evenly spaced. Then the interval with the steepest rise is divided, and so on, as long as
//! one of its parts has a significant rise.
//!
//! Values that a process has drawn from its own seed before t stay the same. For example, the next election timeout of
//! a node is part of its state.

use core::fmt::Write;
use core::time::Duration;
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};

use clap::{ArgMatches, Args, Command, FromArgMatches, arg, value_parser};
use rivven_cluster::primitives::{saturating_u64, to_u64, to_usize};

use super::{UNSHARDED, argument_value, each_seed, jobs_flag};
use crate::kit::report::Picture;
use crate::kit::rule::Rule;

/// Number of parts into which an interval is divided.
pub const SUBDIVISION_COUNT: u32 = 4;

/// Width of the plot in characters.
const PLOT_WIDTH: u64 = 50;

/// Maximum number of events that are described.
const LISTED_EVENTS_MAX: usize = 40;

/// Parameters of the search.
#[derive(Clone, Debug)]
pub struct Question {
    /// Number of intervals into which the run is divided at first.
    pub intervals: u32,
    /// Maximum number of times that the interval with the steepest rise is divided into [`SUBDIVISION_COUNT`] parts.
    pub cuts: u32,
    /// Number of runs for each time.
    pub draws: u64,
    /// Number of runs in parallel.
    pub jobs: usize,
    /// Invariants of a cluster that are not checked.
    pub ignored: BTreeSet<Rule>,
}

// Written by hand, like the rest of the kit's command line, so that the kit does not need clap's derive macro.
impl Args for Question {
    fn augment_args(command: Command) -> Command {
        command.args([
            arg!(--times <TIMES> "Number of intervals into which the run is divided at first")
                .default_value("16").value_parser(value_parser!(u32).range(2..=1000)),
            arg!(--cuts <CUTS> "Number of times that the interval with the steepest rise is divided into four")
                .default_value("4").value_parser(value_parser!(u32).range(0..=16)),
            arg!(--draws <DRAWS> "Number of continuations from each time, with different random choices")
                .default_value("60").value_parser(value_parser!(u64).range(1..=10_000)),
            jobs_flag(),
        ])
    }

    fn augment_args_for_update(command: Command) -> Command {
        Question::augment_args(command)
    }
}

impl FromArgMatches for Question {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Question, clap::Error> {
        let intervals = argument_value(matches, "times");
        let cuts = argument_value(matches, "cuts");
        let draws = argument_value(matches, "draws");
        Ok(Question {
            intervals,
            cuts,
            draws,
            jobs: argument_value(matches, "jobs"),
            ignored: BTreeSet::new(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Question::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Number of runs that break the rule when their random draws change at this time.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Sample {
    /// Time from which the draws differ.
    pub at: Duration,
    /// Number of failing runs.
    pub failed: u64,
}

/// Result of the search.
#[derive(Clone, Debug)]
pub struct Answer {
    /// Failing runs for each time, in the order of time.
    pub shares: Vec<Sample>,
    /// The steepest rise: the two neighbouring times between which the share rises most. `None` if no rise exceeds chance.
    ///
    /// They were neighbours when the step was found. Later divisions may have added times between them.
    pub step: Option<(Sample, Sample)>,
    /// Number of runs for each time.
    pub draws: u64,
}

/// Replays any kind of failing run with other random draws from a series of times on.
///
/// The run breaks a rule at the time `violated_at`. `violates` gets a time and the number of the attempt, which decides the draws
/// from that time on. It replays the run with them, and returns whether the run breaks the same rule.
#[must_use]
pub fn locate_cause(
    violated_at: Duration,
    question: &Question,
    violates: &(impl Fn(Duration, u64) -> bool + Sync),
) -> Answer {
    let times = (0..=question.intervals).map(|index| violated_at * index / question.intervals.max(1));
    let mut samples = count_failures(&times.collect::<Vec<_>>(), question, violates);
    let mut steepest_rise = find_steepest_rise(&samples, question.draws);
    for _ in 0..question.cuts {
        let Some((before, after)) = steepest_rise else { break };
        let width = after.at - before.at;
        let times: Vec<Duration> =
            (1..SUBDIVISION_COUNT).map(|index| before.at + width * index / SUBDIVISION_COUNT).collect();
        let inner_samples = count_failures(&times, question, violates);
        let subdivided_samples: Vec<Sample> = [&[before], &inner_samples[..], &[after]].concat();
        samples.extend(inner_samples);
        match find_steepest_rise(&subdivided_samples, question.draws) {
            Some(narrower_rise) => steepest_rise = Some(narrower_rise),
            // The rise is spread over the parts, and none of them rises by more than chance.
            None => break,
        }
    }
    samples.sort_by_key(|sample| sample.at);
    samples.dedup_by_key(|sample| sample.at);
    Answer { shares: samples, step: steepest_rise, draws: question.draws }
}

impl Answer {
    /// Formats the result: a plot of the shares, and the events at the steepest rise. `picture` has the events of the
    /// run.
    #[must_use]
    pub fn to_text(&self, picture: &Picture) -> String {
        let draws = self.draws;
        let mut text = format!(
            "share of {draws} runs that violate the same invariant if the random choices change from this time on:\n"
        );
        for sample in &self.shares {
            let bar = "█".repeat(to_usize(sample.failed * PLOT_WIDTH / draws.max(1)));
            let seconds = sample.at.as_secs_f64();
            let percent = self.failure_percent(*sample);
            let _ = writeln!(text, "{seconds:>12.6} s {percent:>4} %  {bar}");
        }
        match self.step {
            Some((before, after)) => self.describe_rise(before, after, picture, &mut text),
            None => text.push_str(
                "the failure rate has no significant rise: either timing does not matter with this fault plan, or more\n\
                 --draws are needed to see it\n",
            ),
        }
        text
    }

    fn describe_rise(&self, before: Sample, after: Sample, picture: &Picture, text: &mut String) {
        let _ = writeln!(
            text,
            "the failure rate rises most between {:.6} s and {:.6} s, from {} % to {} %; events in this interval:",
            before.at.as_secs_f64(),
            after.at.as_secs_f64(),
            self.failure_percent(before),
            self.failure_percent(after)
        );
        let micros = |sample: Sample| saturating_u64(sample.at.as_micros());
        let lines = picture.lines(micros(before), micros(after));
        for line in lines.iter().take(LISTED_EVENTS_MAX) {
            let _ = writeln!(text, "  {line}");
        }
        if lines.len() > LISTED_EVENTS_MAX {
            let omitted_count = lines.len() - LISTED_EVENTS_MAX;
            let _ = writeln!(text, "  and {omitted_count} more events; more --cuts name fewer");
        }
    }

    fn failure_percent(&self, sample: Sample) -> u64 {
        sample.failed * 100 / self.draws.max(1)
    }
}

/// Returns the neighbours between which the share rises most, if by more than chance. Of equal rises, the first counts.
fn find_steepest_rise(samples: &[Sample], runs_per_time: u64) -> Option<(Sample, Sample)> {
    let neighbours = samples.windows(2).map(|pair| (pair[0], pair[1]));
    let rise = |(before, after): &(Sample, Sample)| after.failed.saturating_sub(before.failed);
    // Of equal elements, `max_by_key` returns the last.
    let (before, after) = neighbours.rev().max_by_key(rise)?;
    is_significant_rise(before, after, runs_per_time).then_some((before, after))
}

/// Checks that a rise is larger than chance: more than three standard deviations of the difference between two samples
/// with the same share. About thirty pairs are compared, so a lower limit would find steps where there are none.
fn is_significant_rise(before: Sample, after: Sample, runs_per_time: u64) -> bool {
    let rise = u128::from(after.failed.saturating_sub(before.failed));
    let failed_runs = u128::from(before.failed + after.failed);
    let total_runs = 2 * u128::from(runs_per_time);
    // A two-proportion z-test. With the pooled share p = failed_runs / total_runs, z² = rise² / (total_runs * p * (1 - p)).
    // This is z² > 3², multiplied out so that it needs only integers.
    rise * rise * total_runs > 9 * failed_runs * total_runs.saturating_sub(failed_runs)
}

/// Counts the failing runs for each time, with several runs in parallel.
fn count_failures(
    times: &[Duration],
    question: &Question,
    violates: &(impl Fn(Duration, u64) -> bool + Sync),
) -> Vec<Sample> {
    let failure_counts: Vec<AtomicU64> = times.iter().map(|_| AtomicU64::new(0)).collect();
    let run_count = to_u64(times.len()) * question.draws;
    // `each_seed` only spreads the run numbers over threads here. It continues while the closure returns `true`.
    each_seed(0..run_count, UNSHARDED, question.jobs, |run_number| {
        let time_index = to_usize(run_number / question.draws);
        let attempt = run_number % question.draws;
        if violates(times[time_index], attempt) {
            failure_counts[time_index].fetch_add(1, Ordering::Relaxed);
        }
        true
    });
    let to_share =
        |(at, failure_count): (&Duration, AtomicU64)| Sample { at: *at, failed: failure_count.into_inner() };
    times.iter().zip(failure_counts).map(to_share).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at: u64, failed: u64) -> Sample {
        Sample { at: Duration::from_secs(at), failed }
    }

    #[test]
    fn the_highest_step_is_the_first_of_the_largest_rises() {
        let samples = [sample(0, 1), sample(1, 0), sample(2, 9), sample(3, 7), sample(4, 16), sample(5, 20)];
        assert_eq!(find_steepest_rise(&samples, 20), Some((sample(1, 0), sample(2, 9))));
    }

    #[test]
    fn statistically_insignificant_rise_is_not_a_step() {
        assert_eq!(find_steepest_rise(&[sample(0, 14), sample(1, 17), sample(2, 20)], 20), None);
        assert_eq!(find_steepest_rise(&[sample(0, 60), sample(1, 60)], 60), None);
        assert_eq!(
            find_steepest_rise(&[sample(0, 0), sample(1, 60)], 60),
            Some((sample(0, 0), sample(1, 60)))
        );
    }
}
