//! The founding record, and an initial member that loses its disk.

use rivven_cluster::node::{Durable, Input, Output, Storage as _};

use super::World;
use super::event::Event;
use crate::cluster::app::Application;
use crate::cluster::checkers::{Exemption, Rule};
use crate::cluster::storage::block_device::Cut;
use crate::cluster::world::identities::{node_id, owner};
use crate::kit::faults::Window;
use crate::kit::runtime::MILLISECOND;

/// Interval at which the world checks whether the cluster can tolerate the loss, in nanoseconds.
const WIPE_RETRY_INTERVAL: u64 = 150 * MILLISECOND;

/// The node that gets the founding record.
const FIRST_NODE: u64 = 1;

impl<A: Application> World<A> {
    /// Does what `init` does to the store of the first node, if the shape says so.
    pub(super) fn write_founding_record(&mut self) {
        if !self.scenario.shape.has_founding_record {
            return;
        }
        let batch = Durable::founding_record(node_id(FIRST_NODE));
        let disk = &mut self.host(FIRST_NODE).disk;
        let mut write_record = || {
            disk.open(&owner(FIRST_NODE))?;
            disk.write(&batch)?;
            disk.finish()
        };
        let result = write_record();
        self.end_process(FIRST_NODE, Cut::Killed);
        if let Err(error) = result {
            self.checkers
                .record_violation(Rule::Invariant, format!("the founding record cannot be written: {error}"));
        }
        let write_id = batch.id;
        self.checkers.on_output(FIRST_NODE, &Output::Write(batch));
        self.checkers.on_input(FIRST_NODE, &Input::Written(write_id));
    }

    /// Empties the data directory of each initial member that keeps the cluster from forming.
    pub(super) fn unblock_bootstrap(&mut self) {
        for node in self.checkers.stuck_initial_members(&self.scenario.shape, self.now / MILLISECOND) {
            self.end_process(node, Cut::Killed);
            self.host(node).disk.wipe();
            self.checkers.on_disk_wiped(node);
            self.start_soon(node);
        }
    }

    /// Replaces the disk of the initial member: at once if it had a founding record, and otherwise as soon as the cluster
    /// keeps a majority without it.
    pub(super) fn wipe_initial_member(&mut self, fault_index: usize, node: u64, window: &Window) {
        if self.scenario.shape.has_founding_record || self.can_spare(node) {
            self.replace_disk(node, window);
        } else {
            self.queue.push(self.now + WIPE_RETRY_INTERVAL, Event::OperationStep { fault_index });
        }
    }

    /// Checks that no second cluster has formed. Ends the run if the first one has lost its quorum with that disk.
    pub(super) fn check_after_initial_member_wipe(&mut self, node: u64, window: &Window) {
        if !self.scenario.shape.has_founding_record || !self.effects.had(window.id) {
            return;
        }
        self.checkers.check_no_second_bootstrap(node);
        if !self.can_spare(node) && !self.checkers.has_committed_since_wipe() {
            self.checkers.exempt(Exemption::QuorumWiped);
            self.is_over = true;
        }
    }
}
