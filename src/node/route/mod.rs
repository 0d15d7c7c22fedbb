//! Routes messages and outputs between the protocols and parts of a node, with one function for each edge.
//!
//! A comment such as "Raft -> parts" names the source and the destination of an edge.
//!
//! Every output of an inner protocol and every message from a peer passes through this module. It is the only module
//! that changes more than one part: a part returns the work for another part, and the edge's function passes it on.
//!
//! *Formation* is the protocol that bootstraps or joins a cluster. The *gate* batches disk writes, and holds messages back until
//! those are durable. The *executor* runs the state machine on another thread. A node *lacks its state* while it has to verify or
//! fetch the database of its state machine.

mod access;
mod answers;
mod apply;
mod executor;
mod inputs;
mod leadership;
mod lineage;
mod membership;
mod partitions;
mod requests;
mod snapshots;
pub(super) mod start;
mod stored;

use super::executor::host::ClientPayload;
use super::health::readiness::respond_to_probe;
use super::membership::join::is_addressed_to_this_node;
use super::membership::lineage::{SenderCluster, accepts_from_other_lineage};
use super::parts::Part;
use super::parts::node_core::Core;
use super::requests::authority::Rank;
use super::{CallId, Caller, Event, Lineage, LinkState, Notice, Output, Peer};
use crate::application::access::Permissions;
use crate::base::id::{LogIndex, NodeId, PeerName, WriteId};
use crate::base::machine::Machine;
use crate::base::primitives::to_u64;
use crate::node::protocol::message::{PeerMessage, RepairMessage};
use crate::node::protocol::request::Submitted;
use crate::partition::replicas::Marks;
use crate::partition::replicas::message::ReplicaMessage;
use crate::raft::{self, Refusal, Role};
use crate::{formation, swim};

impl Core<'_> {
    /// Does all work that needs no further input: proposes queued commands, drains the protocols, and starts the next write.
    pub(super) fn do_pending_work(&mut self) {
        self.install_restored_snapshot();
        let is_executor_behind = self.parts.executor.is_behind(&self.cx);
        let is_leaving = self.parts.leaving.rejects_commands();
        let timers_in_flight = self.parts.lease_timer.unapplied_timer_entry_count(&self.cx);
        self.parts.proposals.release_held_commands(
            &mut self.cx,
            timers_in_flight,
            is_executor_behind,
            is_leaving,
        );
        let authorize = &mut |permissions: &Permissions<'_>, command: &[u8]| {
            self.state_machine_host.authorize(permissions, ClientPayload::Command(command))
        };
        self.parts.proposals.propose_queued(&mut self.cx, authorize);
        self.parts.lease_timer.fire_due_timers(&mut self.cx, &self.parts.proposals.throttle);
        self.parts.forwards.send_batch(&mut self.cx);
        self.begin_read_round();
        while let Some(output) = self.cx.formation.poll() {
            self.route_formation_output(output);
        }
        self.drain_raft();
        // Partition replicas may propose metadata changes to this node's Raft, which then has to be drained again.
        while self.halted.is_none() {
            let may_have_proposed = self.route_replicas();
            if !may_have_proposed {
                break;
            }
            self.drain_raft();
        }
        self.route_gossip();
        if let Some(own_heartbeat) = self.parts.heartbeat.poll_heartbeat(&mut self.cx) {
            self.handle_heartbeat(own_heartbeat.registration.node, own_heartbeat);
        }
        if self.halted.is_some() {
            return;
        }
        self.finish_incoming_snapshot();
        self.parts.readiness.on_applied(&self.cx);
        self.parts.snapshots.drop_garbage_in_background(&mut self.cx);
        self.measure_space_if_due();
        self.start_write_if_due();
    }

    /// Routes all outputs of Raft, and applies the committed entries that need no executor.
    fn drain_raft(&mut self) {
        // A node that has halted applies no more entries: it may not understand them.
        while self.halted.is_none() {
            if let Some(output) = self.cx.raft.as_mut().and_then(Machine::poll) {
                self.route_raft(output);
                continue;
            }
            let has_applied_entry = self.try_bypass_executor();
            if !has_applied_entry {
                break;
            }
        }
    }

    /// Raft -> parts: passes on a change of role, term or leader at once, if there was one since `soft_state_before`.
    ///
    /// A driver passes many inputs before it drains the node. The inputs after the deciding vote reach a leader, so the parts must
    /// already know of the election: cluster time, for example, begins to run when the node is elected.
    pub(super) fn route_soft_state(&mut self, soft_state_before: Option<raft::SoftState>) {
        if self.cx.soft_state() == soft_state_before {
            return;
        }
        while self.halted.is_none()
            && let Some(output) = self.cx.raft.as_mut().and_then(raft::Raft::poll_queued)
        {
            self.route_raft(output);
        }
    }

    /// Gate -> disk: writes the open batch if it must be written and no write is in flight.
    fn start_write_if_due(&mut self) {
        if self.cx.gate.is_write_due()
            && let Some(replicas) = &mut self.parts.replica_host.replicas
        {
            let (commit_offsets, end_offsets) = replicas.close_batch();
            self.cx.gate.add_commit_offsets(commit_offsets, end_offsets);
        }
        if let Some(batch) = self.cx.gate.take_due_batch() {
            self.cx.stats.writes += 1;
            self.cx.gate.write_started_at = Some(self.cx.now);
            self.cx.outputs.push_back(Output::Write(batch));
        }
    }

    fn route_raft(&mut self, output: raft::Output) {
        if let raft::Output::Persist(persist) = &output {
            self.track_policy_changes(persist);
        }
        let Core { cx, parts, .. } = self;
        match output {
            raft::Output::Persist(persist) => {
                parts.time_keeper.on_persist(cx, &persist);
                parts.snapshots.on_persist(&persist);
                // The gate returns the number of the `Ready` if Raft need not wait for a write.
                if let Some(ready_number) = cx.gate.add_ready(persist) {
                    cx.handle_raft(raft::Input::Persisted(ready_number));
                }
            }
            raft::Output::Send { message, after: awaited_ready } => {
                if cx.is_disk_stalled() {
                    cx.stats.stalled += 1;
                    return;
                }
                // A node that lacks its state must acknowledge no entries. A response with index 0 acknowledges none, and
                // only tells a stale leader of this node's term.
                let acknowledges_entries =
                    matches!(message.body, raft::Body::AppendAccepted { index, .. } if index.value() > 0);
                if cx.lacks_state && acknowledges_entries {
                    return;
                }
                let to = Peer::Node(message.to);
                cx.send_when_durable(to, PeerMessage::Raft(message), awaited_ready);
            }
            raft::Output::SendSnapshot { to } => {
                let is_sending = parts.transfers.try_send_snapshot(cx, to);
                if !is_sending {
                    self.force_snapshot();
                }
            }
            raft::Output::Commit(entries) => self.apply_committed(entries),
            raft::Output::Appended { first: first_index, ids } => {
                parts.proposals.on_appended(cx, first_index, ids)
            }
            raft::Output::Declined { ids, reason } => parts.proposals.on_declined(cx, &ids, reason),
            raft::Output::ReadAt { round, index } => self.end_read_round(round, Some(index)),
            raft::Output::ReadLost { round } => self.end_read_round(round, None),
            raft::Output::Standing(soft_state) => self.on_soft_state_change(soft_state),
            raft::Output::Membership(membership) => self.on_membership_change(membership),
            raft::Output::Refused { from, refusal } => {
                let shows_safety_violation = refusal.is_alarming();
                if shows_safety_violation {
                    cx.emit_event(Event::Alarm { from, refusal });
                }
                // A removed node that still sends messages may not have learned of its removal.
                let is_removed =
                    cx.membership().is_some_and(|membership| membership.removed().contains(&from));
                let is_rejected_as_former_member = refusal == Refusal::Departed;
                if is_rejected_as_former_member && is_removed {
                    cx.notify_removed(from);
                }
            }
        }
    }

    /// Raft -> parts: handles a change of role, term or leader.
    fn on_soft_state_change(&mut self, soft_state: raft::SoftState) {
        self.parts.for_each_part(|part| part.handle_leader_lost(&mut self.cx));
        if soft_state.role == Role::Leader {
            self.cx.stats.elections_won += 1;
        } else {
            self.parts.for_each_part(|part| part.handle_not_leading(&mut self.cx));
        }
        self.parts.for_each_part(|part| part.handle_soft_state_change(&mut self.cx, soft_state));
        self.publish_audit_hash();
        self.cx.emit_event(Event::Standing(soft_state));
    }

    /// Reads -> raft: asks a majority to confirm the queued reads.
    fn begin_read_round(&mut self) {
        if let Some(round) = self.parts.reads.begin_round(&mut self.cx) {
            self.parts.registrations.raise_feature_level_for_leases(&mut self.cx);
            self.cx.handle_raft(raft::Input::ReadIndex(round));
        }
    }

    /// Raft or the leader -> reads: ends a round, and begins the next one. `read_index` is `None` if the round failed.
    fn end_read_round(&mut self, round: u64, read_index: Option<LogIndex>) {
        let was_current_round = self.parts.reads.end_round(&mut self.cx, round, read_index);
        if was_current_round {
            self.begin_read_round();
        }
    }

    /// Passes metadata changes to the partition replicas, and performs their outputs. Returns whether the Raft log may have new entries.
    fn route_replicas(&mut self) -> bool {
        self.parts.replica_host.propagate_metadata_changes(&self.cx);
        let may_need_snapshot =
            self.parts.replica_host.reclaim_deleted_space(&mut self.cx, &self.parts.snapshots);
        if may_need_snapshot {
            self.parts.snapshots.is_wanted |= self.parts.replica_host.needs_snapshot_to_free_space();
            self.begin_snapshot_if_due();
        }
        self.parts.replica_host.drain_outputs(&mut self.cx, &self.parts.controller_host)
    }

    /// SWIM -> other members, and the parts of the node that use its events.
    fn route_gossip(&mut self) {
        while let Some(output) = self.cx.swim.as_mut().and_then(|swim| swim.poll()) {
            match output {
                swim::Output::Event(event) => {
                    self.on_gossip_event(event);
                    self.cx.emit_event(Event::Gossip(event));
                }
                output @ (swim::Output::Datagram { .. }
                | swim::Output::Ask { .. }
                | swim::Output::Answer { .. }
                | swim::Output::Resolve(_)) => self.cx.outputs.push_back(Output::Gossip(output)),
            }
        }
    }

    pub(super) fn on_gossip_event(&mut self, event: swim::Event) {
        match event {
            swim::Event::Dead(node) | swim::Event::Left(node) if node != self.cx.config.id => {
                self.handle_unreachable(node);
            }
            swim::Event::Joined(_) | swim::Event::Rejoined(_) | swim::Event::Updated(_) => {
                self.cx.update_links()
            }
            // No other part of the node uses these events.
            swim::Event::Dead(_)
            | swim::Event::Left(_)
            | swim::Event::Suspected(_)
            | swim::Event::Cleared(_)
            | swim::Event::AddressChanged(_)
            | swim::Event::IdConflict(_)
            | swim::Event::LinkDegraded(_)
            | swim::Event::ZoneUnreachable(_)
            | swim::Event::Isolated
            | swim::Event::Reconnected
            | swim::Event::HealthChanged(_)
            | swim::Event::Converged(_)
            | swim::Event::BacklogHigh(_)
            | swim::Event::VersionMismatch(_)
            | swim::Event::DialFailed(..)
            | swim::Event::Fenced => {}
        }
    }

    /// Transport -> formation and parts: handles a connection that has come up or gone down.
    ///
    /// A connection that is up tells which node answers at `address`, according to its certificate.
    pub(super) fn handle_link(&mut self, address: PeerName, link_state: LinkState) {
        let link_exists = self.cx.links.set_state(&address, link_state.clone());
        if !link_exists {
            return;
        }
        match link_state {
            // A former member may belong to another running cluster, which must not take this node for one of its members. So
            // the two nodes only compare their lineages (cluster ID and generation).
            LinkState::Up { node }
                if self.cx.was_removed(node) && !self.cx.needed_addresses().contains(&address) =>
            {
                self.parts.lineages.on_connected(&mut self.cx, &address);
            }
            LinkState::Up { node } => {
                if node != self.cx.config.id {
                    self.parts.lineages.on_connected(&mut self.cx, &address);
                    // Chunks of a snapshot may have been lost with the last connection.
                    self.parts.transfers.handle_unreachable(&mut self.cx, node);
                    self.parts.binary_versions.introduce_to(&mut self.cx, node);
                    self.parts.gossip.send_address_to(&mut self.cx, node);
                    self.parts.lease_timer.announce_time_soon(&self.cx);
                    self.parts.join.on_connected(&self.cx);
                }
                self.cx.formation.handle(self.cx.now, formation::Input::Identified { name: address, node });
            }
            LinkState::Down { .. } => self.cx.formation.note_unreached(self.cx.now, &address),
        }
        // A peer that is connected at this address needs no second link. A disconnected peer may need a link to another address.
        self.cx.update_links();
    }

    /// Routes a peer's message, unless the sender belongs to another cluster, lacks the privilege, or runs another state machine.
    pub(super) fn handle_message(&mut self, from: NodeId, lineage: Option<Lineage>, message: PeerMessage) {
        let Core { cx, parts, .. } = self;
        let sender_cluster = parts.lineages.sender_cluster(cx, from, lineage, &message);
        let is_from_other_cluster = match sender_cluster {
            SenderCluster::Foreign if !accepts_from_other_lineage(cx, &message) => true,
            // A node of another cluster may have the same ID. That must not block the messages of this member.
            SenderCluster::Own if cx.is_member(from) => false,
            SenderCluster::Own | SenderCluster::Foreign | SenderCluster::Unknown => {
                parts.other_clusters.must_drop_as_other_cluster(cx, from, &message)
            }
        };
        if is_from_other_cluster {
            return cx.count_refusal(from, Refusal::Stranger);
        }
        // A rank is a privilege level.
        let sender_rank = Rank::of(cx, Caller::Node(from));
        let required_rank = Rank::needed_for_message(&message);
        if sender_rank < required_rank {
            // A joining node does not know the members yet, so it drops the message without a report.
            if cx.raft.is_some() {
                cx.emit_event(Event::MessageDenied { from });
            }
            return;
        }
        if parts.binary_versions.must_ignore_as_mismatched(cx, from, &message) {
            return;
        }
        if sender_cluster != SenderCluster::Foreign {
            parts.diagnosis.record_message(from);
        }
        self.route_message(from, message);
    }

    /// Passes an accepted message to its handler. [`PeerMessage`] describes each variant.
    fn route_message(&mut self, from: NodeId, message: PeerMessage) {
        let Core { cx, parts, .. } = self;
        match message {
            PeerMessage::Formation(message) => self.handle_formation_message(from, message),
            PeerMessage::Raft(_) | PeerMessage::Announce { .. } if cx.is_revoked_non_member(from) => {
                cx.emit_event(Event::MessageDenied { from })
            }
            PeerMessage::Raft(message) => self.handle_raft_message(from, message),
            PeerMessage::Announce { listing, life: log_state, proves: answered_challenge } => {
                self.route_announcement(from, listing, log_state, answered_challenge)
            }
            PeerMessage::Notice { to, token, notice } if is_addressed_to_this_node(cx, to, token) => {
                self.handle_notice(from, notice)
            }
            PeerMessage::Beat(heartbeat) => self.handle_heartbeat(from, *heartbeat),
            PeerMessage::DiskQuery(query) => self.handle_disk_query(from, query),
            PeerMessage::DiskReport(report) => parts.controller_host.handle_disk_report(cx, from, report),
            PeerMessage::Alterations(isr_changes) => {
                parts.controller_host.propose_isr_changes(cx, from, isr_changes)
            }
            PeerMessage::Replicas(_) | PeerMessage::Repair(_) if cx.is_disk_stalled() => {
                cx.stats.stalled += 1
            }
            PeerMessage::Replicas(message) => self.route_replica_message(from, message),
            PeerMessage::Repair(message) => self.handle_repair_message(from, message),
            PeerMessage::Meet { address: gossip_address } => {
                parts.diagnosis.on_gossip_invitation(cx, from, gossip_address);
                parts.gossip.handle_swim_input(cx, swim::Input::Met { id: from, address: gossip_address });
            }
            PeerMessage::Dismissed { node } if node == cx.config.id => {
                parts.join.handle_removal_notice(cx, from)
            }
            // The message is meant for another node or disk, or comes from a later release.
            PeerMessage::Notice { .. } | PeerMessage::Dismissed { .. } | PeerMessage::Unknown => {}
            PeerMessage::Greeting(greeting) => self.handle_greeting(from, &greeting),
            PeerMessage::Sighting(sighting) => parts.sightings.handle_sighting(cx, from, *sighting),
            PeerMessage::Superseded(later_lineage) => parts.sightings.on_peer_halted(cx, from, later_lineage),
            PeerMessage::Forward { call, term, proposal } => {
                self.handle_forward(from, call, term, Submitted { sender: None, proposal });
            }
            PeerMessage::Forwards { term, proposals } => {
                for (call, submitted) in proposals {
                    self.handle_forward(from, call, term, submitted);
                }
            }
            PeerMessage::Forwarded { call, reply } => parts.forwards.handle_reply(cx, from, call, *reply),
            PeerMessage::Snapshot(message) => self.handle_snapshot_message(from, message),
            PeerMessage::StateTransfer(message) => self.handle_state_transfer_message(from, message),
            PeerMessage::ReadIndex(call) => parts.reads.queue_for_peer(cx, from, call),
            PeerMessage::ReadIndexAt { call, index } => self.handle_read_index(from, call, index),
            PeerMessage::Probe(probe) => respond_to_probe(cx, from, probe),
            PeerMessage::ProbeResponse { probe, commit } => {
                parts.leadership.reach.record_response(cx, from);
                parts.readiness.handle_probe_response(cx, from, probe, commit);
            }
            PeerMessage::Introduction(introduction) => {
                parts.binary_versions.handle_introduction(cx, from, introduction)
            }
            PeerMessage::Behind => cx.record_lagging_state_machine(from),
            PeerMessage::Fitness(fitness) => cx.record_fitness(from, fitness),
            PeerMessage::CommandLimit(limit) => cx.record_command_bytes_max(from, limit),
            PeerMessage::Unreached(members) => parts.leadership.reach.record_report(cx, from, members),
            PeerMessage::HashPoll(poll) => self.handle_hash_poll(from, poll),
            PeerMessage::OlderCluster { node, is_final } => {
                parts.other_clusters.handle_older_cluster_verdict(cx, from, node, is_final)
            }
            PeerMessage::ClusterAge { time, .. } => parts.other_clusters.handle_cluster_age(cx, from, time),
            PeerMessage::EqualAges => parts.other_clusters.handle_equal_ages(cx, from),
        }
    }

    /// Handles the leader's response to a request for a read index, unless an earlier process of this node has sent the request.
    fn handle_read_index(&mut self, from: NodeId, call: CallId, read_index: Option<LogIndex>) {
        let is_own_call = call == self.cx.call_id(call.number);
        if is_own_call && self.cx.leader() == Some(from) {
            let round = call.number;
            self.end_read_round(round, read_index);
        }
    }

    /// Handles the response to this node's request to join. `NotTakenIn` means that the leader refuses to admit it.
    fn handle_notice(&mut self, from: NodeId, notice: Notice) {
        let Core { cx, parts, .. } = self;
        if matches!(notice, Notice::Refused(formation::Refusal::NotTakenIn { .. })) {
            parts.other_clusters.on_refused_by_leader(cx, from);
        }
        parts.join.handle_notice(cx, from, notice);
    }

    fn route_replica_message(&mut self, from: NodeId, message: ReplicaMessage) {
        if let Some(replicas) = &mut self.parts.replica_host.replicas {
            replicas.handle_replica_message(self.cx.now, from, message);
        }
    }

    fn handle_repair_message(&mut self, from: NodeId, message: RepairMessage) {
        if let Some(replicas) = &self.parts.replica_host.replicas {
            self.parts.repair.handle_message(&mut self.cx, replicas, from, message);
        }
    }

    /// Driver -> SWIM: passes on an input, unless a removed node has sent it.
    pub(super) fn handle_gossip(&mut self, input: swim::Input) {
        if let swim::Input::Datagram { from, .. }
        | swim::Input::Asked { from, .. }
        | swim::Input::Answered { from, .. } = input
            && Rank::of(&self.cx, Caller::Node(from)) == Rank::Removed
        {
            return self.cx.emit_event(Event::MessageDenied { from });
        }
        self.parts.gossip.handle_swim_input(&mut self.cx, input);
    }

    fn handle_raft_message(&mut self, from: NodeId, message: raft::Message) {
        if self.cx.raft.is_none() {
            // The message is early: this node is not a member yet. Formation must know that a peer treats it as a member.
            self.cx.stats.early += 1;
            if message.to == self.cx.config.id {
                self.cx.formation.note_member(self.cx.now, from);
            }
            return;
        }
        if self.cx.is_disk_stalled() {
            self.cx.stats.stalled += 1;
            return;
        }
        self.parts.member_tracker.record_message(&self.cx, from);
        self.parts.time_keeper.record_message(&self.cx, from);
        if matches!(message.body, raft::Body::HeartbeatResponse { .. }) {
            self.parts.leadership.reach.record_response(&self.cx, from);
        }
        let is_append = matches!(message.body, raft::Body::Append { .. });
        if is_append && (self.is_restoring_snapshot() || self.cx.lacks_state) {
            return;
        }
        // A node without its state must not take over the leadership.
        if message.body == raft::Body::TimeoutNow && self.cx.lacks_state {
            return;
        }
        self.cx.handle_raft(raft::Input::Message { from, message });
    }

    /// Driver or SWIM -> parts and raft: stops waiting for answers of an unreachable node.
    pub(super) fn handle_unreachable(&mut self, node: NodeId) {
        self.parts.for_each_part(|part| part.handle_unreachable(&mut self.cx, node));
        self.cx.handle_raft(raft::Input::Unreachable(node));
    }

    /// Disk -> gate -> Raft, formation, SWIM and peers: releases everything that waited for this write to become durable.
    pub(super) fn handle_written(&mut self, id: WriteId) {
        let released = self.cx.gate.confirm_written(id);
        self.parts.diagnosis.record_write(&self.cx);
        self.cx.gate.write_started_at = None;
        self.parts.gossip.on_batch_durable(&mut self.cx);
        if let Some(ready_number) = released.ready_number {
            self.cx.handle_raft(raft::Input::Persisted(ready_number));
        }
        self.handle_records_written(released.end_offsets);
        for outbound in released.outbound_messages {
            self.cx.emit_message(outbound);
        }
        if released.has_snapshot {
            self.parts
                .snapshots
                .handle_snapshot_durable(&self.cx, self.parts.replica_host.is_full_for_records());
        }
        if released.has_formation_state {
            self.cx.formation.handle(self.cx.now, formation::Input::Recorded);
            self.on_formation_state_durable();
        }
        if released.has_snapshot {
            // This follows `on_formation_state_durable`, which installs the first snapshot of a new cluster.
            self.parts.state_transfer.record_durable_snapshot(&self.cx);
        }
    }

    /// Gate -> replicas: reports that the partition logs are durable up to `end_offsets`.
    ///
    /// Records and Raft entries share the segments on the disk. A segment is kept as long as one of its Raft entries
    /// is needed, so the bytes of records count towards the next snapshot.
    fn handle_records_written(&mut self, end_offsets: Marks) {
        let Some(replicas) = &mut self.parts.replica_host.replicas else { return };
        let record_bytes = to_u64(end_offsets.bytes());
        replicas.written(end_offsets);
        if record_bytes > 0 {
            self.cx.bytes_since_snapshot = self.cx.bytes_since_snapshot.saturating_add(record_bytes);
            self.begin_snapshot_if_due();
        }
    }
}

#[cfg(test)]
mod tests;
