//! What must hold after every step (the invariants of Kafka's replication, KIP-101, KIP-966).

use rivven_cluster::id::NodeId;

use super::host::{Host, Log, host_index_of};
use super::marks::Mark;
use super::world::World;

impl World {
    /// Remembers the records before a leader's new high watermark, and checks that no committed record changes.
    pub(super) fn handle_committed(&mut self, host_index: usize, high_watermark: u64) {
        let host = &self.hosts[host_index];
        let log = &host.log;
        assert!(high_watermark <= log.end_offset(), "what is committed is in the log");
        check_isr_has_fetched(host);
        // A deposed leader from before an unclean election may still commit records, which that election has lost.
        if let Some(leader_epoch) = host.leader_epoch()
            && leader_epoch < self.last_unclean_epoch
        {
            return;
        }
        for offset in log.start_offset..high_watermark {
            let Some(record) = log.record_at(offset) else { continue };
            if !self.committed_records.contains_key(&offset) {
                self.committed_records.insert(offset, record);
                self.marks.add(Mark::Committed, 1);
            }
            assert_eq!(
                self.committed_records[&offset], record,
                "offset {offset} was committed with another record"
            );
        }
    }

    /// Checks all rules that must hold after each step.
    pub(super) fn check_invariants(&mut self) {
        self.check_one_leader_per_epoch();
        self.check_electable_replicas();
        self.check_latest_offset();
        for host in &self.hosts {
            let Some(replica) = &host.replica else { continue };
            replica.assert_invariants();
            // The replica must know the offsets at which the log on its host begins and ends.
            let extent = replica.log();
            assert_eq!(
                (extent.start.value(), extent.end.value()),
                (host.log.start_offset, host.log.end_offset())
            );
            self.check_high_watermark(host, replica.high_watermark().value());
        }
    }

    /// Checks that the records before a replica's high watermark are committed, unless they predate an unclean election.
    fn check_high_watermark(&self, host: &Host, high_watermark: u64) {
        for offset in host.log.start_offset..high_watermark {
            let stored_record = host.log.record_at(offset);
            let committed_record = self.committed_records.get(&offset).copied();
            if stored_record.is_some_and(|record| record.epoch < self.last_unclean_epoch) {
                continue;
            }
            assert_eq!(
                stored_record, committed_record,
                "node {} says that offset {offset} is committed",
                host.node
            );
        }
    }

    /// Checks that the latest offset that the current leader reports to consumers covers all committed records (KIP-207).
    fn check_latest_offset(&self) {
        let Some(leader) = self.partition_metadata().leader else { return };
        let Some(replica) = &self.hosts[host_index_of(leader)].replica else { return };
        let leads_in_current_epoch = replica.leads() == Some(self.partition_metadata().leader_epoch);
        // A new leader reports no offset until it has committed the records of earlier epochs.
        if leads_in_current_epoch
            && let Ok(latest_offset) = replica.latest()
            && let Some(last_committed_offset) = self.committed_records.keys().last()
        {
            assert!(
                *last_committed_offset < latest_offset.value(),
                "the log ends at {latest_offset}, although offset {last_committed_offset} is committed"
            );
        }
    }

    fn check_one_leader_per_epoch(&mut self) {
        for host in &self.hosts {
            let Some(epoch) = host.leader_epoch() else { continue };
            let first_leader = *self.leaders_by_epoch.entry(epoch).or_insert(host.node);
            assert_eq!(first_leader, host.node, "two nodes lead in epoch {epoch}");
        }
    }

    /// Checks that each replica in the ISR or the ELR (KIP-966) has all committed records on its disk.
    ///
    /// A *token* identifies a disk. A node that has restarted with another disk is exempt until it has registered that disk.
    fn check_electable_replicas(&self) {
        let partition = self.partition_metadata();
        for node in partition.in_sync.iter().chain(&partition.eligible) {
            let host = &self.hosts[host_index_of(*node)];
            let registered_disk_token =
                self.metadata.node(*node).map(|node_metadata| node_metadata.token.value());
            if registered_disk_token == Some(host.disk_token) {
                self.check_has_committed_records(*node);
            }
        }
    }

    /// Checks that each committed record is on a node's disk, unless retention has deleted it.
    fn check_has_committed_records(&self, node: NodeId) {
        let synced_log = &self.hosts[host_index_of(node)].synced_log;
        for (offset, record) in self.committed_records.range(..synced_log.start_offset) {
            assert!(
                self.deleted_records.contains(record),
                "node {node} lacks offset {offset}, which was not deleted"
            );
        }
        for (offset, record) in self.committed_records.range(synced_log.start_offset..) {
            let stored_record = synced_log.record_at(*offset);
            assert!(
                stored_record == Some(*record),
                "node {node} may be elected, and lacks the committed record at {offset}: {:?}",
                self.partition_metadata()
            );
        }
    }

    /// Checks the log matching property: if two logs have a record of the same epoch at the same offset, they are
    /// equal up to there.
    pub(super) fn check_logs_match(&self) {
        for (host_index, host) in self.hosts.iter().enumerate() {
            for other_host in &self.hosts[host_index + 1..] {
                check_common_prefix(&host.log, &other_host.log);
            }
        }
    }
}

/// Checks that a leader whose high watermark advances has answered a fetch of each follower in the ISR, in its current epoch.
fn check_isr_has_fetched(host: &Host) {
    let Some(replica) = &host.replica else { return };
    let Some(leader_epoch) = replica.leads() else { return };
    let followers = replica.view().partition.in_sync.iter().filter(|node| **node != host.node);
    for follower in followers {
        let fetch_epoch = host.answered_fetch_epochs.get(follower);
        assert_eq!(fetch_epoch, Some(&leader_epoch), "node {follower} counts without a fetch");
    }
}

/// Checks that two logs are equal up to the last offset at which their records have the same epoch.
fn check_common_prefix(a: &Log, b: &Log) {
    let overlap_start = a.start_offset.max(b.start_offset);
    let overlap_end = a.end_offset().min(b.end_offset());
    let has_same_epoch = |offset: &u64| {
        a.record_at(*offset).map(|record| record.epoch) == b.record_at(*offset).map(|record| record.epoch)
    };
    let Some(last_same_epoch_offset) = (overlap_start..overlap_end).rev().find(has_same_epoch) else {
        return;
    };
    for offset in overlap_start..=last_same_epoch_offset {
        assert_eq!(
            a.record_at(offset),
            b.record_at(offset),
            "the logs differ before {last_same_epoch_offset}"
        );
    }
}
