//! [`Failure`]: the text and the files of a simulation that has failed.

use core::fmt;
use std::io;
use std::path::{Path, PathBuf};

use super::explanation::{DETERMINISM_RUNS, Explanation, Nondeterminism};
use super::invocation::{Invocation, PLAN_VARIABLE, SEED_VARIABLE, shell_quote};
use super::journal::{Cause, Outcome, RunFailure};
use super::log::format_seconds;
use super::plan::{OPEN_ENDED, Plan, is_scripted};
use super::summary::Summary;
use crate::kit::faults::Window;
use crate::kit::report::{Caption, Verdict, html};

/// A seed that has failed, or a [situation](super::Simulation::sometimes) that no seed has reached. `Display` and `Debug` print
/// the complete explanation.
#[derive(Clone)]
pub struct Failure {
    seed: u64,
    trace_hash: u64,
    /// The shrunk plan, as JSON.
    plan_json: String,
    timeline_path: Option<PathBuf>,
    log_path: Option<PathBuf>,
    /// The complete explanation.
    text: String,
}

/// Where the faults of a run have come from.
pub(super) enum FaultOrigin {
    /// They were drawn from the seed.
    Seed,
    /// The plan in the file that the environment variable [`PLAN_VARIABLE`] names.
    File(PathBuf),
    /// The plan that the test has passed to [`Simulation::replay`](super::Simulation::replay).
    Embedded,
}

impl Failure {
    /// Formats an explanation, and writes its plan, its timeline and its log.
    pub(super) fn new(explanation: &Explanation, origin: &FaultOrigin, invocation: &Invocation) -> Failure {
        let Explanation { original, shrunk, nondeterminism } = explanation;
        // The faults, the events and the files are those of the shrunk run, if there is one.
        let shown_run = shrunk.as_ref().unwrap_or(original);
        let seed = original.plan.seed;
        let mut sections = vec![format!("seed {seed} fails {}", describe_failure(failure_of(original)))];
        if let Some(Nondeterminism { failure_count, difference }) = nondeterminism {
            sections.push(format!("The application is not deterministic: this failure occurs in {failure_count} of {DETERMINISM_RUNS} runs.\n{difference}"));
        }
        if let Some(shrunk) = shrunk {
            let remaining_count = shrunk.plan.faults.len();
            let total_count = original.plan.faults.len();
            sections.push(format!(
                "With {remaining_count} of its {total_count} random faults, it fails {}",
                describe_failure(failure_of(shrunk))
            ));
        }
        let fault_lines =
            shown_run.started_faults.iter().map(|window| describe_fault(&shown_run.plan, window));
        let watch_history_line =
            shown_run.plan.describe_watch_history_limit().map(|text| format!("  {text}"));
        sections.push(format_section("Faults", fault_lines.chain(watch_history_line)));
        sections.push(format_section(
            "Last events",
            shown_run.log.last_events(|lane| shown_run.plan.lane_label(lane)).into_iter(),
        ));
        if let Some(backtrace) = &failure_of(shown_run).backtrace {
            sections.push(format!("Backtrace:\n{backtrace}"));
        }

        let command_with_plan = |path: &Path| {
            format!("{PLAN_VARIABLE}={} {}", shell_quote(&path.to_string_lossy()), invocation.rerun_command)
        };
        let (file_stem, repeat_command) = match origin {
            FaultOrigin::Seed => {
                (format!("seed-{seed}"), format!("{SEED_VARIABLE}={seed} {}", invocation.rerun_command))
            }
            FaultOrigin::File(path) => (format!("seed-{seed}-replay"), command_with_plan(path)),
            FaultOrigin::Embedded => (format!("seed-{seed}-replay"), invocation.rerun_command.clone()),
        };
        let plan_json = shown_run.plan.to_json();
        let trace_hash = original.trace_hash();
        let mut footer_lines = vec![format!("Repeat:     {repeat_command}")];
        if matches!(origin, FaultOrigin::Seed) {
            let plan_file = invocation.write_file(&format!("{file_stem}.json"), &plan_json);
            let command_or_error = match plan_file {
                Ok(path) => command_with_plan(&path),
                Err(error) => error.to_string(),
            };
            footer_lines.push(format!("Run once:   {command_or_error}"));
        }
        let timeline_html =
            html(&shown_run.timeline, &timeline_caption(shown_run, invocation, repeat_command));
        let timeline_file = invocation.write_file(&format!("{file_stem}.html"), &timeline_html);
        let log_file = invocation.write_file(&format!("{file_stem}.log"), &shown_run.log_text());
        footer_lines.push(format!("Timeline:   {}", describe_path_or_error(&timeline_file)));
        footer_lines.push(format!("Log:        {}", describe_path_or_error(&log_file)));
        footer_lines.push(format!("Trace hash: {trace_hash:016x}"));
        sections.push(footer_lines.join("\n"));
        Failure {
            seed,
            trace_hash,
            plan_json,
            timeline_path: timeline_file.ok(),
            log_path: log_file.ok(),
            text: sections.join("\n\n"),
        }
    }

    /// Explains that no seed has reached some situations. Returns `None` if all were reached.
    ///
    /// A situation is a text that some `tracing` event must contain. No single seed is at fault, so the failure reports the first
    /// seed. `plan` is a plan of that seed without faults.
    pub(super) fn of_unreached_situations(summary: &Summary, plan: &Plan) -> Option<Failure> {
        let unreached_situations =
            summary.tally.situations.iter().filter(|situation| situation.seed_count == 0);
        let quoted_texts =
            Vec::from_iter(unreached_situations.map(|situation| format!("{:?}", situation.text)));
        if quoted_texts.is_empty() {
            return None;
        }
        let text = format!(
            "no seed has an event that contains {}, so the test has not tested that.\n{summary}\n\
             Compare the text with your `tracing` events in the log of one seed ({SEED_VARIABLE}={}), or let the random faults last longer.",
            quoted_texts.join(" or "),
            plan.seed
        );
        let trace_hash = summary.trace_hash();
        Some(Failure {
            seed: plan.seed,
            trace_hash,
            plan_json: plan.to_json(),
            timeline_path: None,
            log_path: None,
            text,
        })
    }

    /// Returns the seed.
    #[must_use]
    pub fn seed(&self) -> u64 {
        self.seed
    }

    /// Returns the hash of all events of the run. A deterministic application has the same one in each run of the seed.
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        self.trace_hash
    }

    /// Returns the shrunk plan, for [`Simulation::replay`](super::Simulation::replay).
    #[must_use]
    pub fn plan(&self) -> &str {
        &self.plan_json
    }

    /// Returns the path of the HTML timeline, unless it could not be written.
    #[must_use]
    pub fn timeline(&self) -> Option<&Path> {
        self.timeline_path.as_deref()
    }

    /// Returns the path of the text log, unless it could not be written.
    #[must_use]
    pub fn log(&self) -> Option<&Path> {
        self.log_path.as_deref()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

// `Debug` prints the explanation too, because `unwrap` and libtest use it to print an error.
impl fmt::Debug for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl std::error::Error for Failure {}

fn failure_of(outcome: &Outcome) -> &RunFailure {
    outcome.failure.as_ref().expect("only runs that have failed are explained")
}

fn describe_failure(failure: &RunFailure) -> String {
    format!("at {}: {}", format_seconds(failure.at), failure.text.replace('\n', "\n    "))
}

/// Returns the path of a file, or why it could not be written.
pub(super) fn describe_path_or_error(saved: &io::Result<PathBuf>) -> String {
    match saved {
        Ok(path) => path.display().to_string(),
        Err(error) => error.to_string(),
    }
}

fn describe_fault(plan: &Plan, window: &Window) -> String {
    let start = format_seconds(window.begins);
    let end = if window.ends == OPEN_ENDED { "the end".to_owned() } else { format_seconds(window.ends) };
    let suffix = if is_scripted(window) { " (scripted)" } else { "" };
    format!("{start:>10} to {end:>9}  {}{suffix}", plan.describe_fault(&window.fault))
}

fn format_section(title: &str, lines: impl Iterator<Item = String>) -> String {
    let lines = Vec::from_iter(lines);
    if lines.is_empty() { format!("{title}: none") } else { format!("{title}:\n{}", lines.join("\n")) }
}

/// Returns the heading of the HTML timeline. `command` repeats the run.
fn timeline_caption(outcome: &Outcome, invocation: &Invocation, command: String) -> Caption {
    let failure = failure_of(outcome);
    let cause_label = match &failure.cause {
        Cause::Rule(rule) => rule.to_string(),
        Cause::Panic(_) => "panic".to_owned(),
        Cause::Error => "error".to_owned(),
        Cause::Deadline => "deadline".to_owned(),
        Cause::NeverStarted => "never-started".to_owned(),
        Cause::Shutdown => "shutdown".to_owned(),
        Cause::Watchdog => "watchdog".to_owned(),
        Cause::Clock => "clock".to_owned(),
    };
    Caption {
        title: format!("seed {} of {}", outcome.plan.seed, invocation.name),
        command,
        summary_lines: vec![format!(
            "{} of simulated time; faults: {}",
            format_seconds(outcome.ended_at_ms),
            outcome.started_faults.len()
        )],
        verdict: Some(Verdict { rule: cause_label, text: failure.text.clone() }),
    }
}
