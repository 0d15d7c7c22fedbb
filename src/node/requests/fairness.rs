//! Prevents the starvation of a proposal at an overloaded leader.
//!
//! A leader has `limits.proposals_max` *slots* for pending proposals. A free slot goes to whichever proposal arrives next, and a
//! caller that was just answered is back sooner than one that backs off between its retries. So the leader remembers the
//! proposals that it has rejected, and reserves its last free slot for the one that has been retried for longest.

use core::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::base::codec;
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::session::Proposal;

/// Time without a retry after which a rejected proposal is forgotten. A client backs off for at most 60 ms.
const RETRY_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// Time for which a proposal must have been retried before a slot is reserved for it.
const STARVATION_THRESHOLD: Duration = Duration::from_millis(250);
/// Maximum number of rejected proposals that are remembered. Further ones are not tracked until there is room.
const WAITING_MAX: usize = 64;

/// The proposals that were rejected for lack of a free slot.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Fairness {
    /// The proposals whose retries are expected, by their [`retry_key`].
    waiting: SortedMap<u64, Rejections>,
}

/// The times of the first and the last rejection of a proposal.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Rejections {
    first_at: Instant,
    last_at: Instant,
}

impl Fairness {
    /// Returns whether a proposal may take one of the free slots. If it may not, records the rejection.
    pub(in crate::node) fn admit(
        &mut self,
        now: Instant,
        free_slot_count: usize,
        proposal: &Proposal,
    ) -> bool {
        if free_slot_count > 1 && self.waiting.is_empty() {
            return true;
        }
        self.waiting.retain(|_, rejections| now < rejections.last_at + RETRY_INTERVAL_MAX);
        let key = retry_key(proposal);
        let may_take_last_slot = self.longest_starving_key().is_none_or(|starving_key| starving_key == key);
        if free_slot_count > 1 || (free_slot_count == 1 && may_take_last_slot) {
            self.waiting.remove(&key);
            return true;
        }
        if self.waiting.len() < WAITING_MAX || self.waiting.contains_key(&key) {
            let rejections = self.waiting.entry(key).or_insert(Rejections { first_at: now, last_at: now });
            rejections.last_at = now;
        }
        false
    }

    /// Returns the key of the proposal for which the last slot is reserved, if any proposal starves.
    fn longest_starving_key(&self) -> Option<u64> {
        let starving = self.waiting.iter().filter(|(_, rejections)| rejections.is_starving());
        let (key, _) = starving.min_by_key(|(_, rejections)| rejections.first_at)?;
        Some(*key)
    }
}

impl Rejections {
    fn is_starving(&self) -> bool {
        self.first_at + STARVATION_THRESHOLD <= self.last_at
    }
}

/// Returns a number that all retries of a proposal share.
fn retry_key(proposal: &Proposal) -> u64 {
    match proposal {
        Proposal::Once { ticket, .. } => xxh3_64(&codec::encode(&(ticket.session, ticket.number))),
        // A replay must compute the same key, and a flight recording may keep only the length of a command. So commands without
        // a session count as one proposal if their lengths are equal.
        Proposal::Command(command) => to_u64(command.len()),
        Proposal::Open { lifetime } => xxh3_64(&codec::encode(lifetime)),
        Proposal::Metadata(command) => xxh3_64(&codec::encode(command)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admit(fairness: &mut Fairness, millis: u64, free_slot_count: usize, command: &'static str) -> bool {
        fairness.admit(
            Instant::ORIGIN + Duration::from_millis(millis),
            free_slot_count,
            &Proposal::Command(command.into()),
        )
    }

    #[test]
    fn last_slot_waits_for_the_proposal_that_is_retried_longest_until_it_falls_silent() {
        let fairness = &mut Fairness::default();
        for (millis, command) in [(0, "first"), (10, "second"), (300, "first"), (310, "second")] {
            assert!(!admit(fairness, millis, 0, command));
        }
        assert!(
            admit(fairness, 320, 2, "new")
                && !admit(fairness, 330, 1, "new")
                && !admit(fairness, 340, 1, "second")
        );
        assert!(admit(fairness, 350, 1, "first"));
        assert!(!admit(fairness, 830, 1, "new") && admit(fairness, 840, 1, "new"));
    }
}
