//! Counters of a node. They include rare branches, so that a simulation can check that each one was taken.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize, Serializer};

use crate::raft::Refusal;

/// Counters since the node was started.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Stats {
    /// Commands that this node appended to its log as the leader.
    pub appended: u64,
    /// Commands that the state machine applied.
    pub applied: u64,
    /// Retried session commands that were deduplicated and received their original answer.
    pub repeated: u64,
    /// Linearizable reads that this node served.
    pub reads: u64,
    /// Read index rounds. In a round, a leader contacts a quorum, and a follower contacts the leader.
    pub read_rounds: u64,
    /// Reads from callers and from other nodes that this leader confirmed with its lease, without contacting a quorum.
    ///
    /// This counter is not serialized, because earlier releases could not decode it. It is zero in a
    /// [`Status`](crate::node::Status) that was received over the network.
    #[serde(skip)]
    pub reads_by_lease: u64,
    /// Snapshots that this node built of its own state to compact its log.
    pub snapshots_built: u64,
    /// Snapshot transfers that were started.
    pub snapshots_sent: u64,
    /// Snapshots from a leader that replaced this node's state.
    pub snapshots_installed: u64,
    /// Commands that this node forwarded to the leader.
    pub forwarded: u64,
    /// Requests that this node rejected.
    pub rejected: u64,
    /// Commands that received the reply [`Unknown`](crate::node::Reply::Unknown).
    pub unknown: u64,
    /// Batches written to the disk.
    pub writes: u64,
    /// Outgoing messages that were delayed until the write on which they depend was durable.
    pub held: u64,
    /// Messages sent.
    pub sent: u64,
    /// Raft messages that arrived before this node had bootstrapped or joined its cluster.
    pub early: u64,
    /// Messages that the transport dropped before sending them.
    pub unreachable: u64,
    /// Elections that this node won.
    pub elections_won: u64,
    /// Raft and partition replication messages that the node dropped because its disk had stalled.
    pub stalled: u64,
    /// Messages that Raft rejected before processing them, by reason.
    #[serde(serialize_with = "serialize_compatible_refusals")]
    pub refused: BTreeMap<Refusal, u64>,
}

/// Serializes the counts without that of [`Refusal::VotePromised`], which earlier releases cannot decode and which does not indicate a fault.
fn serialize_compatible_refusals<S: Serializer>(
    refused: &BTreeMap<Refusal, u64>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let compatible_refusals = refused.iter().filter(|(refusal, _)| **refusal != Refusal::VotePromised);
    compatible_refusals.collect::<BTreeMap<_, _>>().serialize(serializer)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::codec;

    #[test]
    fn earlier_releases_can_decode_stats() {
        let sent = |refused| codec::encode(&Stats { refused, reads_by_lease: 7, ..Stats::default() });
        let known = BTreeMap::from([(Refusal::Stranger, 2)]);
        let all = BTreeMap::from([(Refusal::Stranger, 2), (Refusal::VotePromised, 1)]);
        let decoded: Stats = codec::decode(&sent(all)).unwrap();
        assert_eq!(decoded, Stats { refused: known, ..Stats::default() });
    }
}
