//! [`Tally`]: what one or more runs have tested.

/// Counts what has happened in one or more runs. Times are in milliseconds.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally {
    pub(super) seed_count: u64,
    pub(super) simulated_ms: u64,
    pub(super) fault_count: u64,
    /// Number of faults that have dropped, delayed, ended or failed something.
    pub(super) effective_fault_count: u64,
    /// Length of the longest one of those.
    pub(super) longest_fault_ms: u64,
    pub(super) restart_count: u64,
    /// Number of calls of resources.
    pub(super) resource_call_count: u64,
    pub(super) unanswered_call_count: u64,
    pub(super) connection_count: u64,
    pub(super) file_change_count: u64,
    pub(super) situations: Vec<Situation>,
}

/// A situation that some seed must reach.
#[derive(Clone, Debug)]
pub(super) struct Situation {
    /// Part of an event that shows it.
    pub(super) text: String,
    /// Number of seeds that have reached it.
    pub(super) seed_count: u64,
}

impl Tally {
    /// Creates the tally of no run, which looks for the events with these texts.
    pub(super) fn new(situations: &[String]) -> Tally {
        let situations =
            situations.iter().map(|text| Situation { text: text.clone(), seed_count: 0 }).collect();
        Tally { situations, ..Tally::default() }
    }

    /// Records the situations that an event of this run shows.
    pub(super) fn record_situations(&mut self, event_text: &str) {
        for situation in &mut self.situations {
            if situation.seed_count == 0 && event_text.contains(&situation.text) {
                situation.seed_count = 1;
            }
        }
    }

    pub(super) fn add(&mut self, other: &Tally) {
        self.seed_count += other.seed_count;
        self.simulated_ms += other.simulated_ms;
        self.fault_count += other.fault_count;
        self.effective_fault_count += other.effective_fault_count;
        self.longest_fault_ms = self.longest_fault_ms.max(other.longest_fault_ms);
        self.restart_count += other.restart_count;
        self.resource_call_count += other.resource_call_count;
        self.unanswered_call_count += other.unanswered_call_count;
        self.connection_count += other.connection_count;
        self.file_change_count += other.file_change_count;
        for (situation, other) in self.situations.iter_mut().zip(&other.situations) {
            situation.seed_count += other.seed_count;
        }
    }
}
