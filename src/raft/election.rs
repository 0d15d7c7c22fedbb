//! Ticks of the Raft clock, and the random election timeouts.
//!
//! # The problem
//!
//! raft-rs counts ticks, and draws its election timeouts from the random source of the operating system. The
//! random source makes a run unrepeatable. The ticks make an idle node wake up a hundred times a second.
//!
//! # The idea
//!
//! *Timeouts.* raft-rs draws a timeout only inside its `reset`, and reads the value only in a later tick. So
//! after **every** call into raft-rs, [`ElectionClock`] overwrites the value with a timeout of its own. It
//! draws a new one when the term, the role or the leader has changed, or when a campaign began. It never
//! compares the value of raft-rs to detect a reset: a random timeout can equal the previous one, and the run
//! would then depend on chance.
//!
//! *Ticks.* Between two events a tick only increases a counter. So ticks are not delivered on time. A tick that
//! is due stays pending, and all pending ticks are delivered together: just before a message is
//! handled, because leases compare the counter, or when a tick is due that has an effect. The deadline of the
//! machine is that tick, so an idle follower sleeps for a whole timeout.
//!
//! After a pause of the process, at most the ticks of one longest timeout are delivered. A node that was suspended
//! for an hour must not go through all timeouts of that hour at once.
//!
//! *Slow disks.* An election takes two syncs in a row, that of the candidate and that of a voter. If they take longer than
//! a timeout, each campaign would be overtaken by the next. So a node without a leader does not campaign while its term
//! or vote is being written, nor for two to four times as long afterwards. A candidate asks for votes only after its sync, and
//! a node that campaigns meanwhile splits the vote. So after a failed election, a node that grants a pre-vote waits for two
//! more syncs. It does that only once, or a candidate that cannot win would keep all others from campaigning. A node grants
//! no pre-vote while its vote is being written, because that election is still open.
//!
//! A candidate with a fast disk learns of a slow voter from a vote that arrives after the campaign. Its next campaigns last
//! until a quorum has answered, or the slowest supported sync is over. Without a late vote it does not wait, because its
//! request may have been lost.
//!
//! *Leadership transfers.* raft-rs abandons a transfer after the shortest timeout, even if the successor is campaigning by
//! then. The leader would append again, so the successor would depose it, and yet lose the election. So if the
//! successor has the whole log, a transfer lasts for twice the shortest timeout. If the successor is also silent, it may be
//! syncing its vote, and the transfer lasts as long as an election waits for a sync.

use core::ops::Range;
use core::time::Duration;

use raft::{RawNode, StateRole};
use serde::{Deserialize, Serialize};

use super::io::SoftState;
use super::log::Log;
use super::quiet::HeartbeatRound;
use crate::base::primitives::{saturating_u32, saturating_u64, to_u64, to_usize};
use crate::base::rng::{Seed, Stream};
use crate::base::time::Instant;

/// The duration of one Raft tick. The election timeout and the heartbeat interval are rounded up to whole ticks.
pub const TICK: Duration = Duration::from_millis(10);

/// Maximum time that an election waits for a disk sync, as a multiple of the longest election timeout.
const SYNC_WAIT_TIMEOUTS_MAX: u64 = 2;

/// A serializable [checkpoint](super::image) of an [`ElectionClock`], without the state in raft-rs.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct ClockImage {
    rng: Stream,
    timeout_range: Range<u64>,
    timeout_ticks: usize,
    ticked_until: Instant,
    vote_sync: VoteSync,
    transfer_started_at: Instant,
    heartbeat_round: HeartbeatRound,
}

/// The last write of a term or a vote.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
struct VoteSync {
    /// Time at which the write began, or `None` once it is durable.
    started_at: Option<Instant>,
    /// End of the grace period. Until then, the election that caused the write may still succeed, so this node starts no other.
    election_grace_until: Instant,
    /// Length of the grace period that the next granted pre-vote begins. It is zero once it was used.
    pre_vote_grace: Duration,
    /// Time by which a voter with the slowest supported disk has answered a campaign that began with this write.
    votes_due_at: Instant,
    /// Whether a vote has arrived after the end of its campaign.
    has_late_voter: bool,
}

impl ClockImage {
    /// Restores the clock. `raw` must have the same term, role and leader as when the image was taken.
    pub(super) fn restore(self, raw: &mut RawNode<Log>) -> ElectionClock {
        let ClockImage {
            rng,
            timeout_range,
            timeout_ticks,
            ticked_until,
            vote_sync,
            transfer_started_at,
            heartbeat_round,
        } = self;
        let timeout_drawn_for = soft_state(raw);
        let mut clock = ElectionClock {
            rng,
            timeout_range,
            timeout_ticks,
            timeout_drawn_for,
            ticked_until,
            vote_sync,
            transfer_started_at,
            heartbeat_round,
        };
        clock.override_election_timeout(raw);
        clock
    }
}

/// Controls the ticks and the election timeout of a raft-rs node, which its methods take as `raw`.
#[derive(Debug)]
pub(super) struct ElectionClock {
    rng: Stream,
    /// From the shortest to the longest election timeout, in ticks.
    timeout_range: Range<u64>,
    /// Current election timeout, in ticks.
    timeout_ticks: usize,
    /// Term, role and leader for which the timeout was drawn.
    timeout_drawn_for: SoftState,
    /// Time up to which ticks were delivered to raft-rs.
    ticked_until: Instant,
    /// The last write of the term or the vote, which delays campaigns.
    vote_sync: VoteSync,
    /// Time at which the last leadership transfer began, rounded down to a tick.
    transfer_started_at: Instant,
    /// The leader's last round of heartbeats, which determines whether the next one is [postponed](super::quiet).
    pub(super) heartbeat_round: HeartbeatRound,
}

impl ElectionClock {
    /// Starts the clock. `timeout_range` is in ticks.
    pub(super) fn start(
        seed: Seed,
        timeout_range: Range<u64>,
        now: Instant,
        raw: &mut RawNode<Log>,
    ) -> ElectionClock {
        let rng = seed.stream("raft election timeout", 0);
        let timeout_drawn_for = soft_state(raw);
        let mut clock = ElectionClock {
            rng,
            timeout_range,
            // Drawn below.
            timeout_ticks: 0,
            timeout_drawn_for,
            ticked_until: now,
            vote_sync: VoteSync::default(),
            transfer_started_at: now,
            heartbeat_round: HeartbeatRound::default(),
        };
        clock.draw_timeout(raw);
        clock
    }

    pub(super) fn image(&self) -> ClockImage {
        let rng = self.rng.clone();
        let timeout_range = self.timeout_range.clone();
        ClockImage {
            rng,
            timeout_range,
            timeout_ticks: self.timeout_ticks,
            ticked_until: self.ticked_until,
            vote_sync: self.vote_sync,
            transfer_started_at: self.transfer_started_at,
            heartbeat_round: self.heartbeat_round.clone(),
        }
    }

    /// Records that a new term or vote is being written.
    pub(super) fn on_vote_write(&mut self, now: Instant) {
        self.vote_sync.started_at.get_or_insert(now);
    }

    /// Records that the term and the vote are durable, and begins the grace period in which this node does not campaign.
    pub(super) fn on_vote_durable(&mut self, now: Instant) {
        let Some(started_at) = self.vote_sync.started_at.take() else { return };
        let sync_ticks = duration_to_ticks(now.saturating_since(started_at)).min(self.sync_ticks_max());
        let two_syncs_ticks = sync_ticks * 2;
        // The jitter adds up to two more syncs. It reuses the random election timeout, scaled from its range.
        let ticks_above_min = to_u64(self.timeout_ticks).saturating_sub(self.timeout_range.start);
        let range_width = self.timeout_range.end - self.timeout_range.start;
        let jitter_ticks = two_syncs_ticks * ticks_above_min / range_width;
        self.vote_sync.election_grace_until = now + ticks_to_duration(two_syncs_ticks + jitter_ticks);
        self.vote_sync.pre_vote_grace = ticks_to_duration(two_syncs_ticks);
        self.vote_sync.votes_due_at = now + ticks_to_duration(self.sync_ticks_max() + ticks_above_min);
    }

    /// Records that a vote of the current term has arrived.
    pub(super) fn on_vote_received(&mut self, raw: &RawNode<Log>) {
        self.vote_sync.has_late_voter |= raw.raft.state != StateRole::Candidate;
    }

    /// Records that this node has granted a pre-vote, and gives the candidate the time to sync its own vote.
    pub(super) fn on_pre_vote_granted(&mut self, now: Instant) {
        let grace_until = now + core::mem::take(&mut self.vote_sync.pre_vote_grace);
        self.vote_sync.election_grace_until = self.vote_sync.election_grace_until.max(grace_until);
    }

    /// Returns the maximum number of ticks that an election waits for a disk sync.
    fn sync_ticks_max(&self) -> u64 {
        self.timeout_range.end * SYNC_WAIT_TIMEOUTS_MAX
    }

    /// Returns whether there is no leader, and an election may still be waiting for a disk sync of this node or of a voter.
    pub(super) fn is_election_waiting_for_sync(&self, now: Instant, raw: &RawNode<Log>) -> bool {
        let is_writing = self
            .vote_sync
            .started_at
            .is_some_and(|started_at| now < started_at + ticks_to_duration(self.sync_ticks_max()));
        let is_leaderless = raw.raft.leader_id == raft::INVALID_ID;
        let awaits_late_voter = self.vote_sync.has_late_voter
            && now < self.vote_sync.votes_due_at
            && is_unanswered_candidate(raw);
        is_leaderless && (is_writing || awaits_late_voter || now < self.vote_sync.election_grace_until)
    }

    /// Records that this leader begins to transfer its leadership.
    pub(super) fn on_transfer_start(&mut self) {
        self.transfer_started_at = self.ticked_until;
    }

    /// Returns the successor of a transfer, if it was told to campaign and may be doing so.
    fn campaigning_successor(&self, raw: &RawNode<Log>) -> Option<u64> {
        let successor = raw.raft.lead_transferee?;
        let progress = raw.raft.prs().get(successor)?;
        let is_caught_up = progress.matched == raw.raft.raft_log.last_index();
        let is_silent = !progress.recent_active;
        // A silent successor may be syncing its vote. Any other gets twice the shortest timeout.
        let transfer_ticks_max = if is_silent { self.sync_ticks_max() } else { self.timeout_range.start * 2 };
        let is_within_transfer_timeout =
            self.ticked_until < self.transfer_started_at + ticks_to_duration(transfer_ticks_max);
        if is_caught_up && is_within_transfer_timeout { Some(successor) } else { None }
    }

    /// Replaces the timeout that raft-rs may have drawn. Must follow every call into raft-rs.
    pub(super) fn override_election_timeout(&mut self, raw: &mut RawNode<Log>) {
        if raw.raft.leader_id != raft::INVALID_ID {
            // The election is over, so nothing waits for its syncs any longer.
            self.vote_sync = VoteSync::default();
        }
        if soft_state(raw) == self.timeout_drawn_for {
            raw.raft.set_randomized_election_timeout(self.timeout_ticks);
        } else {
            self.timeout_drawn_for = soft_state(raw);
            self.heartbeat_round = HeartbeatRound::default();
            self.draw_timeout(raw);
        }
    }

    /// Delivers the pending ticks that have no effect, so that the counters of raft-rs are up to date.
    pub(super) fn deliver_idle_ticks(&mut self, now: Instant, raw: &mut RawNode<Log>) {
        if now < self.ticked_until + TICK {
            return;
        }
        let idle_ticks = match ticks_until_next_effect(raw, &self.heartbeat_round) {
            // Stop just before the tick that has the effect.
            Some(ticks_to_effect) => self.due_ticks(now).min(ticks_to_effect - 1),
            None => self.due_ticks(now),
        };
        let tick_count = self.drop_excess_ticks(idle_ticks);
        for _ in 0..tick_count {
            self.tick(raw);
        }
    }

    /// Delivers the pending ticks, at most those of the longest timeout. Returns whether it skipped the start of a campaign.
    ///
    /// If `may_campaign` is false, a tick that would start a campaign is skipped. Among other cases, the caller passes false:
    ///
    /// * While this node's [promise](super::promise) to the leader holds. The ticks of a pause would otherwise start a campaign
    ///   just after a heartbeat.
    /// * While committed entries are still to be output. raft-rs would copy them all to search them for membership changes.
    pub(super) fn deliver_ticks(&mut self, now: Instant, raw: &mut RawNode<Log>, may_campaign: bool) -> bool {
        self.discount_short_pause(now, raw);
        let mut has_skipped_campaign = false;
        let tick_count = self.drop_excess_ticks(self.due_ticks(now));
        for _ in 0..tick_count {
            // On a node that is not the leader, the only effect of a tick is the election timeout.
            let starts_campaign = raw.raft.state != StateRole::Leader
                && ticks_until_next_effect(raw, &self.heartbeat_round) == Some(1);
            if starts_campaign && !may_campaign {
                self.ticked_until = self.ticked_until + TICK;
                has_skipped_campaign = true;
                continue;
            }
            self.tick(raw);
            if starts_campaign {
                self.draw_timeout(raw);
            }
        }
        has_skipped_campaign
    }

    /// Makes the next tick begin a campaign.
    pub(super) fn expire_timeout(&self, raw: &mut RawNode<Log>) {
        raw.raft.election_elapsed = self.timeout_ticks - 1;
    }

    /// Shortens the current election timeout to at most `delay`.
    pub(super) fn shorten_timeout(&self, raw: &mut RawNode<Log>, delay: Duration) {
        let remaining_ticks = to_usize(duration_to_ticks(delay)).max(1);
        raw.raft.election_elapsed = self.timeout_ticks.saturating_sub(remaining_ticks);
    }

    /// Forgets the leader and restarts the election timeout, instead of campaigning.
    pub(super) fn forget_leader_and_restart_timeout(&mut self, raw: &mut RawNode<Log>) {
        let term = raw.raft.term;
        raw.raft.become_follower(term, raft::INVALID_ID);
        self.draw_timeout(raw);
    }

    /// Drops the ticks of a leader's short pause, except for one heartbeat interval. A pause is short if it is below the longest
    /// election timeout, so that not all followers have timed out.
    ///
    /// A paused leader sends no heartbeats, so it gets no responses. The pause must therefore not count towards its quorum
    /// check (Raft thesis §6.2).
    fn discount_short_pause(&mut self, now: Instant, raw: &RawNode<Log>) {
        let due_ticks = self.due_ticks(now);
        let heartbeat_ticks =
            to_u64(raw.raft.heartbeat_timeout() + self.heartbeat_round.postponed_ticks(&raw.raft));
        let is_short_pause = (heartbeat_ticks..self.timeout_range.end).contains(&due_ticks);
        if raw.raft.state == StateRole::Leader && is_short_pause {
            self.ticked_until = self.ticked_until + ticks_to_duration(due_ticks - heartbeat_ticks);
        }
    }

    /// Returns the time of the next tick that has an effect.
    pub(super) fn deadline(&self, raw: &RawNode<Log>) -> Option<Instant> {
        ticks_until_next_effect(raw, &self.heartbeat_round)
            .map(|ticks| self.ticked_until + ticks_to_duration(ticks))
    }

    /// Returns the time of this leader's last periodic heartbeat, according to the counter of raft-rs. The counter does not advance
    /// while the next heartbeat is postponed, so the result can be later than the actual heartbeat.
    pub(super) fn last_heartbeat_at(&self, raw: &RawNode<Log>) -> Instant {
        let elapsed_ticks = to_u64(raw.raft.heartbeat_elapsed());
        self.ticked_until - ticks_to_duration(elapsed_ticks)
    }

    /// Delivers one tick to raft-rs.
    ///
    /// The tick is skipped if this node is the only voter and its log is not durable yet. raft-rs would elect
    /// the node at once, and panic, because it requires a durable log before a campaign.
    fn tick(&mut self, raw: &mut RawNode<Log>) {
        self.ticked_until = self.ticked_until + TICK;
        let log = &raw.raft.raft_log;
        // `is_singleton` of raft-rs misses a joint membership whose old and new voter are the same node.
        let is_only_voter = || raw.raft.prs().conf().voters().ids().iter().all(|id| id == raw.raft.id);
        let is_log_durable = || log.persisted == log.last_index();
        if raw.raft.state != StateRole::Leader && !is_log_durable() && is_only_voter() {
            return;
        }
        let is_heartbeat_postponed = self.heartbeat_round.postponed_ticks(&raw.raft) > 0;
        self.heartbeat_round.on_tick();
        // To postpone a heartbeat, only the counter for the quorum check advances. The quorum check itself is never postponed.
        let is_quorum_check_due = raw.raft.election_elapsed + 1 >= raw.raft.election_timeout();
        if is_heartbeat_postponed && !is_quorum_check_due {
            raw.raft.election_elapsed += 1;
            return;
        }
        let successor = self.campaigning_successor(raw);
        raw.tick();
        if raw.raft.state == StateRole::Leader && successor.is_some() {
            // Restore the transfer, in case the tick made raft-rs abandon it.
            raw.raft.lead_transferee = successor;
        }
        let has_sent_heartbeats = raw.raft.state == StateRole::Leader && raw.raft.heartbeat_elapsed() == 0;
        if has_sent_heartbeats {
            self.heartbeat_round = HeartbeatRound::default();
        }
        self.override_election_timeout(raw);
    }

    /// Limits `due_ticks` to the longest election timeout by skipping the excess, and returns the number left to deliver.
    fn drop_excess_ticks(&mut self, due_ticks: u64) -> u64 {
        let dropped_ticks = due_ticks.saturating_sub(self.timeout_range.end);
        self.ticked_until = self.ticked_until + ticks_to_duration(dropped_ticks);
        due_ticks - dropped_ticks
    }

    fn due_ticks(&self, now: Instant) -> u64 {
        let due_ticks = now.saturating_since(self.ticked_until).as_nanos() / TICK.as_nanos();
        saturating_u64(due_ticks)
    }

    fn draw_timeout(&mut self, raw: &mut RawNode<Log>) {
        let timeout_ticks = self.rng.between(self.timeout_range.start, self.timeout_range.end);
        self.timeout_ticks = to_usize(timeout_ticks);
        raw.raft.set_randomized_election_timeout(self.timeout_ticks);
    }
}

/// Converts a duration into whole ticks, rounded up.
pub(super) fn duration_to_ticks(duration: Duration) -> u64 {
    saturating_u64(duration.as_nanos().div_ceil(TICK.as_nanos()))
}

fn ticks_to_duration(ticks: u64) -> Duration {
    TICK.saturating_mul(saturating_u32(ticks))
}

/// Returns whether this node is a candidate whose request was answered by less than a quorum, with a vote or a rejection.
fn is_unanswered_candidate(raw: &RawNode<Log>) -> bool {
    let tracker = raw.raft.prs();
    raw.raft.state == StateRole::Candidate && !tracker.has_quorum(&tracker.votes().keys().copied().collect())
}

fn soft_state(raw: &RawNode<Log>) -> SoftState {
    SoftState::from_raft(&raw.raft)
}

/// Returns the number of ticks up to and including the next one that has an effect, so at least 1. `None` if no tick ever will.
fn ticks_until_next_effect(raw: &RawNode<Log>, heartbeat_round: &HeartbeatRound) -> Option<u64> {
    let raft = &raw.raft;
    let remaining_ticks = if raft.state == StateRole::Leader {
        let ticks_to_heartbeat = raft.heartbeat_timeout().saturating_sub(raft.heartbeat_elapsed())
            + heartbeat_round.postponed_ticks(raft);
        let ticks_to_quorum_check = raft.election_timeout().saturating_sub(raft.election_elapsed);
        ticks_to_heartbeat.min(ticks_to_quorum_check)
    } else if raft.promotable() || raft.leader_id != raft::INVALID_ID {
        // At its timeout, a voter campaigns, and any other node forgets its leader.
        raft.randomized_election_timeout().saturating_sub(raft.election_elapsed)
    } else {
        return None;
    };
    Some(to_u64(remaining_ticks).max(1))
}
