//! The state that all parts of a run share: random streams, the model of the store, and coverage marks.

use rivven_cluster::rng::{Seed, Stream};

use super::history::History;
use crate::components::MarkCounts;
use crate::kit::runtime::choice::below;

pub(super) struct Run {
    /// Draws the operations and the faults.
    pub(super) rng: Stream,
    /// Draws the faults of the probes and double crashes, which run on copies of the store, so that they do not shift `rng`.
    pub(super) probe_rng: Stream,
    pub(super) history: History,
    pub(super) marks: MarkCounts,
    verbose: bool,
}

impl Run {
    pub(super) fn new(seed: u64, verbose: bool) -> Run {
        let seed = Seed::new(seed).child("damage", 0);
        let history = History::new(seed.stream("history", 0));
        Run {
            rng: seed.stream("choices", 0),
            probe_rng: seed.stream("probes", 0),
            history,
            marks: MarkCounts::default(),
            verbose,
        }
    }

    pub(super) fn print_event(&self, event: core::fmt::Arguments<'_>) {
        if self.verbose {
            println!("{event}");
        }
    }
}

/// Picks a random item, or returns `None` if there is none.
pub(super) fn pick_if_any<'a, T>(rng: &mut Stream, items: &'a [T]) -> Option<&'a T> {
    // An empty list consumes a draw too. The bound of a draw must not be zero.
    let index = below(rng, items.len().max(1));
    items.get(index)
}
