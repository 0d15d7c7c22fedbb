//! Faults and checks, in the pure world, for the database in which a state machine keeps its state on disk.
//!
//! `node` is the number of a host, from 1, and `host_index` is its position in `World::hosts`. The roster has the node's ID.

use core::ops::Range;

use rivven_cluster::driver::backup::{BackupError, verify_database};
use rivven_cluster::driver::{FileBytes as _, Folder as _};
use rivven_cluster::id::LogIndex;
use rivven_cluster::node::{Durable, Problem};
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::primitives::to_u64;
use rivven_cluster::state_machine::{Context, StateMachine};

use super::host::Host;
use super::{World, fault_stream_key, index_of};
use crate::cluster::app::{Application, Call, Ticket};
use crate::cluster::checkers::{Exemption, Rule};
use crate::cluster::faults::damaged_nodes;
use crate::cluster::workload::default_app::FREE_BYTES_MIN;
use crate::cluster::world::disk::{DatabaseDisk, DatabaseImage};
use crate::kit::faults::{FaultKind, Substitute, Window};
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::choice::{Draw, pick};

/// Numbers of the calls that fill the database of another cluster. They also serve as log indexes, so they begin after
/// that of the initial snapshot.
const FOREIGN_CALL_NUMBERS: Range<u64> = 2..60;

impl<A: Application> World<A> {
    /// Carries out the fault in `fault_window`: restarts a node with another database, if the cluster can do without its state.
    pub(super) fn replace_database(&mut self, node: u64, substitute: Substitute, fault_window: &Window) {
        let all_have_state =
            self.hosts.iter().filter_map(Host::node).all(|running_node| !running_node.lacks_state());
        // `stored` returns the database of a state machine, if it has one.
        let has_database = self
            .host(node)
            .node()
            .is_some_and(|running_node| running_node.state_machine().stored().is_some());
        if !all_have_state || !self.has_quorum_without(node) || !has_database {
            return;
        }
        let image = match substitute {
            Substitute::Empty => DatabaseImage::default(),
            Substitute::Stale => self.host(node).old_database_image.clone(),
            Substitute::Foreign => self.foreign_database(fault_window),
        };
        self.kill_process(node);
        let database = &mut self.host(node).disk.database;
        database.replace_contents(image);
        if substitute == Substitute::Foreign {
            database.may_be_foreign = true;
        }
        self.checkers.on_database_replaced(self.roster.node_id_on(node));
        self.fault_effects.record(fault_window.id, FaultKind::WrongDatabase);
        self.start_soon(node);
    }

    /// Checks that a forced recovery could continue with this node alone, if the node has ever had a complete state.
    ///
    /// This must hold at whatever point its last process has crashed. The check runs on a copy of the database.
    pub(super) fn check_database_allows_recovery(&mut self, node: u64, app_release: u16, durable: &Durable) {
        let database = &self.hosts[index_of(node)].disk.database;
        if !database.must_have_state || durable.snapshot.is_none() {
            return;
        }
        // The state may rightly be lost: a node without space for two states deletes the old one, and faults damage disks.
        let may_fill_disk = self.app.fills_disks();
        if may_fill_disk || !damaged_nodes(&self.scenario.faults).is_empty() {
            self.checkers.record_exemption(Exemption::UncheckedCopy);
            return;
        }
        let mut database_copy = DatabaseDisk::default();
        database_copy.replace_contents(database.image());
        if let Ok(mut state_machine) = database_copy.open(&self.app, app_release)
            && let Err(BackupError::Database(error)) = verify_database(durable, &mut state_machine)
        {
            let description =
                format!("node {} could not continue alone: {error}", self.roster.node_id_on(node));
            self.checkers.record_violation(Rule::Database, description);
        }
    }

    /// Handles a leader that has no quorum until followers have fetched its large state: enlarges the disks on
    /// which the state does not fit, and records the progress of the transfer on a slow link.
    pub(super) fn handle_quorum_awaiting_state(&mut self) {
        let Some(disk_settings) = self.scenario.shape.on_disk else { return };
        let clients_fill_disks = disk_settings.fills;
        if !clients_fill_disks {
            return;
        }
        let mut leader_host_index = None;
        let mut hosts_out_of_space = Vec::new();
        let mut fetched_bytes = 0;
        for (host_index, host) in self.hosts.iter().enumerate() {
            let Some(running_node) = host.node() else { continue };
            let health = running_node.health();
            if health.problems.iter().any(|problem| matches!(problem, Problem::QuorumAwaitsState { .. })) {
                leader_host_index = Some(host_index);
            }
            // A node without space fetches again and again, which is no progress. Once space was added, its fetch
            // counts, even though it still reports the problem for a while.
            let is_out_of_space =
                health.problems.iter().any(|problem| matches!(problem, Problem::NoRoomForState { .. }));
            let was_enlarged = host.disk.database.enlarged_capacity.is_some();
            if is_out_of_space && !was_enlarged {
                hosts_out_of_space.push(host_index);
            } else {
                fetched_bytes += health.state_bytes_fetched.unwrap_or(0);
            }
        }
        let Some(leader_host_index) = leader_host_index else { return };
        // Without a quorum no deletion can commit, so only an operator can add space. The estimate is for a transfer of
        // rows, not of the database file.
        for host_index in hosts_out_of_space {
            if !disk_settings.copies_file
                && let Some(new_row_bytes) = self.row_bytes(leader_host_index)
                && let Some(needed_capacity) = self.estimate_needed_capacity(host_index, new_row_bytes)
                && needed_capacity > disk_settings.capacity
            {
                let enlarged_capacity = 2 * disk_settings.capacity;
                let database = &mut self.hosts[host_index].disk.database;
                database.enlarged_capacity = Some(enlarged_capacity);
                database.device.set_capacity(enlarged_capacity);
                self.checkers.record_exemption(Exemption::SpaceAdded);
            }
        }
        let is_bandwidth_limited = self.scenario.shape.link_kbits > 0;
        if is_bandwidth_limited {
            self.phases.record_state_transfer(
                self.workload.initial_shape(),
                fetched_bytes,
                self.now / MILLISECOND,
                &mut self.checkers,
            );
        }
    }

    /// Returns the capacity that a host needs to replace its rows with `new_row_bytes` bytes, by the manual's estimate.
    ///
    /// It ignores the node's own figures, so that added space does not hide an error in them.
    fn estimate_needed_capacity(&self, host_index: usize, new_row_bytes: u64) -> Option<u64> {
        let old_row_bytes = self.row_bytes(host_index)?;
        let device = &self.hosts[host_index].disk.database.device;
        let overhead_bytes = device.used_bytes().saturating_sub(old_row_bytes);
        // The node reserves some space in this file, which may not exist. `attach` returns a new handle of the device.
        let reserve_file = device.attach().files().open("state.reserve");
        let reserve_bytes = reserve_file.and_then(|file| file.length()).unwrap_or(0);
        let growth_bytes = new_row_bytes.saturating_sub(old_row_bytes);
        // The margin allows for the imprecision of the estimate.
        let margin_bytes = FREE_BYTES_MIN / 4;
        Some(new_row_bytes + growth_bytes + overhead_bytes + reserve_bytes + margin_bytes)
    }

    /// Returns the size of the rows in a host's database, unless they are incomplete or the disk cannot be read.
    fn row_bytes(&self, host_index: usize) -> Option<u64> {
        let host = &self.hosts[host_index];
        if host.disk.database.device.disk_faults().is_unreadable {
            return None;
        }
        let database = host.node()?.state_machine().stored()?;
        let (_call_count, _last_index, rows) = database.contents()?;
        Some(rows.iter().map(|(key, value)| to_u64(key.len() + value.len())).sum())
    }

    /// Returns the database of a cluster with the same application and other commands.
    fn foreign_database(&mut self, fault_window: &Window) -> DatabaseImage {
        let mut disk = DatabaseDisk::default();
        let mut client_memory = A::Memory::default();
        let first_app_release = 1;
        let Ok(mut state_machine) = disk.open(&self.app, first_app_release) else {
            return DatabaseImage::default();
        };
        let rng = self.choices.stream(Draw::Fault, fault_stream_key(fault_window.id));
        // The stride is the distance between the log indexes of two commands. With the larger one, the database is
        // ahead of the log of this cluster.
        let stride = *pick(rng, &[1, 1000]);
        for call_number in FOREIGN_CALL_NUMBERS {
            let ticket = Ticket { client: 1, operation: call_number };
            // The application generates a random call of a client. Only commands change the database.
            if let Call::Command(command) = self.app.call(&mut client_memory, ticket, rng) {
                let log_index = LogIndex::new(call_number * stride);
                state_machine.apply_in(&Context::new(log_index, FEATURE_LEVEL), &command);
            }
        }
        drop(state_machine);
        disk.complete_pending_operations();
        disk.image()
    }

    /// Checks that a fault explains an error of a node's database. If the database is of another cluster, an
    /// operator deletes it.
    pub(super) fn on_database_failure(&mut self, node: u64, error: &str) {
        let database = &self.host(node).disk.database;
        let is_foreign_database_error = error.contains("another cluster");
        if database.may_be_foreign && is_foreign_database_error {
            self.host(node).disk.database.replace_contents(DatabaseImage::default());
            self.checkers.on_database_replaced(self.roster.node_id_on(node));
        } else if !database.has_excusing_fault {
            let description = format!(
                "node {} cannot use its database, on a sound disk: {error}",
                self.roster.node_id_on(node)
            );
            self.checkers.record_violation(Rule::Database, description);
        }
    }
}
