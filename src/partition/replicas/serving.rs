//! Responses to followers.
//!
//! A *chunk* is one response with records. A [`Delivery`] is the response for one partition, with or without records. It
//! consists of the records and a [`Fetched`], which repeats the [`Fetch`] and has the leader's [`Answer`]. A fetch is *parked* while
//! it waits for records. `fetch.at` is the fetch offset, and a *session* is the node epoch of a process. A follower's *window* limits
//! the bytes in flight to it.
//!
//! A follower that is far behind gets further chunks without waiting for its next fetch (*pipelining*). The leader predicts that
//! fetch from the end of the previous chunk. A follower that is caught up gets one response per fetch, so that it syncs and
//! acknowledges each.
//!
//! A follower whose release is below feature level 5 lacks pipelining, and always gets one response per fetch. If a disk read for
//! it returns few records, the leader *gathers* several reads into one chunk, because a sync for each short read would keep the
//! follower from catching up.

use super::Replicas;
use super::hosted::{HostedReplica, ParkedFetch, Reader, Turn};
use super::io::{Delivery, Message};
use super::message::{DeliveriesByFollower, OutOfRangeResponse, ReplicaMessage, WindowProbe};
use super::reading::RecordSource;
use super::tail::charged_bytes;
use super::window::TransferProgress;
use crate::base::effort;
use crate::base::features::{PIPELINED_FETCHES, PRODUCER_TOMBSTONES};
use crate::base::id::{NodeId, Offset, PartitionId};
use crate::base::primitives::to_u64;
use crate::base::time::Instant;
use crate::partition::log::BATCHES_PER_READ_MAX;
use crate::partition::replica::Replica;
use crate::partition::replica::io::{Answer, Batch, Fetch, FetchRefusal, Fetched};

/// Returns whether the process that has sent a fetch accepts several responses to it. `feature_level` is that of the cluster.
fn accepts_pipelining(feature_level: u16, replica: &Replica, follower: NodeId, fetch: &Fetch) -> bool {
    feature_level >= PIPELINED_FETCHES || replica.view().supports(follower, fetch.session, PIPELINED_FETCHES)
}

fn empty_delivery(partition: PartitionId, response: Fetched) -> Delivery {
    Delivery { partition, fetched: response, records: Vec::new() }
}

impl Replicas {
    /// Handles a follower's fetches. A fetch whose records may still arrive gets no second response. If any such transfer has
    /// stalled, the follower gets one [probe](super::window).
    pub(super) fn handle_fetches(
        &mut self,
        now: Instant,
        follower: NodeId,
        fetches: Vec<(PartitionId, Fetch)>,
    ) {
        let mut needs_probe = false;
        for (partition, fetch) in fetches {
            let progress = self.handle_fetch(now, follower, partition, fetch);
            if progress == TransferProgress::Stalled {
                needs_probe = true;
            }
        }
        if needs_probe {
            let session = self.session.expect("only a registered process has replicas");
            let probe = self.windows.new_probe(session);
            self.send(follower, ReplicaMessage::Probe(probe));
        }
    }

    /// Handles the echo of a probe.
    ///
    /// Each fetch whose records may be lost gets an empty response with the high watermark and log start that the follower
    /// already knows. That makes the follower repeat the fetch at once.
    pub(super) fn handle_echo(&mut self, follower: NodeId, probe: WindowProbe) {
        // Ignore echoes for an earlier process of this node, which has used the same probe numbers.
        if self.session != Some(probe.session) {
            return;
        }
        let repeat_known_offsets = |(partition, fetch): (PartitionId, Fetch)| {
            let (high_watermark, start) = fetch.knows;
            empty_delivery(partition, Fetched { fetch, answer: Answer::Matches { high_watermark, start } })
        };
        let deliveries =
            self.windows.on_echo(follower, probe).into_iter().map(repeat_known_offsets).collect();
        self.send_deliveries(follower, deliveries);
    }

    /// Handles a follower's fetch of one partition. Returns the progress of any records that were already sent for it.
    fn handle_fetch(
        &mut self,
        now: Instant,
        follower: NodeId,
        partition: PartitionId,
        fetch: Fetch,
    ) -> TransferProgress {
        let Some(hosted) = self.hosted.get_mut(&partition) else {
            let response = Fetched { fetch, answer: Answer::Refused(FetchRefusal::NotLeader) };
            self.send_deliveries(follower, vec![empty_delivery(partition, response)]);
            return TransferProgress::NothingInFlight;
        };
        if hosted.replica.is_superseded(follower, &fetch) {
            return TransferProgress::NothingInFlight;
        }
        let response = hosted.replica.serve(now, follower, fetch);
        let can_use_records_in_flight = match response.answer {
            Answer::Matches { .. } => true,
            // The leader may have deleted records that are still in flight. The follower can append them all the same, but
            // not after an `OutOfRange` response has made it restart its log.
            Answer::OutOfRange { start } => fetch.at < start,
            Answer::Diverges { .. } | Answer::Refused(_) => false,
        };
        if can_use_records_in_flight {
            let lacks_pipelining = !accepts_pipelining(self.feature_level, &hosted.replica, follower, &fetch);
            let progress = self.windows.on_fetch(now, follower, partition, fetch, lacks_pipelining);
            if progress != TransferProgress::NothingInFlight {
                // Records for this fetch are still in flight, so it gets no second response.
                self.apply_effects(partition);
                return progress;
            }
        }
        let mut is_deferred = false;
        match response.answer {
            Answer::Matches { .. } => {
                is_deferred = self.windows.defer_if_too_many_stale_transfers(follower, partition, fetch);
                if !is_deferred {
                    hosted.park(follower, fetch);
                }
            }
            // The fetch may be a delayed one from an earlier epoch or session, so the follower's state stays as it is.
            Answer::Refused(_) => self.send_deliveries(follower, vec![empty_delivery(partition, response)]),
            Answer::Diverges { .. } | Answer::OutOfRange { .. } => {
                hosted.parked.remove(&follower);
                self.windows.abandon_in_flight(follower, partition);
                // Deletions may move the start of the log again within each round trip. So the leader predicts the fetch
                // that the follower sends after it has restarted its log, and serves that fetch at once.
                let fetch_after_restart = Fetch { at: hosted.replica.log().start, ..fetch };
                let is_behind_log_start =
                    matches!(response.answer, Answer::OutOfRange { start } if fetch.at < start);
                let has_empty_log = fetch.last_epoch.is_none();
                if is_behind_log_start
                    && has_empty_log
                    && accepts_pipelining(self.feature_level, &hosted.replica, follower, &fetch)
                    && !self.windows.has_too_many_stale_transfers(follower, partition, &fetch_after_restart)
                {
                    hosted.parked.insert(follower, ParkedFetch::new(fetch_after_restart));
                }
                match self.response_with_tombstones(partition, &response) {
                    Some(with_tombstones) => {
                        self.send(follower, ReplicaMessage::OutOfRangeResponse(with_tombstones))
                    }
                    None => self.send_deliveries(follower, vec![empty_delivery(partition, response)]),
                }
            }
        }
        self.apply_effects(partition);
        // A deferred fetch waits for an echo, so it needs a probe just like a stalled transfer.
        if is_deferred { TransferProgress::Stalled } else { TransferProgress::NothingInFlight }
    }

    /// Adds this log's tombstones to an `OutOfRange` response. Returns `None` for other responses, and if the follower needs
    /// no tombstones. A *tombstone* is the producer ID and sequence number of a deleted batch, for deduplication.
    fn response_with_tombstones(
        &self,
        partition: PartitionId,
        response: &Fetched,
    ) -> Option<OutOfRangeResponse> {
        let Answer::OutOfRange { start } = response.answer else { return None };
        // A follower that only queries the log start keeps its own tombstones if its log already starts there.
        let is_log_start_query = response.fetch.at == Fetch::LOG_START_QUERY_OFFSET;
        let keeps_own_tombstones = is_log_start_query && response.fetch.log_start() == start;
        if self.feature_level < PRODUCER_TOMBSTONES || keeps_own_tombstones {
            return None;
        }
        let hosted = self.hosted.get(&partition)?;
        let tombstones = hosted.producers.batches_within(Offset::new(0)..start);
        effort::spend(to_u64(tombstones.len()));
        Some(OutOfRangeResponse { partition, fetch: response.fetch, start, deleted: tombstones })
    }

    /// Sends the available records to the followers with a parked fetch. Returns the bytes of records sent.
    pub(super) fn answer_followers(
        &mut self,
        partition: PartitionId,
        deliveries: &mut DeliveriesByFollower,
    ) -> usize {
        let mut sent_bytes = 0;
        let mut previous_follower = None;
        while let Some(hosted) = self.hosted.get(&partition)
            && let Some(follower) = hosted.next_parked_follower(previous_follower)
        {
            sent_bytes += self.answer_follower(follower, partition, Turn::NotGranted, deliveries);
            previous_follower = Some(follower);
        }
        sent_bytes
    }

    /// Sends a follower the next chunk, or queues a disk read for it, if there are new records and the follower's window has room.
    ///
    /// Returns the bytes of records sent, which is 0 in all other cases. `turn` is `Granted` if the partition was just taken from
    /// the window's queue.
    pub(super) fn answer_follower(
        &mut self,
        follower: NodeId,
        partition: PartitionId,
        turn: Turn,
        deliveries: &mut DeliveriesByFollower,
    ) -> usize {
        let Some(hosted) = self.hosted.get_mut(&partition) else { return 0 };
        let Some(parked) = hosted.parked.get_mut(&follower) else { return 0 };
        if turn == Turn::Granted {
            parked.is_queued = false;
        }
        let fetch = parked.fetch;
        let log_end = hosted.replica.log().end;
        let response = hosted.replica.serve_again(follower, fetch);
        let Answer::Matches { high_watermark, start } = response.answer else {
            hosted.parked.remove(&follower);
            match self.response_with_tombstones(partition, &response) {
                Some(with_tombstones) => {
                    self.send(follower, ReplicaMessage::OutOfRangeResponse(with_tombstones))
                }
                None => deliveries.entry(follower).or_default().push(empty_delivery(partition, response)),
            }
            return 0;
        };
        if fetch.at == log_end {
            // There are no new records. An empty response is sent only if it is due and has a higher high watermark or log
            // start than the follower knows. Any other would only make the follower fetch again.
            let (known_high_watermark, known_start) = fetch.knows;
            let needs_update = core::mem::take(&mut parked.needs_update);
            if needs_update && (high_watermark > known_high_watermark || start > known_start) {
                deliveries.entry(follower).or_default().push(empty_delivery(partition, response));
            }
            return 0;
        }
        if parked.pending_read.is_some() || parked.is_queued {
            return 0;
        }
        let chunk_bytes_max = self.settings.answer_bytes.min(self.windows.chunk_bytes(follower));
        // The read continues after the batches that were gathered so far.
        let read_offset = parked.gathered_batches.last().map_or(fetch.at, Batch::end);
        let remaining_bytes = chunk_bytes_max.saturating_sub(charged_bytes(&parked.gathered_batches));
        let is_first_read = read_offset == fetch.at;
        if turn == Turn::NotGranted && is_first_read {
            let estimated_bytes = hosted.estimate_bytes(read_offset..log_end, chunk_bytes_max);
            let is_queued = self.windows.queue_if_blocked(follower, partition, estimated_bytes);
            if is_queued {
                hosted.parked.entry(follower).and_modify(|parked| parked.is_queued = true);
                return 0;
            }
        }
        match hosted.locate_records(partition, read_offset..log_end, remaining_bytes) {
            RecordSource::InMemory(batches) => {
                let sent_bytes = charged_bytes(&batches);
                if let Some(delivery) = self.build_delivery(follower, partition, response, batches) {
                    deliveries.entry(follower).or_default().push(delivery);
                }
                sent_bytes
            }
            RecordSource::OnDisk(read) => {
                self.queue_read(Reader::Follower(follower), read);
                0
            }
        }
    }

    /// Sends a follower the records that were read for it.
    pub(super) fn on_follower_read(&mut self, follower: NodeId, partition: PartitionId, batches: Vec<Batch>) {
        let hosted = HostedReplica::expect_in(&mut self.hosted, partition);
        let parked = hosted.parked.get(&follower).expect("the follower waits");
        let response = hosted.replica.serve_again(follower, parked.fetch);
        if matches!(response.answer, Answer::Matches { .. })
            && let Some(delivery) = self.build_delivery(follower, partition, response, batches)
        {
            self.send_deliveries(follower, vec![delivery]);
        }
    }

    /// Unparks a fetch, builds its chunk, and counts the chunk as sent. If more records follow and the follower accepts
    /// pipelining, parks the predicted next fetch.
    ///
    /// Returns `None` if there is no parked fetch or no batch, if more reads are gathered first, or if the fetch offset is inside
    /// a batch. In the last case, the follower gets no further read until it repeats its fetch.
    fn build_delivery(
        &mut self,
        follower: NodeId,
        partition: PartitionId,
        response: Fetched,
        new_batches: Vec<Batch>,
    ) -> Option<Delivery> {
        let hosted = self.hosted.get_mut(&partition)?;
        let fetch = response.fetch;
        let mut batches = hosted.parked.remove(&follower)?.gathered_batches;
        let chunk_bytes_max = self.windows.chunk_bytes(follower).min(self.settings.answer_bytes);
        let fits_in_chunk =
            batches.is_empty() || charged_bytes(&batches) + charged_bytes(&new_batches) <= chunk_bytes_max;
        if fits_in_chunk {
            batches.extend(new_batches);
        }
        let base_offset = batches.first()?.first;
        if base_offset != fetch.at {
            return None;
        }
        let last_batch = batches.last()?;
        let has_more = last_batch.end() < hosted.replica.log().end;
        let lacks_pipelining = !accepts_pipelining(self.feature_level, &hosted.replica, follower, &fetch);
        // Less than half of what a full response would carry, both in bytes and in batches.
        let is_short =
            charged_bytes(&batches) < chunk_bytes_max / 2 && batches.len() < BATCHES_PER_READ_MAX / 2;
        let can_gather_more = has_more && is_short && fits_in_chunk;
        if lacks_pipelining && can_gather_more {
            hosted
                .parked
                .insert(follower, ParkedFetch { gathered_batches: batches, ..ParkedFetch::new(fetch) });
            // A touched partition is processed again, which starts the next read.
            self.touched.insert(partition);
            return None;
        }
        self.windows.on_chunk_sent(follower, partition, fetch, last_batch.end(), charged_bytes(&batches));
        if has_more && !lacks_pipelining {
            let predicted_fetch = Fetch { at: last_batch.end(), last_epoch: Some(last_batch.epoch), ..fetch };
            hosted.parked.insert(follower, ParkedFetch::new(predicted_fetch));
            self.touched.insert(partition);
        }
        Some(Delivery { partition, fetched: response, records: batches })
    }

    /// Sends fetch responses to a follower. Small ones share a message.
    pub(super) fn send_deliveries(&mut self, follower: NodeId, deliveries: Vec<Delivery>) {
        // A message is no larger than a chunk, because the follower acknowledges nothing until the whole message has arrived.
        let chunk_bytes_max = self.settings.answer_bytes.min(self.windows.chunk_bytes(follower));
        let message_bytes_max = self.settings.message_bytes.min(chunk_bytes_max);
        let mut message_deliveries = Vec::new();
        let mut message_bytes = 0;
        for delivery in deliveries {
            let delivery_bytes = charged_bytes(&delivery.records);
            if message_bytes + delivery_bytes > message_bytes_max && !message_deliveries.is_empty() {
                let message = Message::Fetched(core::mem::take(&mut message_deliveries));
                self.send(follower, ReplicaMessage::Replication(message));
                message_bytes = 0;
            }
            message_bytes += delivery_bytes;
            message_deliveries.push(delivery);
        }
        if !message_deliveries.is_empty() {
            self.send(follower, ReplicaMessage::Replication(Message::Fetched(message_deliveries)));
        }
    }
}
