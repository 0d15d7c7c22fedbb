//! The bandwidth and the send queues of one direction of a connection.
//!
//! Each message belongs to a [`Lane`], its priority class. A link transmits in *slots* of a few milliseconds. As in QUIC, the
//! data of the present slot leaves in the order of sending. The rest waits in one queue for each lane, and a lane with a higher
//! priority interrupts a long message of a lower one. The lanes of records and of snapshots alternate in priority from slot to slot.
//!
//! Times are in nanoseconds.

use std::collections::VecDeque;

use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::node::{Lane, Message, Reply, Request, SnapshotMessage};
use rivven_cluster::partition::replicas::io::{self, Answer, PartitionRequest, Produce};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::raft::{self, Body};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::wire::codec;

use super::event::{Attempt, Envelope};
use crate::cluster::observe::questions::{partition_requests_in, partition_responses_in};
use crate::kit::runtime::{MILLISECOND, SECOND};

/// Length of a slot, and so the longest time for which a message waits behind those of lower lanes.
const SLOT_DURATION: u64 = 8 * MILLISECOND;
/// Longest time for which a reply without records waits behind the records of other streams.
const SHORT_REPLY_WAIT_MAX: u64 = SECOND;
/// Maximum number of messages in the queue of a lane, as in the QUIC transport.
const LANE_MESSAGES_MAX: usize = 1024;
/// Bytes that framing and packet headers add to a message.
const OVERHEAD_BYTES: u64 = 30;
/// Factor by which the waiting payload, including duplicates, may exceed the distinct payload.
const WASTE_FACTOR_MAX: u64 = 4;
/// Maximum number of waiting copies of a batch for a follower: the original, and one that is sent again in a new leader epoch.
const BATCH_COPIES_MAX: u64 = 2;
/// Length of the checksum with which the encoded records of a batch begin.
const CHECKSUM_BYTES: usize = 8;

/// What a link carries.
#[derive(Debug)]
pub(super) enum LinkMessage {
    BetweenNodes(Envelope, Message),
    /// A request of a client. If it has no connection by `connect_deadline`, the client gives up.
    Request {
        attempt: Attempt,
        request: Request,
        connect_deadline: u64,
    },
    Reply(Attempt, Reply),
}

/// Identifies a chunk of payload, so that a link can recognize copies of it.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
enum ChunkId {
    Entry {
        index: u64,
        term: u64,
    },
    /// A part of a snapshot, by the log index of the snapshot and the byte offset of the part.
    SnapshotPart {
        index: u64,
        offset: u64,
    },
    /// A batch for a follower, by its partition and its first offset.
    ReplicatedBatch(PartitionId, Offset),
    /// A batch for a consumer, by the checksum of its records.
    ConsumedBatch {
        client: u64,
        checksum: [u8; CHECKSUM_BYTES],
    },
    /// A batch from a producer.
    ProducedBatch {
        partition: PartitionId,
        producer: u64,
        sequence: u64,
    },
}

/// A piece of the payload of a message: an entry, a part of a snapshot, or a batch of records.
struct Chunk {
    id: ChunkId,
    bytes: usize,
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the others carry no bulk data")]
impl LinkMessage {
    /// Returns its length on the wire, in bytes.
    pub(super) fn wire_bytes(&self) -> u64 {
        let encoded_length = match self {
            LinkMessage::BetweenNodes(_, message) => codec::encoded_length(message),
            LinkMessage::Request { request, .. } => codec::encoded_length(request),
            LinkMessage::Reply(_, reply) => codec::encoded_length(reply),
        };
        OVERHEAD_BYTES + to_u64(encoded_length)
    }

    fn lane(&self) -> Lane {
        match self {
            LinkMessage::BetweenNodes(_, message) => message.lane(),
            // Requests to partitions, such as produce and fetch, and their replies.
            LinkMessage::Request { request, .. } if request.is_of_records() => Lane::Records,
            LinkMessage::Reply(_, reply) if reply.is_of_records() => Lane::Records,
            // All other traffic of clients has the priority of log entries.
            _ => Lane::Log,
        }
    }

    fn payload_chunks(&self) -> Vec<Chunk> {
        let mut chunks = Vec::new();
        match self {
            LinkMessage::BetweenNodes(
                _,
                Message::Raft(raft::Message { body: Body::Append { entries, .. }, .. }),
            ) => {
                for entry in entries {
                    let id = ChunkId::Entry { index: entry.at.index.value(), term: entry.at.term.value() };
                    chunks.push(Chunk { id, bytes: entry.length() });
                }
            }
            LinkMessage::BetweenNodes(
                _,
                Message::Transfer(SnapshotMessage::Part { parcel: snapshot, offset, bytes }),
            ) => {
                let id = ChunkId::SnapshotPart { index: snapshot.at.index.value(), offset: *offset };
                chunks.push(Chunk { id, bytes: bytes.len() });
            }
            LinkMessage::BetweenNodes(_, Message::Records(io::Message::Fetched(deliveries))) => {
                for delivery in deliveries.iter() {
                    for batch in delivery.records.iter() {
                        let id = ChunkId::ReplicatedBatch(delivery.partition, batch.first);
                        chunks.push(Chunk { id, bytes: batch.records.len() });
                    }
                }
            }
            LinkMessage::Request { request, .. } => {
                // A request may bundle requests to several partitions. Only an idempotent producer sets a `stamp`.
                for (_tag, partition, bundled_request) in partition_requests_in(request) {
                    let standalone_request = bundled_request.plain();
                    if let PartitionRequest::Produce(Produce { stamp: Some(stamp), records, .. }) =
                        standalone_request
                    {
                        let producer = stamp.producer.value();
                        let id = ChunkId::ProducedBatch { partition, producer, sequence: stamp.sequence };
                        chunks.push(Chunk { id, bytes: records.len() });
                    }
                }
            }
            LinkMessage::Reply(Attempt { client, .. }, reply) => {
                for (_tag, answer) in partition_responses_in(reply) {
                    let Some(Answer::Consumed { batches, .. }) = answer else { continue };
                    for batch in batches {
                        let Some(&checksum) = batch.records.first_chunk::<CHECKSUM_BYTES>() else { continue };
                        let id = ChunkId::ConsumedBatch { client: *client, checksum };
                        chunks.push(Chunk { id, bytes: batch.records.len() });
                    }
                }
            }
            _ => {}
        }
        chunks
    }
}

/// What happens to a message that is handed to a link.
pub(super) enum SendOutcome {
    /// It does not have to wait.
    Leaves(Departure),
    /// It waits. The caller must call [`Link::fill_slot`] at `slot_at`, which is `None` if a call is scheduled already.
    Waits { slot_at: Option<u64> },
    /// Its queue is full.
    Dropped(LinkMessage),
}

/// A message that leaves a link.
pub(super) struct Departure {
    /// Time at which its last byte leaves.
    pub(super) at: u64,
    pub(super) message: LinkMessage,
}

/// The result of [`Link::fill_slot`].
pub(super) struct FilledSlot {
    /// The messages whose last bytes leave in the slot.
    pub(super) departures: Vec<Departure>,
    /// Start of the next slot, if messages still wait.
    pub(super) next_slot_at: Option<u64>,
}

/// One direction of a connection.
#[derive(Debug, Default)]
pub(super) struct Link {
    /// Time until which the link transmits the data that has left its queues.
    busy_until: u64,
    /// The messages that wait.
    queues_by_lane: SortedMap<Lane, VecDeque<Queued>>,
    /// Whether [`Link::fill_slot`] will be called.
    is_slot_scheduled: bool,
    /// Whether snapshots come before records in the present slot.
    prefers_snapshot: bool,
    /// Number of copies of each chunk that waits.
    copy_counts: SortedMap<ChunkId, u64>,
    /// Bytes of these chunks, with all their copies.
    waiting_bytes: u64,
    /// Bytes of these chunks, with one copy of each.
    distinct_bytes: u64,
    /// Partition and first offset of a batch for a follower of which more than [`BATCH_COPIES_MAX`] copies have waited at once.
    repeated_batch: Option<(PartitionId, Offset)>,
}

/// A message that waits for a link.
#[derive(Debug)]
struct Queued {
    /// Time that its remaining bytes take.
    remaining_time: u64,
    message: LinkMessage,
}

/// Returns the nanoseconds that bytes take at a bandwidth. One kbit/s is one bit per millisecond.
fn transmission_time(bytes: u64, kbits_per_second: u64) -> u64 {
    bytes * 8 * MILLISECOND / kbits_per_second
}

impl Link {
    pub(super) fn send(&mut self, now: u64, kbits_per_second: u64, message: LinkMessage) -> SendOutcome {
        let duration = transmission_time(message.wire_bytes(), kbits_per_second);
        self.busy_until = self.busy_until.max(now);
        // A slot is scheduled only while other messages wait, which this one must not overtake.
        if !self.is_slot_scheduled && self.busy_until + duration <= now + SLOT_DURATION {
            self.busy_until += duration;
            return SendOutcome::Leaves(Departure { at: self.busy_until, message });
        }
        let lane = self.effective_lane(&message);
        let queue = self.queues_by_lane.entry(lane).or_default();
        if queue.len() >= LANE_MESSAGES_MAX {
            return SendOutcome::Dropped(message);
        }
        for chunk in message.payload_chunks() {
            let copy_count = self.copy_counts.entry(chunk.id).or_default();
            *copy_count += 1;
            if *copy_count > BATCH_COPIES_MAX
                && let ChunkId::ReplicatedBatch(partition, first_offset) = chunk.id
            {
                self.repeated_batch = Some((partition, first_offset));
            }
            self.waiting_bytes += to_u64(chunk.bytes);
            if *copy_count == 1 {
                self.distinct_bytes += to_u64(chunk.bytes);
            }
        }
        queue.push_back(Queued { remaining_time: duration, message });
        if self.is_slot_scheduled {
            return SendOutcome::Waits { slot_at: None };
        }
        self.is_slot_scheduled = true;
        SendOutcome::Waits { slot_at: Some(self.busy_until) }
    }

    /// Returns the lane in which a message waits.
    ///
    /// QUIC carries the reads of consumers and backups on other streams than the acknowledgments for producers, and each client
    /// has its own connection. So a backlog of reads can delay an acknowledgment or another client's short reply, but cannot
    /// block it.
    fn effective_lane(&self, message: &LinkMessage) -> Lane {
        let LinkMessage::Reply(attempt, reply) = message else { return message.lane() };
        if message.lane() != Lane::Records || self.backlog_time(Lane::Records) <= SHORT_REPLY_WAIT_MAX {
            return message.lane();
        }
        let is_acknowledgment = partition_responses_in(reply)
            .iter()
            .any(|(_tag, answer)| matches!(answer, Some(Answer::Produced { .. })));
        let is_short = message.payload_chunks().is_empty();
        if is_acknowledgment || (is_short && !self.has_records_for(attempt.client)) {
            // This lane has the next higher priority, so the reply overtakes the records.
            return Lane::Log;
        }
        Lane::Records
    }

    /// Returns whether a reply to `client` waits in the lane of the records.
    fn has_records_for(&self, client: u64) -> bool {
        self.queues_by_lane.get(&Lane::Records).into_iter().flatten().any(
            |queued| matches!(&queued.message, LinkMessage::Reply(attempt, _) if attempt.client == client),
        )
    }

    /// Returns the time that the waiting messages of a lane take to transmit.
    fn backlog_time(&self, lane: Lane) -> u64 {
        let Some(queue) = self.queues_by_lane.get(&lane) else { return 0 };
        queue.iter().map(|queued| queued.remaining_time).sum()
    }

    /// Sends the waiting bytes that fit into the next [`SLOT_DURATION`].
    pub(super) fn fill_slot(&mut self, now: u64) -> FilledSlot {
        let mut departures = Vec::new();
        let mut transmitted_until = now;
        let slot_end = now + SLOT_DURATION;
        self.prefers_snapshot = !self.prefers_snapshot;
        // The lanes are in the order of their priorities.
        let mut lanes: Vec<_> = self.queues_by_lane.iter_mut().collect();
        if self.prefers_snapshot {
            // Move the records to the end: `false` sorts first, and the sort is stable.
            lanes.sort_by_key(|(lane, _)| **lane == Lane::Records);
        }
        for (_, queue) in lanes {
            while let Some(queued) =
                queue.pop_front_if(|queued| transmitted_until + queued.remaining_time <= slot_end)
            {
                transmitted_until += queued.remaining_time;
                departures.push(Departure { at: transmitted_until, message: queued.message });
            }
            // A message that does not fit takes the rest of the slot.
            if let Some(queued) = queue.front_mut() {
                queued.remaining_time -= slot_end - transmitted_until;
                transmitted_until = slot_end;
                break;
            }
        }
        for chunk in departures.iter().flat_map(|departure| departure.message.payload_chunks()) {
            self.waiting_bytes -= to_u64(chunk.bytes);
            let copy_count = self.copy_counts.remove(&chunk.id).unwrap_or_default();
            if copy_count > 1 {
                self.copy_counts.insert(chunk.id, copy_count - 1);
            } else {
                self.distinct_bytes = self.distinct_bytes.saturating_sub(to_u64(chunk.bytes));
            }
        }
        self.busy_until = transmitted_until;
        self.is_slot_scheduled = self.queues_by_lane.values().any(|queue| !queue.is_empty());
        FilledSlot { departures, next_slot_at: self.is_slot_scheduled.then_some(transmitted_until) }
    }

    /// For a graceful close, removes and returns the messages of [`Lane::Log`] that can leave by `deadline`.
    ///
    /// The caller must [`clear`](Self::clear) the link afterwards.
    pub(super) fn flush_log_lane(&mut self, deadline: u64) -> Vec<Departure> {
        let Some(queue) = self.queues_by_lane.get_mut(&Lane::Log) else { return Vec::new() };
        let mut departures = Vec::new();
        let mut transmitted_until = self.busy_until;
        while let Some(queued) =
            queue.pop_front_if(|queued| transmitted_until + queued.remaining_time <= deadline)
        {
            transmitted_until += queued.remaining_time;
            departures.push(Departure { at: transmitted_until, message: queued.message });
        }
        departures
    }

    /// Removes and returns all messages that wait. A call of [`Link::fill_slot`] that is scheduled still follows.
    pub(super) fn clear(&mut self) -> Vec<LinkMessage> {
        let lanes = core::mem::take(&mut self.queues_by_lane);
        *self = Link { is_slot_scheduled: self.is_slot_scheduled, ..Link::default() };
        lanes.into_values().flatten().map(|queued| queued.message).collect()
    }

    /// Describes wasted bandwidth: too many copies of one batch, or a backlog of mostly copies that take over a second.
    ///
    /// `is_reordered` says that a network fault reorders or duplicates messages. It affects only the wording.
    pub(super) fn describe_waste(&self, kbits_per_second: u64, is_reordered: bool) -> Option<String> {
        let reorder_note = if is_reordered { " while messages are out of order" } else { "" };
        let Link { waiting_bytes, distinct_bytes, .. } = self;
        if let Some((partition, first_offset)) = self.repeated_batch {
            return Some(format!(
                "the batch at {first_offset} of {partition} waits for a follower {BATCH_COPIES_MAX} more times{reorder_note}"
            ));
        }
        let is_wasteful = *waiting_bytes > distinct_bytes * WASTE_FACTOR_MAX
            && transmission_time(waiting_bytes - distinct_bytes, kbits_per_second) > SECOND;
        if !is_wasteful {
            return None;
        }
        let (most_copied_chunk, _) = self.copy_counts.iter().max_by_key(|(_, copy_count)| **copy_count)?;
        // Only for log entries does the description mention that messages are out of order.
        let (payload_kind, suffix) = match most_copied_chunk {
            ChunkId::Entry { .. } => ("log entries", reorder_note),
            ChunkId::SnapshotPart { .. } => ("snapshot parts", ""),
            ChunkId::ReplicatedBatch(..) | ChunkId::ConsumedBatch { .. } | ChunkId::ProducedBatch { .. } => {
                ("records", "")
            }
        };
        Some(format!(
            "{waiting_bytes} bytes of {payload_kind} wait, of which only {distinct_bytes} are distinct{suffix}"
        ))
    }
}

#[cfg(test)]
mod tests {

    use rivven_cluster::id::{LeaderEpoch, LogIndex, NodeId, Term};
    use rivven_cluster::partition::replica::io::Batch;
    use rivven_cluster::raft::{Entry, Position};
    use rivven_cluster::time::WallSeconds;

    use super::*;

    fn of_raft(body: Body) -> LinkMessage {
        let message = raft::Message { to: NodeId::new(2).unwrap(), term: Term::new(1), body };
        LinkMessage::BetweenNodes(Envelope { sender: 1, receiver: 2, lineage: None }, Message::Raft(message))
    }

    /// Returns a message that takes a little more than 400 ms at 1 Mbit/s.
    fn append(index: u64) -> LinkMessage {
        let entries = vec![Entry::of_command(
            Position { index: LogIndex::new(index), term: Term::new(1) },
            vec![0; 50_000],
        )];
        of_raft(Body::Append { previous: Position::default(), commit: LogIndex::default(), entries })
    }

    #[test]
    fn heartbeat_overtakes_a_long_message_which_takes_its_time() {
        let mut link = Link::default();
        assert!(matches!(link.send(0, 1000, append(1)), SendOutcome::Waits { slot_at: Some(0) }));
        let FilledSlot { mut departures, mut next_slot_at } = link.fill_slot(0);
        let heartbeat =
            of_raft(Body::Heartbeat { commit: LogIndex::default(), context: bytes::Bytes::new() });
        assert!(matches!(link.send(1, 1000, heartbeat), SendOutcome::Waits { slot_at: None }));
        while let Some(now) = next_slot_at {
            let slot = link.fill_slot(now);
            next_slot_at = slot.next_slot_at;
            departures.extend(slot.departures);
        }
        let departures: Vec<_> = departures
            .iter()
            .map(|Departure { at, message }| (at / MILLISECOND / 10, message.lane()))
            .collect();
        assert_eq!(departures, [(0, Lane::Control), (40, Lane::Log)]);
    }

    #[test]
    fn acknowledgment_overtakes_a_long_backlog_of_reads() {
        let reply = |answer| LinkMessage::Reply(Attempt::new(1, 1, 1, 1), Reply::Told(Ok(answer)));
        let overtakes = |bytes: usize| {
            let batch = Batch {
                first: Offset::new(0),
                epoch: LeaderEpoch::new(1),
                count: 1,
                stamp: None,
                time: WallSeconds::default(),
                records: vec![0_u8; bytes].into(),
            };
            let read = Answer::Consumed { batches: vec![batch], high_watermark: Offset::new(1) };
            let mut link = Link::default();
            drop(link.send(0, 2000, reply(read)));
            drop(link.send(0, 2000, reply(Answer::Produced { first: None })));
            !link.fill_slot(0).departures.is_empty()
        };
        assert!(overtakes(1_000_000));
        assert!(!overtakes(100_000));
    }

    #[test]
    fn flush_sends_only_what_leaves_by_the_deadline() {
        let mut link = Link::default();
        for index in [1, 2] {
            drop(link.send(0, 1000, append(index)));
        }
        let departures: Vec<u64> = link
            .flush_log_lane(500 * MILLISECOND)
            .iter()
            .map(|departure| departure.at / MILLISECOND)
            .collect();
        assert_eq!(departures, [400]);
        assert_eq!(link.clear().len(), 1);
    }

    #[test]
    fn copies_are_waste_and_a_long_queue_is_not() {
        let waste = |indexes: [u64; 5]| {
            let mut link = Link::default();
            for index in indexes {
                drop(link.send(0, 1000, append(index)));
            }
            link.describe_waste(1000, false)
        };
        assert_eq!(waste([1, 2, 3, 4, 5]), None);
        assert!(waste([1; 5]).is_some_and(|description| description.contains("log entries")));
    }
}
