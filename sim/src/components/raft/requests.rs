//! What the caller of a Raft machine may ask of it at any time, and the recovery after the faults.

use bytes::Bytes;
use rivven_cluster::machine::Machine;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::{Change, Input, Refusal, Snapshot};

use super::group::{Group, slot_of};
use super::marks::Mark;
use super::member::Member;
use super::memberships::random_change;
use crate::cluster::world::identities::node_id;

/// Maximum number of rounds without faults until every member has applied a new entry.
const HEALING_ROUNDS_MAX: usize = 300;
/// Number of steps in each of these rounds.
const STEPS_PER_HEALING_ROUND: usize = 50;

impl Group {
    /// Passes a drawn input to a member. Its outputs may wait until it has received further inputs.
    pub(super) fn send_random_input(&mut self) {
        let member_count = self.members.len();
        let random_slot = self.below(member_count);
        let slot = match self.members.iter().position(Member::is_leader) {
            Some(leader) if self.rng.chance(1, 2) => leader,
            _ => random_slot,
        };
        // The highest of these IDs belongs to no member.
        let peer = node_id(self.rng.between(1, to_u64(member_count) + 2));
        match self.below(40) {
            // A joint membership is brief, so its leader would otherwise hardly ever change. If the guard fails, the
            // arms below take these numbers.
            0..=19 if self.members[slot].raft.membership().is_joint() && self.rng.chance(1, 2) => {
                self.step_down(slot)
            }
            0..=7 => {
                let proposals = (0..self.below(4)).map(|_| self.new_proposal(slot)).collect();
                self.handle(slot, Input::Propose(proposals));
            }
            8..=12 => {
                self.last_request_number += 1;
                let applied = self.last_applied();
                self.members[slot].pending_reads.insert(self.last_request_number, applied);
                self.handle(slot, Input::ReadIndex(self.last_request_number));
            }
            13..=20 => {
                let id = Some(self.new_proposal(slot).id);
                let change = self.random_likely_change(slot);
                self.handle(slot, Input::Change { id, change });
            }
            21 => self.handle(slot, Input::Note(Bytes::from_static(b"note"))),
            22 => self.handle(slot, Input::HandOver(peer)),
            23 => self.step_down(slot),
            24 => self.handle(slot, Input::Unreachable(peer)),
            25..=27 => self.members[slot].is_stalled = self.rng.chance(1, 4),
            28..=30 => self.isolated_slot = self.rng.chance(1, 3).then_some(random_slot),
            31..=34 => self.compact(slot),
            _ => self.transfer_snapshot(slot),
        }
        if self.rng.chance(1, 8) {
            self.restore_image(slot);
        }
        if self.rng.chance(3, 4) {
            self.drain(slot);
        }
    }

    /// Makes a member step down. Its election timeout may end before its pending writes.
    fn step_down(&mut self, slot: usize) {
        self.handle(slot, Input::StepDown);
        if self.rng.chance(1, 2) {
            self.fire_timer(slot);
        }
    }

    /// Draws a change, preferably one that is valid and leaves the group at its size.
    fn random_likely_change(&mut self, slot: usize) -> Change {
        loop {
            let change = random_change(&mut self.rng, to_u64(self.members.len()));
            let is_valid = self.members[slot].raft.check_change(&change).is_ok();
            let keeps_all_members = change.leavers().next().is_none();
            if (is_valid && keeps_all_members) || self.rng.chance(1, 8) {
                return change;
            }
        }
    }

    /// Saves a snapshot of the applied entries, and removes them from the log.
    fn compact(&mut self, slot: usize) {
        self.drain(slot);
        let member = &mut self.members[slot];
        if member.pending_writes.iter().any(|write| write.snapshot.is_some()) {
            return;
        }
        let at = member.raft.applied_position();
        let membership = member.raft.membership().clone();
        member.disk.snapshot = Snapshot { at, membership: membership.clone(), state: Bytes::new() };
        member.disk.entries.retain(|entry| entry.at.index > at.index);
        let retained_entries = self.rng.below(3);
        self.handle(slot, Input::Compact { at, membership, retained: retained_entries });
    }

    /// Ends the transfer of a snapshot that a member has requested.
    fn transfer_snapshot(&mut self, slot: usize) {
        let sender = &mut self.members[slot];
        let Some(to) = sender.snapshot_recipients.pop_first() else { return };
        let from = sender.id;
        let term = sender.raft.standing().term;
        let snapshot = sender.disk.snapshot.clone();
        self.drain(slot_of(to));
        let receiver = &mut self.members[slot_of(to)];
        let admission = receiver.raft.admit_snapshot(from, term, snapshot.at, &snapshot.membership);
        if admission.is_ok() {
            receiver.applied = snapshot.at.index;
            receiver.unapplied_entries.clear();
            self.handle(slot_of(to), Input::Install { from, term, snapshot });
            self.restore_image(slot_of(to));
            self.drain(slot_of(to));
            self.marks.add(Mark::Installed, 1);
        }
        let has_arrived = matches!(admission, Ok(()) | Err(Refusal::SnapshotBehind));
        self.handle(slot, Input::SnapshotSent { to, arrived: has_arrived });
    }

    /// Replaces a machine by a copy that is restored from its image, the state that a flight recording begins with.
    fn restore_image(&mut self, slot: usize) {
        let member = &mut self.members[slot];
        let Some(image) = member.raft.image() else { return };
        if self.has_forged || !member.unapplied_entries.is_empty() {
            return;
        }
        if self.verbose {
            println!("{} node {} continues from its image", member.now, member.id);
        }
        member.raft = image.clone().restore(&self.settings.timing, self.settings.flow);
        assert!(member.raft.image() == Some(image), "a restored machine has another image");
        self.marks.add(Mark::Restored, 1);
    }

    /// Ends the faults, and waits until every member has applied a new entry.
    pub(super) fn heal(&mut self) {
        self.isolated_slot = None;
        let now = self.members.iter().map(|member| member.now).max().expect("a group has members");
        for member in &mut self.members {
            member.is_stalled = false;
            member.now = now;
            member.raft.handle_timeout(now);
        }
        let applied_before_healing = self.last_applied();
        for round in 0..HEALING_ROUNDS_MAX {
            let slot = round % self.members.len();
            self.propose(slot);
            if !self.members[slot].snapshot_recipients.is_empty() {
                self.compact(slot);
            }
            while !self.members[slot].snapshot_recipients.is_empty() {
                self.transfer_snapshot(slot);
            }
            for _ in 0..STEPS_PER_HEALING_ROUND {
                self.step_without_faults();
            }
            let has_progressed = |id| self.members[slot_of(id)].applied > applied_before_healing;
            if self.membership().members().all(has_progressed) {
                self.marks.add(Mark::Healed, 1);
                return;
            }
        }
        let machines: Vec<_> = self.members.iter().map(|member| &member.raft).collect();
        panic!("no progress after entry {applied_before_healing} in {:?}: {machines:?}", self.membership());
    }
}
