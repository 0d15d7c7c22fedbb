//! The messages between the simulator and a node of an earlier release, on the node's standard input and output.
//!
//! The simulator sends one [`Start`] and then a series of [`Call`]s. The node responds to each with a [`Turn`], except
//! that it can refuse the start, and responds to [`Call::Stop`] with its [`Files`].
//!
//! This file is compiled against both versions of the library. The library's types have the same encoding in all
//! releases, because they appear in messages and recordings.

use std::collections::VecDeque;
use std::io::{Error, Read, Write};

use rivven_cluster::id::{LeaderEpoch, LogIndex, NodeId, Offset, PartitionId, PeerName, Term};
use rivven_cluster::node::{Gossip, Halt, Input, Output, Partitioning};
use rivven_cluster::raft::{Flow, Indexes, Membership, Role, Timing};
use rivven_cluster::time::Instant;
use rivven_cluster::wire::codec;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// The name and the contents of each file on a disk.
pub type Files = Vec<(String, Vec<u8>)>;

/// The first request: the configuration of the node, and the files on its disk.
#[derive(Debug, Deserialize, Serialize)]
pub struct Start {
    pub id: NodeId,
    pub address: PeerName,
    pub peers: Vec<PeerName>,
    /// Raft's election timeout and heartbeat interval.
    pub timing: Timing,
    /// Flow control of Raft's replication.
    pub flow: Flow,
    /// Whether the node may become a voter.
    pub votes: bool,
    pub gossip: Option<Gossip>,
    pub partitioning: Option<Partitioning>,
    pub limits: Limits,
    pub seed: u64,
    pub now: Instant,
    pub files: Files,
    /// Size of a segment of the log in bytes.
    pub segment_bytes: u64,
}

/// The fields of the library's `node::Limits` that all releases have. They are documented there.
#[derive(Debug, Deserialize, Serialize)]
pub struct Limits {
    pub proposals_max: u64,
    pub snapshot_entries: u64,
    pub retained_entries: u64,
    pub snapshot_part_bytes: u64,
    pub replace_after: core::time::Duration,
    pub answer_bytes_per_turn: u64,
}

/// A request to a running node.
#[derive(Debug, Deserialize, Serialize)]
pub enum Call {
    /// Passes an input to the node at this time.
    Handle(Instant, Input),
    /// Fires the timers that are due at this time.
    Timeout(Instant),
    /// Ends the process, which returns its files.
    Stop {
        /// Whether the node's last disk write is lost, as in a crash, and so is missing from the files.
        is_lost: bool,
    },
}

/// Why a node does not start.
#[derive(Debug, Deserialize, Serialize)]
pub enum Refusal {
    /// The node was removed from the cluster.
    Removed,
    /// The release does not support the feature level of the cluster.
    Outdated,
    Other(String),
}

/// A command that the state machine has applied, and its result.
#[derive(Debug, Deserialize, Serialize)]
pub struct Executed {
    pub index: LogIndex,
    pub command: Vec<u8>,
    pub answer: Vec<u8>,
}

/// State of a partition replica.
#[derive(Debug, Deserialize, Serialize)]
pub struct Replica {
    pub id: PartitionId,
    /// The epoch in which the replica leads, if it does.
    pub leads: Option<LeaderEpoch>,
    pub high_watermark: Offset,
    /// Offset after the last durable record.
    pub durable: Offset,
    /// First offset of the log.
    pub start: Offset,
    /// Minimum size of the ISR.
    pub min_in_sync: u64,
}

/// The response to a request: what the node has produced since its previous response, and its state.
#[derive(Debug, Deserialize, Serialize)]
pub struct Turn {
    pub outputs: VecDeque<Output>,
    /// Results of reads and background jobs, which the simulator later passes back to the node as inputs.
    pub results: VecDeque<Input>,
    /// Time at which the node needs the next [`Call::Timeout`].
    pub deadline: Option<Instant>,
    /// The reason why the node has halted, if it has.
    pub halted: Option<Halt>,
    /// Raft's soft state: role, term and leader.
    pub standing: Option<(Role, Term, Option<NodeId>)>,
    /// Progress of the Raft log, such as the commit index.
    pub indexes: Option<Indexes>,
    pub membership: Option<Membership>,
    /// Whether the node is the Raft leader, and has committed an entry in its term.
    pub has_committed_in_its_term: bool,
    pub replicas: Vec<Replica>,
    pub executed: Vec<Executed>,
    /// The sessions that have ended, as `(session ID, index of the entry that ended it)`. A session ID is a log index.
    pub ended: Vec<(LogIndex, LogIndex)>,
}

/// Writes a value with a length prefix.
pub fn write<T: Serialize>(writer: &mut impl Write, value: &T) -> Result<(), Error> {
    let bytes = codec::encode(value);
    let length = u32::try_from(bytes.len()).map_err(Error::other)?;
    writer.write_all(&length.to_le_bytes())?;
    writer.write_all(&bytes)?;
    writer.flush()
}

/// Reads a value that [`write()`] has written.
pub fn read<T: DeserializeOwned>(reader: &mut impl Read) -> Result<T, Error> {
    let mut length_prefix = [0; size_of::<u32>()];
    reader.read_exact(&mut length_prefix)?;
    let length = usize::try_from(u32::from_le_bytes(length_prefix)).map_err(Error::other)?;
    let mut bytes = vec![0; length];
    reader.read_exact(&mut bytes)?;
    codec::decode_state(&bytes).map_err(Error::other)
}
