//! The two worlds that run a scenario on a whole cluster.
//!
//! The [`pure`] world drives the sans-IO protocols from an event queue. The [`turmoil`](mod@self::turmoil) world also
//! runs the production driver, QUIC and TLS. [`run`] selects the world that the scenario names and returns a
//! [`Report`].

mod database;
mod decay;
mod disk;
pub(crate) mod hosts;
pub(crate) mod identities;
mod listing;
pub(crate) mod names;
mod phases;
pub mod pure;
mod report;
mod roster;
mod snapshot_damage;
mod stored;
pub mod turmoil;

pub use self::report::{Options, Report};
use crate::cluster::checkers::{Rule, Violation};
use crate::cluster::scenario::{Scenario, WorldKind};
use crate::cluster::workload::default_app::DefaultApp;
pub use crate::kit::runtime::panics::caught;

/// Runs a scenario with the built-in application.
pub fn run(scenario: &Scenario, options: Options) -> Report {
    match scenario.world {
        WorldKind::Pure => {
            let app = DefaultApp::new(&scenario.shape);
            contain(|report| *report = pure::World::new(scenario.clone(), app, options).run())
        }
        WorldKind::Turmoil => contain(|report| turmoil::run(scenario, options, report)),
    }
}

/// Calls `play` to fill in a report, and records a panic as a violation of [`Rule::Invariant`].
pub fn contain(play: impl FnOnce(&mut Report)) -> Report {
    let mut report = Report::default();
    if let Err(text) = caught(|| play(&mut report)) {
        report.violation = Some(Violation { rule: Rule::Invariant, what: format!("a panic: {text}") });
    }
    report
}
