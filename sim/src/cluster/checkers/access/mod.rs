//! (Ours) No request succeeds without permission.
//!
//! The *programs* are the client of the simulator's workloads, which has all the grants that it needs unless an operator
//! *suspends* it by a revocation or a restriction. *Tenants* are the other named clients.
//!
//! A command or a query needs its permission at its position in the log. Any other request needs it under every change that its
//! node knows to be committed, with no delay: when it arrives, and again when records are returned. A node that has applied a
//! removal tells the removed node only the members and the lineage.

mod model;

use std::collections::BTreeSet;

use rivven_cluster::access::{ACCESS_CHANGES, Access, Change, Principal, Resource, Sender};
use rivven_cluster::id::{LogIndex, NodeId, RequestId};
use rivven_cluster::node::{Caller, Durable, Event, Input, Output, Rejection, Reply, Request};
use rivven_cluster::partition::metadata::{Command, Refusal};
use rivven_cluster::partition::replicas::exchange::Question;
use rivven_cluster::partition::replicas::io::{Answer, PartitionRequest, PartitionRequestError};
use rivven_cluster::raft::{BIRTH, Content};
use rivven_cluster::session::{Proposal, Ticket, caller_in, command_in};
use rivven_cluster::sorted_map::SortedMap;

use self::model::{Permission, PolicyModel, permissions_for_command, permissions_for_query};
use super::{Rule, Verdict, broken};
use crate::cluster::app::names::{ANY_TOPIC, PROGRAMS_CLIENT_NAME, grants_of_programs};
use crate::cluster::observe::questions::questions;

/// Follows the policy in the committed log, and the requests of callers with a name.
#[derive(Default)]
pub struct AccessControl {
    /// The policy after each committed change.
    policy_history: SortedMap<LogIndex, PolicyVersion>,
    /// All changes that have reached a node, in that order. One of them may be in a log without being committed.
    requested_changes: Vec<Change>,
    /// Last committed index.
    cluster_commit_index: LogIndex,
    /// Callers of the committed entries that have opened sessions.
    session_owners: SortedMap<LogIndex, Principal>,
    /// Callers of the other committed entries of tenants.
    tenant_callers: SortedMap<LogIndex, Principal>,
    /// Successes at indexes that are not known to be committed yet.
    unconfirmed_successes: SortedMap<LogIndex, Vec<PendingRequest>>,
    /// What the running process of each node knows, and the requests that it has not answered.
    nodes: SortedMap<u64, ProcessState>,
    /// Whether a committed entry was not seen, so that the policy is unknown.
    pub(super) has_missed_entry: bool,
}

#[derive(Clone, Default)]
struct PolicyVersion {
    model: PolicyModel,
    /// Position in `requested_changes` of the first change that may still take effect after this version.
    first_undecided_change: usize,
}

#[derive(Default)]
struct ProcessState {
    /// The sender that the driver has announced for the next requests.
    announced_sender: Option<Sender>,
    /// Commit index at the end of its last step.
    commit_index: LogIndex,
    /// Applied index at the end of its last step.
    applied_index: LogIndex,
    /// The nodes whose removal this node has applied.
    removed_nodes: BTreeSet<NodeId>,
    /// Unanswered requests of named clients and of removed nodes.
    pending_requests: SortedMap<RequestId, PendingRequest>,
    /// Why the node had to refuse each open request of an exchange. A later exchange may bring its response.
    exchange_denials: SortedMap<ExchangeRequestId, String>,
}

/// Identifies one of the partition requests that a client sends together in an exchange.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct ExchangeRequestId {
    caller: Principal,
    exchange_session: u64,
    tag: u64,
}

#[derive(Debug)]
struct PendingRequest {
    sender: Sender,
    /// The permissions that it needs. An exchange needs one for each of its partition requests, in their order.
    permissions: Vec<Permission>,
    /// The session in which it is proposed, if any.
    session: Option<LogIndex>,
    /// Whether it ends that session. A restricted client cannot end one without an owner.
    ends_session: bool,
    /// The session of the exchange; `None` if the request is no exchange.
    exchange_session: Option<u64>,
    /// Whether it is checked at an index of the log: it is a proposal, or a query of the state machine.
    is_checked_at_index: bool,
    is_proposal: bool,
    /// Why the node had to refuse it when it arrived.
    denial_reason: Option<String>,
    /// Index that the node had applied when the request arrived.
    applied_index: LogIndex,
}

impl AccessControl {
    pub fn on_start(&mut self, node: u64) {
        self.nodes.remove(&node);
    }

    pub fn on_drained(&mut self, node: u64, commit_index: LogIndex, applied_index: LogIndex) {
        let process = self.nodes.entry(node).or_default();
        process.commit_index = commit_index;
        process.applied_index = applied_index;
    }

    /// Continues with the policy in the log of the only survivor.
    pub fn on_recovery(&mut self, durable: &Durable) {
        let snapshot_index = durable.snapshot.as_ref().map(|snapshot| snapshot.at.index).unwrap_or_default();
        let mut model = self.policy_at(snapshot_index).model;
        for change in durable.entries.iter().filter_map(|entry| Change::in_entry(entry.command()?)) {
            model.apply(&change);
        }
        // A backup may be from before an earlier recovery, so the history stays.
        self.cluster_commit_index = self.cluster_commit_index.next();
        self.policy_history.insert(
            self.cluster_commit_index,
            PolicyVersion { model, first_undecided_change: self.requested_changes.len() },
        );
        self.session_owners = Default::default();
        self.unconfirmed_successes = Default::default();
    }

    fn policy_at(&self, index: LogIndex) -> PolicyVersion {
        self.policy_history
            .range(..=index)
            .next_back()
            .map(|(_, version)| version.clone())
            .unwrap_or_default()
    }

    /// Returns why a node that knows this commit index has to refuse a request. Changes that are requested but not committed
    /// count in favor of the sender.
    fn denial_reason(
        &self,
        commit_index: LogIndex,
        sender: &Sender,
        permissions: &[Permission],
    ) -> Option<String> {
        let PolicyVersion { mut model, first_undecided_change } =
            self.policy_at(commit_index.min(self.cluster_commit_index));
        for change in self.requested_changes[first_undecided_change..].iter() {
            model.apply_permissively(change);
        }
        model.denial_reason(sender, permissions)
    }

    /// Returns whether a node that has applied an index can know a policy under which the programs lack a grant.
    fn may_be_suspended(&self, applied_index: LogIndex, programs_client: &Principal) -> bool {
        let PolicyVersion { mut model, first_undecided_change } =
            self.policy_at(applied_index.min(self.cluster_commit_index));
        let required_grants = grants_of_programs();
        if model.denies_any_of(programs_client, &required_grants) {
            return true;
        }
        for change in &self.requested_changes[first_undecided_change..] {
            model.apply(change);
            if model.denies_any_of(programs_client, &required_grants) {
                return true;
            }
        }
        false
    }

    /// Returns whether an output denies records to the programs, and a suspension in the node's log can explain it.
    ///
    /// Call it before [`Self::on_output`], which forgets the request.
    pub(super) fn denies_records_by_suspension(&self, node: u64, output: &Output) -> bool {
        let Output::Reply { id, reply } = output else { return false };
        let Some(pending) = self.nodes.get(&node).and_then(|process| process.pending_requests.get(id)) else {
            return false;
        };
        pending.sender.principal.name() == Some(PROGRAMS_CLIENT_NAME)
            && has_denial(reply)
            && self.may_be_suspended(pending.applied_index, &pending.sender.principal)
    }

    /// Returns whether the programs lose a session at a committed entry, because they are restricted and it has no owner.
    pub(super) fn refuses_ownerless_session(
        &self,
        index: LogIndex,
        content: Option<&Content>,
        feature_level: u16,
    ) -> bool {
        if feature_level >= ACCESS_CHANGES {
            return false;
        }
        let Some(Content::Command(entry)) = content else { return false };
        let Some(caller) = caller_in(entry) else { return false };
        let Some((Some(ticket), _)) = command_in(entry) else { return false };
        caller.name() == Some(PROGRAMS_CLIENT_NAME)
            && !self.session_owners.contains_key(&ticket.session)
            && self.policy_at(index).model.restricts(&caller)
    }

    /// Records a request, and why the node has to refuse it, if it does.
    pub fn on_input(&mut self, node: u64, input: &Input) {
        let Input::Request { id, from, request } = input else { return };
        let process = self.nodes.entry(node).or_default();
        if let Some(sender) = input.announced_sender() {
            process.announced_sender = Some(sender);
            return;
        }
        let sender = match process.announced_sender {
            Some(announced) if announced.principal.role() == *from => announced,
            Some(_) | None => Sender::from(*from),
        };
        let commit_index = process.commit_index;
        let is_repeated = process.pending_requests.contains_key(id);
        let is_sender_removed = matches!(from, Caller::Node(other) if other.value() != node && process.removed_nodes.contains(other));
        self.requested_changes.extend(Change::in_request(request));
        let is_checked = sender.principal.name().is_some() || is_sender_removed;
        if is_repeated || !is_checked {
            return;
        }
        let mut pending =
            PendingRequest { applied_index: process.applied_index, ..PendingRequest::of(sender, request) };
        // The needs of a request with a log index are checked at that index, and those of an exchange one by one below.
        let are_permissions_checked_later = pending.is_checked_at_index || pending.exchange_session.is_some();
        let permissions: &[Permission] =
            if are_permissions_checked_later { &[] } else { &pending.permissions };
        pending.denial_reason = if !is_sender_removed {
            self.denial_reason(commit_index, &sender, permissions)
        } else if is_open_to_removed_nodes(request) {
            None
        } else {
            Some(format!("{} is removed", sender.principal))
        };
        if let Some(exchange_session) = pending.exchange_session {
            for ((tag, ..), permission) in questions(request).into_iter().zip(&pending.permissions) {
                let denial_reason =
                    self.denial_reason(commit_index, &sender, core::slice::from_ref(permission));
                let exchange_denials = &mut self.nodes.entry(node).or_default().exchange_denials;
                let key = ExchangeRequestId { caller: sender.principal, exchange_session, tag };
                match denial_reason {
                    Some(reason) => exchange_denials.insert(key, reason),
                    None => exchange_denials.remove(&key),
                };
            }
        }
        self.nodes.entry(node).or_default().pending_requests.insert(*id, pending);
    }

    /// Checks a reply against the permissions of its request.
    pub fn on_output(&mut self, node: u64, output: &Output) -> Verdict {
        let process = self.nodes.entry(node).or_default();
        if let Output::Event(Event::Membership(members)) = output {
            process.removed_nodes =
                members.removed().iter().copied().filter(|member| !members.contains(*member)).collect();
        }
        let Output::Reply { id, reply } = output else { return Ok(()) };
        let commit_index = process.commit_index;
        let Some(pending) = process.pending_requests.remove(id) else { return Ok(()) };
        // Why the node had to refuse the first partition request of the exchange that it has wrongly served.
        let mut exchange_denial = None;
        if let Some(exchange_session) = pending.exchange_session
            && let Some(exchanged) = reply.exchanged()
        {
            for (tag, result) in &exchanged.answers {
                let key = ExchangeRequestId { caller: pending.sender.principal, exchange_session, tag: *tag };
                let denial_reason = process.exchange_denials.remove(&key);
                if exchange_denial.is_none() && was_permitted(result) {
                    exchange_denial = denial_reason;
                }
            }
        }
        let violation = |reason: String| {
            broken(Rule::Access, format!("node {node} answers {reply:?}, although {reason}"))
        };
        // The programs also send what is malformed, and what only a later release understands.
        let is_denied =
            matches!(reply, Reply::Rejected(Rejection::Denied(reason)) if !reason.contains("cannot decode"));
        let are_programs_denied = is_denied && pending.sender.principal.name() == Some(PROGRAMS_CLIENT_NAME);
        let ends_ownerless_session =
            pending.ends_session && pending.session.is_some_and(|id| !self.session_owners.contains_key(&id));
        if are_programs_denied
            && !ends_ownerless_session
            && !self.may_be_suspended(pending.applied_index, &pending.sender.principal)
        {
            return violation("the client has the permission".to_owned());
        }
        if self.has_missed_entry || !is_success(reply) {
            return Ok(());
        }
        if has_records(reply)
            && let Some(reason) = self.denial_reason(commit_index, &pending.sender, &[READ_TOPIC])
        {
            return violation(reason);
        }
        if let Some(reason) = exchange_denial.or_else(|| pending.denial_reason.clone()) {
            return violation(reason);
        }
        let index = if let Reply::Done { at, .. } | Reply::Ordered { at, .. } = reply {
            at.index
        } else if pending.is_checked_at_index
            && let Reply::Answer { applied: applied_index, .. } = reply
        {
            *applied_index
        } else {
            return Ok(());
        };
        self.unconfirmed_successes.entry(index).or_default().push(pending);
        self.check_committed_successes()
    }

    /// Checks the next committed entry.
    pub fn on_commit(&mut self, index: LogIndex, content: Option<&Content>) -> Verdict {
        self.cluster_commit_index = self.cluster_commit_index.max(index);
        if content.is_none() && index > BIRTH.index {
            self.has_missed_entry = true;
        }
        if self.has_missed_entry {
            return Ok(());
        }
        let Some(Content::Command(entry)) = content else { return Ok(()) };
        if let Some(change) = Change::in_entry(entry) {
            let PolicyVersion { mut model, first_undecided_change } = self.policy_at(index);
            let position = self.requested_changes[first_undecided_change..]
                .iter()
                .position(|requested| *requested == change);
            model.apply(&change);
            // The change itself stays open, because a later copy of the same request may still be committed.
            self.policy_history.insert(
                index,
                PolicyVersion {
                    model,
                    first_undecided_change: first_undecided_change + position.unwrap_or_default(),
                },
            );
        }
        match (caller_in(entry), command_in(entry)) {
            // An entry with a caller and without a command opens a session.
            (Some(caller), None) => _ = self.session_owners.insert(index, caller),
            (Some(caller), Some((_, command)))
                if caller.name().is_some_and(|name| name != PROGRAMS_CLIENT_NAME) =>
            {
                self.tenant_callers.insert(index, caller);
                if let Some(reason) = self
                    .policy_at(index)
                    .model
                    .denial_reason(&Sender::new(caller, None), &permissions_for_command(command))
                {
                    return broken(
                        Rule::Access,
                        format!("the command at index {index} is committed, although {reason}"),
                    );
                }
            }
            (Some(_) | None, _) => {}
        }
        self.check_committed_successes()
    }

    /// Checks the successful requests whose indexes are now known to be committed.
    fn check_committed_successes(&mut self) -> Verdict {
        while let Some((index, requests)) =
            self.unconfirmed_successes.pop_first_if(|index, _| *index <= self.cluster_commit_index)
        {
            let model = self.policy_at(index).model;
            for PendingRequest { sender, permissions, session, is_proposal, .. } in requests {
                let owner = session.and_then(|session| self.session_owners.get(&session));
                let caller = if is_proposal { self.tenant_callers.get(&index) } else { None };
                let ownership_error = match owner.or(caller) {
                    Some(principal) if *principal != sender.principal => {
                        Some(format!("the entry or its session belongs to {principal}"))
                    }
                    Some(_) | None => None,
                };
                if let Some(reason) = model.denial_reason(&sender, &permissions).or(ownership_error) {
                    let description = format!(
                        "a request of {} succeeds at index {index}, although {reason}",
                        sender.principal
                    );
                    return broken(Rule::Access, description);
                }
            }
        }
        Ok(())
    }
}

// Tenants have their grants for all topics or for none, so `ANY_TOPIC` stands for every topic.
const READ_TOPIC: Permission = (Access::Read, Resource::Topic, ANY_TOPIC);
const WRITE_TOPIC: Permission = (Access::Write, Resource::Topic, ANY_TOPIC);
const PRODUCE_TO_TOPIC: Permission = (Access::Write, Resource::Produce, ANY_TOPIC);

impl PendingRequest {
    fn of(sender: Sender, request: &Request) -> PendingRequest {
        let permission_for = |question: &Question| {
            if matches!(question, Question::Delete(_)) {
                WRITE_TOPIC
            } else if matches!(question, Question::Admits(..))
                || matches!(question.plain(), PartitionRequest::Produce(_))
            {
                PRODUCE_TO_TOPIC
            } else {
                READ_TOPIC
            }
        };
        let mut session = None;
        let is_proposal = matches!(request, Request::Propose(_));
        let (permissions, is_checked_at_index) = if let Request::Propose(proposal) = request {
            if let Proposal::Once { ticket, .. } = proposal {
                session = Some(ticket.session);
            }
            let configures_topic = matches!(proposal, Proposal::Metadata(command) if matches!(**command, Command::ConfigureTopic { .. }));
            let permissions = match proposal.command() {
                Some(command) => permissions_for_command(command),
                None if configures_topic => vec![WRITE_TOPIC],
                None => Vec::new(),
            };
            (permissions, true)
        } else if request.is_of_records() {
            (questions(request).iter().map(|(.., question)| permission_for(question)).collect(), false)
        } else if let Request::Query { query } | Request::QueryStale { query } = request {
            let permissions = permissions_for_query(query);
            let reads_state = !permissions.is_empty();
            (permissions, reads_state)
        } else {
            (Vec::new(), false)
        };
        PendingRequest {
            sender,
            permissions,
            session,
            ends_session: matches!(request, Request::Propose(Proposal::Once { ticket, .. }) if ticket.number == Ticket::END),
            exchange_session: request.exchange().map(|exchange| exchange.session),
            is_checked_at_index,
            is_proposal,
            denial_reason: None,
            applied_index: LogIndex::default(),
        }
    }
}

/// Returns whether a request asks for the members or the lineage, which even a removed node may do.
fn is_open_to_removed_nodes(request: &Request) -> bool {
    /// The node query for the lineage: the prefix of all node queries, and the tag of this one.
    const LINEAGE: &[u8] = b"\x00\xf1node query\x9c\x41\xe7\x5a\x15";
    *request == Request::Members || matches!(request, Request::QueryStale { query } if query[..] == *LINEAGE)
}

/// Returns the results of the questions that a reply answers.
fn partition_results(reply: &Reply) -> Option<Vec<Result<Answer, PartitionRequestError>>> {
    if let Reply::Told(result) = reply {
        return Some(vec![result.clone()]);
    }
    Some(reply.exchanged()?.answers.into_iter().map(|(_, result)| result).collect())
}

/// Returns whether a request has passed the access checks.
fn is_success(reply: &Reply) -> bool {
    match (partition_results(reply), reply) {
        (Some(results), _) => results.iter().any(was_permitted),
        (None, Reply::Ordered { answer, .. }) => {
            !matches!(**answer, Err(Refusal::TopicUnknown(_) | Refusal::TooManyPartitions(_)))
        }
        (None, _) => !matches!(reply, Reply::Rejected(_) | Reply::Unknown | Reply::Expired),
    }
}

/// Returns whether a partition request has passed the access checks. Tenants write only invalid batches, so that they change no
/// topic: `Malformed` therefore counts as permitted.
fn was_permitted(result: &Result<Answer, PartitionRequestError>) -> bool {
    matches!(result, Ok(_) | Err(PartitionRequestError::Malformed(_)))
}

fn has_denial(reply: &Reply) -> bool {
    let Some(results) = partition_results(reply) else { return false };
    results.iter().any(|result| matches!(result, Err(PartitionRequestError::Denied(_))))
}

fn has_records(reply: &Reply) -> bool {
    let Some(results) = partition_results(reply) else { return false };
    results.iter().any(|result| matches!(result, Ok(Answer::Consumed { batches, .. }) if !batches.is_empty()))
}
