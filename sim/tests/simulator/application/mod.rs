//! Applications in the simulator: the examples of the library, planted bugs, and the promises of `rivven_sim::application`.

mod embedding;
mod examples;
mod failures;
mod hosts;
mod planted;
mod recipes;

use std::error::Error;
use std::time::Duration;

type Outcome = Result<(), Box<dyn Error>>;

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Checks that a text contains all of these parts.
#[track_caller]
fn assert_says(text: &impl ToString, parts: &[&str]) {
    let text = text.to_string();
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing from:\n{text}");
    }
}
