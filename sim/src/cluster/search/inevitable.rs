//! Finds the time from which a violation in the pure world was [inevitable](crate::kit::search::inevitable).

use core::time::Duration;
use std::collections::BTreeSet;

use crate::cluster::app::Application;
use crate::cluster::app::erased::Erased;
use crate::cluster::scenario::Scenario;
use crate::cluster::workload::default_app::DefaultApp;
use crate::cluster::world::pure::World;
use crate::cluster::world::{Options, contain};
use crate::kit::rule::Rule;
pub use crate::kit::search::inevitable::*;

/// Replays a failing scenario with other random draws from a series of times on.
///
/// The scenario breaks `rule` at the time `violated_at`. Each run gets its application from `new_app`.
#[must_use]
pub fn find_inevitable_time<A: Application>(
    scenario: &Scenario,
    new_app: &(impl Fn() -> A + Sync),
    rule: Rule,
    violated_at: Duration,
    question: &Question,
) -> Answer {
    search(violated_at, question, &|redraw_at, attempt| {
        violates_after_redraw(
            scenario,
            &|| Erased::new(new_app()),
            rule,
            redraw_at,
            attempt,
            &question.ignored,
        )
    })
}

/// Calls [`find_inevitable_time`] with the built-in application.
#[must_use]
pub fn ask_built_in(scenario: &Scenario, rule: Rule, violated_at: Duration, question: &Question) -> Answer {
    find_inevitable_time(scenario, &|| DefaultApp::new(&scenario.shape), rule, violated_at, question)
}

/// Checks that the run breaks the rule when its random draws change at the time `redraw_at`. `attempt` numbers the attempt.
fn violates_after_redraw<'a>(
    scenario: &Scenario,
    new_app: &dyn Fn() -> Erased<'a>,
    rule: Rule,
    redraw_at: Duration,
    attempt: u64,
    ignored: &BTreeSet<Rule>,
) -> bool {
    let report = contain(|report| {
        let options = Options { ignored: ignored.clone(), ..Options::default() };
        let mut world = World::new(scenario.clone(), new_app(), options);
        if world.play_until(redraw_at) {
            world.redraw(scenario.root().child("other luck", attempt));
        }
        *report = world.run();
    });
    report.violation.is_some_and(|violation| violation.rule == rule)
}
