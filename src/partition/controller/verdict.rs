//! The decision about a node, and its reason.
//!
//! One function computes both, so the action and its explanation cannot differ.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::watch::{HeartbeatSender, Watch};
use super::{Controller, Life, NodeObservation, seems_failed};
use crate::base::backoff::Backoff;
use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::partition::metadata::{Command, FenceReason, Metadata, NodeRecord, NodeState};

/// The controller's decision about a node.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Verdict {
    /// No action: the node is active and sends heartbeats.
    #[error("healthy")]
    Well,
    /// No action: the node is not registered and sends no heartbeats, or it is not a member of the Raft group.
    #[error("not a member, or not registered and not sending heartbeats")]
    Unknown,
    /// The node sends no heartbeats. It will be fenced after this time if it stays silent.
    #[error("silent: it will be fenced in {} ms if it sends no heartbeat", .0.as_millis())]
    Silent(Duration),
    /// The node is fenced and unavailable.
    #[error("unavailable: it stays fenced until it sends heartbeats and gossip reports it alive")]
    Away,
    /// The node is fenced until it is restarted: an operator requested it, or its disk failed.
    #[error("fenced until it is restarted")]
    Barred,
    /// The node is fenced and sends heartbeats, but has not applied its own registration yet, or is fetching its state.
    #[error("behind: it has not applied its own registration yet, or is fetching its state")]
    Behind,
    /// The node is fenced. It will be unfenced after this time if it continues to send heartbeats.
    #[error("recovering: it will be unfenced in {} ms if it continues to send heartbeats", .0.as_millis())]
    Held(Duration),
    /// The node is shutting down: its leaderships have been moved, but its process is still running.
    #[error("shutting down")]
    Stopping,
    /// Two processes with different disks send heartbeats with this node's ID.
    #[error("two processes with different disks use its id: stop one of them")]
    Doubled,
    /// The node cannot be registered: it does not support the feature level of the cluster.
    #[error("too old: it does not support the feature level of the cluster; upgrade the node")]
    Outdated,
    /// Register the node, which starts a new session.
    #[error("to be registered")]
    Register,
    /// Fence the node.
    #[error("to be fenced: {0}")]
    Fence(FenceReason),
    /// Unfence the node.
    #[error("to be unfenced")]
    Unfence,
    /// Move the node's partition leaderships to other nodes, because it is shutting down.
    #[error("shutting down: the leadership of its partitions moves to other nodes")]
    Relieve,
    /// Remove the node from the metadata: it is not a member of the Raft group, and has no replicas.
    #[error("to be removed from the metadata: it is no longer a member and has no replicas")]
    Forget,
}

impl Verdict {
    /// Returns whether the node is to be fenced because it seems gone.
    pub(super) fn seems_failed(&self) -> bool {
        matches!(self, Verdict::Fence(reason) if seems_failed(*reason))
    }
}

impl Controller {
    /// Decides what to do about a node.
    pub(super) fn verdict(
        &self,
        now: Instant,
        node: NodeId,
        metadata: &Metadata,
        observation: NodeObservation,
    ) -> Verdict {
        let unwatched = Watch::default();
        let watch = self.watches.get(&node).unwrap_or(&unwatched);
        let is_fresh =
            |sender: &&HeartbeatSender| now.saturating_since(sender.received_at) < self.settings.fence_delay;
        // The directory of the cluster contains the token of the node's disk. A late heartbeat from another disk is
        // ignored.
        let is_its_disk = |claimant: &&HeartbeatSender| {
            observation.token.is_none_or(|token| token == claimant.process().token)
        };
        let claimant = watch.claimant.as_ref().filter(is_fresh).filter(is_its_disk);
        let claimant = claimant.filter(|claimant| !claimant.heartbeat.is_leaving);
        let Some(record) = metadata.node(node) else {
            // A node that was removed from the Raft group may not have noticed it yet. It is not registered again.
            return match claimant {
                Some(claimant) if observation.is_member => register(claimant, metadata),
                Some(_) | None => Verdict::Unknown,
            };
        };
        if let Some(claimant) = claimant {
            // Only one process at a time can lock the disk, so the previous process is gone.
            let is_successor = claimant.process().token == record.token;
            let is_duplicate = !is_successor && watch.sender.as_ref().is_some_and(|sender| is_fresh(&sender));
            match record.state {
                NodeState::Fenced | NodeState::Active if is_duplicate => return Verdict::Doubled,
                NodeState::Fenced if observation.is_member => return register(claimant, metadata),
                NodeState::Active | NodeState::ShuttingDown if is_successor => {
                    return Verdict::Fence(FenceReason::Restarted);
                }
                NodeState::Fenced | NodeState::Active | NodeState::ShuttingDown => {}
            }
        }
        let life = observation
            .hint
            .filter(|hint| u64::from(hint.boot) == boot_low_bits(record))
            .map(|hint| hint.life);
        match record.state {
            NodeState::Fenced if !observation.is_member => {
                let is_empty = metadata.partitions_of(node).next().is_none();
                if is_empty { Verdict::Forget } else { Verdict::Away }
            }
            NodeState::Fenced => self.verdict_on_fenced(now, record, watch, life),
            NodeState::Active | NodeState::ShuttingDown => {
                self.verdict_on_unfenced(now, record, watch, observation.is_member, life)
            }
        }
    }

    fn verdict_on_fenced(
        &self,
        now: Instant,
        record: &NodeRecord,
        watch: &Watch,
        life: Option<Life>,
    ) -> Verdict {
        let is_fresh =
            |sender: &&HeartbeatSender| now.saturating_since(sender.received_at) < self.settings.fence_delay;
        let Some(sender) = watch.sender.as_ref().filter(is_fresh) else { return Verdict::Away };
        if matches!(record.reason, FenceReason::Operator | FenceReason::Disk) {
            return Verdict::Barred;
        }
        if sender.heartbeat.is_leaving || matches!(life, Some(Life::Dead | Life::Left)) {
            return Verdict::Away;
        }
        if sender.heartbeat.applied.value() < record.epoch.value() || watch.speed.lacks_state {
            return Verdict::Behind;
        }
        // The time since the last heartbeat does not count.
        let steady = sender.received_at.saturating_since(sender.steady_since);
        let remaining = self.hold(now, record, watch).saturating_sub(steady);
        if remaining.is_zero() { Verdict::Unfence } else { Verdict::Held(remaining) }
    }

    fn verdict_on_unfenced(
        &self,
        now: Instant,
        record: &NodeRecord,
        watch: &Watch,
        is_member: bool,
        life: Option<Life>,
    ) -> Verdict {
        let delay = self.settings.fence_delay;
        let silence_max = self.settings.silence_max;
        let silence = self.silence(now, watch);
        let is_leaving = watch.sender.as_ref().is_some_and(|sender| sender.heartbeat.is_leaving);
        let is_stopping = record.state == NodeState::ShuttingDown;
        if is_leaving || life == Some(Life::Left) || is_stopping {
            let is_gone = life == Some(Life::Left) || silence >= delay;
            return match (is_stopping, is_gone) {
                (false, _) => Verdict::Relieve,
                (true, true) => Verdict::Fence(FenceReason::Left),
                (true, false) => Verdict::Stopping,
            };
        }
        let is_dead = life == Some(Life::Dead);
        // Gossip has no news of a removed member.
        let timeout = if is_dead || !is_member { delay } else { silence_max };
        if silence >= timeout {
            return Verdict::Fence(if is_dead { FenceReason::Dead } else { FenceReason::Silent });
        }
        if watch.speed.lacks_state && watch.unfit.since.is_some_and(|since| since + silence_max <= now) {
            // Released clients decode the metadata, and would fail on a reason of its own.
            return Verdict::Fence(FenceReason::New);
        }
        if silence < self.settings.beat_interval.saturating_mul(2) {
            Verdict::Well
        } else {
            Verdict::Silent(timeout - silence)
        }
    }

    /// Returns the time since the last heartbeat, or since this controller started if that is later.
    pub(super) fn silence(&self, now: Instant, watch: &Watch) -> Duration {
        now.saturating_since(
            watch.last_heartbeat().map_or(self.since, |received_at| received_at.max(self.since)),
        )
    }

    /// Returns how long a fenced node must send heartbeats before it is unfenced.
    pub(super) fn hold(&self, now: Instant, record: &NodeRecord, watch: &Watch) -> Duration {
        let settings = &self.settings;
        let flaps = watch.flaps_now(now, settings.calm);
        if flaps == 0 && record.reason == FenceReason::New {
            return Duration::ZERO;
        }
        Backoff::new(settings.unfence_hold, settings.unfence_hold_max).after_retries(flaps.saturating_sub(1))
    }

    /// Returns the command that carries out a verdict, if it needs one.
    pub(super) fn command_for(&self, id: NodeId, verdict: &Verdict, metadata: &Metadata) -> Option<Command> {
        let watch = self.watches.get(&id)?;
        if *verdict == Verdict::Register {
            let mut registration = watch.claimant.as_ref()?.heartbeat.registration.clone();
            registration.known = metadata.node(id).map(|record| record.epoch);
            return Some(Command::RegisterNode(registration));
        }
        let record = metadata.node(id)?;
        let node = id;
        let epoch = record.epoch;
        let seen = record.changed;
        match verdict {
            Verdict::Fence(reason) => Some(Command::FenceNode { node, epoch, seen, reason: *reason }),
            Verdict::Unfence => {
                let applied = watch.sender.as_ref()?.heartbeat.applied;
                Some(Command::UnfenceNode { node, epoch, seen, applied })
            }
            Verdict::Relieve => Some(Command::BeginShutdown { node, epoch, seen }),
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
fn register(claimant: &HeartbeatSender, metadata: &Metadata) -> Verdict {
    let supports_level = claimant.heartbeat.registration.features >= metadata.feature_level();
    if supports_level { Verdict::Register } else { Verdict::Outdated }
}

fn boot_low_bits(record: &NodeRecord) -> u64 {
    record.boot.value() & u64::from(u32::MAX)
}
