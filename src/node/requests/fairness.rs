//! Keeps a leader without a free slot from rejecting the same proposal for ever.
//!
//! A free slot goes to whichever proposal arrives next, and a caller that was just answered is back sooner than one that pauses
//! between its retries. So the leader remembers the proposals that it has rejected, and keeps its last free slot for the one
//! that has been retried for longest.

use core::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::base::codec;
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::session::Proposal;

/// Time without a retry after which a proposal loses its turn. A client pauses for at most 60 ms.
const RETRY_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// Time for which a proposal must have been retried before a slot is kept for it.
const STARVATION_THRESHOLD: Duration = Duration::from_millis(250);
/// Maximum number of proposals that are remembered. The others get a place when these have had their turns.
const WAITING_MAX: usize = 64;

/// The proposals that were rejected for lack of a free slot.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Fairness {
    /// By the [key](retry_key) of the proposal.
    waiting: SortedMap<u64, Rejections>,
}

/// The times of the first and the last rejection of a proposal.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct Rejections {
    first_at: Instant,
    last_at: Instant,
}

impl Fairness {
    /// Returns whether a proposal may take one of the `free_slot_count` slots.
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
        let starving_proposals = self
            .waiting
            .iter()
            .filter(|(_, rejections)| rejections.first_at + STARVATION_THRESHOLD <= rejections.last_at);
        let longest_starving_key =
            starving_proposals.min_by_key(|(_, rejections)| rejections.first_at).map(|(key, _)| *key);
        let may_take_last_slot =
            longest_starving_key.is_none_or(|longest_starving_key| longest_starving_key == key);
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
}

/// Returns a number that all retries of a proposal share.
fn retry_key(proposal: &Proposal) -> u64 {
    match proposal {
        Proposal::Once { ticket, .. } => xxh3_64(&codec::encode(&(ticket.session, ticket.number))),
        // A flight recording keeps only the length of a command. Those without a session share their turns.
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
