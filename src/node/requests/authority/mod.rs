//! Which callers may send which requests, and which nodes may send which messages.
//!
//! This depends only on the role of a caller and on the membership. [`permissions`](super::permissions) checks the rest.

use crate::application::access::{Denial, Sender};
use crate::base::features::CLIENT_RAISABLE_LEVEL_MAX;
use crate::cluster_state::enrollment::{Change, EnrollmentRequest};
use crate::cluster_state::session::Proposal;
use crate::node::context::Context;
use crate::node::protocol::message::{PeerMessage, RepairMessage, StateMessage};
use crate::node::protocol::request::{AccessQuery, NodeRequest, RemoteRequest};
use crate::node::{Caller, Rejection, SnapshotMessage};
use crate::partition::metadata::{Command, FenceReason};
use crate::partition::replicas::io;
use crate::partition::replicas::message::ReplicaMessage;

/// How far a caller is trusted. Each rank may do all that a lower one may.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Rank {
    /// A node that was removed, or whose name was revoked. As the lowest rank, it is what an unrestricted request needs.
    Removed,
    /// A client, or a node that is not known to be a member.
    Client,
    Member,
    Operator,
    /// The node's own driver and protocols. No caller has this rank.
    Internal,
}

impl Rank {
    /// Returns the rank of a caller whose certificate is not revoked.
    pub(in crate::node) fn of(cx: &Context, caller: Caller) -> Rank {
        let node = match caller {
            Caller::Node(node) => node,
            Caller::Client => return Rank::Client,
            Caller::Operator => return Rank::Operator,
        };
        if cx.is_member(node) {
            Rank::Member
        } else if cx.was_removed(node) || cx.is_name_revoked(node) {
            Rank::Removed
        } else if node == cx.config.id {
            // This node has not joined yet, but trusts itself.
            Rank::Member
        } else {
            Rank::Client
        }
    }

    /// Returns the rank that a request needs.
    pub(in crate::node) fn needed_for_request(request: &RemoteRequest) -> Rank {
        match request {
            // A node that has asked for its own removal lists the members to learn the outcome.
            RemoteRequest::Members => Rank::Removed,
            RemoteRequest::Propose(proposal) => Rank::needed_for_proposal(proposal),
            RemoteRequest::Node(request) => Rank::needed_for_node_request(request),
            // An `Exchange` produces or consumes records. `Unknown` is a request of a later release.
            RemoteRequest::Query(_)
            | RemoteRequest::QueryStale(_)
            | RemoteRequest::Status
            | RemoteRequest::Metadata
            | RemoteRequest::FollowMetadata { .. }
            | RemoteRequest::Partition { .. }
            | RemoteRequest::Exchange(..)
            | RemoteRequest::Explain { .. }
            | RemoteRequest::Unknown => Rank::Client,
            // `WriteFlightRecording` dumps the flight recorder to a file. The handler of `ChangeMembers` lets a member remove only itself.
            RemoteRequest::Entries { .. }
            | RemoteRequest::WriteFlightRecording
            | RemoteRequest::ChangeMembers(_) => Rank::Member,
            // `TransferLeadership` transfers the leadership.
            RemoteRequest::AddMember { .. } | RemoteRequest::TransferLeadership { .. } => Rank::Operator,
            RemoteRequest::Illegal => Rank::Internal,
        }
    }

    fn needed_for_node_request(request: &NodeRequest) -> Rank {
        match request {
            // A cluster that was restored as an independent copy has removed the original nodes. A client with the certificate of
            // such a node must still be able to tell the two clusters apart.
            NodeRequest::Lineage => Rank::Removed,
            // `ListMoves` lists the partition reassignments, and `SetReplicationFactor` changes the replication factor of a topic.
            NodeRequest::Health
            | NodeRequest::AwaitApplied(_)
            | NodeRequest::ListMoves
            | NodeRequest::VirtualNodes
            | NodeRequest::SetReplicationFactor(_) => Rank::Client,
            NodeRequest::Snapshot | NodeRequest::SetScrubRate(_) | NodeRequest::SetPriority(_) => {
                Rank::Member
            }
            // An export reveals nothing new to a member, which replicates the whole state.
            NodeRequest::Export(..) => Rank::Member,
            NodeRequest::Policy | NodeRequest::ChangePolicy(_) | NodeRequest::EndSessions(_) => {
                Rank::Operator
            }
            NodeRequest::Access(query) => match query {
                AccessQuery::OwnGrants | AccessQuery::TopicNames(_) => Rank::Client,
                AccessQuery::Sessions(..) | AccessQuery::HasSeen(_) | AccessQuery::TokenAuthorities => {
                    Rank::Operator
                }
            },
            NodeRequest::Enroll(enrollment_request) => match enrollment_request {
                // A member sends these while it admits a joining node and signs its certificate.
                EnrollmentRequest::Admit(_)
                | EnrollmentRequest::AdmitProved(..)
                | EnrollmentRequest::Uncertified
                | EnrollmentRequest::Preview(_)
                | EnrollmentRequest::Change(Change::Certify(..)) => Rank::Member,
                // These list, create and revoke join tokens.
                EnrollmentRequest::Tokens
                | EnrollmentRequest::Change(Change::Create { .. } | Change::Revoke(_)) => Rank::Operator,
                EnrollmentRequest::Change(
                    Change::Admit(..) | Change::Close(_) | Change::Tick | Change::Amend(..),
                ) => Rank::Internal,
            },
        }
    }

    /// Returns the rank that a proposal needs.
    ///
    /// Clients may change topics, except for the policy on unclean elections (`recovery`). They may raise the feature level as
    /// far as locks and watches need it, which succeeds only if all members support that level. Operators may also change nodes
    /// and reassignment plans. Only nodes report their own state, and only the controller makes its decisions.
    pub(crate) fn needed_for_proposal(proposal: &Proposal) -> Rank {
        let Proposal::Metadata(command) = proposal else { return Rank::Client };
        match **command {
            Command::CreateTopic { .. }
            | Command::DeleteTopic { .. }
            | Command::AddPartitions { .. }
            | Command::ConfigureTopic { recovery: None, .. }
            | Command::SetFeatureLevel { to: ..=CLIENT_RAISABLE_LEVEL_MAX, .. } => Rank::Client,
            Command::ConfigureTopic { .. }
            | Command::SetFeatureLevel { .. }
            | Command::FenceNode { reason: FenceReason::Operator, .. }
            | Command::SetDraining { .. }
            | Command::SetShare { .. }
            | Command::DeregisterNode { .. }
            | Command::ElectLeader { .. }
            | Command::StartReassignment { .. }
            | Command::CancelReassignment { .. }
            | Command::SubmitPlan { .. }
            | Command::CancelPlan { .. } => Rank::Operator,
            Command::FenceNode { .. }
            | Command::RegisterNode(_)
            | Command::UnfenceNode { .. }
            | Command::BeginShutdown { .. }
            | Command::AlterPartition(_)
            | Command::AlterPartitions(_)
            | Command::FinishPlan { .. } => Rank::Internal,
        }
    }

    /// Returns the rank that a node needs to send a message.
    ///
    /// A follower may be behind, and not know that its leader is a member. So [`Rank::Member`] is needed only for messages that
    /// make this node send data, or that the leader acts on.
    pub(in crate::node) fn needed_for_message(message: &PeerMessage) -> Rank {
        match message {
            // The handlers of these check the sender themselves, and answer a removed node with a removal notice or a redirect.
            PeerMessage::Raft(_)
            | PeerMessage::Formation(_)
            | PeerMessage::Announce { .. }
            | PeerMessage::Greeting(_)
            | PeerMessage::Forward { .. }
            | PeerMessage::Forwards { .. } => Rank::Removed,
            // These responses and notices may come from a member that this node does not know yet.
            PeerMessage::Notice { .. }
            | PeerMessage::Dismissed { .. }
            | PeerMessage::Meet { .. }
            | PeerMessage::Forwarded { .. }
            | PeerMessage::ReadIndexAt { .. }
            | PeerMessage::ProbeResponse { .. }
            | PeerMessage::Snapshot(SnapshotMessage::Part { .. })
            | PeerMessage::StateTransfer(StateMessage::Chunk(..))
            | PeerMessage::Replicas(
                ReplicaMessage::Replication(io::Message::Fetched(_))
                | ReplicaMessage::Echo(_)
                | ReplicaMessage::OutOfRangeResponse(_),
            )
            | PeerMessage::Repair(RepairMessage::Answer(..))
            | PeerMessage::Introduction(_)
            | PeerMessage::Behind
            | PeerMessage::Fitness(_)
            | PeerMessage::CommandLimit(_)
            | PeerMessage::Unreached(_)
            | PeerMessage::OlderCluster { .. }
            | PeerMessage::ClusterAge { .. }
            | PeerMessage::EqualAges
            | PeerMessage::Unknown => Rank::Client,
            // These ask this node for data, or report to it. `Beat` is a heartbeat for the controller, `Alterations` are ISR
            // changes, and a `Sighting` reports a later generation of the cluster.
            PeerMessage::ReadIndex(_)
            | PeerMessage::Probe(_)
            | PeerMessage::Sighting(_)
            | PeerMessage::Superseded(_)
            | PeerMessage::Beat(_)
            | PeerMessage::Alterations(_)
            | PeerMessage::DiskQuery(_)
            | PeerMessage::DiskReport(_)
            | PeerMessage::HashPoll(_)
            | PeerMessage::Snapshot(SnapshotMessage::Received { .. })
            | PeerMessage::StateTransfer(StateMessage::Request(..) | StateMessage::WantsSnapshot(_))
            | PeerMessage::Replicas(
                ReplicaMessage::Replication(io::Message::Fetch(_)) | ReplicaMessage::Probe(_),
            )
            | PeerMessage::Repair(RepairMessage::Request(_)) => Rank::Member,
        }
    }
}

/// Checks that a sender is not revoked, and has at least `required_rank`.
pub(in crate::node) fn check_sender(
    cx: &Context,
    sender: &Sender,
    required_rank: Rank,
) -> Result<(), Rejection> {
    cx.access.policy.check_revocations(sender)?;
    let caller = sender.principal.role();
    let rank = Rank::of(cx, caller);
    if rank >= required_rank {
        return Ok(());
    }
    if rank == Rank::Removed
        && let Caller::Node(node) = caller
    {
        return Err(Denial::removed(node).into());
    }
    Err(Rejection::Forbidden)
}

#[cfg(test)]
mod tests;
