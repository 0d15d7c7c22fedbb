//! Checks proposals, queries and requests for records against the access policy. See [`access`](crate::access).
//!
//! `cx.access.policy` is the *logged* policy, which includes the changes that are not applied yet. `cx.cluster_state` has the
//! *applied* policy. A *restricted* caller may do only what its grants allow.

use core::hash::Hasher as _;

use siphasher::sip::SipHasher13;

use super::authority::{Rank, check_sender};
use crate::application::access::{Access, Denial, Grant, Permissions, Policy, Resource, Sender};
use crate::base::codec;
use crate::base::id::{PartitionId, TopicId};
use crate::cluster_state::session::{CallerInfo, Proposal, Ticket};
use crate::node::context::Context;
use crate::node::protocol::request::Submitted;
use crate::node::{Caller, Rejection, Reply};
use crate::partition::metadata::{Command, Refusal};
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::{PartitionRequest, PartitionRequestError};

/// Asks the authorizer of the state machine about a command or a query.
pub(in crate::node) type Authorize<'a> = &'a mut dyn FnMut(&Permissions<'_>, &[u8]) -> Result<(), Denial>;

impl Submitted {
    /// Checks that the proposal may be the next entry of the log.
    ///
    /// Returns the caller to record in the entry: `None` without access control, and for a metadata command. The error is the reply
    /// that refuses the proposal.
    pub(in crate::node) fn check_before_append(
        &self,
        cx: &mut Context,
        authorize: Authorize<'_>,
    ) -> Result<Option<CallerInfo>, Reply> {
        let caller_info =
            self.check_access(cx, authorize).map_err(|rejection| cx.rejection_reply(rejection))?;
        let Proposal::Metadata(command) = &self.proposal else { return Ok(caller_info) };
        // The name of an unknown topic could not be authorized, and an unapplied entry may be about to create that topic.
        let is_restricted = caller_info.is_some_and(|caller| caller.is_restricted);
        let validation = match target_topic(command) {
            Some(topic) if is_restricted && cx.metadata().topic(topic).is_none() => {
                Err(Refusal::TopicUnknown(topic))
            }
            // Validates the command against the applied metadata.
            Some(_) | None => cx.metadata().judge(command),
        };
        match validation {
            Ok(()) => Ok(None),
            Err(refusal) => Err(cx.metadata_refusal_reply(refusal, is_ahead_of_metadata(cx, command))),
        }
    }

    /// Checks that the sender may make this proposal. Returns the caller if access control is in use.
    fn check_access(&self, cx: &Context, authorize: Authorize<'_>) -> Result<Option<CallerInfo>, Rejection> {
        let Some(sender) = &self.sender else {
            // A follower has forwarded the proposal without its sender. Redirect the client, so that it retries.
            return if cx.has_access_control() { Err(cx.not_leader_rejection()) } else { Ok(None) };
        };
        check_sender(cx, sender, Rank::Client)?;
        let permissions = permissions_of(cx, &cx.access.policy, sender);
        let caller_info = CallerInfo { caller: sender.principal, is_restricted: permissions.is_some() };
        if let Proposal::Once { ticket, .. } = &self.proposal
            && cx.cluster_state.session_table().belongs_to_other_caller(&caller_info, ticket)
        {
            let caller = sender.principal;
            let session = ticket.session;
            return Err(Denial::new(format!("session {session} does not belong to {caller}")).into());
        }
        if let Some(permissions) = permissions {
            check_restricted_proposal(cx, &self.proposal, permissions, authorize)?;
        }
        Ok(cx.has_access_control().then_some(caller_info))
    }
}

/// Checks the proposal of a restricted caller against the caller's permissions.
fn check_restricted_proposal(
    cx: &Context,
    proposal: &Proposal,
    permissions: Permissions<'_>,
    authorize: Authorize<'_>,
) -> Result<(), Rejection> {
    let has_unapplied_version = cx.applied < cx.access.last_activation_index;
    // `Once` is a command in a session. An empty one renews the session, or ends it if its number is `Ticket::END`.
    match proposal {
        Proposal::Once { ticket: Ticket { session, number: Ticket::END, .. }, .. }
            if cx.cluster_state.session_table().lacks_owner(*session) =>
        {
            return Err(Denial::new(format!(
                "session {session} has no owner, because it was opened below feature level 5, so a restricted client cannot \
                 end it; let it expire, or ask an operator for `session end {session}`"
            ))
            .into());
        }
        // The authorizer would interpret the command by the old version of the state machine.
        Proposal::Once { command, .. } | Proposal::Command(command)
            if !command.is_empty() && has_unapplied_version =>
        {
            return Err(Rejection::Busy);
        }
        Proposal::Once { ticket, command } if !command.is_empty() => {
            authorize(&Permissions { session: Some(ticket.session), ..permissions }, command)?;
        }
        Proposal::Command(command) => authorize(&permissions, command)?,
        Proposal::Metadata(command) => check_topic_command(cx, &permissions, command)?,
        // Opening, renewing or ending a session needs no grant.
        Proposal::Once { .. } | Proposal::Open { .. } => {}
    }
    Ok(())
}

/// Returns the permissions of a sender under a policy, or `None` if it is unrestricted.
fn permissions_of<'a>(cx: &Context, policy: &'a Policy, sender: &'a Sender) -> Option<Permissions<'a>> {
    let grants = grants_of(cx, policy, sender)?;
    let permissions = Permissions::new(&sender.principal, grants);
    Some(Permissions { version: cx.cluster_state.active_version(), ..permissions })
}

/// Returns the grants of a sender, or `None` if it is unrestricted.
///
/// Members are unrestricted. A node that has never been a member has the grants of an anonymous client.
pub(in crate::node) fn grants_of<'a>(
    cx: &Context,
    policy: &'a Policy,
    sender: &Sender,
) -> Option<&'a [Grant]> {
    let Caller::Node(node) = sender.principal.role() else { return policy.grants_of(&sender.principal) };
    // If anonymous clients are unrestricted, so is every node.
    let anonymous_grants = policy.grants_of(&Caller::Client.into())?;
    let is_or_was_member = node == cx.config.id || cx.was_ever_member(node);
    if is_or_was_member { None } else { Some(anonymous_grants) }
}

/// Returns the existing topic that a command of a client changes.
#[expect(clippy::wildcard_enum_match_arm, reason = "the rank of a client rules out the other commands")]
fn target_topic(command: &Command) -> Option<TopicId> {
    match command {
        Command::DeleteTopic { topic }
        | Command::AddPartitions { topic, .. }
        | Command::ConfigureTopic { topic, .. } => Some(*topic),
        _ => None,
    }
}

/// Returns whether a command names a topic, a partition or an epoch that may only exist in entries that are not applied yet.
fn is_ahead_of_metadata(cx: &Context, command: &Command) -> bool {
    if let Command::StartReassignment { partition, epoch, .. }
    | Command::CancelReassignment { partition, epoch } = command
    {
        return match cx.metadata().partition(*partition) {
            Some(record) => record.epoch < *epoch,
            // An unapplied entry may create the topic, or add the partition to it.
            None => {
                cx.unapplied_entry_may_create_topic(partition.topic)
                    || cx.metadata().topic(partition.topic).is_some()
            }
        };
    }
    target_topic(command).is_some_and(|topic| cx.unapplied_entry_may_create_topic(topic))
}

/// Checks that a caller may create or change the topic that a command names. An unknown topic passes.
fn check_topic_command(cx: &Context, permissions: &Permissions<'_>, command: &Command) -> Result<(), Denial> {
    let spec = if let Command::CreateTopic { spec, .. } = command {
        spec
    } else if let Some(topic_id) = target_topic(command)
        && let Some(topic) = cx.metadata().topic(topic_id)
    {
        &topic.spec
    } else {
        return Ok(());
    };
    permissions.require_name(Access::Write, Resource::Topic, &spec.name)
}

/// Checks a query that is about to run on the applied state.
pub(in crate::node) fn check_query(
    cx: &Context,
    sender: &Sender,
    query: &[u8],
    authorize: Authorize<'_>,
) -> Result<(), Rejection> {
    check_sender(cx, sender, Rank::Client)?;
    // While a change is pending, the query must pass both the logged and the applied policy.
    let has_pending_changes = !cx.access.pending.is_empty();
    let applied_policy = has_pending_changes.then(|| cx.cluster_state.policy());
    for policy in [&cx.access.policy].into_iter().chain(applied_policy) {
        policy.check_revocations(sender)?;
        if let Some(permissions) = permissions_of(cx, policy, sender) {
            authorize(&permissions, query)?;
        }
    }
    Ok(())
}

/// What a request does with a topic.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::node) enum TopicAccess {
    Read,
    Produce,
    /// Deletes records, or changes the topic.
    Manage,
}

impl TopicAccess {
    pub(in crate::node) fn of_request(request: &PartitionRequest) -> TopicAccess {
        match request {
            PartitionRequest::Produce(_) => TopicAccess::Produce,
            PartitionRequest::Consume(_) | PartitionRequest::Offsets => TopicAccess::Read,
        }
    }

    /// Returns the access that a *question* needs: one request in an *exchange*, which is a batch of requests for partitions.
    pub(in crate::node) fn of_question(question: &Question) -> TopicAccess {
        if question.is_from_producer() {
            TopicAccess::Produce
        } else if question.is_write() {
            TopicAccess::Manage
        } else {
            TopicAccess::Read
        }
    }
}

/// Checks a request for the records of a partition.
pub(in crate::node) fn check_record_access(
    cx: &Context,
    sender: &Sender,
    topic_access: TopicAccess,
    partition: PartitionId,
) -> Result<(), PartitionRequestError> {
    let Some(permissions) = permissions_of(cx, &cx.access.policy, sender) else { return Ok(()) };
    let topic =
        cx.metadata().topic(partition.topic).ok_or(PartitionRequestError::PartitionUnknown(partition))?;
    let (access, resource) = match topic_access {
        TopicAccess::Read => (Access::Read, Resource::Topic),
        TopicAccess::Produce => (Access::Write, Resource::Produce),
        TopicAccess::Manage => (Access::Write, Resource::Topic),
    };
    permissions
        .require_name(access, resource, &topic.spec.name)
        .map_err(|denial| PartitionRequestError::Denied(denial.to_string()))
}

/// Returns whether a sender may still read a partition. Its access may have been revoked during a long poll.
pub(in crate::node) fn may_still_read(cx: &Context, sender: &Sender, partition: PartitionId) -> bool {
    check_sender(cx, sender, Rank::Client).is_ok()
        && check_record_access(cx, sender, TopicAccess::Read, partition).is_ok()
}

/// Maps the session number that a client has chosen for its exchanges to an internal one. The keyed hash includes the
/// principal, so no client can reach the session of another.
pub(in crate::node) fn internal_exchange_session(cx: &Context, sender: &Sender, chosen_session: u64) -> u64 {
    let mut hasher = SipHasher13::new_with_keys(cx.access.secret, chosen_session);
    hasher.write(&codec::encode(&sender.principal));
    hasher.finish()
}
