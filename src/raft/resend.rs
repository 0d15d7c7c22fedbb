//! Sending entries to a follower again only when they were lost.
//!
//! raft-rs answers each heartbeat response with entries. While it searches for the end of a follower's log,
//! these are the same entries again. When the maximum number of appends is in flight, it is one more append.
//! Heartbeats also confirm reads, so there can be thousands in a second. On a link that is slower than that,
//! copies delay what the follower needs by minutes.
//!
//! So while a follower owes an answer, a heartbeat response does not make the leader send entries. Instead, the
//! leader asks where the follower's log ends, by an append *without* entries. It travels behind the other
//! appends, so its answer shows what became of them:
//!
//! | answer of the follower | meaning | the leader sends |
//! |---|---|---|
//! | its log ends with the entries in flight | they have arrived | the entries after them |
//! | its log ends with the entry before them | they were lost | the same entries again |
//! | it lacks the entry before them | earlier entries were lost | earlier entries, as chosen by raft-rs |
//!
//! It asks once after each periodic heartbeat, at the first response, whatever that response confirms. While clients read
//! all the time, every heartbeat carries a read, also the periodic one.
//!
//! # Outdated rejections
//!
//! A follower that misses one append rejects all that follow it, and each rejection would make the leader send everything
//! again. So at the first rejection the leader sends a *barrier*, an empty append, after the appends in flight. Until the follower has answered
//! the barrier, its rejections concern those appends, and do not interrupt the ones that replace them.

use core::mem;

use raft::eraftpb::{self, MessageType};
use raft::{ProgressState, StateRole};

use super::machine::Raft;
use super::message::{Body, Message};
use crate::base::id::{LogIndex, NodeId};

impl Raft {
    /// Passes a message to raft-rs that the guard has accepted.
    pub(super) fn step_peer_message(&mut self, from: NodeId, message: Message) {
        let is_heartbeat_response = matches!(message.body, Body::HeartbeatResponse { .. });
        let is_first_since_heartbeat =
            if is_heartbeat_response { self.record_heartbeat_response(from) } else { false };
        if is_heartbeat_response && message.term.value() == self.raw.raft.term {
            self.clock.heartbeat_round.record_response(from.value());
        }
        if !self.admit_through_barrier(from, &message) {
            return;
        }
        // Repeat an unanswered barrier once for each heartbeat, because it or its answer may have been lost.
        if is_first_since_heartbeat && let Some(barrier_index) = self.append_barriers.get(&from).copied() {
            let is_sent = self.send_empty_append(from, barrier_index.value());
            if !is_sent {
                self.append_barriers.remove(&from);
            }
        }
        let accepted_index =
            if let Body::AppendAccepted { index, .. } = message.body { Some(index) } else { None };
        let state_to_restore = if is_heartbeat_response { self.withhold_entries(from) } else { None };
        // The only error is a message from a non-member, and the guard has rejected those.
        let _ = self.raw.step(message.into_raft(from));
        if let Some(state) = state_to_restore {
            self.restore_progress_state(from, state);
            if is_first_since_heartbeat {
                self.probe_log_end(from);
            }
        }
        if let Some(accepted_index) = accepted_index {
            self.resend_probe_if_lost(from, accepted_index);
        }
    }

    /// Returns whether a message should be passed to raft-rs. Only rejections of appends that were already resent are dropped.
    ///
    /// Removes a barrier that the message answers, and sets one at the first rejection that interrupts the appends.
    fn admit_through_barrier(&mut self, from: NodeId, message: &Message) -> bool {
        let (Body::AppendAccepted { index, .. } | Body::AppendRejected { index, .. }) = message.body else {
            return true;
        };
        if message.term.value() != self.raw.raft.term {
            return true;
        }
        let barrier_index = self.append_barriers.get(&from).copied();
        if barrier_index.is_some_and(|barrier_index| barrier_index <= index) {
            self.append_barriers.remove(&from);
        }
        let Some(progress) = self.progress_mut(from) else { return true };
        let is_rejection = matches!(message.body, Body::AppendRejected { .. });
        let interrupts_appends =
            is_rejection && progress.state == ProgressState::Replicate && index.value() > progress.matched;
        if !interrupts_appends {
            return true;
        }
        let last_sent_index = progress.next_idx - 1;
        if barrier_index.is_some() {
            return false;
        }
        if index.value() < last_sent_index {
            let is_sent = self.send_empty_append(from, last_sent_index);
            if is_sent {
                self.append_barriers.insert(from, LogIndex::new(last_sent_index));
            }
        }
        true
    }

    fn progress_mut(&mut self, follower: NodeId) -> Option<&mut raft::Progress> {
        if self.raw.raft.state != StateRole::Leader {
            return None;
        }
        self.raw.raft.mut_prs().get_mut(follower.value())
    }

    /// Records a follower's response. Returns whether it is the first since the last periodic heartbeat.
    fn record_heartbeat_response(&mut self, from: NodeId) -> bool {
        let heartbeat_at = self.clock.last_heartbeat_at(&self.raw);
        let previous_heartbeat_at = self.answered_heartbeat_at.insert(from, heartbeat_at);
        previous_heartbeat_at != Some(heartbeat_at)
    }

    /// Keeps raft-rs from sending entries to a follower that owes an answer. Returns the state to restore
    /// afterwards.
    ///
    /// raft-rs sends no entries to a follower that waits for a snapshot, so the follower is put into that
    /// state.
    fn withhold_entries(&mut self, from: NodeId) -> Option<ProgressState> {
        let first_index = self.raw.raft.raft_log.first_index();
        let progress = self.progress_mut(from)?;
        let needs_snapshot = progress.next_idx < first_index;
        let awaits_response = progress.is_paused() && progress.state != ProgressState::Snapshot;
        if !awaits_response || needs_snapshot {
            return None;
        }
        Some(mem::replace(&mut progress.state, ProgressState::Snapshot))
    }

    fn restore_progress_state(&mut self, to: NodeId, state: ProgressState) {
        if let Some(progress) = self.progress_mut(to) {
            progress.state = state;
            progress.paused = state == ProgressState::Probe;
        }
    }

    /// Sends an append without entries, which arrives after those in flight.
    fn probe_log_end(&mut self, to: NodeId) {
        if let Some(next_index) = self.progress_mut(to).map(|progress| progress.next_idx) {
            self.send_empty_append(to, next_index - 1);
        }
    }

    /// Sends an append without entries after this index. Returns `false` if the log no longer has that entry.
    fn send_empty_append(&mut self, to: NodeId, previous_index: u64) -> bool {
        let raft = &mut self.raw.raft;
        let Ok(previous_term) = raft.raft_log.term(previous_index) else { return false };
        // raft-rs reports term 0 for an index outside its log.
        if previous_term == 0 || raft.state != StateRole::Leader {
            return false;
        }
        let mut message = eraftpb::Message::default();
        message.set_msg_type(MessageType::MsgAppend);
        message.from = raft.id;
        message.to = to.value();
        message.term = raft.term;
        message.index = previous_index;
        message.log_term = previous_term;
        message.commit = raft.raft_log.committed;
        raft.msgs.push(message);
        true
    }

    /// Sends a single probing append again, if the follower's log ends before it.
    fn resend_probe_if_lost(&mut self, to: NodeId, accepted_index: LogIndex) {
        let Some(progress) = self.progress_mut(to) else { return };
        let is_lost =
            progress.state == ProgressState::Probe && progress.next_idx == accepted_index.value() + 1;
        if is_lost && progress.paused {
            progress.paused = false;
            self.raw.raft.send_append(to.value());
        }
    }
}
