//! Reports the free disk space to the partition replicas and the controller, and changes replication factors.
//!
//! The controller asks a node about its disk with a *disk query*, and the node answers with a *disk report*.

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
    /// Begins a measurement of the free disk space if one is due, unless the store has another task or is full.
    pub(super) fn measure_space_if_due(&mut self) {
        let state = &mut self.parts;
        if let Some(replicas) = &state.replica_host.replicas
            && !state.replica_host.is_full_for_records()
            && !state.repair.has_running_task()
        {
            state.space.begin_measurement_if_due(replicas);
        }
    }

    /// Takes the next maintenance task ([`Upkeep`]) for the store: a measurement, a scrub or a repair. Only one runs at a time.
    pub(in crate::node) fn take_upkeep(&mut self) -> Option<Upkeep> {
        let state = &mut self.parts;
        if state.space.is_measuring() {
            return state.space.take_task();
        }
        state.repair.take_task(state.replica_host.replicas.as_deref())
    }

    /// Passes the store's measurement of the free disk space to the replicas, the snapshots and the controller.
    pub(super) fn handle_space_measured(&mut self, result: &UpkeepResult) {
        let Core { cx, parts, .. } = self;
        // A store may decline to measure.
        let measurement =
            if let UpkeepResult::Measured(measurement) = result { Some(measurement) } else { None };
        let written_bytes_max = parts.space.handle_measurement(measurement);
        if let Some(replicas) = &mut parts.replica_host.replicas {
            replicas.limit_total_written_bytes(written_bytes_max);
        }
        if let Some(measurement) = measurement
            && let Some(shortage) = measurement.shortage
        {
            parts.replica_host.handle_disk_full(shortage.missing_bytes);
            parts.snapshots.handle_disk_full(cx, shortage.space_for_entries);
            parts.leadership.schedule_review_now(cx);
            self.begin_snapshot_if_due();
        }
        self.answer_disk_query();
    }

    /// Sends the disk queries that the controller has queued.
    pub(in crate::node) fn send_disk_queries(&mut self) {
        for (node, query) in self.parts.controller_host.take_disk_queries() {
            if node == self.cx.config.id {
                self.handle_disk_query(node, query);
            } else if self.cx.can_send_without_delay() {
                self.cx.send_to(node, PeerMessage::DiskQuery(query));
            }
        }
    }

    /// Handles a disk query if it comes from the Raft leader, which runs the controller.
    pub(super) fn handle_disk_query(&mut self, from: NodeId, query: DiskQuery) {
        if self.cx.leader() == Some(from) {
            self.parts.space.handle_query(from, query);
            self.answer_disk_query();
        }
    }

    /// Responds to the controller's pending disk query, if there is one and it does not wait for a measurement.
    fn answer_disk_query(&mut self) {
        let Core { cx, parts, .. } = self;
        let Some(replicas) = &parts.replica_host.replicas else { return };
        let is_full = parts.replica_host.is_full_for_records();
        let Some((controller, report)) = parts.space.take_report(replicas, &parts.repair, is_full) else {
            return;
        };
        if controller == cx.config.id {
            parts.controller_host.handle_disk_report(cx, controller, report);
        } else if cx.can_send_without_delay() {
            cx.send_to(controller, PeerMessage::DiskReport(report));
        }
    }

    /// Appends a change of a replication factor. The reply follows when it is applied.
    pub(super) fn change_replication_factor(&mut self, id: RequestId, sender: &Sender, change: FactorChange) {
        let Core { cx, parts, .. } = self;
        if cx.leader() != Some(cx.config.id) {
            return cx.reject_request(id, cx.not_leader_rejection());
        }
        // The change is validated against the applied metadata, which is stale while the voters or the feature level change.
        let may_have_stale_metadata =
            !cx.has_applied_member_changes() || is_raising_initial_feature_level(cx);
        let is_at_proposal_limit = parts.proposals.in_flight_count() >= cx.config.limits.proposals_max;
        if may_have_stale_metadata || parts.leaving.rejects_commands() || is_at_proposal_limit {
            return cx.reject_request(id, Rejection::Busy);
        }
        // The grants of a topic are the same for all of its partitions.
        let any_partition = PartitionId { topic: change.topic, number: 0 };
        if let Err(PartitionRequestError::Denied(reason)) =
            check_record_access(cx, sender, TopicAccess::Manage, any_partition)
        {
            return cx.reject_request(id, Rejection::Denied(reason));
        }
        if let Err(refusal) = cx.metadata().check_factor_change(change) {
            let is_version_ahead =
                cx.metadata().topic(change.topic).is_some_and(|topic| topic.version < change.version);
            // The client may know entries that this leader has yet to apply. The reply then tells the client to retry.
            let is_ahead_of_metadata = is_version_ahead || cx.unapplied_entry_may_create_topic(change.topic);
            let reply = cx.metadata_refusal_reply(refusal, is_ahead_of_metadata);
            return cx.reply(id, reply);
        }
        // `encode_at` encodes the entry with its timestamp.
        let command = ControlEntry::SetFactor(change).encode_at(cx.cluster_time());
        cx.handle_raft(raft::Input::Propose(vec![raft::Proposal { id, command }]));
    }

    /// Handles an applied change of a replication factor. Clients cannot apply it incrementally, so they fetch the metadata again.
    pub(super) fn on_replication_factor_change(&mut self, change: FactorChange) {
        let Core { cx, parts, .. } = self;
        let partition_count = cx.metadata().topic(change.topic).map_or(0, |topic| topic.partitions.len());
        // Each partition of the topic counts towards the work budget of this step.
        cx.count_work(partition_count);
        parts.metadata_watchers.reset_history(cx);
        parts.controller_host.on_replication_factor_change(cx);
        cx.emit_event(Event::Metadata { at: cx.applied, deltas: vec![Delta::Topic(change.topic)] });
    }
}
