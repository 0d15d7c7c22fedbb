//! Draws the messages of a member's peers. It has its own encoder of datagrams.

use core::net::{IpAddr, Ipv6Addr, SocketAddr};

use rivven_cluster::id::NodeId;
use rivven_cluster::rng::Stream;
use rivven_cluster::swim::{Answer, Card, Epoch, Kind, Known, METADATA_MAX, Question, Record, State, Swim};
use xxhash_rust::xxh3::xxh3_64;

use crate::components::swim::world::{address_of, id_of, slot_of};
use crate::kit::runtime::choice::{below, pick};

/// Wall clock at the start, in seconds.
pub(super) const WALL_START_SECONDS: u32 = 200_000_000;
/// The upper half of an epoch is its generation, and the lower half its incarnation.
const GENERATION_SHIFT: u32 = 32;
/// The kinds of datagrams, in the order of their numbers.
pub(super) const KINDS: [Kind; 10] = [
    Kind::Ping,
    Kind::Ack,
    Kind::PingReq,
    Kind::ForwardedAck,
    Kind::Nack,
    Kind::Gossip,
    Kind::HealPing,
    Kind::HealAck,
    Kind::WrongNode,
    Kind::VersionMismatch,
];
/// The states to draw from. `Alive` is twice as likely as the others.
pub(super) const WEIGHTED_STATES: [State; 5] =
    [State::Alive, State::Alive, State::Suspect, State::Dead, State::Left];

/// The other members, which exist only as the senders and subjects of messages.
pub(super) struct Peers {
    pub(super) rng: Stream,
    /// Number of slots that most messages are about. The member under test has slot 0.
    pub(super) slot_count: usize,
    /// Receiver of the member's last ping.
    pub(super) last_ping_target: NodeId,
    /// Sequence number of that ping.
    pub(super) last_ping_sequence: [u8; 4],
}

/// Returns the first record of a member. Members with even IDs use IPv6, and the first few share a failure domain.
pub(super) fn initial_record(id: NodeId) -> Record {
    let mut address = address_of(slot_of(id));
    if id.value().is_multiple_of(2) {
        address = SocketAddr::from((Ipv6Addr::from(0xfd << 120 | u128::from(id.value())), 7946));
    }
    let epoch = Epoch::new(u64::from(WALL_START_SECONDS) << GENERATION_SHIFT);
    let zone = if id.value() < 8 { 1 } else { 0 };
    Record { id, epoch, address, boot: 1, zone, metadata_version: 0, metadata_hash: 0 }
}

impl Peers {
    /// Draws a peer or the member under test.
    pub(super) fn random_member(&mut self) -> NodeId {
        id_of(below(&mut self.rng, self.slot_count))
    }

    pub(super) fn random_peer(&mut self) -> NodeId {
        id_of(1 + below(&mut self.rng, self.slot_count - 1))
    }

    /// Draws a record that is mostly close to the one that the member holds.
    pub(super) fn random_record(&mut self, swim: &Swim, id: NodeId) -> Record {
        let mut record = initial_record(id);
        let held_epoch = swim.member(id).map_or(record.epoch, |member| member.record.epoch);
        let previous_epoch = held_epoch.value() - 1;
        // The result is the previous, the same or the next incarnation, or is in the next generation.
        let increment = *pick(&mut self.rng, &[0, 1, 1, 1, 2, 2, 1 + (1 << GENERATION_SHIFT)]);
        record.epoch = Epoch::new(previous_epoch + increment);
        match self.rng.below(24) {
            0 => record.epoch = Epoch::new(u64::MAX),
            // An implausible jump of the incarnation.
            1 => record.epoch = Epoch::new(held_epoch.value() + (1 << 21)),
            2 => record.address.set_port(0),
            // A process before or after the one of the first record.
            3..=7 => record.boot = *pick(&mut self.rng, &[0, 2]),
            8..=15 => record.metadata_version = 1,
            _ => {}
        }
        record
    }

    fn random_records(&mut self, swim: &Swim) -> Vec<Record> {
        let ids: Vec<NodeId> = (0..self.rng.below(4)).map(|_| self.random_member()).collect();
        ids.into_iter().map(|id| self.random_record(swim, id)).collect()
    }

    fn random_cards(&mut self, swim: &Swim) -> Vec<Card> {
        self.random_records(swim).into_iter().map(|record| Card { record, metadata: Vec::new() }).collect()
    }

    fn random_accusations(&mut self, swim: &Swim) -> Vec<(NodeId, Epoch)> {
        self.random_records(swim).iter().map(|record| (record.id, record.epoch)).collect()
    }

    pub(super) fn random_question(&mut self, swim: &Swim) -> Question {
        let id = self.random_member();
        match self.rng.below(5) {
            0 => Question::Join(Card { record: self.random_record(swim, id), metadata: Vec::new() }),
            1 => Question::Ping,
            2 => Question::Metadata,
            // Only a digest with 256 buckets has the right length.
            3 => Question::Digest(vec![0; *pick(&mut self.rng, &[0, 255, 256, 256])]),
            _ => Question::Exchange {
                wanted: vec![id],
                cards: self.random_cards(swim),
                accused: self.random_accusations(swim),
            },
        }
    }

    pub(super) fn random_answer(&mut self, swim: &Swim, question: &Question) -> Answer {
        match question {
            _ if self.rng.chance(1, 8) => Answer::Refused,
            Question::Join(_) => {
                let own_record = self.random_record(swim, swim.id());
                Answer::Welcome {
                    cards: self.random_cards(swim),
                    known: Some((own_record.epoch, own_record.boot)),
                }
            }
            Question::Ping => Answer::Pong,
            Question::Metadata => {
                Answer::Metadata { version: 2, bytes: vec![2; *pick(&mut self.rng, &[1, METADATA_MAX + 1])] }
            }
            Question::Digest(_) => {
                let state = *pick(&mut self.rng, &WEIGHTED_STATES);
                let no_record_hash = 0;
                let listed_members = self.random_accusations(swim).into_iter().map(|(id, epoch)| Known {
                    id,
                    epoch,
                    state,
                    word: no_record_hash,
                });
                Answer::Differences { buckets: (0..=255).collect(), known: listed_members.collect() }
            }
            Question::Exchange { .. } => {
                Answer::Exchanged { cards: self.random_cards(swim), accused: self.random_accusations(swim) }
            }
        }
    }

    /// Encodes a valid datagram with these claims. It refers to the member's last ping.
    pub(super) fn encode_datagram(
        &mut self,
        source: &Record,
        kind: Kind,
        claims: &[(State, Record)],
    ) -> Vec<u8> {
        let magic_and_version = b"Rv\x01\0";
        let cluster_hash = &xxh3_64(b"swim").to_le_bytes()[..4];
        let kind_number = KINDS.iter().position(|listed| *listed == kind).expect("all kinds are listed");
        // No flag, "settled" or "overwhelmed".
        let flags = *pick(&mut self.rng, &[0, 1, 2]);
        let any_destination = [0; 8];
        let membership_hash = [0; 8];
        let mut bytes = magic_and_version.to_vec();
        bytes.extend(cluster_hash);
        bytes.push(u8::try_from(kind_number).expect("a few kinds"));
        bytes.push(flags);
        bytes.extend(source.id.value().to_le_bytes());
        bytes.extend(source.epoch.value().to_le_bytes());
        bytes.extend(source.boot.to_le_bytes());
        bytes.extend(any_destination);
        bytes.extend(self.last_ping_sequence);
        bytes.extend(membership_hash);
        // The body of a ping-req fits every kind, because a reader skips the fields that it does not know.
        let body_length = 10;
        let nack_after_ms = 400_u16;
        bytes.push(body_length);
        bytes.extend(self.last_ping_target.value().to_le_bytes());
        bytes.extend(nack_after_ms.to_le_bytes());
        for (state, record) in claims {
            bytes.extend(encode_claim(source, *state, record));
        }
        bytes
    }
}

/// Encodes a claim as its tag, its length and its payload.
fn encode_claim(source: &Record, state: State, record: &Record) -> Vec<u8> {
    let mut payload = record.id.value().to_le_bytes().to_vec();
    let generation_delta = record.epoch.generation().wrapping_sub(source.epoch.generation()).cast_signed();
    let zigzag_delta = ((generation_delta << 1) ^ (generation_delta >> 31)).cast_unsigned();
    push_varint(&mut payload, zigzag_delta);
    push_varint(&mut payload, record.epoch.incarnation());
    match state {
        State::Alive => {
            match record.address.ip() {
                IpAddr::V4(ip) => payload.extend(ip.octets()),
                IpAddr::V6(ip) => payload.extend(ip.octets()),
            }
            payload.extend(record.address.port().to_le_bytes());
            payload.extend(record.boot.to_le_bytes());
            push_varint(&mut payload, record.zone.into());
            push_varint(&mut payload, record.metadata_version);
            payload.extend(record.metadata_hash.to_le_bytes());
        }
        // The source is the accuser.
        State::Suspect => payload.extend(source.id.value().to_le_bytes()),
        State::Dead | State::Left => {}
    }
    // A claim that a member is alive has one tag for each address family.
    let tag = match state {
        State::Alive if record.address.is_ipv4() => 0,
        State::Alive => 1,
        State::Suspect => 2,
        State::Dead => 3,
        State::Left => 4,
    };
    let mut bytes = vec![tag, u8::try_from(payload.len()).expect("a short claim")];
    bytes.extend(payload);
    bytes
}

fn push_varint(bytes: &mut Vec<u8>, mut value: u32) {
    while value >= 0x80 {
        bytes.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    bytes.push(value.to_le_bytes()[0]);
}
