//! Fuzz target for three Raft members. Messages are delayed, duplicated and lost, and processes crash. The logs are
//! never compacted, and the membership never changes; the `cluster` target covers both.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use rivven_cluster::id::{BootId, LogIndex, NodeId, RequestId, Term};
use rivven_cluster::machine::Machine;
use rivven_cluster::raft::{
    BIRTH, Entry, Flow, HardState, Input, Membership, Message, Output, Persist, Proposal, Raft, ReadyNumber,
    Recovered, Role, Snapshot, Timing,
};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::time::Instant;

/// Number of members.
const MEMBERS: usize = 3;
/// Maximum number of steps that a tape decides.
const STEPS_MAX: usize = 2000;
/// Maximum number of messages in flight. If there are more, the oldest are lost.
const WIRE_MAX: usize = 64;

/// A member: its Raft state machine, its disk, and the messages that wait for the disk.
struct Slot {
    id: NodeId,
    boot: u64,
    raft: Raft,
    now: Instant,
    disk: Recovered,
    writes: VecDeque<Persist>,
    held: VecDeque<(ReadyNumber, Message)>,
    /// Last entry that the state machine of this process has applied.
    applied: LogIndex,
}

struct World {
    draws: Stream,
    slots: Vec<Slot>,
    wire: Vec<(usize, Message)>,
    /// Leader of each term (Raft §5.2).
    leaders: BTreeMap<Term, NodeId>,
    /// Entry that was applied at each index (Raft §5.4.3).
    committed: BTreeMap<LogIndex, Entry>,
    proposals: u64,
    /// How often timers fire and processes end, from 0 to 3.
    unrest: usize,
    /// Whether a message was falsified. From then on, only a panic is a bug.
    has_lied: bool,
}

/// Runs the steps of a tape: timers fire, messages are delayed, duplicated or lost, writes complete, processes crash,
/// and clients propose commands. For a quarter of the tapes, some messages are also forged.
///
/// Each term must have at most one leader, all members must apply the same entries, and an applied entry must be
/// durable on a quorum. Returns the number of committed entries.
pub fn raft(tape: &[u8]) -> usize {
    let draws = Seed::new(0).stream("raft", 0).behind(tape);
    let mut world = World::new(draws);
    let lies = world.draws.chance(1, 4);
    world.unrest = world.draw(4);
    for _ in 0..(tape.len() / 2).min(STEPS_MAX) {
        world.step(lies);
        world.check();
    }
    world.committed.len()
}

impl World {
    fn new(draws: Stream) -> World {
        let ids: Vec<NodeId> = (1..).filter_map(NodeId::new).take(MEMBERS).collect();
        let membership = Membership::of_voters(ids.iter().copied());
        let snapshot = Snapshot { at: BIRTH, membership, state: Bytes::new() };
        let hard_state = HardState { term: BIRTH.term, vote: None, commit: BIRTH.index };
        let disk = Recovered { snapshot, hard_state, entries: Vec::new() };
        let slots = ids.into_iter().map(|id| Slot::start(id, 1, disk.clone(), Instant::ORIGIN)).collect();
        World {
            draws,
            slots,
            wire: Vec::new(),
            leaders: BTreeMap::new(),
            committed: BTreeMap::new(),
            proposals: 0,
            unrest: 0,
            has_lied: false,
        }
    }

    fn draw(&mut self, bound: usize) -> usize {
        let bound = u64::try_from(bound).expect("a small number");
        usize::try_from(self.draws.below(bound)).expect("below a small number")
    }

    fn step(&mut self, lies: bool) {
        let member = self.draw(MEMBERS);
        match self.draw(61 + 6 * self.unrest) {
            0..=2 => self.time_out(member),
            3..=34 => self.deliver(lies),
            35..=55 => self.write(member),
            56..=59 => self.propose(member),
            60 => self.restart(member),
            more if more % 2 == 0 => self.time_out(member),
            _ => self.restart(member),
        }
        self.settle(member);
        let excess = self.wire.len().saturating_sub(WIRE_MAX);
        self.wire.drain(..excess);
    }

    fn time_out(&mut self, member: usize) {
        let slot = &mut self.slots[member];
        if let Some(due) = slot.raft.deadline() {
            slot.now = slot.now.max(due);
            slot.raft.handle_timeout(slot.now);
        }
    }

    /// Delivers a message once, repeatedly or not at all.
    fn deliver(&mut self, lies: bool) {
        if self.wire.is_empty() {
            return;
        }
        // Mostly in order, since otherwise an election hardly ever completes.
        let place = if self.draw(4) == 0 { self.draw(self.wire.len()) } else { 0 };
        let fate = self.draw(16);
        let (from, mut message) = if fate == 0 { self.wire[place].clone() } else { self.wire.remove(place) };
        if fate == 1 {
            return;
        }
        if lies && fate == 2 {
            self.has_lied = true;
            message.term = Term::new(self.draws.below(8));
        }
        let to = usize::try_from(message.to.value() - 1).expect("a slot");
        let from = self.slots[from].id;
        let slot = &mut self.slots[to];
        slot.raft.handle(slot.now, Input::Message { from, message });
        self.settle(to);
    }

    /// Completes the oldest write of a disk.
    fn write(&mut self, member: usize) {
        let slot = &mut self.slots[member];
        let Some(persist) = slot.writes.pop_front() else { return };
        let number = persist.number;
        if let Some(snapshot) = persist.snapshot {
            slot.disk.snapshot = snapshot;
            slot.disk.entries = Vec::new();
        }
        if let Some(first) = persist.entries.first() {
            slot.disk.entries.retain(|entry| entry.at.index < first.at.index);
        }
        slot.disk.entries.extend(persist.entries);
        slot.disk.hard_state = persist.hard_state.unwrap_or(slot.disk.hard_state);
        slot.raft.handle(slot.now, Input::Persisted(number));
        while slot.held.front().is_some_and(|(until, _)| *until <= number) {
            self.wire.extend(slot.held.pop_front().map(|(_, message)| (member, message)));
        }
    }

    /// Sends a proposal of a client, mostly to a leader.
    fn propose(&mut self, member: usize) {
        self.proposals += 1;
        let leads = |slot: &Slot| slot.raft.standing().role == Role::Leader;
        let member = self.slots.iter().position(leads).filter(|_| self.proposals % 4 != 0).unwrap_or(member);
        let command = Bytes::from(self.proposals.to_le_bytes().to_vec());
        let proposal = Proposal { id: RequestId::new(self.proposals), command };
        let slot = &mut self.slots[member];
        slot.raft.handle(slot.now, Input::Propose(vec![proposal]));
        self.settle(member);
    }

    /// Ends a process, and starts another one on its disk.
    fn restart(&mut self, member: usize) {
        let slot = &mut self.slots[member];
        *slot = Slot::start(slot.id, slot.boot + 1, slot.disk.clone(), slot.now);
    }

    /// Carries out the outputs of a member's state machine.
    fn settle(&mut self, member: usize) {
        while let Some(output) = self.slots[member].raft.poll() {
            let slot = &mut self.slots[member];
            match output {
                Output::Persist(persist) => slot.writes.push_back(persist),
                Output::Send { message, after: Some(number) } => slot.held.push_back((number, message)),
                Output::Send { message, after: None } => self.wire.push((member, message)),
                Output::SendSnapshot { to } => {
                    slot.raft.handle(slot.now, Input::SnapshotSent { to, arrived: false });
                }
                Output::Commit(entries) => self.apply(member, entries),
                _ => {}
            }
            self.slots[member].raft.assert_invariants();
        }
    }

    fn apply(&mut self, member: usize, entries: Vec<Entry>) {
        for entry in entries {
            let slot = &mut self.slots[member];
            assert_eq!(entry.at.index, slot.applied.next(), "entries are applied in order");
            slot.applied = entry.at.index;
            slot.raft.handle(slot.now, Input::Applied(entry.at.index));
            if self.has_lied {
                continue;
            }
            let has_it = |slot: &&Slot| slot.disk.entries.contains(&entry);
            let copies = self.slots.iter().filter(has_it).count();
            assert!(copies > MEMBERS / 2, "{:?} is committed, and on {copies} disks", entry.at);
            let known = self.committed.entry(entry.at.index).or_insert_with(|| entry.clone());
            assert_eq!(*known, entry, "two members apply different entries");
        }
    }

    fn check(&mut self) {
        for slot in &self.slots {
            let standing = slot.raft.standing();
            if standing.role == Role::Leader && !self.has_lied {
                let leader = *self.leaders.entry(standing.term).or_insert(slot.id);
                assert_eq!(leader, slot.id, "two members lead in {}", standing.term);
            }
        }
    }
}

impl Slot {
    fn start(id: NodeId, boot: u64, disk: Recovered, now: Instant) -> Slot {
        let seed = Seed::new(id.value() << 32 | boot);
        let (timing, flow, applied) = (Timing::default(), Flow::default(), disk.snapshot.at.index);
        let raft = Raft::start(id, BootId::new(boot), &timing, flow, seed, disk.clone(), now);
        let raft = raft.expect("a member can start from what it has written");
        Slot { id, boot, raft, now, disk, writes: VecDeque::new(), held: VecDeque::new(), applied }
    }
}
