//! What a node knows about its database between two rounds of maintenance: its free space, and the reads that have failed.
//!
//! The *cost* of a command is the disk space that it may take, in bytes. Each round measures the free space, and grants a
//! *window*: the total cost that is sure to fit. A leader admits no more than that, and every node begins the next round
//! when it has applied half of it.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::application::state_machine::stored::{DatabaseReader, ResourceReport, disk_cost};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::Problem;

/// Time for which a failed read is reported, unless a read of the same kind succeeds. The failure of an audit does not expire.
const FAILURE_RETENTION: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct DatabaseStatus {
    /// The disk usage and the limits that the last completed round has measured.
    pub(in crate::node) resources: ResourceReport,
    /// Cost of the commands that were applied since the last completed round began, which `resources` may not include.
    unmeasured_cost: u64,
    /// Cost of the commands that were applied since the latest round began, which may still be running.
    cost_since_round_start: u64,
    /// For each kind of reader (queries, audits, backups and so on) whose last read has failed, the time of the failure.
    failures: SortedMap<DatabaseReader, Instant>,
}

impl DatabaseStatus {
    /// Returns the disk space that a command of this length may take, in bytes.
    pub(in crate::node) fn command_disk_bytes(&self, command_length: usize) -> u64 {
        disk_cost(command_length, self.resources.reserve)
    }

    /// Adds the cost of a command that was applied.
    pub(in crate::node) fn count_command(&mut self, command_length: usize) {
        let cost = self.command_disk_bytes(command_length);
        self.unmeasured_cost = self.unmeasured_cost.saturating_add(cost);
        self.cost_since_round_start = self.cost_since_round_start.saturating_add(cost);
    }

    pub(in crate::node) fn begin_round(&mut self) {
        self.cost_since_round_start = 0;
    }

    pub(in crate::node) fn end_round(&mut self, now: Instant, resources: ResourceReport) {
        self.resources = resources;
        self.unmeasured_cost = self.cost_since_round_start;
        self.failures.retain(|reader, failed_at| {
            *reader == DatabaseReader::Audit || now < *failed_at + FAILURE_RETENTION
        });
    }

    /// Returns whether half of the window is used up.
    pub(in crate::node) fn needs_early_round(&self) -> bool {
        self.resources
            .window
            .is_some_and(|window_bytes| self.cost_since_round_start >= window_bytes.div_ceil(2))
    }

    /// Returns whether the window has room for another command after admitted commands of this cost are applied.
    pub(in crate::node) fn has_space_after(&self, unapplied_cost: u64) -> bool {
        // Without a window, the free space is unknown and sets no limit.
        let Some(window_bytes) = self.resources.window else { return true };
        self.unmeasured_cost.saturating_add(unapplied_cost) < window_bytes
    }

    pub(in crate::node) fn record_failure(&mut self, now: Instant, reader: DatabaseReader) {
        self.failures.insert(reader, now);
    }

    pub(in crate::node) fn record_success(&mut self, reader: DatabaseReader) {
        self.failures.remove(&reader);
    }

    /// Returns at most one problem with the free space, and at most one with reads.
    pub(in crate::node) fn problems(&self) -> impl Iterator<Item = Problem> {
        let ResourceReport { usage, is_full, missing_bytes, .. } = self.resources;
        let space_problem = if let Some(missing_bytes) = missing_bytes {
            // A state that another node sends does not fit on the disk.
            Some(Problem::NoRoomForState { missing_bytes })
        } else if is_full && let Some(free_bytes) = usage.free_bytes {
            Some(Problem::DatabaseFull { free_bytes })
        } else {
            None
        };
        let first_failed_reader = self.failures.keys().next().copied();
        let read_problem = first_failed_reader.map(|reader| Problem::DatabaseUnreadable { reader });
        space_problem.into_iter().chain(read_problem)
    }
}
