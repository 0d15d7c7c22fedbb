//! The node's internal form of the requests that callers send to it, and of the replies that have no variant in the public
//! [`Reply`](crate::node::Reply).

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::application::access::{self, Policy, PolicyError, Sender};
use crate::base::id::{LeaderEpoch, LogIndex, NodeId, PartitionId, PeerName, TopicId};
use crate::cluster_state::enrollment::{AuthorityHash, EnrollmentRequest, EnrollmentResponse};
use crate::cluster_state::session::{Proposal, SessionPage, SessionSelector, Termination};
use crate::node::backup::data::{ExportRequest, ExportResult};
use crate::node::{Health, Lineage, MachineStatus};
use crate::partition::controller::MoveList;
use crate::partition::metadata::FactorChange;
use crate::partition::replicas::exchange::{Exchange, Exchanged};
use crate::partition::replicas::io::PartitionRequest;
use crate::raft::Step;

/// A request of a client, an operator or another node.
///
/// The public [`Request`](crate::node::Request) has the full contract of the variants that both types have.
#[derive(Debug, PartialEq)]
pub(crate) enum RemoteRequest {
    Propose(Proposal),
    Query(Bytes),
    QueryStale(Bytes),
    Status,
    /// Return at most `limit` committed entries, beginning at the index `from`.
    Entries {
        from: LogIndex,
        limit: u32,
    },
    Members,
    AddMember {
        node: NodeId,
        address: PeerName,
        /// Whether the node is to become a voter, instead of staying a learner.
        votes: bool,
    },
    ChangeMembers(Vec<Step>),
    /// Transfer the leadership. If `to` is `None`, the leader chooses its successor.
    TransferLeadership {
        to: Option<NodeId>,
    },
    Metadata,
    /// Long-poll for the metadata commands after an index.
    FollowMetadata {
        after: LogIndex,
    },
    /// A request for one partition. Clients send it while the cluster's feature level is too low for an `Exchange`.
    Partition {
        partition: PartitionId,
        epoch: Option<LeaderEpoch>,
        request: PartitionRequest,
    },
    /// A batch of requests for any number of partitions, and a long poll for their answers.
    Exchange(Direction, Exchange),
    /// Explain the partition controller's decisions about a node.
    Explain {
        node: NodeId,
    },
    /// Write the flight recording to a file.
    WriteFlightRecording,
    Node(NodeRequest),
    /// A request that only a later release can decode.
    Unknown,
    /// One of the node's internal inputs, such as the result of a job, which no caller may send.
    Illegal,
}

/// Whether an exchange writes (produces) or reads (consumes) records.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum Direction {
    Write,
    Read,
}

/// The class of a request in the driver's metrics.
#[cfg(feature = "driver-core")]
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum RequestClass {
    Command,
    /// A linearizable query.
    Read,
    /// A stale query, or a request for records.
    OtherData,
    Health,
    Management,
}

/// A request to the node itself, not to its state machine.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) enum NodeRequest {
    /// Return the status of the state machine, and the health of the node.
    Health,
    /// Like `Health`, but also build a snapshot if the state has changed since the last one.
    Snapshot,
    /// Return the lineage (the cluster's ID and its generation), which a client checks before any other request.
    Lineage,
    /// A request about join tokens.
    Enroll(EnrollmentRequest),
    /// Reply as soon as this index is applied.
    AwaitApplied(LogIndex),
    /// A request about the export with this ID, which reads the state for a backup.
    Export(u64, ExportRequest),
    /// Limit the scrub to this many bytes per second.
    SetScrubRate(u64),
    /// Set this node's priority in the choice of a leader.
    SetPriority(u8),
    /// Return the access policy, with a linearizable read.
    Policy,
    /// Change the access policy. The reply is [`Reply::Done`](crate::node::Reply::Done), or [`NodeReply::PolicyError`].
    ChangePolicy(access::Change),
    /// End sessions. The replies are the same as for `ChangePolicy`.
    EndSessions(Termination),
    Access(AccessQuery),
    /// Return the partition reassignments of the controller.
    ListMoves,
    /// Change the replication factor of a topic. The reply is [`Reply::Done`](crate::node::Reply::Done), or the refusal of a metadata command.
    SetReplicationFactor(FactorChange),
    /// Return the size of the hash ring in virtual nodes, with a linearizable read.
    VirtualNodes,
}

/// A request about callers and their access. The order of the variants is part of the wire format.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) enum AccessQuery {
    /// The grants of the sender, with a linearizable read.
    OwnGrants,
    /// A page of the selected sessions, beginning at this session ID. Only the leader answers it, with a linearizable read,
    /// because only the leader knows the current cluster time.
    Sessions(SessionSelector, LogIndex),
    /// Whether this node has seen a caller with this name or certificate. The query revokes nothing.
    HasSeen(access::Revocation),
    /// The names of topics, for the audit log.
    TopicNames(Vec<TopicId>),
    /// The CAs that the join tokens pin.
    TokenAuthorities,
}

/// The answer to the [`AccessQuery`] of the same name.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) enum AccessAnswer {
    /// `None` if the sender is unrestricted.
    OwnGrants(Option<Vec<access::Grant>>),
    Sessions(SessionPage),
    HasSeen(bool),
    TopicNames(Vec<(TopicId, String)>),
    /// The ID of each join token, with the hash of the CA that it pins.
    TokenAuthorities(Vec<(String, AuthorityHash)>),
}

/// The reply to a [`NodeRequest`] or to an exchange.
#[derive(Debug)]
pub(crate) enum NodeReply<'a> {
    /// The request has no result, or is unknown.
    Empty,
    Health(&'a MachineStatus, &'a Health),
    Lineage(Option<Lineage>),
    Enrollment(&'a EnrollmentResponse),
    /// The result of a request about the export with this ID, and the exported bytes.
    Exported {
        export_id: u64,
        result: ExportResult,
        data: &'a [u8],
    },
    Policy(&'a Policy),
    PolicyError(&'a PolicyError),
    Access(&'a AccessAnswer),
    Moves(&'a MoveList),
    /// The size of the hash ring, or `None` for the default size.
    VirtualNodes(Option<u32>),
    /// The reply to an exchange.
    Exchanged(&'a Exchanged),
}

/// A proposal that is not in the log yet, with its sender.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(crate) struct Submitted {
    /// `None` if a follower has forwarded the proposal before it learned that access control is enabled.
    pub(crate) sender: Option<Arc<Sender>>,
    pub(crate) proposal: Proposal,
}

impl RemoteRequest {
    /// Returns whether this request changes the cluster's state. A node must check that it accepts changes before it serves one.
    ///
    /// Returns `false` for a proposal, because the leader makes that check when it admits the proposal.
    pub(crate) fn changes_cluster(&self) -> bool {
        match self {
            RemoteRequest::AddMember { .. } | RemoteRequest::ChangeMembers(_) => true,
            RemoteRequest::Partition { request, .. } => matches!(request, PartitionRequest::Produce(_)),
            RemoteRequest::Exchange(direction, exchange) => {
                let has_deletion = || exchange.deletions().next().is_some();
                *direction == Direction::Write || has_deletion()
            }
            RemoteRequest::Node(request) => matches!(
                request,
                NodeRequest::ChangePolicy(_)
                    | NodeRequest::EndSessions(_)
                    | NodeRequest::SetReplicationFactor(_)
                    | NodeRequest::Enroll(
                        EnrollmentRequest::Change(_)
                            | EnrollmentRequest::Admit(_)
                            | EnrollmentRequest::AdmitProved(..)
                    )
            ),
            RemoteRequest::Propose(_)
            | RemoteRequest::Query(_)
            | RemoteRequest::QueryStale(_)
            | RemoteRequest::Status
            | RemoteRequest::Entries { .. }
            | RemoteRequest::Members
            | RemoteRequest::TransferLeadership { .. }
            | RemoteRequest::WriteFlightRecording
            | RemoteRequest::Metadata
            | RemoteRequest::FollowMetadata { .. }
            | RemoteRequest::Explain { .. }
            | RemoteRequest::Unknown
            | RemoteRequest::Illegal => false,
        }
    }
}
