//! Sending entries to a follower again only when they were lost.
//!
//! raft-rs answers each heartbeat response with entries. While it probes for the end of a follower's log, it sends the
//! same entries again. While its window of appends in flight is full, it sends one more append. Heartbeats also confirm
//! reads, so there can be thousands per second. On a slow link, these duplicates delay the follower by minutes.
//!
//! So while replication to a follower is paused, a heartbeat response does not make the leader send entries. Instead,
//! the leader asks where the follower's log ends, by an append *without* entries. This query arrives after the appends
//! in flight, so its response shows whether they were lost:
//!
//! | answer of the follower | meaning | the leader sends |
//! |---|---|---|
//! | its log ends with the entries in flight | they have arrived | the entries after them |
//! | its log ends with the entry before them | they were lost | the same entries again |
//! | it lacks the entry before them | earlier entries were lost | earlier entries, as chosen by raft-rs |
//!
//! The leader asks once per periodic heartbeat, at the follower's first heartbeat response after it. That includes
//! responses that confirm a read, because under a constant read load every response does.
//!
//! The code uses the names of raft-rs: `raw` is its `RawNode`, and to *step* a message is to process it.
//!
//! # Outdated rejections
//!
//! A follower that misses one append rejects all that follow it, and each rejection would make the leader send
//! everything again. So at the first rejection the leader sends a *barrier*, an empty append, after the appends in
//! flight. Further rejections, up to and including that of the barrier, concern the old appends and are dropped.

use core::mem;

use raft::eraftpb::{self, MessageType};
use raft::{ProgressState, StateRole};

use super::machine::Raft;
use super::message::{Body, Message};
use crate::base::id::{LogIndex, NodeId};

impl Raft {
    /// Passes a peer's message to raft-rs, after the [guard](super::guard) has validated it.
    pub(super) fn step_peer_message(&mut self, from: NodeId, message: Message) {
        match message.body {
            Body::HeartbeatResponse { .. } => self.step_heartbeat_response(from, message),
            Body::AppendAccepted { index, .. } => self.step_append_accepted(from, index, message),
            Body::AppendRejected { index, .. } => self.step_append_rejected(from, index, message),
            Body::Append { .. }
            | Body::Vote(_)
            | Body::VoteResponse(_)
            | Body::PreVote(_)
            | Body::PreVoteResponse(_)
            | Body::Heartbeat { .. }
            | Body::TimeoutNow => self.step_raft_rs(from, message),
        }
    }

    fn step_heartbeat_response(&mut self, follower: NodeId, message: Message) {
        let is_first_since_heartbeat = self.record_heartbeat_response(follower);
        if self.is_of_current_term(&message) {
            self.clock.heartbeat_round.record_response(follower.value());
        }
        // Repeat an unanswered barrier once for each heartbeat, because it or its answer may have been lost.
        if is_first_since_heartbeat && let Some(barrier_index) = self.append_barriers.get(&follower).copied()
        {
            let is_sent = self.send_empty_append(follower, barrier_index.value());
            if !is_sent {
                self.append_barriers.remove(&follower);
            }
        }
        let state_to_restore = self.withhold_entries(follower);
        self.step_raft_rs(follower, message);
        if let Some(state) = state_to_restore {
            self.restore_progress_state(follower, state);
            if is_first_since_heartbeat {
                self.query_log_end(follower);
            }
        }
    }

    fn step_append_accepted(&mut self, follower: NodeId, accepted_index: LogIndex, message: Message) {
        if !self.is_of_current_term(&message) {
            self.step_raft_rs(follower, message);
            return;
        }
        self.remove_answered_barrier(follower, accepted_index);
        self.step_raft_rs(follower, message);
        self.resend_probe_if_lost(follower, accepted_index);
    }

    /// Drops an outdated rejection. At the first rejection of pipelined appends, sends a barrier after them.
    fn step_append_rejected(&mut self, follower: NodeId, rejected_index: LogIndex, message: Message) {
        if !self.is_of_current_term(&message) {
            self.step_raft_rs(follower, message);
            return;
        }
        let had_barrier = self.append_barriers.contains_key(&follower);
        self.remove_answered_barrier(follower, rejected_index);
        // raft-rs restarts replication at a rejection that is beyond the match index while it pipelines appends.
        if let Some(progress) = self.follower_progress_mut(follower)
            && progress.state == ProgressState::Replicate
            && rejected_index.value() > progress.matched
        {
            if had_barrier {
                // The entries were already sent again.
                return;
            }
            let last_sent_index = progress.next_idx - 1;
            if rejected_index.value() < last_sent_index {
                self.send_barrier(follower, last_sent_index);
            }
        }
        self.step_raft_rs(follower, message);
    }

    fn is_of_current_term(&self, message: &Message) -> bool {
        message.term.value() == self.raw.raft.term
    }

    fn step_raft_rs(&mut self, from: NodeId, message: Message) {
        // The only error is a message from a non-member, and the guard has rejected those.
        let _ = self.raw.step(message.into_raft(from));
    }

    fn send_barrier(&mut self, follower: NodeId, last_sent_index: u64) {
        let is_sent = self.send_empty_append(follower, last_sent_index);
        if is_sent {
            self.append_barriers.insert(follower, LogIndex::new(last_sent_index));
        }
    }

    /// Removes the follower's barrier if its response, which names `response_index`, is to the barrier or to a later append.
    fn remove_answered_barrier(&mut self, follower: NodeId, response_index: LogIndex) {
        if self.append_barriers.get(&follower).is_some_and(|barrier_index| *barrier_index <= response_index) {
            self.append_barriers.remove(&follower);
        }
    }

    /// Returns the replication progress of a follower, or `None` if this node is not its leader.
    fn follower_progress_mut(&mut self, follower: NodeId) -> Option<&mut raft::Progress> {
        if self.raw.raft.state != StateRole::Leader {
            return None;
        }
        self.raw.raft.mut_prs().get_mut(follower.value())
    }

    /// Records a follower's response. Returns whether it is the first since the last periodic heartbeat.
    fn record_heartbeat_response(&mut self, follower: NodeId) -> bool {
        let heartbeat_at = self.clock.last_heartbeat_at(&self.raw);
        // The time of a heartbeat identifies it.
        let last_answered_heartbeat_at = self.answered_heartbeat_at.insert(follower, heartbeat_at);
        last_answered_heartbeat_at != Some(heartbeat_at)
    }

    /// Keeps raft-rs from sending entries to a follower whose replication is paused until it answers an append.
    ///
    /// raft-rs sends no entries in the state `Snapshot`, so the follower is put into that state. Returns the state to
    /// restore afterwards, or `None` if nothing is withheld.
    fn withhold_entries(&mut self, follower: NodeId) -> Option<ProgressState> {
        let first_index = self.raw.raft.raft_log.first_index();
        let progress = self.follower_progress_mut(follower)?;
        let needs_snapshot = progress.next_idx < first_index;
        let awaits_response = progress.is_paused() && progress.state != ProgressState::Snapshot;
        if !awaits_response || needs_snapshot {
            return None;
        }
        Some(mem::replace(&mut progress.state, ProgressState::Snapshot))
    }

    fn restore_progress_state(&mut self, follower: NodeId, state: ProgressState) {
        if let Some(progress) = self.follower_progress_mut(follower) {
            progress.state = state;
            // The heartbeat response has cleared `paused`, but a probing append is still unanswered.
            progress.paused = state == ProgressState::Probe;
        }
    }

    /// Sends an append without entries, which arrives after those in flight.
    fn query_log_end(&mut self, follower: NodeId) {
        let Some(progress) = self.follower_progress_mut(follower) else { return };
        let previous_index = progress.next_idx - 1;
        self.send_empty_append(follower, previous_index);
    }

    /// Sends an append without entries that follows `previous_index`.
    ///
    /// Returns `false` if this node is not the leader, or its log no longer has that entry.
    fn send_empty_append(&mut self, follower: NodeId, previous_index: u64) -> bool {
        let raft = &mut self.raw.raft;
        let Ok(previous_term) = raft.raft_log.term(previous_index) else { return false };
        // raft-rs reports term 0 for an index outside its log.
        if previous_term == 0 || raft.state != StateRole::Leader {
            return false;
        }
        let mut message = eraftpb::Message::default();
        message.set_msg_type(MessageType::MsgAppend);
        message.from = raft.id;
        message.to = follower.value();
        message.term = raft.term;
        message.index = previous_index;
        message.log_term = previous_term;
        message.commit = raft.raft_log.committed;
        raft.msgs.push(message);
        true
    }

    /// In the state `Probe`, sends the one append in flight again if the follower's log ends just before its entries.
    ///
    /// That response ends the probing, as in etcd. Otherwise each query that is still in flight would cause another copy.
    fn resend_probe_if_lost(&mut self, follower: NodeId, accepted_index: LogIndex) {
        let Some(progress) = self.follower_progress_mut(follower) else { return };
        let is_probe_in_flight = progress.state == ProgressState::Probe && progress.paused;
        if is_probe_in_flight && progress.next_idx == accepted_index.value() + 1 {
            progress.become_replicate();
            self.raw.raft.send_append(follower.value());
        }
    }
}
