//! Small worlds that each simulate one component, with its own faults and invariants.
//!
//! They run far more seeds than the [cluster worlds](crate::cluster) in the same time, or check tighter bounds.

pub mod calls;
pub mod clusters;
pub mod damage;
pub mod databases;
mod envelope;
pub mod groups;
pub mod inputs;
pub mod links;
pub mod load;
pub mod machines;
pub mod metadata;
pub mod nodes;
pub mod placement;
pub mod raft;
pub mod records;
pub mod replicas;
mod shared;
pub mod stores;
pub mod swim;

use rivven_cluster::sorted_map::SortedMap;

/// A world whose runs are determined by a seed alone.
pub trait Component: Sync {
    /// Returns the command of `rivven-sim` that runs this world.
    fn command(&self) -> String;

    /// Runs one seed. If `narrates` is set, it prints what happens.
    fn play(&self, seed: u64, narrates: bool) -> Outcome;

    /// Returns the number of seeds that together must reach every coverage mark.
    fn covering_seeds(&self) -> u64 {
        500
    }
}

/// The result of one run.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Outcome {
    /// Hash of all events, or 0 if the run has no trace.
    pub trace: u64,
    /// The coverage marks.
    pub marks: Counts,
    /// The invariant that was violated, if any.
    pub violation: Option<String>,
}

/// How often each coverage mark was reached.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Counts(SortedMap<&'static str, u64>);

impl Counts {
    fn add(&mut self, mark: impl Into<&'static str>, count: u64) {
        *self.0.entry(mark.into()).or_default() += count;
    }

    /// Lists these marks even if they were not reached.
    fn including(mut self, all: &[impl Copy + Into<&'static str>]) -> Counts {
        for mark in all.iter() {
            self.add(*mark, 0);
        }
        self
    }

    /// Adds the counts of another run.
    pub fn absorb(&mut self, other: &Counts) {
        for (mark, count) in other.iter() {
            self.add(mark, count);
        }
    }

    /// Returns the marks with their counts.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        self.0.iter().map(|(mark, count)| (*mark, *count))
    }
}
