//! (Ours) Passes the metadata, the replicas and what their clients learn to the checkers.

use rivven_cluster::id::{LeaderEpoch, PartitionId};
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::partition::replicas::Replicas;

use crate::cluster::checkers::groups::Delivery;
use crate::cluster::checkers::records::{ClientResponse, ReplicaState, Restored};
use crate::cluster::checkers::{Checkers, newest_metadata};
use crate::kit::rule::Rule;

impl Checkers {
    /// Checks the metadata of `node`. Returns whether it has changed.
    pub fn check_metadata(&mut self, node: u64, metadata: &Metadata) -> bool {
        if self.one_cluster.is_foreign(node) {
            return false;
        }
        let verdict = self.survivor_metadata.on_drained(node, metadata);
        self.record_verdict(verdict);
        let has_changed = self.metadata.has_unchecked_change(node);
        let verdict = self.metadata.on_drained(node, metadata);
        self.record_verdict(verdict);
        self.count_check_if(Rule::Metadata, has_changed);
        if has_changed
            && !self.ignored_rules.contains(&Rule::Records)
            && let Some(latest_metadata) = newest_metadata(&self.replayed_log, &self.metadata)
        {
            self.record_verdict(self.records.check_electable_replicas(latest_metadata));
        }
        has_changed
    }

    /// Returns the epoch in which `node` leads a partition, if it does.
    pub(crate) fn leader_epoch(&self, node: u64, partition: PartitionId) -> Option<LeaderEpoch> {
        self.records.leader_epoch(node, partition)
    }

    /// Records what `node` reported to a producer or consumer. It is checked when the node has returned all its
    /// outputs.
    pub fn on_node_response(&mut self, node: u64, response: ClientResponse) {
        match response {
            ClientResponse::End { partition, end, request_epoch }
                if self.features.supports_latest_level(node) =>
            {
                self.record_verdict(self.records.check_end(node, partition, end, request_epoch));
            }
            // Earlier releases report an end before they know it.
            ClientResponse::End { .. } => {}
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

    /// Checks what a producer or consumer received over the network.
    pub fn on_client_response(&mut self, response: ClientResponse) {
        self.count_check(Rule::Records);
        self.records.on_client_response(response);
    }

    /// Checks a report of a member of the consumer group.
    pub fn on_delivery(&mut self, delivery: Delivery) {
        let verdict = self.groups.on_delivery(delivery, &self.records);
        self.record_check(Rule::Groups, verdict);
    }

    /// Records that a backup of the running cluster begins.
    pub fn on_backup_start(&mut self) {
        self.records.on_backup_start(self.commit_index());
    }

    /// Checks a node that was restored from that backup.
    pub fn check_backup(&mut self, restored: &Restored) {
        self.claim_backup(restored);
        self.record_check(
            Rule::Survivor,
            self.records.check_backup(restored, newest_metadata(&self.replayed_log, &self.metadata)),
        );
    }

    /// Checks the replicas of `node`, if it has any.
    pub fn check_replicas(&mut self, node: u64, replicas: Option<&Replicas>, metadata: &Metadata) {
        if !self.one_cluster.is_foreign(node)
            && let Some(replicas) = replicas
        {
            let verdict = self.records.on_drained(node, replicas, metadata);
            self.record_verdict(verdict);
            let latest_metadata = newest_metadata(&self.replayed_log, &self.metadata).unwrap_or(metadata);
            let verdict = self.records.check_reassignments(node, metadata, latest_metadata);
            self.record_verdict(verdict);
        }
    }

    /// Records the deletions of `node`, in a step after which its replicas are not checked.
    pub fn record_deletions(&mut self, node: u64, replicas: Option<&Replicas>) {
        if !self.one_cluster.is_foreign(node)
            && let Some(replicas) = replicas
        {
            self.records.track_log_starts(node, replicas);
        }
    }

    /// Checks the replicas of a node of an earlier release, which shows only these states.
    pub fn check_old_replicas(&mut self, node: u64, replicas: &[(PartitionId, ReplicaState)]) {
        if !self.one_cluster.is_foreign(node) {
            let verdict = self.records.check_old_release(node, replicas);
            self.record_verdict(verdict);
        }
    }
}
