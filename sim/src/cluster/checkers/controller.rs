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
/// Maximum number of copies of a command that wait in the log together.
const DUPLICATES_MAX: usize = 4;

/// Follows the committed metadata commands.
#[derive(Default)]
pub struct Controller {
    /// Applied index of the leader of a term when its log first reached an index.
    appended: SortedMap<(Term, LogIndex), LogIndex>,
    /// Token of the disk with which each node has last registered.
    disks: SortedMap<NodeId, Token>,
    /// Epoch in which each node was last unfenced.
    epochs: SortedMap<NodeId, NodeEpoch>,
    recent: VecDeque<(Position, Command)>,
    /// Changes of the active plan whose partitions nothing has touched yet, and in whose way no node has been.
    untouched: SortedMap<PartitionId, Change>,
    /// The source and the target of each copy in progress.
    copies: SortedMap<PartitionId, Vec<(Option<NodeId>, NodeId)>>,
    /// Partitions whose reassignment was ever rejected. A plan leaves them out.
    rejected: BTreeSet<PartitionId>,
    /// Nodes that were removed, or whose disks were ever short of space. A plan leaves out the copies to them.
    pub(super) unsuitable: BTreeSet<u64>,
    /// Members that are suspended now. The same holds for them.
    pub(super) suspended: BTreeSet<NodeId>,
}

impl Controller {
    /// Records the indexes of a leader after a step.
    pub fn on_leader_step(&mut self, term: Term, indexes: Indexes) {
        self.appended.entry((term, indexes.last)).or_insert(indexes.applied);
    }

    /// Checks a committed command. `state` is the state after it.
    pub fn on_command(&mut self, ordered: &Ordered, state: &ClusterState) -> Verdict {
        self.check_repetition(ordered)?;
        self.check_registration(ordered, state.metadata())?;
        self.check_late_proposals(ordered, state.metadata())?;
        check_level(ordered, state)?;
        self.check_plan(ordered, state.metadata())
    }

    /// Checks that a node that returns with another disk is not eligible to lead (KIP-966).
    fn check_registration(&mut self, ordered: &Ordered, metadata: &Metadata) -> Verdict {
        let (Command::RegisterNode(new), Ok(_)) = (&ordered.command, &ordered.answer) else { return Ok(()) };
        let node = new.node;
        let before = self.disks.insert(new.node, new.token);
        let is_eligible = |id: &PartitionId| {
            metadata.partition(*id).is_some_and(|partition| partition.eligible.contains(&node))
        };
        if let Some(id) = metadata.partitions_of(node).find(is_eligible)
            && before.is_some_and(|disk| disk != new.token)
        {
            return broken(Rule::Metadata, format!("node {node} has another disk, and is eligible for {id}"));
        }
        Ok(())
    }

    /// Checks that a delayed proposal cannot add a node to the in-sync replicas after that node was fenced (KIP-841) or has
    /// restarted (KIP-903). The proposal is applied to a copy of the metadata, since a run rarely delays one for so long.
    fn check_late_proposals(&mut self, ordered: &Ordered, metadata: &Metadata) -> Verdict {
        let stale_epoch = match (&ordered.command, &ordered.answer) {
            (Command::FenceNode { node, epoch, .. }, Ok(Outcome::Changed)) => Some((*node, *epoch)),
            (Command::UnfenceNode { node, epoch, .. }, Ok(Outcome::Changed)) => {
                match self.epochs.insert(*node, *epoch) {
                    Some(before) if before != *epoch => Some((*node, before)),
                    Some(_) | None => None,
                }
            }
            (_, _) => None,
        };
        let Some((node, epoch)) = stale_epoch else { return Ok(()) };
        let proposal = metadata.partitions_of(node).find_map(|partition| {
            let record = metadata.partition(partition).filter(|record| !record.in_sync.contains(&node))?;
            let leader = record.leader?;
            let node_epoch = metadata.node(leader)?.epoch;
            let in_sync = vec![(leader, node_epoch), (node, epoch)];
            let leader_epoch = record.leader_epoch;
            let epoch = record.epoch;
            Some(Alteration {
                partition,
                leader,
                node_epoch,
                leader_epoch,
                epoch,
                in_sync,
                is_recovered: true,
                voids_earlier: false,
            })
        });
        let is_accepted =
            |command: &Command| metadata.clone().apply(ordered.at.index.next(), command).0.is_ok();
        match proposal.map(Command::AlterPartition).filter(is_accepted) {
            None => Ok(()),
            Some(late) => {
                broken(Rule::Metadata, format!("after {:?}, {late:?} is accepted", ordered.command))
            }
        }
    }

    fn check_repetition(&mut self, Ordered { at, command, .. }: &Ordered) -> Verdict {
        let is_from_controller = matches!(command, Command::UnfenceNode { .. } | Command::FinishPlan { .. })
            || matches!(command, Command::FenceNode { reason, .. } if *reason != FenceReason::Disk);
        if !is_from_controller {
            return Ok(());
        }
        let mut later = self.appended.range((at.term, at.index)..);
        let Some((_, applied)) = later.next().filter(|((term, _), _)| *term == at.term) else {
            return Ok(());
        };
        self.recent.push_back((*at, command.clone()));
        self.recent.drain(..self.recent.len().saturating_sub(RECENT_COMMANDS_MAX));
        let waits = |(other, same): &&(Position, Command)| {
            other.term == at.term && other.index > *applied && same == command
        };
        match self.recent.iter().filter(waits).count() {
            ..=DUPLICATES_MAX => Ok(()),
            duplicates => {
                broken(Rule::Efficiency, format!("{duplicates} copies of {command:?} wait in the log"))
            }
        }
    }

    /// Handles a command that may have ended copies of a partition. No copy starts for a while between the same nodes.
    fn on_copies_ended(&mut self, id: PartitionId, metadata: &Metadata) {
        for (source, target) in self.copies.remove(&id).unwrap_or_default() {
            if metadata.partition(id).is_some_and(|partition| !partition.replicas.contains(&target)) {
                self.untouched.retain(|other, change| {
                    leader_of(*other, metadata) != source || added_replicas(change).all(|node| node != target)
                });
            }
        }
    }

    fn check_plan(&mut self, ordered: &Ordered, metadata: &Metadata) -> Verdict {
        for delta in &ordered.deltas {
            if let Delta::Partition(id) = delta {
                self.untouched.remove(id);
            }
        }
        let has_changed = ordered.answer.as_ref().is_ok_and(|outcome| *outcome != Outcome::Same);
        match (&ordered.command, has_changed) {
            (Command::StartReassignment { partition, .. }, false) => _ = self.rejected.insert(*partition),
            (Command::SubmitPlan { changes, .. }, true) => {
                self.untouched.extend(changes.iter().map(|change| (change.partition, change.clone())));
            }
            (Command::CancelPlan { .. }, true) => self.untouched.clear(),
            (
                Command::CancelReassignment { partition, .. } | Command::StartReassignment { partition, .. },
                true,
            ) => self.on_copies_ended(*partition, metadata),
            (Command::FinishPlan { plan }, true) => {
                let mut remaining = core::mem::take(&mut self.untouched).into_values();
                let is_due = |change: &Change| {
                    !self.rejected.contains(&change.partition)
                        && !added_replicas(change).any(|node| self.unsuitable.contains(&node.value()))
                        && !added_replicas(change).any(|node| self.suspended.contains(&node))
                        && can_start(change, metadata)
                };
                if let Some(change) = remaining.find(is_due) {
                    return broken(Rule::Metadata, format!("plan {plan} has ended without {change:?}"));
                }
            }
            (_, _) => {}
        }
        for delta in &ordered.deltas {
            if let Delta::Partition(id) = delta {
                let source = leader_of(*id, metadata);
                let targets = metadata.partition(*id).into_iter().flat_map(Partition::adding);
                self.copies.insert(*id, targets.map(|target| (source, target)).collect());
            }
        }
        self.untouched.retain(|_, change| !added_replicas(change).any(|node| self.suspended.contains(&node)));
        if ordered.deltas.iter().any(|delta| matches!(delta, Delta::Node(_) | Delta::Plan)) {
            self.untouched.retain(|_, change| can_start(change, metadata));
        }
        Ok(())
    }
}

/// Checks that the feature level is not raised while a listed node has yet to say which one it supports.
fn check_level(ordered: &Ordered, state: &ClusterState) -> Verdict {
    if !ordered.deltas.contains(&Delta::FeatureLevel) {
        return Ok(());
    }
    match state.directory().iter().find(|(node, _)| state.metadata().node(*node).is_none()) {
        None => Ok(()),
        Some((node, _)) => {
            broken(Rule::Features, format!("the level is raised before node {node} has registered"))
        }
    }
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
        let keeps_rack_spread =
            || could_span_more_racks(metadata, &change.from) || !could_span_more_racks(metadata, &change.to);
        is_fully_replicated && is_pending && change.to.iter().all(is_available) && keeps_rack_spread()
    })
}

fn leader_of(id: PartitionId, metadata: &Metadata) -> Option<NodeId> {
    metadata.partition(id)?.leader
}
