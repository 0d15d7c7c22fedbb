//! Roll call: finds the crashed members when too few survivors are left to probe them in time.
//!
//! SWIM detects a crash quickly because every member probes. If most members crash at once, the survivors have to probe
//! all of them, one per period. The *helpers* that they ask for indirect probes are dead too, so their own health scores
//! worsen, and the periods grow eightfold.
//!
//! A member therefore starts a roll call when a probe fails and one of the helpers is silent as well. In a *pass* over its
//! table, it *calls* the other members in batches, which means that it sends each a first ping. One batch is called per
//! *round*, which lasts a period. A called member is *silent* until it answers. The pass stops once enough members have
//! answered: there are then enough survivors to share the work, and gossip spreads what each one finds.
//!
//! ```text
//!   0          1/6          2/6          3/6                                   1 = the maximum suspicion timeout
//!   ├─ ping ────┼─ ping ─────┼─ ping ─────┼─ ping ─┼─ Suspect ─────────────────┼─ Dead
//! ```
//!
//! This member may itself be slow or cut off, so for the first half of the timeout it suspects no other. Any datagram from
//! a silent member counts as its answer. A member that is still silent after the last ping becomes a suspect, and the
//! time for which it has been silent counts toward its timeout. The pings have the kind `HealPing`, because members of
//! every version answer it, and it does not use up the retransmissions of queued updates.

use super::Swim;
use super::mass_suspicion::MASS_SUSPICION_THRESHOLD_MIN;
use super::message::{Body, Kind, NO_SEQUENCE};
use super::send::ExtraUpdate;
use super::state::{RollCall, SilentMember, TablePass};
use super::table::{MemberIndex, random_position};
use crate::base::id::NodeId;
use crate::base::primitives::saturating_u32;
use crate::base::time::Instant;

/// Number of members in the first batch. Each later batch is as large as all earlier ones together.
const BATCH_MIN: usize = 16;
/// Maximum number of members in a batch.
const BATCH_MAX: usize = 64;
/// Maximum number of table entries that are read for one batch. Most may be those of dead members.
const SCANNED_PER_BATCH_MAX: usize = 4096;
/// Number of answers that end a pass, if at least half of the called members have answered. Each crashed member is
/// then called by about this many survivors.
const ANSWERS_NEEDED: usize = 16;
/// Number of pings that a member must miss to become a suspect.
const PINGS_BEFORE_SUSPICION: u32 = 4;
/// Number of rounds in which the last ping can be answered.
const LAST_PING_WAIT_ROUNDS: u32 = 2;

impl RollCall {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.next_round_at
    }

    /// Records that a datagram arrived from a member, which is then no longer silent.
    pub(super) fn record_answer(&mut self, id: NodeId) {
        self.are_datagrams_blocked = false;
        let Some(silence) = self.silent.remove(&id) else { return };
        self.by_due_round.remove(&(silence.due_round, id));
        if let Some(pass) = &mut self.pass {
            pass.answer_count += 1;
        }
    }

    /// Records that a probe succeeded only over a stream. Until a datagram arrives, silence is then no reason to suspect.
    pub(super) fn record_stream_only_answer(&mut self) {
        self.are_datagrams_blocked = true;
    }

    /// Postpones the next round after a pause of this process, so that waiting answers are read first.
    pub(super) fn postpone(&mut self, until: Instant) {
        if self.next_round_at.is_some() {
            self.next_round_at = Some(until);
        }
    }

    /// Returns the number of rounds for which more than `threshold` members have been silent.
    pub(super) fn rounds_since_silent_count_exceeded(&self, threshold: usize) -> u32 {
        let mut first_rounds: Vec<u32> = self.silent.values().map(|silence| silence.first_round).collect();
        first_rounds.sort_unstable();
        // The member at this position is the one that took the count above the threshold.
        match first_rounds.get(threshold) {
            Some(exceeded_in_round) => self.round - exceeded_in_round,
            None => 0,
        }
    }

    pub(super) fn assert_invariants(&self) {
        assert_eq!(self.silent.len(), self.by_due_round.len(), "each silent member has one next action");
        assert!(
            self.next_round_at.is_some() || self.silent.is_empty(),
            "a roll call with silent members has a timer"
        );
    }
}

impl Swim {
    /// Starts a pass over all members, unless one is in progress.
    pub(super) fn begin_roll_call(&mut self) {
        // A roll call makes up for the slower probes of local health awareness, so they are enabled together.
        let has_health_awareness = self.config.caution.awareness;
        // Ordinary probes reach a few peers soon enough.
        let has_few_peers = self.table.live_peers().len() <= MASS_SUSPICION_THRESHOLD_MIN;
        if !has_health_awareness || has_few_peers || self.roll_call.pass.is_some() {
            return;
        }
        let index_bound = self.table.index_bound();
        let position = random_position(&mut self.rngs.roll_call, index_bound);
        // A stride that is coprime to the number of entries visits each entry once.
        let mut stride = random_position(&mut self.rngs.roll_call, index_bound);
        while greatest_common_divisor(stride, index_bound) != 1 {
            stride += 1;
        }
        self.roll_call.pass = Some(TablePass {
            position,
            stride,
            index_bound,
            remaining: index_bound,
            called_count: 0,
            answer_count: 0,
        });
        // The timer is still running if members of an earlier pass are silent.
        if self.roll_call.next_round_at.is_none() {
            self.roll_call.next_round_at = Some(self.now);
        }
        let timeout = self.config.timing.max_suspicion_timeout(self.table.cluster_size());
        self.roll_call.timeout = self.roll_call.timeout.max(timeout);
    }

    /// Runs one round: pings or suspects the silent members whose turn it is, and calls the next batch.
    pub(super) fn run_roll_call_round_if_due(&mut self) {
        let is_due = self.roll_call.next_round_at.is_some_and(|due_at| due_at <= self.now);
        if !is_due {
            return;
        }
        self.roll_call.next_round_at = Some(self.now + self.protocol_period());
        self.roll_call.round += 1;
        // The set is split before the smallest possible key of the next round.
        let lowest_id = NodeId::new(1).expect("not zero");
        let due_later = self.roll_call.by_due_round.split_off(&(self.roll_call.round + 1, lowest_id));
        let due_now = core::mem::replace(&mut self.roll_call.by_due_round, due_later);
        let mut no_longer_pinged = Vec::new();
        for (_, id) in due_now {
            let was_pinged = self.ping_again_or_suspect(id);
            if !was_pinged {
                no_longer_pinged.push(id);
            }
        }
        // These members leave `silent` only now, because raising a suspicion can begin a mass suspicion, which reads from
        // `silent` how long they have not answered.
        for id in no_longer_pinged {
            self.roll_call.silent.remove(&id);
        }
        self.call_next_batch();
        let is_finished = self.roll_call.pass.is_none() && self.roll_call.silent.is_empty();
        if is_finished {
            self.roll_call = RollCall {
                are_datagrams_blocked: self.roll_call.are_datagrams_blocked,
                ..RollCall::default()
            };
        }
    }

    /// Pings the next members of the pass. Ends the pass if enough members have answered, or all entries were read.
    fn call_next_batch(&mut self) {
        let Some(mut pass) = self.roll_call.pass.take() else { return };
        let has_half_answered = pass.answer_count * 2 >= pass.called_count;
        if pass.answer_count >= ANSWERS_NEEDED && has_half_answered {
            // The pass ends, because it is not put back.
            return;
        }
        let batch_size = pass.called_count.clamp(BATCH_MIN, BATCH_MAX);
        let called_count_max = pass.called_count + batch_size;
        let scanned_count_max = pass.remaining.min(SCANNED_PER_BATCH_MAX);
        for _ in 0..scanned_count_max {
            if pass.called_count >= called_count_max {
                break;
            }
            pass.position = (pass.position + pass.stride) % pass.index_bound;
            pass.remaining -= 1;
            let Some(index) = self.table.live_peer_at(pass.position) else { continue };
            let entry = self.table.entry(index);
            if !self.roll_call.silent.contains_key(&entry.id()) {
                let round = self.roll_call.round;
                let silence =
                    SilentMember { epoch: entry.epoch, first_round: round, ping_count: 0, due_round: round };
                self.ping_silent_member(index, silence);
                pass.called_count += 1;
            }
        }
        if pass.remaining > 0 {
            self.roll_call.pass = Some(pass);
        }
    }

    /// Pings a member, and schedules its next ping or its suspicion in case it does not answer.
    fn ping_silent_member(&mut self, index: MemberIndex, mut silence: SilentMember) {
        silence.ping_count += 1;
        // The pings are spread evenly over the first half of the timeout.
        let timeout_rounds = self.roll_call.timeout.as_nanos() / self.protocol_period().as_nanos();
        let interval_count = u128::from(PINGS_BEFORE_SUSPICION - 1);
        let rounds_between_pings = timeout_rounds / 2 / interval_count;
        let delay_rounds = if silence.ping_count < PINGS_BEFORE_SUSPICION {
            saturating_u32(rounds_between_pings)
        } else {
            LAST_PING_WAIT_ROUNDS
        };
        // A member is due in the next round at the earliest.
        silence.due_round = self.roll_call.round.saturating_add(delay_rounds.max(1));
        let id = self.table.entry(index).id();
        self.roll_call.silent.insert(id, silence);
        self.roll_call.by_due_round.insert((silence.due_round, id));
        let no_extra_update = ExtraUpdate::Nothing;
        self.send(self.target_at(index), Kind::HealPing, Body::Empty, NO_SEQUENCE, no_extra_update);
    }

    /// Pings a silent member again, or suspects it after the last ping. Returns whether it was pinged.
    fn ping_again_or_suspect(&mut self, id: NodeId) -> bool {
        let silence = self.roll_call.silent[&id];
        let Some(index) = self.table.find(id) else { return false };
        let (state, epoch) = self.state_and_epoch(index);
        // A new epoch, which extends SWIM's incarnation number, shows that the member was alive after the first ping.
        if !state.is_live() || epoch != silence.epoch {
            return false;
        }
        if silence.ping_count < PINGS_BEFORE_SUSPICION {
            self.ping_silent_member(index, silence);
            return true;
        }
        if self.roll_call.are_datagrams_blocked {
            return false;
        }
        self.suspect_on_own_evidence(id, silence.epoch);
        // The time for which the member has been silent counts toward its suspicion timeout.
        let silent_for = self.protocol_period() * (self.roll_call.round - silence.first_round);
        self.suspicions.cap_timeout(index, self.now + self.roll_call.timeout.saturating_sub(silent_for));
        false
    }
}

fn greatest_common_divisor(a: usize, b: usize) -> usize {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}
