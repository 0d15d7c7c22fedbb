//! Variants of genuine messages that a node can recognize as invalid or repeated, so that all rules still hold.

use bytes::Bytes;
use rivven_cluster::id::{BootId, LeaderEpoch, NodeEpoch, Offset, PartitionId, Term, TopicId};
use rivven_cluster::node::{CallId, Message, Reply, SnapshotMessage};
use rivven_cluster::partition::replica::io::{Batch, Fetch};
use rivven_cluster::partition::replicas::io::Message as ReplicaMessage;
use rivven_cluster::rng::Stream;
use rivven_cluster::session::Proposal;

use super::settings::NON_MEMBER;
use crate::cluster::world::identities::node_id;
use crate::kit::runtime::choice::pick;

/// Leader epoch that marks the messages of a repair.
const REPAIR_EPOCH: LeaderEpoch = LeaderEpoch::new(u64::MAX);
/// Number of forwarded commands that exceeds what a leader remembers.
const FLOOD_FORWARD_COUNT: u64 = 16_400;
/// Maximum length of the name of a rack.
pub(super) const RACK_BYTES_MAX: usize = 255;

/// A change to a part of a snapshot.
#[derive(Clone, Copy, Eq, PartialEq)]
enum ChunkMutation {
    HugeLength,
    FlippedBit,
    /// Many copies of the part arrive, at random offsets.
    Scattered,
    OffsetBeyondEnd,
    Halved,
    Emptied,
}

impl ChunkMutation {
    fn random(rng: &mut Stream) -> ChunkMutation {
        match rng.below(60) {
            0 => ChunkMutation::HugeLength,
            1 => ChunkMutation::FlippedBit,
            2 => ChunkMutation::Scattered,
            3..=40 => ChunkMutation::OffsetBeyondEnd,
            41 => ChunkMutation::Halved,
            _ => ChunkMutation::Emptied,
        }
    }
}

/// Returns the variants of a message that arrive before it.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other messages are only repeated")]
pub(super) fn variants(rng: &mut Stream, from: u64, mut message: Message) -> Vec<Message> {
    match &mut message {
        Message::Transfer(transfer) => {
            let mutation = ChunkMutation::random(rng);
            let count = if mutation == ChunkMutation::Scattered { 50 } else { 1 };
            return (0..count)
                .map(|_| Message::Transfer(mutate_transfer(rng, mutation, transfer.clone())))
                .collect();
        }
        Message::Beat(heartbeat) if rng.chance(1, 2) => heartbeat.registration.node = node_id(NON_MEMBER),
        Message::Beat(heartbeat) => heartbeat.registration.rack = Some("r".repeat(RACK_BYTES_MAX + 1)),
        Message::Alterations(alterations) if rng.chance(1, 2) => {
            *alterations = vec![alterations[0].clone(); 50]
        }
        Message::Alterations(alterations) => alterations[0].leader = node_id(NON_MEMBER),
        Message::Forwards { wanted: proposals, .. } => {
            let (call, proposal) = &mut proposals[0];
            // An item with the call number 0 only names a sender. This variant names none.
            if call.number == 0 {
                *proposal = Proposal::Command("no sender".into());
            }
        }
        Message::Forward { call, proposal, .. } if call.boot == BootId::new(1) => {
            // The copy claims to be from an earlier process. It may arrive before or after the first call of the
            // current process.
            call.boot = BootId::default();
            *proposal = Proposal::Command(Bytes::new());
        }
        Message::Forwarded { call, reply } => {
            call.node = node_id(from);
            **reply = Reply::Expired;
        }
        Message::Records(ReplicaMessage::Fetched(deliveries)) => {
            for delivery in deliveries {
                let fetch = &mut delivery.fetched.fetch;
                if fetch.leader_epoch != REPAIR_EPOCH {
                    continue;
                }
                fetch.at = fetch.at.plus(rng.below(2));
                mutate_repair_batches(rng, &mut delivery.records);
            }
        }
        // The request is only repeated, four times.
        Message::ReadIndex(_) => return vec![message; 4],
        _ => {}
    }
    vec![message]
}

fn mutate_transfer(
    rng: &mut Stream,
    mutation: ChunkMutation,
    mut message: SnapshotMessage,
) -> SnapshotMessage {
    match &mut message {
        SnapshotMessage::Part { parcel, offset, bytes } => match mutation {
            ChunkMutation::HugeLength => parcel.length = u64::MAX,
            ChunkMutation::FlippedBit => *bytes = flip_bit(rng, bytes),
            ChunkMutation::Scattered => *offset = rng.below(parcel.length + 1),
            ChunkMutation::OffsetBeyondEnd => *offset = *pick(rng, &[parcel.length, u64::MAX]),
            ChunkMutation::Halved => *bytes = bytes.slice(..bytes.len() / 2),
            ChunkMutation::Emptied => bytes.clear(),
        },
        SnapshotMessage::Received { until, .. } => *until = u64::MAX - rng.below(2),
    }
    message
}

fn mutate_repair_batches(rng: &mut Stream, batches: &mut Vec<Batch>) {
    let Some(batch) = batches.first_mut() else { return };
    match rng.below(6) {
        0 => batch.records = flip_bit(rng, &batch.records),
        1 => batch.first = Offset::new(u64::MAX),
        2 => batch.count = 0,
        3 => batch.count = u32::MAX,
        4 => batch.epoch = batch.epoch.next(),
        _ => batches.extend_from_within(..),
    }
}

fn flip_bit(rng: &mut Stream, bytes: &[u8]) -> Bytes {
    let mut bytes = bytes.to_vec();
    if let Some(last_byte) = bytes.last_mut() {
        *last_byte ^= 1 << rng.below(8);
    }
    bytes.into()
}

/// Returns a fetch or a repair request for a partition that does not exist.
pub(super) fn stray_fetch(rng: &mut Stream) -> Message {
    let fetch = Fetch {
        session: NodeEpoch::default(),
        leader_epoch: *pick(rng, &[LeaderEpoch::default(), REPAIR_EPOCH]),
        at: Offset::new(rng.draw()),
        last_epoch: None,
        knows: Default::default(),
    };
    Message::Records(ReplicaMessage::Fetch(vec![(PartitionId { topic: TopicId::new(1), number: 0 }, fetch)]))
}

/// Returns more empty commands than a leader remembers, and then the first one again, from an earlier store of a node.
pub(super) fn flood_of_forwards(rng: &mut Stream, from: u64, term: Term) -> Message {
    let boot = BootId::new(rng.draw());
    let calls =
        (1..=FLOOD_FORWARD_COUNT).chain([1]).map(|number| CallId { node: node_id(from), boot, number });
    Message::Forwards { term, wanted: calls.map(|call| (call, Proposal::Command(Bytes::new()))).collect() }
}
