//! Repairs and flow-control probes travel as fetches that cannot exist.
//!
//! A release that does not know them refuses such a fetch, and its refusal contains the fetch. For a probe, that refusal serves as the
//! echo. For a repair, it means that the replica cannot help.

use crate::base::id::{LeaderEpoch, NodeId, Offset, PartitionId, TopicId};
use crate::base::time::Instant;
use crate::node::protocol::message::{PeerMessage, RepairMessage, RepairRequest};
use crate::partition::replica::io::{Answer, Fetch, FetchRefusal, Fetched};
use crate::partition::replicas::Replicas;
use crate::partition::replicas::io::{Delivery, Message, Output};
use crate::partition::replicas::message::{Action, ReplicaMessage, WindowProbe};

/// Leader epoch of the fetch that asks for a repair.
const REPAIR_EPOCH: LeaderEpoch = LeaderEpoch::new(u64::MAX);
/// Partition that a probe fetches. No topic has this ID, since no log entry has the index 0.
const PROBE_PARTITION: PartitionId = PartitionId { topic: TopicId::new(0), number: 0 };

pub(super) fn decode(mut message: Message) -> PeerMessage {
    let repair_request = |partition, fetch: &Fetch| {
        // The end of the range takes the place of the follower's high watermark.
        let (end_offset, _) = fetch.knows;
        RepairRequest { session: fetch.session, partition, offsets: fetch.at..end_offset }
    };
    match &mut message {
        Message::Fetch(fetches) => {
            if let [(partition, fetch)] = &fetches[..]
                && fetch.leader_epoch == REPAIR_EPOCH
            {
                return PeerMessage::Repair(RepairMessage::Request(repair_request(*partition, fetch)));
            }
        }
        Message::Fetched(deliveries) => {
            if let [Delivery { partition, fetched, records }] = &mut deliveries[..]
                && fetched.fetch.leader_epoch == REPAIR_EPOCH
            {
                let request = repair_request(*partition, &fetched.fetch);
                return PeerMessage::Repair(RepairMessage::Answer(request, core::mem::take(records)));
            }
        }
    }
    PeerMessage::Replicas(decode_replica_message(message))
}

fn decode_replica_message(message: Message) -> ReplicaMessage {
    let probe_in = |fetch: &Fetch| WindowProbe { session: fetch.session, number: fetch.at.value() };
    match &message {
        Message::Fetch(fetches) if let [(PROBE_PARTITION, fetch)] = &fetches[..] => {
            ReplicaMessage::Probe(probe_in(fetch))
        }
        Message::Fetched(deliveries)
            if let [Delivery { partition: PROBE_PARTITION, fetched, .. }] = &deliveries[..] =>
        {
            ReplicaMessage::Echo(probe_in(&fetched.fetch))
        }
        Message::Fetch(_) | Message::Fetched(_) => ReplicaMessage::Replication(message),
    }
}

pub(super) fn encode_repair(message: RepairMessage) -> Message {
    let fetch_for = |request: &RepairRequest| Fetch {
        session: request.session,
        leader_epoch: REPAIR_EPOCH,
        at: request.offsets.start,
        last_epoch: None,
        // The end of the range takes the place of the follower's high watermark.
        knows: (request.offsets.end, Offset::default()),
    };
    match message {
        RepairMessage::Request(request) => Message::Fetch(vec![(request.partition, fetch_for(&request))]),
        RepairMessage::Answer(request, records) => {
            let answer = Answer::Matches { high_watermark: Offset::default(), start: Offset::default() };
            let fetched = Fetched { fetch: fetch_for(&request), answer };
            Message::Fetched(vec![Delivery { partition: request.partition, fetched, records }])
        }
    }
}

/// Returns the released form of a message.
///
/// That form omits the tombstones of an out-of-range response, so a node sends such a response as an extension.
pub(super) fn encode_replica_message(message: ReplicaMessage) -> Message {
    let fetch_for = |probe: WindowProbe| Fetch {
        session: probe.session,
        leader_epoch: LeaderEpoch::default(),
        at: Offset::new(probe.number),
        last_epoch: None,
        knows: Default::default(),
    };
    match message {
        ReplicaMessage::Replication(message) => message,
        ReplicaMessage::OutOfRangeResponse(response) => Message::Fetched(vec![response.delivery()]),
        ReplicaMessage::Probe(probe) => Message::Fetch(vec![(PROBE_PARTITION, fetch_for(probe))]),
        ReplicaMessage::Echo(probe) => {
            let fetched =
                Fetched { fetch: fetch_for(probe), answer: Answer::Refused(FetchRefusal::NotLeader) };
            Message::Fetched(vec![Delivery { partition: PROBE_PARTITION, fetched, records: Vec::new() }])
        }
    }
}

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
