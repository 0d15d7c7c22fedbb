//! Finds the first step in which two runs of the same seed differ.

use super::journal::Outcome;
use super::log::format_seconds;

/// Sources of nondeterminism that no seed controls.
const GENERAL_ADVICE: &str = "Look there, and shortly before, for a thread, `spawn_blocking`, and a `static` or another value that outlives a run.";
/// Sources of nondeterminism that the seeded standard library removes.
const STD_ADVICE: &str = "\
    The order of a `HashMap` or `HashSet`, `std::time`, random numbers and an `Instant` that leaves its process are causes, too,\n\
    also in a dependency. To seed them, add the crate `rivven-seeded-std`, and call `Simulation::seeded_std`.";
/// Sources of nondeterminism that the seed controls under `tokio_unstable`.
const TOKIO_ADVICE: &str = "\
    This build does not seed tokio, so a `select!` without `biased;` and a `watch` channel with several receivers are causes, too.\n\
    To seed it, set `rustflags = [\"--cfg\", \"tokio_unstable\"]` under `[build]` in .cargo/config.toml.";

/// Describes the first difference between two runs, with its host, its time and the likely causes. `None` if they are equal.
pub(super) fn describe_first_difference(
    run_a: &Outcome,
    run_b: &Outcome,
    has_seeded_std: bool,
) -> Option<String> {
    let common_step_count =
        run_a.steps.iter().zip(&run_b.steps).take_while(|(left, right)| left == right).count();
    // Take the step that follows the common prefix in each run. The runs diverge at the earlier of these two steps.
    let diverging_step = [run_a, run_b]
        .into_iter()
        .filter_map(|run| run.steps.get(common_step_count))
        .min_by_key(|step| (step.at, step.actor));
    let mut lines = Vec::new();
    if let Some(diverging_step) = diverging_step {
        lines.push(format!(
            "Two runs first differ at {}, in a step of {}:",
            format_seconds(diverging_step.at),
            run_a.plan.describe_actor(diverging_step.actor)
        ));
        lines.extend(describe_events(run_a, run_b, diverging_step.at));
    } else if run_a.failure_cause() != run_b.failure_cause() || run_a.ended_at_ms != run_b.ended_at_ms {
        let earlier_end = format_seconds(run_a.ended_at_ms.min(run_b.ended_at_ms));
        lines.push(format!(
            "Two runs have the same events, but only one of them ends or fails in this way at {earlier_end}."
        ));
    } else {
        return None;
    }
    lines.push(GENERAL_ADVICE.to_owned());
    if !has_seeded_std {
        lines.push(STD_ADVICE.to_owned());
    }
    if !cfg!(tokio_unstable) {
        lines.push(TOKIO_ADVICE.to_owned());
    }
    Some(lines.join("\n"))
}

/// Describes the first event in which two runs differ during the millisecond `at_ms`.
fn describe_events(run_a: &Outcome, run_b: &Outcome, at_ms: u64) -> Vec<String> {
    let from_micros = at_ms * 1000;
    let to_micros = from_micros + 1000;
    let events_a = run_a.timeline.format_events(from_micros, to_micros);
    let events_b = run_b.timeline.format_events(from_micros, to_micros);
    let common_event_count = events_a.iter().zip(&events_b).take_while(|(left, right)| left == right).count();
    let event_a = events_a.get(common_event_count);
    let event_b = events_b.get(common_event_count);
    if event_a.is_none() && event_b.is_none() {
        return vec![
            "    it sends other datagrams, or its events are too long or too old to be shown".to_owned(),
        ];
    }
    let format_line = |run_label: &str, event: Option<&String>| {
        format!("    {run_label:<8} {}", event.map_or("no further event", |event| event.trim_start()))
    };
    vec![format_line("one run:", event_a), format_line("another:", event_b)]
}
