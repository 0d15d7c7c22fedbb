//! Simulates a cluster whose nodes are in racks, and have real segment logs on disks of different sizes.
//!
//! ```text
//!   operator: records, outages of racks, drains, replication factors ─► cluster ─► rules
//! ```
//!
//! - *After the faults end, each partition reaches its factor and its best spread, if the disks allow it, and then nothing moves.*
//! - No node halts, however many records are produced.
//! - A move fills no disk, blocks no write, and prefers no replica on a node that is down.
//! - Every replica in the ISR has all acknowledged records.

mod cluster;
mod marks;
mod operator;
mod rules;

use rivven_cluster::rng::Seed;

use self::cluster::Cluster;
use self::marks::Mark;
use super::Outcome;
use crate::kit::runtime::panics::catch_panic;

/// Runs one seed. With `verbose`, it prints the events of the run.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut cluster = Cluster::new(Seed::new(seed).stream("disks", 0), verbose);
    let result = catch_panic(|| operator::operate(&mut cluster));
    Outcome { trace_hash: 0, marks: cluster.checker.marks.with_unreached(Mark::ALL), violation: result.err() }
}
