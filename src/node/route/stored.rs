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
        let members =
            durable.entries.iter().fold(snapshot.membership.clone(), |members, entry| match &entry.content {
                Content::Change(change) => members.after(change, entry.at.term).unwrap_or(members),
                Content::Command(_) => members,
            });
        members.members().filter(|member| members.is_voter(*member)).eq([config.id])
    }

    /// Checks the database of a node that starts. It may lack the state only if another node can lead.
    pub(in crate::node) fn check_database(&mut self, is_alone: bool) -> Result<(), StartError> {
        let Some(database) = self.cx.jobs.database.clone() else { return Ok(()) };
        self.cx.lacks_state = true;
        self.state.state_transfer.record_checkpoint(&self.cx);
        let maintenance = self.state.state_transfer.begin_round(&mut self.cx);
        let round = database.maintain(maintenance).map_err(DatabaseError::from)?;
        if is_alone && let Some(gap) = round.report.gap {
            return Err(DatabaseError::Gap(gap).into());
        }
        self.handle_maintained(Some(&round));
        Ok(())
    }

    /// Message -> state transfer or snapshot transfers.
    pub(super) fn handle_state_message(&mut self, from: NodeId, message: StateMessage) {
        let Core { cx, state, .. } = self;
        match message {
            StateMessage::Request(number, request) => {
                state.state_transfer.handle_request(cx, from, number, request)
            }
            StateMessage::Chunk(number, chunk) => state.state_transfer.handle_chunk(cx, from, number, chunk),
            StateMessage::WantsSnapshot(index) => self.send_snapshot_from(from, index),
        }
    }

    /// Sends a member a snapshot at or after an index, or builds one for its next request.
    fn send_snapshot_from(&mut self, to: NodeId, index: LogIndex) {
        let Core { cx, state, .. } = self;
        if !cx.leads() || !cx.is_member(to) || state.transfers.receivers().any(|(node, _)| node == to) {
            return;
        }
        if cx.applied < index {
            return state.state_transfer.commit_copy(cx, index);
        }
        let is_recent = cx.snapshot.as_ref().is_some_and(|latest| latest.at.index >= index);
        if !is_recent || !state.transfers.begin(cx, to) {
            self.want_snapshot();
        }
    }

    /// Reports a failed read, and ends the work that has waited for it. If the disk is at fault, a write halts the node.
    pub(super) fn handle_unreadable_database(&mut self, reader: DatabaseReader, reason: String) {
        let Core { cx, state, .. } = self;
        cx.database.record_failure(cx.now, reader);
        cx.event(Event::DatabaseUnreadable { reader, reason });
        match reader {
            DatabaseReader::Audit => _ = state.audits.end(cx, None),
            DatabaseReader::Transfer(to) => state.state_transfer.handle_chunk_read(cx, to, Bytes::new()),
            DatabaseReader::Query | DatabaseReader::Backup => {}
        }
    }

    pub(super) fn handle_maintained(&mut self, round: Option<&Round>) {
        let before = self.obstacle();
        let limit_before = self.cx.database.resources.command_limit;
        if let Some(Round { resources, .. }) = round {
            self.cx.database.end_round(self.cx.now, *resources);
            if let Some(reader) = resources.dropped {
                self.cx.event(Event::ReaderDropped { reader });
            }
        }
        let report = round.map(|round| round.report.clone()).unwrap_or_default();
        // The report may be about the snapshot before the one that is being restored.
        let round = if self.is_replacing_state() { None } else { round };
        if self.state.state_transfer.end_round(&mut self.cx, round) {
            self.cx.timer = self.cx.timer.into_iter().chain(report.deadline.map(ClusterTime::reaching)).min();
            self.state.audits.record_row_bytes(&self.cx, report.size);
        }
        if self.obstacle() != before || self.cx.database.resources.command_limit != limit_before {
            self.state.leadership.review_soon(&self.cx);
        }
        if report.wants_snapshot && self.state.snapshots.task.is_none() {
            self.want_snapshot();
        }
    }
}
