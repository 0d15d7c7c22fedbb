//! What a node knows about its database between two rounds of maintenance: its free space, and the reads that have failed.
//!
//! Each round measures the disk, and grants a *window* of commands that are sure to fit. A leader admits no more than that, and
//! every node begins the next round when it has applied half of it.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::application::state_machine::stored::{DatabaseReader, Resources, disk_cost};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::node::Problem;

/// Time for which a failed read is a problem, unless the same reader succeeds. The failure of an audit does not expire.
const FAILURE_RETENTION: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct DatabaseStatus {
    /// The findings of the last round.
    pub(in crate::node) resources: Resources,
    /// Cost of the commands that were applied since that round began.
    unmeasured_cost: u64,
    /// Cost of the commands that were applied since the running round began.
    cost_since_round_start: u64,
    /// Time of the last read of each kind, if it has failed.
    failures: SortedMap<DatabaseReader, Instant>,
}

impl DatabaseStatus {
    /// Returns the disk space that a command of this length may take, in bytes.
    pub(in crate::node) fn command_cost(&self, command_length: usize) -> u64 {
        disk_cost(command_length, self.resources.reserve)
    }

    pub(in crate::node) fn count_command(&mut self, command_length: usize) {
        self.unmeasured_cost = self.unmeasured_cost.saturating_add(self.command_cost(command_length));
        self.cost_since_round_start =
            self.cost_since_round_start.saturating_add(self.command_cost(command_length));
    }

    pub(in crate::node) fn begin_round(&mut self) {
        self.cost_since_round_start = 0;
    }

    pub(in crate::node) fn end_round(&mut self, now: Instant, resources: Resources) {
        self.resources = resources;
        self.unmeasured_cost = self.cost_since_round_start;
        self.failures.retain(|reader, failed_at| {
            *reader == DatabaseReader::Audit || now < *failed_at + FAILURE_RETENTION
        });
    }

    /// Returns whether half of the window is used up.
    pub(in crate::node) fn is_round_due(&self) -> bool {
        self.resources
            .window
            .is_some_and(|window_bytes| self.cost_since_round_start >= window_bytes.div_ceil(2))
    }

    /// Returns whether another command fits into the window, after the commands that are not applied yet.
    pub(in crate::node) fn has_space_after(&self, unapplied_cost: u64) -> bool {
        self.resources
            .window
            .is_none_or(|window_bytes| self.unmeasured_cost.saturating_add(unapplied_cost) < window_bytes)
    }

    pub(in crate::node) fn record_failure(&mut self, now: Instant, reader: DatabaseReader) {
        self.failures.insert(reader, now);
    }

    pub(in crate::node) fn record_success(&mut self, reader: DatabaseReader) {
        self.failures.remove(&reader);
    }

    pub(in crate::node) fn problems(&self) -> impl Iterator<Item = Problem> {
        let Resources { usage, is_full, missing_bytes, .. } = self.resources;
        let space_problem = if let Some(missing_bytes) = missing_bytes {
            Some(Problem::NoRoomForState { missing_bytes })
        } else if is_full {
            usage.free_bytes.map(|free_bytes| Problem::DatabaseFull { free_bytes })
        } else {
            None
        };
        let read_problem =
            self.failures.keys().next().map(|reader| Problem::DatabaseUnreadable { reader: *reader });
        space_problem.into_iter().chain(read_problem)
    }
}
