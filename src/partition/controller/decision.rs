//! Decides what to do about a node, and explains the decision.
//!
//! One function computes the decision, a [`Verdict`], for both the action and its explanation, so the two cannot differ.
//!
//! A *claimant* is a process that sends heartbeats under a node's ID, but is not the one that the metadata has registered.
//! A [`NodeWatch`] is what the controller remembers of a node. A `token` identifies a disk, and a `boot` identifies one
//! start of a process. A *fenced* node is in no ISR and leads no partition, as in Kafka. The `hint` of an observation is the
//! state of the node in SWIM.
//!
//! There are two heartbeat timeouts. The short one, `fence_delay`, applies if there is other evidence that a process is gone. The
//! long one, `silence_max`, applies otherwise.

use core::time::Duration;

use super::Controller;
use super::explanation::Explanation;
use super::heartbeat::{Life, NodeObservation};
use super::verdict::Verdict;
use super::watch::{HeartbeatSender, NodeWatch};
use crate::base::backoff::Backoff;
use crate::base::id::{NodeId, TopicId};
use crate::base::time::Instant;
use crate::partition::metadata::{Command, FenceReason, Metadata, NodeRecord, NodeState};

/// Maximum number of topics in an explanation.
const EXPLAINED_TOPICS_MAX: usize = 20;
/// Number of heartbeat intervals without a heartbeat after which a node is reported as silent.
const SILENT_AFTER_HEARTBEATS: u32 = 2;

impl Controller {
    /// Decides whether a node is to be registered, fenced, unfenced or deregistered, or why nothing is to be done.
    pub(super) fn verdict(
        &self,
        now: Instant,
        node: NodeId,
        metadata: &Metadata,
        observation: NodeObservation,
    ) -> Verdict {
        let empty_watch = NodeWatch::default();
        let watch = self.watches.get(&node).unwrap_or(&empty_watch);
        let claimant = self.valid_claimant(now, watch, observation);
        let Some(record) = metadata.node(node) else {
            // A node that was removed from the Raft group may not have noticed it yet. It is not registered again.
            return match claimant {
                Some(claimant) if observation.is_member => registration_verdict(claimant, metadata),
                Some(_) | None => Verdict::Unknown,
            };
        };
        if let Some(claimant) = claimant {
            // Only one process at a time can lock a disk, so a claimant with the same disk proves that the registered
            // process is gone.
            let has_same_disk = claimant.process().disk_token == record.token;
            // Two live processes with different disks use the same node ID.
            let is_duplicate_id = !has_same_disk
                && watch
                    .registered_sender
                    .as_ref()
                    .is_some_and(|sender| self.has_recent_heartbeat_from(now, sender));
            match record.state {
                NodeState::Fenced | NodeState::Active if is_duplicate_id => return Verdict::Doubled,
                NodeState::Fenced if observation.is_member => {
                    return registration_verdict(claimant, metadata);
                }
                NodeState::Active | NodeState::ShuttingDown if has_same_disk => {
                    return Verdict::Fence(FenceReason::Restarted);
                }
                NodeState::Fenced | NodeState::Active | NodeState::ShuttingDown => {}
            }
        }
        let swim_state = swim_state_of(record, observation);
        match record.state {
            NodeState::Fenced if !observation.is_member => {
                let has_no_replicas = metadata.partitions_of(node).next().is_none();
                // A node that has left the Raft group is deregistered (`Forget`) once its replicas have moved. Until then, it is
                // only unavailable (`Away`).
                if has_no_replicas { Verdict::Forget } else { Verdict::Away }
            }
            NodeState::Fenced => self.verdict_on_fenced(now, record, watch, swim_state),
            NodeState::Active | NodeState::ShuttingDown => {
                self.verdict_on_unfenced(now, record, watch, observation.is_member, swim_state)
            }
        }
    }

    /// Returns the unregistered process that sends heartbeats for a node, if it could be registered.
    fn valid_claimant<'a>(
        &self,
        now: Instant,
        watch: &'a NodeWatch,
        observation: NodeObservation,
    ) -> Option<&'a HeartbeatSender> {
        let claimant = watch.claimant.as_ref()?;
        // The member directory lists the token of the node's disk. A late heartbeat from another disk is ignored.
        let has_listed_disk = observation.token.is_none_or(|token| token == claimant.process().disk_token);
        let is_valid = self.has_recent_heartbeat_from(now, claimant)
            && has_listed_disk
            && !claimant.heartbeat.is_leaving;
        is_valid.then_some(claimant)
    }

    /// Returns whether the last heartbeat of a process is younger than the fence delay.
    fn has_recent_heartbeat_from(&self, now: Instant, sender: &HeartbeatSender) -> bool {
        now.saturating_since(sender.received_at) < self.settings.fence_delay
    }

    fn verdict_on_fenced(
        &self,
        now: Instant,
        record: &NodeRecord,
        watch: &NodeWatch,
        swim_state: Option<Life>,
    ) -> Verdict {
        let Some(sender) = &watch.registered_sender else { return Verdict::Away };
        if !self.has_recent_heartbeat_from(now, sender) {
            return Verdict::Away;
        }
        // After these two kinds of fencing, the node stays fenced until it restarts.
        if matches!(record.reason, FenceReason::Operator | FenceReason::Disk) {
            return Verdict::Barred;
        }
        if sender.heartbeat.is_leaving || matches!(swim_state, Some(Life::Dead | Life::Left)) {
            return Verdict::Away;
        }
        // A node epoch is the log index of the registration.
        let has_applied_registration = sender.heartbeat.applied.value() >= record.epoch.value();
        let is_fetching_state = watch.fitness.lacks_state;
        if !has_applied_registration || is_fetching_state {
            return Verdict::Behind;
        }
        // The node is unfenced once its heartbeats have arrived without a gap for the hold time. The time since the last
        // heartbeat does not count.
        let steady_time = sender.received_at.saturating_since(sender.steady_since);
        let remaining_hold = self.unfence_hold_for(now, record, watch).saturating_sub(steady_time);
        if remaining_hold.is_zero() { Verdict::Unfence } else { Verdict::Held(remaining_hold) }
    }

    fn verdict_on_unfenced(
        &self,
        now: Instant,
        record: &NodeRecord,
        watch: &NodeWatch,
        is_member: bool,
        swim_state: Option<Life>,
    ) -> Verdict {
        let fence_delay = self.settings.fence_delay;
        let silence_max = self.settings.silence_max;
        let silence = self.silent_for(now, watch);
        let requests_shutdown =
            watch.registered_sender.as_ref().is_some_and(|sender| sender.heartbeat.is_leaving);
        let is_shutting_down = record.state == NodeState::ShuttingDown;
        let has_left_swim = swim_state == Some(Life::Left);
        if is_shutting_down {
            let is_gone = has_left_swim || silence >= fence_delay;
            return if is_gone { Verdict::Fence(FenceReason::Left) } else { Verdict::Stopping };
        }
        if requests_shutdown || has_left_swim {
            // Begin its graceful shutdown, which moves its leaderships away.
            return Verdict::Relieve;
        }
        let is_dead = swim_state == Some(Life::Dead);
        // SWIM never declares a node dead that was removed from the Raft group, so such a node gets the short timeout, too.
        let timeout = if is_dead || !is_member { fence_delay } else { silence_max };
        if silence >= timeout {
            return Verdict::Fence(if is_dead { FenceReason::Dead } else { FenceReason::Silent });
        }
        let is_fetching_state = watch.fitness.lacks_state;
        if is_fetching_state
            && let Some(unfit_since) = watch.unfit_periods.since
            && unfit_since + silence_max <= now
        {
            // The node has been fetching its state for too long. `New` is the closest reason: released clients decode the
            // metadata, and would fail on a new variant of `FenceReason`.
            return Verdict::Fence(FenceReason::New);
        }
        let has_missed_heartbeats =
            silence >= self.settings.beat_interval.saturating_mul(SILENT_AFTER_HEARTBEATS);
        let time_until_fencing = timeout - silence;
        if has_missed_heartbeats { Verdict::Silent(time_until_fencing) } else { Verdict::Well }
    }

    /// Returns the time since the last heartbeat, or since this controller started if that is later.
    pub(super) fn silent_for(&self, now: Instant, watch: &NodeWatch) -> Duration {
        let silent_since = match watch.last_heartbeat_at() {
            Some(received_at) => received_at.max(self.observing_since),
            None => self.observing_since,
        };
        now.saturating_since(silent_since)
    }

    /// Returns the hold time: how long a fenced node must send heartbeats before it is unfenced.
    pub(super) fn unfence_hold_for(&self, now: Instant, record: &NodeRecord, watch: &NodeWatch) -> Duration {
        let settings = &self.settings;
        let fencing_half_life = settings.calm;
        let recent_fencing_count = watch.recent_fencing_count(now, fencing_half_life);
        // A newly registered node is unfenced at once, unless it has been flapping.
        if recent_fencing_count == 0 && record.reason == FenceReason::New {
            return Duration::ZERO;
        }
        // Each recent fencing after the first doubles the hold time.
        let doublings = recent_fencing_count.saturating_sub(1);
        Backoff::new(settings.unfence_hold, settings.unfence_hold_max).after_retries(doublings)
    }

    /// Explains the decision about a node.
    #[must_use]
    pub fn explain(
        &self,
        now: Instant,
        node: NodeId,
        metadata: &Metadata,
        observe: &dyn Fn(NodeId) -> NodeObservation,
    ) -> Explanation {
        let empty_watch = NodeWatch::default();
        let watch = self.watches.get(&node).unwrap_or(&empty_watch);
        let record = metadata.node(node);
        let observation = observe(node);
        let fencing_half_life = self.settings.calm;
        let partitions = || metadata.partitions_of(node).filter_map(|id| metadata.partition(id));
        let mut topics: Vec<TopicId> = metadata.partitions_of(node).map(|id| id.topic).collect();
        topics.dedup();
        topics.truncate(EXPLAINED_TOPICS_MAX);
        Explanation {
            node,
            record: record.cloned(),
            verdict: self.verdict(now, node, metadata, observation),
            is_member: observation.is_member,
            heard: watch.last_heartbeat_at().map(|received_at| now.saturating_since(received_at)),
            hint: observation.hint,
            fenced_for: watch.fenced_for(now),
            flaps: watch.recent_fencing_count(now, fencing_half_life),
            hold: record.map_or(Duration::ZERO, |record| self.unfence_hold_for(now, record, watch)),
            replace_after: self.settings.replace_after,
            is_given_up: record.is_some() && self.should_evacuate(now, node, metadata, observe),
            // Whether the circuit breaker for mass failures is open.
            is_braking: self.is_braking,
            replicas: partitions().count(),
            in_sync: partitions().filter(|partition| partition.in_sync.contains(&node)).count(),
            leads: partitions().filter(|partition| partition.leader == Some(node)).count(),
            topics,
        }
    }

    /// Returns the command that carries out a verdict, if it needs one.
    pub(super) fn command_for(
        &self,
        node: NodeId,
        verdict: &Verdict,
        metadata: &Metadata,
    ) -> Option<Command> {
        let watch = self.watches.get(&node)?;
        if *verdict == Verdict::Register {
            let mut registration = watch.claimant.as_ref()?.heartbeat.registration.clone();
            // This is a compare-and-set: `known` must be the node's current epoch, if it has one.
            registration.known = metadata.node(node).map(|record| record.epoch);
            return Some(Command::RegisterNode(registration));
        }
        let record = metadata.node(node)?;
        let epoch = record.epoch;
        // A command with `seen` applies only if the record still has this version.
        let record_version = record.changed;
        match verdict {
            Verdict::Fence(reason) => {
                Some(Command::FenceNode { node, epoch, seen: record_version, reason: *reason })
            }
            Verdict::Unfence => {
                let applied = watch.registered_sender.as_ref()?.heartbeat.applied;
                Some(Command::UnfenceNode { node, epoch, seen: record_version, applied })
            }
            Verdict::Relieve => Some(Command::BeginShutdown { node, epoch, seen: record_version }),
            Verdict::Forget => Some(Command::DeregisterNode { node, epoch }),
            Verdict::Well
            | Verdict::Unknown
            | Verdict::Silent(_)
            | Verdict::Away
            | Verdict::Barred
            | Verdict::Behind
            | Verdict::Held(_)
            | Verdict::Stopping
            | Verdict::Doubled
            | Verdict::Outdated
            | Verdict::Register => None,
        }
    }
}

/// Returns the verdict for an unregistered process. A registration that the metadata would reject is not proposed.
fn registration_verdict(claimant: &HeartbeatSender, metadata: &Metadata) -> Verdict {
    let supported_level = claimant.heartbeat.registration.features;
    if supported_level >= metadata.feature_level() { Verdict::Register } else { Verdict::Outdated }
}

/// Returns the state of the registered process in SWIM, or `None` if SWIM knows no process of the node, or another one.
fn swim_state_of(record: &NodeRecord, observation: NodeObservation) -> Option<Life> {
    let swim_member = observation.hint?;
    // SWIM carries only the low 32 bits of a boot ID.
    let boot_low_bits = record.boot.value() & u64::from(u32::MAX);
    let is_registered_process = u64::from(swim_member.boot) == boot_low_bits;
    is_registered_process.then_some(swim_member.life)
}
