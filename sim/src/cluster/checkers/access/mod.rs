//! (Ours, not from a paper) No request succeeds without permission.
//!
//! The simulator's workloads share one client name, the *programs*. That client has all the grants that it needs, unless an
//! operator *suspends* it by a revocation or a restriction. *Tenants* are the other named clients.
//!
//! - A command or a query needs its permissions under the policy at its index in the log.
//! - Any other request needs them under the policy at the commit index of its node: when it arrives, and again when records
//!   are returned.
//! - A node that has applied the removal of another node tells that node only the members and the *lineage*, which identifies
//!   the cluster across forced recoveries.
//!
//! An *exchange* is a request that bundles several partition requests (`Question`s), each with a *tag* that its response repeats.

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
use super::{Rule, Verdict, violated};
use crate::cluster::app::names::{ANY_TOPIC, PROGRAMS_CLIENT_NAME, grants_of_programs};
use crate::cluster::observe::questions::partition_requests_in;

/// Follows the policy in the committed log, and the requests of named clients and removed nodes.
#[derive(Default)]
pub struct AccessControl {
    /// The policy after each committed change.
    policy_history: SortedMap<LogIndex, PolicyVersion>,
    /// All policy changes that any node has received, in the order of arrival. Each may be in a log without being committed.
    requested_changes: Vec<Change>,
    /// Highest index that any node has committed.
    cluster_commit_index: LogIndex,
    /// Last index in the log of the survivor of the latest recovery. The survivor commits these entries again.
    recovered_log_end: LogIndex,
    /// The client that has opened each session. The ID of a session is the index of the entry that opened it.
    session_owners: SortedMap<LogIndex, Principal>,
    /// The tenant that has proposed the committed command at each index.
    tenant_proposers: SortedMap<LogIndex, Principal>,
    /// Requests that have succeeded, by their log index, until that index is known to be committed.
    unconfirmed_successes: SortedMap<LogIndex, Vec<TrackedRequest>>,
    /// What the running process of each node knows, and the requests that it has not answered.
    processes: SortedMap<u64, ProcessState>,
    /// Whether a committed entry was not seen, so that the policy is unknown.
    pub(super) has_missed_entry: bool,
}

#[derive(Clone, Default)]
struct PolicyVersion {
    model: PolicyModel,
    /// Index in `requested_changes` of the first change that may still take effect after this version.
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
    pending_requests: SortedMap<RequestId, TrackedRequest>,
    /// Why the node has to refuse each unanswered partition request. Its response may be in the reply to a later exchange.
    exchange_denials: SortedMap<ExchangeRequestId, String>,
}

impl ProcessState {
    /// Forgets the partition requests that the reply to an exchange answers. If the node has served any that it had to refuse,
    /// returns the denial reason of the first.
    fn take_exchange_denial(&mut self, request: &TrackedRequest, reply: &Reply) -> Option<String> {
        let exchange_session = request.exchange_session?;
        let mut first_denial = None;
        let exchange_reply = reply.exchanged()?;
        for (tag, result) in &exchange_reply.answers {
            let key = ExchangeRequestId { caller: request.sender.principal, exchange_session, tag: *tag };
            let denial_reason = self.exchange_denials.remove(&key);
            if first_denial.is_none() && was_permitted(result) {
                first_denial = denial_reason;
            }
        }
        first_denial
    }
}

/// Identifies one of the partition requests that a client sends together in an exchange.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct ExchangeRequestId {
    caller: Principal,
    exchange_session: u64,
    tag: u64,
}

/// A request, with what is needed to check its reply.
#[derive(Debug)]
struct TrackedRequest {
    sender: Sender,
    /// The permissions that it needs. An exchange needs one for each of its partition requests, in their order.
    permissions: Vec<Permission>,
    /// The client session in which it is proposed, if any.
    session: Option<LogIndex>,
    /// Whether it ends `session`. A restricted client cannot end a session that has no owner.
    ends_session: bool,
    /// ID of the series of exchanges to which it belongs, which is unrelated to `session`. `None` if it is no exchange.
    exchange_session: Option<u64>,
    /// Whether it is checked at an index of the log: it is a proposal, or a query of the state machine.
    is_checked_at_log_index: bool,
    is_proposal: bool,
    /// Why the node had to refuse it when it arrived.
    denial_reason: Option<String>,
    /// Index that the node had applied when the request arrived.
    applied_index: LogIndex,
}

impl AccessControl {
    /// Records that a process of `node` started.
    pub fn on_start(&mut self, node: u64) {
        self.processes.remove(&node);
    }

    /// Records the indexes of `node` at the end of a step.
    pub fn on_outputs_drained(&mut self, node: u64, commit_index: LogIndex, applied_index: LogIndex) {
        let process = self.processes.entry(node).or_default();
        process.commit_index = commit_index;
        process.applied_index = applied_index;
    }

    /// Handles a forced recovery: the cluster continues with the policy on the disk of the only survivor. Checks the commands in
    /// its log, which may differ from the committed one.
    pub fn on_recovery(&mut self, durable: &Durable) -> Verdict {
        let snapshot_index = durable.snapshot.as_ref().map(|snapshot| snapshot.at.index).unwrap_or_default();
        let mut model = self.policy_at(snapshot_index).model;
        let mut verdict = Ok(());
        for entry in &durable.entries {
            let Some(command) = entry.command() else { continue };
            if let Some(change) = Change::in_entry(command) {
                model.apply(&change);
            }
            if !self.has_missed_entry {
                verdict = verdict.and_then(|()| check_command(entry.at.index, command, &model));
            }
        }
        self.recovered_log_end = durable.entries.last().map_or(snapshot_index, |entry| entry.at.index);
        // The policy is appended to the history, which must stay: a later restore may use a backup from before this recovery.
        self.cluster_commit_index = self.cluster_commit_index.next();
        self.policy_history.insert(
            self.cluster_commit_index,
            PolicyVersion { model, first_undecided_change: self.requested_changes.len() },
        );
        self.session_owners = Default::default();
        self.unconfirmed_successes = Default::default();
        verdict
    }

    /// Returns the policy after the entry at an index. The initial policy allows everything.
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
        for change in &self.requested_changes[first_undecided_change..] {
            model.apply_permissively(change);
        }
        model.denial_reason(sender, permissions)
    }

    /// Returns whether a node that has applied an index can know a policy under which the programs lack a grant.
    fn may_know_of_suspension(&self, applied_index: LogIndex, programs_client: &Principal) -> bool {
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
        let Some(process) = self.processes.get(&node) else { return false };
        let Some(request) = process.pending_requests.get(id) else { return false };
        request.is_from_programs()
            && has_denial(reply)
            && self.may_know_of_suspension(request.applied_index, &request.sender.principal)
    }

    /// Returns whether the programs lose a session at a committed entry, because they are restricted and it has no owner.
    ///
    /// A session has no owner if it was opened before the cluster had access control.
    pub(super) fn refuses_ownerless_session(
        &self,
        index: LogIndex,
        content: Option<&Content>,
        feature_level: u16,
    ) -> bool {
        // From the feature level `ACCESS_CHANGES` on, such a session is no longer refused.
        if feature_level >= ACCESS_CHANGES {
            return false;
        }
        let Some(Content::Command(entry)) = content else { return false };
        let Some(caller) = caller_in(entry) else { return false };
        // Only a command within a session has a ticket, which names that session.
        let Some((Some(ticket), _command)) = command_in(entry) else { return false };
        caller.name() == Some(PROGRAMS_CLIENT_NAME)
            && !self.session_owners.contains_key(&ticket.session)
            && self.policy_at(index).model.is_restricted(&caller)
    }

    /// Records a request, and why the node has to refuse it, if it does.
    pub fn on_input(&mut self, node: u64, input: &Input) {
        let Input::Request { id, from, request } = input else { return };
        let process = self.processes.entry(node).or_default();
        if let Some(sender) = input.announced_sender() {
            process.announced_sender = Some(sender);
            return;
        }
        let sender = match process.announced_sender {
            Some(announced) if announced.principal.role() == *from => announced,
            Some(_) | None => Sender::from(*from),
        };
        let commit_index = process.commit_index;
        let is_already_tracked = process.pending_requests.contains_key(id);
        let is_sender_removed = if let Caller::Node(peer) = from {
            peer.value() != node && process.removed_nodes.contains(peer)
        } else {
            false
        };
        self.requested_changes.extend(Change::in_request(request));
        let should_track = sender.principal.name().is_some() || is_sender_removed;
        if is_already_tracked || !should_track {
            return;
        }
        let mut tracked = TrackedRequest::new(sender, request, process.applied_index);
        tracked.denial_reason = if is_sender_removed {
            if is_open_to_removed_nodes(request) {
                None
            } else {
                Some(format!("{} is removed", sender.principal))
            }
        } else if tracked.is_checked_at_log_index || tracked.exchange_session.is_some() {
            // Only revocations count here. The permissions are checked at the log index, or one by one below.
            let no_permissions = [];
            self.denial_reason(commit_index, &sender, &no_permissions)
        } else {
            self.denial_reason(commit_index, &sender, &tracked.permissions)
        };
        if let Some(exchange_session) = tracked.exchange_session {
            for ((tag, ..), permission) in
                partition_requests_in(request).into_iter().zip(&tracked.permissions)
            {
                let denial_reason = self.denial_reason(commit_index, &sender, &[*permission]);
                let exchange_denials = &mut self.processes.entry(node).or_default().exchange_denials;
                let key = ExchangeRequestId { caller: sender.principal, exchange_session, tag };
                match denial_reason {
                    Some(reason) => exchange_denials.insert(key, reason),
                    None => exchange_denials.remove(&key),
                };
            }
        }
        self.processes.entry(node).or_default().pending_requests.insert(*id, tracked);
    }

    /// Checks a reply against the permissions of its request.
    pub fn on_output(&mut self, node: u64, output: &Output) -> Verdict {
        let process = self.processes.entry(node).or_default();
        if let Output::Event(Event::Membership(members)) = output {
            // A removal counts only once the node is no longer a member.
            process.removed_nodes =
                members.removed().iter().copied().filter(|member| !members.contains(*member)).collect();
        }
        let Output::Reply { id, reply } = output else { return Ok(()) };
        let commit_index = process.commit_index;
        let Some(request) = process.pending_requests.remove(id) else { return Ok(()) };
        let exchange_denial = process.take_exchange_denial(&request, reply);
        let violation = |reason: String| {
            violated(Rule::Access, format!("node {node} answers {reply:?}, although {reason}"))
        };
        if self.denies_programs_wrongly(&request, reply) {
            return violation("the client has the permission".to_owned());
        }
        if self.has_missed_entry || !is_success(reply) {
            return Ok(());
        }
        if has_records(reply)
            && let Some(reason) = self.denial_reason(commit_index, &request.sender, &[READ_TOPIC])
        {
            return violation(reason);
        }
        if let Some(reason) = exchange_denial.or_else(|| request.denial_reason.clone()) {
            return violation(reason);
        }
        // A command (`Done`), a metadata command (`Ordered`) and a query (`Answer`) are also checked at their log index.
        let index = if let Reply::Done { at, .. } | Reply::Ordered { at, .. } = reply {
            at.index
        } else if request.is_checked_at_log_index
            && let Reply::Answer { applied: applied_index, .. } = reply
        {
            *applied_index
        } else {
            return Ok(());
        };
        self.unconfirmed_successes.entry(index).or_default().push(request);
        self.check_committed_successes()
    }

    /// Returns whether a reply denies a request of the programs, although they have the permission.
    fn denies_programs_wrongly(&self, request: &TrackedRequest, reply: &Reply) -> bool {
        let Reply::Rejected(Rejection::Denied(reason)) = reply else { return false };
        // The programs also send malformed requests, and requests that only a later release understands.
        let is_undecodable = reason.contains("cannot decode");
        let ends_ownerless_session = request.ends_session
            && request.session.is_some_and(|session| !self.session_owners.contains_key(&session));
        if !request.is_from_programs() || is_undecodable || ends_ownerless_session {
            return false;
        }
        !self.may_know_of_suspension(request.applied_index, &request.sender.principal)
    }

    /// Checks the next committed entry. `content` is `None` if the checkers have not seen the entry.
    pub fn on_commit(&mut self, index: LogIndex, content: Option<&Content>) -> Verdict {
        self.cluster_commit_index = self.cluster_commit_index.max(index);
        // The log begins after `BIRTH`, which has no entry.
        if content.is_none() && index > BIRTH.index {
            self.has_missed_entry = true;
        }
        if self.has_missed_entry {
            return Ok(());
        }
        let Some(Content::Command(entry)) = content else { return Ok(()) };
        let is_new_entry = index > self.recovered_log_end;
        if is_new_entry && let Some(change) = Change::in_entry(entry) {
            self.record_policy_change(index, &change);
        }
        let Some(caller) = caller_in(entry) else { return self.check_committed_successes() };
        match command_in(entry) {
            // An entry with a caller and without a command opens a session.
            None => {
                self.session_owners.insert(index, caller);
            }
            Some(_) if is_tenant(&caller) => {
                self.tenant_proposers.insert(index, caller);
                if is_new_entry {
                    check_command(index, entry, &self.policy_at(index).model)?;
                }
            }
            Some(_) => {}
        }
        self.check_committed_successes()
    }

    /// Adds the policy after a committed change to the history.
    fn record_policy_change(&mut self, index: LogIndex, change: &Change) {
        let mut version = self.policy_at(index);
        version.model.apply(change);
        // The changes before this one are decided. It stays undecided itself, because a retry may be committed again.
        let undecided_changes = &self.requested_changes[version.first_undecided_change..];
        if let Some(decided_count) = undecided_changes.iter().position(|requested| requested == change) {
            version.first_undecided_change += decided_count;
        }
        self.policy_history.insert(index, version);
    }

    /// Checks the successful requests whose indexes are now known to be committed.
    fn check_committed_successes(&mut self) -> Verdict {
        while let Some((index, requests)) =
            self.unconfirmed_successes.pop_first_if(|index, _| *index <= self.cluster_commit_index)
        {
            let model = self.policy_at(index).model;
            for TrackedRequest { sender, permissions, session, is_proposal, .. } in requests {
                let session_owner = session.and_then(|session| self.session_owners.get(&session));
                let proposer = if is_proposal { self.tenant_proposers.get(&index) } else { None };
                let ownership_error = match session_owner.or(proposer) {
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
                    return violated(Rule::Access, description);
                }
            }
        }
        Ok(())
    }
}

fn is_tenant(caller: &Principal) -> bool {
    caller.name().is_some_and(|name| name != PROGRAMS_CLIENT_NAME)
}

/// Checks that the policy at the index of an entry permits it, if it is the command of a tenant.
fn check_command(index: LogIndex, entry: &[u8], model: &PolicyModel) -> Verdict {
    let Some(tenant) = caller_in(entry).filter(is_tenant) else { return Ok(()) };
    let Some((_ticket, command)) = command_in(entry) else { return Ok(()) };
    let certificate = None;
    match model.denial_reason(&Sender::new(tenant, certificate), &permissions_for_command(command)) {
        Some(reason) => {
            violated(Rule::Access, format!("the command at index {index} is committed, although {reason}"))
        }
        None => Ok(()),
    }
}

const READ_TOPIC: Permission =
    Permission { access: Access::Read, resource: Resource::Topic, resource_name: ANY_TOPIC };
const WRITE_TOPIC: Permission =
    Permission { access: Access::Write, resource: Resource::Topic, resource_name: ANY_TOPIC };
const PRODUCE_TO_TOPIC: Permission =
    Permission { access: Access::Write, resource: Resource::Produce, resource_name: ANY_TOPIC };

impl TrackedRequest {
    fn new(sender: Sender, request: &Request, applied_index: LogIndex) -> TrackedRequest {
        let permissions = permissions_for_request(request);
        let is_proposal = matches!(request, Request::Propose(_));
        let is_query = matches!(request, Request::Query { .. } | Request::QueryStale { .. });
        let is_for_partitions = request.is_of_records();
        let reads_keys = is_query && !is_for_partitions && !permissions.is_empty();
        // `Once` is a proposal within a session, whose ticket has the session and a sequence number.
        let ticket =
            if let Request::Propose(Proposal::Once { ticket, .. }) = request { Some(ticket) } else { None };
        TrackedRequest {
            sender,
            permissions,
            session: ticket.map(|ticket| ticket.session),
            ends_session: ticket.is_some_and(|ticket| ticket.number == Ticket::END),
            exchange_session: request.exchange().map(|exchange| exchange.session),
            is_checked_at_log_index: is_proposal || reads_keys,
            is_proposal,
            denial_reason: None,
            applied_index,
        }
    }

    fn is_from_programs(&self) -> bool {
        self.sender.principal.name() == Some(PROGRAMS_CLIENT_NAME)
    }
}

fn permissions_for_request(request: &Request) -> Vec<Permission> {
    let is_for_partitions = request.is_of_records();
    if let Request::Propose(proposal) = request {
        if let Some(command) = proposal.command() {
            permissions_for_command(command)
        } else if let Proposal::Metadata(command) = proposal
            && let Command::ConfigureTopic { .. } = **command
        {
            vec![WRITE_TOPIC]
        } else {
            Vec::new()
        }
    } else if is_for_partitions {
        partition_requests_in(request)
            .iter()
            .map(|(.., question)| permission_for_partition_request(question))
            .collect()
    } else if let Request::Query { query } | Request::QueryStale { query } = request {
        permissions_for_query(query)
    } else {
        Vec::new()
    }
}

fn permission_for_partition_request(question: &Question) -> Permission {
    // `plain` returns the most similar request outside an exchange.
    let is_dry_run_of_produce = matches!(question, Question::Admits(..));
    if matches!(question, Question::Delete(_)) {
        WRITE_TOPIC
    } else if is_dry_run_of_produce || matches!(question.plain(), PartitionRequest::Produce(_)) {
        PRODUCE_TO_TOPIC
    } else {
        READ_TOPIC
    }
}

/// Returns whether a request asks for the members or the lineage, which even a removed node may do.
fn is_open_to_removed_nodes(request: &Request) -> bool {
    /// The encoded query for the lineage: the prefix of all queries that the node itself answers, and the tag of this one.
    const LINEAGE_QUERY: &[u8] = b"\x00\xf1node query\x9c\x41\xe7\x5a\x15";
    *request == Request::Members
        || matches!(request, Request::QueryStale { query } if query[..] == *LINEAGE_QUERY)
}

/// Returns the results in the reply to a single partition request (`Told`) or to an exchange, and `None` for any other reply.
fn partition_results(reply: &Reply) -> Option<Vec<Result<Answer, PartitionRequestError>>> {
    if let Reply::Told(result) = reply {
        return Some(vec![result.clone()]);
    }
    let exchange_reply = reply.exchanged()?;
    Some(exchange_reply.answers.into_iter().map(|(_tag, result)| result).collect())
}

/// Returns whether a request has passed the access checks.
fn is_success(reply: &Reply) -> bool {
    if let Some(results) = partition_results(reply) {
        return results.iter().any(was_permitted);
    }
    if let Reply::Ordered { answer, .. } = reply {
        // These refusals of a metadata command do not show that it was permitted.
        return !matches!(**answer, Err(Refusal::TopicUnknown(_) | Refusal::TooManyPartitions(_)));
    }
    !matches!(reply, Reply::Rejected(_) | Reply::Unknown | Reply::Expired)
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
