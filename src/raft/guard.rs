//! Validates each message from a peer before raft-rs receives it.
//!
//! raft-rs trusts its caller, so a message from a buggy, outdated or hostile peer can make it panic or corrupt its
//! state. For example, an append with term 0 is mistaken for a local message and resets the term, an acknowledgment of
//! entries that were never sent commits them, and a heartbeat with a commit index beyond the end of the log causes a
//! panic. This module compares each message with the node's state. It drops a message that no correct peer can send,
//! and counts it by reason.
//!
//! Message types that peers must never send, such as forwarded proposals, need no check, because [`Body`] has no
//! variant for them.

use raft::{RawNode, StateRole};

use super::log::{BIRTH, INDEX_MAX, Log};
use super::message::{Body, Entry, Message, Position, READ_CONTEXT_BYTES, Verdict};
use crate::base::id::{LogIndex, NodeId, Term};

/// Maximum amount by which the term of a message may exceed the term of this node.
pub(super) const TERM_JUMP_MAX: u64 = 1 << 20;

/// The reason why Raft rejected a message from a peer. Unless noted otherwise, the message had no effect.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, serde::Serialize, serde::Deserialize)]
#[non_exhaustive]
pub enum Refusal {
    /// The message is for another node.
    Misaddressed,
    /// The sender uses the ID of this node, or is not a member and sends a message that only members may send.
    ///
    /// A lagging node may not know all members, so it accepts the messages of unknown leaders and candidates (Raft §6).
    #[doc(alias = "UnknownSender")]
    Stranger,
    /// The sender was removed from the group.
    #[doc(alias = "RemovedSender")]
    Departed,
    /// The term is 0, which raft-rs uses for its local messages.
    TermZero,
    /// The term is more than 2^20 ahead of this node's term, which is implausible.
    ///
    /// If the sender is a member, this node raises its own term by 2^20. It thereby catches up eventually with a member
    /// whose term was pushed far ahead, instead of excluding that member permanently.
    TermTooFarAhead,
    /// The entries have gaps, decreasing terms, terms above that of the message, or indexes that are too large.
    MalformedAppend,
    /// An entry contradicts one that is committed on this node. A member has lost acknowledged entries.
    ContradictsCommitted,
    /// The commit index of a heartbeat is beyond the end of this node's log.
    CommitBeyondLog,
    /// The message acknowledges, or refers to, entries that this node does not have.
    AckBeyondLog,
    /// A vote response arrived before this node's log was durable, so the node cannot have requested it.
    PrematureVote,
    /// A `TimeoutNow` arrived before this node's log was durable. A correct leader waits for the acknowledgment first.
    PrematureHandOver,
    /// A vote request or response has an index without a term, or a term without an index.
    MalformedBallot,
    /// The context of a heartbeat does not have the length of a read ID.
    MalformedContext,
    /// A `TimeoutNow` or a snapshot did not come from the current leader.
    NotFromLeader,
    /// A snapshot has an invalid position or membership, or this node is not one of its members.
    MalformedSnapshot,
    /// A snapshot that this node does not need, because its log already contains that position.
    SnapshotBehind,
    /// Another node claims to lead the term in which this node leads. Election safety (Raft §5.2) is broken.
    SecondLeader,
    /// A vote request arrived while this node has promised its leader not to vote for another candidate.
    ///
    /// The promise protects the leader lease (Raft thesis §6.4.1). This is not a fault: the candidate retries after its
    /// next election timeout.
    VotePromised,
}

impl Refusal {
    /// All reasons.
    pub const ALL: [Refusal; 18] = [
        Refusal::Misaddressed,
        Refusal::Stranger,
        Refusal::Departed,
        Refusal::TermZero,
        Refusal::TermTooFarAhead,
        Refusal::MalformedAppend,
        Refusal::ContradictsCommitted,
        Refusal::CommitBeyondLog,
        Refusal::AckBeyondLog,
        Refusal::PrematureVote,
        Refusal::PrematureHandOver,
        Refusal::MalformedBallot,
        Refusal::MalformedContext,
        Refusal::NotFromLeader,
        Refusal::MalformedSnapshot,
        Refusal::SnapshotBehind,
        Refusal::SecondLeader,
        Refusal::VotePromised,
    ];

    /// Returns whether the rejected message shows that a safety property of the cluster has already been violated.
    #[must_use]
    pub fn is_alarming(self) -> bool {
        matches!(self, Refusal::ContradictsCommitted | Refusal::CommitBeyondLog | Refusal::SecondLeader)
    }
}

/// Checks whether `message` may be passed to raft-rs. `from` is the authenticated sender.
pub(super) fn check_message(
    recipient: &Recipient<'_>,
    from: NodeId,
    message: &Message,
) -> Result<(), Refusal> {
    let raft = &recipient.raw_node.raft;
    recipient.check_envelope(from, message)?;
    if message.term.value() < raft.term {
        // raft-rs ignores the content of a message of an earlier term, so it needs no check. It may legitimately
        // contradict entries that were committed since.
        return Ok(());
    }
    match &message.body {
        Body::Append { previous, entries, .. } => recipient.check_append(message.term, *previous, entries),
        Body::AppendAccepted { index, commit } => recipient.check_acknowledged_indexes(&[*index, *commit]),
        Body::AppendRejected { index: rejected_index, hint, commit } => {
            // The hint is the last position at which the logs may match. All logs match at `BIRTH`, the cluster's bootstrap.
            let is_hint_valid =
                (BIRTH.index..=*rejected_index).contains(&hint.index) && hint.term <= message.term;
            require(is_hint_valid, Refusal::AckBeyondLog)?;
            recipient.check_acknowledged_indexes(&[hint.index, *commit])
        }
        Body::Vote(request) | Body::PreVote(request) => {
            // The promise does not apply to a leadership transfer, because the leader has given up its lease.
            require(request.transfer || !recipient.has_promised_not_to_vote, Refusal::VotePromised)?;
            require(
                is_valid_position(request.last) && is_valid_position(request.commit),
                Refusal::MalformedBallot,
            )
        }
        Body::VoteResponse(response) | Body::PreVoteResponse(response) => {
            recipient.check_vote_response(*response)
        }
        Body::Heartbeat { commit, context } => {
            recipient.check_no_second_leader(message.term)?;
            require(is_valid_read_context(context), Refusal::MalformedContext)?;
            require(commit.value() <= recipient.last_index(), Refusal::CommitBeyondLog)
        }
        Body::HeartbeatResponse { commit, .. } => recipient.check_acknowledged_indexes(&[*commit]),
        Body::TimeoutNow => {
            let is_from_leader = raft.leader_id == from.value() && message.term.value() == raft.term;
            require(is_from_leader, Refusal::NotFromLeader)?;
            // raft-rs elects the only voter at once, and panics if its log is not durable.
            require(recipient.is_log_durable, Refusal::PrematureHandOver)
        }
    }
}

/// Returns whether `message` is an append or a heartbeat that a correct leader could send, whatever this node's state.
pub(crate) fn is_well_formed_leader_message(message: &Message) -> bool {
    let is_body_valid = if let Body::Append { previous, entries, .. } = &message.body {
        check_entry_sequence(message.term, *previous, entries).is_ok()
    } else if let Body::Heartbeat { context, .. } = &message.body {
        is_valid_read_context(context)
    } else {
        false
    };
    is_body_valid && is_valid_term(message.term)
}

/// Checks that entries follow `previous` without a gap, and that terms never decrease (Raft §5.3).
fn check_entry_sequence(leader_term: Term, previous: Position, entries: &[Entry]) -> Result<(), Refusal> {
    require(is_valid_position(previous) && previous.term <= leader_term, Refusal::MalformedAppend)?;
    let mut last_position = previous;
    for entry in entries {
        let Position { index, term } = entry.at;
        let has_next_index = last_position.index.value().checked_add(1) == Some(index.value());
        let has_valid_term = is_valid_term(term) && (last_position.term..=leader_term).contains(&term);
        require(has_next_index && has_valid_term, Refusal::MalformedAppend)?;
        last_position = entry.at;
    }
    require(last_position.index.value() <= INDEX_MAX, Refusal::MalformedAppend)
}

/// State of the receiving node that messages are compared with.
pub(super) struct Recipient<'a> {
    /// State of raft-rs.
    pub(super) raw_node: &'a RawNode<Log>,
    /// Whether every entry that was ever appended is durable, including those that were replaced since.
    pub(super) is_log_durable: bool,
    /// Whether the node has promised its leader to elect no other leader. See [`promise`](super::promise).
    pub(super) has_promised_not_to_vote: bool,
}

impl Recipient<'_> {
    fn last_index(&self) -> u64 {
        self.raw_node.raft.raft_log.last_index()
    }

    fn is_leader(&self) -> bool {
        self.raw_node.raft.state == StateRole::Leader
    }

    /// Checks the receiver, the sender and the term.
    fn check_envelope(&self, from: NodeId, message: &Message) -> Result<(), Refusal> {
        let raft = &self.raw_node.raft;
        require(message.to.value() == raft.id, Refusal::Misaddressed)?;
        require(from.value() != raft.id, Refusal::Stranger)?;
        self.check_sender(from, &message.body)?;
        require(is_valid_term(message.term), Refusal::TermZero)?;
        let term_max = raft.term.saturating_add(TERM_JUMP_MAX);
        require(message.term.value() <= term_max, Refusal::TermTooFarAhead)
    }

    /// Checks that this sender may send this kind of message.
    ///
    /// Members may send anything, and removed members nothing. An unknown node may send the requests of a leader or
    /// a candidate. A member that was suspended for a damaged disk counts as unknown, because it may have rejoined in entries
    /// that this node lacks.
    fn check_sender(&self, from: NodeId, body: &Body) -> Result<(), Refusal> {
        let membership = self.raw_node.store().membership();
        if membership.contains(from) {
            return Ok(());
        }
        require(!membership.removed().contains(&from), Refusal::Departed)?;
        match body {
            Body::Append { .. } | Body::Heartbeat { .. } | Body::Vote(_) | Body::PreVote(_) => Ok(()),
            Body::AppendAccepted { .. }
            | Body::AppendRejected { .. }
            | Body::VoteResponse(_)
            | Body::PreVoteResponse(_)
            | Body::HeartbeatResponse { .. }
            | Body::TimeoutNow => Err(Refusal::Stranger),
        }
    }

    fn check_append(&self, term: Term, previous: Position, entries: &[Entry]) -> Result<(), Refusal> {
        self.check_no_second_leader(term)?;
        check_entry_sequence(term, previous, entries)?;
        for entry in entries {
            self.check_agrees_with_committed(entry.at)?;
        }
        Ok(())
    }

    /// Checks that a committed entry never changes (Raft §5.4.3).
    fn check_agrees_with_committed(&self, position: Position) -> Result<(), Refusal> {
        let raft_log = &self.raw_node.raft.raft_log;
        let index = position.index.value();
        let is_committed = index <= raft_log.committed;
        // The log also knows the term of the entry just before its first one.
        let is_term_known = index >= raft_log.first_index() - 1;
        if !is_committed || !is_term_known {
            return Ok(());
        }
        require(raft_log.match_term(index, position.term.value()), Refusal::ContradictsCommitted)
    }

    /// Checks that this node does not lead `term`, which the sender claims to lead (Raft §5.2).
    fn check_no_second_leader(&self, term: Term) -> Result<(), Refusal> {
        let leads_same_term = self.is_leader() && term.value() == self.raw_node.raft.term;
        require(!leads_same_term, Refusal::SecondLeader)
    }

    /// If this node is the leader, checks that a peer acknowledges only entries that are in its log.
    fn check_acknowledged_indexes(&self, indexes: &[LogIndex]) -> Result<(), Refusal> {
        let is_within_log = indexes.iter().all(|index| index.value() <= self.last_index());
        require(!self.is_leader() || is_within_log, Refusal::AckBeyondLog)
    }

    /// Checks a response to a vote request. A candidate sends the request only once its log is durable, so a response
    /// cannot arrive earlier. A leader may get late responses while it is writing new entries.
    fn check_vote_response(&self, response: Verdict) -> Result<(), Refusal> {
        require(is_valid_position(response.commit), Refusal::MalformedBallot)?;
        require(self.is_leader() || self.is_log_durable, Refusal::PrematureVote)
    }
}

/// Returns whether index and term are both 0, which means "no entry", or both not 0.
fn is_valid_position(position: Position) -> bool {
    let has_index = position.index != LogIndex::new(0);
    let has_term = position.term != Term::new(0);
    has_index == has_term
}

/// Returns whether `term` is not 0, which raft-rs reserves for its local messages.
fn is_valid_term(term: Term) -> bool {
    term > Term::new(0)
}

/// Returns whether the context of a heartbeat is empty or has the length of a read ID.
fn is_valid_read_context(context: &[u8]) -> bool {
    context.is_empty() || context.len() == READ_CONTEXT_BYTES
}

fn require(condition: bool, refusal: Refusal) -> Result<(), Refusal> {
    if condition { Ok(()) } else { Err(refusal) }
}
