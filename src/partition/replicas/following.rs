//! Sends this node's fetches to the partition leaders, and retries those that get no response.

use super::Replicas;
use super::hosted::{Hosted, SentFetch};
use super::io::Delivery;
use super::message::OutOfRangeResponse;
use crate::base::id::{NodeId, PartitionId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::partition::records;
use crate::partition::replica::Replica;
use crate::partition::replica::io::{Answer, Fetch};

impl Replicas {
    /// Prepares a fetch for a partition, unless the leader already has the same one.
    pub(super) fn prepare_fetch(
        &mut self,
        now: Instant,
        id: PartitionId,
        fetches_by_leader: &mut SortedMap<NodeId, Vec<(PartitionId, Fetch)>>,
    ) {
        let Some((leader, fetch)) = self.next_fetch(id) else { return };
        let additional_bytes = 0;
        if self.is_disk_busy(additional_bytes) {
            // Records are fetched when the disk has completed a write, or has room again.
            self.postponed.insert(id);
            // With a full disk, the fetch only asks for the leader's log start offset, so it is sent anyway.
            if !self.is_disk_full {
                return;
            }
        }
        let hosted = Hosted::of(&mut self.hosted, id);
        if hosted
            .sent_fetch
            .is_some_and(|sent_fetch| sent_fetch.leader == leader && sent_fetch.fetch == fetch)
        {
            return;
        }
        hosted.sent_fetch = Some(SentFetch { leader, fetch, sent_at: now });
        self.upstreams.begin(now, leader, self.settings.wait_max);
        fetches_by_leader.entry(leader).or_default().push((id, fetch));
    }

    /// Returns the leader of a partition and the fetch for it. A follower with a full disk takes no records, but has to
    /// learn what retention has deleted: that may be what makes room.
    fn next_fetch(&self, id: PartitionId) -> Option<(NodeId, Fetch)> {
        let replica = self.replica(id)?;
        if self.is_disk_full { replica.log_start_query() } else { replica.fetch() }
    }

    /// Repeats the fetches that a leader has not answered for some time: the fetch or the answer may be lost.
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
            self.upstreams.begin(now, sent_fetch.leader, retry_interval);
            // A recent fetch may still be answered.
            if sent_fetch.sent_at + retry_interval / 2 <= now {
                hosted.sent_fetch = None;
                self.touched.insert(*id);
            }
        }
    }

    /// Handles a response that makes this follower begin at the start of the leader's log.
    pub(super) fn handle_out_of_range(&mut self, leader: NodeId, response: OutOfRangeResponse) {
        if self.next_fetch(response.partition) == Some((leader, response.fetch)) {
            self.handle_delivery(leader, response.delivery());
            self.adopt_tombstones(response.partition, response.start, response.deleted);
        }
    }

    /// Handles the answer of a leader for one partition.
    pub(super) fn handle_delivery(&mut self, leader: NodeId, delivery: Delivery) {
        let Delivery { partition: id, mut fetched, records: batches } = delivery;
        // The answer is valid also while its fetch is about to be repeated.
        let mut awaited_fetch = self.next_fetch(id);
        if !batches.is_empty() && !self.is_disk_full {
            // The leader may have predicted the fetch, with an outdated `knows`. Records that continue the log are valid all
            // the same, so `knows` is left out of the comparison.
            awaited_fetch = self.replica(id).and_then(Replica::awaited_fetch);
            if let Some((_, fetch)) = awaited_fetch {
                fetched.fetch.knows = fetch.knows;
            }
        }
        let is_awaited = awaited_fetch == Some((leader, fetched.fetch));
        let is_out_of_space = !batches.is_empty() && self.usage.is_at_limit();
        // Records that are damaged or have no room are not written. They are fetched again.
        if !is_awaited || is_out_of_space || !batches.iter().all(|batch| records::is_sound(&batch.records)) {
            return;
        }
        let hosted = Hosted::of(&mut self.hosted, id);
        if self.is_disk_full {
            // The query stays open, so it is repeated after the waiting time.
            if let Answer::OutOfRange { start } = fetched.answer {
                hosted.replica.handle_leader_log_start(start);
            }
            return self.apply_effects(id);
        }
        let is_refused = matches!(fetched.answer, Answer::Refused(_));
        let has_records = !batches.is_empty();
        let old_log_end = hosted.replica.log().end;
        let is_accepted = hosted.replica.fetched(&fetched, batches);
        // Records that do not continue the log are useless.
        let is_useless = is_refused || (has_records && hosted.replica.log().end == old_log_end);
        // After a useless response, the fetch is repeated only after the waiting time, or when the metadata changes.
        if is_accepted && !is_useless {
            hosted.sent_fetch = None;
        }
        self.apply_effects(id);
    }
}
