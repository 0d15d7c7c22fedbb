//! [`Tally`]: what one or more runs have tested.

/// Counts what has happened in one or more runs.
#[derive(Clone, Debug, Default)]
pub(super) struct Tally {
    pub(super) seed_count: u64,
    pub(super) simulated_ms: u64,
    pub(super) fault_count: u64,
    /// Number of faults that have dropped, delayed, ended or failed something.
    pub(super) effective_fault_count: u64,
    /// Length of the longest effective fault.
    pub(super) longest_fault_ms: u64,
    pub(super) restart_count: u64,
    pub(super) resource_call_count: u64,
    /// Number of resource calls that have timed out.
    pub(super) unanswered_call_count: u64,
    /// Number of TCP connections.
    pub(super) connection_count: u64,
    pub(super) file_change_count: u64,
    pub(super) situations: Vec<Situation>,
}

/// A coverage requirement of [`Simulation::sometimes`](super::Simulation::sometimes), which at least one seed must reach.
#[derive(Clone, Debug)]
pub(super) struct Situation {
    /// A seed reaches the situation if one of its events contains this text.
    pub(super) text: String,
    /// Number of seeds that have reached it.
    pub(super) seed_count: u64,
}

impl Tally {
    /// Creates an empty tally, with one situation for each text.
    pub(super) fn new(situation_texts: &[String]) -> Tally {
        let situations =
            situation_texts.iter().map(|text| Situation { text: text.clone(), seed_count: 0 }).collect();
        Tally { situations, ..Tally::default() }
    }

    /// Records the situations that an event reaches. This is for the tally of a single run, which counts each at most once.
    pub(super) fn record_matching_situations(&mut self, event_text: &str) {
        for situation in &mut self.situations {
            if situation.seed_count == 0 && event_text.contains(&situation.text) {
                situation.seed_count = 1;
            }
        }
    }

    /// Adds a tally that has the same situations.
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
        for (situation, other_situation) in self.situations.iter_mut().zip(&other.situations) {
            situation.seed_count += other_situation.seed_count;
        }
    }
}
