//! Runs a scenario in the world that it names.

use super::report::{Options, Report};
use super::{pure, turmoil};
use crate::cluster::checkers::{Rule, Violation};
use crate::cluster::scenario::{Scenario, WorldKind};
use crate::cluster::workload::default_app::DefaultApp;
use crate::kit::runtime::panics::catch_panic;

/// Runs a scenario with the built-in application.
pub fn run(scenario: &Scenario, options: Options) -> Report {
    match scenario.world {
        WorldKind::Pure => {
            let app = DefaultApp::new(&scenario.shape);
            contain(|report| *report = pure::run(scenario.clone(), app, options))
        }
        WorldKind::Turmoil => contain(|report| turmoil::run(scenario, options, report)),
    }
}

/// Calls `run` to fill in a report, and records a panic as a violation of [`Rule::Invariant`].
pub fn contain(run: impl FnOnce(&mut Report)) -> Report {
    let mut report = Report::default();
    if let Err(message) = catch_panic(|| run(&mut report)) {
        report.violation = Some(Violation { rule: Rule::Invariant, what: format!("a panic: {message}") });
    }
    report
}
