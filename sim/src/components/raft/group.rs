//! The members and the network between them, with the rules that their outputs must follow.

use bytes::Bytes;
use rivven_cluster::id::{LogIndex, NodeId, RequestId, Term};
use rivven_cluster::machine::Machine;
use rivven_cluster::primitives::to_usize;
use rivven_cluster::raft::{
    BIRTH, Content, Entry, HardState, Input, Membership, Message, Output, Proposal, Recovered, Refusal, Role,
    Snapshot,
};
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::time::Instant;

use super::marks::Mark;
use super::member::{HeldMessage, Member};
use super::settings::Settings;
use crate::components::MarkCounts;
use crate::kit::runtime::choice::below;

/// Maximum number of messages in flight. If there are more, the oldest are lost.
const MESSAGES_IN_FLIGHT_MAX: usize = 64;
/// The fault level with the most early timeouts and restarts.
pub(super) const FAULT_LEVEL_MAX: usize = 3;
/// Sum of the weights of all steps at fault level 0.
const BASE_WEIGHT: usize = 61;
/// Weight that each fault level adds, half of it to timeouts and half to restarts.
const WEIGHT_PER_FAULT_LEVEL: usize = 6;
/// A forged message has a random term below this one.
const FORGED_TERM_END: u64 = 8;

/// The members of one Raft group, their network, and what the checks have seen of them.
pub(super) struct Group {
    pub(super) rng: Stream,
    pub(super) settings: Settings,
    /// The members in the order of their IDs, which begin at 1. A `member_index` is a position in this list.
    pub(super) members: Vec<Member>,
    /// The network, oldest message first.
    pub(super) messages_in_flight: Vec<SentMessage>,
    /// The member whose incoming messages are lost; `None` if no member is isolated.
    pub(super) isolated_member_index: Option<usize>,
    /// Leader of each term (Raft §5.2).
    leaders: SortedMap<Term, NodeId>,
    /// Entry that was applied at each index (Raft §5.4.3).
    pub(super) committed_entries: SortedMap<LogIndex, Entry>,
    /// The committed memberships, oldest first.
    pub(super) committed_memberships: Vec<Membership>,
    /// Number of the latest proposal or ReadIndex round.
    pub(super) last_request_number: u64,
    /// How often timers fire early and processes crash, from 0 to [`FAULT_LEVEL_MAX`].
    pub(super) fault_level: usize,
    /// Whether messages may be forged in ways that their receiver cannot detect.
    pub(super) allows_forgery: bool,
    /// Whether a forged message was delivered. From then on, the members need not agree.
    pub(super) has_forged_message: bool,
    pub(super) verbose: bool,
    /// How often each rare situation has occurred.
    pub(super) marks: MarkCounts,
}

#[derive(Clone)]
pub(super) struct SentMessage {
    pub(super) from: NodeId,
    pub(super) message: Message,
}

/// The next timer of a member. Timers are ordered by their time.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Timer {
    due_at: Instant,
    member_index: usize,
}

impl Group {
    pub(super) fn new(mut rng: Stream, membership: &Membership, settings: &Settings) -> Group {
        // `BIRTH` is the position at which the log of every new group begins.
        let snapshot = Snapshot { at: BIRTH, membership: membership.clone(), state: Bytes::new() };
        let hard_state = HardState { term: BIRTH.term, vote: None, commit: BIRTH.index };
        let initial_disk = Recovered { snapshot, hard_state, entries: Vec::new() };
        let first_boot_number = 1;
        let start_member =
            |id| Member::start(id, first_boot_number, initial_disk.clone(), Instant::ORIGIN, settings);
        Group {
            allows_forgery: rng.chance(1, 4),
            fault_level: below(&mut rng, FAULT_LEVEL_MAX + 1),
            rng,
            settings: settings.clone(),
            members: membership.members().map(start_member).collect(),
            messages_in_flight: Vec::new(),
            isolated_member_index: None,
            leaders: SortedMap::new(),
            committed_entries: SortedMap::new(),
            committed_memberships: vec![membership.clone()],
            last_request_number: 0,
            has_forged_message: false,
            verbose: false,
            marks: MarkCounts::default(),
        }
    }

    /// Draws from `0..bound`.
    pub(super) fn draw_below(&mut self, bound: usize) -> usize {
        below(&mut self.rng, bound)
    }

    /// Returns the highest log index that any member has applied.
    pub(super) fn highest_applied_index(&self) -> LogIndex {
        self.committed_entries.last_key_value().map_or(BIRTH.index, |(index, _)| *index)
    }

    /// Takes one random step. The fuzz corpus depends on the order and the bounds of the draws.
    pub(super) fn step_with_faults(&mut self) {
        let member_index = self.draw_below(self.members.len());
        let total_weight = BASE_WEIGHT + WEIGHT_PER_FAULT_LEVEL * self.fault_level;
        // The width of each range is the weight of its step.
        match self.draw_below(total_weight) {
            0..=2 => self.fire_timer(member_index),
            3..=34 => self.deliver_with_faults(),
            35..=55 => self.complete_write(member_index),
            56..=59 => self.propose(member_index),
            60 => self.restart(member_index),
            // Only the fault levels above 0 reach these arms.
            roll if roll % 2 == 0 => self.fire_timer(member_index),
            _ => self.restart(member_index),
        }
        self.drain_outputs(member_index);
        let excess_count = self.messages_in_flight.len().saturating_sub(MESSAGES_IN_FLIGHT_MAX);
        self.messages_in_flight.drain(..excess_count);
    }

    /// Takes one step without a fault. The earliest timer fires only if the disks and the network are idle.
    pub(super) fn step_without_faults(&mut self) {
        let member_index = self.draw_below(self.members.len());
        while !self.members[member_index].pending_writes.is_empty() {
            self.complete_write(member_index);
        }
        self.drain_outputs(member_index);
        if !self.messages_in_flight.is_empty() {
            let SentMessage { from, message } = self.messages_in_flight.remove(0);
            self.deliver(from, message);
        } else if self.members.iter().all(|member| member.pending_writes.is_empty()) {
            let Some(timer) = self.earliest_timer() else { return };
            for member in &mut self.members {
                member.now = member.now.max(timer.due_at);
            }
            self.fire_timer(timer.member_index);
            self.drain_outputs(timer.member_index);
        }
    }

    fn earliest_timer(&self) -> Option<Timer> {
        let timers = self.members.iter().enumerate().filter_map(|(member_index, member)| {
            member.raft.deadline().map(|due_at| Timer { due_at, member_index })
        });
        timers.min()
    }

    /// Passes an input to a member, without polling it.
    pub(super) fn pass_input(&mut self, member_index: usize, input: Input) {
        let member = &mut self.members[member_index];
        if self.verbose {
            println!("{} node {} <- {input:?}", member.now, member.id);
        }
        member.raft.handle(member.now, input);
    }

    /// Advances a member's clock to its next deadline, and fires that timer.
    pub(super) fn fire_timer(&mut self, member_index: usize) {
        let member = &mut self.members[member_index];
        if let Some(due_at) = member.raft.deadline() {
            member.now = member.now.max(due_at);
            if self.verbose {
                println!("{} node {} times out", member.now, member.id);
            }
            member.raft.handle_timeout(member.now);
        }
    }

    /// Delivers a message. It may also be lost, get a forged term, or stay in flight as a duplicate.
    fn deliver_with_faults(&mut self) {
        if self.messages_in_flight.is_empty() {
            return;
        }
        // Mostly in order, since otherwise an election hardly ever completes.
        let is_reordered = self.draw_below(4) == 0;
        let message_index = if is_reordered { self.draw_below(self.messages_in_flight.len()) } else { 0 };
        // Each of these faults has a probability of 1/16, and they exclude each other.
        let roll = self.draw_below(16);
        let is_duplicated = roll == 0;
        let is_lost = roll == 1;
        let is_forged = self.allows_forgery && roll == 2;
        let SentMessage { from, mut message } = if is_duplicated {
            self.messages_in_flight[message_index].clone()
        } else {
            self.messages_in_flight.remove(message_index)
        };
        if is_lost {
            return;
        }
        if is_forged {
            self.has_forged_message = true;
            message.term = Term::new(self.rng.below(FORGED_TERM_END));
        }
        self.deliver(from, message);
    }

    pub(super) fn deliver(&mut self, from: NodeId, message: Message) {
        let recipient_index = member_index_of(message.to);
        if self.isolated_member_index != Some(recipient_index) {
            self.pass_input(recipient_index, Input::Message { from, message });
            self.drain_outputs(recipient_index);
        }
    }

    /// Completes the oldest write of a disk, and sends the messages that waited for it.
    pub(super) fn complete_write(&mut self, member_index: usize) {
        let member = &mut self.members[member_index];
        let Some(write_number) = member.complete_write() else { return };
        while let Some(held) = member.held_messages.pop_front_if(|held| held.required_write <= write_number) {
            self.messages_in_flight.push(SentMessage { from: member.id, message: held.message });
        }
        self.pass_input(member_index, Input::Persisted(write_number));
    }

    /// Sends a client's proposal. Three of four go to a leader if there is one, and the others to the given member.
    pub(super) fn propose(&mut self, member_index: usize) {
        let is_fourth_request = self.last_request_number % 4 == 3;
        let recipient_index = match self.members.iter().position(Member::is_leader) {
            Some(leader_index) if !is_fourth_request => leader_index,
            _ => member_index,
        };
        let proposal = self.new_proposal(recipient_index);
        self.pass_input(recipient_index, Input::Propose(vec![proposal]));
        self.drain_outputs(recipient_index);
    }

    /// Makes a unique proposal, to which the member then owes a reply.
    pub(super) fn new_proposal(&mut self, member_index: usize) -> Proposal {
        self.last_request_number += 1;
        let id = RequestId::new(self.last_request_number);
        self.members[member_index].pending_requests.insert(id);
        Proposal { id, command: Bytes::from(self.last_request_number.to_le_bytes().to_vec()) }
    }

    /// Ends a process, and starts another one on its disk.
    fn restart(&mut self, member_index: usize) {
        let member = &mut self.members[member_index];
        if self.verbose {
            println!("{} node {} restarts", member.now, member.id);
        }
        *member =
            Member::start(member.id, member.boot_number + 1, member.disk.clone(), member.now, &self.settings);
    }

    /// Carries out the outputs of a member.
    pub(super) fn drain_outputs(&mut self, member_index: usize) {
        self.apply_committed(member_index);
        while let Some(output) = self.members[member_index].raft.poll() {
            self.handle_output(member_index, output);
            self.apply_committed(member_index);
            self.members[member_index].raft.assert_invariants();
        }
        let member = &self.members[member_index];
        assert!(member.pending_requests.is_empty(), "{:?} have no reply", member.pending_requests);
        // Only a leader has a ReadIndex round in progress, and a new round aborts the previous one.
        let pending_reads_max = if member.is_leader() { 1 } else { 0 };
        assert!(member.pending_reads.len() <= pending_reads_max, "a read round has no reply");
    }

    fn handle_output(&mut self, member_index: usize, output: Output) {
        let member = &mut self.members[member_index];
        if self.verbose {
            println!("{} node {} -> {output:?}", member.now, member.id);
        }
        match output {
            Output::Persist(persist) => member.pending_writes.push_back(persist),
            Output::Send { message, after: Some(required_write) } => {
                member.held_messages.push_back(HeldMessage { required_write, message });
            }
            Output::Send { message, after: None } => {
                self.messages_in_flight.push(SentMessage { from: member.id, message });
            }
            Output::SendSnapshot { to } => {
                member.snapshot_recipients.insert(to);
            }
            Output::Commit(entries) => member.unapplied_entries.extend(entries),
            Output::Appended { ids, .. } | Output::Declined { ids, .. } => {
                for id in ids {
                    let was_pending = member.pending_requests.remove(&id);
                    assert!(was_pending, "{id:?} has two replies");
                }
            }
            Output::ReadAt { round, index } => {
                let applied_at_start =
                    member.pending_reads.remove(&round).expect("a read round has one reply");
                assert!(
                    applied_at_start <= index || self.has_forged_message,
                    "a read at {index} misses entry {applied_at_start}"
                );
                self.marks.add(Mark::Read, 1);
            }
            Output::ReadLost { round } => {
                member.pending_reads.remove(&round).expect("a read round has one reply");
            }
            // After a forged message, the rules below need not hold.
            Output::Standing(_) | Output::Membership(_) | Output::Refused { .. }
                if self.has_forged_message => {}
            // The member's role, term or leader has changed.
            Output::Standing(soft_state) => {
                if soft_state.role == Role::Leader {
                    let leader = *self.leaders.entry(soft_state.term).or_insert(member.id);
                    assert_eq!(leader, member.id, "two members lead in {}", soft_state.term);
                }
            }
            Output::Membership(membership) => {
                assert!(
                    self.committed_memberships.contains(&membership),
                    "{membership:?} was never committed"
                );
            }
            Output::Refused { refusal, .. } => {
                let is_malformed = matches!(
                    refusal,
                    Refusal::MalformedAppend | Refusal::MalformedBallot | Refusal::MalformedContext
                );
                let claims_safety_violation = refusal.is_alarming();
                assert!(
                    !is_malformed && !claims_safety_violation,
                    "a valid message is rejected: {refusal:?}"
                );
            }
        }
    }

    /// Applies the committed entries of a member, unless its state machine is stalled.
    fn apply_committed(&mut self, member_index: usize) {
        while !self.members[member_index].is_stalled {
            let member = &mut self.members[member_index];
            let Some(entry) = member.unapplied_entries.pop_front() else { return };
            assert_eq!(entry.at.index, member.applied_index.next(), "entries are applied in order");
            member.applied_index = entry.at.index;
            self.pass_input(member_index, Input::Applied(entry.at.index));
            if !self.has_forged_message {
                self.check_applied(entry);
            }
        }
    }

    /// Checks that an applied entry is the same on all members, and durable on a quorum of some committed membership.
    /// Records the entry as committed.
    fn check_applied(&mut self, entry: Entry) {
        let storing_members =
            self.members.iter().filter(|member| member.has_stored(&entry)).map(|member| member.id).collect();
        let is_durable =
            self.committed_memberships.iter().any(|membership| membership.is_quorum(&storing_members));
        assert!(is_durable, "{:?} is committed, and only on the disks of {storing_members:?}", entry.at);
        if let Some(committed_entry) = self.committed_entries.get(&entry.at.index) {
            assert_eq!(*committed_entry, entry, "two members apply different entries");
            return;
        }
        if let Content::Change(change) = &entry.content {
            let next_membership = self.committed_membership().after(change, entry.at.term);
            self.committed_memberships.push(next_membership.expect("a leader appends only valid changes"));
            self.marks.add(Mark::Changed, 1);
        }
        self.committed_entries.insert(entry.at.index, entry);
    }

    /// Returns the latest committed membership.
    pub(super) fn committed_membership(&self) -> &Membership {
        self.committed_memberships.last().expect("a group has founders")
    }
}

pub(super) fn member_index_of(id: NodeId) -> usize {
    to_usize(id.value() - 1)
}
