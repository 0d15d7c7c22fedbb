//! Epochs: the version numbers with which a member refutes accusations.
//!
//! An *accusation* is another member's claim that a member is suspect or dead. The member that an epoch belongs to is its
//! *owner*.
//!
//! The paper's incarnation number has two weaknesses. A member that restarts without its disk starts at zero again,
//! below the number with which it was declared dead. And a counter that has reached its maximum cannot refute anything.
//! An epoch therefore has 64 bits: the upper half is the start time in seconds (the *generation*), and the lower half
//! is the paper's incarnation number. Epochs are compared and incremented as one number, so an overflow of the lower
//! half carries into the upper half.
//!
//! Only the owner may increment its epoch (SWIM §4.2). Other members cannot verify that, so a malicious member could
//! accuse the owner at `u64::MAX`, which the owner could never exceed. The [plausibility check](Epoch::is_plausible) drops
//! such claims. Its upper limit advances with the wall clock, and leaves room for an honest refutation. A member whose
//! epoch is at the limit can still be suspected.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::base::time::WallSeconds;

/// Maximum time in seconds by which the generation of an accusation may be ahead of the local clock.
const CLOCK_LEAD_SECONDS_MAX: u32 = 24 * 60 * 60;
/// Additional lead that the owner's own epochs may have, so that it can refute any accusation that was accepted.
const REFUTATION_MARGIN_SECONDS: u32 = 60 * 60;
/// Maximum amount by which the incarnation in an accusation may exceed the incarnation in the local table.
const INCARNATION_LEAP_MAX: u32 = 1 << 20;

/// Number of low bits of an epoch that hold the incarnation number.
const INCARNATION_BITS: u32 = 32;
const INCARNATION_MASK: u64 = (1 << INCARNATION_BITS) - 1;

/// Version of a member's record, which extends the incarnation number of the SWIM paper.
///
/// The upper 32 bits are the *generation*, normally the member's start time in seconds, and the lower 32 bits are the
/// incarnation number. A member that restarts without its disk therefore still gets a higher epoch than before.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Epoch(u64);

impl Epoch {
    /// Creates an epoch from its number.
    #[must_use]
    pub const fn new(value: u64) -> Epoch {
        Epoch(value)
    }

    pub(super) fn from_parts(generation: u32, incarnation: u32) -> Epoch {
        Epoch((u64::from(generation) << INCARNATION_BITS) | u64::from(incarnation))
    }

    /// Returns the first epoch of a member that starts at `wall_clock`. It is higher than `remembered`, the last epoch
    /// that the member stored before it restarted.
    #[must_use]
    pub fn at_start(wall_clock: WallSeconds, remembered: Option<Epoch>) -> Epoch {
        let WallSeconds(generation) = wall_clock;
        let epoch_from_clock = Epoch(u64::from(generation) << INCARNATION_BITS);
        match remembered {
            Some(last_epoch) => last_epoch.next().max(epoch_from_clock),
            None => epoch_from_clock,
        }
    }

    /// Returns the epoch as a number.
    #[must_use]
    pub const fn value(self) -> u64 {
        self.0
    }

    /// Returns the generation, which is normally the member's start time in seconds.
    #[must_use]
    pub fn generation(self) -> u32 {
        u32::try_from(self.0 >> INCARNATION_BITS).expect("the upper half fits")
    }

    /// Returns the incarnation number within the generation.
    #[must_use]
    pub fn incarnation(self) -> u32 {
        u32::try_from(self.0 & INCARNATION_MASK).expect("the lower half fits")
    }

    /// Returns the next epoch. It saturates at the maximum, which no accepted epoch comes near.
    #[must_use]
    pub const fn next(self) -> Epoch {
        Epoch(self.0.saturating_add(1))
    }

    /// Returns the first epoch of the next generation.
    pub(super) const fn next_generation(self) -> Epoch {
        let last_in_generation = Epoch(self.0 | INCARNATION_MASK);
        last_in_generation.next()
    }

    /// Returns whether an accusation may carry this epoch, given the owner's `known_epoch` in the local table.
    pub(super) fn is_plausible_accusation(self, known_epoch: Option<Epoch>, wall_clock: WallSeconds) -> bool {
        let is_accusation = true;
        self.is_plausible(is_accusation, known_epoch, wall_clock)
    }

    /// Returns whether the owner may have published this epoch.
    pub(super) fn is_plausible_from_owner(self, wall_clock: WallSeconds) -> bool {
        let is_accusation = false;
        let known_epoch = None;
        self.is_plausible(is_accusation, known_epoch, wall_clock)
    }

    /// Returns whether a claim may carry this epoch, given the owner's `known_epoch` in the local table.
    ///
    /// The known epoch is always plausible. Otherwise the generation may be at most 25 hours ahead of `wall_clock`.
    /// `is_accusation` marks a claim made by another member, for which the limit is 24 hours, and whose incarnation
    /// number may be at most 2^20 ahead of the known one.
    #[must_use]
    pub fn is_plausible(
        self,
        is_accusation: bool,
        known_epoch: Option<Epoch>,
        wall_clock: WallSeconds,
    ) -> bool {
        if known_epoch == Some(self) {
            return true;
        }
        let lead_seconds_max = if is_accusation {
            CLOCK_LEAD_SECONDS_MAX
        } else {
            CLOCK_LEAD_SECONDS_MAX + REFUTATION_MARGIN_SECONDS
        };
        let WallSeconds(now_seconds) = wall_clock;
        if self.generation() > now_seconds.saturating_add(lead_seconds_max) {
            return false;
        }
        if !is_accusation {
            return true;
        }
        let known_incarnation = match known_epoch {
            Some(known_epoch) if known_epoch.generation() == self.generation() => known_epoch.incarnation(),
            // A generation begins with incarnation 0.
            Some(_) | None => 0,
        };
        self.incarnation() <= known_incarnation.saturating_add(INCARNATION_LEAP_MAX)
    }
}

impl fmt::Display for Epoch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.generation(), self.incarnation())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallSeconds = WallSeconds(1_000_000);

    fn epoch(generation: u32, incarnation: u32) -> Epoch {
        Epoch(u64::from(generation) << 32 | u64::from(incarnation))
    }

    #[test]
    fn incarnation_overflow_carries_into_generation() {
        assert_eq!(epoch(7, u32::MAX).next(), epoch(8, 0));
        assert_eq!(Epoch(u64::MAX).next(), Epoch(u64::MAX));
    }

    #[test]
    fn start_epoch_follows_clock_and_exceeds_persisted_epoch() {
        assert_eq!(Epoch::at_start(NOW, None), epoch(NOW.0, 0));
        assert_eq!(Epoch::at_start(NOW, Some(epoch(NOW.0 + 9, 3))), epoch(NOW.0 + 9, 4));
    }

    #[test]
    fn irrefutable_epoch_is_implausible() {
        for hostile in [
            Epoch(u64::MAX),
            epoch(u32::MAX, 0),
            epoch(NOW.0 + CLOCK_LEAD_SECONDS_MAX + REFUTATION_MARGIN_SECONDS + 1, 0),
        ] {
            assert!(!hostile.is_plausible(true, None, NOW), "{hostile}");
            assert!(!hostile.is_plausible(false, None, NOW), "{hostile}");
        }
        let leap = epoch(NOW.0, INCARNATION_LEAP_MAX + 6);
        assert!(!leap.is_plausible(true, Some(epoch(NOW.0, 5)), NOW));
        assert!(epoch(NOW.0, INCARNATION_LEAP_MAX + 5).is_plausible(true, Some(epoch(NOW.0, 5)), NOW));
    }

    #[test]
    fn every_plausible_accusation_can_be_refuted() {
        let highest = epoch(NOW.0 + CLOCK_LEAD_SECONDS_MAX, INCARNATION_LEAP_MAX);
        assert!(highest.is_plausible(true, None, NOW));
        assert!(highest.next().is_plausible(false, None, NOW));
    }

    #[test]
    fn member_at_epoch_limit_can_still_be_suspected() {
        let ceiling = epoch(NOW.0 + CLOCK_LEAD_SECONDS_MAX + REFUTATION_MARGIN_SECONDS, 0);
        assert!(ceiling.is_plausible(true, Some(ceiling), NOW));
    }
}
