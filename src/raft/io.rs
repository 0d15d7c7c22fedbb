//! Inputs and outputs of the Raft machine.

use core::fmt;

use bytes::Bytes;
use raft::StateRole;
use serde::{Deserialize, Serialize};

use super::guard::Refusal;
use super::membership::{Change, ChangeError, Membership};
use super::message::{Entry, HardState, Message, Position, Snapshot};
use crate::base::id::{LogIndex, NodeId, RequestId, Term};

/// The sequence number of a `Ready`, which is raft-rs's batch of writes and messages.
///
/// `Ready`s become durable in the order of their numbers.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct ReadyNumber(pub(super) u64);

#[cfg(test)]
impl ReadyNumber {
    /// Makes an arbitrary number, for tests that run without raft-rs.
    pub(crate) fn for_tests(number: u64) -> ReadyNumber {
        ReadyNumber(number)
    }
}

/// Role of a node in its term.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks the voters whether it would win an election (Raft thesis §9.6).
    PreCandidate,
    /// Asks the voters for their votes.
    Candidate,
    /// Leads its term.
    Leader,
}

impl Role {
    /// Converts from the role of raft-rs.
    pub(super) fn from_raft(state: StateRole) -> Role {
        match state {
            StateRole::Follower => Role::Follower,
            StateRole::PreCandidate => Role::PreCandidate,
            StateRole::Candidate => Role::Candidate,
            StateRole::Leader => Role::Leader,
        }
    }

    pub(super) fn to_raft(self) -> StateRole {
        match self {
            Role::Follower => StateRole::Follower,
            Role::PreCandidate => StateRole::PreCandidate,
            Role::Candidate => StateRole::Candidate,
            Role::Leader => StateRole::Leader,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Role::Follower => "follower",
            Role::PreCandidate => "pre-candidate",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
        })
    }
}

/// A command that a client wants to append to the log.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Proposal {
    /// ID of the client's request.
    pub id: RequestId,
    /// Command for the state machine.
    pub command: Bytes,
}

/// An input to [`Raft`](super::Raft).
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Input {
    /// A peer has sent a message.
    Message {
        /// The sender, which the caller must authenticate.
        from: NodeId,
        /// Message from the peer.
        message: Message,
    },
    /// Appends these client commands, in order.
    Propose(Vec<Proposal>),
    /// Proposes an internal command, for which no client waits. No output reports whether it was appended.
    ///
    /// The entry is silently dropped if this node is not the leader or is [busy](Decline::Busy).
    Note(Bytes),
    /// Changes the membership.
    Change {
        /// ID of the request that waits for the change, if any.
        id: Option<RequestId>,
        /// Requested change.
        change: Change,
    },
    /// Transfers leadership to the given voter. Ignored unless this node is the leader.
    #[doc(alias = "TransferLeadership")]
    HandOver(NodeId),
    /// Steps down to follower. Ignored unless this node is the leader.
    StepDown,
    /// Begins a read index round for all reads received so far (Raft thesis §6.4).
    ///
    /// The caller chooses the number of the round, which must be unique until the node restarts. A new round aborts the
    /// one in progress. Each round ends with [`Output::ReadAt`] or [`Output::ReadLost`].
    ReadIndex(u64),
    /// Every `Ready` up to and including this one is durable.
    Persisted(ReadyNumber),
    /// The state machine has applied every entry up to and including this index.
    Applied(LogIndex),
    /// A snapshot was received, saved and restored, and [`Raft::admit_snapshot`] has just admitted it.
    ///
    /// [`Raft::admit_snapshot`]: super::Raft::admit_snapshot
    Install {
        /// Leader that sent the snapshot.
        from: NodeId,
        /// Term in which the leader sent it.
        term: Term,
        /// Received snapshot.
        snapshot: Snapshot,
    },
    /// The transfer of a snapshot has ended.
    SnapshotSent {
        /// Follower that the snapshot was sent to.
        to: NodeId,
        /// Whether the follower received it.
        arrived: bool,
    },
    /// A snapshot of this node's state is durable, so entries before it can be removed from memory.
    Compact {
        /// Last entry that the snapshot contains.
        at: Position,
        /// Members at that entry.
        membership: Membership,
        /// Number of entries up to `at` that stay in memory.
        retained: u64,
    },
    /// An outgoing message to the given peer was dropped.
    Unreachable(NodeId),
}

/// An output of [`Raft`](super::Raft): an action for the caller to perform, or the result of an input.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Output {
    /// Write this to the disk, after all earlier writes.
    Persist(Persist),
    /// Send this message, once the `Ready` in `after` (if any) is durable.
    Send {
        /// Message to send. It names its receiver.
        message: Message,
        /// `Ready` that must be durable first.
        after: Option<ReadyNumber>,
    },
    /// Send the latest snapshot to this follower, because the entries that it needs are no longer in memory.
    /// Report the end of the transfer with [`Input::SnapshotSent`], whether it succeeds or fails.
    SendSnapshot {
        /// Follower that needs the snapshot.
        to: NodeId,
    },
    /// Apply these entries. They are committed, and durable on this node.
    Commit(Vec<Entry>),
    /// These proposals were appended to the log. A later leader may still overwrite them.
    Appended {
        /// Position of the first proposal.
        first: Position,
        /// IDs of the requests, one for each index. Empty for a change that no client waits for.
        ids: Vec<RequestId>,
    },
    /// These proposals were rejected and not appended.
    Declined {
        /// IDs of the requests.
        ids: Vec<RequestId>,
        /// Reason for the rejection.
        reason: Decline,
    },
    /// A read index round is confirmed. Any node that has applied `index` may serve the reads that arrived before it.
    ReadAt {
        /// Number of the round.
        round: u64,
        /// Commit index of the leader when the round began.
        index: LogIndex,
    },
    /// A read index round is aborted, because this node is not the leader, or a new round has replaced it.
    ReadLost {
        /// Number of the round.
        round: u64,
    },
    /// The soft state changed: the role, the term or the known leader.
    #[doc(alias("RoleChanged", "LeaderChanged"))]
    Standing(SoftState),
    /// A membership change was applied. The value is the new membership.
    Membership(Membership),
    /// A message from a peer was rejected.
    Refused {
        /// Sender of the message.
        from: NodeId,
        /// Reason for the rejection.
        refusal: Refusal,
    },
}

/// The data of one `Ready` that must be written to the disk.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Persist {
    /// Number of the `Ready`.
    pub number: ReadyNumber,
    /// Snapshot that replaces the whole log.
    pub snapshot: Option<Snapshot>,
    /// Entries to append. They replace all stored entries at or after the index of the first one.
    pub entries: Vec<Entry>,
    /// Term, vote and commit index, if they changed.
    pub hard_state: Option<HardState>,
    /// Whether the write must be synced. This is `false` if only the commit index changed, because Raft can recover a
    /// lost commit index.
    pub must_sync: bool,
}

/// Reason why a proposal was not appended. It will never take effect.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Decline {
    /// This node is not the leader.
    NotLeader,
    /// Too many bytes are uncommitted, or leadership is being transferred.
    Busy,
    /// The membership does not allow this change.
    Change(ChangeError),
}

/// The role, term and leader that a node currently knows.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct SoftState {
    /// Role of the node.
    pub role: Role,
    /// Current term of the node.
    pub term: Term,
    /// Leader of the term, if known. It can be the node itself.
    pub leader: Option<NodeId>,
}

impl SoftState {
    pub(super) fn from_raft(raft: &raft::Raft<impl raft::Storage>) -> SoftState {
        SoftState {
            role: Role::from_raft(raft.state),
            term: Term::new(raft.term),
            // raft-rs uses 0 for an unknown leader, which becomes `None`.
            leader: NodeId::new(raft.leader_id),
        }
    }
}

/// How far a node's log is appended, persisted, committed and applied. All indexes are inclusive.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Indexes {
    /// Last entry in memory.
    pub last: LogIndex,
    /// Last entry on the disk.
    pub persisted: LogIndex,
    /// Last entry that is known to be committed.
    pub commit: LogIndex,
    /// Last entry that the state machine has applied.
    pub applied: LogIndex,
}
