//! Moves the leaderships of partitions: back to their preferred leaders, and away from nodes that are unfit to lead.
//!
//! A node with a full or slow disk, or with a state machine that is behind, still sends heartbeats and is not fenced. But as a
//! leader it rejects or delays all records. So another replica takes over, if one is in sync, fit and much faster.
//!
//! The *preferred leader* of a partition is its first replica. A *failback* returns the leadership to that replica. A *review* is
//! one reconciliation pass of the controller, and a node's *watch* is what the controller remembers of that node.

use super::watch::NodeWatch;
use super::{Controller, FitnessReport, LeaderRebalance};
use crate::base::backoff::Backoff;
use crate::base::id::{NodeId, PartitionId};
use crate::base::knobs::Knob;
use crate::base::time::Instant;
use crate::partition::metadata::{Command, Election, Metadata, Partition, Why};

/// Maximum number of partitions whose leadership is moved in one review.
const ELECTIONS_PER_REVIEW_MAX: usize = 64;
/// Maximum number of partitions whose leadership is examined in one review.
const EXAMINED_PARTITIONS_MAX: usize = 10_000;
/// Number of heartbeat intervals between the return of a node and the return of its preferred leaderships.
const FAILBACK_HEARTBEATS: u32 = 5;
/// Maximum factor by which the failback delay grows for a node that is repeatedly unfit. It doubles each time.
const FAILBACK_FACTOR_MAX: u32 = 64;

impl Controller {
    /// Records what the nodes report about their fitness to lead.
    pub(crate) fn record_fitness(&mut self, now: Instant, fitness_of: &dyn Fn(NodeId) -> FitnessReport) {
        let failback_delay = self.settings.beat_interval.saturating_mul(FAILBACK_HEARTBEATS);
        for (node, NodeWatch { fitness, unfit_periods, .. }) in &mut self.watches {
            *fitness = fitness_of(*node);
            let backoff_reset_delay = self.settings.calm;
            let backoff_reset_at = unfit_periods.ineligible_until + backoff_reset_delay;
            let has_stayed_fit = backoff_reset_at <= now;
            if has_stayed_fit {
                unfit_periods.count = 0;
            }
            // Only an unfit node reports how fast a replacement has to be.
            let is_unfit = fitness.takeover_delay_max.is_some();
            if is_unfit {
                unfit_periods.since.get_or_insert(now);
            } else {
                unfit_periods.since = None;
            }
            // A node keeps its leaderships until it has been unfit for as long as it takes to fence a dead node.
            let is_sustained =
                unfit_periods.since.is_some_and(|since| since + self.settings.fence_delay <= now);
            if is_sustained {
                let was_sustained = unfit_periods.is_sustained;
                if !was_sustained {
                    unfit_periods.count = unfit_periods.count.saturating_add(1);
                }
                let backoff =
                    Backoff::new(failback_delay, failback_delay.saturating_mul(FAILBACK_FACTOR_MAX));
                let earlier_period_count = unfit_periods.count.saturating_sub(1);
                unfit_periods.ineligible_until = now + backoff.after_retries(earlier_period_count);
            }
            unfit_periods.is_sustained = is_sustained;
        }
    }

    /// Records that all nodes but `unfit_node` are fit to lead. The simulator calls it in place of their reports.
    #[cfg(feature = "knobs")]
    #[doc(hidden)]
    pub fn set_unfit(&mut self, now: Instant, unfit_node: NodeId) {
        // Any positive latency will do: the fit nodes report a latency of zero, which qualifies them to take over.
        let delay = self.settings.silence_max;
        let unfit_report = FitnessReport { delay, takeover_delay_max: Some(delay / 2), lacks_state: false };
        self.record_fitness(now, &|node| {
            if node == unfit_node { unfit_report } else { FitnessReport::default() }
        });
    }

    /// Marks the preferred leader of a changed partition for another examination, unless it leads that partition.
    pub(super) fn on_partition_change(&mut self, partition: &Partition) {
        if let Some(preferred_leader) = partition.replicas.first()
            && partition.leader != Some(*preferred_leader)
            && let Some(watch) = self.watches.get_mut(preferred_leader)
        {
            watch.leads_all_preferred = false;
            if let Some(rebalance) = &mut self.rebalance
                && rebalance.node == *preferred_leader
            {
                rebalance.leads_all_preferred = false;
            }
        }
    }

    /// Proposes elections for the partitions that unfit nodes lead, and for those whose preferred leaders are back.
    ///
    /// It processes one node after the other, and limits the work per review, so that a review stays short however many
    /// replicas a node has.
    pub(super) fn move_leaders(&mut self, now: Instant, metadata: &Metadata) -> Vec<Command> {
        let mut commands = Vec::new();
        let mut examined_count = 0;
        // The simulator may lower the limit.
        let examined_count_max = Knob::PartitionsPerStep.or(EXAMINED_PARTITIONS_MAX);
        for node in self.nodes_to_rebalance(now, metadata) {
            let mut rebalance = match self.rebalance {
                Some(interrupted) if interrupted.node == node => interrupted,
                Some(_) | None => LeaderRebalance { node, last_examined: None, leads_all_preferred: true },
            };
            let is_sustained_unfit =
                self.watches.get(&node).is_some_and(|watch| watch.unfit_periods.is_sustained);
            if is_sustained_unfit {
                rebalance.leads_all_preferred = false;
            }
            for id in metadata.partitions_of_node_after(node, rebalance.last_examined) {
                if examined_count >= examined_count_max || commands.len() >= ELECTIONS_PER_REVIEW_MAX {
                    self.rebalance = Some(rebalance);
                    return commands;
                }
                examined_count += 1;
                rebalance.last_examined = Some(id);
                let Some(partition) = metadata.partition(id) else { continue };
                if let Some(command) = reassignment_completion_command(id, partition, metadata) {
                    rebalance.leads_all_preferred = false;
                    commands.push(command);
                    continue;
                }
                let is_leader = partition.leader == Some(node);
                let is_preferred = partition.replicas.first() == Some(&node);
                let must_hand_over = is_sustained_unfit && is_leader;
                let awaits_failback = !is_sustained_unfit && !is_leader && is_preferred;
                if !must_hand_over && !awaits_failback {
                    continue;
                }
                // The node is examined again in a later review, whether or not an election is possible now.
                rebalance.leads_all_preferred = false;
                let election = if must_hand_over {
                    self.replacement_leader(now, node, partition, metadata).map(Election::Designated)
                } else if may_fail_back(node, partition) && !is_draining(node, metadata) {
                    Some(Election::Preferred)
                } else {
                    None
                };
                if let Some(election) = election {
                    commands.push(Command::ElectLeader { partition: id, epoch: partition.epoch, election });
                }
            }
            if let Some(watch) = self.watches.get_mut(&node) {
                watch.leads_all_preferred = rebalance.leads_all_preferred;
            }
            self.rebalance = None;
        }
        commands
    }

    /// Returns the nodes that must lose or regain leaderships, beginning with the one at which the last review stopped.
    fn nodes_to_rebalance(&self, now: Instant, metadata: &Metadata) -> Vec<NodeId> {
        let failback_delay = self.settings.beat_interval.saturating_mul(FAILBACK_HEARTBEATS);
        let mut nodes = Vec::new();
        for (&node, watch) in self.watches.iter() {
            let is_past_failback_delay =
                watch.active_for(now).is_some_and(|active_for| active_for >= failback_delay);
            // A draining node regains no leadership. It is examined to complete the reassignments to it, which block its drain.
            let is_due_for_failback = is_past_failback_delay
                && (is_fit_and_active(now, node, watch, metadata) || is_draining(node, metadata));
            if watch.unfit_periods.is_sustained || (is_due_for_failback && !watch.leads_all_preferred) {
                nodes.push(node);
            }
        }
        if let Some(interrupted) = self.rebalance {
            let resume_position = nodes.partition_point(|node| *node < interrupted.node);
            nodes.rotate_left(resume_position);
        }
        nodes
    }

    /// Returns the first replica that can take over from an unfit leader: it is in sync and fit, and its latency is low enough.
    ///
    /// A draining node is the last choice. It must hand the leadership over again, but it serves records until then.
    fn replacement_leader(
        &self,
        now: Instant,
        leader: NodeId,
        partition: &Partition,
        metadata: &Metadata,
    ) -> Option<NodeId> {
        let takeover_delay_max = self.watches.get(&leader)?.fitness.takeover_delay_max?;
        let can_take_over = |node: &NodeId| {
            self.watches.get(node).is_some_and(|watch| {
                watch.fitness.delay < takeover_delay_max && is_fit_and_active(now, *node, watch, metadata)
            })
        };
        let in_sync = partition.replicas.iter().copied().filter(|node| partition.in_sync.contains(node));
        // `false` sorts first, so this is the first node that is not draining, or else the first draining one.
        in_sync.filter(can_take_over).min_by_key(|node| is_draining(*node, metadata))
    }
}

fn is_draining(node: NodeId, metadata: &Metadata) -> bool {
    metadata.node(node).is_some_and(|record| record.is_draining)
}

/// Returns the command that completes a reassignment whose only target replica has joined the ISR by being elected.
///
/// On each change of a partition, the metadata checks for a complete reassignment first and elects a leader afterwards. So such
/// a reassignment completes only with the next change. Starting it again with the same target is that change.
fn reassignment_completion_command(
    id: PartitionId,
    partition: &Partition,
    metadata: &Metadata,
) -> Option<Command> {
    let target = &partition.reassignment.as_ref()?.target;
    if *target != partition.in_sync {
        return None;
    }
    // An election leaves a single replica in the ISR, which is a valid target only with a minimum ISR size of 1.
    let topic = metadata.topic(id.topic)?;
    if topic.spec.min_in_sync != 1 {
        return None;
    }
    Some(Command::StartReassignment { partition: id, epoch: partition.epoch, target: target.clone() })
}

/// Returns whether a node is active, and has been fit for long enough to get a leadership.
fn is_fit_and_active(now: Instant, node: NodeId, watch: &NodeWatch, metadata: &Metadata) -> bool {
    let is_fit = watch.unfit_periods.since.is_none() && watch.unfit_periods.ineligible_until <= now;
    let is_active = watch.active_for(now).is_some();
    is_fit && is_active && metadata.node(node).is_some()
}

/// Returns whether the preferred leader can take over.
fn may_fail_back(preferred_leader: NodeId, partition: &Partition) -> bool {
    // A leader that was elected on request may have records that a lagging follower needs, and that the preferred leader cannot
    // read.
    let was_elected_on_request = partition.why == Why::Elected;
    let has_lagging_follower = partition.in_sync.len() < partition.replicas.len();
    let is_current_leader_needed = was_elected_on_request && has_lagging_follower;
    partition.leader.is_some() && partition.in_sync.contains(&preferred_leader) && !is_current_leader_needed
}
