//! The health of a node: its readiness, and the problems that [`Status`](super::Status) has no field for.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::problem::Problem;
use super::status::NotReady;
use super::unfitness::Unfitness;
use super::vitals::Vitals;
use crate::application::state_machine::DatabaseUsage;
use crate::base::id::LogIndex;
use crate::cluster_state::enrollment::PendingJoin;
use crate::cluster_state::lineage::Lineage;

/// The health of a node, as returned by [`Node::health`](crate::node::Node::health).
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Health {
    /// Whether the node is ready, or why it is not. While all nodes are ready, an operator may stop one of them.
    ///
    /// A ready node has caught up with the leader and has its intended role, voter or learner. No member that it
    /// replaces is still a voter, and it is in the ISR of each of its partitions that has a leader. A node stays
    /// ready during a leader election.
    pub ready: Result<(), NotReady>,
    /// The log index of the last state that the node encoded and read back, if the state machine could not decode it.
    ///
    /// The node does not compact its log with such a state.
    /// [`Event::StateUnreadable`](super::Event::StateUnreadable) reports the error.
    pub unreadable_state: Option<LogIndex>,
    /// The time for which a committed entry has been waiting for the state machine's thread.
    pub apply_lag: Duration,
    /// The size of the state when the node last encoded it, for a snapshot or for the divergence check.
    pub state_bytes: u64,
    /// Whether `state_bytes` is at least three quarters of
    /// [`Limits::snapshot_state_bytes_max`](crate::node::Limits::snapshot_state_bytes_max).
    pub is_state_near_limit: bool,
    /// While the node fetches a [state on disk](crate::state_machine::Stored), the bytes that it has received.
    pub state_bytes_fetched: Option<u64>,
    /// The bytes of its state on disk that the node has sent to other nodes since it started.
    pub state_bytes_sent: u64,
    /// The lasting problems that the node has diagnosed.
    pub problems: Vec<Problem>,
    /// The latency of the node's last disk write, including the sync, or the age of the write in progress if that is longer.
    pub write_time: Duration,
    /// The joins and replacements that are not complete, as far as this node has applied the log.
    pub pending_joins: Vec<PendingJoin>,
    /// The progress of the scrub, which verifies the stored data in the background, and the damaged and repaired records.
    pub integrity: Integrity,
    /// Why the node is currently not eligible to lead, or `None` if it is eligible.
    ///
    /// See `docs/internals/consensus.md#leader-eligibility`.
    pub unfitness: Option<Unfitness>,
    /// The node's leadership priority. Among the eligible voters, the one with the highest priority leads.
    pub priority: u8,
    /// The cluster's ID and its generation, which a forced recovery or a restore changes. `None` below feature level 6.
    pub lineage: Option<Lineage>,
    /// The disk usage of the state machine's database, or `None` if the state is in memory.
    pub database: Option<DatabaseUsage>,
    /// What the node's driver has measured. This is `None` before release 0.1.5, and for a node with a custom driver.
    pub vitals: Option<Vitals>,
}

/// What a node has verified and repaired since it started.
///
/// See `docs/operate/disk-problems.md`.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Integrity {
    /// The limit of the scrub in bytes per second, or 0 if it is disabled.
    pub scrub_rate: u64,
    /// The bytes that the scrub has read.
    pub scrubbed_bytes: u64,
    /// The bytes that the scrub has yet to read in its current pass over the store.
    pub remaining_bytes: u64,
    /// The number of passes that the scrub has completed.
    pub passes: u64,
    /// The batches of records that are damaged and not repaired yet. Adjacent batches that have lost their headers count as
    /// one.
    pub damaged_batches: u64,
    /// The batches that were replaced by the copy of another replica.
    pub repaired_batches: u64,
}

impl Health {
    /// Describes the conditions of the state, the records and the disk that need an operator.
    #[must_use]
    pub fn alarms(&self) -> Vec<String> {
        let mut alarms = Vec::new();
        if self.is_state_near_limit {
            let bytes = self.state_bytes;
            alarms.push(format!(
                "the state has {bytes} bytes; raise `limits.snapshot_state_bytes_max` on all nodes, or delete data"
            ));
        }
        if let Some(index) = self.unreadable_state {
            alarms.push(format!(
                "the state machine cannot decode its own state at index {index}, so the log is not compacted; the node \
                 has logged the reason"
            ));
        }
        if self.integrity.damaged_batches > 0 {
            let count = self.integrity.damaged_batches;
            alarms.push(format!(
                "{count} batches of records are damaged, and no replica has supplied them yet; check the disk"
            ));
        }
        if self.vitals.as_ref().is_some_and(|vitals| vitals.is_disk_full) {
            alarms.push(
                "the disk is full, so the node accepts only deletions; delete data, or add space".to_owned(),
            );
        }
        alarms
    }
}
