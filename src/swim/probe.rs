//! Failure detector: one probe per period (SWIM §3, Lifeguard §4.1).
//!
//! ```text
//!   0            timeout                                 deadline = the earliest start of the next probe
//!   ├─ ping ────────┼─ ping-req to k helpers, a stream ─────┼─ Suspect
//!   │    ◄── ack    │         ◄── forwarded ack, pong       │
//!   │               │         ◄── nack: the helper is fine  │
//! ```
//!
//! *Choice of the target.* Members are probed in a random order in which each appears once per round (SWIM
//! §4.3). A member that has just sent a datagram is evidently alive, so the next one is probed instead. The
//! number of probes stays the same.
//!
//! *Timeout.* The wait for an ack follows the recent round-trip times, and is at most the configured timeout.
//!
//! *Local health.* A failed probe can be the fault of the prober as well as of the target. So each member keeps a local
//! *health score* in the field `awareness`, named as in memberlist. It is 0 for a healthy member, and higher is worse.
//! Helpers that send neither an ack nor a nack, suspicions against this member and late timers raise it. Successful
//! probes lower it. The period and the ack timeout are multiplied by `awareness + 1`. The maximum is 7, as in
//! memberlist, where the Lifeguard paper has 8. So the period grows to at most eight times its length. If the helpers
//! are silent because they have crashed too, a [roll call](super::roll_call) makes up for the slower probes.

use core::time::Duration;

use super::member::State;
use super::message::{Body, Kind};
use super::send::ExtraUpdate;
use super::state::{Cause, Probe, Probing, Purpose, RECENT_SENDERS_MAX, RecentSender, RoundTrip};
use super::{Epoch, Event, Question, Swim, Target};
use crate::base::id::NodeId;
use crate::base::primitives::{saturating_u32, saturating_u64, to_usize};
use crate::base::time::Instant;

/// Maximum of the health score, for a very slow member.
const HEALTH_SCORE_MAX: u32 = 7;
/// Minimum wait for an ack, however short recent round trips were.
const ACK_TIMEOUT_MIN: Duration = Duration::from_millis(20);
/// Maximum number of targets that are skipped because they sent something recently.
const SKIPPED_TARGETS_MAX: usize = 4;

/// The member that is chosen for a probe.
struct ProbedMember {
    id: NodeId,
    /// Its incarnation number, extended by its start time.
    epoch: Epoch,
    /// Destination of the ping.
    to: Target,
}

impl Probing {
    pub(super) fn new(first_probe_at: Instant) -> Probing {
        Probing {
            next_probe_at: first_probe_at,
            current: None,
            sequence: 0,
            awareness: 0,
            round_trip: None,
            recent_senders: [None; RECENT_SENDERS_MAX],
            next_sender_slot: 0,
        }
    }

    pub(super) fn deadline(&self) -> Instant {
        match self.indirect_probe_at() {
            Some(indirect_probe_at) => indirect_probe_at.min(self.next_probe_at),
            None => self.next_probe_at,
        }
    }

    /// Returns the time at which the current probe asks helpers. `None` if it already has, or if there is no probe.
    fn indirect_probe_at(&self) -> Option<Instant> {
        self.current.as_ref()?.indirect_probe_at
    }

    pub(super) fn health_score(&self) -> u32 {
        self.awareness
    }

    /// Returns the sequence number for the next ping.
    pub(super) fn allocate_sequence(&mut self) -> u32 {
        self.sequence = self.sequence.wrapping_add(1);
        self.sequence
    }

    /// Records that a datagram has shown its sender to be alive, so that the sender needs no probe for a while.
    pub(super) fn record_sender_alive(&mut self, id: NodeId, now: Instant) {
        self.recent_senders[self.next_sender_slot] = Some(RecentSender { id, received_at: now });
        self.next_sender_slot = (self.next_sender_slot + 1) % RECENT_SENDERS_MAX;
    }

    fn has_received_from(&self, id: NodeId, since: Instant) -> bool {
        // In the ring buffer, the slots before `next_sender_slot` were written last.
        let (newer, older) = self.recent_senders.split_at(self.next_sender_slot);
        let newest_first = newer.iter().rev().chain(older.iter().rev()).flatten();
        newest_first.take_while(|sender| sender.received_at >= since).any(|sender| sender.id == id)
    }

    /// Returns the time to wait for an ack: the retransmission timeout of RFC 6298, scaled by the health score.
    fn ack_timeout(&self, timeout_max: Duration) -> Duration {
        let estimate = match self.round_trip {
            // SRTT + 4 * RTTVAR
            Some(rtt) => Duration::from_nanos(rtt.smoothed.saturating_add(rtt.variation.saturating_mul(4))),
            None => timeout_max,
        };
        // The maximum wins if it is configured below the minimum.
        let timeout = estimate.max(ACK_TIMEOUT_MIN).min(timeout_max);
        timeout.saturating_mul(self.awareness + 1)
    }

    /// Updates the estimate with the gains of RFC 6298: 1/4 for the variation, and 1/8 for the smoothed time.
    fn record_round_trip(&mut self, sample: Duration) {
        let sample_nanos = saturating_u64(sample.as_nanos());
        let rtt =
            self.round_trip.get_or_insert(RoundTrip { smoothed: sample_nanos, variation: sample_nanos / 2 });
        let difference = rtt.smoothed.abs_diff(sample_nanos);
        rtt.variation = rtt.variation - rtt.variation / 4 + difference / 4;
        rtt.smoothed = rtt.smoothed - rtt.smoothed / 8 + sample_nanos / 8;
    }
}

impl Swim {
    pub(super) fn probe_if_due(&mut self) {
        let now = self.now;
        if self.probing.indirect_probe_at().is_some_and(|at| at <= now) {
            self.probe_indirectly();
        }
        if self.probing.next_probe_at <= now {
            self.begin_period();
        }
        self.run_roll_call_round_if_due();
    }

    /// Ends the previous probe, runs the other work that is due once per period, and starts the next probe.
    fn begin_period(&mut self) {
        let now = self.now;
        self.fail_unanswered_probe();
        let scaled_period = self.protocol_period().saturating_mul(self.probing.awareness + 1);
        self.probing.next_probe_at = self.probing.next_probe_at + scaled_period;
        // Missed periods are skipped.
        if self.probing.next_probe_at <= now {
            self.probing.next_probe_at = now + scaled_period;
        }
        self.rate_limit.begin_period();
        self.suspect_unrefuting_members();
        self.sync_if_due();
        self.expire_calls();
        self.start_metadata_fetches();
        self.begin_probe();
    }

    fn begin_probe(&mut self) {
        let Some(ProbedMember { id, epoch, to }) = self.choose_target() else { return };
        let sequence = self.probing.allocate_sequence();
        let deadline = self.probing.next_probe_at;
        let ack_timeout = self.probing.ack_timeout(self.config.timing.probe_timeout);
        self.probing.current = Some(Probe {
            to,
            id,
            epoch,
            sequence,
            started_at: self.now,
            indirect_probe_at: Some(self.now + ack_timeout),
            deadline,
            helpers: Vec::new(),
            nack_count: 0,
        });
        self.stats.probes += 1;
        self.send(to, Kind::Ping, Body::Empty, sequence, ExtraUpdate::Nothing);
    }

    /// Returns the next member to probe. Up to [`SKIPPED_TARGETS_MAX`] are skipped if they have just sent a datagram.
    fn choose_target(&mut self) -> Option<ProbedMember> {
        let recent_since = self.now - self.protocol_period() / 2;
        // If all candidates are evidently alive, the last one is probed anyway.
        let mut chosen = None;
        for _ in 0..=SKIPPED_TARGETS_MAX {
            let index = self.table.next_to_probe(&mut self.rngs.probe)?;
            let entry = self.table.entry(index);
            chosen = Some(ProbedMember { id: entry.id(), epoch: entry.epoch, to: self.target_at(index) });
            let is_evidently_alive =
                entry.state == State::Alive && self.probing.has_received_from(entry.id(), recent_since);
            if !is_evidently_alive {
                break;
            }
            self.stats.probes_spared += 1;
        }
        chosen
    }

    /// Asks helpers to ping the target, and tries a stream, because some network paths lose only datagrams.
    fn probe_indirectly(&mut self) {
        let Some(probe) = &mut self.probing.current else { return };
        probe.indirect_probe_at = None;
        let Probe { id, to, sequence, deadline, .. } = *probe;
        let remaining_time = deadline.saturating_since(self.now);
        let one_way_delay = match self.probing.round_trip {
            Some(rtt) => Duration::from_nanos(rtt.smoothed / 2),
            None => Duration::ZERO,
        };
        // A nack is due after 80% of the remaining time, so that it arrives before the deadline.
        let nack_after = (remaining_time * 4 / 5).saturating_sub(one_way_delay);
        let nack_after_ms = u16::try_from(nack_after.as_millis()).unwrap_or(u16::MAX);
        let body = Body::PingReq { target: id, nack_after_ms };
        let helper_count_max = self.config.timing.helpers;
        let helper_indexes = self.random_alive_peers(helper_count_max, id);
        let helpers: Vec<Target> = helper_indexes.into_iter().map(|index| self.target_at(index)).collect();
        if let Some(probe) = &mut self.probing.current {
            probe.helpers = helpers.iter().filter_map(|helper| helper.id).collect();
        }
        for helper in helpers {
            self.send(helper, Kind::PingReq, body, sequence, ExtraUpdate::Nothing);
        }
        // `caution` enables the safeguards against false deaths. A *call* is a request on a stream.
        if self.config.caution.stream_ping {
            self.start_call(to, Purpose::Ping { sequence }, Question::Ping);
        }
    }

    /// Processes an ack. Returns whether it belongs to this member's current probe.
    ///
    /// Any other ack may answer a ping that this member has sent as a helper, or its announcement that it leaves.
    pub(super) fn handle_ack(&mut self, source: NodeId, sequence: u32) -> bool {
        let is_match = |probe: &mut Probe| probe.sequence == sequence && probe.id == source;
        if let Some(probe) = self.probing.current.take_if(is_match) {
            self.probing.record_round_trip(self.now.saturating_since(probe.started_at));
            self.lower_health_score();
            return true;
        }
        let was_forwarded = self.handle_relay_ack(source, sequence);
        if !was_forwarded {
            self.handle_leave_ack(sequence);
        }
        false
    }

    /// Processes a forwarded ack: the target answered a helper, which saves the probe from failing.
    pub(super) fn handle_forwarded_ack(&mut self, helper: NodeId, target: NodeId, sequence: u32) {
        let is_match = |probe: &mut Probe| {
            probe.sequence == sequence && probe.id == target && probe.helpers.contains(&helper)
        };
        if self.probing.current.take_if(is_match).is_some() {
            self.stats.probes_saved += 1;
            self.emit(Event::LinkDegraded(target));
            self.lower_health_score();
        }
    }

    /// Processes an answer of the target on a stream.
    pub(super) fn handle_pong(&mut self, from: NodeId, sequence: u32) {
        let is_match = |probe: &mut Probe| probe.sequence == sequence && probe.id == from;
        if self.probing.current.take_if(is_match).is_some() {
            self.stats.probes_saved += 1;
            self.lower_health_score();
            self.roll_call.record_stream_only_answer();
        }
    }

    /// Processes a nack: the target has not answered the helper, but the helper itself is alive.
    pub(super) fn handle_nack(&mut self, helper: NodeId, target: NodeId, sequence: u32) {
        if let Some(probe) = &mut self.probing.current
            && probe.sequence == sequence
            && probe.id == target
            && let Some(position) = probe.helpers.iter().position(|id| *id == helper)
        {
            // The first `nack_count` helpers are those that have sent a nack, so each counts once. They stay in the
            // list, so that a later forwarded ack is still accepted.
            let nack_count = to_usize(probe.nack_count);
            if position >= nack_count {
                probe.helpers.swap(position, nack_count);
                probe.nack_count += 1;
            }
        }
    }

    /// Handles an answer by another member at the target's address: the target has moved or is gone.
    pub(super) fn handle_wrong_node(&mut self, responder: Target, sequence: u32) {
        let is_match = |probe: &mut Probe| {
            probe.sequence == sequence
                && responder.address == probe.to.address
                && responder.id != Some(probe.id)
        };
        let Some(probe) = self.probing.current.take_if(is_match) else { return };
        if let Some(index) = self.table.find(probe.id)
            && self.state_and_epoch(index) == (State::Alive, probe.epoch)
        {
            let accuser = self.config.id;
            self.begin_suspicion(index, probe.epoch, accuser, Cause::PossiblyGone);
        }
    }

    /// Suspects the target if its probe is still unanswered at the end of the period.
    fn fail_unanswered_probe(&mut self) {
        let Some(probe) = self.probing.current.take() else { return };
        self.stats.probes_failed += 1;
        let helper_count = saturating_u32(probe.helpers.len());
        // Each helper that has not even sent a nack suggests that this member is slow (Lifeguard §4.1). Without
        // helpers, the failed probe itself counts once.
        let penalty = if helper_count == 0 { 1 } else { helper_count.saturating_sub(probe.nack_count) };
        self.raise_health_score(penalty);
        if probe.nack_count < helper_count {
            self.begin_roll_call();
        }
        self.suspect_on_own_evidence(probe.id, probe.epoch);
    }

    /// Discards the current probe after a pause of this process, because an ack may have been missed.
    pub(super) fn discard_probe(&mut self) {
        if self.probing.current.take().is_some() {
            self.stats.probes_voided += 1;
        }
        self.probing.next_probe_at = self.now + self.protocol_period();
    }

    /// Raises the health score, because this member seems to be slow.
    pub(super) fn raise_health_score(&mut self, penalty: u32) {
        let is_local_health_enabled = self.config.caution.awareness;
        if is_local_health_enabled {
            self.set_health_score((self.probing.awareness + penalty).min(HEALTH_SCORE_MAX));
        }
    }

    fn lower_health_score(&mut self) {
        self.set_health_score(self.probing.awareness.saturating_sub(1));
    }

    fn set_health_score(&mut self, health_score: u32) {
        if health_score != self.probing.awareness {
            self.probing.awareness = health_score;
            self.emit(Event::HealthChanged(health_score));
        }
    }
}
