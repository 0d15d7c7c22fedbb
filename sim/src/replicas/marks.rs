//! Coverage marks: counters of events. A fault that never happens tests nothing.

/// Number of times that each event happened.
#[derive(Clone, Copy, Debug, Default)]
pub struct Coverage {
    counts: [u64; NAMES.len()],
}

/// An event that is counted.
#[derive(Clone, Copy, Debug)]
pub(super) enum Mark {
    Committed,
    Acknowledged,
    Ambiguous,
    Refused,
    LeaderChanged,
    Cut,
    Restarted,
    Admitted,
    DroppedFromIsr,
    Voided,
    StaleAnswer,
    Crashed,
    DiskLost,
    Reassigned,
    Cancelled,
    ElectedEligible,
    Leaderless,
    ViewsSkipped,
    Trimmed,
}

const NAMES: [&str; 19] = [
    "records committed",
    "records acknowledged",
    "writes with an unknown outcome",
    "writes rejected",
    "leader epochs",
    "logs truncated",
    "logs reset",
    "replicas proposed to be in sync",
    "replicas dropped from the ISR",
    "proposals withdrawn",
    "answers that came too late",
    "crashes",
    "disks lost",
    "reassignments",
    "reassignments cancelled",
    "elections of an eligible replica outside the ISR",
    "times without a leader",
    "metadata versions skipped",
    "logs trimmed",
];

impl Coverage {
    pub(super) fn add(&mut self, mark: Mark, count: u64) {
        self.counts[place(mark)] += count;
    }

    /// Adds the counters of another run.
    pub fn absorb(&mut self, other: &Coverage) {
        self.counts.iter_mut().zip(other.counts).for_each(|(own, more)| *own += more);
    }

    /// Returns the counters with their names.
    pub fn iter(&self) -> impl Iterator<Item = (&'static str, u64)> {
        NAMES.into_iter().zip(self.counts)
    }
}

fn place(mark: Mark) -> usize {
    match mark {
        Mark::Committed => 0,
        Mark::Acknowledged => 1,
        Mark::Ambiguous => 2,
        Mark::Refused => 3,
        Mark::LeaderChanged => 4,
        Mark::Cut => 5,
        Mark::Restarted => 6,
        Mark::Admitted => 7,
        Mark::DroppedFromIsr => 8,
        Mark::Voided => 9,
        Mark::StaleAnswer => 10,
        Mark::Crashed => 11,
        Mark::DiskLost => 12,
        Mark::Reassigned => 13,
        Mark::Cancelled => 14,
        Mark::ElectedEligible => 15,
        Mark::Leaderless => 16,
        Mark::ViewsSkipped => 17,
        Mark::Trimmed => 18,
    }
}
