//! Requests of callers: checks permissions and limits, then accepts a request or rejects it at once.

pub(super) mod forward;
pub(super) mod metadata_watch;
mod queue;
pub(super) mod reads;
pub(super) mod replies;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use self::forward::Forwards;
use self::queue::Queue;
use self::reads::Reads;
use self::replies::Replies;
use bytes::Bytes;

use self::replies::Question;
use super::{Caller, Node, Output, Rejection, Reply, Request};
use crate::id::{LogIndex, NodeId, PeerName, RequestId, Term};
use crate::partition::metadata::{Command, FenceReason};
use crate::raft::Role;
use crate::session::{LEASES, Proposal};
use crate::state_machine::StateMachine;

/// Requests in progress.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Requests {
    pub(super) queued: Queue,
    /// Appended proposals by index, with the term in which they were appended.
    pub(super) appended: BTreeMap<LogIndex, (Term, RequestId)>,
    pub(super) reads: Reads,
    pub(super) replies: Replies,
    pub(super) forwards: Forwards,
}

impl Requests {
    pub(super) fn start() -> Requests {
        Requests {
            queued: Queue::default(),
            appended: BTreeMap::new(),
            reads: Reads::default(),
            replies: Replies::default(),
            forwards: Forwards::start(),
        }
    }
}

impl<S: StateMachine> Node<S> {
    pub(super) fn handle_request(&mut self, id: RequestId, from: Caller, request: Request) {
        if self.answers_about(id, from, &request) {
            return;
        }
        let reply = match request {
            Request::Propose(proposal) if self.is_result(id, from) => return self.plan_found(id, proposal),
            Request::QueryStale { query } if self.is_result(id, from) => {
                return self.metadata_written(id, query);
            }
            Request::Status if self.is_result(id, from) => return self.disk_has_room(),
            Request::Propose(proposal) if !may_propose(from, &proposal) => self.reject(Rejection::Forbidden),
            Request::Propose(proposal) => return self.handle_proposal(id, proposal),
            Request::Query { query } => return self.handle_query(id, Question::State(query)),
            Request::Metadata => return self.handle_query(id, Question::Metadata),
            Request::FollowMetadata { after } => return self.watch_metadata(id, after),
            Request::Explain { node } => return self.explain(id, node),
            Request::Ask { partition, epoch, ask } => return self.handle_ask(id, (partition, epoch), ask),
            Request::QueryStale { query } => return self.ask(id, Question::State(query)),
            Request::Members => match self.members() {
                Some(members) => Reply::Members(Box::new(members)),
                None => self.reject(Rejection::NotFormed),
            },
            Request::AddMember { .. } | Request::HandOver { .. } if from != Caller::Operator => {
                self.reject(Rejection::Forbidden)
            }
            Request::AddMember { node, address, votes } => return self.add_member(id, node, address, votes),
            Request::ChangeMembers(steps) => return self.change_members(id, from, steps),
            Request::HandOver { to } => return self.request_hand_over(id, to),
            Request::Status => return self.ask(id, Question::Status),
            Request::Entries { .. } | Request::Record if from == Caller::Client => {
                self.reject(Rejection::Forbidden)
            }
            Request::Record => self.reject(Rejection::NotRecorded("the node has no recorder".to_owned())),
            Request::Entries { from, limit } => return self.ask(id, Question::Entries { from, limit }),
        };
        self.outputs.push_back(Output::Reply { id, reply });
    }

    fn handle_proposal(&mut self, id: RequestId, proposal: Proposal) {
        let rejection = match self.admit(&proposal) {
            Ok(()) => return self.requests.queued.push(self.now, id, proposal),
            Err(rejection) => rejection,
        };
        let is_repeatable = !matches!(proposal, Proposal::Command(_));
        if let (Rejection::NotLeader { leader: Some(leader), .. }, true) = (&rejection, is_repeatable)
            && self.requests.forwards.waiting() < self.config.limits.proposals_max
            && !self.leaving.is_closed()
        {
            return self.forward(id, *leader, proposal);
        }
        let rejection = self.collect_registrations(rejection);
        self.refuse_request(id, rejection);
    }

    /// Checks that this node is the leader and may append a proposal.
    pub(super) fn admit(&self, proposal: &Proposal) -> Result<(), Rejection> {
        let limits = self.config.limits;
        let Some(standing) = self.standing() else { return Err(Rejection::NotFormed) };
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
            return Err(self.not_leader());
        }
        if self.leaving.is_closed() {
            return Err(Rejection::HandingOver);
        }
        if self.proposals_under_way() >= limits.proposals_max {
            return Err(Rejection::Busy);
        }
        if proposal.command().is_some() && !self.knows_version() {
            return Err(Rejection::Busy);
        }
        if self.snapshots.lacks_room() && proposal.command().is_some_and(|command| self.grows(command)) {
            return Err(Rejection::DiskFull);
        }
        self.check_gives_way()?;
        self.may_raise(proposal)
    }

    /// Asks the state machine whether a command makes it larger.
    fn grows(&self, command: &[u8]) -> bool {
        self.tap.asks();
        let grows = self.state_machine.grows(command);
        // A recording keeps answers as bytes, and of a disguised one only the length.
        self.tap.answer(&Bytes::from(vec![0; usize::from(grows)]));
        grows
    }

    /// Checks whether an empty command may renew its session. A follower leaves that to the leader.
    fn is_renewal(&self, proposal: &Proposal) -> bool {
        let has_leases = self.metadata().feature_level() >= LEASES || !self.leads();
        has_leases && matches!(proposal, Proposal::Once { .. })
    }

    pub(super) fn proposals_under_way(&self) -> usize {
        self.requests.queued.len() + self.requests.appended.len()
    }

    fn handle_query(&mut self, id: RequestId, query: Question) {
        match self.admit_question(&query) {
            Ok(()) => self.queue_read(id, query),
            Err(rejection) => self.refuse_request(id, rejection),
        }
    }

    pub(super) fn refuse_request(&mut self, id: RequestId, rejection: Rejection) {
        let reply = self.reject(rejection);
        self.outputs.push_back(Output::Reply { id, reply });
    }

    pub(super) fn reject(&mut self, rejection: Rejection) -> Reply {
        self.stats.rejected += 1;
        Reply::Rejected(rejection)
    }

    pub(super) fn unknown(&mut self) -> Reply {
        self.stats.unknown += 1;
        Reply::Unknown
    }

    /// Returns the rejection that names the leader, unless this node has lost it: then it has probably stopped, and callers
    /// would wait for it in vain.
    pub(super) fn not_leader(&self) -> Rejection {
        let leader = self.standing().and_then(|standing| standing.leader);
        let leader = leader.filter(|leader| !self.links.has_lost(*leader));
        let address = leader.and_then(|leader| self.address_of(leader));
        Rejection::NotLeader { leader, address }
    }

    pub(super) fn address_of(&self, wanted: NodeId) -> Option<PeerName> {
        if wanted == self.config.id {
            return Some(self.config.address.clone());
        }
        let listed = self.cluster_state.directory().find(wanted).map(|listing| listing.address.clone());
        listed.or_else(|| self.links.address_of(wanted).cloned())
    }
}

/// Checks that a caller may make a proposal.
///
/// Applications may change topics in the metadata, and operators also nodes and plans. Only nodes report their own
/// state, and only the controller makes its decisions. Applications may raise the feature level as far as they need it
/// for locks and watches, which succeeds only if all members support it.
pub(super) fn may_propose(from: Caller, proposal: &Proposal) -> bool {
    let Proposal::Metadata(command) = proposal else { return true };
    match **command {
        Command::CreateTopic { .. } | Command::DeleteTopic { .. } | Command::AddPartitions { .. } => true,
        Command::ConfigureTopic { recovery, .. } => recovery.is_none() || from == Caller::Operator,
        Command::FenceNode { reason, .. } => from == Caller::Operator && reason == FenceReason::Operator,
        Command::SetDraining { .. }
        | Command::SetShare { .. }
        | Command::DeregisterNode { .. }
        | Command::ElectLeader { .. }
        | Command::StartReassignment { .. }
        | Command::CancelReassignment { .. }
        | Command::SubmitPlan { .. }
        | Command::CancelPlan { .. } => from == Caller::Operator,
        Command::SetFeatureLevel { to, .. } => from == Caller::Operator || to <= LEASES,
        Command::RegisterNode(_)
        | Command::UnfenceNode { .. }
        | Command::BeginShutdown { .. }
        | Command::AlterPartition(_)
        | Command::AlterPartitions(_)
        | Command::FinishPlan { .. } => false,
    }
}
