//! Repair requests and flow-control probes travel as replica fetches with an impossible leader epoch or partition.
//!
//! A repair request asks another replica for its copy of damaged records. A probe follows records on a link, and its *echo* shows
//! that those records have arrived.
//!
//! A release that does not know them rejects such a fetch, and its rejection contains the fetch. For a probe, that rejection serves
//! as the echo. For a repair, it means that the replica cannot supply the records.
//!
//! The *released form* of a message is the public [`Message`], which every release decodes: a `Fetch`, or its response `Fetched`.

use crate::base::id::{LeaderEpoch, NodeId, Offset, PartitionId, TopicId};
use crate::base::time::Instant;
use crate::node::protocol::message::{PeerMessage, RepairMessage, RepairRequest};
use crate::partition::replica::io::{Answer, Fetch, FetchRefusal, Fetched};
use crate::partition::replicas::Replicas;
use crate::partition::replicas::io::{Delivery, Message, Output};
use crate::partition::replicas::message::{Action, ReplicaMessage, WindowProbe};

/// Leader epoch of the fetch that asks for a repair.
const REPAIR_EPOCH: LeaderEpoch = LeaderEpoch::new(u64::MAX);
/// Partition that a probe fetches. The ID of a topic is the index of the log entry that created it, so it is never 0.
const PROBE_PARTITION: PartitionId = PartitionId { topic: TopicId::new(0), number: 0 };

pub(super) fn decode(mut message: Message) -> PeerMessage {
    match &mut message {
        Message::Fetch(fetches) => {
            if let [(partition, fetch)] = &fetches[..]
                && fetch.leader_epoch == REPAIR_EPOCH
            {
                return PeerMessage::Repair(RepairMessage::Request(repair_from_fetch(*partition, fetch)));
            }
        }
        Message::Fetched(deliveries) => {
            if let [Delivery { partition, fetched, records }] = &mut deliveries[..]
                && fetched.fetch.leader_epoch == REPAIR_EPOCH
            {
                let request = repair_from_fetch(*partition, &fetched.fetch);
                return PeerMessage::Repair(RepairMessage::Answer(request, core::mem::take(records)));
            }
        }
    }
    PeerMessage::Replicas(decode_replica_message(message))
}

fn decode_replica_message(message: Message) -> ReplicaMessage {
    match &message {
        Message::Fetch(fetches) if let [(PROBE_PARTITION, fetch)] = &fetches[..] => {
            ReplicaMessage::Probe(probe_from_fetch(fetch))
        }
        Message::Fetched(deliveries)
            if let [Delivery { partition: PROBE_PARTITION, fetched, .. }] = &deliveries[..] =>
        {
            ReplicaMessage::Echo(probe_from_fetch(&fetched.fetch))
        }
        Message::Fetch(_) | Message::Fetched(_) => ReplicaMessage::Replication(message),
    }
}

pub(super) fn encode_repair(message: RepairMessage) -> Message {
    match message {
        RepairMessage::Request(request) => {
            Message::Fetch(vec![(request.partition, repair_to_fetch(&request))])
        }
        RepairMessage::Answer(request, records) => {
            // The recipient reads only the fetch and the records, so the answer is a placeholder.
            let answer = Answer::Matches { high_watermark: Offset::default(), start: Offset::default() };
            let fetched = Fetched { fetch: repair_to_fetch(&request), answer };
            Message::Fetched(vec![Delivery { partition: request.partition, fetched, records }])
        }
    }
}

/// Returns the released form of a message.
///
/// That form loses the tombstones of an out-of-range response. A node therefore sends such a response as an
/// [extension](super::extension), and only [`Replicas::poll`] encodes it here.
pub(super) fn encode_replica_message(message: ReplicaMessage) -> Message {
    match message {
        ReplicaMessage::Replication(message) => message,
        ReplicaMessage::OutOfRangeResponse(response) => Message::Fetched(vec![response.to_delivery()]),
        ReplicaMessage::Probe(probe) => Message::Fetch(vec![(PROBE_PARTITION, probe_to_fetch(probe))]),
        ReplicaMessage::Echo(probe) => {
            let fetched =
                Fetched { fetch: probe_to_fetch(probe), answer: Answer::Refused(FetchRefusal::NotLeader) };
            Message::Fetched(vec![Delivery { partition: PROBE_PARTITION, fetched, records: Vec::new() }])
        }
    }
}

fn repair_to_fetch(request: &RepairRequest) -> Fetch {
    // The range starts at the fetch offset `at`. Its end replaces the high watermark in `knows`, the follower's
    // `(high_watermark, log_start)`.
    let unused_log_start = Offset::default();
    Fetch {
        session: request.session,
        leader_epoch: REPAIR_EPOCH,
        at: request.offsets.start,
        last_epoch: None,
        knows: (request.offsets.end, unused_log_start),
    }
}

fn repair_from_fetch(partition: PartitionId, fetch: &Fetch) -> RepairRequest {
    let (end_offset, _unused_log_start) = fetch.knows;
    RepairRequest { session: fetch.session, partition, offsets: fetch.at..end_offset }
}

/// The fetch offset `at` carries the number of the probe. Apart from `session`, the other fields are unused.
fn probe_to_fetch(probe: WindowProbe) -> Fetch {
    Fetch {
        session: probe.session,
        leader_epoch: LeaderEpoch::default(),
        at: Offset::new(probe.number),
        last_epoch: None,
        knows: Default::default(),
    }
}

fn probe_from_fetch(fetch: &Fetch) -> WindowProbe {
    WindowProbe { session: fetch.session, number: fetch.at.value() }
}

// These public methods are defined here because they take and return the released form of a message.
impl Replicas {
    /// Handles a message from another node.
    pub fn handle_message(&mut self, now: Instant, from: NodeId, message: Message) {
        self.handle_replica_message(now, from, decode_replica_message(message));
    }

    /// Takes the next output.
    pub fn poll(&mut self) -> Option<Output> {
        Some(match self.poll_action()? {
            Action::Send { to, message } => Output::Send { to, message: encode_replica_message(message) },
            Action::Other(output) => output,
        })
    }
}
