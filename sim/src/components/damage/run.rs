//! What all parts of a run share.

use rivven_cluster::rng::{Seed, Stream};

use super::history::History;
use crate::components::MarkCounts;
use crate::kit::runtime::choice::below;

pub(super) struct Run {
    pub(super) rng: Stream,
    /// Makes the choices that affect only copies of the store.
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

/// Picks a random item, unless there is none. It makes a draw in both cases.
pub(super) fn pick_if_any<'a, T>(rng: &mut Stream, items: &'a [T]) -> Option<&'a T> {
    items.get(below(rng, items.len().max(1)))
}
