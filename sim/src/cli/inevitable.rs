//! `inevitable`: finds the time at which a violation became inevitable.
//!
//! The search continues the failing run from several points in time with other random choices, and counts how often
//! it still fails.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;
use rivven_sim::cluster::search::inevitable;
use rivven_sim::kit::report::Picture;
use rivven_sim::scenario::WorldKind;
use rivven_sim::world::{self, Options};

use super::Status;
use super::source::Source;

/// The arguments of `inevitable`.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    search: inevitable::Question,
}

/// Searches for the time and prints the result. A violation is not a failure of this command, whose purpose is to explain it.
pub fn run(arguments: &Arguments) -> Result<Status, String> {
    let scenario = arguments.source.scenario()?;
    if scenario.world != WorldKind::Pure {
        return Err("`inevitable` supports only scenarios of the pure world".to_owned());
    }
    let unlimited_events = usize::MAX;
    let timeline = Arc::new(Mutex::new(Picture::new(unlimited_events)));
    let options = Options { picture: Some(Arc::clone(&timeline)), ..arguments.source.variation.options() };
    let ignored_rules = options.ignored.clone();
    let report = world::run(&scenario, options);
    let Some(violation) = &report.violation else {
        println!("no violation: there is nothing to analyze");
        return Ok(Status::Passed);
    };
    println!("VIOLATION {violation}");
    let search_config = inevitable::Question { ignored: ignored_rules, ..arguments.search.clone() };
    // The report of a run that has panicked has no end time, so the time of the last event is used.
    let violated_at = Duration::from_micros(lock(&timeline).last_event_micros());
    let analysis = inevitable::find_inevitable_time_with_default_app(
        &scenario,
        violation.rule,
        violated_at,
        &search_config,
    );
    print!("{}", analysis.to_text(&lock(&timeline)));
    Ok(Status::Passed)
}
