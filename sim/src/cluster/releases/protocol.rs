//! The messages between the simulator and a node of an earlier release, on the node's standard input and output.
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

/// Files of a disk, with their names.
pub type Files = Vec<(String, Vec<u8>)>;

/// How a node starts.
#[derive(Debug, Deserialize, Serialize)]
pub struct Start {
    pub id: NodeId,
    pub address: PeerName,
    pub peers: Vec<PeerName>,
    pub timing: Timing,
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

/// The limits that all releases have.
#[derive(Debug, Deserialize, Serialize)]
pub struct Limits {
    pub proposals_max: u64,
    pub snapshot_entries: u64,
    pub retained_entries: u64,
    pub snapshot_part_bytes: u64,
    pub replace_after: core::time::Duration,
    pub answer_bytes_per_turn: u64,
}

/// What the simulator asks of a node that runs.
#[derive(Debug, Deserialize, Serialize)]
pub enum Call {
    Handle(Instant, Input),
    Timeout(Instant),
    /// Returns the files. The last write is undone if it `is_lost`.
    Stop {
        is_lost: bool,
    },
}

/// Why a node does not start.
#[derive(Debug, Deserialize, Serialize)]
pub enum Refusal {
    Removed,
    Outdated,
    Other(String),
}

/// A command that was executed.
#[derive(Debug, Deserialize, Serialize)]
pub struct Executed {
    pub index: LogIndex,
    pub command: Vec<u8>,
    pub answer: Vec<u8>,
}

/// State of a replica.
#[derive(Debug, Deserialize, Serialize)]
pub struct Replica {
    pub id: PartitionId,
    /// The epoch in which the replica leads, if it does.
    pub leads: Option<LeaderEpoch>,
    pub high_watermark: Offset,
    /// End of the durable part of the log.
    pub durable: Offset,
    /// First offset of the log.
    pub start: Offset,
    pub min_in_sync: u64,
}

/// State of a node after a call.
#[derive(Debug, Deserialize, Serialize)]
pub struct Turn {
    pub outputs: VecDeque<Output>,
    /// Results of reads and of work in the background, which the node receives later.
    pub results: VecDeque<Input>,
    pub deadline: Option<Instant>,
    pub halted: Option<Halt>,
    /// Raft's soft state: role, term and leader.
    pub standing: Option<(Role, Term, Option<NodeId>)>,
    pub indexes: Option<Indexes>,
    pub membership: Option<Membership>,
    pub has_committed_in_its_term: bool,
    pub replicas: Vec<Replica>,
    pub executed: Vec<Executed>,
    /// IDs of the sessions that have ended, each with the index of the entry that ended it.
    pub ended: Vec<(LogIndex, LogIndex)>,
}

/// Writes a value with its length in front of it.
pub fn write<T: Serialize>(writer: &mut impl Write, value: &T) -> Result<(), Error> {
    let bytes = codec::encode(value);
    let length = u32::try_from(bytes.len()).map_err(Error::other)?;
    writer.write_all(&length.to_le_bytes())?;
    writer.write_all(&bytes)?;
    writer.flush()
}

/// Reads a value that [`write()`] has written.
pub fn read<T: DeserializeOwned>(reader: &mut impl Read) -> Result<T, Error> {
    let mut length = [0; 4];
    reader.read_exact(&mut length)?;
    let length = usize::try_from(u32::from_le_bytes(length)).map_err(Error::other)?;
    let mut bytes = vec![0; length];
    reader.read_exact(&mut bytes)?;
    codec::decode_state(&bytes).map_err(Error::other)
}
