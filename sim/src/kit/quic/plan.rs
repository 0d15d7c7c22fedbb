//! Starts and ends the planned faults of a simulated network as its time passes.

use std::sync::{Arc, Mutex};

use rivven_cluster::primitives::lock;

use crate::kit::faults::{Fault, NetworkFaults, Window};
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::event_queue::Queue;
use crate::kit::trace::{Record, Trace};

/// Fault plan of a run: the active faults of the network, and the starts and ends that are still to come.
pub(super) struct Plan {
    network_faults: Arc<Mutex<NetworkFaults>>,
    trace: Arc<Mutex<Trace>>,
    switches: Mutex<Switches>,
}

#[derive(Default)]
struct Switches {
    /// Starts and ends of faults that are still to come, by time in milliseconds.
    queue: Queue<Switch>,
    /// Number of faults that were added. It is also the ID of the last one.
    faults: u64,
}

/// The start or the end of a fault.
struct Switch {
    window: Window,
    begins: bool,
}

impl Plan {
    pub(super) fn new(network_faults: Arc<Mutex<NetworkFaults>>, trace: Arc<Mutex<Trace>>) -> Plan {
        Plan { network_faults, trace, switches: Mutex::default() }
    }

    /// Adds a fault that lasts from `begins` to `ends`, in milliseconds.
    pub(super) fn add(&self, begins: u64, ends: u64, fault: Fault) {
        let mut switches = lock(&self.switches);
        switches.faults += 1;
        let window = Window { id: switches.faults, begins, ends, fault };
        switches.queue.push(begins, Switch { window: window.clone(), begins: true });
        switches.queue.push(ends, Switch { window, begins: false });
    }

    /// Starts and ends all faults that are due at `now`, in nanoseconds.
    pub(super) fn advance(&self, now: u64) {
        let mut switches = lock(&self.switches);
        while switches.queue.next_at().is_some_and(|at| at <= now / MILLISECOND) {
            let Some((at, Switch { window, begins })) = switches.queue.pop() else { return };
            let record = Record::Fault { id: window.id, fault: &window.fault, begins };
            lock(&self.trace).record(at * MILLISECOND, &record);
            lock(&self.network_faults).set(&window, begins);
        }
    }
}
