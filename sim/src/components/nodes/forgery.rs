//! Variants of genuine messages that a node can recognize as invalid or repeated, so that all rules still hold.

use bytes::Bytes;
use rivven_cluster::id::{BootId, LeaderEpoch, NodeEpoch, NodeId, Offset, PartitionId, Term, TopicId};
use rivven_cluster::node::{CallId, Message, Reply, SnapshotMessage};
use rivven_cluster::partition::replica::io::{Batch, Fetch};
use rivven_cluster::partition::replicas::io::Message as ReplicaMessage;
use rivven_cluster::rng::Stream;
use rivven_cluster::session::Proposal;

use super::settings::NON_MEMBER;
use crate::cluster::world::identities::node_id;
use crate::kit::runtime::choice::pick;

/// Leader epoch of a fetch with which a node asks another replica for a copy of damaged records.
const REPAIR_EPOCH: LeaderEpoch = LeaderEpoch::new(u64::MAX);
/// Call number of an item of `Forwards` that is not a proposal, but names the sender of the following proposals.
const SENDER_ITEM_NUMBER: u64 = 0;
/// Number of copies that a burst makes of a snapshot chunk or an ISR change.
const BURST_COPY_COUNT: usize = 50;
/// Number of forwarded commands in a flood. It exceeds the 16,384 that a leader remembers to detect duplicates.
const FLOOD_FORWARD_COUNT: u64 = 16_400;
/// Maximum length of the name of a rack.
pub(super) const RACK_BYTES_MAX: usize = 255;

/// A change to a chunk of a snapshot.
#[derive(Clone, Copy, Eq, PartialEq)]
enum ChunkMutation {
    HugeLength,
    FlippedBit,
    /// Many copies of the chunk arrive, at random offsets.
    Scattered,
    OffsetBeyondEnd,
    Halved,
    Emptied,
}

impl ChunkMutation {
    /// Draws a mutation. The width of each range is its weight.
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

/// Returns forged variants of a message, which are delivered before the genuine one.
#[expect(clippy::wildcard_enum_match_arm, reason = "the other messages are only repeated")]
pub(super) fn variants(rng: &mut Stream, from: NodeId, mut message: Message) -> Vec<Message> {
    match &mut message {
        // A chunk of a snapshot, or its acknowledgment.
        Message::Transfer(transfer) => {
            let mutation = ChunkMutation::random(rng);
            let copy_count = if mutation == ChunkMutation::Scattered { BURST_COPY_COUNT } else { 1 };
            return (0..copy_count)
                .map(|_| Message::Transfer(mutate_transfer(rng, mutation, transfer.clone())))
                .collect();
        }
        Message::Beat(heartbeat) if rng.chance(1, 2) => heartbeat.registration.node = node_id(NON_MEMBER),
        Message::Beat(heartbeat) => heartbeat.registration.rack = Some("r".repeat(RACK_BYTES_MAX + 1)),
        // A batch of ISR changes gets many duplicates, or a leader that is not a member.
        Message::Alterations(isr_changes) if rng.chance(1, 2) => {
            *isr_changes = vec![isr_changes[0].clone(); BURST_COPY_COUNT];
        }
        Message::Alterations(isr_changes) => isr_changes[0].leader = node_id(NON_MEMBER),
        // A batch of proposals that a follower forwards to the leader.
        Message::Forwards { wanted: proposals, .. } => {
            let (call, proposal) = &mut proposals[0];
            // The name of the sender becomes undecodable.
            if call.number == SENDER_ITEM_NUMBER {
                *proposal = Proposal::Command("no sender".into());
            }
        }
        // A single forwarded proposal.
        Message::Forward { call, proposal, .. } if call.boot == BootId::new(1) => {
            // The sender runs its first process, and the copy claims to be from an even earlier one. It may arrive before
            // or after the first genuine call.
            call.boot = BootId::new(0);
            *proposal = Proposal::Command(Bytes::new());
        }
        // The leader's reply to a forwarded proposal.
        Message::Forwarded { call, reply } => {
            // The reply names a call of its own sender, so the receiver must not match it to a pending call.
            call.node = from;
            **reply = Reply::Expired;
        }
        // The responses to fetches, one for each partition. Only those to repair requests are changed.
        Message::Records(ReplicaMessage::Fetched(deliveries)) => {
            for delivery in deliveries {
                let answered_fetch = &mut delivery.fetched.fetch;
                if answered_fetch.leader_epoch != REPAIR_EPOCH {
                    continue;
                }
                // Half of the responses also name the wrong offset.
                let offset_error = rng.below(2);
                answered_fetch.at = answered_fetch.at.plus(offset_error);
                mutate_repair_batches(rng, &mut delivery.records);
            }
        }
        // The request is only repeated, four times.
        Message::ReadIndex(_) => return vec![message; 4],
        _ => {}
    }
    vec![message]
}

/// Applies `mutation` to a chunk. An acknowledgment instead claims far more bytes than the snapshot has.
fn mutate_transfer(
    rng: &mut Stream,
    mutation: ChunkMutation,
    mut message: SnapshotMessage,
) -> SnapshotMessage {
    match &mut message {
        SnapshotMessage::Part { parcel: snapshot, offset, bytes } => match mutation {
            ChunkMutation::HugeLength => snapshot.length = u64::MAX,
            ChunkMutation::FlippedBit => *bytes = flip_bit(rng, bytes),
            ChunkMutation::Scattered => *offset = rng.below(snapshot.length + 1),
            ChunkMutation::OffsetBeyondEnd => *offset = *pick(rng, &[snapshot.length, u64::MAX]),
            ChunkMutation::Halved => *bytes = bytes.slice(..bytes.len() / 2),
            ChunkMutation::Emptied => bytes.clear(),
        },
        SnapshotMessage::Received { until: received_bytes, .. } => *received_bytes = u64::MAX - rng.below(2),
    }
    message
}

/// Corrupts the first batch of a repair, or repeats all batches.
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
        // The high watermark and the log start that the follower knows.
        knows: (Offset::default(), Offset::default()),
    };
    let unknown_partition = PartitionId { topic: TopicId::new(1), number: 0 };
    Message::Records(ReplicaMessage::Fetch(vec![(unknown_partition, fetch)]))
}

/// Forwards more empty commands than a leader remembers, and then the first one again.
pub(super) fn flood_of_forwards(rng: &mut Stream, from: NodeId, term: Term) -> Message {
    // With a random boot ID, the calls seem to come from another disk of the node, and do not displace its genuine calls.
    let boot = BootId::new(rng.draw());
    let call_numbers = (1..=FLOOD_FORWARD_COUNT).chain([1]);
    let proposals =
        call_numbers.map(|number| (CallId { node: from, boot, number }, Proposal::Command(Bytes::new())));
    Message::Forwards { term, wanted: proposals.collect() }
}
