//! Splits a sweep into shards for several hosts, and merges their results.
//!
//! Seeds are independent, so shard i of n runs the seeds that are congruent to i modulo n. Each shard saves its result
//! to a file, and [`merge`] combines the files. It fails if a shard is missing, is duplicated, was stopped early, or
//! comes from another build, because the totals would hide such a mistake.
//!
//! `rivven-sim` looks up its commit at run time, in the source tree from which it was built. A host without that tree
//! reports an unknown commit, so do not mix hosts with and without it, and do not change the tree during a sweep.
//!
//! For a long sweep, build with `cargo build --profile dist -p rivven-sim`. The build is slower, but the binary in
//! `target/dist` uses link-time optimization and needs less CPU time per seed.
//!
//! With GNU parallel, and one SSH host per line in the file `hosts`:
//!
//! ```sh
//! cargo build --release --bin rivven-sim && cp target/release/rivven-sim .
//! parallel --sshloginfile hosts --jobs 1 --basefile rivven-sim --return shard-{}.json --cleanup \
//!   './rivven-sim sweep --seeds 1000000 --shard {}/64 --save shard-{}.json || [ $? -eq 1 ]' ::: $(seq 64)
//! ./rivven-sim merge shard-*.json
//! ```
//!
//! On Kubernetes, use an indexed Job with a shared volume. Its `JOB_COMPLETION_INDEX` counts from 0, and shards count
//! from 1.

use core::time::Duration;

use rivven_cluster::sorted_map::SortedMap;
use serde::{Deserialize, Serialize};

use crate::cluster::search::sweep::{Order, Summary};
pub use crate::kit::search::parse_shard;
use crate::kit::trace::TRACE_FORMAT;

/// Result of one shard.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Shard {
    /// Commit of the program that ran it.
    pub commit: String,
    /// Seeds that it had to run, and how.
    pub order: Order,
    /// Whether it ran all of them, and was not stopped earlier.
    pub is_whole: bool,
    /// Time that it took.
    pub took: Duration,
    /// Sum of its runs.
    pub summary: Summary,
}

/// Contents of a saved file.
#[derive(Deserialize, Serialize)]
struct Saved<S> {
    trace_format: u64,
    shard: S,
}

/// Reason why shards cannot be added up.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ShardError {
    /// The file was not written by `sweep --save`.
    #[error("not a file written by `sweep --save`: {0}")]
    Malformed(String),
    /// The file is from another build. Run all shards with one build.
    #[error("the shard has trace format {0}, but this build has trace format {TRACE_FORMAT}; run it again")]
    Format(u64),
    /// No files were given.
    #[error("no shards to merge")]
    Nothing,
    /// The shards are from different sweeps. Run all of them with one build and the same arguments.
    #[error("shard {0} and shard {1} were run from different commits or with different arguments")]
    Different(u64, u64),
    /// Two files have the same shard. Name each file once.
    #[error("shard {0} appears twice")]
    Twice(u64),
    /// Shards are missing. Run them, or wait until they are done.
    #[error("of {of} shards these are missing: {}", list(.missing))]
    Missing {
        /// Numbers of the missing shards.
        missing: Vec<u64>,
        /// Number of all shards.
        of: u64,
    },
    /// A shard was stopped before its end. Run it again without `--minutes`, or with a higher limit.
    #[error("shard {0} was stopped before its end")]
    CutShort(u64),
}

fn list(numbers: &[u64]) -> String {
    numbers.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}

impl Shard {
    /// Formats the shard as a file.
    #[must_use]
    pub fn to_text(&self) -> String {
        let saved = Saved { trace_format: TRACE_FORMAT, shard: self };
        serde_json::to_string_pretty(&saved).expect("it is made of numbers and names") + "\n"
    }

    /// Parses a file that [`to_text`](Shard::to_text) has written.
    ///
    /// # Errors
    ///
    /// [`ShardError::Malformed`] or [`ShardError::Format`].
    pub fn parse(text: &str) -> Result<Shard, ShardError> {
        let malformed = |error: serde_json::Error| ShardError::Malformed(error.to_string());
        let saved: Saved<serde_json::Value> = serde_json::from_str(text).map_err(malformed)?;
        if saved.trace_format != TRACE_FORMAT {
            return Err(ShardError::Format(saved.trace_format));
        }
        serde_json::from_value(saved.shard).map_err(malformed)
    }
}

/// Adds up all shards of one sweep. Returns the configuration of the whole sweep, the sum, and the total time.
///
/// # Errors
///
/// [`ShardError`] if the shards are not exactly the parts of one sweep.
pub fn merge(shards: Vec<Shard>) -> Result<(Order, Summary, Duration), ShardError> {
    let mut by_number = SortedMap::new();
    for shard in shards {
        let (number, _) = shard.order.shard;
        let duplicate = by_number.insert(number, shard);
        if duplicate.is_some() {
            return Err(ShardError::Twice(number));
        }
    }
    let (first, first_shard) = by_number.first_key_value().ok_or(ShardError::Nothing)?;
    // The commit and the configuration, without the settings in which the shards of one sweep may differ.
    let sweep_of = |shard: &Shard| {
        let (_, shard_count) = shard.order.shard;
        let order = Order { shard: (1, shard_count), jobs: 1, ..shard.order.clone() };
        (shard.commit.clone(), order)
    };
    let (commit, order) = sweep_of(first_shard);
    for (number, shard) in &by_number {
        if sweep_of(shard) != (commit.clone(), order.clone()) {
            return Err(ShardError::Different(*first, *number));
        }
        if !shard.is_whole {
            return Err(ShardError::CutShort(*number));
        }
    }
    let (_, shard_count) = order.shard;
    let missing: Vec<u64> = (1..=shard_count).filter(|number| !by_number.contains_key(number)).collect();
    if !missing.is_empty() {
        return Err(ShardError::Missing { missing, of: shard_count });
    }
    let mut sum = Summary::default();
    let mut took = Duration::ZERO;
    for shard in by_number.into_values() {
        took += shard.took;
        sum.merge(shard.summary);
    }
    Ok((Order { shard: (1, 1), ..order }, sum, took))
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;
    use crate::cluster::checkers::{Rule, Violation};
    use crate::cluster::scenario::WorldKind;

    fn shard(number: u64) -> Shard {
        let order = Order { shard: (number, 3), jobs: 2, ..Order::new(WorldKind::Pure, 10) };
        let violation = Violation { rule: Rule::Committed, what: "it is not".to_owned() };
        let summary =
            Summary { seeds: number, violations: vec![(20 - number, violation)], ..Summary::default() };
        let took = Duration::from_secs(1);
        Shard { commit: "abc".to_owned(), order, is_whole: true, took, summary }
    }

    #[test]
    fn merging_shards_in_any_order_equals_the_full_sweep() {
        let written = [3, 1, 2].map(|number| Shard::parse(&shard(number).to_text()).unwrap());
        let (order, sum, took) = merge(written.to_vec()).unwrap();
        assert_eq!((order.shard, sum.seeds, took), ((1, 1), 6, Duration::from_secs(3)));
        let seeds: Vec<u64> = sum.violations.iter().map(|(seed, _)| *seed).collect();
        assert_eq!(seeds, [17, 18, 19]);
    }

    #[test]
    fn missing_duplicate_or_mismatched_shards_are_rejected() {
        let refuses = |shards: Vec<Shard>| merge(shards).map(|_| ()).unwrap_err();
        assert_eq!(refuses(vec![]), ShardError::Nothing);
        assert_eq!(refuses(vec![shard(1), shard(1)]), ShardError::Twice(1));
        assert_eq!(refuses(vec![shard(2)]), ShardError::Missing { missing: vec![1, 3], of: 3 });
        let other = Shard { commit: "def".to_owned(), ..shard(2) };
        assert_eq!(refuses(vec![shard(1), other, shard(3)]), ShardError::Different(1, 2));
        let mut fewer = shard(2);
        fewer.order.seeds = 9;
        assert_eq!(refuses(vec![shard(1), fewer, shard(3)]), ShardError::Different(1, 2));
        let short = Shard { is_whole: false, ..shard(3) };
        assert_eq!(refuses(vec![shard(1), shard(2), short]), ShardError::CutShort(3));
    }

    #[test]
    fn malformed_shard_file_or_different_format_is_rejected() {
        assert_matches!(Shard::parse("{}"), Err(ShardError::Malformed(_)));
        let text =
            shard(1).to_text().replace(&format!("\"trace_format\": {TRACE_FORMAT}"), "\"trace_format\": 1");
        assert_eq!(Shard::parse(&text).unwrap_err(), ShardError::Format(1));
    }
}
