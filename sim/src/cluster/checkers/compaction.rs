//! Raft §7, log compaction: a snapshot frees the memory of its entries, except those that a follower is about to need.
//!
//! A leader that drops the entries after a snapshot while it sends that snapshot must send another one. Under load, the
//! follower then never catches up.

use core::ops::RangeInclusive;
use core::time::Duration;

use rivven_cluster::id::{LogIndex, NodeId};
use rivven_cluster::node::{Event, Input, Message, Output, Peer, SnapshotMessage};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::{self, Body, Content};
use rivven_cluster::sorted_map::SortedMap;

use super::{Rule, Verdict, broken};

/// Time for which an acknowledged snapshot chunk shows that a transfer makes progress.
const PROGRESS_WINDOW: Duration = Duration::from_millis(50);
/// Upper bound of the memory that an entry takes besides its command, in bytes.
const ENTRY_OVERHEAD_BYTES: u64 = 200;

/// Remembers the lengths of the committed entries, and the snapshots of each node.
#[derive(Default)]
pub struct Compaction {
    /// Bytes of entries that a node may keep although its snapshot covers them, or the size of the snapshot if that is larger.
    /// `None` if the setting is not known.
    retained_bytes_max: Option<u64>,
    /// Length of the command in each committed entry.
    command_lengths: SortedMap<LogIndex, u64>,
    nodes: SortedMap<u64, NodeLog>,
}

#[derive(Default)]
struct NodeLog {
    /// First entry in memory at the end of the last step.
    first_index: Option<LogIndex>,
    /// Index and length of the last snapshot that the node has saved.
    snapshot_index: LogIndex,
    snapshot_bytes: u64,
    /// Whether that snapshot has become durable in this step.
    has_new_snapshot: bool,
    /// The snapshot transfer to each follower.
    transfers: SortedMap<u64, Transfer>,
}

#[derive(Default)]
struct Transfer {
    snapshot_index: LogIndex,
    /// Time at which the follower last acknowledged a chunk; `None` before the first one and after the last.
    acknowledged_at: Option<Duration>,
}

impl Compaction {
    /// Creates the checker for nodes that keep so many bytes of entries behind a snapshot.
    pub fn new(retained_bytes_max: u64) -> Compaction {
        Compaction { retained_bytes_max: Some(retained_bytes_max), ..Compaction::default() }
    }

    /// Records that a process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        self.nodes.remove(&node);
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
        let log = self.nodes.entry(node).or_default();
        match input {
            Input::SnapshotSaved => log.has_new_snapshot = true,
            Input::Message {
                from,
                message: Message::Transfer(SnapshotMessage::Received { at, is_done, .. }),
            } => {
                if let Some(transfer) = log.transfers.get_mut(&from.value()) {
                    let is_progress = transfer.snapshot_index == at.index && !is_done;
                    transfer.acknowledged_at = is_progress.then_some(now);
                }
            }
            Input::Message {
                from,
                message: Message::Raft(raft::Message { body: Body::AppendAccepted { .. }, .. }),
            }
            | Input::Unreachable(from) => _ = log.transfers.remove(&from.value()),
            _ => {}
        }
    }

    /// Records an output of `node`.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others concern no snapshot")]
    pub fn on_output(&mut self, node: u64, output: &Output) {
        let log = self.nodes.entry(node).or_default();
        match output {
            Output::SaveSnapshot(snapshot) => {
                log.snapshot_index = snapshot.at.index;
                log.snapshot_bytes = to_u64(snapshot.state.len());
                log.has_new_snapshot = false;
            }
            Output::Send {
                to: Peer::Node(to),
                message: Message::Transfer(SnapshotMessage::Part { parcel, .. }),
            } if parcel.membership.contains(*to) => {
                let transfer = log.transfers.entry(to.value()).or_default();
                if transfer.snapshot_index != parcel.at.index {
                    *transfer = Transfer { snapshot_index: parcel.at.index, acknowledged_at: None };
                }
            }
            Output::Event(Event::Standing(_)) => log.transfers.clear(),
            Output::Event(Event::Membership(members)) => {
                log.transfers.retain(|node, _| NodeId::new(*node).is_some_and(|node| members.contains(node)));
            }
            _ => {}
        }
    }

    /// Checks the first entry that `node` has in memory at the end of a step.
    pub fn on_step_end(&mut self, node: u64, first_index: Option<LogIndex>, now: Duration) -> Verdict {
        let log = self.nodes.entry(node).or_default();
        let previous_first_index = core::mem::replace(&mut log.first_index, first_index);
        let has_new_snapshot = core::mem::take(&mut log.has_new_snapshot);
        let Some(previous_first_index) = previous_first_index else { return Ok(()) };
        let Some(first_index) = first_index else { return Ok(()) };
        let Some(retained_bytes_max) = self.retained_bytes_max else { return Ok(()) };
        if !has_new_snapshot || first_index <= previous_first_index {
            return Ok(());
        }
        let snapshot_index = log.snapshot_index;
        let kept_bytes_max = retained_bytes_max.max(log.snapshot_bytes);
        let command_bytes_in = |range: RangeInclusive<LogIndex>| {
            let lengths =
                self.command_lengths.range(range.start()..).take_while(|(index, _)| range.contains(index));
            lengths.map(|(_, length)| length).sum::<u64>()
        };
        let kept_bytes = command_bytes_in(first_index..=snapshot_index);
        if kept_bytes > kept_bytes_max {
            let description = format!(
                "node {node} keeps {kept_bytes} bytes of entries behind its snapshot at {snapshot_index}"
            );
            return broken(Rule::Resources, description);
        }
        // A follower that receives an earlier snapshot needs the entries after it. The leader must keep them if they fit.
        let are_lengths_known =
            self.command_lengths.last_key_value().is_some_and(|(last, _)| *last >= snapshot_index);
        for (follower, Transfer { snapshot_index: sent_snapshot_index, acknowledged_at }) in &log.transfers {
            let is_active =
                acknowledged_at.is_some_and(|acknowledged_time| now <= acknowledged_time + PROGRESS_WINDOW);
            let needed_entry_count = snapshot_index.value().saturating_sub(sent_snapshot_index.value());
            let needed_bytes = command_bytes_in(sent_snapshot_index.next()..=snapshot_index)
                + needed_entry_count * ENTRY_OVERHEAD_BYTES;
            let drops_needed_entries = (previous_first_index..first_index)
                .contains(&sent_snapshot_index.next())
                && needed_bytes <= kept_bytes_max;
            if are_lengths_known && is_active && drops_needed_entries {
                let description = format!(
                    "node {node} drops the entries after {sent_snapshot_index}, whose snapshot it sends to {follower}"
                );
                return broken(Rule::Efficiency, description);
            }
        }
        Ok(())
    }
}
