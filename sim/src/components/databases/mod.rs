//! Simulates three nodes with a state on disk, whose transfers take many chunks.
//!
//! See `docs/develop/on-disk-state.md`.
//!
//! Transfers meet power losses, scarce space, damaged files, lost or stale chunks, upgrades and slow readers. At any moment,
//! an operator may try a forced recovery, a restore or an import on a copy of a host.
//!
//! The rows carry their own checksum and a hash chain over their changes. Each answer must come from rows that match their
//! checksum and have the chain of the answer's index. A node halts only if its disk has failed, and all nodes serve the same
//! state once the faults have ended.
//!
//! | Term | Meaning |
//! |---|---|
//! | transfer | A node whose database is missing or too old fetches a *copy* of the database of another node. |
//! | spool | The file in which a copy arrives, before the node installs it. |
//! | journal | The records that the library keeps in a database beside the rows: its progress and the recent changes. |
//! | survivor | A node that continues alone after a forced recovery. |
//! | import | A state that was kept in memory moves into a database. |

mod cluster;
mod database;
mod disk;
mod faults;
mod host;
mod marks;
mod operator;
mod rows;

use core::num::NonZeroU16;

use rivven_cluster::knobs::{Knob, Knobs};
use rivven_cluster::rng::Seed;

use self::cluster::Cluster;
use self::marks::Mark;
use super::Outcome;
use crate::kit::runtime::choice::pick;
use crate::kit::runtime::panics::catch_panic;

const STEP_COUNT: usize = 60;

/// Runs one seed. With `verbose`, it prints the events of the run.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let mut rng = Seed::new(seed).stream("databases", 0);
    // Small limits on transactions, unsynced commits and readers let a short run reach them.
    let mut knobs = Vec::new();
    for knob in [Knob::BatchBytes, Knob::UnsyncedBytes, Knob::ReaderBytes] {
        let limit_bytes = NonZeroU16::new(*pick(&mut rng, &[1, 3000, 30_000])).expect("no limit is 0");
        knobs.push((knob, limit_bytes));
    }
    let _knobs_guard = Knobs::from_iter(knobs).enter();
    let mut cluster = Cluster::new(rng, verbose);
    let result = catch_panic(|| {
        cluster.bootstrap();
        cluster.step_during_read = Some(faults::run_step);
        for _ in 0..STEP_COUNT {
            faults::run_step(&mut cluster);
        }
        cluster.heal();
    });
    Outcome { marks: cluster.marks.with_unreached(Mark::ALL), violation: result.err(), ..Outcome::default() }
}
