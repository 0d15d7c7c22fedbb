//! A faulty member that sends forged Raft messages, which no correct member sends.
//!
//! Raft does not tolerate Byzantine members, and this library does not claim to. But some forged messages are easy to
//! detect, because they contradict themselves or the state of the receiver. The receiver rejects those when they
//! arrive (`raft::guard`); otherwise they would stop the node. Each message that is forged here must be rejected.
//!
//! `forger` and `victim` are numbers of hosts. A host's number differs from its node ID once a new node has joined on that host.

use rivven_cluster::id::{LogIndex, NodeId, Term};
use rivven_cluster::node::{Input, Message as NodeMessage};
use rivven_cluster::raft::{
    BIRTH, Ballot, Body, Entry, Indexes, Message, Position, Role, SoftState, Verdict,
};
use rivven_cluster::rng::Stream;

use super::event::Event;
use super::{World, fault_stream_key};
use crate::cluster::app::Application;
use crate::cluster::checkers::{Exemption, Rule};
use crate::cluster::world::identities::node_id;
use crate::kit::faults::{Fault, FaultKind};
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::choice::Draw;
use crate::reachable;

/// Number of the kinds of forged messages in [`random_forgery`].
const FORGERY_KIND_COUNT: u64 = 18;
/// Commit index that is valid in any heartbeat.
const NO_COMMIT: u64 = 0;
/// Node ID that no member has.
const UNKNOWN_NODE: u64 = 99;

/// State of the victim that the forged messages are built from.
struct VictimState {
    id: NodeId,
    soft_state: SoftState,
    indexes: Indexes,
    /// A node other than the sender and the victim.
    third_node: NodeId,
}

/// A forged message.
struct Forgery {
    /// Node ID that the message claims to come from.
    claimed_sender: NodeId,
    message: Message,
}

/// The state of a node that a dropped message leaves unchanged.
#[derive(Eq, PartialEq)]
struct RaftState {
    term: Term,
    commit_index: LogIndex,
    last_index: LogIndex,
}

/// Numbers of messages that a node has not handled.
#[derive(Default, Eq, PartialEq)]
struct DropCounts {
    /// Rejected as invalid.
    rejected: u64,
    /// Dropped because the disk does not respond.
    stalled: u64,
}

/// Which Raft messages a node checks with `raft::guard`. It drops the others without counting them.
#[derive(Clone, Copy)]
enum MessageFilter {
    /// The guard checks every message.
    Open,
    /// The node may be restoring a snapshot, and its log must not grow meanwhile.
    Restoring,
    /// The node has halted. Its process runs until the reason is durable.
    Halted,
}

impl MessageFilter {
    fn may_drop(self, body: &Body) -> bool {
        match self {
            MessageFilter::Open => false,
            MessageFilter::Restoring => matches!(body, Body::Append { .. }),
            MessageFilter::Halted => true,
        }
    }
}

impl<A: Application> World<A> {
    /// Sends a forged message to a random node, and schedules the next one while the fault lasts.
    pub(super) fn forge_and_reschedule(&mut self, fault_index: usize) {
        let fault_window = self.scenario.faults[fault_index].clone();
        let Fault::Forgery { node: forger } = fault_window.fault else { return };
        let fault_ends_at = fault_window.ends * MILLISECOND;
        if self.now >= fault_ends_at {
            return;
        }
        // The stream is copied, because sending a message borrows the whole world.
        let mut rng = self.choices.stream(Draw::Fault, fault_stream_key(fault_window.id)).clone();
        let host_count = self.scenario.shape.nodes;
        // The upper bound is exclusive.
        let victim = rng.between(1, host_count + 1);
        let delay_millis = rng.between(2, 20);
        // A node whose database lacks the state of its state machine ignores Raft appends.
        let lacks_state = self.host(victim).node().is_some_and(|victim_node| victim_node.lacks_state());
        if lacks_state {
            self.checkers.record_exemption(Exemption::ForgeryDropped);
        } else if victim != forger && !self.host(victim).is_deferring_events() {
            self.send_and_check_forgery(fault_window.id, forger, victim, &mut rng);
        }
        // Put the copy of the stream back, so that the next forgery continues it.
        *self.choices.stream(Draw::Fault, fault_stream_key(fault_window.id)) = rng;
        self.queue.push(self.now + delay_millis * MILLISECOND, Event::Forge { fault_index });
    }

    /// Sends a forged message from the host `forger` to the host `victim`, and checks that the victim rejects or drops it.
    fn send_and_check_forgery(&mut self, fault_id: u64, forger: u64, victim: u64, rng: &mut Stream) {
        let drops_before = self.drop_counts(victim);
        let message_filter = self.message_filter(victim);
        let raft_before = self.raft_state(victim);
        let sent_message = self.send_forged_message(forger, victim, rng);
        let drops_after = self.drop_counts(victim);
        // `Rule::Lies` requires that a node rejects each forged message.
        if drops_after.rejected > drops_before.rejected {
            self.fault_effects.record(fault_id, FaultKind::Forgery);
            reachable!(self.coverage, ForgeryRefused);
            self.checkers.count_check(Rule::Lies);
            return;
        }
        let Some(message) = sent_message else { return };
        let is_dropped_silently =
            message_filter.may_drop(&message.body) && self.raft_state(victim) == raft_before;
        let is_counted_as_dropped = drops_after != drops_before;
        if is_counted_as_dropped || is_dropped_silently {
            self.checkers.record_exemption(Exemption::ForgeryDropped);
        } else {
            self.checkers.record_violation(
                Rule::Lies,
                format!("node {victim} accepts a forged message of node {forger}: {message:?}"),
            );
        }
    }

    fn message_filter(&mut self, host_number: u64) -> MessageFilter {
        let Some(running_node) = self.host(host_number).node() else {
            return MessageFilter::Open;
        };
        let is_state_ahead_of_log = running_node
            .indexes()
            .is_some_and(|indexes| running_node.machine_status().applied > indexes.commit);
        // `Some(false)` means that a task holds the state machine, and that it applies no entries.
        let has_task_without_entries = running_node.pending_task() == Some(false);
        if running_node.status().halted.is_some() {
            MessageFilter::Halted
        } else if has_task_without_entries || is_state_ahead_of_log {
            // The node does not distinguish a restore from the other tasks that apply no entries.
            MessageFilter::Restoring
        } else {
            MessageFilter::Open
        }
    }

    fn raft_state(&mut self, host_number: u64) -> Option<RaftState> {
        let process = self.host(host_number).process.as_ref()?;
        let indexes = process.indexes()?;
        Some(RaftState {
            term: process.soft_state()?.term,
            commit_index: indexes.commit,
            last_index: indexes.last,
        })
    }

    fn drop_counts(&mut self, host_number: u64) -> DropCounts {
        let Some(running_node) = self.host(host_number).node() else { return DropCounts::default() };
        let stats = running_node.status().stats;
        DropCounts { rejected: stats.refused.values().sum(), stalled: stats.stalled }
    }

    /// Sends a forged message to the victim and returns it. Returns `None` if the victim does not run or has no Raft
    /// state.
    fn send_forged_message(&mut self, forger: u64, victim: u64, rng: &mut Stream) -> Option<Message> {
        let host_count = self.scenario.shape.nodes;
        let process = self.host(victim).process.as_ref()?;
        let soft_state = process.soft_state()?;
        let indexes = process.indexes()?;
        // Without a third host, the roster maps the unknown number to the same, unknown node ID.
        let third_host = (1..=host_count)
            .find(|host_number| *host_number != forger && *host_number != victim)
            .unwrap_or(UNKNOWN_NODE);
        let forger_id = node_id(self.roster.node_id_on(forger));
        let victim_state = VictimState {
            id: node_id(self.roster.node_id_on(victim)),
            soft_state,
            indexes,
            third_node: node_id(self.roster.node_id_on(third_host)),
        };
        let Forgery { claimed_sender, message } = random_forgery(forger_id, &victim_state, rng);
        self.deliver_input(
            victim,
            Input::Message { from: claimed_sender, message: NodeMessage::Raft(message.clone()) },
        );
        Some(message)
    }
}

/// Draws a message that contradicts itself or the state of the victim.
fn random_forgery(forger_id: NodeId, victim: &VictimState, rng: &mut Stream) -> Forgery {
    let to = victim.id;
    let last_index = victim.indexes.last;
    let term = victim.soft_state.term;
    let next_term = Term::new(term.value() + 1);
    let message_in = |term: Term, body: Body| Message { to, term, body };
    let vote_granted = Verdict { granted: true, commit: Position::default() };
    let is_leader = victim.soft_state.role == Role::Leader;
    let mut claimed_sender = forger_id;
    // A kind whose condition does not hold falls through to the last arm.
    let message = match rng.below(FORGERY_KIND_COUNT) {
        // A message for another node.
        0 => Message { to: victim.third_node, term, body: Body::VoteResponse(vote_granted) },
        // A vote from a node that is not a member.
        1 => {
            claimed_sender = node_id(UNKNOWN_NODE);
            message_in(next_term, Body::VoteResponse(vote_granted))
        }
        // A message from the victim itself.
        2 => {
            claimed_sender = victim.id;
            message_in(next_term, heartbeat(NO_COMMIT))
        }
        // Term 0, which has no leader.
        3 => message_in(Term::new(0), append(Position::default(), vec![])),
        // A term that is about to overflow.
        4 => message_in(Term::new(u64::MAX - rng.below(3)), heartbeat(NO_COMMIT)),
        // Entries with a gap.
        5 => {
            message_in(next_term, append(Position::default(), vec![entry(1, next_term), entry(3, next_term)]))
        }
        // Entries whose terms decrease.
        6 => {
            let entries = vec![entry(last_index.value() + 1, next_term), entry(last_index.value() + 2, term)];
            message_in(next_term, append(position(last_index, term), entries))
        }
        // An index that is about to overflow.
        7 => message_in(
            next_term,
            append(position(LogIndex::new(u64::MAX - 1), term), vec![entry(u64::MAX, next_term)]),
        ),
        // A previous entry of term 0.
        8 => {
            let index_beyond_log = LogIndex::new(last_index.value() + 1 + rng.below(9));
            message_in(next_term, append(position(index_beyond_log, Term::new(0)), vec![]))
        }
        // An entry in the place of a committed one.
        9 => message_in(next_term, append_over_committed_entry(victim, next_term)),
        // A commit index beyond the end of the log.
        10 => message_in(next_term, heartbeat(last_index.value() + 1 + rng.below(5))),
        // An acknowledgment of entries that the leader does not have.
        11 if is_leader => {
            let index_beyond_log = LogIndex::new(last_index.value() + 1 + rng.below(5));
            message_in(term, Body::AppendAccepted { index: index_beyond_log, commit: index_beyond_log })
        }
        // A rejection of entries that the leader does not have.
        12 if is_leader => {
            let index_beyond_log = LogIndex::new(last_index.value() + 9);
            let hint = position(index_beyond_log, term);
            message_in(
                term,
                Body::AppendRejected { index: index_beyond_log, hint, commit: LogIndex::default() },
            )
        }
        // A second leader in the same term.
        13 if is_leader => message_in(term, heartbeat(NO_COMMIT)),
        // A leadership transfer from a node that does not lead.
        14 if victim.soft_state.leader != Some(forger_id) => message_in(term, Body::TimeoutNow),
        // A vote that the victim cannot have requested, because its log is not durable yet.
        15 if !is_leader && victim.indexes.persisted < last_index => {
            message_in(term, Body::VoteResponse(vote_granted))
        }
        // A heartbeat with a malformed read context.
        16 => {
            let commit = LogIndex::default();
            let context = bytes::Bytes::from_static(b"a read");
            message_in(next_term, Body::Heartbeat { commit, context })
        }
        // A candidate whose last entry has term 0.
        _ => {
            let last = position(last_index, Term::new(0));
            let ballot = Ballot { last, commit: Position::default(), transfer: false };
            message_in(next_term, Body::Vote(ballot))
        }
    };
    Forgery { claimed_sender, message }
}

fn position(index: LogIndex, term: Term) -> Position {
    Position { index, term }
}

fn entry(index: u64, term: Term) -> Entry {
    Entry::of_command(position(LogIndex::new(index), term), "a lie")
}

fn heartbeat(commit_index: u64) -> Body {
    Body::Heartbeat { commit: LogIndex::new(commit_index), context: bytes::Bytes::new() }
}

fn append(previous: Position, entries: Vec<Entry>) -> Body {
    Body::Append { previous, commit: LogIndex::default(), entries }
}

/// Returns an append that replaces the last committed entry. Earlier entries may be compacted already.
fn append_over_committed_entry(victim: &VictimState, term: Term) -> Body {
    let commit_index = victim.indexes.commit.value();
    // `BIRTH` is the position at which the log of a new cluster starts.
    if commit_index <= BIRTH.index.value() {
        // No entry is committed yet. Send a previous entry of term 0 instead, at an arbitrary index.
        return append(position(LogIndex::new(9), Term::new(0)), vec![]);
    }
    append(position(LogIndex::new(commit_index - 1), BIRTH.term), vec![entry(commit_index, term)])
}
