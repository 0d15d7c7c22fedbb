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
    pub fn knows(&mut self, node: u64, metadata: &Metadata) -> bool {
        if self.clusters.is_elsewhere(node) {
            return false;
        }
        let verdict = self.survivor.settled(node, metadata);
        self.note(verdict);
        let (verdict, is_new) = self.metadata.settled(node, metadata);
        self.note(verdict);
        self.count_if(Rule::Metadata, is_new);
        if is_new
            && !self.ignored.contains(&Rule::Records)
            && let Some(newest) = newest_metadata(&self.copies, &self.metadata)
        {
            self.note(self.records.judge_candidates(newest));
        }
        is_new
    }

    /// Returns the epoch in which `node` leads a partition, if it does.
    pub(crate) fn leader_epoch(&self, node: u64, partition: PartitionId) -> Option<LeaderEpoch> {
        self.records.leader_epoch(node, partition)
    }

    /// Records what `node` reported to a producer or consumer. It is checked when the node has returned all its
    /// outputs.
    pub fn told(&mut self, node: u64, told: ClientResponse) {
        match told {
            ClientResponse::End { partition, end, asked_in } if self.features.is_current(node) => {
                self.note(self.records.judge_end(node, partition, end, asked_in));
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
            | ClientResponse::Reordered(_) => self.records.told(node, told),
        }
    }

    /// Checks what a producer or consumer received over the network.
    pub fn heard(&mut self, told: ClientResponse) {
        self.count(Rule::Records);
        self.records.heard(told);
    }

    /// Checks a report of a member of the consumer group.
    pub fn delivered(&mut self, delivery: Delivery) {
        let verdict = self.groups.delivered(delivery, &self.records);
        self.judge(Rule::Groups, verdict);
    }

    /// Records that a backup of the running cluster begins.
    pub fn backup_begins(&mut self) {
        self.records.backup_begins(self.commit_index());
    }

    /// Checks a node that was restored from that backup.
    pub fn backup_restored(&mut self, restored: &Restored) {
        self.claim_backup(restored);
        self.judge(
            Rule::Survivor,
            self.records.restored(restored, newest_metadata(&self.copies, &self.metadata)),
        );
    }

    /// Checks the replicas of `node`, if it has any.
    pub fn replicates(&mut self, node: u64, replicas: Option<&Replicas>, metadata: &Metadata) {
        if !self.clusters.is_elsewhere(node)
            && let Some(replicas) = replicas
        {
            let verdict = self.records.settled(node, replicas, metadata);
            self.note(verdict);
            let newest = newest_metadata(&self.copies, &self.metadata).unwrap_or(metadata);
            let verdict = self.records.judge_moves(node, metadata, newest);
            self.note(verdict);
        }
    }

    /// Records the deletions of `node`, in a step after which its replicas are not checked.
    pub fn deletes(&mut self, node: u64, replicas: Option<&Replicas>) {
        if !self.clusters.is_elsewhere(node)
            && let Some(replicas) = replicas
        {
            self.records.note_starts(node, replicas);
        }
    }

    /// Checks the replicas of a node of an earlier release, which shows only these states.
    pub fn shows_replicas(&mut self, node: u64, replicas: &[(PartitionId, ReplicaState)]) {
        if !self.clusters.is_elsewhere(node) {
            let verdict = self.records.shown(node, replicas);
            self.note(verdict);
        }
    }
}
