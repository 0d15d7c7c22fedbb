//! Repairs and flow-control probes travel as fetches that cannot exist.
//!
//! A release that does not know them refuses such a fetch, and its refusal contains the fetch. That is the echo of a probe,
//! and the answer of a replica that cannot help with a repair.

use crate::base::id::{LeaderEpoch, NodeId, Offset, PartitionId, TopicId};
use crate::base::time::Instant;
use crate::node::protocol::message::{PeerMessage, RepairMessage, RepairRequest};
use crate::partition::replica::io::{Answer, Fetch, FetchRefusal, Fetched};
use crate::partition::replicas::Replicas;
use crate::partition::replicas::io::{Delivery, Message, Output};
use crate::partition::replicas::traffic::{Action, Traffic, WindowProbe};

/// Leader epoch of the fetch that asks for a repair.
const REPAIR: LeaderEpoch = LeaderEpoch::new(u64::MAX);
/// Partition that a probe fetches. No topic has this ID, since no log entry has the index 0.
const PROBE: PartitionId = PartitionId { topic: TopicId::new(0), number: 0 };

pub(super) fn decode(mut message: Message) -> PeerMessage {
    let request = |partition, fetch: &Fetch| RepairRequest {
        session: fetch.session,
        partition,
        offsets: fetch.at..fetch.knows.0,
    };
    match &mut message {
        Message::Fetch(all) => {
            if let [(partition, fetch)] = &all[..]
                && fetch.leader_epoch == REPAIR
            {
                return PeerMessage::Repair(RepairMessage::Request(request(*partition, fetch)));
            }
        }
        Message::Fetched(all) => {
            if let [Delivery { partition, fetched, records }] = &mut all[..]
                && fetched.fetch.leader_epoch == REPAIR
            {
                let request = request(*partition, &fetched.fetch);
                return PeerMessage::Repair(RepairMessage::Answer(request, core::mem::take(records)));
            }
        }
    }
    PeerMessage::Replicas(decode_traffic(message))
}

fn decode_traffic(message: Message) -> Traffic {
    let probe = |fetch: &Fetch| WindowProbe { session: fetch.session, number: fetch.at.value() };
    match &message {
        Message::Fetch(all) if let [(PROBE, fetch)] = &all[..] => Traffic::Probe(probe(fetch)),
        Message::Fetched(all) if let [Delivery { partition: PROBE, fetched, .. }] = &all[..] => {
            Traffic::Echo(probe(&fetched.fetch))
        }
        Message::Fetch(_) | Message::Fetched(_) => Traffic::Replication(message),
    }
}

pub(super) fn encode_repair(message: RepairMessage) -> Message {
    let fetch = |request: &RepairRequest| Fetch {
        session: request.session,
        leader_epoch: REPAIR,
        at: request.offsets.start,
        last_epoch: None,
        knows: (request.offsets.end, Offset::default()),
    };
    match message {
        RepairMessage::Request(request) => Message::Fetch(vec![(request.partition, fetch(&request))]),
        RepairMessage::Answer(request, records) => {
            let answer = Answer::Matches { high_watermark: Offset::default(), start: Offset::default() };
            let fetched = Fetched { fetch: fetch(&request), answer };
            Message::Fetched(vec![Delivery { partition: request.partition, fetched, records }])
        }
    }
}

/// Returns the released form of a message. It has no space for tombstones, so a node sends those as an extension.
pub(super) fn encode_traffic(traffic: Traffic) -> Message {
    let fetch = |probe: WindowProbe| Fetch {
        session: probe.session,
        leader_epoch: LeaderEpoch::default(),
        at: Offset::new(probe.number),
        last_epoch: None,
        knows: Default::default(),
    };
    match traffic {
        Traffic::Replication(message) => message,
        Traffic::Restart(restart) => Message::Fetched(vec![restart.delivery()]),
        Traffic::Probe(probe) => Message::Fetch(vec![(PROBE, fetch(probe))]),
        Traffic::Echo(probe) => {
            let fetched = Fetched { fetch: fetch(probe), answer: Answer::Refused(FetchRefusal::NotLeader) };
            Message::Fetched(vec![Delivery { partition: PROBE, fetched, records: Vec::new() }])
        }
    }
}

impl Replicas {
    /// Handles a message from another node.
    pub fn handle_message(&mut self, now: Instant, from: NodeId, message: Message) {
        self.handle_traffic(now, from, decode_traffic(message));
    }

    /// Takes the next output.
    pub fn poll(&mut self) -> Option<Output> {
        Some(match self.poll_action()? {
            Action::Send { to, traffic } => Output::Send { to, message: encode_traffic(traffic) },
            Action::Other(output) => output,
        })
    }
}
