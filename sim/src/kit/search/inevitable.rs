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

use super::{UNSHARDED, argument_value, for_each_seed, jobs_flag};
use crate::kit::report::Picture;
use crate::kit::rule::Rule;

/// Number of parts into which an interval is divided.
pub const SUBDIVISION_COUNT: u32 = 4;

/// Width of the plot in characters.
const PLOT_WIDTH: u64 = 50;

/// Maximum number of events that the text of a result lists.
const LISTED_EVENTS_MAX: usize = 40;

/// A rise is significant if it exceeds this many standard deviations.
///
/// A search compares about thirty pairs of samples, so a lower threshold would find rises where there are none.
const Z_SCORE_THRESHOLD: u128 = 3;

/// Parameters of the search.
#[derive(Clone, Debug)]
pub struct Question {
    /// Number of intervals into which the run is divided at first.
    pub intervals: u32,
    /// Maximum number of times that the interval with the steepest rise is divided into [`SUBDIVISION_COUNT`] parts.
    pub cuts: u32,
    /// Number of runs for each sampled time, each with different random choices.
    pub draws: u64,
    /// Number of runs in parallel.
    pub jobs: usize,
    /// Invariants that the replays of a cluster do not check. Other protocols do not use this field.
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
        Ok(Question {
            intervals: argument_value(matches, "times"),
            cuts: argument_value(matches, "cuts"),
            draws: argument_value(matches, "draws"),
            jobs: argument_value(matches, "jobs"),
            ignored: BTreeSet::new(),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Question::from_arg_matches(matches)?;
        Ok(())
    }
}

/// The result of all replays whose random choices diverge from the original run at one point in time.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Share {
    /// Time from which the random choices differ from those of the original run.
    pub at: Duration,
    /// Number of runs that violate the invariant.
    pub failed: u64,
}

/// Result of the search.
#[derive(Clone, Debug)]
pub struct Answer {
    /// All samples, in the order of time.
    pub shares: Vec<Share>,
    /// The samples before and after the steepest rise of the share of failing runs. `None` if no rise is significant.
    ///
    /// They were adjacent when the rise was found. A later division may have added samples between them.
    pub step: Option<(Share, Share)>,
    /// Number of runs in each sample.
    pub draws: u64,
}

/// Finds the interval in which the violation at `violated_at` became inevitable.
///
/// `violates(at, attempt)` replays the failing run up to `at`, and continues with random choices that depend on `attempt`.
/// It returns whether that run violates the same invariant.
#[must_use]
pub fn locate_cause(
    violated_at: Duration,
    question: &Question,
    violates: &(impl Fn(Duration, u64) -> bool + Sync),
) -> Answer {
    let interval_count = question.intervals.max(1);
    let initial_times: Vec<Duration> =
        (0..=question.intervals).map(|index| violated_at * index / interval_count).collect();
    let mut samples = take_samples(&initial_times, question, violates);
    let mut steepest_rise = find_steepest_rise(&samples, question.draws);
    for _ in 0..question.cuts {
        let Some((before, after)) = steepest_rise else { break };
        let width = after.at - before.at;
        let inner_times: Vec<Duration> =
            (1..SUBDIVISION_COUNT).map(|index| before.at + width * index / SUBDIVISION_COUNT).collect();
        let inner_samples = take_samples(&inner_times, question, violates);
        let subdivided_samples: Vec<Share> = [&[before], &inner_samples[..], &[after]].concat();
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
    /// Formats the result: a plot of the share of failing runs, and the events at the steepest rise.
    ///
    /// `picture` has the events of the original run.
    #[must_use]
    pub fn to_text(&self, picture: &Picture) -> String {
        let run_count = self.draws;
        let mut text = format!(
            "share of {run_count} runs that violate the same invariant if the random choices change from this time on:\n"
        );
        for sample in &self.shares {
            let bar = "█".repeat(to_usize(sample.failed * PLOT_WIDTH / run_count.max(1)));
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

    fn describe_rise(&self, before: Share, after: Share, picture: &Picture, text: &mut String) {
        let _ = writeln!(
            text,
            "the failure rate rises most between {:.6} s and {:.6} s, from {} % to {} %; events in this interval:",
            before.at.as_secs_f64(),
            after.at.as_secs_f64(),
            self.failure_percent(before),
            self.failure_percent(after)
        );
        let from_micros = saturating_u64(before.at.as_micros());
        let until_micros = saturating_u64(after.at.as_micros());
        let lines = picture.format_events(from_micros, until_micros);
        for line in lines.iter().take(LISTED_EVENTS_MAX) {
            let _ = writeln!(text, "  {line}");
        }
        if lines.len() > LISTED_EVENTS_MAX {
            let omitted_count = lines.len() - LISTED_EVENTS_MAX;
            let _ = writeln!(text, "  and {omitted_count} more events; more --cuts name fewer");
        }
    }

    fn failure_percent(&self, sample: Share) -> u64 {
        sample.failed * 100 / self.draws.max(1)
    }
}

/// Returns the adjacent samples with the largest rise, if it is significant. Of equal rises, the earliest counts.
fn find_steepest_rise(samples: &[Share], runs_per_sample: u64) -> Option<(Share, Share)> {
    // Of equal elements, `max_by_key` returns the last, so the pairs are reversed.
    let pairs_latest_first = samples.array_windows().rev();
    let &[before, after] =
        pairs_latest_first.max_by_key(|[before, after]| added_failures(*before, *after))?;
    is_significant_rise(before, after, runs_per_sample).then_some((before, after))
}

/// Returns how many more runs fail in `after` than in `before`, or 0 if fewer fail.
fn added_failures(before: Share, after: Share) -> u64 {
    after.failed.saturating_sub(before.failed)
}

/// Checks with a two-proportion z-test that a rise is larger than chance.
fn is_significant_rise(before: Share, after: Share, runs_per_sample: u64) -> bool {
    let rise = u128::from(added_failures(before, after));
    let total_runs = 2 * u128::from(runs_per_sample);
    let failed = u128::from(before.failed + after.failed);
    let passed_runs = total_runs.saturating_sub(failed);
    // With the pooled share p = failed / total_runs, z² = rise² / (total_runs * p * (1 - p)).
    // This is z² > threshold², multiplied out so that it needs only integers.
    rise.pow(2) * total_runs > Z_SCORE_THRESHOLD.pow(2) * failed * passed_runs
}

/// Counts the failing runs for each time, with several runs in parallel.
fn take_samples(
    times: &[Duration],
    question: &Question,
    violates: &(impl Fn(Duration, u64) -> bool + Sync),
) -> Vec<Share> {
    let failure_counts: Vec<AtomicU64> = times.iter().map(|_| AtomicU64::new(0)).collect();
    let run_count = to_u64(times.len()) * question.draws;
    // `for_each_seed` only spreads the run numbers over threads here.
    for_each_seed(0..run_count, UNSHARDED, question.jobs, |run_number| {
        let time_index = to_usize(run_number / question.draws);
        let attempt = run_number % question.draws;
        if violates(times[time_index], attempt) {
            failure_counts[time_index].fetch_add(1, Ordering::Relaxed);
        }
        // Continue with the next run.
        true
    });
    let mut samples = Vec::new();
    for (at, count) in times.iter().zip(failure_counts) {
        samples.push(Share { at: *at, failed: count.into_inner() });
    }
    samples
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(at: u64, failed: u64) -> Share {
        Share { at: Duration::from_secs(at), failed }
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
