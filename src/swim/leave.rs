//! Graceful leave, which the member announces itself and which is final for its generation.
//!
//! No member may make another member leave. If a Left claim arrives indirectly, its subject therefore gets time to
//! refute it. A leaving member sends the announcement directly to a few members and waits for their acks, then gossips
//! for a few more rounds and stops. The members that it informed directly mark it as left immediately, and the others
//! after a suspicion timeout.

use super::message::{Body, Kind};
use super::send::FirstItem;
use super::state::LeaveState;
use super::{Event, Lifecycle, Swim};
use crate::base::primitives::to_usize;
use crate::base::time::Instant;

/// Number of acks that are enough.
const ACKS_NEEDED: usize = 3;
/// Maximum number of rounds, one per gossip interval.
const ANNOUNCEMENT_ROUNDS_MAX: u32 = 15;
/// Number of further rounds in which the remaining updates are sent.
const FINAL_GOSSIP_ROUNDS: u32 = 3;

impl LeaveState {
    pub(super) fn deadline(&self) -> Instant {
        self.next_round_at
    }
}

impl Swim {
    /// Starts to leave the cluster.
    pub(super) fn leave(&mut self) {
        if matches!(self.lifecycle, Lifecycle::Leaving) {
            return;
        }
        self.raise_epoch_above(self.own.record().epoch);
        self.lifecycle = Lifecycle::Leaving;
        self.leave_state = Some(LeaveState {
            next_round_at: self.now,
            round_count: 0,
            unacked_sequences: Vec::new(),
            ack_count: 0,
            final_rounds_left: None,
        });
        self.run_leave_round();
    }

    pub(super) fn leave_round_if_due(&mut self) {
        if self.leave_state.as_ref().is_some_and(|leave_state| leave_state.next_round_at <= self.now) {
            self.run_leave_round();
        }
    }

    /// Runs one round: sends the announcement to some random members, unless there are enough acks.
    fn run_leave_round(&mut self) {
        let fanout = to_usize(self.table.cluster_size().ilog2()).max(ACKS_NEEDED);
        let acks_needed = ACKS_NEEDED.min(self.table.live_peers().len());
        let interval = self.config.timing.gossip_interval;
        let Some(leave_state) = &mut self.leave_state else { return };
        leave_state.round_count += 1;
        leave_state.next_round_at = self.now + interval;
        if leave_state.ack_count >= acks_needed || leave_state.round_count > ANNOUNCEMENT_ROUNDS_MAX {
            let rounds_left = leave_state.final_rounds_left.get_or_insert(FINAL_GOSSIP_ROUNDS);
            if *rounds_left == 0 || acks_needed == 0 {
                self.leave_state = None;
                self.lifecycle = Lifecycle::Gone;
                self.emit(Event::Left(self.config.id));
                return;
            }
            *rounds_left -= 1;
            return;
        }
        for index in self.random_alive_peers(fanout, self.config.id) {
            let sequence = self.probing.allocate_sequence();
            if let Some(leave_state) = &mut self.leave_state {
                leave_state.unacked_sequences.push(sequence);
            }
            let to = self.target_at(index);
            self.send(to, Kind::Ping, Body::Empty, sequence, FirstItem::OwnRecord);
        }
    }

    pub(super) fn handle_leave_ack(&mut self, sequence: u32) {
        if let Some(leave_state) = &mut self.leave_state
            && let Some(position) = leave_state.unacked_sequences.iter().position(|sent| *sent == sequence)
        {
            leave_state.unacked_sequences.swap_remove(position);
            leave_state.ack_count += 1;
        }
    }
}
