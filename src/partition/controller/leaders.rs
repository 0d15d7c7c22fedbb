//! Moves the leaderships of partitions: back to their preferred leaders, and away from nodes that are unfit to lead.
//!
//! A node with a full or slow disk, or with a state machine that is behind, still sends heartbeats and is not fenced. But as a
//! leader it rejects or delays all records. So another replica takes over, if one is in sync, fit and much faster.

use super::watch::Watch;
use super::{Controller, LeaderRebalance, Speed};
use crate::base::backoff::Backoff;
use crate::base::id::{NodeId, PartitionId};
use crate::base::knobs::Knob;
use crate::base::time::Instant;
use crate::partition::metadata::{Command, Election, Metadata, Partition, Why};

/// Maximum number of partitions whose leadership is moved in one review.
const ELECTIONS_AT_ONCE: usize = 64;
/// Maximum number of partitions that are examined for that in one review.
const PARTITIONS_AT_ONCE: usize = 10_000;
/// Number of heartbeat intervals between the return of a node and the return of its preferred leaderships.
const SETTLES_AFTER: u32 = 5;
/// This wait doubles for a node that is unfit again and again, up to this factor.
const WAIT_FACTOR_MAX: u32 = 64;

impl Controller {
    /// Notes what the nodes report about their fitness to lead.
    pub(crate) fn set_speeds(&mut self, now: Instant, speed_of: &dyn Fn(NodeId) -> Speed) {
        let settles_after = self.settings.beat_interval.saturating_mul(SETTLES_AFTER);
        for (node, Watch { speed, unfit: periods, .. }) in &mut self.watches {
            *speed = speed_of(*node);
            if periods.waits_until + self.settings.calm <= now {
                periods.count = 0;
            }
            periods.since = speed.delay_to_beat.map(|_| periods.since.unwrap_or(now));
            let has_lasted = periods.since.is_some_and(|since| since + self.settings.fence_delay <= now);
            if has_lasted {
                periods.count = periods.count.saturating_add((!periods.has_lasted).into());
                let backoff = Backoff::new(settles_after, settles_after.saturating_mul(WAIT_FACTOR_MAX));
                periods.waits_until = now + backoff.after_retries(periods.count.saturating_sub(1));
            }
            periods.has_lasted = has_lasted;
        }
    }

    /// Notes that all nodes but this one are fit to lead. The simulator calls it in place of their reports.
    #[cfg(feature = "knobs")]
    #[doc(hidden)]
    pub fn set_unfit(&mut self, now: Instant, unfit: NodeId) {
        let delay = self.settings.silence_max;
        let slow = Speed { delay, delay_to_beat: Some(delay / 2), lacks_state: false };
        self.set_speeds(now, &|node| if node == unfit { slow } else { Speed::default() });
    }

    /// Notes the leader of a partition that has changed.
    pub(super) fn note_leader(&mut self, partition: &Partition) {
        if let Some(first) = partition.replicas.first()
            && partition.leader != Some(*first)
            && let Some(watch) = self.watches.get_mut(first)
        {
            watch.is_settled = false;
            if let Some(examined) = self.examined.as_mut().filter(|examined| examined.node == *first) {
                examined.is_settled = false;
            }
        }
    }

    /// Proposes elections for the partitions that unfit nodes lead, and for those whose preferred leaders are back.
    ///
    /// It processes one node after the other, and limits the work per review, so that a review stays short however many
    /// replicas a node has.
    pub(super) fn move_leaders(&mut self, now: Instant, metadata: &Metadata) -> Vec<Command> {
        let settles_after = self.settings.beat_interval.saturating_mul(SETTLES_AFTER);
        // A draining node regains no leadership, but a reassignment to it must end before its replica can move on.
        let is_draining = |node: NodeId| metadata.node(node).is_some_and(|record| record.is_draining);
        let is_due = |(node, watch): &(&NodeId, &Watch)| {
            let is_back = watch.active_for(now).is_some_and(|active| active >= settles_after)
                && (may_take_over(now, **node, watch, metadata) || is_draining(**node));
            watch.unfit.has_lasted || (is_back && !watch.is_settled)
        };
        let mut due: Vec<NodeId> = self.watches.iter().filter(is_due).map(|(node, _)| *node).collect();
        let first = self.examined.map_or(0, |examined| due.partition_point(|node| *node < examined.node));
        due.rotate_left(first);
        let mut commands = Vec::new();
        let mut looked_at = 0;
        for node in due {
            let begins = LeaderRebalance { node, after: None, is_settled: true };
            let mut examined = self.examined.filter(|examined| examined.node == node).unwrap_or(begins);
            let is_unfit = self.watches.get(&node).is_some_and(|watch| watch.unfit.has_lasted);
            examined.is_settled &= !is_unfit;
            for id in metadata.partitions_behind(node, examined.after) {
                if looked_at >= Knob::PartitionsPerStep.or(PARTITIONS_AT_ONCE)
                    || commands.len() >= ELECTIONS_AT_ONCE
                {
                    self.examined = Some(examined);
                    return commands;
                }
                looked_at += 1;
                examined.after = Some(id);
                let Some(partition) = metadata.partition(id) else { continue };
                if let Some(command) = completion(id, partition, metadata) {
                    examined.is_settled = false;
                    commands.push(command);
                    continue;
                }
                let election = match (is_unfit, partition.leader == Some(node)) {
                    (true, true) => self.successor(now, node, partition, metadata).map(Election::Designated),
                    (false, false) if partition.replicas.first() == Some(&node) => {
                        (may_return(node, partition) && !is_draining(node)).then_some(Election::Preferred)
                    }
                    (_, _) => continue,
                };
                examined.is_settled = false;
                let epoch = partition.epoch;
                commands.extend(election.map(|election| Command::ElectLeader {
                    partition: id,
                    epoch,
                    election,
                }));
            }
            if let Some(watch) = self.watches.get_mut(&node) {
                watch.is_settled = examined.is_settled;
            }
            self.examined = None;
        }
        commands
    }

    /// Returns the first replica that can take over from an unfit leader.
    ///
    /// A draining node is the last choice. It must hand the leadership over again, but it serves records until then.
    fn successor(
        &self,
        now: Instant,
        leader: NodeId,
        partition: &Partition,
        metadata: &Metadata,
    ) -> Option<NodeId> {
        let bar = self.watches.get(&leader)?.speed.delay_to_beat?;
        let is_fitter = |node: &NodeId| {
            let watch = self.watches.get(node).filter(|watch| watch.speed.delay < bar);
            watch.is_some_and(|watch| may_take_over(now, *node, watch, metadata))
        };
        let is_draining = |node: &NodeId| metadata.node(*node).is_some_and(|record| record.is_draining);
        let in_sync = partition.replicas.iter().copied().filter(|node| partition.in_sync.contains(node));
        in_sync.filter(is_fitter).min_by_key(is_draining)
    }
}

/// Returns the command that completes a reassignment whose only target replica has joined the ISR by its election.
///
/// The metadata completes reassignments before it elects, so this one waits for another change, which may never come.
fn completion(id: PartitionId, partition: &Partition, metadata: &Metadata) -> Option<Command> {
    let target = &partition.reassignment.as_ref()?.target;
    let is_ready = *target == partition.in_sync && metadata.topic(id.topic)?.spec.min_in_sync == 1;
    is_ready.then(|| Command::StartReassignment {
        partition: id,
        epoch: partition.epoch,
        target: target.clone(),
    })
}

/// Returns whether a node is active, and has been fit for long enough to get a leadership.
fn may_take_over(now: Instant, node: NodeId, watch: &Watch, metadata: &Metadata) -> bool {
    let is_fit = watch.unfit.since.is_none() && watch.unfit.waits_until <= now;
    is_fit && watch.active_for(now).is_some() && metadata.node(node).is_some()
}

/// Returns whether the preferred leader can take over.
fn may_return(preferred: NodeId, partition: &Partition) -> bool {
    // A designated leader may have records that a follower needs and the preferred one cannot read.
    let is_needed = partition.why == Why::Elected && partition.in_sync.len() < partition.replicas.len();
    partition.leader.is_some() && partition.in_sync.contains(&preferred) && !is_needed
}
