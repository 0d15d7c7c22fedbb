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
use super::member::Member;
use super::settings::Settings;
use crate::components::MarkCounts;
use crate::kit::runtime::choice::below;

/// Maximum number of messages in flight. If there are more, the oldest are lost.
const WIRE_MAX: usize = 64;
/// The fault level at which every step may be a fault.
pub(super) const FAULT_LEVEL_MAX: usize = 3;

pub(super) struct Group {
    pub(super) rng: Stream,
    pub(super) settings: Settings,
    /// The members in the order of their IDs. A *slot* is an index into this list.
    pub(super) members: Vec<Member>,
    /// Messages in flight, each with its sender.
    pub(super) wire: Vec<(NodeId, Message)>,
    /// Slot of the member whose incoming messages are lost; `None` if no member is isolated.
    pub(super) isolated_slot: Option<usize>,
    /// Leader of each term (Raft §5.2).
    leaders: SortedMap<Term, NodeId>,
    /// Entry that was applied at each index (Raft §5.4.3).
    pub(super) committed: SortedMap<LogIndex, Entry>,
    /// The committed memberships, oldest first.
    pub(super) committed_memberships: Vec<Membership>,
    /// ID of the latest proposal or read round.
    pub(super) last_request_number: u64,
    /// How often timers fire and processes end, from 0 to [`FAULT_LEVEL_MAX`].
    pub(super) fault_level: usize,
    /// Whether messages may be falsified in ways that their receiver cannot detect.
    pub(super) forges_messages: bool,
    /// Whether a message was falsified. From then on, the members need not agree.
    pub(super) has_forged: bool,
    pub(super) verbose: bool,
    /// How often each rare situation has occurred.
    pub(super) marks: MarkCounts,
}

impl Group {
    pub(super) fn new(mut rng: Stream, membership: &Membership, settings: &Settings) -> Group {
        // `BIRTH` is the position at which the log of every new group begins.
        let snapshot = Snapshot { at: BIRTH, membership: membership.clone(), state: Bytes::new() };
        let hard_state = HardState { term: BIRTH.term, vote: None, commit: BIRTH.index };
        let disk = Recovered { snapshot, hard_state, entries: Vec::new() };
        let first_boot = 1;
        let start_member = |id| Member::start(id, first_boot, disk.clone(), Instant::ORIGIN, settings);
        Group {
            forges_messages: rng.chance(1, 4),
            fault_level: below(&mut rng, FAULT_LEVEL_MAX + 1),
            rng,
            settings: settings.clone(),
            members: membership.members().map(start_member).collect(),
            wire: Vec::new(),
            isolated_slot: None,
            leaders: SortedMap::new(),
            committed: SortedMap::new(),
            committed_memberships: vec![membership.clone()],
            last_request_number: 0,
            has_forged: false,
            verbose: false,
            marks: MarkCounts::default(),
        }
    }

    /// Draws from `0..bound`.
    pub(super) fn below(&mut self, bound: usize) -> usize {
        below(&mut self.rng, bound)
    }

    /// Returns the last index that any member has applied.
    pub(super) fn last_applied(&self) -> LogIndex {
        self.committed.last_key_value().map_or(BIRTH.index, |(index, _)| *index)
    }

    /// Takes one step. The order and the bounds of its draws define the meaning of the fuzzer's tapes.
    pub(super) fn step_with_faults(&mut self) {
        let slot = self.below(self.members.len());
        match self.below(61 + 6 * self.fault_level) {
            0..=2 => self.fire_timer(slot),
            3..=34 => self.deliver_with_faults(),
            35..=55 => self.complete_write(slot),
            56..=59 => self.propose(slot),
            60 => self.restart(slot),
            // Each fault level adds three chances of a timeout, and three of a restart.
            roll if roll % 2 == 0 => self.fire_timer(slot),
            _ => self.restart(slot),
        }
        self.drain(slot);
        let excess_count = self.wire.len().saturating_sub(WIRE_MAX);
        self.wire.drain(..excess_count);
    }

    /// Takes one step without a fault. The earliest timer fires only if the disks and the network are idle.
    pub(super) fn step_without_faults(&mut self) {
        let slot = self.below(self.members.len());
        while !self.members[slot].pending_writes.is_empty() {
            self.complete_write(slot);
        }
        self.drain(slot);
        if !self.wire.is_empty() {
            let (from, message) = self.wire.remove(0);
            self.deliver(from, message);
        } else if self.members.iter().all(|member| member.pending_writes.is_empty()) {
            let Some((due, slot)) = self.earliest_timer() else { return };
            for member in &mut self.members {
                member.now = member.now.max(due);
            }
            self.fire_timer(slot);
            self.drain(slot);
        }
    }

    /// Returns the earliest deadline of any member, with the slot of that member.
    fn earliest_timer(&self) -> Option<(Instant, usize)> {
        let members = self.members.iter().enumerate();
        members.filter_map(|(slot, member)| member.raft.deadline().map(|due| (due, slot))).min()
    }

    /// Passes an input to a member, without polling it.
    pub(super) fn handle(&mut self, slot: usize, input: Input) {
        let member = &mut self.members[slot];
        if self.verbose {
            println!("{} node {} <- {input:?}", member.now, member.id);
        }
        member.raft.handle(member.now, input);
    }

    pub(super) fn fire_timer(&mut self, slot: usize) {
        let member = &mut self.members[slot];
        if let Some(due) = member.raft.deadline() {
            member.now = member.now.max(due);
            if self.verbose {
                println!("{} node {} times out", member.now, member.id);
            }
            member.raft.handle_timeout(member.now);
        }
    }

    /// Delivers a message once, repeatedly or not at all.
    fn deliver_with_faults(&mut self) {
        if self.wire.is_empty() {
            return;
        }
        // Mostly in order, since otherwise an election hardly ever completes.
        let is_reordered = self.below(4) == 0;
        let position = if is_reordered { self.below(self.wire.len()) } else { 0 };
        let roll = self.below(16);
        let is_duplicated = roll == 0;
        let is_lost = roll == 1;
        let is_forged = self.forges_messages && roll == 2;
        let (from, mut message) =
            if is_duplicated { self.wire[position].clone() } else { self.wire.remove(position) };
        if is_lost {
            return;
        }
        if is_forged {
            self.has_forged = true;
            message.term = Term::new(self.rng.below(8));
        }
        self.deliver(from, message);
    }

    fn deliver(&mut self, from: NodeId, message: Message) {
        let to = slot_of(message.to);
        if self.isolated_slot != Some(to) {
            self.handle(to, Input::Message { from, message });
            self.drain(to);
        }
    }

    /// Completes the oldest write of a disk, and sends the messages that waited for it.
    fn complete_write(&mut self, slot: usize) {
        let member = &mut self.members[slot];
        let Some(write_number) = member.complete_write() else { return };
        while let Some((_, message)) =
            member.held_messages.pop_front_if(|(required_write, _)| *required_write <= write_number)
        {
            self.wire.push((member.id, message));
        }
        self.handle(slot, Input::Persisted(write_number));
    }

    /// Sends a proposal of a client, mostly to a leader.
    pub(super) fn propose(&mut self, slot: usize) {
        // Three of four proposals go to a leader, if there is one.
        let prefers_leader = self.last_request_number % 4 != 3;
        let slot = match self.members.iter().position(Member::is_leader) {
            Some(leader) if prefers_leader => leader,
            _ => slot,
        };
        let proposal = self.new_proposal(slot);
        self.handle(slot, Input::Propose(vec![proposal]));
        self.drain(slot);
    }

    /// Makes a unique proposal, to which the member then owes a reply.
    pub(super) fn new_proposal(&mut self, slot: usize) -> Proposal {
        self.last_request_number += 1;
        let id = RequestId::new(self.last_request_number);
        self.members[slot].requests.insert(id);
        Proposal { id, command: Bytes::from(self.last_request_number.to_le_bytes().to_vec()) }
    }

    /// Ends a process, and starts another one on its disk.
    fn restart(&mut self, slot: usize) {
        let member = &mut self.members[slot];
        if self.verbose {
            println!("{} node {} restarts", member.now, member.id);
        }
        *member = Member::start(member.id, member.boot + 1, member.disk.clone(), member.now, &self.settings);
    }

    /// Carries out the outputs of a member.
    pub(super) fn drain(&mut self, slot: usize) {
        self.apply_committed(slot);
        while let Some(output) = self.members[slot].raft.poll() {
            self.handle_output(slot, output);
            self.apply_committed(slot);
            self.members[slot].raft.assert_invariants();
        }
        let member = &self.members[slot];
        assert!(member.requests.is_empty(), "{:?} have no reply", member.requests);
        let open_reads_max = if member.is_leader() { 1 } else { 0 };
        assert!(member.pending_reads.len() <= open_reads_max, "a read round has no reply");
    }

    fn handle_output(&mut self, slot: usize, output: Output) {
        let member = &mut self.members[slot];
        if self.verbose {
            println!("{} node {} -> {output:?}", member.now, member.id);
        }
        match output {
            Output::Persist(persist) => member.pending_writes.push_back(persist),
            Output::Send { message, after: Some(write_number) } => {
                member.held_messages.push_back((write_number, message))
            }
            Output::Send { message, after: None } => self.wire.push((member.id, message)),
            Output::SendSnapshot { to } => _ = member.snapshot_recipients.insert(to),
            Output::Commit(entries) => member.unapplied_entries.extend(entries),
            Output::Appended { ids, .. } | Output::Declined { ids, .. } => {
                for id in ids {
                    let was_pending = member.requests.remove(&id);
                    assert!(was_pending, "{id:?} has two replies");
                }
            }
            Output::ReadAt { round, index } => {
                let applied_at_start =
                    member.pending_reads.remove(&round).expect("a read round has one reply");
                assert!(
                    applied_at_start <= index || self.has_forged,
                    "a read at {index} misses entry {applied_at_start}"
                );
                self.marks.add(Mark::Read, 1);
            }
            Output::ReadLost { round } => {
                _ = member.pending_reads.remove(&round).expect("a read round has one reply")
            }
            // After a forged message, the rules below need not hold.
            Output::Standing(_) | Output::Membership(_) | Output::Refused { .. } if self.has_forged => {}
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
                assert!(!is_malformed && !refusal.is_alarming(), "a valid message is rejected: {refusal:?}");
            }
        }
    }

    /// Applies the committed entries of a member, unless its state machine is stalled.
    fn apply_committed(&mut self, slot: usize) {
        while !self.members[slot].is_stalled {
            let member = &mut self.members[slot];
            let Some(entry) = member.unapplied_entries.pop_front() else { return };
            assert_eq!(entry.at.index, member.applied.next(), "entries are applied in order");
            member.applied = entry.at.index;
            self.handle(slot, Input::Applied(entry.at.index));
            if !self.has_forged {
                self.check_applied(entry);
            }
        }
    }

    /// Checks that an applied entry is durable on a quorum and the same on all members, and records it as committed.
    fn check_applied(&mut self, entry: Entry) {
        let storing_members =
            self.members.iter().filter(|member| member.has_stored(&entry)).map(|member| member.id).collect();
        let is_durable =
            self.committed_memberships.iter().any(|membership| membership.is_quorum(&storing_members));
        assert!(is_durable, "{:?} is committed, and only on the disks of {storing_members:?}", entry.at);
        if let Some(committed_entry) = self.committed.get(&entry.at.index) {
            assert_eq!(*committed_entry, entry, "two members apply different entries");
            return;
        }
        if let Content::Change(change) = &entry.content {
            let next_membership = self.membership().after(change, entry.at.term);
            self.committed_memberships.push(next_membership.expect("a leader appends only valid changes"));
            self.marks.add(Mark::Changed, 1);
        }
        self.committed.insert(entry.at.index, entry);
    }

    /// Returns the latest committed membership.
    pub(super) fn membership(&self) -> &Membership {
        self.committed_memberships.last().expect("a group has founders")
    }
}

pub(super) fn slot_of(id: NodeId) -> usize {
    to_usize(id.value() - 1)
}
