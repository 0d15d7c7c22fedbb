//! Messages between Raft nodes, as types of this crate.
//!
//! Bytes from a peer never reach the protobuf parser of raft-rs. A frame is decoded into these types, checked by
//! [`guard`](super::guard), and only then converted for raft-rs. A peer cannot send what has no variant here:
//! forwarded proposals, reads, and the messages that raft-rs sends to itself. A snapshot is streamed
//! separately, and reaches raft-rs only after it was received and restored.
//!
//! A message names its receiver, so that a misrouted message can be rejected. It has no field for its sender, which is
//! taken from the peer's TLS certificate.
//!
//! Fields with user data are serialized through [`payload`], so that a flight recording can redact them.

use bytes::{Bytes, BytesMut};
use raft::eraftpb;
use raft::eraftpb::{EntryType, MessageType};
use serde::{Deserialize, Deserializer, Serialize};

use super::membership::{Change, Membership};
use super::payload::{from_protobuf_bytes, to_protobuf_bytes};
use crate::base::id::{LogIndex, NodeId, Term};
use crate::base::payload;

/// Context that raft-rs writes into the vote requests of a leadership transfer.
const CAMPAIGN_TRANSFER: &[u8] = b"CampaignTransfer";
/// Maximum length of an encoded entry without its content, in bytes.
const ENTRY_HEADER_BYTES_MAX: usize = 24;
/// Length of the heartbeat context that identifies a read index round, in bytes.
pub(super) const READ_CONTEXT_BYTES: usize = 24;

/// A Raft message.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Message {
    /// Receiver of the message.
    pub to: NodeId,
    /// Term of the sender. In a pre-vote, the term in which it would campaign.
    pub term: Term,
    /// Content of the message.
    pub body: Body,
}

/// Index and term of a log entry.
///
/// If two logs have an entry with the same index and term, they are identical up to that entry (Raft §5.3, the Log
/// Matching Property). Index 0 with term 0 means "no entry".
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[doc(alias = "LogId")]
pub struct Position {
    /// Index of the entry.
    pub index: LogIndex,
    /// Term of the leader that created the entry.
    pub term: Term,
}

/// One entry of the replicated log.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Entry {
    /// Position of the entry in the log.
    pub at: Position,
    /// A command or a membership change.
    pub content: Content,
}

/// Content of an [`Entry`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Content {
    /// A command. It is empty in the no-op entry that a new leader appends at the start of its term (Raft §8).
    Command(#[serde(serialize_with = "payload::entry")] Bytes),
    /// A membership change (Raft §6).
    Change(Change),
}

/// The replicated state at one log position. A snapshot replaces the log up to that position.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Snapshot {
    /// Last entry that the snapshot contains.
    pub at: Position,
    /// Members at that entry.
    pub membership: Membership,
    /// State of the cluster, followed by the result of
    /// [`StateMachine::snapshot`](crate::state_machine::StateMachine::snapshot).
    #[serde(serialize_with = "payload::snapshot")]
    pub state: Bytes,
}

/// State that a node must not lose in a crash (Raft Fig. 2, "persistent state").
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct HardState {
    /// Latest term that the node has seen.
    pub term: Term,
    /// Candidate that the node voted for in that term.
    pub vote: Option<NodeId>,
    /// Last entry that the node knows to be committed.
    pub commit: LogIndex,
}

/// Content of a [`Message`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Body {
    /// The leader replicates entries (Raft Fig. 2, AppendEntries).
    #[doc(alias = "AppendEntries")]
    Append {
        /// Position of the entry before the first of `entries`.
        previous: Position,
        /// Commit index of the leader.
        commit: LogIndex,
        /// Entries to append. May be empty.
        #[serde(deserialize_with = "decode_into_shared_buffer")]
        entries: Vec<Entry>,
    },
    /// The follower's log is durable and matches the leader's up to `index`.
    AppendAccepted {
        /// Last index that is known to match the leader's log.
        index: LogIndex,
        /// Commit index of the follower.
        commit: LogIndex,
    },
    /// The follower has no entry that matches `previous`.
    AppendRejected {
        /// Index of the rejected `previous`.
        index: LogIndex,
        /// Last position at which the two logs may match. The leader tries it next.
        hint: Position,
        /// Commit index of the follower.
        commit: LogIndex,
    },
    /// A candidate asks for a vote (Raft §5.2).
    #[doc(alias = "RequestVote")]
    Vote(Ballot),
    /// A voter answers a vote request.
    VoteResponse(Verdict),
    /// A node asks whether it would win an election, without disrupting the current leader (Raft thesis §9.6).
    PreVote(Ballot),
    /// A voter answers a pre-vote request.
    PreVoteResponse(Verdict),
    /// The leader asserts its leadership, and optionally asks the follower to confirm a read.
    Heartbeat {
        /// Last entry that is committed, and that the follower is known to have.
        commit: LogIndex,
        /// ID of the read index round that the response confirms (Raft thesis §6.4). Empty if there is none.
        context: Bytes,
    },
    /// The follower answers a heartbeat.
    HeartbeatResponse {
        /// Commit index of the follower.
        commit: LogIndex,
        /// Copy of the context in the heartbeat.
        context: Bytes,
    },
    /// The leader transfers leadership: the receiver must start an election immediately (Raft thesis §3.10).
    TimeoutNow,
}

/// A vote request or pre-vote request: the arguments of RequestVote (Raft Fig. 2).
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[doc(alias = "VoteRequest")]
pub struct Ballot {
    /// Last entry of the candidate's log. Voters reject a candidate that is behind (Raft §5.4.1).
    pub last: Position,
    /// Last entry that the candidate knows to be committed.
    pub commit: Position,
    /// Whether the election is part of a leadership transfer. Voters then disregard the current leader's lease.
    pub transfer: bool,
}

/// A voter's response to a vote request or pre-vote request: the results of RequestVote (Raft Fig. 2).
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[doc(alias = "VoteResponse")]
pub struct Verdict {
    /// Whether the voter grants its vote.
    pub granted: bool,
    /// Last entry that the voter knows to be committed.
    pub commit: Position,
}

impl Message {
    /// Converts a message of raft-rs.
    ///
    /// # Panics
    ///
    /// If peers never exchange this kind of message. This crate never makes raft-rs produce one.
    pub(super) fn from_raft(message: eraftpb::Message) -> Message {
        let to = NodeId::new(message.to).expect("raft-rs addresses its messages");
        Message { to, term: Term::new(message.term), body: Body::from_raft(message) }
    }

    /// Converts the message for raft-rs, with `from` as its sender.
    pub(super) fn into_raft(self, from: NodeId) -> eraftpb::Message {
        let mut message = self.body.into_raft();
        message.from = from.value();
        message.to = self.to.value();
        message.term = self.term.value();
        message
    }

    /// Estimates the encoded length of the entries, in bytes. All other content is short.
    pub(crate) fn estimated_entries_bytes(&self) -> usize {
        let Body::Append { entries, .. } = &self.body else { return 0 };
        entries.iter().map(|entry| entry.length() + ENTRY_HEADER_BYTES_MAX).sum()
    }
}

impl Body {
    fn from_raft(mut message: eraftpb::Message) -> Body {
        let commit = LogIndex::new(message.commit);
        let index = LogIndex::new(message.index);
        let log_term = Term::new(message.log_term);
        let context = from_protobuf_bytes(message.take_context());
        match message.get_msg_type() {
            MessageType::MsgAppend => {
                let entries = message.take_entries().into_iter().map(Entry::from_raft).collect();
                Body::Append { previous: Position { index, term: log_term }, commit, entries }
            }
            MessageType::MsgAppendResponse if message.reject => {
                let hint = Position { index: LogIndex::new(message.reject_hint), term: log_term };
                Body::AppendRejected { index, hint, commit }
            }
            MessageType::MsgAppendResponse => Body::AppendAccepted { index, commit },
            MessageType::MsgRequestVote => Body::Vote(Ballot::from_raft(&message, &context)),
            MessageType::MsgRequestPreVote => Body::PreVote(Ballot::from_raft(&message, &context)),
            MessageType::MsgRequestVoteResponse => Body::VoteResponse(Verdict::from_raft(&message)),
            MessageType::MsgRequestPreVoteResponse => Body::PreVoteResponse(Verdict::from_raft(&message)),
            MessageType::MsgHeartbeat => Body::Heartbeat { commit, context },
            MessageType::MsgHeartbeatResponse => Body::HeartbeatResponse { commit, context },
            MessageType::MsgTimeoutNow => Body::TimeoutNow,
            local_type @ (MessageType::MsgHup
            | MessageType::MsgBeat
            | MessageType::MsgPropose
            | MessageType::MsgTransferLeader
            | MessageType::MsgUnreachable
            | MessageType::MsgSnapshot
            | MessageType::MsgSnapStatus
            | MessageType::MsgCheckQuorum
            | MessageType::MsgReadIndex
            | MessageType::MsgReadIndexResp) => unreachable!("{local_type:?} never leaves a node"),
        }
    }

    fn into_raft(self) -> eraftpb::Message {
        let mut message = eraftpb::Message::default();
        match self {
            Body::Append { previous, commit, entries } => {
                message.set_msg_type(MessageType::MsgAppend);
                message.index = previous.index.value();
                message.log_term = previous.term.value();
                message.commit = commit.value();
                message.set_entries(entries.into_iter().map(Entry::into_raft).collect());
            }
            Body::AppendAccepted { index, commit } => {
                message.set_msg_type(MessageType::MsgAppendResponse);
                message.index = index.value();
                message.commit = commit.value();
            }
            Body::AppendRejected { index, hint, commit } => {
                message.set_msg_type(MessageType::MsgAppendResponse);
                message.reject = true;
                message.index = index.value();
                message.reject_hint = hint.index.value();
                message.log_term = hint.term.value();
                message.commit = commit.value();
            }
            Body::Vote(ballot) => ballot.write_to(&mut message, MessageType::MsgRequestVote),
            Body::PreVote(ballot) => ballot.write_to(&mut message, MessageType::MsgRequestPreVote),
            Body::VoteResponse(verdict) => {
                verdict.write_to(&mut message, MessageType::MsgRequestVoteResponse);
            }
            Body::PreVoteResponse(verdict) => {
                verdict.write_to(&mut message, MessageType::MsgRequestPreVoteResponse);
            }
            Body::Heartbeat { commit, context } => {
                message.set_msg_type(MessageType::MsgHeartbeat);
                message.commit = commit.value();
                message.context = to_protobuf_bytes(context);
            }
            Body::HeartbeatResponse { commit, context } => {
                message.set_msg_type(MessageType::MsgHeartbeatResponse);
                message.commit = commit.value();
                message.context = to_protobuf_bytes(context);
            }
            Body::TimeoutNow => message.set_msg_type(MessageType::MsgTimeoutNow),
        }
        message
    }
}

impl Ballot {
    fn from_raft(message: &eraftpb::Message, context: &[u8]) -> Ballot {
        let last = Position { index: LogIndex::new(message.index), term: Term::new(message.log_term) };
        Ballot { last, commit: commit_position(message), transfer: context == CAMPAIGN_TRANSFER }
    }

    fn write_to(self, message: &mut eraftpb::Message, message_type: MessageType) {
        message.set_msg_type(message_type);
        message.index = self.last.index.value();
        message.log_term = self.last.term.value();
        message.commit = self.commit.index.value();
        message.commit_term = self.commit.term.value();
        if self.transfer {
            message.context = to_protobuf_bytes(Bytes::from_static(CAMPAIGN_TRANSFER));
        }
    }
}

impl Verdict {
    fn from_raft(message: &eraftpb::Message) -> Verdict {
        Verdict { granted: !message.reject, commit: commit_position(message) }
    }

    fn write_to(self, message: &mut eraftpb::Message, message_type: MessageType) {
        message.set_msg_type(message_type);
        message.reject = !self.granted;
        message.commit = self.commit.index.value();
        message.commit_term = self.commit.term.value();
    }
}

/// Returns the last committed entry that a vote request or a vote response reports.
fn commit_position(message: &eraftpb::Message) -> Position {
    Position { index: LogIndex::new(message.commit), term: Term::new(message.commit_term) }
}

impl Entry {
    /// Creates an entry that holds a command.
    #[must_use]
    pub fn of_command(at: Position, command: impl Into<Bytes>) -> Entry {
        Entry { at, content: Content::Command(command.into()) }
    }

    /// Returns the command, if the entry holds one that is not empty.
    #[must_use]
    pub fn command(&self) -> Option<&Bytes> {
        match &self.content {
            Content::Command(command) if !command.is_empty() => Some(command),
            Content::Command(_) | Content::Change(_) => None,
        }
    }

    /// Returns the length of the content, in bytes.
    #[must_use]
    pub fn length(&self) -> usize {
        match &self.content {
            Content::Command(command) => command.len(),
            Content::Change(change) => change.encode().len(),
        }
    }

    pub(super) fn from_raft(mut entry: eraftpb::Entry) -> Entry {
        let position = Position { index: LogIndex::new(entry.index), term: Term::new(entry.term) };
        let content = match entry.get_entry_type() {
            EntryType::EntryNormal => Content::Command(from_protobuf_bytes(entry.take_data())),
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => {
                let change = Change::decode(entry.get_context());
                Content::Change(change.expect("a change in the log was encoded here"))
            }
        };
        Entry { at: position, content }
    }

    pub(super) fn into_raft(self) -> eraftpb::Entry {
        let mut entry = self.content.into_raft();
        entry.index = self.at.index.value();
        entry.term = self.at.term.value();
        entry
    }
}

impl Content {
    /// Converts the content into an entry of raft-rs.
    ///
    /// A membership change is stored in the entry's `context`, in this crate's encoding. The entry's `data` stays empty,
    /// because raft-rs reads `data` only while the change is proposed.
    pub(super) fn into_raft(self) -> eraftpb::Entry {
        let mut entry = eraftpb::Entry::default();
        match self {
            Content::Command(command) => entry.data = to_protobuf_bytes(command),
            Content::Change(change) => {
                entry.set_entry_type(EntryType::EntryConfChangeV2);
                entry.context = change.encode().into();
            }
        }
        entry
    }
}

/// An [`Entry`] whose command borrows from the encoded message.
#[derive(Deserialize)]
struct EncodedEntry<'a> {
    at: Position,
    #[serde(borrow)]
    content: EncodedContent<'a>,
}

/// A [`Content`] whose command is borrowed. Both must have the same variants in the same order.
#[derive(Deserialize)]
enum EncodedContent<'a> {
    Command(&'a [u8]),
    Change(Change),
}

/// Decodes entries whose commands share one allocation.
///
/// A follower keeps all of them in its log until a snapshot replaces them. Separate allocations would be
/// slower to make, to share and to free.
fn decode_into_shared_buffer<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Entry>, D::Error> {
    let encoded_entries = Vec::<EncodedEntry<'de>>::deserialize(deserializer)?;
    let command_len = |entry: &EncodedEntry<'_>| match entry.content {
        EncodedContent::Command(command) => command.len(),
        EncodedContent::Change(_) => 0,
    };
    let mut buffer = BytesMut::with_capacity(encoded_entries.iter().map(command_len).sum());
    let decode_entry = |EncodedEntry { at, content }| match content {
        EncodedContent::Command(command) => {
            buffer.extend_from_slice(command);
            // `split` takes the bytes just written, and leaves the spare capacity for the next commands.
            Entry::of_command(at, buffer.split())
        }
        EncodedContent::Change(change) => Entry { at, content: Content::Change(change) },
    };
    Ok(encoded_entries.into_iter().map(decode_entry).collect())
}
