//! The faults of a state on disk in the pure world.

use rivven_cluster::driver::backup::{BackupError, verify_database};
use rivven_cluster::id::LogIndex;
use rivven_cluster::node::{Durable, Problem};
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::state_machine::{Context, StateMachine};

use super::World;
use super::process::Process;
use crate::cluster::checkers::Rule;
use crate::cluster::faults::damaged_nodes;
use crate::cluster::storage::block_device::Cut;
use crate::cluster::workload::app::{Application, Call, Ticket};
use crate::cluster::world::disk::{DatabaseDisk, DatabaseImage};
use crate::kit::faults::{FaultKind, Substitute, Window};
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::choice::{Draw, pick};

/// Number of calls that clients have made in another cluster.
const FOREIGN_CALLS: u64 = 60;

impl<A: Application> World<A> {
    /// Restarts a node with another database, if the cluster can do without its state.
    pub(super) fn replace_database(&mut self, node: u64, by: Substitute, window: &Window) {
        let mut nodes = self.hosts.iter().filter_map(|host| host.process.as_ref()?.node());
        let all_have_state = nodes.all(|node| !node.lacks_state());
        let has_database = |process: &Process<A::Machine>| {
            process.node().is_some_and(|node| node.state_machine().stored().is_some())
        };
        if !all_have_state
            || !self.can_spare(node)
            || !self.host(node).process.as_ref().is_some_and(has_database)
        {
            return;
        }
        let image = match by {
            Substitute::Empty => DatabaseImage::default(),
            Substitute::Stale => self.host(node).old_database.clone(),
            Substitute::Foreign => self.foreign_database(window),
        };
        self.end_process(node, Cut::Killed);
        let database = &mut self.host(node).disk.database;
        database.replace(image);
        database.may_be_foreign |= by == Substitute::Foreign;
        self.checkers.database_changed(self.roster.id(node));
        self.effects.count(window.id, FaultKind::WrongDatabase);
        self.start_within(node, 10, 300);
    }

    /// Checks on a copy of its database that a node which has had a state could continue alone, wherever it has stopped.
    pub(super) fn check_as_survivor(&mut self, node: u64, release: u16, durable: &Durable) {
        let database = &self.hosts[super::place(node)].disk.database;
        // Without room for two states, a node deletes the old one.
        let is_promised = database.keeps_state && !database.may_be_corrupt && !self.app.has_hoarders();
        if !is_promised || durable.snapshot.is_none() || !damaged_nodes(&self.scenario.faults).is_empty() {
            return;
        }
        let mut copy = DatabaseDisk::default();
        copy.replace(database.image());
        if let Ok(mut machine) = copy.open(&self.app, release)
            && let Err(BackupError::Database(error)) = verify_database(durable, &mut machine)
        {
            let what = format!("node {} could not continue alone: {error}", self.roster.id(node));
            self.checkers.broken(Rule::Database, what);
        }
    }

    /// Records the progress of a large state on a slow link, if the quorum awaits it.
    pub(super) fn watch_awaited_state(&mut self) {
        let shape = &self.scenario.shape;
        if shape.link_kbits == 0 || shape.on_disk.is_none_or(|limits| !limits.fills) {
            return;
        }
        let mut is_awaited = false;
        let mut fetched = 0;
        for node in self.hosts.iter().filter_map(|host| host.process.as_ref()?.node()) {
            let health = node.health();
            is_awaited |= health.problems.iter().any(|it| matches!(it, Problem::QuorumAwaitsState { .. }));
            // The retries of a node without room are no progress.
            if !health.problems.iter().any(|it| matches!(it, Problem::NoRoomForState { .. })) {
                fetched += health.state_bytes_fetched.unwrap_or(0);
            }
        }
        if is_awaited {
            self.checkers.quorum_awaits_state(shape, fetched, self.now / MILLISECOND);
        }
    }

    /// Returns the database of a cluster with the same application and other commands.
    fn foreign_database(&mut self, window: &Window) -> DatabaseImage {
        let (mut disk, mut memory) = (DatabaseDisk::default(), A::Memory::default());
        let Ok(mut machine) = disk.open(&self.app, 1) else { return DatabaseImage::default() };
        let choices = self.choices.stream(Draw::Fault, window.id * 10_000);
        let stride = *pick(choices, &[1, 1000]);
        for operation in 2..FOREIGN_CALLS {
            if let Call::Command(command) =
                self.app.call(&mut memory, Ticket { client: 1, operation }, choices)
            {
                machine.apply_in(&Context::new(LogIndex::new(operation * stride), FEATURE_LEVEL), &command);
            }
        }
        drop(machine);
        disk.settle();
        disk.image()
    }

    /// Checks that a fault explains an error of a node's database. An operator deletes one of another cluster.
    pub(super) fn database_has_failed(&mut self, node: u64, error: &str) {
        let database = &self.host(node).disk.database;
        if database.may_be_foreign && error.contains("another cluster") {
            self.host(node).disk.database.replace(DatabaseImage::default());
            self.checkers.database_changed(self.roster.id(node));
        } else if !database.may_fail {
            let what =
                format!("node {} cannot use its database, on a sound disk: {error}", self.roster.id(node));
            self.checkers.broken(Rule::Database, what);
        }
    }
}
