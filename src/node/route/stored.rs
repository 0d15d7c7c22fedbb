//! Routes the work for a state machine that keeps its state in a database: the check at startup, maintenance, and transfers.
//!
//! A periodic job, called a *round*, maintains the database. It reports a *gap* if the database does not have the state that
//! the log continues from. The node then *lacks its state* until it has fetched it from another node.

use bytes::Bytes;

use crate::application::state_machine::DatabaseError;
use crate::application::state_machine::stored::{DatabaseReader, MaintenanceResult};
use crate::base::id::{LogIndex, NodeId};
use crate::cluster_state::session::ClusterTime;
use crate::node::parts::node_core::Core;
use crate::node::protocol::message::StateMessage;
use crate::node::{Config, Durable, Event, StartError};
use crate::raft::Content;

impl Core<'_> {
    /// Returns whether this node is the only voter after all membership changes in its log, committed or not.
    pub(in crate::node) fn is_only_voter(config: &Config, durable: &Durable) -> bool {
        let Some(snapshot) = &durable.snapshot else {
            // A node without a cluster and without peers is going to bootstrap alone.
            let formation_state = &durable.standing;
            return formation_state.is_bootstrapping() && config.peers.is_empty();
        };
        let mut membership = snapshot.membership.clone();
        for entry in &durable.entries {
            // An invalid change has no effect.
            if let Content::Change(change) = &entry.content
                && let Ok(changed_membership) = membership.after(change, entry.at.term)
            {
                membership = changed_membership;
            }
        }
        let voters = membership.members().filter(|member| membership.is_voter(*member));
        voters.eq([config.id])
    }

    /// Checks the database at startup. A gap is an error for the only voter, because no leader could supply the state.
    pub(in crate::node) fn check_database(&mut self, is_only_voter: bool) -> Result<(), StartError> {
        let Some(database) = self.cx.jobs.database.clone() else { return Ok(()) };
        // The database is not trusted until the round below has found no gap.
        self.cx.lacks_state = true;
        self.parts.state_transfer.record_durable_snapshot(&self.cx);
        let maintenance = self.parts.state_transfer.begin_round(&mut self.cx);
        let round = database.maintain(maintenance).map_err(DatabaseError::from)?;
        if is_only_voter && let Some(gap) = round.report.gap {
            return Err(DatabaseError::Gap(gap).into());
        }
        self.handle_database_maintained(Some(&round));
        Ok(())
    }

    /// Passes a peer's message to the transfer of the database's state, or answers its request for a snapshot.
    pub(super) fn handle_state_transfer_message(&mut self, from: NodeId, message: StateMessage) {
        let Core { cx, parts, .. } = self;
        match message {
            StateMessage::Request(request_number, request) => {
                parts.state_transfer.handle_request(cx, from, request_number, request)
            }
            StateMessage::Chunk(request_number, chunk) => {
                parts.state_transfer.handle_chunk(cx, from, request_number, chunk)
            }
            StateMessage::WantsSnapshot(index) => self.send_snapshot_at_or_after(from, index),
        }
    }

    /// Sends a member a snapshot at or after `index`. If there is none, builds one for the member's next request.
    fn send_snapshot_at_or_after(&mut self, to: NodeId, index: LogIndex) {
        let Core { cx, parts, .. } = self;
        if !cx.is_leader() || !cx.is_member(to) || parts.transfers.is_sending_to(to) {
            return;
        }
        if cx.applied < index {
            // The member's database is ahead of this leader's applied index, so no snapshot can cover it yet. The leader may
            // be unable to commit without that member, but entries that the member has applied are known to be committed.
            parts.state_transfer.commit_if_stalled(cx, index);
            return;
        }
        let is_snapshot_recent_enough =
            cx.snapshot.as_ref().is_some_and(|snapshot| snapshot.at.index >= index);
        if !is_snapshot_recent_enough {
            self.force_snapshot();
            return;
        }
        let is_sending = parts.transfers.try_send_snapshot(cx, to);
        if !is_sending {
            self.force_snapshot();
        }
    }

    /// Reports a failed read of the database, and ends the work that has waited for it.
    ///
    /// The node keeps running. If the disk has failed, the next write fails too, and halts the node.
    pub(super) fn handle_unreadable_database(&mut self, reader: DatabaseReader, reason: String) {
        let Core { cx, parts, .. } = self;
        cx.database.record_failure(cx.now, reader);
        cx.emit_event(Event::DatabaseUnreadable { reader, reason });
        match reader {
            // The audit ends without a hash.
            DatabaseReader::Audit => {
                parts.audits.end_hashing(cx, None);
            }
            // An empty chunk ends the pending read, and nothing is sent.
            DatabaseReader::Transfer(to) => parts.state_transfer.handle_chunk_read(cx, to, Bytes::new()),
            DatabaseReader::Query | DatabaseReader::Backup => {}
        }
    }

    /// Handles the result of a round of maintenance. `None` means that its job could not run.
    pub(super) fn handle_database_maintained(&mut self, round: Option<&MaintenanceResult>) {
        // The node must report to its leader if the round changes whether it can lead, or the longest command that its disk accepts.
        let obstacle_before = self.leadership_obstacle();
        let command_limit_before = self.cx.database.resources.command_limit;
        if let Some(MaintenanceResult { resources, .. }) = round {
            self.cx.database.end_round(self.cx.now, *resources);
            if let Some(revoked_reader) = resources.dropped {
                self.cx.emit_event(Event::ReaderDropped { reader: revoked_reader });
            }
        }
        // The default report requests nothing.
        let report = round.map(|round| round.report.clone()).unwrap_or_default();
        // While a snapshot is being restored, the round may have checked the database against the previous one.
        let current_round = if self.is_restoring_snapshot() { None } else { round };
        let has_regained_state = self.parts.state_transfer.end_round(&mut self.cx, current_round);
        if has_regained_state {
            // The database stores when the next timer of the state machine is due.
            let stored_deadline = report.deadline.map(ClusterTime::at_or_after);
            self.cx.state_machine_deadline =
                [self.cx.state_machine_deadline, stored_deadline].into_iter().flatten().min();
            let row_bytes = report.size;
            self.parts.audits.record_row_bytes(&self.cx, row_bytes);
        }
        if self.leadership_obstacle() != obstacle_before
            || self.cx.database.resources.command_limit != command_limit_before
        {
            self.parts.leadership.schedule_review_now(&self.cx);
        }
        let is_snapshot_in_progress = self.parts.snapshots.task.is_some();
        if report.wants_snapshot && !is_snapshot_in_progress {
            self.force_snapshot();
        }
    }
}
