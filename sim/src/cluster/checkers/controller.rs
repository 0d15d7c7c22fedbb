//! KIP-631, the controller: it does not repeat a command that still waits in the log. (Ours: it completes each plan.)

use std::collections::{BTreeSet, VecDeque};

use rivven_cluster::id::{LogIndex, NodeEpoch, NodeId, PartitionId, Term, Token};
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::partition::metadata::{
    Alteration, Command, Delta, FenceReason, Metadata, NodeState, Outcome, Partition,
};
use rivven_cluster::partition::planner::Change;
use rivven_cluster::raft::{Indexes, Position};
use rivven_cluster::session::Ordered;
use rivven_cluster::sorted_map::SortedMap;

use super::placement::could_span_more_racks;
use super::{Rule, Verdict, broken};

/// Number of recent commands that are compared.
const RECENT_COMMANDS_MAX: usize = 32;
/// Maximum number of equal commands that wait in the log together.
const UNAPPLIED_DUPLICATES_MAX: usize = 4;

/// Follows the committed metadata commands.
#[derive(Default)]
pub struct Controller {
    /// Applied index of the leader of a term when its log first reached an index.
    applied_at_append: SortedMap<(Term, LogIndex), LogIndex>,
    /// Token of the disk with which each node has last registered.
    disk_tokens: SortedMap<NodeId, Token>,
    /// Epoch in which each node was last unfenced.
    unfenced_epochs: SortedMap<NodeId, NodeEpoch>,
    /// The last committed commands that the controller has proposed.
    recent_commands: VecDeque<(Position, Command)>,
    /// Changes of the active plan whose partitions are still unchanged, and that no unavailable node has blocked.
    pending_changes: SortedMap<PartitionId, Change>,
    /// The new replicas that reassignments are filling.
    transfers_in_progress: SortedMap<PartitionId, Vec<ReplicaTransfer>>,
    /// Partitions whose reassignment was ever rejected. A plan leaves them out.
    rejected_partitions: BTreeSet<PartitionId>,
    /// Nodes that were removed, or whose disks were ever short of space. A plan skips changes that add a replica there.
    pub(super) unsuitable_nodes: BTreeSet<u64>,
    /// Members that are suspended now. A plan skips changes that add a replica there, too.
    pub(super) suspended_nodes: BTreeSet<NodeId>,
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
        self.applied_at_append.entry((term, indexes.last)).or_insert(indexes.applied);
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
        if let Some(id) = metadata.partitions_of(node).find(is_eligible)
            && has_new_disk
        {
            return broken(Rule::Metadata, format!("node {node} has another disk, and is eligible for {id}"));
        }
        Ok(())
    }

    /// Checks that a delayed proposal cannot add a node to the in-sync replicas after that node was fenced (KIP-841) or has
    /// restarted (KIP-903). The proposal is applied to a copy of the metadata, since a run rarely delays one for so long.
    fn check_late_proposals(&mut self, committed: &Ordered, metadata: &Metadata) -> Verdict {
        // The node that this command has fenced, or has unfenced after a restart, with the node epoch that is now stale.
        let stale_registration = match (&committed.command, &committed.answer) {
            (Command::FenceNode { node, epoch, .. }, Ok(Outcome::Changed)) => Some((*node, *epoch)),
            (Command::UnfenceNode { node, epoch, .. }, Ok(Outcome::Changed)) => {
                match self.unfenced_epochs.insert(*node, *epoch) {
                    Some(previous_epoch) if previous_epoch != *epoch => Some((*node, previous_epoch)),
                    Some(_) | None => None,
                }
            }
            (_, _) => None,
        };
        let Some((node, stale_epoch)) = stale_registration else { return Ok(()) };
        let alteration = metadata
            .partitions_of(node)
            .find_map(|partition| isr_expansion(metadata, partition, node, stale_epoch));
        let Some(alteration) = alteration else { return Ok(()) };
        let late_proposal = Command::AlterPartition(alteration);
        let (answer, _) = metadata.clone().apply(committed.at.index.next(), &late_proposal);
        if answer.is_ok() {
            return broken(
                Rule::Metadata,
                format!("after {:?}, {late_proposal:?} is accepted", committed.command),
            );
        }
        Ok(())
    }

    /// Checks that the controller has not appended a command too often while its earlier duplicates were not applied.
    fn check_repetition(&mut self, Ordered { at, command, .. }: &Ordered) -> Verdict {
        let is_from_controller = matches!(command, Command::UnfenceNode { .. } | Command::FinishPlan { .. })
            || matches!(command, Command::FenceNode { reason, .. } if *reason != FenceReason::Disk);
        if !is_from_controller {
            return Ok(());
        }
        let Some(((term, _), leader_applied_index)) =
            self.applied_at_append.range((at.term, at.index)..).next()
        else {
            return Ok(());
        };
        if *term != at.term {
            return Ok(());
        }
        self.recent_commands.push_back((*at, command.clone()));
        self.recent_commands.drain(..self.recent_commands.len().saturating_sub(RECENT_COMMANDS_MAX));
        let is_unapplied_duplicate = |(recent_at, recent_command): &&(Position, Command)| {
            recent_at.term == at.term && recent_at.index > *leader_applied_index && recent_command == command
        };
        match self.recent_commands.iter().filter(is_unapplied_duplicate).count() {
            ..=UNAPPLIED_DUPLICATES_MAX => Ok(()),
            duplicates => {
                broken(Rule::Efficiency, format!("{duplicates} copies of {command:?} wait in the log"))
            }
        }
    }

    /// Handles a command that may have abandoned transfers of a partition. The controller then backs off from all transfers
    /// between the same two nodes, so the plan may finish without the changes that need one.
    fn on_transfers_ended(&mut self, id: PartitionId, metadata: &Metadata) {
        for ReplicaTransfer { source, target } in self.transfers_in_progress.remove(&id).unwrap_or_default() {
            let was_abandoned =
                metadata.partition(id).is_some_and(|partition| !partition.replicas.contains(&target));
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
        for delta in &committed.deltas {
            if let Delta::Partition(id) = delta {
                self.pending_changes.remove(id);
            }
        }
        let has_changed = committed.answer.as_ref().is_ok_and(|outcome| *outcome != Outcome::Same);
        match &committed.command {
            Command::StartReassignment { partition, .. } if !has_changed => {
                _ = self.rejected_partitions.insert(*partition)
            }
            _ if !has_changed => {}
            Command::SubmitPlan { changes, .. } => {
                self.pending_changes.extend(changes.iter().map(|change| (change.partition, change.clone())));
            }
            Command::CancelPlan { .. } => self.pending_changes.clear(),
            Command::CancelReassignment { partition, .. } | Command::StartReassignment { partition, .. } => {
                self.on_transfers_ended(*partition, metadata)
            }
            Command::FinishPlan { plan } => {
                let mut pending_changes = core::mem::take(&mut self.pending_changes).into_values();
                let should_have_started = |change: &Change| {
                    !self.rejected_partitions.contains(&change.partition)
                        && !added_replicas(change).any(|node| self.unsuitable_nodes.contains(&node.value()))
                        && !added_replicas(change).any(|node| self.suspended_nodes.contains(&node))
                        && can_start(change, metadata)
                };
                if let Some(change) = pending_changes.find(should_have_started) {
                    return broken(Rule::Metadata, format!("plan {plan} has ended without {change:?}"));
                }
            }
            _ => {}
        }
        for delta in &committed.deltas {
            if let Delta::Partition(id) = delta {
                let source = leader_of(*id, metadata);
                let targets = metadata.partition(*id).into_iter().flat_map(Partition::adding);
                self.transfers_in_progress
                    .insert(*id, targets.map(|target| ReplicaTransfer { source, target }).collect());
            }
        }
        self.pending_changes
            .retain(|_, change| !added_replicas(change).any(|node| self.suspended_nodes.contains(&node)));
        if committed.deltas.iter().any(|delta| matches!(delta, Delta::Node(_) | Delta::Plan)) {
            self.pending_changes.retain(|_, change| can_start(change, metadata));
        }
        Ok(())
    }
}

/// Checks that the feature level is not raised while a node in the member directory has yet to register, and so to say which level
/// it supports.
fn check_feature_level(committed: &Ordered, state: &ClusterState) -> Verdict {
    if !committed.deltas.contains(&Delta::FeatureLevel) {
        return Ok(());
    }
    match state.directory().iter().find(|(node, _)| state.metadata().node(*node).is_none()) {
        None => Ok(()),
        Some((node, _)) => {
            broken(Rule::Features, format!("the level is raised before node {node} has registered"))
        }
    }
}

/// Returns the proposal with which the leader of a partition would add `node` to the in-sync replicas, if it is not one of them.
fn isr_expansion(
    metadata: &Metadata,
    partition: PartitionId,
    node: NodeId,
    node_epoch: NodeEpoch,
) -> Option<Alteration> {
    let record = metadata.partition(partition)?;
    if record.in_sync.contains(&node) {
        return None;
    }
    let leader = record.leader?;
    let leader_node_epoch = metadata.node(leader)?.epoch;
    Some(Alteration {
        partition,
        leader,
        node_epoch: leader_node_epoch,
        leader_epoch: record.leader_epoch,
        epoch: record.epoch,
        in_sync: vec![(leader, leader_node_epoch), (node, node_epoch)],
        is_recovered: true,
        voids_earlier: false,
    })
}

fn added_replicas(change: &Change) -> impl Iterator<Item = NodeId> {
    change.to.iter().copied().filter(|node| !change.from.contains(node))
}

/// Checks that a change is still to be made, and that nothing is in its way.
fn can_start(change: &Change, metadata: &Metadata) -> bool {
    let is_available = |node: &NodeId| {
        metadata.node(*node).is_some_and(|record| record.state == NodeState::Active && !record.is_draining)
    };
    metadata.partition(change.partition).is_some_and(|record| {
        let is_fully_replicated =
            record.in_sync.len() == record.replicas.len() && record.reassignment.is_none();
        let is_pending = record.replicas == change.from && change.from != change.to;
        // A change must not turn a placement that spans as many racks as possible into one that does not.
        let keeps_rack_spread =
            || could_span_more_racks(metadata, &change.from) || !could_span_more_racks(metadata, &change.to);
        is_fully_replicated && is_pending && change.to.iter().all(is_available) && keeps_rack_spread()
    })
}

fn leader_of(id: PartitionId, metadata: &Metadata) -> Option<NodeId> {
    metadata.partition(id)?.leader
}
