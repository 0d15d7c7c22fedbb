//! Counts what the faults of a run actually did.
//!
//! An *effect* is one consequence of a fault, such as a dropped message or a killed process. A fault can have many
//! effects, or none.

use std::collections::BTreeSet;

use rivven_cluster::primitives::to_u64;
use rivven_cluster::sorted_map::SortedMap;
use serde::{Deserialize, Serialize};

use super::FaultKind;

/// The number of effects of each kind of fault, and the faults that caused them.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Effects {
    by_kind: SortedMap<FaultKind, u64>,
    /// [IDs](super::Window::id) of the faults that had at least one effect.
    effective: BTreeSet<u64>,
}

impl Effects {
    /// Records one effect of the fault with this ID and kind.
    pub fn record(&mut self, fault_id: u64, kind: FaultKind) {
        *self.by_kind.entry(kind).or_default() += 1;
        self.effective.insert(fault_id);
    }

    /// Returns the number of effects of all faults of this kind.
    pub fn of(&self, kind: FaultKind) -> u64 {
        self.by_kind.get(&kind).copied().unwrap_or(0)
    }

    /// Returns the number of distinct faults that had an effect.
    pub fn effective_fault_count(&self) -> u64 {
        to_u64(self.effective.len())
    }

    /// Returns whether the fault with this ID had an effect.
    pub fn had_effect(&self, fault_id: u64) -> bool {
        self.effective.contains(&fault_id)
    }

    /// Adds the effect counts of another run. Its fault IDs are ignored, because they are unique only within a run.
    pub fn add(&mut self, other_run: &Effects) {
        for (kind, count) in &other_run.by_kind {
            *self.by_kind.entry(*kind).or_default() += count;
        }
    }
}
