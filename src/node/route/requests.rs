//! Checks the permissions and limits for a request, then passes it to the part of the node that serves it, or rejects it.
//!
//! A sender's [`Rank`] is its privilege level: removed node, client, member or operator.

use std::sync::Arc;

use bytes::Bytes;

use crate::application::access::Sender;
use crate::base::features::LEASES;
use crate::base::id::{LogIndex, NodeId, RequestId, Term};
use crate::base::primitives::to_u64;
use crate::cluster_state::session::Proposal;
use crate::node::backup::data::ExportRequest;
use crate::node::compat;
use crate::node::executor::ReadOnlyCall;
use crate::node::membership::changes::enrolling::answer_enrollment;
use crate::node::parts::node_core::Core;
use crate::node::protocol::Requester;
use crate::node::protocol::message::PeerMessage;
use crate::node::protocol::request::{NodeReply, NodeRequest, RemoteRequest, Submitted};
use crate::node::requests::authority::{Rank, check_sender};
use crate::node::requests::full_disk;
use crate::node::requests::proposals::has_nonempty_command;
use crate::node::requests::replies::{Query, ReadRequest};
use crate::node::upgrades::features::{awaits_virtual_node_count, check_feature_level_raise};
use crate::node::{CallId, Caller, Event, Rejection, Reply};
use crate::raft::{Role, SoftState};

impl Core<'_> {
    pub(in crate::node) fn handle_request(
        &mut self,
        id: RequestId,
        requester: Requester,
        request: RemoteRequest,
    ) {
        let sender = match requester {
            // The driver has announced the sender earlier, or it is anonymous.
            Requester::Role(role) => self.cx.access.sender_of(role),
            // Only the node itself may use a reserved request ID.
            Requester::Named(_) if compat::ids::is_reserved(id) => {
                return self.cx.reject_request(id, Rejection::Forbidden);
            }
            Requester::Named(sender) => sender,
        };
        let seen_callers = &mut self.cx.access.seen;
        seen_callers.record(&sender);
        match self.check_request(&sender, &request) {
            Ok(()) => self.serve_request(id, sender, request),
            Err(rejection) => self.cx.reject_request(id, rejection),
        }
    }

    fn check_request(&self, sender: &Sender, request: &RemoteRequest) -> Result<(), Rejection> {
        check_sender(&self.cx, sender, Rank::needed_for_request(request))?;
        if request.changes_cluster() {
            self.check_accepts_changes()?;
        }
        Ok(())
    }

    /// Serves a client's long poll for metadata changes after an index.
    ///
    /// A member that does not know its own metadata to be current rejects the request, or the client's copy would be stale, too.
    fn watch_metadata(&mut self, id: RequestId, after_index: LogIndex) {
        let Core { cx, parts, .. } = self;
        let is_member = cx.raft.is_some();
        let current_until = parts.readiness.state_current_until(cx);
        if is_member && current_until.is_none() {
            cx.reject_request(id, Rejection::Unconfirmed);
        } else if let Some(current_until) = current_until
            && after_index >= parts.metadata_watchers.last_change_index()
        {
            parts.metadata_watchers.watch(cx, id, after_index, current_until);
        } else {
            // There are changes to return at once, or the node is no member yet and the queue rejects the request.
            self.queue_local_read(id, ReadRequest::MetadataChanges { after: after_index });
        }
    }

    /// Serves a request whose sender has the rank for it.
    fn serve_request(&mut self, id: RequestId, sender: Arc<Sender>, request: RemoteRequest) {
        // `seen` is set only when a long poll runs again.
        let query_request = |sender, bytes| ReadRequest::State(Query { sender, bytes, seen: None });
        let Core { cx, parts, .. } = self;
        match request {
            RemoteRequest::Propose(proposal) => {
                self.handle_proposal(id, Submitted { sender: Some(sender), proposal })
            }
            RemoteRequest::Query(bytes) => self.queue_linearizable_read(id, query_request(sender, bytes)),
            RemoteRequest::QueryStale(bytes) => self.queue_local_read(id, query_request(sender, bytes)),
            // A new cluster has yet to set the size of its hash ring, so the client would use a wrong one.
            RemoteRequest::Metadata if awaits_virtual_node_count(cx) => {
                cx.reject_request(id, Rejection::Busy)
            }
            RemoteRequest::Metadata => self.queue_linearizable_read(id, ReadRequest::Metadata),
            RemoteRequest::FollowMetadata { after } => self.watch_metadata(id, after),
            RemoteRequest::Explain { node } => parts.controller_host.explain_node_state(cx, id, node),
            RemoteRequest::Partition { partition, epoch, request } => {
                parts.replica_host.handle_partition_request(cx, id, sender, partition, epoch, request)
            }
            RemoteRequest::Exchange(_direction, exchange) => {
                parts.replica_host.handle_exchange(cx, id, sender, exchange)
            }
            RemoteRequest::Members => match parts.member_tracker.members(cx) {
                Some(members) => cx.reply(id, Reply::Members(Box::new(members))),
                None => cx.reject_request(id, Rejection::NotFormed),
            },
            RemoteRequest::AddMember { node, address, votes: is_voter } => {
                parts.member_tracker.add_member(cx, &parts.proposals, id, node, address, is_voter)
            }
            RemoteRequest::ChangeMembers(steps) => {
                parts.member_tracker.change_members(cx, &parts.proposals, id, sender.principal.role(), steps)
            }
            RemoteRequest::TransferLeadership { to } => parts.member_tracker.request_hand_over(cx, id, to),
            RemoteRequest::Status => self.queue_local_read(id, ReadRequest::Status),
            // A driver that has a flight recorder answers this request itself.
            RemoteRequest::WriteFlightRecording => {
                cx.reject_request(id, Rejection::NotRecorded("the node has no recorder".to_owned()))
            }
            RemoteRequest::Entries { from, limit } => {
                self.queue_local_read(id, ReadRequest::Entries { from, limit })
            }
            RemoteRequest::Node(request) => self.serve_node_request(id, &sender, request),
            // The request comes from a later release.
            RemoteRequest::Unknown => cx.reply(id, cx.encode_node_reply(&NodeReply::Empty)),
            // No caller may send this input, which is, for example, the result of a job.
            RemoteRequest::Illegal => cx.reject_request(id, Rejection::Forbidden),
        }
    }

    /// Serves a request to the node itself instead of its state machine.
    fn serve_node_request(&mut self, id: RequestId, sender: &Arc<Sender>, request: NodeRequest) {
        let reply = match request {
            NodeRequest::Health => self.health_reply(),
            NodeRequest::Lineage => {
                self.cx.encode_node_reply(&NodeReply::Lineage(self.cx.cluster_state.lineage()))
            }
            NodeRequest::SetScrubRate(bytes_per_second) => {
                self.parts.repair.set_scrub_rate(self.cx.now, bytes_per_second);
                self.cx.encode_node_reply(&NodeReply::Empty)
            }
            NodeRequest::SetPriority(priority) => {
                self.parts.leadership.priority = priority;
                self.cx.encode_node_reply(&NodeReply::Empty)
            }
            // All requests below need a cluster.
            _ if self.cx.raft.is_none() => self.cx.rejection_reply(Rejection::NotFormed),
            NodeRequest::Snapshot => {
                self.force_snapshot_if_stale();
                self.health_reply()
            }
            NodeRequest::AwaitApplied(index) => return self.reply_when_applied(id, index),
            NodeRequest::Policy => return self.queue_linearizable_read(id, ReadRequest::Policy),
            NodeRequest::ChangePolicy(change) => return self.change_policy(id, sender, change),
            NodeRequest::EndSessions(termination) => return self.end_sessions(id, termination),
            NodeRequest::VirtualNodes => return self.queue_linearizable_read(id, ReadRequest::VirtualNodes),
            NodeRequest::ListMoves => self.parts.controller_host.list_moves(&mut self.cx),
            NodeRequest::SetReplicationFactor(change) => {
                return self.change_replication_factor(id, sender, change);
            }
            NodeRequest::Access(query) => return self.handle_access_query(id, sender, query),
            // A node whose state has diverged from the quorum's must not be the source of a backup.
            NodeRequest::Export(_, ExportRequest::Begin { .. })
                if self.parts.verdict.is_outvoted_and_replaceable(&self.cx) =>
            {
                self.cx.rejection_reply(Rejection::Unconfirmed)
            }
            NodeRequest::Export(export_id, request) => {
                return self.parts.exports.handle_request(&mut self.cx, id, export_id, request);
            }
            NodeRequest::Enroll(request) => {
                let active_members = self.parts.member_tracker.active_members(&self.cx);
                answer_enrollment(&mut self.cx, &active_members, request)
            }
        };
        self.cx.reply(id, reply);
    }

    fn health_reply(&self) -> Reply {
        self.cx.encode_node_reply(&NodeReply::Health(&self.machine_status(), &self.health()))
    }

    /// Queues a client's proposal, forwards it to the leader, or rejects it.
    fn handle_proposal(&mut self, id: RequestId, submitted: Submitted) {
        let rejection = match self.admit_proposal(&submitted.proposal) {
            Ok(()) => return self.queue_proposal(id, submitted),
            Err(rejection) => rejection,
        };
        // A command outside a session is not forwarded, because it could be applied twice.
        let is_idempotent = !matches!(submitted.proposal, Proposal::Command(_));
        if is_idempotent
            && let Rejection::NotLeader { leader: Some(leader), .. } = &rejection
            && self.parts.forwards.pending_count() < self.cx.config.limits.proposals_max
            && !self.parts.leaving.rejects_commands()
        {
            return self.parts.forwards.forward(&mut self.cx, id, *leader, submitted);
        }
        // If a member has not registered its feature level, the leader asks for it, and the rejection becomes `Busy`.
        let rejection = self.parts.registrations.collect_if_missing(&mut self.cx, rejection);
        self.cx.reject_request(id, rejection);
    }

    /// Handles a proposal that another node has forwarded to the leader of `term`.
    pub(super) fn handle_forward(&mut self, from: NodeId, call: CallId, term: Term, submitted: Submitted) {
        let is_leader_of_term =
            |soft_state: SoftState| soft_state.role == Role::Leader && soft_state.term == term;
        if !self.cx.soft_state().is_some_and(is_leader_of_term) {
            // The outcome is unknown: an earlier copy of this message may have been appended while this node led in `term`.
            let reply = Box::new(Reply::Unknown);
            return self.cx.send_to(from, PeerMessage::Forwarded { call, reply });
        }
        let is_duplicate = !self.parts.forwards.record_received_call(term, from, call);
        if is_duplicate {
            return;
        }
        let id = self.parts.proposals.register_forwarded(from, call);
        // Only a member may forward the proposals of its clients.
        let authorization = if Rank::of(&self.cx, Caller::Node(from)) < Rank::Member {
            self.cx.emit_event(Event::MessageDenied { from });
            Err(self.cx.not_leader_rejection())
        } else {
            // A member that names no sender has checked the caller's rank itself, so the caller passes as an operator.
            let sender = match &submitted.sender {
                Some(sender) => **sender,
                None => Caller::Operator.into(),
            };
            check_sender(&self.cx, &sender, Rank::needed_for_proposal(&submitted.proposal))
        };
        match authorization.and_then(|()| self.admit_proposal(&submitted.proposal)) {
            Ok(()) => self.queue_proposal(id, submitted),
            Err(rejection) => {
                let rejection = self.parts.registrations.collect_if_missing(&mut self.cx, rejection);
                let reply = self.cx.rejection_reply(rejection);
                self.parts.proposals.answer(&mut self.cx, id, reply);
            }
        }
    }

    /// Checks that this node is the leader and may append a proposal.
    fn admit_proposal(&mut self, proposal: &Proposal) -> Result<(), Rejection> {
        let limits = self.cx.config.limits;
        let Some(soft_state) = self.cx.soft_state() else { return Err(Rejection::NotFormed) };
        if proposal.command().is_some_and(Bytes::is_empty) && !self.is_session_renewal(proposal) {
            return Err(Rejection::Empty);
        }
        let length = proposal.length();
        if length > limits.command_bytes_max {
            return Err(Rejection::TooLarge {
                length: to_u64(length),
                limit: to_u64(limits.command_bytes_max),
            });
        }
        if soft_state.role != Role::Leader {
            return Err(self.cx.not_leader_rejection());
        }
        if self.parts.leaving.rejects_commands() {
            return Err(Rejection::HandingOver);
        }
        let pending_count = self.parts.proposals.in_flight_count() + self.pending_growth_check_count();
        let free_slot_count = limits.proposals_max.saturating_sub(pending_count);
        let has_slot = self.parts.proposals.fairness.admit(self.cx.now, free_slot_count, proposal);
        if !has_slot {
            return Err(Rejection::Busy);
        }
        // A new cluster first activates a version of the state machine.
        if proposal.command().is_some() && !self.parts.binary_versions.may_append_commands(&self.cx) {
            return Err(Rejection::Busy);
        }
        if has_nonempty_command(proposal) && !self.parts.proposals.throttle.can_hold_another() {
            return Err(Rejection::Busy);
        }
        self.check_accepts_changes()?;
        check_feature_level_raise(&self.cx, proposal)
    }

    /// Returns an upper bound on the number of proposals for which the state machine has yet to say whether they grow the state.
    fn pending_growth_check_count(&self) -> usize {
        if full_disk::rejects_growth(&self.cx, &self.parts.snapshots) {
            self.parts.executor.read_only_backlog().requests
        } else {
            0
        }
    }

    /// Queues an admitted proposal. On a full disk, the state machine is first asked whether the command grows the state.
    fn queue_proposal(&mut self, id: RequestId, submitted: Submitted) {
        if full_disk::rejects_growth(&self.cx, &self.parts.snapshots)
            && has_nonempty_command(&submitted.proposal)
        {
            self.call_read_only(id, ReadOnlyCall::Grows(submitted));
        } else {
            self.parts.proposals.push(&self.cx, id, submitted);
        }
    }

    /// Queues a proposal on a full disk, unless its command grows the state or is too long for the remaining space.
    ///
    /// The proposal is admitted once more, because the node may have lost its leadership while it waited for the state machine.
    pub(super) fn queue_unless_growing(&mut self, id: RequestId, submitted: Submitted) {
        let proposal = &submitted.proposal;
        let log_limit_bytes = self.parts.snapshots.command_bytes_max();
        let voters_limit_bytes = self.cx.command_bytes_max();
        let limit_bytes = [log_limit_bytes, voters_limit_bytes].into_iter().flatten().min();
        let is_too_long = limit_bytes.is_some_and(|limit_bytes| to_u64(proposal.length()) > limit_bytes);
        let grows_state =
            proposal.command().is_some_and(|command| self.state_machine_host.would_grow_state(command));
        let admission = self.admit_proposal(proposal);
        let rejection = if grows_state || is_too_long {
            // A *rival* is a voter that would lead better. This leader may soon resign in its favor, so the client should retry.
            let is_handing_over = self.parts.leadership.has_rival() || self.is_handing_over_with_full_store();
            if is_handing_over { Rejection::HandingOver } else { Rejection::DiskFull }
        } else if let Err(rejection) = admission {
            rejection
        } else {
            self.parts.snapshots.charge_command(self.cx.last_index().next(), proposal.length());
            return self.parts.proposals.push(&self.cx, id, submitted);
        };
        let reply = self.cx.rejection_reply(rejection);
        self.parts.proposals.answer(&mut self.cx, id, reply);
    }

    /// Returns whether a leader with a full store is transferring the leadership. Its successor may have free space.
    fn is_handing_over_with_full_store(&self) -> bool {
        self.parts.snapshots.is_store_full()
            && self.cx.raft.as_ref().is_some_and(|raft| raft.is_handing_over())
    }

    /// Returns whether an empty command is a keep-alive for its session. A follower leaves the check of the feature level to the
    /// leader.
    fn is_session_renewal(&self, proposal: &Proposal) -> bool {
        let may_have_leases = self.cx.metadata().feature_level() >= LEASES || !self.cx.is_leader();
        let is_in_session = matches!(proposal, Proposal::Once { .. });
        may_have_leases && is_in_session
    }
}
