//! Draws the messages of a member's peers. It has its own encoder of datagrams.

use core::net::{IpAddr, Ipv6Addr, SocketAddr};

use rivven_cluster::id::NodeId;
use rivven_cluster::rng::Stream;
use rivven_cluster::swim::{Answer, Card, Epoch, Kind, Known, METADATA_MAX, Question, Record, State, Swim};
use xxhash_rust::xxh3::xxh3_64;

use crate::components::swim::world::{address_of, id_of, slot_of};
use crate::kit::runtime::choice::{below, pick};

/// Wall clock at the start, in seconds.
pub(super) const WALL: u32 = 200_000_000;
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
pub(super) const STATES: [State; 5] = [State::Alive, State::Alive, State::Suspect, State::Dead, State::Left];

/// The other members, which exist only as the senders and subjects of messages.
pub(super) struct Peers {
    pub(super) rng: Stream,
    /// Number of slots that most messages are about. The member itself has the first.
    pub(super) slots: usize,
    /// Receiver of the member's last ping.
    pub(super) pinged: NodeId,
    /// Sequence number of that ping.
    pub(super) sequence: [u8; 4],
}

/// Returns the first record of a member. Every other member uses IPv6, and the first few share a failure domain.
pub(super) fn first_record(id: NodeId) -> Record {
    let mut address = address_of(slot_of(id));
    if id.value().is_multiple_of(2) {
        address = SocketAddr::from((Ipv6Addr::from(0xfd << 120 | u128::from(id.value())), 7946));
    }
    let epoch = Epoch::new(u64::from(WALL) << 32);
    let zone = if id.value() < 8 { 1 } else { 0 };
    Record { id, epoch, address, boot: 1, zone, metadata_version: 0, metadata_hash: 0 }
}

impl Peers {
    pub(super) fn random_member(&mut self) -> NodeId {
        id_of(below(&mut self.rng, self.slots))
    }

    pub(super) fn random_peer(&mut self) -> NodeId {
        id_of(1 + below(&mut self.rng, self.slots - 1))
    }

    /// Draws a record that is mostly close to the one that the member holds.
    pub(super) fn record(&mut self, swim: &Swim, id: NodeId) -> Record {
        let mut record = first_record(id);
        let held = swim.member(id).map_or(record.epoch, |held| held.record.epoch);
        record.epoch =
            Epoch::new(held.value() - 1 + *pick(&mut self.rng, &[0, 1, 1, 1, 2, 2, 1 + (1 << 32)]));
        match self.rng.below(24) {
            0 => record.epoch = Epoch::new(u64::MAX),
            1 => record.epoch = Epoch::new(held.value() + (1 << 21)),
            2 => record.address.set_port(0),
            3..=7 => record.boot = *pick(&mut self.rng, &[0, 2]),
            8..=15 => record.metadata_version = 1,
            _ => {}
        }
        record
    }

    fn records(&mut self, swim: &Swim) -> Vec<Record> {
        let ids: Vec<NodeId> = (0..self.rng.below(4)).map(|_| self.random_member()).collect();
        ids.into_iter().map(|id| self.record(swim, id)).collect()
    }

    fn cards(&mut self, swim: &Swim) -> Vec<Card> {
        self.records(swim).into_iter().map(|record| Card { record, metadata: Vec::new() }).collect()
    }

    fn accused(&mut self, swim: &Swim) -> Vec<(NodeId, Epoch)> {
        self.records(swim).iter().map(|record| (record.id, record.epoch)).collect()
    }

    pub(super) fn question(&mut self, swim: &Swim) -> Question {
        let id = self.random_member();
        match self.rng.below(5) {
            0 => Question::Join(Card { record: self.record(swim, id), metadata: Vec::new() }),
            1 => Question::Ping,
            2 => Question::Metadata,
            3 => Question::Digest(vec![0; *pick(&mut self.rng, &[0, 255, 256, 256])]),
            _ => {
                Question::Exchange { wanted: vec![id], cards: self.cards(swim), accused: self.accused(swim) }
            }
        }
    }

    pub(super) fn answer(&mut self, swim: &Swim, question: &Question) -> Answer {
        match question {
            _ if self.rng.chance(1, 8) => Answer::Refused,
            Question::Join(_) => {
                let own = self.record(swim, swim.id());
                Answer::Welcome { cards: self.cards(swim), known: Some((own.epoch, own.boot)) }
            }
            Question::Ping => Answer::Pong,
            Question::Metadata => {
                Answer::Metadata { version: 2, bytes: vec![2; *pick(&mut self.rng, &[1, METADATA_MAX + 1])] }
            }
            Question::Digest(_) => {
                let state = *pick(&mut self.rng, &STATES);
                let known =
                    self.accused(swim).into_iter().map(|(id, epoch)| Known { id, epoch, state, word: 0 });
                Answer::Differences { buckets: (0..=255).collect(), known: known.collect() }
            }
            Question::Exchange { .. } => {
                Answer::Exchanged { cards: self.cards(swim), accused: self.accused(swim) }
            }
        }
    }

    /// Encodes a valid datagram with these claims. It refers to the member's last ping.
    pub(super) fn datagram(&mut self, source: &Record, kind: Kind, claims: &[(State, Record)]) -> Vec<u8> {
        let mut bytes = b"Rv\x01\0".to_vec();
        bytes.extend(&xxh3_64(b"swim").to_le_bytes()[..4]);
        let number = KINDS.iter().position(|known| *known == kind).expect("all kinds are listed");
        bytes.push(u8::try_from(number).expect("a few kinds"));
        bytes.push(*pick(&mut self.rng, &[0, 1, 2]));
        bytes.extend(source.id.value().to_le_bytes());
        bytes.extend(source.epoch.value().to_le_bytes());
        bytes.extend(source.boot.to_le_bytes());
        bytes.extend([0; 8]);
        bytes.extend(self.sequence);
        bytes.extend([0; 8]);
        // The body of a ping-req fits every kind, because a reader skips the fields that it does not know.
        bytes.push(10);
        bytes.extend(self.pinged.value().to_le_bytes());
        bytes.extend(400_u16.to_le_bytes());
        for (state, record) in claims {
            bytes.extend(encode_claim(source, *state, record));
        }
        bytes
    }
}

fn encode_claim(source: &Record, state: State, record: &Record) -> Vec<u8> {
    let mut bytes = vec![0, 0];
    bytes.extend(record.id.value().to_le_bytes());
    let distance = record.epoch.generation().wrapping_sub(source.epoch.generation()).cast_signed();
    push_varint(&mut bytes, ((distance << 1) ^ (distance >> 31)).cast_unsigned());
    push_varint(&mut bytes, record.epoch.incarnation());
    bytes[0] = match state {
        State::Alive => {
            match record.address.ip() {
                IpAddr::V4(ip) => bytes.extend(ip.octets()),
                IpAddr::V6(ip) => bytes.extend(ip.octets()),
            }
            bytes.extend(record.address.port().to_le_bytes());
            bytes.extend(record.boot.to_le_bytes());
            push_varint(&mut bytes, record.zone.into());
            push_varint(&mut bytes, record.metadata_version);
            bytes.extend(record.metadata_hash.to_le_bytes());
            if record.address.is_ipv6() { 1 } else { 0 }
        }
        State::Suspect => {
            bytes.extend(source.id.value().to_le_bytes());
            2
        }
        State::Dead => 3,
        State::Left => 4,
    };
    bytes[1] = u8::try_from(bytes.len() - 2).expect("a short claim");
    bytes
}

fn push_varint(bytes: &mut Vec<u8>, mut value: u32) {
    while value >= 0x80 {
        bytes.push(value.to_le_bytes()[0] | 0x80);
        value >>= 7;
    }
    bytes.push(value.to_le_bytes()[0]);
}
