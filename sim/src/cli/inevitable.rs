//! `inevitable`: finds the moment at which a violation became inevitable.

use core::time::Duration;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;
use rivven_sim::checkers::Rule;
use rivven_sim::cluster::search::inevitable;
use rivven_sim::kit::report::Picture;
use rivven_sim::scenario::{Scenario, WorldKind};
use rivven_sim::world::{self, Options};

/// The arguments of `inevitable`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Failing seed, in the pure world.
    #[arg(long, required_unless_present = "plan")]
    seed: Option<u64>,
    /// Failing scenario file, instead of a seed.
    #[arg(long, value_name = "FILE", conflicts_with = "seed")]
    plan: Option<PathBuf>,
    #[command(flatten)]
    search: inevitable::Question,
    /// Do not check this invariant; may be repeated.
    #[arg(long, value_name = "INVARIANT")]
    ignore: Vec<Rule>,
}

/// Searches for the time and prints the result.
pub fn run(arguments: &Arguments) -> Result<bool, String> {
    let scenario = match (&arguments.plan, arguments.seed) {
        (Some(path), _) => super::load(path)?,
        (None, Some(seed)) => Scenario::draw(seed, WorldKind::Pure),
        (None, None) => return Err("specify a seed or a scenario file".to_owned()),
    };
    if scenario.world != WorldKind::Pure {
        return Err("`inevitable` supports only scenarios of the pure world".to_owned());
    }
    let picture = Arc::new(Mutex::new(Picture::new(usize::MAX)));
    let ignored = arguments.ignore.iter().copied().collect();
    let options = Options { ignored, picture: Some(Arc::clone(&picture)), ..Options::default() };
    let report = world::run(&scenario, options);
    let Some(violation) = &report.violation else {
        println!("no violation: there is nothing to analyze");
        return Ok(true);
    };
    println!("VIOLATION {violation}");
    let ignored = arguments.ignore.iter().copied().collect();
    let question = inevitable::Question { ignored, ..arguments.search.clone() };
    // A panic leaves no end time, so the time of the last event is used.
    let end = Duration::from_micros(lock(&picture).last_at());
    let answer = inevitable::ask_built_in(&scenario, violation.rule, end, &question);
    print!("{}", answer.to_text(&lock(&picture)));
    Ok(true)
}
