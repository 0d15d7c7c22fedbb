//! Starts and ends the planned faults of a simulated network as its time passes.

use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;

use crate::kit::faults::{Fault, NetworkFaults, Window};
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::event_queue::Queue;
use crate::kit::trace::{Record, Trace};

/// Fault plan of a run: the active faults of the network, and the starts and ends that are still to come.
pub(super) struct FaultPlan {
    network_faults: Arc<Mutex<NetworkFaults>>,
    trace: Arc<Mutex<Trace>>,
    schedule: Mutex<Schedule>,
}

#[derive(Default)]
struct Schedule {
    /// Starts and ends of faults that are still to come, by time in milliseconds.
    queue: Queue<FaultChange>,
    /// Number of faults that were added. It is also the ID of the last one.
    fault_count: u64,
}

/// The start or the end of a fault.
struct FaultChange {
    window: Window,
    is_start: bool,
}

impl FaultPlan {
    pub(super) fn new(network_faults: Arc<Mutex<NetworkFaults>>, trace: Arc<Mutex<Trace>>) -> FaultPlan {
        FaultPlan { network_faults, trace, schedule: Mutex::default() }
    }

    /// Adds a fault that lasts from `begins_ms` to `ends_ms` after the start of the run.
    pub(super) fn add(&self, begins_ms: u64, ends_ms: u64, fault: Fault) {
        let mut schedule = lock(&self.schedule);
        schedule.fault_count += 1;
        let window = Window { id: schedule.fault_count, begins: begins_ms, ends: ends_ms, fault };
        schedule.queue.push(begins_ms, FaultChange { window: window.clone(), is_start: true });
        schedule.queue.push(ends_ms, FaultChange { window, is_start: false });
    }

    /// Starts and ends all faults that are due at `now_ns`.
    pub(super) fn apply_due_changes(&self, now_ns: u64) {
        let mut schedule = lock(&self.schedule);
        let now_ms = now_ns / MILLISECOND;
        while schedule.queue.next_at().is_some_and(|at_ms| at_ms <= now_ms)
            && let Some((at_ms, FaultChange { window, is_start })) = schedule.queue.pop()
        {
            let record = Record::Fault { id: window.id, fault: &window.fault, begins: is_start };
            lock(&self.trace).record(at_ms * MILLISECOND, &record);
            lock(&self.network_faults).set_active(&window, is_start);
        }
    }
}
