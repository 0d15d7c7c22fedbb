//! Random inputs that a Raft machine must handle in any role, and the check for progress after the faults end.

use bytes::Bytes;
use rivven_cluster::machine::Machine;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::{Change, Input, Refusal, Snapshot};

use super::group::{Group, member_index_of};
use super::marks::Mark;
use super::member::Member;
use super::memberships::random_change;
use crate::cluster::world::identities::node_id;

/// Maximum number of rounds without faults until every member has applied a new entry.
const HEALING_ROUNDS_MAX: usize = 300;
/// Number of steps in each of these rounds.
const STEPS_PER_HEALING_ROUND: usize = 50;

impl Group {
    /// Passes a random input to a member, preferably a leader. Its outputs may wait until it has received further inputs.
    pub(super) fn send_random_input(&mut self) {
        let member_count = self.members.len();
        let random_member_index = self.draw_below(member_count);
        let member_index = match self.members.iter().position(Member::is_leader) {
            Some(leader_index) if self.rng.chance(1, 2) => leader_index,
            _ => random_member_index,
        };
        // The peer is any member, or one node outside the group.
        let non_member_id = to_u64(member_count) + 1;
        let peer = node_id(self.rng.between(1, non_member_id + 1));
        let is_joint = self.members[member_index].raft.membership().is_joint();
        // The width of each range is the weight of its input.
        match self.draw_below(40) {
            // A joint membership is brief, so a member steps down more often during one.
            roll if is_joint && roll < 20 && self.rng.chance(1, 2) => self.step_down(member_index),
            0..=7 => {
                let proposal_count = self.draw_below(4);
                let proposals = (0..proposal_count).map(|_| self.new_proposal(member_index)).collect();
                self.pass_input(member_index, Input::Propose(proposals));
            }
            8..=12 => self.start_read_index(member_index),
            13..=20 => self.propose_membership_change(member_index),
            // An internal entry, for which no client waits.
            21 => self.pass_input(member_index, Input::Note(Bytes::from_static(b"note"))),
            // A leadership transfer.
            22 => self.pass_input(member_index, Input::HandOver(peer)),
            23 => self.step_down(member_index),
            24 => self.pass_input(member_index, Input::Unreachable(peer)),
            // The state machine stalls or resumes.
            25..=27 => self.members[member_index].is_stalled = self.rng.chance(1, 4),
            // A random member is isolated, or the isolation ends.
            28..=30 => self.isolated_member_index = self.rng.chance(1, 3).then_some(random_member_index),
            31..=34 => self.compact(member_index),
            _ => self.transfer_snapshot(member_index),
        }
        if self.rng.chance(1, 8) {
            self.try_restore_from_image(member_index);
        }
        if self.rng.chance(3, 4) {
            self.drain_outputs(member_index);
        }
    }

    /// Makes a member step down. Its election timeout may end before its pending writes.
    fn step_down(&mut self, member_index: usize) {
        self.pass_input(member_index, Input::StepDown);
        if self.rng.chance(1, 2) {
            self.fire_timer(member_index);
        }
    }

    fn start_read_index(&mut self, member_index: usize) {
        self.last_request_number += 1;
        let read_round = self.last_request_number;
        // A linearizable read must see everything that any member has applied before it starts.
        let highest_applied_index = self.highest_applied_index();
        self.members[member_index].pending_reads.insert(read_round, highest_applied_index);
        self.pass_input(member_index, Input::ReadIndex(read_round));
    }

    fn propose_membership_change(&mut self, member_index: usize) {
        // The change needs only the ID of the proposal, which is registered as a pending request.
        let request_id = self.new_proposal(member_index).id;
        let change = self.random_mostly_valid_change(member_index);
        self.pass_input(member_index, Input::Change { id: Some(request_id), change });
    }

    /// Draws a membership change, preferably one that is valid and neither removes nor suspends a member.
    fn random_mostly_valid_change(&mut self, member_index: usize) -> Change {
        loop {
            let change = random_change(&mut self.rng, to_u64(self.members.len()));
            let is_valid = self.members[member_index].raft.check_change(&change).is_ok();
            let removes_or_suspends = change.leavers().next().is_some();
            if (is_valid && !removes_or_suspends) || self.rng.chance(1, 8) {
                return change;
            }
        }
    }

    /// Saves a snapshot of the applied entries, and removes them from the log.
    fn compact(&mut self, member_index: usize) {
        self.drain_outputs(member_index);
        let member = &mut self.members[member_index];
        let is_installing_snapshot = member.pending_writes.iter().any(|write| write.snapshot.is_some());
        if is_installing_snapshot {
            return;
        }
        let applied_position = member.raft.applied_position();
        let membership = member.raft.membership().clone();
        member.disk.snapshot =
            Snapshot { at: applied_position, membership: membership.clone(), state: Bytes::new() };
        member.disk.entries.retain(|entry| entry.at.index > applied_position.index);
        let retained_entry_count = self.rng.below(3);
        self.pass_input(
            member_index,
            Input::Compact { at: applied_position, membership, retained: retained_entry_count },
        );
    }

    /// Delivers a member's snapshot to one follower that waits for it, if any, and reports the result to the sender.
    fn transfer_snapshot(&mut self, sender_index: usize) {
        let sender = &mut self.members[sender_index];
        let Some(to) = sender.snapshot_recipients.pop_first() else { return };
        let from = sender.id;
        let term = sender.raft.standing().term;
        let snapshot = sender.disk.snapshot.clone();
        let recipient_index = member_index_of(to);
        self.drain_outputs(recipient_index);
        let recipient = &mut self.members[recipient_index];
        let admission = recipient.raft.admit_snapshot(from, term, snapshot.at, &snapshot.membership);
        if admission.is_ok() {
            recipient.applied_index = snapshot.at.index;
            recipient.unapplied_entries.clear();
            self.pass_input(recipient_index, Input::Install { from, term, snapshot });
            self.try_restore_from_image(recipient_index);
            self.drain_outputs(recipient_index);
            self.marks.add(Mark::Installed, 1);
        }
        // `SnapshotBehind` means that the follower has already caught up.
        let has_arrived = matches!(admission, Ok(()) | Err(Refusal::SnapshotBehind));
        self.pass_input(sender_index, Input::SnapshotSent { to, arrived: has_arrived });
    }

    /// Replaces a Raft machine with one that is restored from its image, a copy of its in-memory state.
    ///
    /// Does nothing while the member has unpolled outputs or unapplied entries, or after a forged message.
    fn try_restore_from_image(&mut self, member_index: usize) {
        let member = &mut self.members[member_index];
        let Some(image) = member.raft.image() else { return };
        if self.has_forged_message || !member.unapplied_entries.is_empty() {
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
        self.isolated_member_index = None;
        let latest_time = self.members.iter().map(|member| member.now).max().expect("a group has members");
        for member in &mut self.members {
            member.is_stalled = false;
            member.now = latest_time;
            member.raft.handle_timeout(latest_time);
        }
        let applied_before_healing = self.highest_applied_index();
        for round in 0..HEALING_ROUNDS_MAX {
            let member_index = round % self.members.len();
            self.propose(member_index);
            // Lagging followers get a current snapshot.
            if !self.members[member_index].snapshot_recipients.is_empty() {
                self.compact(member_index);
            }
            while !self.members[member_index].snapshot_recipients.is_empty() {
                self.transfer_snapshot(member_index);
            }
            for _ in 0..STEPS_PER_HEALING_ROUND {
                self.step_without_faults();
            }
            let has_progressed =
                |id| self.members[member_index_of(id)].applied_index > applied_before_healing;
            if self.committed_membership().members().all(has_progressed) {
                self.marks.add(Mark::Healed, 1);
                return;
            }
        }
        let machines: Vec<_> = self.members.iter().map(|member| &member.raft).collect();
        panic!(
            "no progress after entry {applied_before_healing} in {:?}: {machines:?}",
            self.committed_membership()
        );
    }
}
