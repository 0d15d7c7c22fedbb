//! The configuration of raft-rs.

use core::time::Duration;

use super::election;
use super::flow::Flow;
use super::timing::Timing;
use crate::base::id::{LogIndex, NodeId};
use crate::base::primitives::to_usize;

/// Maximum size of the committed entries that are taken from raft-rs at a time, in bytes. A single entry may be larger.
pub(super) const COMMITTED_BYTES_PER_READY: u64 = 16 * 1024;

pub(super) fn raft_rs_config(id: NodeId, timing: &Timing, flow: Flow, applied: LogIndex) -> raft::Config {
    let to_ticks = |time: Duration| to_usize(election::duration_to_ticks(time));
    let shortest_timeout = to_ticks(timing.election_timeout.start);
    raft::Config {
        id: id.value(),
        election_tick: shortest_timeout,
        min_election_tick: shortest_timeout,
        max_election_tick: to_ticks(timing.election_timeout.end),
        heartbeat_tick: to_ticks(timing.heartbeat_interval),
        applied: applied.value(),
        max_size_per_msg: flow.effective_append_bytes_max(),
        max_committed_size_per_ready: COMMITTED_BYTES_PER_READY,
        max_inflight_msgs: flow.appends_in_flight_max.max(1),
        max_uncommitted_size: flow.uncommitted_bytes_max,
        // A follower learns the commit index from the next entries, or from a heartbeat, such as the one that
        // confirms a read. This saves a message to each follower, and its answer, for every batch.
        skip_bcast_commit: true,
        check_quorum: true,
        pre_vote: true,
        ..raft::Config::default()
    }
}
