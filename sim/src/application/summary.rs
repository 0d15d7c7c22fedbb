//! [`Summary`]: what the seeds of a simulation have tested, if all have passed.

use core::fmt;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::journal::Outcome;
use super::tally::Tally;

/// The result of a simulation whose seeds have all passed. `Display` prints in one line what they have tested.
#[derive(Clone, Debug)]
pub struct Summary {
    /// Where two runs of the first seed have differed, if they have.
    pub(super) nondeterminism: Option<String>,
    pub(super) tally: Tally,
    trace_hash: u64,
}

impl Summary {
    /// Creates an empty summary. `situations` are the texts of [`sometimes`](super::Simulation::sometimes).
    pub(super) fn new(situations: &[String]) -> Summary {
        Summary { nondeterminism: None, tally: Tally::new(situations), trace_hash: 0 }
    }

    /// Adds a run. The hashes are combined with XOR, so the order in which parallel runs end does not matter.
    pub(super) fn add(&mut self, outcome: &Outcome) {
        self.tally.add(&outcome.tally);
        self.trace_hash ^= xxh3_64_with_seed(&outcome.trace_hash().to_le_bytes(), outcome.plan.seed);
    }

    /// Describes where two runs of the first seed have differed, if they have.
    #[must_use]
    pub fn nondeterminism(&self) -> Option<&str> {
        self.nondeterminism.as_deref()
    }

    /// Returns the hash of all events of all seeds. A deterministic application has the same one each time.
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        self.trace_hash
    }

    /// Returns the number of seeds that have reached a situation, or `None` if it was not passed to
    /// [`sometimes`](super::Simulation::sometimes).
    #[must_use]
    pub fn seeds_with(&self, situation: &str) -> Option<u64> {
        let tracked = self.tally.situations.iter().find(|tracked| tracked.text == situation)?;
        Some(tracked.seed_count)
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let tally = &self.tally;
        write!(
            f,
            "{} passed, {} s simulated",
            pluralize(tally.seed_count, "seed"),
            tally.simulated_ms / 1000
        )?;
        if tally.fault_count == 0 {
            f.write_str("; no faults")?;
        } else {
            let faults = pluralize(tally.fault_count, "fault");
            let longest_seconds = tally.longest_fault_ms / 1000;
            write!(
                f,
                "; {} of {faults} had an effect, for up to {longest_seconds} s",
                tally.effective_fault_count
            )?;
        }
        write!(f, "; {}", pluralize(tally.restart_count, "restart"))?;
        if tally.resource_call_count > 0 {
            write!(
                f,
                "; {} of {} unanswered",
                tally.unanswered_call_count,
                pluralize(tally.resource_call_count, "call")
            )?;
        }
        if tally.connection_count > 0 {
            write!(f, "; {}", pluralize(tally.connection_count, "TCP connection"))?;
        }
        if tally.file_change_count > 0 {
            write!(f, "; {}", pluralize(tally.file_change_count, "file change"))?;
        }
        for situation in &tally.situations {
            write!(f, "; {:?} in {}", situation.text, pluralize(situation.seed_count, "seed"))?;
        }
        Ok(())
    }
}

fn pluralize(count: u64, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
