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
//! With GNU parallel, and one SSH host per line in the file `hosts` (exit code 1 is a finding, which `merge` reports):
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

use crate::cluster::search::sweep::{Summary, SweepConfig};
use crate::kit::search::UNSHARDED;
pub use crate::kit::search::parse_shard;
use crate::kit::trace::TRACE_FORMAT;

/// Result of one shard.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Shard {
    /// Git commit of the binary that ran the shard.
    pub commit: String,
    /// Configuration of the sweep, including the number of this shard.
    pub order: SweepConfig,
    /// Whether the shard has run all its seeds, and was not stopped early.
    pub is_whole: bool,
    /// Wall-clock time that the shard took.
    pub took: Duration,
    /// Aggregated results of its runs.
    pub summary: Summary,
}

/// Contents of a saved file. `S` is `&Shard` for writing. For reading it is raw JSON, so that `trace_format` is checked first.
#[derive(Deserialize, Serialize)]
struct ShardFile<S> {
    /// The [`TRACE_FORMAT`] of the build that wrote the file.
    trace_format: u64,
    shard: S,
}

/// Reason why shards cannot be merged.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ShardError {
    /// The file was not written by `sweep --save`.
    #[error("not a file written by `sweep --save`: {0}")]
    Malformed(String),
    /// The file is from another build. Run all shards with one build.
    #[error("the shard has trace format {0}, but this build has trace format {TRACE_FORMAT}; run it again")]
    TraceFormat(u64),
    /// No files were given.
    #[error("no shards to merge")]
    NoShards,
    /// The shards are from different sweeps. Run all of them with one build and the same arguments.
    #[error("shard {0} and shard {1} were run from different commits or with different arguments")]
    DifferentSweeps(u64, u64),
    /// Two files have the same shard. Name each file once.
    #[error("shard {0} appears twice")]
    Duplicate(u64),
    /// Shards are missing. Run them, or wait until they are done.
    #[error("of {shard_count} shards these are missing: {}", join_numbers(.missing))]
    Missing {
        /// Numbers of the missing shards.
        missing: Vec<u64>,
        /// Total number of shards in the sweep.
        shard_count: u64,
    },
    /// A shard was stopped before its end. Run it again without `--minutes`, or with a higher limit.
    #[error("shard {0} was stopped before its end")]
    Incomplete(u64),
}

fn join_numbers(numbers: &[u64]) -> String {
    numbers.iter().map(u64::to_string).collect::<Vec<_>>().join(", ")
}

impl Shard {
    /// Formats the shard as a file.
    #[must_use]
    pub fn to_text(&self) -> String {
        let file = ShardFile { trace_format: TRACE_FORMAT, shard: self };
        serde_json::to_string_pretty(&file).expect("it is made of numbers and names") + "\n"
    }

    /// Parses a file that [`to_text`](Shard::to_text) has written.
    ///
    /// # Errors
    ///
    /// [`ShardError::Malformed`] or [`ShardError::TraceFormat`].
    pub fn parse(text: &str) -> Result<Shard, ShardError> {
        let to_malformed = |error: serde_json::Error| ShardError::Malformed(error.to_string());
        let file: ShardFile<serde_json::Value> = serde_json::from_str(text).map_err(to_malformed)?;
        if file.trace_format != TRACE_FORMAT {
            return Err(ShardError::TraceFormat(file.trace_format));
        }
        serde_json::from_value(file.shard).map_err(to_malformed)
    }

    fn number(&self) -> u64 {
        let (number, _) = self.order.shard;
        number
    }

    fn shard_count(&self) -> u64 {
        let (_, shard_count) = self.order.shard;
        shard_count
    }

    /// Returns the configuration of the whole sweep. Its shards may differ in `shard` and `jobs`, so those get fixed values.
    fn unsharded_config(&self) -> SweepConfig {
        SweepConfig { shard: UNSHARDED, jobs: 1, ..self.order.clone() }
    }

    fn is_from_same_sweep(&self, other: &Shard) -> bool {
        self.commit == other.commit
            && self.shard_count() == other.shard_count()
            && self.unsharded_config() == other.unsharded_config()
    }
}

/// Merges all shards of one sweep. Returns its configuration, its results, and the sum of the shards' wall-clock times.
///
/// # Errors
///
/// [`ShardError`] if the shards are not exactly the parts of one sweep.
pub fn merge(shards: Vec<Shard>) -> Result<(SweepConfig, Summary, Duration), ShardError> {
    let mut shards_by_number = SortedMap::new();
    for shard in shards {
        let number = shard.number();
        let duplicate = shards_by_number.insert(number, shard);
        if duplicate.is_some() {
            return Err(ShardError::Duplicate(number));
        }
    }
    let (first_number, first_shard) = shards_by_number.first_key_value().ok_or(ShardError::NoShards)?;
    for (number, shard) in &shards_by_number {
        if !shard.is_from_same_sweep(first_shard) {
            return Err(ShardError::DifferentSweeps(*first_number, *number));
        }
        if !shard.is_whole {
            return Err(ShardError::Incomplete(*number));
        }
    }
    let shard_count = first_shard.shard_count();
    let missing: Vec<u64> =
        (1..=shard_count).filter(|number| !shards_by_number.contains_key(number)).collect();
    if !missing.is_empty() {
        return Err(ShardError::Missing { missing, shard_count });
    }
    let config = first_shard.unsharded_config();
    let mut summary = Summary::default();
    let mut total_time = Duration::ZERO;
    for shard in shards_by_number.into_values() {
        total_time += shard.took;
        summary.merge(shard.summary);
    }
    Ok((config, summary, total_time))
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;
    use crate::cluster::checkers::{Rule, Violation};
    use crate::cluster::scenario::WorldKind;

    fn shard(number: u64) -> Shard {
        let config = SweepConfig { shard: (number, 3), jobs: 2, ..SweepConfig::new(WorldKind::Pure, 10) };
        let violation = Violation { rule: Rule::Committed, what: "it is not".to_owned() };
        let summary =
            Summary { seeds: number, violations: vec![(20 - number, violation)], ..Summary::default() };
        let total_time = Duration::from_secs(1);
        Shard { commit: "abc".to_owned(), order: config, is_whole: true, took: total_time, summary }
    }

    #[test]
    fn merging_shards_in_any_order_equals_the_full_sweep() {
        let written = [3, 1, 2].map(|number| Shard::parse(&shard(number).to_text()).unwrap());
        let (config, total, total_time) = merge(written.to_vec()).unwrap();
        assert_eq!((config.shard, total.seeds, total_time), ((1, 1), 6, Duration::from_secs(3)));
        let seeds: Vec<u64> = total.violations.iter().map(|(seed, _)| *seed).collect();
        assert_eq!(seeds, [17, 18, 19]);
    }

    #[test]
    fn missing_duplicate_or_mismatched_shards_are_rejected() {
        let refuses = |shards: Vec<Shard>| merge(shards).map(|_| ()).unwrap_err();
        assert_eq!(refuses(vec![]), ShardError::NoShards);
        assert_eq!(refuses(vec![shard(1), shard(1)]), ShardError::Duplicate(1));
        assert_eq!(refuses(vec![shard(2)]), ShardError::Missing { missing: vec![1, 3], shard_count: 3 });
        let other = Shard { commit: "def".to_owned(), ..shard(2) };
        assert_eq!(refuses(vec![shard(1), other, shard(3)]), ShardError::DifferentSweeps(1, 2));
        let mut fewer = shard(2);
        fewer.order.seeds = 9;
        assert_eq!(refuses(vec![shard(1), fewer, shard(3)]), ShardError::DifferentSweeps(1, 2));
        let short = Shard { is_whole: false, ..shard(3) };
        assert_eq!(refuses(vec![shard(1), shard(2), short]), ShardError::Incomplete(3));
    }

    #[test]
    fn malformed_shard_file_or_different_format_is_rejected() {
        assert_matches!(Shard::parse("{}"), Err(ShardError::Malformed(_)));
        let text =
            shard(1).to_text().replace(&format!("\"trace_format\": {TRACE_FORMAT}"), "\"trace_format\": 1");
        assert_eq!(Shard::parse(&text).unwrap_err(), ShardError::TraceFormat(1));
    }
}
