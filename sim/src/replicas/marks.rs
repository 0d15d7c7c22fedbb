//! Coverage marks: counters of events. A fault that never happens tests nothing.

use std::collections::BTreeMap;

use crate::observe::coverage::marks;

marks! {
    Committed "records committed",
    Acknowledged "records acknowledged",
    Ambiguous "writes with an unknown outcome",
    Refused "writes rejected",
    LeaderChanged "leader epochs",
    Cut "logs truncated",
    Restarted "logs reset",
    Admitted "replicas proposed to be in sync",
    DroppedFromIsr "replicas dropped from the ISR",
    Voided "proposals withdrawn",
    StaleAnswer "answers that came too late",
    Crashed "crashes",
    DiskLost "disks lost",
    Reassigned "reassignments",
    Cancelled "reassignments cancelled",
    ElectedEligible "elections of an eligible replica outside the ISR",
    Leaderless "times without a leader",
    ViewsSkipped "metadata versions skipped",
    Trimmed "logs trimmed",
}

/// Number of times that each event happened.
#[derive(Clone, Debug, Default)]
pub struct Counts(BTreeMap<Mark, u64>);

impl Counts {
    pub(super) fn add(&mut self, mark: Mark, count: u64) {
        *self.0.entry(mark).or_default() += count;
    }

    /// Adds the counters of another run.
    pub fn absorb(&mut self, other: &Counts) {
        other.0.iter().for_each(|(mark, count)| self.add(*mark, *count));
    }

    /// Returns the counters with their names.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        Mark::ALL.iter().map(|mark| (mark.words(), self.0.get(mark).copied().unwrap_or_default()))
    }
}
