//! Connects a state on disk to the start of the node, to the results of its jobs, and to other nodes.

use bytes::Bytes;

use crate::application::state_machine::DatabaseError;
use crate::application::state_machine::stored::{DatabaseReader, Round};
use crate::base::id::{LogIndex, NodeId};
use crate::cluster_state::session::ClusterTime;
use crate::node::parts::node_core::Core;
use crate::node::protocol::message::StateMessage;
use crate::node::{Config, Durable, Event, StartError};
use crate::raft::Content;

impl Core<'_> {
    /// Returns whether no other node could lead, according to the whole log.
    pub(in crate::node) fn is_only_voter(config: &Config, durable: &Durable) -> bool {
        let Some(snapshot) = &durable.snapshot else {
            return durable.standing.is_bootstrapping() && config.peers.is_empty();
        };
        let mut membership = snapshot.membership.clone();
        for entry in &durable.entries {
            if let Content::Change(change) = &entry.content {
                // An invalid change has no effect.
                membership = membership.after(change, entry.at.term).unwrap_or(membership);
            }
        }
        let voters = membership.members().filter(|member| membership.is_voter(*member));
        voters.eq([config.id])
    }

    /// Checks the database of a node that starts. It may lack the state only if another node can lead.
    pub(in crate::node) fn check_database(&mut self, is_only_voter: bool) -> Result<(), StartError> {
        let Some(database) = self.cx.jobs.database.clone() else { return Ok(()) };
        self.cx.lacks_state = true;
        self.state.state_transfer.record_durable_snapshot(&self.cx);
        let maintenance = self.state.state_transfer.begin_round(&mut self.cx);
        let round = database.maintain(maintenance).map_err(DatabaseError::from)?;
        if is_only_voter && let Some(gap) = round.report.gap {
            return Err(DatabaseError::Gap(gap).into());
        }
        self.handle_database_maintained(Some(&round));
        Ok(())
    }

    /// Message -> state transfer or snapshot transfers.
    pub(super) fn handle_state_message(&mut self, from: NodeId, message: StateMessage) {
        let Core { cx, state, .. } = self;
        match message {
            StateMessage::Request(request_number, request) => {
                state.state_transfer.handle_request(cx, from, request_number, request)
            }
            StateMessage::Chunk(request_number, chunk) => {
                state.state_transfer.handle_chunk(cx, from, request_number, chunk)
            }
            StateMessage::WantsSnapshot(index) => self.send_snapshot_at_or_after(from, index),
        }
    }

    /// Sends a member a snapshot at or after an index, or builds one for its next request.
    fn send_snapshot_at_or_after(&mut self, to: NodeId, index: LogIndex) {
        let Core { cx, state, .. } = self;
        let is_receiving = state.transfers.outgoing_snapshot_indexes().any(|(node, _)| node == to);
        if !cx.is_leader() || !cx.is_member(to) || is_receiving {
            return;
        }
        if cx.applied < index {
            // The member's database is ahead of this leader's applied index, so no snapshot can cover it yet.
            return state.state_transfer.commit_if_stalled(cx, index);
        }
        let is_snapshot_recent_enough =
            cx.snapshot.as_ref().is_some_and(|snapshot| snapshot.at.index >= index);
        let has_begun =
            if is_snapshot_recent_enough { state.transfers.try_send_snapshot(cx, to) } else { false };
        if !has_begun {
            self.force_snapshot();
        }
    }

    /// Reports a failed read, and ends the work that has waited for it. If the disk is at fault, a write halts the node.
    pub(super) fn handle_unreadable_database(&mut self, reader: DatabaseReader, reason: String) {
        let Core { cx, state, .. } = self;
        cx.database.record_failure(cx.now, reader);
        cx.emit_event(Event::DatabaseUnreadable { reader, reason });
        match reader {
            DatabaseReader::Audit => _ = state.audits.end_hashing(cx, None),
            // An empty chunk ends the pending read, and nothing is sent.
            DatabaseReader::Transfer(to) => state.state_transfer.handle_chunk_read(cx, to, Bytes::new()),
            DatabaseReader::Query | DatabaseReader::Backup => {}
        }
    }

    /// Continues after a round of maintenance on the database. `None` means that its job could not run.
    pub(super) fn handle_database_maintained(&mut self, round: Option<&Round>) {
        // The obstacle to leading and the limit of commands are part of this node's fitness, and the round may change both.
        let obstacle_before = self.obstacle();
        let command_limit_before = self.cx.database.resources.command_limit;
        if let Some(Round { resources, .. }) = round {
            self.cx.database.end_round(self.cx.now, *resources);
            if let Some(reader) = resources.dropped {
                self.cx.emit_event(Event::ReaderDropped { reader });
            }
        }
        let report = round.map(|round| round.report.clone()).unwrap_or_default();
        // The report may be about the snapshot before the one that is being restored.
        let current_round = if self.is_replacing_state() { None } else { round };
        let has_regained_state = self.state.state_transfer.end_round(&mut self.cx, current_round);
        if has_regained_state {
            let database_deadline = report.deadline.map(ClusterTime::at_or_after);
            self.cx.state_machine_deadline =
                [self.cx.state_machine_deadline, database_deadline].into_iter().flatten().min();
            self.state.audits.record_row_bytes(&self.cx, report.size);
        }
        if self.obstacle() != obstacle_before
            || self.cx.database.resources.command_limit != command_limit_before
        {
            self.state.leadership.schedule_review_now(&self.cx);
        }
        if report.wants_snapshot && self.state.snapshots.task.is_none() {
            self.force_snapshot();
        }
    }
}
