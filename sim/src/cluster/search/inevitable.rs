//! Finds the time from which a violation in the pure world was [inevitable](crate::kit::search::inevitable).

use core::time::Duration;
use std::collections::BTreeSet;

use crate::cluster::app::Application;
use crate::cluster::app::erased::ErasedApplication;
use crate::cluster::scenario::Scenario;
use crate::cluster::workload::default_app::DefaultApp;
use crate::cluster::world::pure::World;
use crate::cluster::world::{Options, contain};
use crate::kit::rule::Rule;
pub use crate::kit::search::inevitable::*;

/// Finds the time after which a scenario fails regardless of its later random choices.
///
/// The scenario violates `rule` at `violated_at`. The search replays it up to various times, and continues from each
/// with new seeds. `question` holds the parameters of the search. Each run gets its application from `new_app`.
#[must_use]
pub fn find_inevitable_time<A: Application>(
    scenario: &Scenario,
    new_app: &(impl Fn() -> A + Sync),
    rule: Rule,
    violated_at: Duration,
    question: &Question,
) -> Answer {
    // The type of the application is erased, so that the world is compiled only once.
    let new_erased_app = || ErasedApplication::new(new_app());
    locate_cause(violated_at, question, &|redraw_at, attempt| {
        violates_after_redraw(scenario, &new_erased_app, rule, redraw_at, attempt, &question.ignored)
    })
}

/// Calls [`find_inevitable_time`] with the built-in application.
#[must_use]
pub fn find_inevitable_time_with_default_app(
    scenario: &Scenario,
    rule: Rule,
    violated_at: Duration,
    question: &Question,
) -> Answer {
    find_inevitable_time(scenario, &|| DefaultApp::new(&scenario.shape), rule, violated_at, question)
}

/// Returns `true` if the run still violates `rule` when it is reseeded at `redraw_at`.
///
/// `attempt` selects the new seed.
fn violates_after_redraw<'a>(
    scenario: &Scenario,
    new_app: &dyn Fn() -> ErasedApplication<'a>,
    rule: Rule,
    redraw_at: Duration,
    attempt: u64,
    ignored: &BTreeSet<Rule>,
) -> bool {
    // `contain` reports a panic as a violation.
    let report = contain(|report| {
        let options = Options { ignored: ignored.clone(), ..Options::default() };
        let mut world = World::new(scenario.clone(), new_app(), options);
        let is_running = world.run_until(redraw_at);
        if is_running {
            world.reseed(scenario.root().child("other luck", attempt));
        }
        *report = world.run();
    });
    report.violation.is_some_and(|violation| violation.rule == rule)
}
