//! Finds the first step in which two runs of the same seed differ.

use super::journal::Outcome;
use super::log::seconds;

/// Sources of nondeterminism that no seed controls.
const CAUSES: &str = "Look there, and shortly before, for a thread, `spawn_blocking`, and a `static` or another value that outlives a run.";
/// Those that the seeded standard library removes.
const CAUSES_IN_STD: &str = "\
    The order of a `HashMap` or `HashSet`, `std::time`, random numbers and an `Instant` that leaves its process are causes, too,\n\
    also in a dependency. To seed them, add the crate `rivven-seeded-std`, and call `Simulation::seeded_std`.";
/// Those that the seed controls under `tokio_unstable`.
const CAUSES_IN_TOKIO: &str = "\
    This build does not seed tokio, so a `select!` without `biased;` and a `watch` channel with several receivers are causes, too.\n\
    To seed it, set `rustflags = [\"--cfg\", \"tokio_unstable\"]` under `[build]` in .cargo/config.toml.";

/// Describes the first difference between two runs, with its host, its time and the likely causes.
pub(super) fn describe(first: &Outcome, second: &Outcome, seeds_std: bool) -> Option<String> {
    let common_steps = first.steps.iter().zip(&second.steps).take_while(|(one, other)| one == other).count();
    // If one run has a step that the other one lacks, that is the earlier of the two.
    let step = [first, second]
        .into_iter()
        .filter_map(|run| run.steps.get(common_steps))
        .min_by_key(|step| (step.at, step.actor));
    let mut lines = Vec::new();
    if let Some(step) = step {
        lines.push(format!(
            "Two runs first differ at {}, in a step of {}:",
            seconds(step.at),
            first.plan.name_of(step.actor)
        ));
        lines.extend(describe_events(first, second, step.at));
    } else if first.cause() != second.cause() || first.ended_at != second.ended_at {
        let at = seconds(first.ended_at.min(second.ended_at));
        lines.push(format!(
            "Two runs have the same events, but only one of them ends or fails in this way at {at}."
        ));
    } else {
        return None;
    }
    lines.push(CAUSES.to_owned());
    if !seeds_std {
        lines.push(CAUSES_IN_STD.to_owned());
    }
    if !cfg!(tokio_unstable) {
        lines.push(CAUSES_IN_TOKIO.to_owned());
    }
    Some(lines.join("\n"))
}

/// Describes the first event in which two runs differ during the millisecond `at`.
fn describe_events(first: &Outcome, second: &Outcome, at: u64) -> Vec<String> {
    let first_events = first.picture.lines(at * 1000, (at + 1) * 1000);
    let second_events = second.picture.lines(at * 1000, (at + 1) * 1000);
    let common = first_events.iter().zip(&second_events).take_while(|(one, other)| one == other).count();
    let first_event = first_events.get(common);
    let second_event = second_events.get(common);
    if first_event.is_none() && second_event.is_none() {
        return vec![
            "    it sends other datagrams, or its events are too long or too old to be shown".to_owned(),
        ];
    }
    let line = |run: &str, event: Option<&String>| {
        format!("    {run:<8} {}", event.map_or("no further event", |event| event.trim_start()))
    };
    vec![line("one run:", first_event), line("another:", second_event)]
}
