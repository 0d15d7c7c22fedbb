//! The requests that [`Request`] has no variant for, and the contents of their replies.
//!
//! A custom client sends them like any other request. Each method of [`Reply`] here decodes the reply to one kind of request, and
//! returns `None` for any other reply, such as a rejection.

use crate::application::access::{Change, Policy, PolicyError};
use crate::base::codec;
use crate::base::id::{LeaderEpoch, LogIndex, Offset, PartitionId, TopicId};
use crate::cluster_state::session::{Release, SessionPage, SessionSelector, Termination};
use crate::node::protocol::request::{AccessAnswer, AccessQuery, NodeRequest};
use crate::node::{Reply, Request};
use crate::partition::metadata::{Command, FactorChange, Metadata, TopicSpec};
use crate::partition::planning::{self, AssignError};
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::{Answer, PartitionRequestError};

impl Request {
    /// Creates a request that makes a node take a snapshot immediately. Only operators and members may send it.
    #[must_use]
    pub fn snapshot() -> Request {
        NodeRequest::Snapshot.into()
    }

    /// Creates a request that limits the rate at which a node scrubs (verifies) its stored data, until it restarts.
    ///
    /// See `docs/operate/disk-problems.md#damaged-disk`.
    ///
    /// The default is 8 MiB per second, and 0 disables the scrub. Only operators and members may send the request.
    #[must_use]
    pub fn scrub_rate(bytes_per_second: u64) -> Request {
        NodeRequest::SetScrubRate(bytes_per_second).into()
    }

    /// Creates a request that sets the leadership priority of a node until it restarts.
    ///
    /// See `docs/internals/consensus.md#leader-eligibility`.
    ///
    /// Among the voters that are eligible to lead, the one with the highest priority becomes the leader. The default is 0. Only
    /// operators and members may send the request.
    #[must_use]
    pub fn priority(priority: u8) -> Request {
        NodeRequest::SetPriority(priority).into()
    }

    /// Creates a request that changes the replication factor of a topic, if its configuration still has this `version`.
    ///
    /// Send it to the Raft leader. It needs feature level 7. The reply is [`Reply::Done`] once the log entry is applied, or
    /// [`Reply::Ordered`] with the reason why the change was rejected. After a concurrent change, the entry has no effect.
    #[must_use]
    pub fn set_replication_factor(topic: TopicId, version: u32, replicas: u16) -> Request {
        NodeRequest::SetReplicationFactor(FactorChange { topic, version, replicas }).into()
    }

    /// Creates a request for a new topic, and assigns its replicas to the nodes in the [metadata](Reply::metadata).
    ///
    /// The reply is [`Reply::Ordered`], with the result of the command. Other changes of topics are [`Command`]s in a
    /// [`Proposal::Metadata`](crate::session::Proposal::Metadata).
    ///
    /// # Errors
    ///
    /// [`AssignError`] if too few nodes are active, as in the first seconds of a cluster.
    pub fn create_topic(
        metadata: &Metadata,
        spec: TopicSpec,
        partitions: u32,
    ) -> Result<Request, AssignError> {
        let first_partition = 0;
        let assignments =
            planning::assign(metadata, &spec.name, (first_partition, partitions), spec.replicas)?;
        Ok(Request::metadata(Command::CreateTopic { spec, assignments }))
    }

    /// Creates a request that deletes the batches of a partition whose end offset is at most `before`.
    ///
    /// Send it to the leader of the partition in this epoch, and read the reply with [`Reply::partition_answer`]. Draw `nonce`,
    /// which identifies the attempt, at random each time. The request is idempotent, and needs feature level 5.
    #[must_use]
    #[doc(alias("trim", "truncate"))]
    pub fn delete_records(partition: PartitionId, epoch: LeaderEpoch, before: Offset, nonce: u64) -> Request {
        // An *exchange* is a batch of partition requests (*questions*). This one has a single request, and the nonce as its
        // session ID.
        Request::exchange_of(nonce, partition, epoch, Question::Delete(before))
    }

    /// Creates a linearizable read of the access policy, for [`Reply::policy`]. Only operators may send it.
    #[must_use]
    pub fn policy() -> Request {
        NodeRequest::Policy.into()
    }

    /// Creates a request that changes the access policy. Only operators may send it.
    ///
    /// Send it to the Raft leader. The reply is [`Reply::Done`], or has a [`policy_error`](Reply::policy_error).
    #[must_use]
    pub fn change_policy(change: Change) -> Request {
        NodeRequest::ChangePolicy(change).into()
    }

    /// Creates a request for a page of client sessions, for [`Reply::sessions`]. Only operators may send it.
    ///
    /// The page begins at the session ID `from`. The ID of a session is the index of the log entry that opened it.
    #[must_use]
    pub fn sessions(selector: SessionSelector, from: LogIndex) -> Request {
        NodeRequest::Access(AccessQuery::Sessions(selector, from)).into()
    }

    /// Creates a request that ends the sessions of other clients. Only operators may send it.
    ///
    /// `release` says when their locks and keys are released. The recipient and the reply are the same as for
    /// [`change_policy`](Request::change_policy). A node rejects a request for more than 1,024 sessions as forbidden.
    #[must_use]
    pub fn end_sessions(sessions: Vec<LogIndex>, release: Release) -> Request {
        NodeRequest::EndSessions(Termination { sessions, release }).into()
    }
}

impl Reply {
    /// Decodes the reply to [`Request::Metadata`]: the index of the last applied entry, and the topics, partitions and nodes.
    #[must_use]
    pub fn metadata(&self) -> Option<(LogIndex, Metadata)> {
        let Reply::Metadata { applied, state } = self else { return None };
        Some((*applied, codec::decode_state(state).ok()?))
    }

    /// Returns the answer of a partition to [`Request::Ask`] (a produce or fetch request) or to [`Request::delete_records`].
    ///
    /// A deletion that has taken more than a second has no answer. Repeat the request in that case.
    #[must_use]
    pub fn partition_answer(&self) -> Option<Result<Answer, PartitionRequestError>> {
        // `Told` is the reply to `Ask`.
        if let Reply::Told(answer) = self {
            return Some(answer.clone());
        }
        // A deletion is an exchange with a single request, so the reply has at most one answer.
        let mut exchange_reply = self.exchanged()?;
        let (_tag, answer) = exchange_reply.answers.pop()?;
        Some(answer)
    }

    /// Decodes the reply to [`Request::policy`].
    #[must_use]
    pub fn policy(&self) -> Option<Policy> {
        self.decode_policy()
    }

    /// Returns the reason why [`Request::change_policy`] or [`Request::end_sessions`] has changed nothing.
    #[must_use]
    pub fn policy_error(&self) -> Option<PolicyError> {
        self.decode_node_reply()
    }

    /// Decodes the reply to [`Request::sessions`].
    #[must_use]
    pub fn sessions(&self) -> Option<SessionPage> {
        let AccessAnswer::Sessions(page) = self.decode_node_reply()? else { return None };
        Some(page)
    }
}
