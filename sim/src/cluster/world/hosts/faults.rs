//! The faults of the plan that are active on the simulated hosts, and their effects.

use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;
use rivven_cluster::sorted_map::SortedMap;

use crate::kit::faults::{Effects, Fault, FaultKind, Window};

/// The faults that make writes fail for as long as they are active.
const LASTING_WRITE_FAULTS: [FaultKind; 3] =
    [FaultKind::FullDisk, FaultKind::ReadErrors, FaultKind::DiskFills];

/// All faults that can make a write fail.
const WRITE_FAULTS: [FaultKind; 4] =
    [FaultKind::FailedSync, FaultKind::FullDisk, FaultKind::ReadErrors, FaultKind::DiskFills];

/// The faults that affect the node on one host, and the effects of all faults.
///
/// A [`Window`] is a fault with its ID and its time span. A fault has an *effect* each time that it changes what happens.
#[derive(Default)]
pub(crate) struct NodeFaults {
    /// Latest fault by host number and kind, active or ended.
    latest_windows: SortedMap<(u64, FaultKind), Window>,
    /// The active faults among them.
    active_windows: SortedMap<(u64, FaultKind), Window>,
    /// IDs of the cluster-wide operations that have begun, such as a rolling restart. The plan lists them as faults.
    operation_fault_ids: SortedMap<FaultKind, u64>,
    /// Effects of all faults. The network shares them, and counts the effects of its own faults.
    pub(crate) effects: Arc<Mutex<Effects>>,
}

impl NodeFaults {
    /// Records that a fault begins or, if `begins` is `false`, ends.
    pub(crate) fn set_active(&mut self, window: &Window, begins: bool) {
        if begins && window.fault.kind().is_operation() {
            self.operation_fault_ids.insert(window.fault.kind(), window.id);
        }
        let Some(host) = window.fault.target() else { return };
        let key = (host, window.fault.kind());
        if begins {
            self.latest_windows.insert(key, window.clone());
            self.active_windows.insert(key, window.clone());
        } else {
            self.active_windows.remove(&key);
        }
    }

    /// Counts an effect of the latest fault of this kind on a host. Returns `false` if there was no such fault.
    pub(crate) fn count_effect(&mut self, host: u64, kind: FaultKind) -> bool {
        let Some(window) = self.latest_windows.get(&(host, kind)) else { return false };
        lock(&self.effects).record(window.id, kind);
        true
    }

    /// Counts an effect of the cluster-wide operation of this kind, if it has begun.
    pub(crate) fn count_operation_effect(&mut self, kind: FaultKind) {
        if let Some(fault_id) = self.operation_fault_ids.get(&kind) {
            lock(&self.effects).record(*fault_id, kind);
        }
    }

    /// Checks whether the fault with this ID had an effect.
    pub(crate) fn had_effect(&self, fault_id: u64) -> bool {
        lock(&self.effects).had_effect(fault_id)
    }

    /// Checks whether a fault of this kind is active on a host.
    pub(crate) fn is_active(&self, host: u64, kind: FaultKind) -> bool {
        self.active_windows.contains_key(&(host, kind))
    }

    /// Returns the longest extra time of a sync in milliseconds, if syncs on the host are slow. Each such call counts as
    /// an effect of the fault.
    pub(crate) fn slow_sync_millis_max(&mut self, host: u64) -> Option<u64> {
        let window = self.active_windows.get(&(host, FaultKind::SlowSync))?;
        let Fault::SlowSync { most: extra_millis_max, .. } = window.fault else { return None };
        lock(&self.effects).record(window.id, FaultKind::SlowSync);
        Some(extra_millis_max)
    }

    /// Counts a failed write as an effect of an active disk fault, or else of an earlier one. Returns `false` if no fault
    /// explains the failure.
    pub(crate) fn attribute_write_failure(&mut self, host: u64) -> bool {
        let active_kind = LASTING_WRITE_FAULTS.into_iter().find(|kind| self.is_active(host, *kind));
        let earlier_kind =
            WRITE_FAULTS.into_iter().find(|kind| self.latest_windows.contains_key(&(host, *kind)));
        match active_kind.or(earlier_kind) {
            Some(kind) => self.count_effect(host, kind),
            None => false,
        }
    }
}
