//! The controller (KIP-631) does not repeat a command that still waits in the log, and completes each reassignment plan.
//!
//! A *plan* is a set of [`Change`]s, each of which moves one partition from one list of replicas to another. An [`Ordered`] is a
//! committed metadata command, with its log position (`at`), its result (`answer`) and what it has changed (`deltas`).
//!
//! This checker also verifies the rules for node registrations and the feature level.

use std::collections::{BTreeSet, VecDeque};

use rivven_cluster::id::{LogIndex, NodeEpoch, NodeId, PartitionId, Term, Token};
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::partition::metadata::{
    Alteration, Command, Delta, FenceReason, Metadata, NodeState, Outcome,
};
use rivven_cluster::partition::planner::Change;
use rivven_cluster::raft::{Indexes, Position};
use rivven_cluster::session::Ordered;
use rivven_cluster::sorted_map::SortedMap;

use super::placement::could_span_more_racks;
use super::{Rule, Verdict, violated};

/// Number of recent commands that are searched for duplicates.
const RECENT_COMMANDS_MAX: usize = 32;
/// Maximum number of equal commands that wait in the log together.
const UNAPPLIED_DUPLICATES_MAX: usize = 4;

/// Follows the committed metadata commands.
#[derive(Default)]
pub struct Controller {
    /// For each term and last log index of a leader, its applied index when its log first ended there.
    applied_index_by_log_end: SortedMap<(Term, LogIndex), LogIndex>,
    /// Token that identifies the disk with which each node has last registered.
    disk_tokens: SortedMap<NodeId, Token>,
    /// Epoch in which each node was last unfenced.
    unfenced_epochs: SortedMap<NodeId, NodeEpoch>,
    /// The last committed commands that the controller has proposed.
    recent_commands: VecDeque<RecentCommand>,
    /// Changes of the active plan whose partitions are still unchanged, and that no unavailable node or damage has blocked.
    pending_changes: SortedMap<PartitionId, Change>,
    /// The new replicas that reassignments are filling.
    transfers_in_progress: SortedMap<PartitionId, Vec<ReplicaTransfer>>,
    /// Partitions whose reassignment was ever rejected. A plan leaves them out.
    rejected_partitions: BTreeSet<PartitionId>,
    /// Nodes that were removed, or whose disks were ever short of space. A plan skips changes that add a replica on one.
    pub(super) unsuitable_nodes: BTreeSet<u64>,
    /// Nodes that are currently suspended from the Raft membership. A plan skips changes that add a replica on one.
    pub(super) suspended_nodes: BTreeSet<NodeId>,
}

struct RecentCommand {
    position: Position,
    command: Command,
}

/// The transfer of a partition's records to a new replica.
struct ReplicaTransfer {
    /// The leader of the partition; `None` if it has none.
    source: Option<NodeId>,
    target: NodeId,
}

impl Controller {
    /// Records the indexes of a leader after a step.
    pub fn on_leader_step(&mut self, term: Term, indexes: Indexes) {
        self.applied_index_by_log_end.entry((term, indexes.last)).or_insert(indexes.applied);
    }

    /// Records that the leader of a partition cannot read some of its records. That blocks a change that needs a copy.
    pub(super) fn on_leader_log_damaged(&mut self, partition: PartitionId) {
        let needs_copy = |change: &Change| added_replicas(change).next().is_some();
        if self.pending_changes.get(&partition).is_some_and(needs_copy) {
            self.pending_changes.remove(&partition);
        }
    }

    /// Checks a committed command. `state` is the state after it.
    pub fn on_command(&mut self, committed: &Ordered, state: &ClusterState) -> Verdict {
        self.check_repetition(committed)?;
        self.check_registration(committed, state.metadata())?;
        self.check_late_proposals(committed, state.metadata())?;
        check_feature_level(committed, state)?;
        self.check_plan(committed, state.metadata())
    }

    /// Checks that a node that returns with another disk is not eligible to lead (KIP-966).
    fn check_registration(&mut self, committed: &Ordered, metadata: &Metadata) -> Verdict {
        let Command::RegisterNode(registration) = &committed.command else { return Ok(()) };
        if committed.answer.is_err() {
            return Ok(());
        }
        let node = registration.node;
        let previous_token = self.disk_tokens.insert(node, registration.token);
        let has_new_disk = previous_token.is_some_and(|token| token != registration.token);
        let is_eligible = |id: &PartitionId| {
            metadata.partition(*id).is_some_and(|partition| partition.eligible.contains(&node))
        };
        let eligible_partition = metadata.partitions_of(node).find(is_eligible);
        if has_new_disk && let Some(id) = eligible_partition {
            return violated(
                Rule::Metadata,
                format!("node {node} has another disk, and is eligible for {id}"),
            );
        }
        Ok(())
    }

    /// Checks that a delayed proposal cannot add a node to the in-sync replicas after that node was fenced (KIP-841) or has
    /// restarted (KIP-903). The proposal is applied to a copy of the metadata, since a run rarely delays one for so long.
    fn check_late_proposals(&mut self, committed: &Ordered, metadata: &Metadata) -> Verdict {
        if committed.answer != Ok(Outcome::Changed) {
            return Ok(());
        }
        let (node, stale_epoch) = if let Command::FenceNode { node, epoch, .. } = &committed.command {
            (*node, *epoch)
        } else if let Command::UnfenceNode { node, epoch, .. } = &committed.command {
            // A node that is unfenced in a new epoch has restarted.
            match self.unfenced_epochs.insert(*node, *epoch) {
                Some(previous_epoch) if previous_epoch != *epoch => (*node, previous_epoch),
                Some(_) | None => return Ok(()),
            }
        } else {
            return Ok(());
        };
        let expansion = metadata
            .partitions_of(node)
            .find_map(|partition| isr_expansion(metadata, partition, node, stale_epoch));
        let Some(expansion) = expansion else { return Ok(()) };
        let late_proposal = Command::AlterPartition(expansion);
        let (answer, _deltas) = metadata.clone().apply(committed.at.index.next(), &late_proposal);
        if answer.is_ok() {
            return violated(
                Rule::Metadata,
                format!("after {:?}, {late_proposal:?} is accepted", committed.command),
            );
        }
        Ok(())
    }

    /// Checks that the controller has not appended a command too often while its earlier duplicates were not applied.
    fn check_repetition(&mut self, committed: &Ordered) -> Verdict {
        let Ordered { at: position, command, .. } = committed;
        // A fence for a failed disk does not come from the controller.
        let is_from_controller = matches!(command, Command::UnfenceNode { .. } | Command::FinishPlan { .. })
            || matches!(command, Command::FenceNode { reason, .. } if *reason != FenceReason::Disk);
        if !is_from_controller {
            return Ok(());
        }
        let Some(leader_applied_index) = self.applied_index_at_append(*position) else { return Ok(()) };
        self.recent_commands.push_back(RecentCommand { position: *position, command: command.clone() });
        if self.recent_commands.len() > RECENT_COMMANDS_MAX {
            self.recent_commands.pop_front();
        }
        let was_unapplied = |recent_position: Position| {
            recent_position.term == position.term && recent_position.index > leader_applied_index
        };
        let duplicate_count = self
            .recent_commands
            .iter()
            .filter(|recent| was_unapplied(recent.position) && recent.command == *command)
            .count();
        if duplicate_count > UNAPPLIED_DUPLICATES_MAX {
            return violated(
                Rule::Efficiency,
                format!("{duplicate_count} copies of {command:?} wait in the log"),
            );
        }
        Ok(())
    }

    /// Returns the index that the leader had applied when it appended an entry, if that was observed.
    fn applied_index_at_append(&self, position: Position) -> Option<LogIndex> {
        // One step can append several entries, and only its last index is recorded.
        let ((term, _last_index), applied_index) =
            self.applied_index_by_log_end.range((position.term, position.index)..).next()?;
        (*term == position.term).then_some(*applied_index)
    }

    /// Handles a command that replaces or cancels the reassignment of a partition, which may abandon transfers.
    ///
    /// The controller then backs off from all transfers between the same two nodes, so the plan may finish without the changes
    /// that need such a transfer.
    fn on_reassignment_superseded(&mut self, partition_id: PartitionId, metadata: &Metadata) {
        for ReplicaTransfer { source, target } in
            self.transfers_in_progress.remove(&partition_id).unwrap_or_default()
        {
            let was_abandoned = metadata
                .partition(partition_id)
                .is_some_and(|partition| !partition.replicas.contains(&target));
            if was_abandoned {
                self.pending_changes.retain(|other_partition, change| {
                    let needs_same_transfer = leader_of(*other_partition, metadata) == source
                        && added_replicas(change).any(|node| node == target);
                    !needs_same_transfer
                });
            }
        }
    }

    /// Checks that a plan does not finish while one of its changes could still start.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the others concern no plan")]
    fn check_plan(&mut self, committed: &Ordered, metadata: &Metadata) -> Verdict {
        // A partition that has changed in any way no longer has a pending change.
        for delta in &committed.deltas {
            if let Delta::Partition(id) = delta {
                self.pending_changes.remove(id);
            }
        }
        let had_effect = committed.answer.as_ref().is_ok_and(|outcome| *outcome != Outcome::Same);
        match &committed.command {
            Command::StartReassignment { partition, .. } if !had_effect => {
                self.rejected_partitions.insert(*partition);
            }
            _ if !had_effect => {}
            Command::SubmitPlan { changes, .. } => {
                self.pending_changes.extend(changes.iter().map(|change| (change.partition, change.clone())));
            }
            Command::CancelPlan { .. } => self.pending_changes.clear(),
            Command::CancelReassignment { partition, .. } | Command::StartReassignment { partition, .. } => {
                self.on_reassignment_superseded(*partition, metadata);
            }
            Command::FinishPlan { plan } => {
                let unstarted_changes = core::mem::take(&mut self.pending_changes);
                let should_have_started =
                    |change: &Change| !self.may_skip(change) && can_start(change, metadata);
                if let Some(change) = unstarted_changes.into_values().find(should_have_started) {
                    return violated(Rule::Metadata, format!("plan {plan} has ended without {change:?}"));
                }
            }
            _ => {}
        }
        self.track_transfers(&committed.deltas, metadata);
        self.forget_blocked_changes(&committed.deltas, metadata);
        Ok(())
    }

    /// Returns whether a plan may leave out a change, even one that could start.
    fn may_skip(&self, change: &Change) -> bool {
        let is_excluded = |node: NodeId| {
            self.unsuitable_nodes.contains(&node.value()) || self.suspended_nodes.contains(&node)
        };
        self.rejected_partitions.contains(&change.partition) || added_replicas(change).any(is_excluded)
    }

    /// Updates the transfers of the partitions that a command has changed.
    fn track_transfers(&mut self, deltas: &[Delta], metadata: &Metadata) {
        for delta in deltas {
            let Delta::Partition(partition_id) = delta else { continue };
            let source = leader_of(*partition_id, metadata);
            let transfers = match metadata.partition(*partition_id) {
                Some(partition) => {
                    partition.adding().map(|target| ReplicaTransfer { source, target }).collect()
                }
                None => Vec::new(),
            };
            self.transfers_in_progress.insert(*partition_id, transfers);
        }
    }

    /// Forgets the pending changes that cannot start after a command. A plan may skip a change that was ever blocked.
    fn forget_blocked_changes(&mut self, deltas: &[Delta], metadata: &Metadata) {
        self.pending_changes
            .retain(|_, change| !added_replicas(change).any(|node| self.suspended_nodes.contains(&node)));
        if deltas.iter().any(|delta| matches!(delta, Delta::Node(_) | Delta::Plan)) {
            self.pending_changes.retain(|_, change| can_start(change, metadata));
        }
    }
}

/// Checks that the feature level is not raised while a member has yet to register. Until then, its supported level is unknown.
fn check_feature_level(committed: &Ordered, state: &ClusterState) -> Verdict {
    if !committed.deltas.contains(&Delta::FeatureLevel) {
        return Ok(());
    }
    for (node, _) in state.directory().iter() {
        let is_registered = state.metadata().node(node).is_some();
        if !is_registered {
            return violated(
                Rule::Features,
                format!("the level is raised before node {node} has registered"),
            );
        }
    }
    Ok(())
}

/// Returns the proposal with which the leader of a partition would add `follower` to the in-sync replicas.
///
/// Returns `None` if the follower is already in sync, or the partition has no leader.
fn isr_expansion(
    metadata: &Metadata,
    partition: PartitionId,
    follower: NodeId,
    follower_node_epoch: NodeEpoch,
) -> Option<Alteration> {
    let partition_state = metadata.partition(partition)?;
    if partition_state.in_sync.contains(&follower) {
        return None;
    }
    let leader = partition_state.leader?;
    let leader_node_epoch = metadata.node(leader)?.epoch;
    Some(Alteration {
        partition,
        leader,
        node_epoch: leader_node_epoch,
        leader_epoch: partition_state.leader_epoch,
        epoch: partition_state.epoch,
        in_sync: vec![(leader, leader_node_epoch), (follower, follower_node_epoch)],
        // The leader has completed its recovery (KIP-704), and does not force a new partition epoch.
        is_recovered: true,
        voids_earlier: false,
    })
}

fn added_replicas(change: &Change) -> impl Iterator<Item = NodeId> {
    change.to.iter().copied().filter(|node| !change.from.contains(node))
}

/// Returns whether a change is still pending, its partition is fully replicated, and its target nodes are available.
fn can_start(change: &Change, metadata: &Metadata) -> bool {
    let is_available = |node: &NodeId| {
        metadata
            .node(*node)
            .is_some_and(|node_record| node_record.state == NodeState::Active && !node_record.is_draining)
    };
    let Some(partition) = metadata.partition(change.partition) else { return false };
    let is_fully_replicated =
        partition.in_sync.len() == partition.replicas.len() && partition.reassignment.is_none();
    let is_pending = partition.replicas == change.from && change.from != change.to;
    if !is_fully_replicated || !is_pending || !change.to.iter().all(is_available) {
        return false;
    }
    // A change must not turn a placement that spans as many racks as possible into one that does not.
    let worsens_rack_spread =
        !could_span_more_racks(metadata, &change.from) && could_span_more_racks(metadata, &change.to);
    !worsens_rack_spread
}

fn leader_of(partition_id: PartitionId, metadata: &Metadata) -> Option<NodeId> {
    metadata.partition(partition_id)?.leader
}
