//! Checks permissions and limits, then passes a request to the part in which it waits, or rejects it at once.

use bytes::Bytes;

use crate::id::{NodeId, RequestId, Term};
use crate::node::executor::Inquiry;
use crate::node::extension::{self, NodeRequest};
use crate::node::features::may_raise;
use crate::node::requests::may_propose;
use crate::node::requests::origin::Origin;
use crate::node::requests::proposals::has_command;
use crate::node::requests::replies::Question;
use crate::node::{CallId, Caller, Message, Node, Rejection, Reply, Request};
use crate::raft::{Role, SoftState};
use crate::session::{LEASES, Proposal, SESSIONS_END};
use crate::state_machine::StateMachine;

impl<S: StateMachine> Node<S> {
    pub(in crate::node) fn handle_request(&mut self, id: RequestId, from: Caller, request: Request) {
        if Origin::Job.has_assigned(id) && from == Caller::Node(self.cx.config.id) {
            return self.handle_result(id, request);
        }
        // No certificate can be revoked, so that of a removed node keeps only the rights of a client.
        let from = if matches!(from, Caller::Node(node) if self.cx.was_removed(node)) {
            Caller::Client
        } else {
            from
        };
        if let Some((seen, query)) = extension::query_again_in(&request) {
            return self.queue_question(id, Question::State(query, Some(seen)));
        }
        if let Some(exchange) = request.exchange() {
            return self.state.replica_host.handle_exchange(&mut self.cx, id, exchange);
        }
        if let Some(request) = NodeRequest::of(&request) {
            return self.handle_node_request(id, from, request);
        }
        let Node { cx, state, .. } = self;
        match request {
            Request::Propose(proposal) if !may_propose(from, &proposal) => {
                cx.refuse_request(id, Rejection::Forbidden)
            }
            Request::Propose(proposal) => self.handle_proposal(id, proposal),
            Request::Query { query } => self.handle_query(id, Question::State(query, None)),
            Request::Metadata => self.handle_query(id, Question::Metadata),
            Request::FollowMetadata { after } if cx.raft.is_none() || after < state.watchers.last_news() => {
                self.queue_question(id, Question::News { after })
            }
            Request::FollowMetadata { after } => state.watchers.watch(cx, id, after),
            Request::Explain { node } => state.control.explain(cx, id, node),
            Request::Ask { partition, epoch, ask } => {
                state.replica_host.handle_ask(cx, id, (partition, epoch), ask)
            }
            Request::QueryStale { query } => self.queue_question(id, Question::State(query, None)),
            Request::Members => match state.tracker.members(cx) {
                Some(members) => cx.reply(id, Reply::Members(Box::new(members))),
                None => cx.refuse_request(id, Rejection::NotFormed),
            },
            Request::AddMember { .. } | Request::HandOver { .. } if from != Caller::Operator => {
                cx.refuse_request(id, Rejection::Forbidden)
            }
            Request::AddMember { node, address, votes } => {
                state.tracker.add_member(cx, &state.proposals, id, node, address, votes)
            }
            Request::ChangeMembers(steps) => {
                state.tracker.change_members(cx, &state.proposals, id, from, steps)
            }
            Request::HandOver { to } => state.tracker.request_hand_over(cx, id, to),
            Request::Status => self.queue_question(id, Question::Status),
            Request::Entries { .. } | Request::Record if from == Caller::Client => {
                cx.refuse_request(id, Rejection::Forbidden)
            }
            Request::Record => {
                cx.refuse_request(id, Rejection::NotRecorded("the node has no recorder".to_owned()))
            }
            Request::Entries { from, limit } => self.queue_question(id, Question::Entries { from, limit }),
        }
    }

    fn handle_proposal(&mut self, id: RequestId, proposal: Proposal) {
        let rejection = match self.admit(&proposal) {
            Ok(()) => return self.accept(id, proposal),
            Err(rejection) => rejection,
        };
        let is_repeatable = !matches!(proposal, Proposal::Command(_));
        if let (Rejection::NotLeader { leader: Some(leader), .. }, true) = (&rejection, is_repeatable)
            && self.state.forwards.waiting() < self.cx.config.limits.proposals_max
            && !self.state.leaving.is_closed()
        {
            return self.state.forwards.forward(&mut self.cx, id, *leader, proposal);
        }
        let rejection = self.state.registrations.collect_registrations(&mut self.cx, rejection);
        self.cx.refuse_request(id, rejection);
    }

    /// Handles a proposal that another node has forwarded to the leader of `term`.
    pub(super) fn forwarded_to_us(&mut self, from: NodeId, call: CallId, term: Term, proposal: Proposal) {
        let leads = |standing: SoftState| standing.role == Role::Leader && standing.term == term;
        if !self.cx.standing().is_some_and(leads) {
            let reply = Box::new(Reply::Unknown);
            return self.cx.send_to(from, Message::Forwarded { call, reply });
        }
        if !self.state.forwards.is_new(term, from, call) {
            return;
        }
        let id = self.state.proposals.assign_id(from, call);
        // A correct node never forwards a proposal that operators may not make.
        let caller = if self.cx.was_removed(from) { Caller::Client } else { Caller::Operator };
        let allowed = may_propose(caller, &proposal).then_some(()).ok_or(Rejection::Forbidden);
        match allowed.and_then(|()| self.admit(&proposal)) {
            Ok(()) => self.accept(id, proposal),
            Err(rejection) => {
                let rejection = self.state.registrations.collect_registrations(&mut self.cx, rejection);
                let reply = self.cx.reject(rejection);
                self.state.proposals.answer(&mut self.cx, id, reply);
            }
        }
    }

    /// Checks that this node is the leader and may append a proposal.
    fn admit(&self, proposal: &Proposal) -> Result<(), Rejection> {
        let limits = self.cx.config.limits;
        let Some(standing) = self.cx.standing() else { return Err(Rejection::NotFormed) };
        if proposal.command().is_some_and(Bytes::is_empty) && !self.is_renewal(proposal) {
            return Err(Rejection::Empty);
        }
        let length = proposal.length();
        if length > limits.command_bytes_max {
            let in_bytes = |length| u64::try_from(length).unwrap_or(u64::MAX);
            return Err(Rejection::TooLarge {
                length: in_bytes(length),
                limit: in_bytes(limits.command_bytes_max),
            });
        }
        if standing.role != Role::Leader {
            return Err(self.cx.not_leader());
        }
        if self.state.leaving.is_closed() {
            return Err(Rejection::HandingOver);
        }
        if self.state.proposals.under_way() + self.inquiries_on_full_disk() >= limits.proposals_max {
            return Err(Rejection::Busy);
        }
        if proposal.command().is_some() && !self.state.programs.knows_version(&self.cx) {
            return Err(Rejection::Busy);
        }
        if has_command(proposal) && !self.state.proposals.throttle.has_room() {
            return Err(Rejection::Busy);
        }
        self.state.other_clusters.check_gives_way(&self.cx)?;
        may_raise(&self.cx, proposal)
    }

    /// Returns an upper bound on the number of proposals that wait to be checked by the state machine.
    fn inquiries_on_full_disk(&self) -> usize {
        if self.state.snapshots.lacks_room() { self.state.executor.waiting().0 } else { 0 }
    }

    /// Queues an admitted proposal. On a full disk, the state machine is first asked whether its command makes it larger.
    fn accept(&mut self, id: RequestId, proposal: Proposal) {
        if self.state.snapshots.lacks_room() && has_command(&proposal) {
            self.inquire(id, Inquiry::Grows(proposal));
        } else {
            self.state.proposals.push(&self.cx, id, proposal);
        }
    }

    /// Continues with the answer of the state machine. The node may have lost its leadership meanwhile.
    pub(super) fn admit_unless_growing(&mut self, id: RequestId, proposal: Proposal) {
        let rejection =
            match (proposal.command().is_some_and(|command| self.host.grows(command)), self.admit(&proposal))
            {
                (false, Ok(())) => return self.state.proposals.push(&self.cx, id, proposal),
                (false, Err(rejection)) => rejection,
                // Followers and clients of a release before that level cannot decode the variant.
                (true, _) if self.cx.metadata().feature_level() < SESSIONS_END => {
                    extension::rejection::disk_full()
                }
                (true, _) => Rejection::DiskFull,
            };
        let reply = self.cx.reject(rejection);
        self.state.proposals.answer(&mut self.cx, id, reply);
    }

    /// Checks whether an empty command may renew its session. A follower leaves that to the leader.
    fn is_renewal(&self, proposal: &Proposal) -> bool {
        let has_leases = self.cx.metadata().feature_level() >= LEASES || !self.cx.leads();
        has_leases && matches!(proposal, Proposal::Once { .. })
    }
}
