//! Applications in the simulator: the examples of the library, planted bugs, and the promises of `rivven_sim::application`.

mod embedding;
mod examples;
mod failures;
mod files;
mod hosts;
mod network;
mod planted;
mod recipes;
mod roles;
mod seeded_std;
mod summaries;
mod timeouts;

use std::error::Error;
use std::time::Duration;

use rivven_cluster::KeyValue;
use rivven_sim::application::{Host, Simulation, World};

type Outcome = Result<(), Box<dyn Error>>;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Runs one seed, which must pass and be deterministic.
#[track_caller]
fn passes(hosts: u64, test: impl AsyncFn(World) -> Outcome + Send + Sync + 'static) {
    let summary = Simulation::new(hosts).seeds(0..1).try_run(test).expect("the seed passes");
    assert_eq!(summary.nondeterminism(), None);
}

async fn key_value_node(host: Host) -> Outcome {
    Ok(host.node(KeyValue::default()).await?.stopped().await?)
}

/// Checks that a text contains all of these parts.
#[track_caller]
fn assert_says(text: &impl ToString, parts: &[&str]) {
    let text = text.to_string();
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing from:\n{text}");
    }
}
