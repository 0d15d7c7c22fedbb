//! Graceful leave, which the member announces itself.
//!
//! A leaving member sends its announcement, a Left claim, directly to a few members and waits for their acks. Then it
//! gossips for a few more rounds and stops. It can rejoin only with a later [generation](super::Epoch::generation), as
//! after a restart.
//!
//! The members that it informed directly mark it as left immediately. The others wait for a suspicion timeout, so that
//! a member can refute a Left claim that another member has forged.

use super::message::{Body, Kind};
use super::send::ExtraUpdate;
use super::state::LeaveState;
use super::{Event, Lifecycle, Swim};
use crate::base::primitives::to_usize;
use crate::base::time::Instant;

/// Number of acks after which the announcement is no longer sent directly.
const ACKS_NEEDED: usize = 3;
/// Maximum number of rounds in which the announcement is sent directly. A round takes one gossip interval.
const ANNOUNCEMENT_ROUNDS_MAX: u32 = 15;
/// Number of rounds between the announcement and the stop, in which gossip sends the remaining updates.
const FINAL_GOSSIP_ROUNDS: u32 = 3;

impl LeaveState {
    pub(super) fn deadline(&self) -> Instant {
        self.next_round_at
    }
}

impl Swim {
    /// Starts to leave the cluster.
    pub(super) fn leave(&mut self) {
        if self.lifecycle == Lifecycle::Leaving {
            return;
        }
        // The Left claim gets a new epoch, so that it wins over all earlier claims about this member.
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

    /// Sends the announcement until enough members have acknowledged it, then counts down the final rounds and stops.
    fn run_leave_round(&mut self) {
        let live_peer_count = self.table.live_peers().len();
        let Some(leave_state) = &mut self.leave_state else { return };
        leave_state.round_count += 1;
        leave_state.next_round_at = self.now + self.config.timing.gossip_interval;
        let needs_more_acks = leave_state.ack_count < ACKS_NEEDED.min(live_peer_count);
        if needs_more_acks && leave_state.round_count <= ANNOUNCEMENT_ROUNDS_MAX {
            self.send_leave_announcements();
            return;
        }
        let rounds_left = leave_state.final_rounds_left.get_or_insert(FINAL_GOSSIP_ROUNDS);
        if *rounds_left > 0 && live_peer_count > 0 {
            *rounds_left -= 1;
            return;
        }
        self.leave_state = None;
        self.lifecycle = Lifecycle::Gone;
        self.emit(Event::Left(self.config.id));
    }

    /// Pings about log2(n) random members. While this member is leaving, its own record is sent as a Left claim.
    fn send_leave_announcements(&mut self) {
        let fanout = to_usize(self.table.cluster_size().ilog2()).max(ACKS_NEEDED);
        let excluded = self.config.id;
        for index in self.random_alive_peers(fanout, excluded) {
            let sequence = self.probing.allocate_sequence();
            if let Some(leave_state) = &mut self.leave_state {
                leave_state.unacked_sequences.push(sequence);
            }
            let to = self.target_at(index);
            self.send(to, Kind::Ping, Body::Empty, sequence, ExtraUpdate::OwnRecord);
        }
    }

    /// Counts an ack if it answers an announcement.
    pub(super) fn handle_leave_ack(&mut self, sequence: u32) {
        if let Some(leave_state) = &mut self.leave_state
            && let Some(position) = leave_state.unacked_sequences.iter().position(|sent| *sent == sequence)
        {
            leave_state.unacked_sequences.swap_remove(position);
            leave_state.ack_count += 1;
        }
    }
}
