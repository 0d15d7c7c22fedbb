//! Suspicions: how much time a suspect has to refute them (SWIM §4.2, Lifeguard §4.2).
//!
//! A fixed timeout is too short when the accuser is slow, and too long when the suspect is dead. So a suspicion
//! begins with a long timeout, and each *independent* accuser shortens it. It reaches the minimum after k
//! confirmations:
//!
//! ```text
//!   timeout = max(timeout_min, timeout_max - (timeout_max - timeout_min) · ln(c + 1) / ln(k + 1))
//! ```
//!
//! Here c is the number of confirmations so far. A slow member suspects many others, but no other member confirms its
//! suspicions, so its suspects get the longest timeout.
//!
//! *Final notice.* One period before the timeout, the suspect itself is notified, because the accusation may not have
//! reached any member that can reach the suspect.
//!
//! *Grace period.* If another member reports the suspect dead, the timeout drops to the minimum, but the suspect keeps
//! one more period, because its refutation may be in flight. For the same reason, if there are many suspects and one of
//! them responds, all the others get at least one more period.
//!
//! *Mass suspicion.* If more members become suspects at once than are likely to have crashed, a network failure is the
//! probable cause ([`mass_suspicion`](super::mass_suspicion)). None of them is then declared dead for some time, even
//! if other members report their deaths.

use core::num::NonZeroU32;
use core::time::Duration;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::Swim;
use super::config::{CONFIRMATIONS_MAX, scale_duration};
use super::logarithm::{FIXED_POINT_ONE, ln};
use super::member::State;
use super::state::{ACCUSERS_MAX, Cause, Suspicion, SuspicionSlab, Suspicions, TimeoutRange};
use super::table::MemberIndex;
use crate::base::id::NodeId;
use crate::base::primitives::{saturating_u32, to_usize};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;

/// Minimum number of simultaneous suspects at which an answer by one of them grants the others a grace period.
const GRACE_SUSPECTS_MIN: usize = 3;

/// An unused element of [`Suspicion::accusers`], which holds the hashes of the accusers.
const NO_ACCUSER: u16 = 0;

impl TimeoutRange {
    /// Creates a range in which `required_confirmations` reduce the timeout from `timeout_max` to `timeout_min`.
    pub(super) fn new(
        timeout_min: Duration,
        timeout_max: Duration,
        required_confirmations: usize,
    ) -> TimeoutRange {
        let millis = |time: Duration| saturating_u32(time.as_millis());
        let confirmations = u8::try_from(required_confirmations.min(CONFIRMATIONS_MAX)).expect("it is small");
        TimeoutRange { min_ms: millis(timeout_min), max_ms: millis(timeout_max), confirmations }
    }

    /// Returns the timeout after this many confirmations, by the formula in the module documentation.
    fn timeout(&self, confirmation_count: usize) -> Duration {
        let timeout_min = Duration::from_millis(self.min_ms.into());
        let timeout_max = Duration::from_millis(self.max_ms.into());
        let required_count = usize::from(self.confirmations);
        if required_count == 0 {
            return timeout_min;
        }
        // The fraction of the range by which the timeout is reduced, in fixed point.
        let reduction = ln(confirmation_count + 1) * FIXED_POINT_ONE / ln(required_count + 1);
        timeout_max - scale_duration(timeout_max - timeout_min, reduction.min(FIXED_POINT_ONE))
    }
}

/// Returns the milliseconds from `started_at` to `until`, rounded up. They are at least 1, so that an `Option` of them stays small.
fn millis_between(started_at: Instant, until: Instant) -> NonZeroU32 {
    let millis = until.saturating_since(started_at).as_nanos().div_ceil(1_000_000);
    NonZeroU32::new(saturating_u32(millis)).unwrap_or(NonZeroU32::MIN)
}

impl Suspicion {
    /// Returns whether this accuser would shorten the timeout.
    fn is_new_confirmation(&self, accuser_hash: u16) -> bool {
        let required_count = usize::from(self.timeout_range.confirmations);
        let is_fully_confirmed = self.confirmation_count() >= required_count;
        !is_fully_confirmed && !self.accusers.contains(&accuser_hash)
    }

    /// Returns the number of accusers after the first.
    fn confirmation_count(&self) -> usize {
        self.accusers.iter().filter(|accuser| **accuser != NO_ACCUSER).count().saturating_sub(1)
    }

    /// Returns the time at which the suspicion times out. A grace period or a mass suspicion can postpone it.
    fn timeout_at(&self) -> Instant {
        let mut timeout = self.timeout_range.timeout(self.confirmation_count());
        if let Some(grace_until_ms) = self.grace_until_ms {
            timeout = timeout.max(Duration::from_millis(grace_until_ms.get().into()));
        }
        if let Some(mass_suspicion_end_ms) = self.held_until {
            timeout = timeout.max(Duration::from_millis(mass_suspicion_end_ms.get().into()));
        }
        self.started_at + timeout
    }

    /// Returns the time of the next action: first the final notice, `notice_period` before the timeout, then the timeout.
    fn next_action_at(&self, notice_period: Duration) -> Instant {
        let timeout = self.timeout_at().saturating_since(self.started_at);
        let delay = if self.is_notified { timeout } else { timeout.saturating_sub(notice_period) };
        self.started_at + delay
    }
}

/// Action that is due for a suspect.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum DueAction {
    /// Send the final notice to the suspect.
    Notify(MemberIndex),
    /// The suspicion has timed out.
    TimedOut {
        /// The suspect.
        index: MemberIndex,
        /// Whether the suspicion was based on a report that the member has left.
        reported_left: bool,
    },
}

/// The latest accuser of a suspect.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Accuser {
    pub(super) id: NodeId,
    /// Whether the suspicion is based on a report that the member has left.
    pub(super) reported_left: bool,
}

/// Returns a Fibonacci hash of the ID that is never [`NO_ACCUSER`].
fn hash_accuser(accuser: NodeId) -> u16 {
    /// 2^64 divided by the golden ratio.
    const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
    let top_bits = accuser.value().wrapping_mul(MULTIPLIER) >> (u64::BITS - u16::BITS);
    let hash = u16::try_from(top_bits).expect("the upper quarter fits");
    if hash == NO_ACCUSER { NO_ACCUSER + 1 } else { hash }
}

impl SuspicionSlab {
    /// Slot of a member without a suspicion. It is beyond the end of `entries`.
    const NO_SLOT: u32 = u32::MAX;

    /// Returns the position in `entries` of a member's suspicion.
    fn slot(&self, index: MemberIndex) -> Option<usize> {
        let slot = to_usize(*self.slots.get(index.as_usize())?);
        (slot < self.entries.len()).then_some(slot)
    }

    fn get(&self, index: MemberIndex) -> Option<&Suspicion> {
        let (_, suspicion) = &self.entries[self.slot(index)?];
        Some(suspicion)
    }

    fn get_mut(&mut self, index: MemberIndex) -> Option<&mut Suspicion> {
        let slot = self.slot(index)?;
        let (_, suspicion) = &mut self.entries[slot];
        Some(suspicion)
    }

    /// Adds the suspicion of a member that has none.
    fn insert(&mut self, index: MemberIndex, suspicion: Suspicion) {
        let slot = u32::try_from(self.entries.len()).expect("there are fewer than 2^32 members");
        let slots_needed = index.as_usize() + 1;
        if self.slots.len() < slots_needed {
            // Only the highest index so far needs more slots. That is rare, so no spare capacity is reserved.
            self.slots.reserve_exact(slots_needed - self.slots.len());
            self.slots.resize(slots_needed, Self::NO_SLOT);
        }
        self.slots[index.as_usize()] = slot;
        if self.entries.len() == self.entries.capacity() {
            // After a partition, thousands of simulated members have thousands of suspicions each. Doubling the
            // capacity would waste too much memory, so it grows by about a quarter.
            self.entries.reserve_exact(self.entries.len() / 4 + 4);
        }
        self.entries.push((index, suspicion));
    }

    fn remove(&mut self, index: MemberIndex) -> Option<Suspicion> {
        let slot = self.slot(index)?;
        // `swap_remove` moves the last entry into the freed slot. `freed_slot` is `slot` as a `u32`.
        let freed_slot = core::mem::replace(&mut self.slots[index.as_usize()], Self::NO_SLOT);
        let (_, suspicion) = self.entries.swap_remove(slot);
        if let Some((moved_index, _)) = self.entries.get(slot) {
            self.slots[moved_index.as_usize()] = freed_slot;
        } else if self.entries.is_empty() {
            // This releases the memory.
            self.entries = Vec::new();
        }
        Some(suspicion)
    }
}

/// Initial values of a suspicion.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Accusation {
    /// The first accuser.
    pub(super) by: NodeId,
    pub(super) cause: Cause,
    /// Failure domain of the suspect.
    pub(super) zone: u16,
    pub(super) timeout_range: TimeoutRange,
    /// End of the mass suspicion, if there is one. The suspicion does not time out before it.
    pub(super) held_until: Option<Instant>,
}

impl Suspicions {
    pub(super) fn new(notice_period: Duration) -> Suspicions {
        Suspicions {
            by_member: SuspicionSlab::default(),
            by_due_time: BTreeSet::new(),
            count_by_zone: SortedMap::new(),
            notice_period,
        }
    }

    /// Starts a suspicion, or restarts it.
    pub(super) fn begin(&mut self, index: MemberIndex, accusation: Accusation, now: Instant) {
        self.end(index);
        let Accusation { by: accuser, cause, zone, timeout_range, held_until } = accusation;
        let mut accusers = [NO_ACCUSER; ACCUSERS_MAX];
        accusers[0] = hash_accuser(accuser);
        let suspicion = Suspicion {
            started_at: now,
            timeout_range,
            accusers,
            latest_accuser: accuser,
            cause,
            zone,
            is_notified: false,
            grace_until_ms: None,
            held_until: held_until.map(|until| millis_between(now, until)),
        };
        self.by_due_time.insert((suspicion.next_action_at(self.notice_period), index));
        self.by_member.insert(index, suspicion);
        *self.count_by_zone.entry(zone).or_default() += 1;
    }

    /// Changes a member's suspicion, if it has one, and keeps `by_due_time` in order.
    fn modify(&mut self, index: MemberIndex, change: impl FnOnce(&mut Suspicion)) {
        let Some(suspicion) = self.by_member.get_mut(index) else { return };
        self.by_due_time.remove(&(suspicion.next_action_at(self.notice_period), index));
        change(suspicion);
        self.by_due_time.insert((suspicion.next_action_at(self.notice_period), index));
    }

    /// Changes all suspicions, and rebuilds `by_due_time`.
    fn modify_all(&mut self, change: impl Fn(&mut Suspicion)) {
        let notice_period = self.notice_period;
        for (_, suspicion) in &mut self.by_member.entries {
            change(suspicion);
        }
        self.by_due_time = self
            .by_member
            .entries
            .iter()
            .map(|(index, suspicion)| (suspicion.next_action_at(notice_period), *index))
            .collect();
    }

    /// Adds an accuser. Returns whether it shortens the timeout: it is new, and more confirmations were required.
    pub(super) fn confirm(&mut self, index: MemberIndex, accuser: NodeId) -> bool {
        let accuser_hash = hash_accuser(accuser);
        // During a mass suspicion, most accusations are repetitions. One that changes nothing costs a single
        // lookup.
        let is_new =
            self.by_member.get(index).is_some_and(|suspicion| suspicion.is_new_confirmation(accuser_hash));
        if is_new {
            self.modify(index, |suspicion| {
                suspicion.latest_accuser = accuser;
                let unused_element = suspicion.accusers.iter_mut().find(|hash| **hash == NO_ACCUSER);
                *unused_element.expect("each confirmation that counts has a slot") = accuser_hash;
            });
        }
        is_new
    }

    /// Shortens a suspicion after another member reported the suspect dead.
    ///
    /// The timeout drops to the minimum, but the first such report grants a grace period until `grace_until`.
    ///
    /// Returns whether this report has granted the grace period, which a suspect gets only once.
    pub(super) fn shorten_on_dead_claim(&mut self, index: MemberIndex, grace_until: Instant) -> bool {
        let Some(suspicion) = self.by_member.get(index) else { return false };
        let grants_grace_period = suspicion.grace_until_ms.is_none();
        self.modify(index, |suspicion| {
            if grants_grace_period {
                // The grace period must not extend the timeout. After a member crashes, its suspicion times out on all others
                // at about the same time, and the earliest reports would delay the remaining timeouts.
                let grace_end = grace_until.min(suspicion.timeout_at());
                suspicion.grace_until_ms = Some(millis_between(suspicion.started_at, grace_end));
            }
            suspicion.timeout_range.max_ms = suspicion.timeout_range.min_ms;
        });
        grants_grace_period
    }

    /// Shortens a suspicion to end at `until`, but not below the minimum timeout or before a mass suspicion ends.
    pub(super) fn cap_timeout(&mut self, index: MemberIndex, until: Instant) {
        self.modify(index, |suspicion| {
            let range = &mut suspicion.timeout_range;
            let cap_ms = millis_between(suspicion.started_at, until).get().max(range.min_ms);
            range.max_ms = range.max_ms.min(cap_ms);
        });
    }

    /// Ends a suspicion, because the suspect refuted it or is dead.
    pub(super) fn end(&mut self, index: MemberIndex) {
        let Some(suspicion) = self.by_member.remove(index) else { return };
        self.by_due_time.remove(&(suspicion.next_action_at(self.notice_period), index));
        let suspect_count = self.count_by_zone.get_mut(&suspicion.zone).expect("it was counted");
        *suspect_count -= 1;
        if *suspect_count == 0 {
            self.count_by_zone.remove(&suspicion.zone);
        }
    }

    /// Returns the number of suspects in a failure domain.
    pub(super) fn count_in_zone(&self, zone: u16) -> usize {
        self.count_by_zone.get(&zone).copied().unwrap_or(0)
    }

    /// Returns the latest accuser of a suspect.
    pub(super) fn latest_accuser(&self, index: MemberIndex) -> Option<Accuser> {
        let suspicion = self.by_member.get(index)?;
        Some(Accuser { id: suspicion.latest_accuser, reported_left: suspicion.cause == Cause::ReportedLeft })
    }

    /// Returns the time of the earliest [`DueAction`].
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.by_due_time.first().map(|(due_at, _)| *due_at)
    }

    /// Returns the next action that is due. A suspicion that has timed out is removed.
    pub(super) fn pop_due_action(&mut self, now: Instant) -> Option<DueAction> {
        let (due_at, index) = *self.by_due_time.first()?;
        if due_at > now {
            return None;
        }
        let suspicion = self.by_member.get(index)?;
        if !suspicion.is_notified {
            self.modify(index, |suspicion| suspicion.is_notified = true);
            return Some(DueAction::Notify(index));
        }
        let reported_left = suspicion.cause == Cause::ReportedLeft;
        self.end(index);
        Some(DueAction::TimedOut { index, reported_left })
    }

    /// Postpones all timeouts after this process was paused for `pause_duration`, because refutations may have been missed.
    pub(super) fn postpone_deadlines(&mut self, pause_duration: Duration) {
        self.modify_all(|suspicion| suspicion.started_at = suspicion.started_at + pause_duration);
    }

    /// Keeps the suspects that failed a probe from timing out before `until`, the end of a mass suspicion. Each gets
    /// another final notice.
    pub(super) fn hold_for_mass_suspicion(&mut self, until: Instant) {
        self.modify_all(|suspicion| {
            let has_failed_probe = suspicion.cause == Cause::FailedProbe;
            if has_failed_probe {
                suspicion.held_until = Some(millis_between(suspicion.started_at, until));
                suspicion.is_notified = false;
            }
        });
    }

    /// Grants a grace period that ends at `until` to each suspect that has not had one.
    fn grant_grace_period(&mut self, until: Instant) {
        self.modify_all(|suspicion| {
            if suspicion.grace_until_ms.is_none() {
                suspicion.grace_until_ms = Some(millis_between(suspicion.started_at, until));
            }
        });
    }

    pub(super) fn len(&self) -> usize {
        self.by_member.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_member.entries.is_empty()
    }
}

impl Swim {
    /// Gives the other suspects more time after one of many has answered.
    ///
    /// The network was probably the cause, and has recovered. So the others are about to refute their
    /// suspicions too, and must not time out before that.
    pub(super) fn on_suspect_answered(&mut self) {
        let is_grace_enabled = self.config.caution.doubt;
        if self.suspicions.len() < GRACE_SUSPECTS_MIN || !is_grace_enabled {
            return;
        }
        let is_mass_suspicion = self.extend_mass_suspicion_on_answer();
        if !is_mass_suspicion {
            self.suspicions.grant_grace_period(self.now + self.protocol_period());
        }
    }

    /// Gives all suspects more time if there are many, and the sender of a datagram is one of them.
    pub(super) fn grant_grace_period_if_suspect(&mut self, sender_id: NodeId) {
        if self.suspicions.len() >= GRACE_SUSPECTS_MIN
            && let Some(index) = self.table.find(sender_id)
            && self.table.entry(index).state == State::Suspect
        {
            self.on_suspect_answered();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::config::Timing;
    use super::*;

    fn timeout_range(n: usize) -> TimeoutRange {
        let timeout_min = Timing::LAN.min_suspicion_timeout(n);
        TimeoutRange::new(
            timeout_min,
            timeout_min * Timing::LAN.suspicion_beta,
            Timing::LAN.required_confirmations(n),
        )
    }

    #[test]
    fn suspicion_timeouts_match_reference_values() {
        let tenths = |n: usize| [0, 1, 2].map(|c| (timeout_range(n).timeout(c).as_millis() + 50) / 100);
        assert_eq!(tenths(10), [240, 114, 40]);
        assert_eq!(tenths(100), [480, 228, 80]);
        assert_eq!(tenths(1000), [720, 341, 120]);
        assert_eq!(tenths(10_000), [960, 455, 160]);
    }

    const NOTICE: Duration = Duration::from_secs(1);

    fn node(id: u64) -> NodeId {
        NodeId::new(id).unwrap()
    }

    fn at(seconds: u64) -> Instant {
        Instant::ORIGIN + Duration::from_secs(seconds)
    }

    fn accused(cause: Cause) -> Suspicions {
        let mut suspicions = Suspicions::new(NOTICE);
        let accusation =
            Accusation { by: node(1), cause, zone: 0, timeout_range: timeout_range(100), held_until: None };
        suspicions.begin(MemberIndex::OWN, accusation, at(0));
        suspicions
    }

    #[test]
    fn the_same_accuser_counts_once_and_no_more_than_k_count() {
        let index = MemberIndex::OWN;
        let mut suspicions = accused(Cause::FailedProbe);
        assert!(!suspicions.confirm(index, node(1)));
        assert!(suspicions.confirm(index, node(2)));
        assert!(!suspicions.confirm(index, node(2)));
        assert!(suspicions.confirm(index, node(3)));
        assert!(!suspicions.confirm(index, node(4)), "k are enough");
        assert_eq!(suspicions.deadline(), Some(at(7)));
        assert_eq!(suspicions.pop_due_action(at(6)), None);
        assert_eq!(suspicions.pop_due_action(at(7)), Some(DueAction::Notify(index)));
        assert_eq!(suspicions.pop_due_action(at(7)), None);
        suspicions.postpone_deadlines(Duration::from_secs(30));
        assert_eq!(suspicions.pop_due_action(at(37)), None);
        assert_eq!(
            suspicions.pop_due_action(at(38)),
            Some(DueAction::TimedOut { index, reported_left: false })
        );
        assert_eq!((suspicions.len(), suspicions.count_in_zone(0)), (0, 0));
    }

    #[test]
    fn held_suspicion_is_not_shortened() {
        let index = MemberIndex::OWN;
        let mut suspicions = accused(Cause::FailedProbe);
        suspicions.hold_for_mass_suspicion(at(50));
        assert!(suspicions.confirm(index, node(2)) && suspicions.confirm(index, node(3)));
        assert!(suspicions.shorten_on_dead_claim(index, at(9)));
        assert_eq!(suspicions.pop_due_action(at(49)), Some(DueAction::Notify(index)));
        assert_eq!(suspicions.deadline(), Some(at(50)));
        suspicions.hold_for_mass_suspicion(at(60));
        assert_eq!(suspicions.pop_due_action(at(59)), Some(DueAction::Notify(index)), "it is told again");
    }

    #[test]
    fn death_report_leaves_suspect_one_period_without_extending_timeout() {
        let index = MemberIndex::OWN;
        for (confirmations, grace, expected) in [(0, 3, 8), (0, 21, 21), (2, 3, 8), (2, 9, 8)] {
            let mut suspicions = accused(Cause::FailedProbe);
            for by in 2..2 + confirmations {
                assert!(suspicions.confirm(index, node(by)));
            }
            assert!(suspicions.shorten_on_dead_claim(index, at(grace)));
            assert!(
                !suspicions.shorten_on_dead_claim(index, at(grace + 9)),
                "only the first report leaves time"
            );
            assert_eq!(suspicions.pop_due_action(at(expected - 1)), Some(DueAction::Notify(index)));
            assert_eq!(suspicions.deadline(), Some(at(expected)), "{confirmations} confirmations");
        }
    }

    #[test]
    fn suspicions_end_in_any_order_and_release_memory() {
        let index = |number: u32| MemberIndex::OWN.plus(number);
        let mut suspicions = Suspicions::new(NOTICE);
        for number in 0..100 {
            let accusation = Accusation {
                by: node(u64::from(number) + 1),
                cause: Cause::FailedProbe,
                zone: 0,
                timeout_range: timeout_range(100),
                held_until: None,
            };
            suspicions.begin(index(number), accusation, at(u64::from(number)));
        }
        for number in (0..100).map(|step| step * 37 % 100) {
            assert_eq!(
                suspicions.latest_accuser(index(number)),
                Some(Accuser { id: node(u64::from(number) + 1), reported_left: false })
            );
            suspicions.end(index(number));
            assert_eq!(suspicions.latest_accuser(index(number)), None);
        }
        assert_eq!((suspicions.len(), suspicions.count_in_zone(0), suspicions.deadline()), (0, 0, None));
        assert_eq!(
            (suspicions.by_member.slots.capacity(), suspicions.by_member.entries.capacity()),
            (100, 0)
        );
    }

    #[test]
    fn mass_suspicion_does_not_hold_leaving_member() {
        let mut suspicions = accused(Cause::ReportedLeft);
        suspicions.hold_for_mass_suspicion(at(50));
        assert_eq!(suspicions.pop_due_action(at(47)), Some(DueAction::Notify(MemberIndex::OWN)));
        assert_eq!(
            suspicions.pop_due_action(at(48)),
            Some(DueAction::TimedOut { index: MemberIndex::OWN, reported_left: true })
        );
    }
}
