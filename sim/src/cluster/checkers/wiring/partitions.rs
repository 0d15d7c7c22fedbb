//! (Ours) Passes the metadata, the replicas and what their clients learn to the checkers.
//!
//! A *foreign* node belongs to a second cluster, and is not checked.

use rivven_cluster::id::{LeaderEpoch, PartitionId};
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::partition::replicas::Replicas;

use crate::cluster::checkers::groups::GroupReport;
use crate::cluster::checkers::records::{ClientResponse, ReplicaState, Restored};
use crate::cluster::checkers::{Checkers, find_latest_metadata};
use crate::kit::rule::Rule;

impl Checkers {
    /// Checks the metadata of `node` after a step. Returns whether it has changed since the previous check.
    pub fn check_metadata(&mut self, node: u64, metadata: &Metadata) -> bool {
        if self.split_brain.is_foreign(node) {
            return false;
        }
        let verdict = self.survivor_metadata.on_outputs_drained(node, metadata);
        self.record_verdict(verdict);
        // Read this first, because the next call marks the change as checked.
        let has_changed = self.metadata_rules.has_unchecked_change(node);
        let verdict = self.metadata_rules.on_outputs_drained(node, metadata);
        self.record_verdict(verdict);
        self.count_check_if(Rule::Metadata, has_changed);
        if has_changed
            && !self.ignored_rules.contains(&Rule::Records)
            && let Some(latest_metadata) = find_latest_metadata(&self.replayed_log, &self.metadata_rules)
        {
            self.record_verdict(self.records.check_electable_replicas(latest_metadata));
        }
        has_changed
    }

    /// Returns the epoch in which `node` leads a partition, if it does.
    pub(crate) fn leader_epoch(&self, node: u64, partition: PartitionId) -> Option<LeaderEpoch> {
        self.records.leader_epoch(node, partition)
    }

    /// Records a response of `node` to a producer or consumer. Most responses are checked at the end of the step.
    pub fn on_node_response(&mut self, node: u64, response: ClientResponse) {
        match response {
            ClientResponse::End { partition, end: end_offset, request_epoch } => {
                // Earlier releases may report a stale end offset of a partition, so only nodes of this release are checked.
                if self.features.supports_latest_level(node) {
                    self.record_verdict(self.records.check_end_offset(
                        node,
                        partition,
                        end_offset,
                        request_epoch,
                    ));
                }
            }
            ClientResponse::Acknowledged { .. }
            | ClientResponse::Read { .. }
            | ClientResponse::Record { .. }
            | ClientResponse::Unwritten(_)
            | ClientResponse::Trimmed { .. }
            | ClientResponse::MayDelete { .. }
            | ClientResponse::Deleted { .. }
            | ClientResponse::Skipped { .. }
            | ClientResponse::Diverged(_)
            | ClientResponse::Reordered(_) => self.records.queue_response(node, response),
        }
    }

    /// Records a response that a producer or consumer has received over the network, from any node.
    pub fn on_client_response(&mut self, response: ClientResponse) {
        self.count_check(Rule::Records);
        self.records.on_client_response(response);
    }

    /// Checks what a member of the consumer group reports about the records that were delivered to it.
    pub fn on_group_report(&mut self, report: GroupReport) {
        let verdict = self.groups.on_report(report, &self.records);
        self.record_check(Rule::Groups, verdict);
    }

    /// Records that a backup of the running cluster begins.
    pub fn on_backup_start(&mut self) {
        self.records.on_backup_start(self.commit_index());
    }

    /// Checks a node that was restored from the backup that began at [`Self::on_backup_start`].
    pub fn check_backup(&mut self, restored_node: &Restored) {
        // The topics of the backup are compared with the model of the log later. The records are checked here.
        self.defer_backup_topics_check(restored_node);
        let latest_metadata = find_latest_metadata(&self.replayed_log, &self.metadata_rules);
        let verdict = self.records.check_backup(restored_node, latest_metadata);
        // The rule about the survivor of a forced recovery covers backups, too.
        self.record_check(Rule::Survivor, verdict);
    }

    /// Checks the replicas of `node`, if it has any.
    pub fn check_replicas(&mut self, node: u64, replicas: Option<&Replicas>, node_metadata: &Metadata) {
        if !self.split_brain.is_foreign(node)
            && let Some(replicas) = replicas
        {
            let verdict = self.records.on_outputs_drained(node, replicas, node_metadata);
            self.record_verdict(verdict);
            let latest_metadata =
                find_latest_metadata(&self.replayed_log, &self.metadata_rules).unwrap_or(node_metadata);
            let verdict = self.records.check_reassignments(node, node_metadata, latest_metadata);
            self.record_verdict(verdict);
        }
    }

    /// Tracks the log start offsets of the replicas of `node`. Call it after a step that skips [`Self::check_replicas`].
    pub fn track_log_starts(&mut self, node: u64, replicas: Option<&Replicas>) {
        if !self.split_brain.is_foreign(node)
            && let Some(replicas) = replicas
        {
            self.records.track_log_starts(node, replicas);
        }
    }

    /// Checks the replicas of a node of an earlier release, which exposes only a [`ReplicaState`] for each.
    pub fn check_old_release_replicas(&mut self, node: u64, replicas: &[(PartitionId, ReplicaState)]) {
        if !self.split_brain.is_foreign(node) {
            let verdict = self.records.check_old_release(node, replicas);
            self.record_verdict(verdict);
        }
    }
}
