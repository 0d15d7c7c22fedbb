//! Checks that a quorum elects a leader when it needs each of its voters, however their logs and disks differ.
//!
//! A sync may take up to two of the longest election timeouts, as the guarantees say. The network is instant.

use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::NodeId;
use rivven_cluster::machine::Machine;
use rivven_cluster::raft::Input;
use rivven_cluster::time::Instant;

use super::group::{Group, SentMessage, member_index_of};
use super::marks::Mark;

/// Number of steps in which one member misses entries.
const LAGGING_STEP_COUNT: usize = 20;
/// Time within which a leader must be elected, in longest election timeouts.
const ELECTION_TIMEOUTS_MAX: u32 = 100;

/// A voter of the quorum, with its disk.
struct Voter {
    member_index: usize,
    sync_time: Duration,
    sync: Option<DiskSync>,
}

/// A sync in progress. It covers the writes that were pending at its start.
#[derive(Clone, Copy)]
struct DiskSync {
    write_count: usize,
    done_at: Instant,
}

impl Group {
    /// Deposes the leader of a healed group, stops all members but a quorum, and waits for an election.
    pub(super) fn elect_with_bare_quorum(&mut self) {
        self.let_one_member_lag();
        let membership = self.committed_membership().clone();
        let quorum = self.draw_bare_quorum();
        if quorum.iter().any(|id| *self.members[member_index_of(*id)].raft.membership() != membership) {
            // That voter counts other votes.
            return;
        }
        let mut voters: Vec<Voter> = quorum.iter().map(|id| self.depose_and_draw_disk(*id)).collect();
        let mut now = self.members.iter().map(|member| member.now).max().expect("a group has members");
        let deadline = now + self.settings.timing.election_timeout.end * ELECTION_TIMEOUTS_MAX;
        while !voters.iter().any(|voter| self.members[voter.member_index].is_leader()) {
            if *self.committed_membership() != membership {
                // A vote has told of a committed change, after which these voters need not be a quorum.
                return;
            }
            let sync_times = voters.iter().map(|voter| voter.sync_time);
            assert!(
                now < deadline,
                "{quorum:?} elect no leader, with syncs of {:?}",
                Vec::from_iter(sync_times)
            );
            for voter in &mut voters {
                self.advance_voter(voter, now);
            }
            self.deliver_within(&quorum);
            now = voters
                .iter_mut()
                .filter_map(|voter| self.next_event(voter))
                .min()
                .unwrap_or(deadline)
                .max(now);
        }
        self.marks.add(Mark::Elected, 1);
    }

    fn let_one_member_lag(&mut self) {
        let member_index = self.draw_below(self.members.len());
        self.isolated_member_index = Some(member_index);
        self.propose(member_index);
        for _ in 0..LAGGING_STEP_COUNT {
            self.step_without_faults();
        }
        self.isolated_member_index = None;
        self.messages_in_flight.clear();
    }

    /// Draws a quorum of the committed membership that has no voter to spare.
    fn draw_bare_quorum(&mut self) -> BTreeSet<NodeId> {
        let mut untried: Vec<NodeId> = self.committed_membership().members().collect();
        let mut quorum: BTreeSet<NodeId> = untried.iter().copied().collect();
        while !untried.is_empty() {
            let id = untried.swap_remove(self.draw_below(untried.len()));
            quorum.remove(&id);
            if !self.committed_membership().is_quorum(&quorum) {
                quorum.insert(id);
            }
        }
        quorum
    }

    fn depose_and_draw_disk(&mut self, id: NodeId) -> Voter {
        let member_index = member_index_of(id);
        self.pass_input(member_index, Input::StepDown);
        self.drain_outputs(member_index);
        let percent_of_timeout = if self.rng.chance(1, 2) { 0 } else { self.rng.below(200) };
        let percent_of_timeout = u32::try_from(percent_of_timeout).expect("it is below 200");
        let sync_time = self.settings.timing.election_timeout.end * percent_of_timeout / 100;
        Voter { member_index, sync_time, sync: None }
    }

    /// Sets the clock of a voter, and completes the sync and fires the timer that are due.
    fn advance_voter(&mut self, voter: &mut Voter, now: Instant) {
        let member_index = voter.member_index;
        self.members[member_index].now = now;
        if let Some(sync) = voter.sync.take_if(|sync| sync.done_at <= now) {
            for _ in 0..sync.write_count {
                self.complete_write(member_index);
            }
        }
        if self.members[member_index].raft.deadline().is_some_and(|due_at| due_at <= now) {
            self.fire_timer(member_index);
        }
        self.drain_outputs(member_index);
    }

    /// Delivers all messages between these voters, and the responses. Other messages are lost.
    fn deliver_within(&mut self, quorum: &BTreeSet<NodeId>) {
        while !self.messages_in_flight.is_empty() {
            let SentMessage { from, message } = self.messages_in_flight.remove(0);
            if quorum.contains(&message.to) {
                self.deliver(from, message);
            }
        }
    }

    /// Begins a sync if writes wait for one. Returns when the sync ends or the timer fires, whichever is first.
    fn next_event(&self, voter: &mut Voter) -> Option<Instant> {
        let member = &self.members[voter.member_index];
        let write_count = member.pending_writes.len();
        if voter.sync.is_none() && write_count > 0 {
            let must_sync = member.pending_writes.iter().any(|write| write.must_sync);
            let done_at = if must_sync { member.now + voter.sync_time } else { member.now };
            voter.sync = Some(DiskSync { write_count, done_at });
        }
        voter.sync.map(|sync| sync.done_at).into_iter().chain(member.raft.deadline()).min()
    }
}
