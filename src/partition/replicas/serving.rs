//! Responses to followers and consumers, with records from memory or from disk.

use std::collections::BTreeMap;

use super::Replicas;
use super::hosted::{Consumer, Hosted, Parked, Reader, Reading, WAIT_MAX};
use super::io::{Answer as Told, Consume, Delivery, Message, Output, PartitionRequestError, offset_error};
use super::tail::BATCH_BYTES;
use super::window::PROBE;
use crate::id::{NodeId, Offset, PartitionId, ReadId, RequestId};
use crate::knobs::Knob;
use crate::partition::log::Read;
use crate::partition::records::RecordsError;
use crate::partition::replica::Replica;
use crate::partition::replica::io::{Answer, Batch, Fetch, FetchRefusal, Fetched, OffsetError};
use crate::time::Instant;

/// Maximum number of disk reads in progress. Their results stay in memory until they are sent.
const READS_MAX: usize = 32;

/// Maximum number of full messages of records in flight to a follower.
const MESSAGES_IN_FLIGHT: usize = 2;

/// Number of batches in an answer whose cost is small beside that of the answer itself.
const FEW_BATCHES: usize = 16;

/// Returns the number of bytes that an answer counts for in a message, a window and a step. Many small batches count more than
/// their records.
fn length(records: &[Batch]) -> usize {
    let bytes: usize = records.iter().map(|batch| batch.records.len()).sum();
    bytes.max(records.len().saturating_sub(FEW_BATCHES) * BATCH_BYTES)
}

/// Source of records.
enum Found {
    InMemory(Vec<Batch>),
    OnDisk(Read),
}

impl Hosted {
    /// Finds the records from `from` up to `until`, in memory or on the disk.
    fn find(&self, partition: PartitionId, from: Offset, until: Offset, bytes: usize) -> Found {
        match self.tail.read(from, until, bytes) {
            Some(batches) => Found::InMemory(batches),
            None => {
                // Only the part that is not in memory is read.
                let until = until.min(self.tail.first().unwrap_or(until));
                Found::OnDisk(Read { partition, from, until, bytes })
            }
        }
    }
}

impl Replicas {
    /// Handles a follower's fetches. Those whose records may still arrive get no second answer, but one
    /// [probe](super::window) for all.
    pub(super) fn handle_fetches(&mut self, now: Instant, from: NodeId, fetches: Vec<(PartitionId, Fetch)>) {
        let mut needs_probe = false;
        for (id, fetch) in fetches {
            if self.windows.may_arrive(from, id, fetch) {
                needs_probe = true;
            } else {
                self.serve(now, from, id, fetch);
            }
        }
        if needs_probe && let Some(session) = self.session {
            let message = Message::Fetch(vec![(PROBE, self.windows.next_probe(session))]);
            self.outputs.push_back(Output::Send { to: from, message });
        }
    }

    /// Handles the echo of a probe. A follower that still lacks records from before the probe is made to fetch them at
    /// once, by an answer that only repeats what it knows.
    pub(super) fn handle_echo(&mut self, from: NodeId, probe: Fetch) {
        // An earlier process of this node has used the same numbers.
        if self.session != Some(probe.session) {
            return;
        }
        let empty = |(partition, fetch): (PartitionId, Fetch)| {
            let (high_watermark, start) = fetch.knows;
            let fetched = Fetched { fetch, answer: Answer::Matches { high_watermark, start } };
            Delivery { partition, fetched, records: Vec::new() }
        };
        let deliveries = self.windows.note_echo(from, probe).into_iter().map(empty).collect();
        self.send_deliveries(from, deliveries);
    }

    /// Handles a follower's fetch of one partition.
    fn serve(&mut self, now: Instant, from: NodeId, id: PartitionId, fetch: Fetch) {
        self.touched.extend(self.windows.acknowledge(from, id));
        let Some(hosted) = self.hosted.get_mut(&id) else {
            let fetched = Fetched { fetch, answer: Answer::Refused(FetchRefusal::NotLeader) };
            return self
                .send_deliveries(from, vec![Delivery { partition: id, fetched, records: Vec::new() }]);
        };
        let fetched = hosted.replica.serve(now, from, fetch);
        if matches!(fetched.answer, Answer::Matches { .. }) {
            let before = hosted.parked.get(&from).filter(|before| before.fetch == fetch);
            let (is_fresh, reading) = (before.is_some(), before.and_then(|before| before.reading));
            hosted.parked.insert(from, Parked { fetch, is_fresh, reading });
        } else {
            hosted.parked.remove(&from);
            self.send_deliveries(from, vec![Delivery { partition: id, fetched, records: Vec::new() }]);
        }
        self.carry_out(id);
    }

    /// Sends the available records to waiting followers. Returns the number of bytes of records.
    pub(super) fn answer_followers(
        &mut self,
        id: PartitionId,
        deliveries: &mut BTreeMap<NodeId, Vec<Delivery>>,
    ) -> usize {
        let Some(hosted) = self.hosted.get_mut(&id) else { return 0 };
        let (mut reads, mut sent) = (Vec::new(), 0);
        for (node, parked) in core::mem::take(&mut hosted.parked) {
            let fetched = hosted.replica.serve_again(node, parked.fetch);
            let answers = deliveries.entry(node).or_default();
            let mut deliver =
                |records| answers.push(Delivery { partition: id, fetched: fetched.clone(), records });
            let Answer::Matches { high_watermark, start } = fetched.answer else {
                deliver(Vec::new());
                continue;
            };
            let (from, end) = (parked.fetch.at, hosted.replica.log().end);
            if from == end {
                // There are no new records. The follower learns of a higher high watermark when it repeats its fetch, or
                // with the next records. It is not sent lower values than it knows: they would only make it fetch again.
                let (committed, begins) = parked.fetch.knows;
                if parked.is_fresh && (high_watermark > committed || start > begins) {
                    deliver(Vec::new());
                }
                hosted.parked.insert(node, Parked { is_fresh: false, ..parked });
            } else if parked.reading.is_some() {
                hosted.parked.insert(node, parked);
            } else {
                let in_flight_max = self.settings.message_bytes.saturating_mul(MESSAGES_IN_FLIGHT);
                let room = self.windows.room(node, id, in_flight_max);
                if room == 0 {
                    hosted.parked.insert(node, parked);
                    continue;
                }
                match hosted.find(id, from, end, self.settings.answer_bytes.min(room)) {
                    Found::InMemory(records) => {
                        self.windows.note_sent(node, id, parked.fetch, length(&records));
                        sent += length(&records);
                        deliver(records);
                    }
                    Found::OnDisk(read) => {
                        self.windows.note_sent(node, id, parked.fetch, read.bytes);
                        hosted.parked.insert(node, parked);
                        reads.push((Reader::Follower(node), read));
                    }
                }
            }
        }
        reads.into_iter().for_each(|(reader, read)| self.begin_read(reader, read));
        sent
    }

    fn begin_read(&mut self, reader: Reader, read: Read) {
        let Some(hosted) = self.hosted.get_mut(&read.partition) else { return };
        self.last_read = self.last_read.next();
        let id = self.last_read;
        if let Some(reading) = hosted.reading(reader) {
            *reading = Some(id);
        }
        let (life, truncations) = (hosted.life, hosted.replica.truncations());
        self.reads.insert(id, Reading { partition: read.partition, life, truncations, reader });
        self.later_reads.push_back((id, read));
        self.read_next();
    }

    /// Starts the next waiting read, unless the maximum is in progress.
    fn read_next(&mut self) {
        if self.reads.len() - self.later_reads.len() < Knob::DiskReads.or(READS_MAX)
            && let Some((id, read)) = self.later_reads.pop_front()
        {
            self.outputs.push_back(Output::Read { id, read });
        }
    }

    /// Handles the result of a disk read.
    pub fn handle_read(&mut self, id: ReadId, batches: Vec<Batch>) {
        let Some(Reading { partition, life, truncations, reader }) = self.reads.remove(&id) else { return };
        self.read_next();
        let Some(hosted) = self.hosted.get_mut(&partition).filter(|hosted| hosted.life == life) else {
            return;
        };
        // The reader may have sent another request since, for which another read has begun.
        if !hosted.end_reading(reader, id) {
            return;
        }
        self.touched.insert(partition);
        if hosted.replica.truncations() != truncations || batches.is_empty() {
            return;
        }
        match reader {
            Reader::Follower(node) => {
                let Some(parked) = hosted.parked.get(&node) else { return };
                let fetched = hosted.replica.serve_again(node, parked.fetch);
                let is_answer = matches!(fetched.answer, Answer::Matches { .. });
                let fits = batches.first().is_some_and(|batch| batch.first == parked.fetch.at);
                // A follower that asks for an offset inside a batch gets no records, and no further read until it
                // repeats its fetch.
                hosted.parked.remove(&node);
                if is_answer && fits {
                    self.windows.note_sent(node, partition, fetched.fetch, length(&batches));
                    self.send_deliveries(node, vec![Delivery { partition, fetched, records: batches }]);
                }
            }
            Reader::Consumer(request) => {
                let end = hosted.replica.high_watermark();
                let Some(consumer) = hosted.consumer(request) else { return };
                if batches.first().is_some_and(|batch| consumer.consume.from < batch.first) {
                    // The log was trimmed meanwhile. The consumer gets its error when the partition is next processed.
                    return;
                }
                consumer.read_to = Some(end);
                self.answer_consumer(partition, request, batches);
            }
        }
    }

    /// Handles that the disk cannot read some records. A consumer gets an error, and a follower repeats its fetch.
    pub(crate) fn handle_unreadable(&mut self, id: ReadId) {
        let Some(Reading { partition, life, reader, .. }) = self.reads.remove(&id) else { return };
        self.read_next();
        let Some(hosted) = self.hosted.get_mut(&partition) else { return };
        if hosted.life != life || !hosted.end_reading(reader, id) {
            return;
        }
        match reader {
            Reader::Follower(node) => drop(hosted.parked.remove(&node)),
            Reader::Consumer(request) => {
                self.complete_consumer(partition, request, Err(RecordsError::Checksum.into()))
            }
        }
    }

    /// Returns the partition and the offset at which a follower waits for this read, if one does.
    pub(crate) fn awaited_by_follower(&self, id: ReadId) -> Option<(PartitionId, Offset)> {
        let Reading { partition, reader: Reader::Follower(node), .. } = self.reads.get(&id)? else {
            return None;
        };
        Some((*partition, self.hosted.get(partition)?.parked.get(node)?.fetch.at))
    }

    /// Sends answers to a node. Short ones share a message.
    pub(super) fn send_deliveries(&mut self, to: NodeId, deliveries: Vec<Delivery>) {
        // A message that takes too long to arrive breaks its connection, and is sent again in vain. So answers are not
        // combined beyond the size of a full one.
        let bytes_max = self.settings.message_bytes.min(self.settings.answer_bytes);
        let mut open = Vec::new();
        let mut bytes = 0;
        for delivery in deliveries {
            let length = length(&delivery.records);
            if bytes + length > bytes_max && !open.is_empty() {
                let message = Message::Fetched(core::mem::take(&mut open));
                self.outputs.push_back(Output::Send { to, message });
                bytes = 0;
            }
            bytes += length;
            open.push(delivery);
        }
        if !open.is_empty() {
            self.outputs.push_back(Output::Send { to, message: Message::Fetched(open) });
        }
    }

    /// Checks that a consumer can read from this offset, now or after the next commit.
    pub(super) fn consume_from(
        &self,
        id: PartitionId,
        consume: &Consume,
    ) -> Result<(), PartitionRequestError> {
        let hosted = self.hosted.get(&id).ok_or(PartitionRequestError::PartitionUnknown(id))?;
        let replica = &hosted.replica;
        let record = &replica.view().partition;
        let not_leader = |error| offset_error(error, record.leader, record.leader_epoch);
        let latest = replica.latest();
        if replica.leads().is_none() && !consume.from_anybody {
            return Err(latest.map_or_else(not_leader, |_| PartitionRequestError::NotAvailable));
        }
        let (start, end) = (replica.log().start, replica.high_watermark());
        let is_too_early = consume.from < start;
        // A new leader does not know yet whether there is more, and neither does a follower.
        let is_too_late = consume.from > end && latest.is_ok();
        if is_too_early || is_too_late {
            Err(PartitionRequestError::OutOfRange { start, end })
        } else {
            Ok(())
        }
    }

    pub(super) fn park_consumer(&mut self, id: PartitionId, consumer: Consumer) {
        let Some(hosted) = self.hosted.get_mut(&id) else { return };
        hosted.consumers.insert(consumer.request, consumer);
        self.patience.insert((consumer.until, consumer.request, id));
        self.touched.insert(id);
    }

    /// Sends committed records to waiting consumers. Returns the number of bytes of records.
    pub(super) fn answer_consumers(&mut self, id: PartitionId) -> usize {
        let Some(hosted) = self.hosted.get(&id) else { return 0 };
        let end = hosted.replica.high_watermark();
        let mut all = Vec::new();
        for consumer in hosted.consumers.values() {
            let Consumer { request, consume, reading, read_to, .. } = *consumer;
            if let Err(error) = self.consume_from(id, &consume) {
                all.push((request, Err(error)));
            } else if consume.from < end && reading.is_none() && read_to != Some(end) {
                let bytes = usize::try_from(consume.bytes).unwrap_or(usize::MAX);
                let bytes = bytes.min(self.settings.answer_bytes);
                all.push((request, Ok(hosted.find(id, consume.from, end, bytes))));
            }
        }
        let mut sent = 0;
        for (request, found) in all {
            match found {
                Ok(Found::InMemory(batches)) => {
                    sent += length(&batches);
                    self.answer_consumer(id, request, batches);
                }
                Ok(Found::OnDisk(read)) => self.begin_read(Reader::Consumer(request), read),
                Err(error) => self.complete_consumer(id, request, Err(error)),
            }
        }
        sent
    }

    fn answer_consumer(&mut self, id: PartitionId, request: RequestId, mut batches: Vec<Batch>) {
        let Some(hosted) = self.hosted.get(&id) else { return };
        let high_watermark = hosted.replica.high_watermark();
        // Reads return at least one batch, even one that is not committed. Those may still be lost, so they are not
        // sent.
        batches.retain(|batch| batch.end() <= high_watermark);
        if !batches.is_empty() {
            self.complete_consumer(id, request, Ok(Told::Consumed { batches, high_watermark }));
        }
    }

    /// Answers a waiting consumer, and removes it.
    fn complete_consumer(
        &mut self,
        id: PartitionId,
        request: RequestId,
        answer: Result<Told, PartitionRequestError>,
    ) {
        let Some(hosted) = self.hosted.get_mut(&id) else { return };
        let Some(consumer) = hosted.consumers.remove(&request) else { return };
        self.patience.remove(&(consumer.until, request, id));
        self.reply(request, answer);
    }

    /// Sends an empty answer to consumers whose waiting time is over. A consumer for which a disk read is in progress
    /// keeps waiting.
    pub(super) fn expire_consumers(&mut self, now: Instant) {
        while self.patience.first().is_some_and(|(at, _, _)| *at <= now) {
            let Some((_, request, id)) = self.patience.pop_first() else { return };
            let consumer = self.hosted.get_mut(&id).and_then(|hosted| hosted.consumer(request));
            if let Some(consumer) = consumer.filter(|consumer| consumer.reading.is_some()) {
                consumer.until = now + WAIT_MAX;
                self.patience.insert((consumer.until, request, id));
                continue;
            }
            let high_watermark = self.replica(id).map(Replica::high_watermark).unwrap_or_default();
            self.complete_consumer(id, request, Ok(Told::Consumed { batches: Vec::new(), high_watermark }));
        }
    }

    /// Sends an error to all waiting consumers of a replica that ends.
    pub(super) fn fail_consumers(&mut self, id: PartitionId, hosted: &mut Hosted) {
        let record = &hosted.replica.view().partition;
        let (leader, epoch) = (record.leader.filter(|leader| *leader != self.own), record.leader_epoch);
        for (request, consumer) in core::mem::take(&mut hosted.consumers) {
            self.patience.remove(&(consumer.until, request, id));
            self.reply(request, Err(PartitionRequestError::NotLeader { leader, address: None, epoch }));
        }
    }

    pub(super) fn offsets(&self, id: PartitionId) -> Result<Told, PartitionRequestError> {
        let hosted = self.hosted.get(&id).ok_or(PartitionRequestError::PartitionUnknown(id))?;
        let (replica, record) = (&hosted.replica, &hosted.replica.view().partition);
        let high_watermark = match replica.latest() {
            // Nothing more is committed while too few replicas are in sync, but the committed records can be read.
            Err(OffsetError::NotAvailable) if record.in_sync.len() < replica.view().min_in_sync => {
                replica.high_watermark()
            }
            latest => latest.map_err(|error| offset_error(error, record.leader, record.leader_epoch))?,
        };
        let (log, followers) = (replica.log(), replica.followers());
        Ok(Told::Offsets { start: log.start, high_watermark, end: log.end, followers })
    }
}

impl Hosted {
    fn consumer(&mut self, request: RequestId) -> Option<&mut Consumer> {
        self.consumers.get_mut(&request)
    }

    /// Returns the disk read in progress for a reader.
    fn reading(&mut self, reader: Reader) -> Option<&mut Option<ReadId>> {
        match reader {
            Reader::Follower(node) => self.parked.get_mut(&node).map(|parked| &mut parked.reading),
            Reader::Consumer(request) => self.consumer(request).map(|consumer| &mut consumer.reading),
        }
    }

    /// Marks a disk read as finished. Returns whether its reader still waits for it.
    fn end_reading(&mut self, reader: Reader, id: ReadId) -> bool {
        self.reading(reader).is_some_and(|reading| reading.take_if(|read| *read == id).is_some())
    }
}
