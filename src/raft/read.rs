//! Linearizable reads without a log entry: they see every write that was acknowledged before them.
//!
//! A leader cannot simply answer from its own state, because another leader may have replaced it without its
//! knowledge. So it records its commit index and asks a majority whether it is still the leader. Then any node
//! that has applied that index may serve the read (Raft thesis §6.4). One round serves all reads that were
//! queued when it began. The request travels in the context of heartbeats, so the next heartbeat repeats a
//! request that was lost.
//!
//! There are two pitfalls:
//!
//! * A leader does not know what its predecessors have committed before an entry of its own term is committed
//!   (Raft §8). Until then a round waits here, because raft-rs would silently drop it.
//! * If two rounds had the same context, a late response to the first could confirm the second, although this node
//!   may have been deposed in between. So a context consists of the node ID, the boot ID and the round number.

use bytes::Bytes;
use raft::RawNode;
use serde::{Deserialize, Serialize};

use super::Output;
use super::log::Log;
use crate::base::id::{BootId, LogIndex, NodeId};

/// The read index rounds of a node. At most one is in progress.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct ReadRounds {
    node: NodeId,
    boot: BootId,
    /// Round in progress.
    round: Option<Round>,
}

#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Round {
    /// Number that identifies the round, chosen by the caller.
    number: u64,
    /// Whether raft-rs was asked to confirm the leadership for this round.
    is_requested: bool,
}

impl ReadRounds {
    pub(super) fn new(node: NodeId, boot: BootId) -> ReadRounds {
        ReadRounds { node, boot, round: None }
    }

    /// Returns the heartbeat context that identifies a round.
    fn context(&self, round_number: u64) -> Bytes {
        let fields = [self.node.value(), self.boot.value(), round_number];
        Bytes::from(fields.map(u64::to_le_bytes).concat())
    }

    /// Begins a round. Returns an output only on failure: [`Output::ReadLost`] if this node is not the leader.
    pub(super) fn begin(&mut self, round_number: u64, raw: &mut RawNode<Log>) -> Option<Output> {
        if raw.raft.state != raft::StateRole::Leader {
            return Some(Output::ReadLost { round: round_number });
        }
        self.round = Some(Round { number: round_number, is_requested: false });
        self.request_confirmation_if_due(raw);
        None
    }

    /// Asks a majority to confirm the leadership, once per round. Does nothing until an entry of this term is committed.
    pub(super) fn request_confirmation_if_due(&mut self, raw: &mut RawNode<Log>) {
        if let Some(Round { number, is_requested: false }) = self.round
            && raw.raft.commit_to_current_term()
        {
            self.round = Some(Round { number, is_requested: true });
            raw.read_index(self.context(number).to_vec());
        }
    }

    /// Ends the round, after a majority has confirmed that this node was the leader when it recorded `index`.
    ///
    /// Returns `None` if `context` is not that of the round in progress.
    pub(super) fn confirm(&mut self, context: &[u8], index: LogIndex) -> Option<Output> {
        let round = self.round?;
        if !round.is_requested || self.context(round.number) != context {
            return None;
        }
        self.round = None;
        Some(Output::ReadAt { round: round.number, index })
    }

    /// Ends the round without a result: another one replaces it, or this node is no longer the leader of the same term.
    pub(super) fn abort(&mut self) -> Option<Output> {
        self.round.take().map(|round| Output::ReadLost { round: round.number })
    }
}
