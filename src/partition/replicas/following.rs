//! Sends this node's fetches to the partition leaders, and retries those that get no response.

use super::Replicas;
use super::hosted::{HostedReplica, SentFetch};
use super::io::Delivery;
use super::message::OutOfRangeResponse;
use crate::base::id::{NodeId, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::partition::records;
use crate::partition::replica::Replica;
use crate::partition::replica::io::{Answer, Fetch};

impl Replicas {
    /// Adds the next fetch of a partition to `fetches_by_leader`, unless the same fetch is outstanding or the disk is busy.
    pub(super) fn prepare_fetch(
        &mut self,
        now: Instant,
        id: PartitionId,
        fetches_by_leader: &mut SortedMap<NodeId, Vec<(PartitionId, Fetch)>>,
    ) {
        let Some((leader, fetch)) = self.next_fetch(id) else { return };
        if self.is_disk_busy_for_fetch() {
            // The partition is processed again when the disk has completed a write, or has free space.
            self.postponed.insert(id);
            // A full disk also counts as busy. The fetch then only asks for the leader's log start, so it is sent anyway.
            if !self.is_disk_full {
                return;
            }
        }
        let hosted = HostedReplica::expect_in(&mut self.hosted, id);
        if let Some(sent_fetch) = hosted.sent_fetch
            && sent_fetch.leader == leader
            && sent_fetch.fetch == fetch
        {
            return;
        }
        hosted.sent_fetch = Some(SentFetch { leader, fetch, sent_at: now });
        let retry_interval = self.settings.wait_max;
        self.upstreams.schedule_retry_check(now, leader, retry_interval);
        fetches_by_leader.entry(leader).or_default().push((id, fetch));
    }

    /// Returns the leader of a partition and the next fetch to send to it.
    ///
    /// A follower with a full disk fetches no records. It still asks for the leader's log start, because deleting the records
    /// before that offset may free space.
    fn next_fetch(&self, id: PartitionId) -> Option<(NodeId, Fetch)> {
        let replica = self.replica(id)?;
        if self.is_disk_full { replica.log_start_query() } else { replica.fetch() }
    }

    /// Retries the outstanding fetches to each leader whose retry timer is due, because a fetch or its response may be lost.
    pub(super) fn retry_fetches(&mut self, now: Instant) {
        let retry_interval = self.settings.wait_max;
        let due_leaders = self.upstreams.take_due(now);
        if due_leaders.is_empty() {
            return;
        }
        for (id, hosted) in &mut self.hosted {
            let Some(sent_fetch) = hosted.sent_fetch else { continue };
            if !due_leaders.contains(&sent_fetch.leader) {
                continue;
            }
            self.upstreams.schedule_retry_check(now, sent_fetch.leader, retry_interval);
            // The timer is per leader, so this fetch may be too recent to count as lost.
            let is_presumed_lost = sent_fetch.sent_at + retry_interval / 2 <= now;
            if is_presumed_lost {
                // The partitions in `touched` are processed again, and `prepare_fetch` then sends a new fetch.
                hosted.sent_fetch = None;
                self.touched.insert(*id);
            }
        }
    }

    /// Handles an `OutOfRange` response that carries the leader's [tombstones](super::tombstones), unless it is stale.
    ///
    /// Tombstones are the producer IDs and sequence numbers of deleted batches.
    pub(super) fn handle_out_of_range(&mut self, leader: NodeId, response: OutOfRangeResponse) {
        if self.next_fetch(response.partition) == Some((leader, response.fetch)) {
            self.handle_fetch_response(leader, response.to_delivery());
            let OutOfRangeResponse { partition, start: leader_log_start, deleted: tombstones, .. } = response;
            self.adopt_tombstones(partition, leader_log_start, tombstones);
        }
    }

    /// Handles a leader's fetch response for one partition.
    pub(super) fn handle_fetch_response(&mut self, leader: NodeId, delivery: Delivery) {
        let Delivery { partition: id, fetched: mut response, records: batches } = delivery;
        let has_records = !batches.is_empty();
        // The response is matched against the replica's state, because `sent_fetch` is cleared while a retry is due.
        let mut awaited_fetch = self.next_fetch(id);
        if has_records && !self.is_disk_full {
            // The leader pipelines records by predicting the next fetch, so they may arrive before this replica's log is durable.
            // `Replica::awaited_fetch` returns the next fetch even then.
            awaited_fetch = self.replica(id).and_then(Replica::awaited_fetch);
            if let Some((_leader, fetch)) = awaited_fetch {
                // `knows` is the follower's high watermark and log start. The records are valid even if these were mispredicted.
                response.fetch.knows = fetch.knows;
            }
        }
        if awaited_fetch != Some((leader, response.fetch)) {
            return;
        }
        // Records that do not fit on the disk or are damaged are dropped, and fetched again later.
        let is_out_of_space = has_records && self.usage.is_at_byte_limit();
        if is_out_of_space || batches.iter().any(|batch| !records::is_sound(&batch.records)) {
            return;
        }
        let hosted = HostedReplica::expect_in(&mut self.hosted, id);
        if self.is_disk_full {
            // This answers a log start query. `sent_fetch` stays set, so the query is repeated only after the retry interval.
            if let Answer::OutOfRange { start } = response.answer {
                hosted.replica.handle_leader_log_start(start);
            }
            self.apply_effects(id);
            return;
        }
        let has_leader_refused = matches!(response.answer, Answer::Refused(_));
        let old_log_end = hosted.replica.log().end;
        let is_response_handled = hosted.replica.fetched(&response, batches);
        let has_discarded_records = has_records && hosted.replica.log().end == old_log_end;
        // After progress, the next fetch is sent at once. Otherwise it waits for the retry interval or a metadata change.
        if is_response_handled && !has_leader_refused && !has_discarded_records {
            hosted.sent_fetch = None;
        }
        self.apply_effects(id);
    }
}
