//! Feature levels, which let nodes of different releases work together during a rolling upgrade.
//!
//! [`FEATURE_LEVEL`](crate::partition::metadata::FEATURE_LEVEL) lists the features of each level. Describe a new level
//! there.
//!
//! ```text
//!  all nodes are upgraded ─► an operator raises the level ─► in the log ─► new features are used
//! ```
//!
//! The cluster metadata contains the feature level. When a node registers, it reports the highest level that it
//! supports, which the field `features` of its record then holds. Nodes use a feature only after the cluster
//! has reached its level, so no node receives a message that it cannot decode, whichever release the leader runs.
//!
//! The level can be raised only after every member has registered its support, and it is never lowered. A node halts
//! if it finds an unsupported level in its own snapshot, in its log or in a snapshot from the leader. Its data
//! directory stays intact, and a later release can start from it.
//!
//! # Clusters without partitioning
//!
//! These nodes send no controller heartbeats, which normally carry the registration. They register on demand, when a
//! client or an operator tries to raise the level:
//!
//! ```text
//!  raise ─► leader: busy ─► registers itself ─► in the log ─► the others register ─► in the log ─► raise again
//! ```
//!
//! Nodes of an earlier release may not register. If a registration is still missing after two election timeouts, the
//! leader rejects the request with [`Rejection::Unregistered`], which names the member.
//!
//! # When a leader raises the level itself
//!
//! All initial voters are up during bootstrap, whereas later a single unavailable node would block the change. The
//! first leader therefore raises the level immediately to the highest one that they all support. It holds proposals
//! back for up to two election timeouts, so that the first commands are not applied with the semantics of level 1. A
//! process that restarts with a log does not do this, because its operator may want to keep rollback possible.
//!
//! A leader with [`Limits::lease_reads`](crate::node::Limits::lease_reads) raises the level to 3, which leases require.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::base::features::{BATCHED_FORWARDS, CONFIGURABLE_RING_SIZE, LEASE_READS};
use crate::base::id::{LogIndex, NodeId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::session::{ControlEntry, Ordered, Proposal};
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::message::PeerMessage;
use crate::node::{Outdated, Rejection};
use crate::partition::controller::Heartbeat;
use crate::partition::metadata::command::Registration;
use crate::partition::metadata::{Command, FEATURE_LEVEL_FIRST, NodeState};
use crate::raft::SoftState;

/// Minimum time after the bootstrap in which the leader tries to raise the feature level.
const BOOTSTRAP_WINDOW_MIN: Duration = Duration::from_secs(10);
/// The bootstrap window in election timeouts. It covers a few failed elections, and then the registrations.
const BOOTSTRAP_WINDOW_ELECTION_TIMEOUTS: u32 = 6;
/// Time for which a leader collects the registrations of its members, in election timeouts.
const COLLECTION_ELECTION_TIMEOUTS: u32 = 2;
/// Time from the start of a collection after which another one may start, as a multiple of the collection's timeout.
const COLLECTION_RETRY_FACTOR: u32 = 3;
/// Placement weight by which a heartbeat shows that its sender has no partitioning, so that no controller handles it.
const WEIGHT_WITHOUT_PARTITIONING: u32 = 0;
/// Lowest placement weight that the metadata accepts.
const WEIGHT_MIN: u32 = 1;

/// The result of an attempt to raise the feature level.
#[derive(Clone, Copy, PartialEq)]
enum RaiseOutcome {
    Proposed,
    /// A node does not support the level.
    Unsupported,
}

/// Registration of the members of a cluster without partitioning, and a leader's attempts to raise the level.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Registrations {
    /// Time at which this leader began to wait for the registrations.
    collection_started_at: Option<Instant>,
    /// Time at which this leader last requested the registrations, by appending its own.
    last_request_at: Option<Instant>,
    /// Earliest time of the next attempt to raise the level to [`LEASE_READS`].
    next_raise_for_leases_at: Instant,
    /// Earliest time at which such an attempt collects missing registrations again.
    next_collection_at: Instant,
    /// Time of the next attempt to raise the level of a new cluster.
    next_initial_raise_at: Instant,
    /// Index of the last registration of each node that this leader has appended.
    registration_indexes: SortedMap<NodeId, LogIndex>,
}

impl Registrations {
    /// Collects the registrations if a proposal was rejected for lack of one. Returns the rejection for the client: `Busy`
    /// while the collection runs, so that the client retries, and otherwise the original one.
    pub(in crate::node) fn collect_if_missing(
        &mut self,
        cx: &mut Context,
        rejection: Rejection,
    ) -> Rejection {
        if !matches!(rejection, Rejection::Unregistered(_)) || cx.config.partitioning.is_some() {
            return rejection;
        }
        let timeout = cx.election_timeout_max() * COLLECTION_ELECTION_TIMEOUTS;
        match self.collection_started_at.map(|started_at| cx.now.saturating_since(started_at)) {
            // A collection is running.
            Some(elapsed) if elapsed <= timeout => {}
            // The last collection has timed out, and it is too early for another one.
            Some(elapsed) if elapsed <= timeout * COLLECTION_RETRY_FACTOR => return rejection,
            Some(_) | None => {
                self.collection_started_at = Some(cx.now);
                self.last_request_at = None;
            }
        }
        let request_interval = cx.config.timing.heartbeat_interval;
        let is_request_due = self
            .last_request_at
            .is_none_or(|requested_at| cx.now.saturating_since(requested_at) >= request_interval);
        if is_request_due {
            self.last_request_at = Some(cx.now);
            deregister_former_members(cx);
            // The other members register when they apply this entry.
            self.append_registration(cx, own_registration(cx));
        }
        Rejection::Busy
    }

    /// Raises the feature level if this leader needs that for a lease and all nodes understand the new level.
    ///
    /// The time between two requests for missing registrations doubles. So a member of an earlier version, which never
    /// registers, causes few entries in the log.
    pub(in crate::node) fn raise_feature_level_for_leases(&mut self, cx: &mut Context) {
        let needs_raise = cx.config.limits.lease_reads && !voters_support_leases(cx);
        if !needs_raise || cx.now < self.next_raise_for_leases_at {
            return;
        }
        let retry_delay = cx.election_timeout_max();
        self.next_raise_for_leases_at = cx.now + retry_delay;
        if let Err(rejection) = try_to_raise_level(cx, LEASE_READS)
            && cx.now >= self.next_collection_at
        {
            let leadership_duration = match cx.leadership_start {
                Some(leadership_start) => cx.now.saturating_since(leadership_start.at),
                None => Duration::ZERO,
            };
            // Waiting for as long as this leadership has lasted doubles the interval each time.
            self.next_collection_at = cx.now + leadership_duration.max(retry_delay);
            self.collect_if_missing(cx, rejection);
        }
    }

    /// Handles the registration of a member while this leader of a cluster without partitioning waits for it.
    pub(in crate::node) fn on_registration(&mut self, cx: &mut Context, registration: &Registration) {
        let is_collecting = cx.config.partitioning.is_none() && self.collection_started_at.is_some();
        if is_collecting && !is_registered(cx, registration) {
            // The sender's `WEIGHT_WITHOUT_PARTITIONING` is only a marker, which the metadata would reject.
            self.append_registration(cx, Registration { weight: WEIGHT_MIN, ..registration.clone() });
        }
    }

    /// Appends a registration, unless one of that node has yet to be applied. Each entry makes all unregistered nodes send theirs,
    /// so duplicates would multiply.
    fn append_registration(&mut self, cx: &mut Context, registration: Registration) {
        let node = registration.node;
        let has_unapplied_registration =
            self.registration_indexes.get(&node).is_some_and(|index| *index > cx.applied);
        if !has_unapplied_registration {
            cx.propose_metadata(Command::RegisterNode(registration));
            self.registration_indexes.insert(node, cx.last_index());
        }
    }
}

impl Part for Registrations {
    /// Returns the time at which the leader of a new cluster tries to raise its feature level.
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        is_raising_initial_feature_level(cx).then_some(self.next_initial_raise_at)
    }

    /// Raises the feature level of a new cluster as soon as all of its initial voters have registered.
    fn handle_timeout(&mut self, cx: &mut Context) {
        if cx.now < self.next_initial_raise_at {
            return;
        }
        let Some(level) = pending_initial_level(cx) else { return };
        let raise_result = try_to_raise_level(cx, level);
        let is_proposed = raise_result == Ok(RaiseOutcome::Proposed);
        let delay = if is_proposed { cx.election_timeout_max() } else { cx.config.timing.heartbeat_interval };
        self.next_initial_raise_at = cx.now + delay;
        if let Err(rejection) = raise_result {
            self.collect_if_missing(cx, rejection);
        }
    }

    fn handle_soft_state_change(&mut self, _: &mut Context, _: SoftState) {
        // The role, the term or the leader has changed, which ends any collection.
        *self = Registrations::default();
    }

    fn handle_metadata_applied(&mut self, cx: &mut Context, applied_command: &Ordered) {
        if matches!(applied_command.command, Command::RegisterNode(_)) {
            register_with_leader(cx);
        }
    }
}

/// Returns the level to which this leader still has to raise a new cluster: the highest one that all initial voters understand, as
/// far as they have registered.
fn pending_initial_level(cx: &Context) -> Option<u16> {
    if !cx.is_leader() || !is_within_bootstrap_window(cx) {
        return None;
    }
    let registered_levels = cx.metadata().nodes().map(|(_, record)| record.features);
    let common_level = registered_levels.fold(cx.supported_feature_level(), u16::min);
    (cx.metadata().feature_level() < common_level).then_some(common_level)
}

fn is_within_bootstrap_window(cx: &Context) -> bool {
    let Some(bootstrapped_at) = cx.bootstrapped_at else { return false };
    let window = BOOTSTRAP_WINDOW_MIN.max(cx.election_timeout_max() * BOOTSTRAP_WINDOW_ELECTION_TIMEOUTS);
    cx.now < bootstrapped_at + window
}

/// Returns whether this initial member expects its cluster to set the number of virtual nodes of the hash ring. A client that
/// got the metadata now would use another number.
pub(in crate::node) fn awaits_virtual_node_count(cx: &Context) -> bool {
    cx.virtual_nodes.is_some()
        && is_within_bootstrap_window(cx)
        && cx.metadata().feature_level() == FEATURE_LEVEL_FIRST
}

/// Returns whether the leader of a new cluster is about to raise its feature level.
pub(in crate::node) fn is_raising_initial_feature_level(cx: &Context) -> bool {
    pending_initial_level(cx).is_some()
}

/// Returns the time until which the leader of a new cluster holds proposals back, because it has not raised the level yet.
pub(in crate::node) fn feature_level_wait_deadline(cx: &Context) -> Option<Instant> {
    if !is_raising_initial_feature_level(cx) {
        return None;
    }
    let release_at = cx.leadership_start?.at + cx.election_timeout_max() * COLLECTION_ELECTION_TIMEOUTS;
    (cx.now < release_at).then_some(release_at)
}

/// Returns whether forwarded proposals may share a message.
pub(in crate::node) fn supports_batched_forwards(cx: &Context) -> bool {
    cx.metadata().feature_level() >= BATCHED_FORWARDS
}

/// Returns whether all voters keep the promises that a leader's lease relies on.
pub(in crate::node) fn voters_support_leases(cx: &Context) -> bool {
    cx.metadata().feature_level() >= LEASE_READS
}

/// Checks that this node supports the cluster's feature level.
pub(in crate::node) fn check_level_supported(cx: &Context) -> Result<(), Outdated> {
    let level = cx.metadata().feature_level();
    let supported_level = cx.supported_feature_level();
    if level > supported_level { Err(Outdated { level, understood: supported_level }) } else { Ok(()) }
}

/// Rejects a command that raises the feature level while a member has not registered: it may not understand the
/// new level.
pub(in crate::node) fn check_feature_level_raise(cx: &Context, proposal: &Proposal) -> Result<(), Rejection> {
    let Proposal::Metadata(command) = proposal else { return Ok(()) };
    let Command::SetFeatureLevel { to: target_level, .. } = &**command else { return Ok(()) };
    let Some(membership) = cx.membership() else { return Ok(()) };
    // Without partitioning, a node that was upgraded registers again only when it is asked to.
    let may_have_stale_records = cx.config.partitioning.is_none();
    let must_register = |node: &NodeId| match cx.metadata().node(*node) {
        Some(record) => may_have_stale_records && record.features < *target_level,
        None => true,
    };
    match membership.members().find(must_register) {
        Some(node) => Err(Rejection::Unregistered(node)),
        None => Ok(()),
    }
}

/// Proposes a higher feature level if all nodes support it. Fails if a member has not registered.
///
/// Only a new cluster reaches [`CONFIGURABLE_RING_SIZE`] in this way, so this also sets the size of its hash ring.
fn try_to_raise_level(cx: &mut Context, target_level: u16) -> Result<RaiseOutcome, Rejection> {
    let raise_command = Command::SetFeatureLevel { from: cx.metadata().feature_level(), to: target_level };
    check_feature_level_raise(cx, &Proposal::Metadata(Box::new(raise_command.clone())))?;
    if !all_nodes_support_level(cx, target_level) {
        return Ok(RaiseOutcome::Unsupported);
    }
    if let Some(virtual_nodes) = cx.virtual_nodes
        && target_level >= CONFIGURABLE_RING_SIZE
    {
        cx.propose_control_entry(ControlEntry::SizeRing(virtual_nodes));
    }
    cx.propose_metadata(raise_command);
    Ok(RaiseOutcome::Proposed)
}

/// Returns whether all nodes in the member directory have registered, and all registered nodes support `level`. Otherwise the
/// metadata would reject a raise to it.
fn all_nodes_support_level(cx: &Context, level: u16) -> bool {
    let metadata = cx.metadata();
    let mut listed_nodes = cx.cluster_state.directory().iter();
    listed_nodes.all(|(node, _)| metadata.node(node).is_some())
        && metadata.nodes().all(|(_, record)| record.features >= level)
}

/// Sends the leader the registration of a node without partitioning, unless the metadata already has it.
fn register_with_leader(cx: &mut Context) {
    let registration = Registration { weight: WEIGHT_WITHOUT_PARTITIONING, ..own_registration(cx) };
    let Some(leader) = cx.leader() else { return };
    if leader == cx.config.id {
        return;
    }
    if cx.config.partitioning.is_none() && !is_registered(cx, &registration) {
        let heartbeat = Heartbeat { registration, applied: cx.applied, is_leaving: false };
        cx.send_to(leader, PeerMessage::Beat(Box::new(heartbeat)));
    }
}

fn own_registration(cx: &Context) -> Registration {
    let node = cx.config.id;
    let expected_node_epoch = cx.metadata().node(node).map(|record| record.epoch);
    let disk_token = cx.own_listing().token;
    Registration {
        known: expected_node_epoch,
        features: cx.supported_feature_level(),
        ..Registration::new(node, disk_token, cx.boot, cx.config.address.clone())
    }
}

/// Returns whether the metadata has a registration of this node with the same disk and the same feature level.
fn is_registered(cx: &Context, registration: &Registration) -> bool {
    let Some(record) = cx.metadata().node(registration.node) else { return false };
    record.token == registration.token && record.features == registration.features
}

/// Deregisters former members, so that their feature levels do not block an upgrade.
fn deregister_former_members(cx: &mut Context) {
    let Some(membership) = cx.membership() else { return };
    let former_members: Vec<_> = cx
        .metadata()
        .nodes()
        .filter(|(node, record)| !membership.contains(*node) && record.state == NodeState::Fenced)
        .map(|(node, record)| (node, record.epoch))
        .collect();
    for (node, epoch) in former_members {
        cx.propose_metadata(Command::DeregisterNode { node, epoch });
    }
}

#[cfg(test)]
mod tests;
