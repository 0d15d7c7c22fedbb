//! The bootstrap of a cluster, and the fault in which its only initial member loses its disk.
//!
//! The `init` command writes a *founding record* to the store of that member. In a cluster that uses one, no node
//! bootstraps without it, so a member with an empty disk cannot form a second cluster.

use rivven_cluster::node::{Durable, Input, Output, Storage as _};

use super::World;
use super::event::Event;
use crate::cluster::app::Application;
use crate::cluster::checkers::{Exemption, Rule};
use crate::cluster::world::identities::{node_id, store_owner};
use crate::kit::faults::Window;
use crate::kit::runtime::MILLISECOND;

/// Interval at which the world checks whether the cluster can spare the initial member, in nanoseconds.
const WIPE_RETRY_INTERVAL: u64 = 150 * MILLISECOND;

/// The node that gets the founding record.
const FIRST_NODE: u64 = 1;

impl<A: Application> World<A> {
    /// Writes the founding record to the store of the first node, as `init` does, if the scenario uses one.
    pub(super) fn write_founding_record(&mut self) {
        if !self.scenario.shape.has_founding_record {
            return;
        }
        let batch = Durable::founding_record(node_id(FIRST_NODE));
        let disk = &mut self.host(FIRST_NODE).disk;
        let mut write_record = || {
            disk.open(&store_owner(FIRST_NODE))?;
            disk.write(&batch)?;
            disk.finish()
        };
        let result = write_record();
        self.kill_process(FIRST_NODE);
        if let Err(error) = result {
            self.checkers
                .record_violation(Rule::Invariant, format!("the founding record cannot be written: {error}"));
        }
        // The checkers track the store through the writes of its node, so report this one as such a write.
        let write_id = batch.id;
        self.checkers.on_output(FIRST_NODE, &Output::Write(batch));
        self.checkers.on_input(FIRST_NODE, &Input::Written(write_id));
    }

    /// Empties the data directory of each initial member that keeps the cluster from forming.
    pub(super) fn unblock_bootstrap(&mut self) {
        for node in self.checkers.stuck_initial_members(&self.scenario.shape, self.now / MILLISECOND) {
            self.kill_process(node);
            self.host(node).disk.wipe();
            self.checkers.on_disk_wiped(node);
            self.start_soon(node);
        }
    }

    /// Replaces the disk of the initial member: at once if it had a founding record, and otherwise as soon as the cluster
    /// keeps a majority without it. `window` is the fault, which is at `fault_index` in the plan.
    pub(super) fn wipe_initial_member(&mut self, fault_index: usize, node: u64, window: &Window) {
        if self.scenario.shape.has_founding_record || self.has_quorum_without(node) {
            self.replace_disk(node, window);
        } else {
            self.queue.push(self.now + WIPE_RETRY_INTERVAL, Event::FaultStep { fault_index });
        }
    }

    /// Checks that a wiped member that had the founding record has not formed a second cluster. Ends the run if the wipe has
    /// cost the first cluster its quorum.
    pub(super) fn check_after_initial_member_wipe(&mut self, node: u64, window: &Window) {
        let was_wiped = self.fault_effects.had_effect(window.id);
        if !self.scenario.shape.has_founding_record || !was_wiped {
            return;
        }
        self.checkers.check_no_second_bootstrap(node);
        if !self.has_quorum_without(node) && !self.checkers.has_committed_since_wipe() {
            self.checkers.record_exemption(Exemption::QuorumWiped);
            self.is_run_over = true;
        }
    }
}
