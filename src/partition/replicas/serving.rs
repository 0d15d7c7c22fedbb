//! Responses to followers.
//!
//! A follower that is far behind gets further chunks without waiting for its next fetch. The leader predicts that fetch from the
//! end of the previous chunk. A follower that is caught up gets one response per fetch, so that it syncs and acknowledges each.
//! So does a follower of a release before feature level 5. Its response is gathered from several reads if they end early, because
//! a sync for each short read would keep it from catching up.

use super::Replicas;
use super::hosted::{Hosted, Parked, Reader, Turn};
use super::io::{Delivery, Message};
use super::reading::RecordSource;
use super::tail::length;
use super::traffic::{Deliveries, Restart, Traffic, WindowProbe};
use super::window::WindowProgress;
use crate::base::effort;
use crate::base::features::{PIPELINED_FETCHES, TOMBSTONES};
use crate::base::id::{NodeId, Offset, PartitionId};
use crate::base::primitives::to_u64;
use crate::base::time::Instant;
use crate::partition::log::BATCHES_PER_READ;
use crate::partition::replica::Replica;
use crate::partition::replica::io::{Answer, Batch, Fetch, FetchRefusal, Fetched};

/// Returns whether the process that has sent a fetch accepts several responses to it. `level` is that of the cluster.
fn accepts_pipelining(level: u16, replica: &Replica, node: NodeId, fetch: &Fetch) -> bool {
    level >= PIPELINED_FETCHES || replica.view().supports(node, fetch.session, PIPELINED_FETCHES)
}

fn without_records(partition: PartitionId, fetched: Fetched) -> Delivery {
    Delivery { partition, fetched, records: Vec::new() }
}

impl Replicas {
    /// Handles a follower's fetches. Those whose records may still arrive get no second answer, but one
    /// [probe](super::window) for all.
    pub(super) fn handle_fetches(&mut self, now: Instant, from: NodeId, fetches: Vec<(PartitionId, Fetch)>) {
        let mut needs_probe = false;
        for (id, fetch) in fetches {
            let progress = self.serve(now, from, id, fetch);
            if progress == WindowProgress::Stalled {
                needs_probe = true;
            }
        }
        if needs_probe {
            let session = self.session.expect("only a registered process has replicas");
            let probe = self.windows.next_probe(session);
            self.send(from, Traffic::Probe(probe));
        }
    }

    /// Handles the echo of a probe. A follower that still lacks records from before the probe is made to fetch them at
    /// once, by an answer that only repeats what it knows.
    pub(super) fn handle_echo(&mut self, from: NodeId, probe: WindowProbe) {
        // An earlier process of this node has used the same numbers.
        if self.session != Some(probe.session) {
            return;
        }
        let empty = |(partition, fetch): (PartitionId, Fetch)| {
            let (high_watermark, start) = fetch.knows;
            without_records(partition, Fetched { fetch, answer: Answer::Matches { high_watermark, start } })
        };
        let deliveries = self.windows.on_echo(from, probe).into_iter().map(empty).collect();
        self.send_deliveries(from, deliveries);
    }

    /// Handles a follower's fetch of one partition.
    fn serve(&mut self, now: Instant, from: NodeId, id: PartitionId, fetch: Fetch) -> WindowProgress {
        let Some(hosted) = self.hosted.get_mut(&id) else {
            let fetched = Fetched { fetch, answer: Answer::Refused(FetchRefusal::NotLeader) };
            self.send_deliveries(from, vec![without_records(id, fetched)]);
            return WindowProgress::Ended;
        };
        if hosted.replica.is_overtaken(from, &fetch) {
            return WindowProgress::Ended;
        }
        let fetched = hosted.replica.serve(now, from, fetch);
        let accepts_records = match fetched.answer {
            Answer::Matches { .. } => true,
            // The records may have been deleted since they were sent. A restart would overtake them, and waste them.
            Answer::OutOfRange { start } => fetch.at < start,
            Answer::Diverges { .. } | Answer::Refused(_) => false,
        };
        let mut progress = WindowProgress::Ended;
        if accepts_records {
            let is_strict = !accepts_pipelining(self.level, &hosted.replica, from, &fetch);
            progress = self.windows.on_fetch(now, from, id, fetch, is_strict);
        }
        match fetched.answer {
            // Records for this fetch are still in flight.
            _ if progress != WindowProgress::Ended => {}
            Answer::Matches { .. } => {
                let is_deferred = self.windows.defer(from, id, fetch);
                if is_deferred {
                    progress = WindowProgress::Stalled;
                } else {
                    hosted.park(from, fetch);
                }
            }
            // The fetch may be a delayed one from an earlier epoch or session, so the follower's state stays as it is.
            Answer::Refused(_) => self.send_deliveries(from, vec![without_records(id, fetched)]),
            Answer::Diverges { .. } | Answer::OutOfRange { .. } => {
                hosted.parked.remove(&from);
                self.windows.forget(from, id);
                // Deletions may move the start again within each round trip, so the records follow the restart at once.
                let restarted = Fetch { at: hosted.replica.log().start, ..fetch };
                let is_empty_and_behind = accepts_records && fetch.last_epoch.is_none();
                if is_empty_and_behind
                    && accepts_pipelining(self.level, &hosted.replica, from, &fetch)
                    && !self.windows.has_queued_copies(from, id, &restarted)
                {
                    hosted.parked.insert(from, Parked::new(restarted));
                }
                match self.restart_for(id, &fetched) {
                    Some(restart) => self.send(from, Traffic::Restart(restart)),
                    None => self.send_deliveries(from, vec![without_records(id, fetched)]),
                }
            }
        }
        self.apply_effects(id);
        progress
    }

    /// Returns the answer for a follower that has to begin at the start of this log, and needs its tombstones.
    fn restart_for(&self, partition: PartitionId, fetched: &Fetched) -> Option<Restart> {
        let Answer::OutOfRange { start } = fetched.answer else { return None };
        // A follower that only asks for the start keeps its own tombstones if that has not changed.
        let keeps_own = fetched.fetch.at == Fetch::BEYOND && fetched.fetch.log_start() == start;
        if self.level < TOMBSTONES || keeps_own {
            return None;
        }
        let deleted = self.hosted.get(&partition)?.producers.within(Offset::default()..start);
        effort::spend(to_u64(deleted.len()));
        Some(Restart { partition, fetch: fetched.fetch, start, deleted })
    }

    /// Sends the available records to waiting followers. Returns the number of bytes of records.
    pub(super) fn answer_followers(&mut self, id: PartitionId, deliveries: &mut Deliveries) -> usize {
        let mut sent = 0;
        let mut after = None;
        while let Some(node) = self.hosted.get(&id).and_then(|hosted| hosted.next_parked(after)) {
            sent += self.answer_follower(node, id, Turn::NotGranted, deliveries);
            after = Some(node);
        }
        sent
    }

    /// Sends a follower the next chunk, if there is one and the follower's window has room. Returns its bytes.
    pub(super) fn answer_follower(
        &mut self,
        node: NodeId,
        id: PartitionId,
        turn: Turn,
        deliveries: &mut Deliveries,
    ) -> usize {
        let Some(hosted) = self.hosted.get_mut(&id) else { return 0 };
        let Some(parked) = hosted.parked.get_mut(&node) else { return 0 };
        if turn == Turn::Granted {
            parked.is_queued = false;
        }
        let fetch = parked.fetch;
        let end = hosted.replica.log().end;
        let fetched = hosted.replica.serve_again(node, fetch);
        let Answer::Matches { high_watermark, start } = fetched.answer else {
            hosted.parked.remove(&node);
            match self.restart_for(id, &fetched) {
                Some(restart) => self.send(node, Traffic::Restart(restart)),
                None => deliveries.entry(node).or_default().push(without_records(id, fetched)),
            }
            return 0;
        };
        if fetch.at == end {
            // There are no new records. The follower learns of a higher high watermark when it repeats its fetch, or
            // with the next records. It is not sent lower values than it knows: they would only make it fetch again.
            let (committed, known_start) = fetch.knows;
            let needs_update = core::mem::take(&mut parked.needs_update);
            if needs_update && (high_watermark > committed || start > known_start) {
                deliveries.entry(node).or_default().push(without_records(id, fetched));
            }
            return 0;
        }
        if parked.reading.is_some() || parked.is_queued {
            return 0;
        }
        let chunk_bytes = self.settings.answer_bytes.min(self.windows.chunk_bytes(node));
        let from = parked.gathered.last().map_or(fetch.at, Batch::end);
        let remaining = chunk_bytes.saturating_sub(length(&parked.gathered));
        let is_first_read = from == fetch.at;
        if turn == Turn::NotGranted && is_first_read {
            let must_wait = self.windows.queue(node, id, hosted.estimate(from..end, chunk_bytes));
            if must_wait {
                hosted.parked.entry(node).and_modify(|parked| parked.is_queued = true);
                return 0;
            }
        }
        match hosted.find(id, from..end, remaining) {
            RecordSource::InMemory(records) => {
                let bytes = length(&records);
                let follower_deliveries = deliveries.entry(node).or_default();
                if let Some(delivery) = self.respond(node, id, fetched, records) {
                    follower_deliveries.push(delivery);
                }
                bytes
            }
            RecordSource::OnDisk(read) => {
                self.begin_read(Reader::Follower(node), read);
                0
            }
        }
    }

    /// Sends a follower the records that were read for it.
    pub(super) fn send_read(&mut self, node: NodeId, id: PartitionId, records: Vec<Batch>) {
        let hosted = Hosted::of(&mut self.hosted, id);
        let parked = hosted.parked.get(&node).expect("the follower waits");
        let fetched = hosted.replica.serve_again(node, parked.fetch);
        if matches!(fetched.answer, Answer::Matches { .. }) {
            let delivery = self.respond(node, id, fetched, records);
            self.send_deliveries(node, Vec::from_iter(delivery));
        }
    }

    /// Counts records as sent, and parks the follower's next fetch if they do not reach the end of the log.
    ///
    /// A follower that asks for an offset inside a batch gets no records, and no further read until it repeats its fetch.
    fn respond(
        &mut self,
        node: NodeId,
        id: PartitionId,
        fetched: Fetched,
        read: Vec<Batch>,
    ) -> Option<Delivery> {
        let hosted = self.hosted.get_mut(&id)?;
        let fetch = fetched.fetch;
        let mut records = hosted.parked.remove(&node)?.gathered;
        let chunk_bytes = self.windows.chunk_bytes(node).min(self.settings.answer_bytes);
        let fits = records.is_empty() || length(&records) + length(&read) <= chunk_bytes;
        if fits {
            records.extend(read);
        }
        let first_batch = records.first()?;
        if first_batch.first != fetch.at {
            return None;
        }
        let last = records.last()?;
        let has_more = last.end() < hosted.replica.log().end;
        let is_strict = !accepts_pipelining(self.level, &hosted.replica, node, &fetch);
        let is_short = length(&records) < chunk_bytes / 2 && records.len() < BATCHES_PER_READ / 2;
        let can_gather_more = has_more && is_short && fits;
        if is_strict && can_gather_more {
            hosted.parked.insert(node, Parked { gathered: records, ..Parked::new(fetch) });
            self.touched.insert(id);
            return None;
        }
        self.windows.record_sent(node, id, fetch, last.end(), length(&records));
        if has_more && !is_strict {
            let predicted_fetch = Fetch { at: last.end(), last_epoch: Some(last.epoch), ..fetch };
            hosted.parked.insert(node, Parked::new(predicted_fetch));
            self.touched.insert(id);
        }
        Some(Delivery { partition: id, fetched, records })
    }

    /// Sends answers to a node. Short ones share a message.
    pub(super) fn send_deliveries(&mut self, to: NodeId, deliveries: Vec<Delivery>) {
        // The follower can acknowledge nothing of a message before all of it has arrived.
        let bytes_max =
            self.settings.message_bytes.min(self.settings.answer_bytes).min(self.windows.chunk_bytes(to));
        let mut open = Vec::new();
        let mut bytes = 0;
        for delivery in deliveries {
            let delivery_bytes = length(&delivery.records);
            if bytes + delivery_bytes > bytes_max && !open.is_empty() {
                let message = Message::Fetched(core::mem::take(&mut open));
                self.send(to, Traffic::Replication(message));
                bytes = 0;
            }
            bytes += delivery_bytes;
            open.push(delivery);
        }
        if !open.is_empty() {
            self.send(to, Traffic::Replication(Message::Fetched(open)));
        }
    }
}
