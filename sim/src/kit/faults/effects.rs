//! Counts the effects of faults by kind, and the faults that had any effect.

use std::collections::BTreeSet;

use rivven_cluster::primitives::to_u64;
use rivven_cluster::sorted_map::SortedMap;
use serde::{Deserialize, Serialize};

use super::FaultKind;

/// Number of effects of each kind of fault.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Effects {
    by_kind: SortedMap<FaultKind, u64>,
    /// IDs of the faults that had an effect.
    effective: BTreeSet<u64>,
}

impl Effects {
    /// Counts an effect of the fault with this ID and kind.
    pub fn count(&mut self, fault_id: u64, kind: FaultKind) {
        *self.by_kind.entry(kind).or_default() += 1;
        self.effective.insert(fault_id);
    }

    /// Returns the number of effects of a kind.
    pub fn of(&self, kind: FaultKind) -> u64 {
        self.by_kind.get(&kind).copied().unwrap_or_default()
    }

    /// Returns the number of distinct faults that had an effect.
    pub fn effective(&self) -> u64 {
        to_u64(self.effective.len())
    }

    /// Checks that the fault with this ID had an effect.
    pub fn had(&self, fault_id: u64) -> bool {
        self.effective.contains(&fault_id)
    }

    /// Adds the counts by kind of another run.
    pub fn add(&mut self, other_run: &Effects) {
        for (kind, count) in &other_run.by_kind {
            *self.by_kind.entry(*kind).or_default() += count;
        }
    }
}
