//! Connects the space of the disk to the replicas and the controller, and changes replication factors.

use crate::application::access::Sender;
use crate::base::id::{NodeId, PartitionId, RequestId};
use crate::cluster_state::session::ControlEntry;
use crate::node::parts::node_core::Core;
use crate::node::protocol::message::PeerMessage;
use crate::node::requests::permissions::{TopicAccess, check_record_access};
use crate::node::upgrades::features::is_raising_initial_feature_level;
use crate::node::{Event, Rejection};
use crate::partition::controller::DiskQuery;
use crate::partition::metadata::{Delta, FactorChange};
use crate::partition::replicas::io::PartitionRequestError;
use crate::partition::upkeep::{Upkeep, UpkeepResult};
use crate::raft;

impl Core<'_> {
    /// Replicas -> space: begins a measurement that is due, unless the store has another task or is full.
    pub(super) fn measure_space_if_due(&mut self) {
        let state = &mut self.state;
        if let Some(replicas) = &state.replica_host.replicas
            && !state.replica_host.is_full_for_records()
            && !state.repair.has_running_task()
        {
            state.space.advance(replicas);
        }
    }

    /// Returns the next task for the store. Only one runs at a time.
    pub(in crate::node) fn take_upkeep(&mut self) -> Option<Upkeep> {
        let state = &mut self.state;
        if state.space.is_measuring() {
            return state.space.take_task();
        }
        state.repair.take_task(state.replica_host.replicas.as_deref())
    }

    /// Store -> replicas, snapshots and controller: passes on a measurement of the space.
    pub(super) fn handle_space_measured(&mut self, result: &UpkeepResult) {
        let Core { cx, state, .. } = self;
        let space = if let UpkeepResult::Measured(space) = result { Some(space) } else { None };
        let log_bytes_max = state.space.handle_result(space);
        if let Some(replicas) = &mut state.replica_host.replicas {
            replicas.limit_written_total(log_bytes_max);
        }
        if let Some(shortage) = space.and_then(|space| space.shortage) {
            state.replica_host.handle_full(shortage.missing_bytes);
            state.snapshots.handle_full(cx, shortage.space_for_entries);
            state.leadership.schedule_review_now(cx);
            self.begin_snapshot_if_due();
        }
        self.report_disk();
    }

    /// Controller -> nodes: sends the disk queries that the controller has queued.
    pub(in crate::node) fn send_disk_queries(&mut self) {
        for (node, query) in self.state.controller_host.take_disk_queries() {
            if node == self.cx.config.id {
                self.handle_disk_query(node, query);
            } else if self.cx.can_send() {
                self.cx.send_to(node, PeerMessage::DiskQuery(query));
            }
        }
    }

    pub(super) fn handle_disk_query(&mut self, from: NodeId, query: DiskQuery) {
        if self.cx.leader() == Some(from) {
            self.state.space.handle_query(from, query);
            self.report_disk();
        }
    }

    /// Space, replicas and repair -> controller: responds to the disk query, unless the response waits for a measurement.
    fn report_disk(&mut self) {
        let Core { cx, state, .. } = self;
        let Some(replicas) = &state.replica_host.replicas else { return };
        let is_full = state.replica_host.is_full_for_records();
        let Some((to, report)) = state.space.take_report(replicas, &state.repair, is_full) else { return };
        if to == cx.config.id {
            state.controller_host.handle_disk_report(cx, to, report);
        } else if cx.can_send() {
            cx.send_to(to, PeerMessage::DiskReport(report));
        }
    }

    /// Appends a change of a replication factor. The reply follows when it is applied.
    pub(super) fn change_replication_factor(&mut self, id: RequestId, sender: &Sender, change: FactorChange) {
        let Core { cx, state, .. } = self;
        if cx.leader() != Some(cx.config.id) {
            return cx.reject_request(id, cx.not_leader_rejection());
        }
        let may_have_stale_metadata =
            !cx.has_applied_voting_decisions() || is_raising_initial_feature_level(cx);
        if may_have_stale_metadata
            || state.leaving.rejects_commands()
            || state.proposals.in_flight() >= cx.config.limits.proposals_max
        {
            return cx.reject_request(id, Rejection::Busy);
        }
        // The grants of a topic are the same for all of its partitions.
        let any_partition = PartitionId { topic: change.topic, number: 0 };
        if let Err(PartitionRequestError::Denied(reason)) =
            check_record_access(cx, sender, TopicAccess::Manage, any_partition)
        {
            return cx.reject_request(id, Rejection::Denied(reason));
        }
        if let Err(refusal) = cx.metadata().check_factor(change) {
            let is_version_ahead =
                cx.metadata().topic(change.topic).is_some_and(|topic| topic.version < change.version);
            let reply =
                cx.metadata_refusal_reply(refusal, is_version_ahead || cx.may_create_topic(change.topic));
            return cx.reply(id, reply);
        }
        let command = ControlEntry::SetFactor(change).seal(cx.cluster_time());
        cx.handle_raft(raft::Input::Propose(vec![raft::Proposal { id, command }]));
    }

    /// Reports that the change of a replication factor was applied. Clients cannot replay it, so they fetch the metadata again.
    pub(super) fn on_replication_factor_change(&mut self, change: FactorChange) {
        let Core { cx, state, .. } = self;
        let partition_count = cx.metadata().topic(change.topic).map_or(0, |topic| topic.partitions.len());
        cx.count_work(partition_count);
        state.metadata_watchers.reset_history(cx);
        state.controller_host.on_replication_factor_change(cx);
        cx.emit_event(Event::Metadata { at: cx.applied, deltas: vec![Delta::Topic(change.topic)] });
    }
}
