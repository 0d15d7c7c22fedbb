//! Raft §7, log compaction: a snapshot frees the memory of its entries, except those that a follower is about to need.
//!
//! A leader that drops the entries after a snapshot while it sends that snapshot must send another one. Under load, the
//! follower then never catches up.

use core::time::Duration;

use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::node::{Event, Input, Message, Output, Peer, SnapshotMessage};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::{self, Body, Content};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, violated};

/// Time for which an acknowledged snapshot chunk shows that a transfer makes progress.
const PROGRESS_WINDOW: Duration = Duration::from_millis(50);
/// Upper bound of the memory that an entry takes besides its command, in bytes.
const ENTRY_OVERHEAD_BYTES: u64 = 200;

/// Remembers the lengths of the committed entries, and the snapshots of each node.
#[derive(Default)]
pub struct Compaction {
    /// The setting for how many bytes of entries a node may keep although its snapshot covers them. A node with a larger
    /// snapshot may keep up to the size of the snapshot. `None` if the setting is unknown, which disables the checks.
    configured_retention_bytes: Option<u64>,
    /// Length of the command in each committed entry.
    command_lengths: SortedMap<LogIndex, u64>,
    logs_by_node: SortedMap<u64, NodeLog>,
}

#[derive(Default)]
struct NodeLog {
    /// Index of the first entry in memory at the end of the last step; `None` until the cluster has formed.
    first_index: Option<LogIndex>,
    /// Index of the last snapshot that the node has begun to save.
    snapshot_index: LogIndex,
    /// Length of that snapshot.
    snapshot_bytes: u64,
    /// Whether that snapshot has become durable in this step.
    has_new_snapshot: bool,
    /// The snapshot transfer to each follower.
    transfers: SortedMap<u64, Transfer>,
}

#[derive(Default)]
struct Transfer {
    snapshot_index: LogIndex,
    /// Time at which the follower last acknowledged a chunk; `None` before the first chunk and once the transfer is complete.
    acknowledged_at: Option<Duration>,
}

impl Compaction {
    /// Creates the checker for nodes that keep `configured_retention_bytes` of entries behind a snapshot.
    pub fn new(configured_retention_bytes: u64) -> Compaction {
        Compaction { configured_retention_bytes: Some(configured_retention_bytes), ..Compaction::default() }
    }

    /// Records that a process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        self.logs_by_node.remove(&node);
    }

    /// Records a committed entry.
    pub fn on_commit(&mut self, index: LogIndex, content: Option<&Content>) {
        if let Some(Content::Command(command)) = content {
            self.command_lengths.insert(index, to_u64(command.len()));
        }
    }

    /// Records an input of `node`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others concern no snapshot")]
    pub fn on_input(&mut self, node: u64, input: &Input, now: Duration) {
        let log = self.logs_by_node.entry(node).or_default();
        match input {
            Input::SnapshotSaved => log.has_new_snapshot = true,
            Input::Message {
                from,
                message: Message::Transfer(SnapshotMessage::Received { at: snapshot_position, is_done, .. }),
            } => {
                if let Some(transfer) = log.transfers.get_mut(&from.value()) {
                    let is_in_progress = transfer.snapshot_index == snapshot_position.index && !is_done;
                    transfer.acknowledged_at = is_in_progress.then_some(now);
                }
            }
            // A transfer ends when the follower accepts entries again, or is unreachable.
            Input::Message {
                from: follower,
                message: Message::Raft(raft::Message { body: Body::AppendAccepted { .. }, .. }),
            }
            | Input::Unreachable(follower) => {
                log.transfers.remove(&follower.value());
            }
            _ => {}
        }
    }

    /// Records an output of `node`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others concern no snapshot")]
    pub fn on_output(&mut self, node: u64, output: &Output) {
        let log = self.logs_by_node.entry(node).or_default();
        match output {
            Output::SaveSnapshot(snapshot) => {
                log.snapshot_index = snapshot.at.index;
                log.snapshot_bytes = to_u64(snapshot.state.len());
                log.has_new_snapshot = false;
            }
            Output::Send {
                to: Peer::Node(to),
                message: Message::Transfer(SnapshotMessage::Part { parcel: snapshot, .. }),
            } if snapshot.membership.contains(*to) => {
                let transfer = log.transfers.entry(to.value()).or_default();
                if transfer.snapshot_index != snapshot.at.index {
                    *transfer = Transfer { snapshot_index: snapshot.at.index, acknowledged_at: None };
                }
            }
            // The node's role, term or leader has changed.
            Output::Event(Event::Standing(_)) => log.transfers.clear(),
            Output::Event(Event::Membership(members)) => {
                log.transfers
                    .retain(|follower, _| NodeId::new(*follower).is_some_and(|id| members.contains(id)));
            }
            _ => {}
        }
    }

    /// Checks what `node` has kept if it has compacted its log in this step. Its entries in memory begin at `first_index`.
    pub fn on_step_end(&mut self, node: u64, first_index: Option<LogIndex>, now: Duration) -> Verdict {
        let log = self.logs_by_node.entry(node).or_default();
        let previous_first_index = core::mem::replace(&mut log.first_index, first_index);
        let has_new_snapshot = core::mem::take(&mut log.has_new_snapshot);
        let Some(previous_first_index) = previous_first_index else { return Ok(()) };
        let Some(first_index) = first_index else { return Ok(()) };
        let Some(configured_retention_bytes) = self.configured_retention_bytes else { return Ok(()) };
        let has_compacted = has_new_snapshot && first_index > previous_first_index;
        if !has_compacted {
            return Ok(());
        }
        let snapshot_index = log.snapshot_index;
        let retained_bytes_max = configured_retention_bytes.max(log.snapshot_bytes);
        // Sums the commands from an index up to the snapshot. There are none if that index is after the snapshot.
        let command_bytes_from = |from_index: LogIndex| {
            let lengths =
                self.command_lengths.range(from_index..).take_while(|(index, _)| **index <= snapshot_index);
            lengths.map(|(_, length)| length).sum::<u64>()
        };
        let retained_bytes = command_bytes_from(first_index);
        if retained_bytes > retained_bytes_max {
            let description = format!(
                "node {node} keeps {retained_bytes} bytes of entries behind its snapshot at {snapshot_index}"
            );
            return violated(Rule::Resources, description);
        }
        // A follower that receives an earlier snapshot needs the entries after it. The leader must keep them if they fit.
        let are_lengths_known = self
            .command_lengths
            .last_key_value()
            .is_some_and(|(last_index, _)| *last_index >= snapshot_index);
        if !are_lengths_known {
            return Ok(());
        }
        let dropped_indexes = previous_first_index..first_index;
        for (follower, transfer) in &log.transfers {
            let is_progressing = transfer
                .acknowledged_at
                .is_some_and(|acknowledged_at| now <= acknowledged_at + PROGRESS_WINDOW);
            let sent_snapshot_index = transfer.snapshot_index;
            let first_needed_index = sent_snapshot_index.next();
            let needed_entry_count = snapshot_index.value().saturating_sub(sent_snapshot_index.value());
            let needed_bytes =
                command_bytes_from(first_needed_index) + needed_entry_count * ENTRY_OVERHEAD_BYTES;
            let has_dropped_needed_entry = dropped_indexes.contains(&first_needed_index);
            let would_have_fit = needed_bytes <= retained_bytes_max;
            if is_progressing && has_dropped_needed_entry && would_have_fit {
                let description = format!(
                    "node {node} drops the entries after {sent_snapshot_index}, whose snapshot it sends to {follower}"
                );
                return violated(Rule::Efficiency, description);
            }
        }
        Ok(())
    }
}
