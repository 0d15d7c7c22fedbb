//! Every random decision of a simulated world. Each kind of decision has its own random stream.
//!
//! A stream belongs to a kind of decision and a *key*. The key is a number that the caller chooses to identify the subject
//! of the decision, such as a node, a fault, or a *path* (one direction between two hosts). So if a fault is removed from
//! the plan, the other faults keep all their draws.
//! This makes it possible to shrink plans, and to find out what would have happened without a fault.

use rivven_cluster::primitives::{to_u64, to_usize};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::sorted_map::SortedMap;

/// A kind of random decision.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Draw {
    /// Delay of a message on a path.
    Delay,
    /// Effect of a fault. The key is derived from the ID of the fault.
    Fault,
    /// Duration of a write or a sync, and whether the power fails again soon after a restart.
    Disk,
    /// Time that it takes to build or save a snapshot, or to read from the disk.
    SnapshotOrRead,
    /// Duration of a background job of a node, such as the search for a reassignment plan.
    Job,
    /// Time of a power loss during a write, and which parts of that write survive.
    PowerLoss,
    /// Whether a node is descheduled after a step, and for how long.
    Stall,
    /// Time that a node, a connection or a client waits before its next step, such as a retry.
    Wait,
    /// Duration of a call of a state machine that runs on its own thread.
    Execution,
}

impl Draw {
    /// Returns the name of the random stream. Changing a name would change the run of every seed.
    fn stream_name(self) -> &'static str {
        match self {
            Draw::Delay => "delay",
            Draw::Fault => "fault",
            Draw::Disk => "disk",
            Draw::SnapshotOrRead => "snapshot",
            Draw::Job => "plan",
            Draw::PowerLoss => "power loss",
            Draw::Stall => "stall",
            Draw::Wait => "pause",
            Draw::Execution => "execution",
        }
    }
}

/// All random streams of a run.
#[derive(Clone, Debug)]
pub struct Choices {
    seed: Seed,
    /// The streams that were used so far, by kind of decision and key.
    streams: SortedMap<(Draw, u64), Stream>,
}

impl Choices {
    /// Creates the streams of a run.
    pub fn new(seed: Seed) -> Choices {
        Choices { seed, streams: SortedMap::new() }
    }

    /// Draws a number from `0..bound`, with the stream for this kind of decision and this key.
    ///
    /// # Panics
    ///
    /// If `bound` is zero.
    pub fn draw_below(&mut self, kind: Draw, key: u64, bound: u64) -> u64 {
        self.stream(kind, key).below(bound)
    }

    /// Returns the stream for one kind of decision and one key.
    pub fn stream(&mut self, kind: Draw, key: u64) -> &mut Stream {
        let seed = self.seed;
        self.streams.entry((kind, key)).or_insert_with(|| seed.stream(kind.stream_name(), key))
    }
}

/// Draws an index from `0..bound`. It is [`Stream::below`] for `usize`.
///
/// # Panics
///
/// If `bound` is zero.
pub fn below(stream: &mut Stream, bound: usize) -> usize {
    to_usize(stream.below(to_u64(bound)))
}

/// Draws one of the values.
///
/// # Panics
///
/// If `values` is empty.
pub fn pick<'a, T>(stream: &mut Stream, values: &'a [T]) -> &'a T {
    &values[below(stream, values.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_choice_depends_on_its_own_stream_alone() {
        let mut busy = Choices::new(Seed::new(1));
        let mut quiet = busy.clone();
        busy.draw_below(Draw::Fault, 3, 10);
        busy.draw_below(Draw::Delay, 1, 10);
        let of_two =
            |choices: &mut Choices| (0..9).map(|_| choices.draw_below(Draw::Delay, 2, 1000)).sum::<u64>();
        assert_eq!(of_two(&mut busy), of_two(&mut quiet));
    }
}
