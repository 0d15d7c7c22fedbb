//! Draws the messages of a member's peers. It encodes datagrams itself, independently of the library.
//!
//! A *slot* is the index of a member in the simulation. A [`Question`] is a request over a stream, and a [`Card`] is a member's
//! record with its metadata. A *claim* is an update that a datagram piggybacks: a member's record and its state.

use core::net::{IpAddr, Ipv6Addr, SocketAddr};

use rivven_cluster::id::NodeId;
use rivven_cluster::rng::Stream;
use rivven_cluster::swim::{Answer, Card, Epoch, Kind, Known, METADATA_MAX, Question, Record, State, Swim};
use xxhash_rust::xxh3::xxh3_64;

use crate::components::swim::world::{PORT, address_of, id_of_slot, slot_of};
use crate::kit::runtime::choice::{below, pick};

/// Wall clock at the start, in seconds.
pub(super) const WALL_START_SECONDS: u32 = 200_000_000;
/// The upper half of an epoch is its generation, and the lower half its incarnation.
const GENERATION_SHIFT: u32 = 32;
/// Twice the largest jump of an incarnation that a member accepts in a claim that it is suspect or dead.
const EXCESSIVE_INCARNATION_JUMP: u64 = 1 << 21;
/// Boot number of a member's initial record. It increases with each start of a process.
const INITIAL_BOOT: u32 = 1;
/// Number of buckets in a valid digest of a table.
pub(super) const DIGEST_BUCKETS: usize = 256;
/// The kinds of datagrams. The index of each is its number on the wire.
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

/// Returns the record with which a member starts.
///
/// Members with even IDs use IPv6. Those with IDs below 8 share a failure domain, and the others have none (zone 0).
pub(super) fn initial_record(id: NodeId) -> Record {
    let mut address = address_of(slot_of(id));
    if id.value().is_multiple_of(2) {
        let unique_local_prefix: u128 = 0xfd << 120;
        address = SocketAddr::from((Ipv6Addr::from(unique_local_prefix | u128::from(id.value())), PORT));
    }
    let epoch = Epoch::new(u64::from(WALL_START_SECONDS) << GENERATION_SHIFT);
    let zone = if id.value() < 8 { 1 } else { 0 };
    Record { id, epoch, address, boot: INITIAL_BOOT, zone, metadata_version: 0, metadata_hash: 0 }
}

impl Peers {
    /// Draws a peer or the member under test.
    pub(super) fn random_peer_or_self(&mut self) -> NodeId {
        id_of_slot(below(&mut self.rng, self.slot_count))
    }

    /// Draws any member but the one under test.
    pub(super) fn random_peer(&mut self) -> NodeId {
        id_of_slot(1 + below(&mut self.rng, self.slot_count - 1))
    }

    /// Draws a record for `id` whose epoch is usually close to the one in the table of `swim`.
    pub(super) fn random_record(&mut self, swim: &Swim, id: NodeId) -> Record {
        let mut record = initial_record(id);
        let table_epoch = swim.member(id).map_or(record.epoch, |member| member.record.epoch);
        let same = table_epoch.value();
        let older = same - 1;
        let newer = same + 1;
        let next_generation = same + (1 << GENERATION_SHIFT);
        record.epoch =
            Epoch::new(*pick(&mut self.rng, &[older, same, same, same, newer, newer, next_generation]));
        // Two thirds of the records deviate in one more way.
        match self.rng.below(24) {
            // An epoch that cannot be refuted.
            0 => record.epoch = Epoch::new(u64::MAX),
            1 => record.epoch = Epoch::new(table_epoch.value() + EXCESSIVE_INCARNATION_JUMP),
            // An address that cannot be dialed.
            2 => record.address.set_port(0),
            // An earlier or a later process.
            3..=7 => record.boot = *pick(&mut self.rng, &[INITIAL_BOOT - 1, INITIAL_BOOT + 1]),
            // The member has published metadata.
            8..=15 => record.metadata_version = 1,
            _ => {}
        }
        record
    }

    fn random_records(&mut self, swim: &Swim) -> Vec<Record> {
        let ids: Vec<NodeId> = (0..self.rng.below(4)).map(|_| self.random_peer_or_self()).collect();
        ids.into_iter().map(|id| self.random_record(swim, id)).collect()
    }

    /// Draws records with empty metadata.
    fn random_cards(&mut self, swim: &Swim) -> Vec<Card> {
        self.random_records(swim).into_iter().map(|record| Card { record, metadata: Vec::new() }).collect()
    }

    /// Draws the IDs and epochs of some members.
    fn random_member_epochs(&mut self, swim: &Swim) -> Vec<(NodeId, Epoch)> {
        self.random_records(swim).iter().map(|record| (record.id, record.epoch)).collect()
    }

    pub(super) fn random_question(&mut self, swim: &Swim) -> Question {
        let id = self.random_peer_or_self();
        match self.rng.below(5) {
            0 => Question::Join(Card { record: self.random_record(swim, id), metadata: Vec::new() }),
            1 => Question::Ping,
            2 => Question::Metadata,
            3 => {
                // Half of the digests are too short.
                let bucket_count =
                    *pick(&mut self.rng, &[0, DIGEST_BUCKETS - 1, DIGEST_BUCKETS, DIGEST_BUCKETS]);
                Question::Digest(vec![0; bucket_count])
            }
            _ => Question::Exchange {
                wanted: vec![id],
                cards: self.random_cards(swim),
                accused: self.random_member_epochs(swim),
            },
        }
    }

    pub(super) fn random_answer(&mut self, swim: &Swim, question: &Question) -> Answer {
        if self.rng.chance(1, 8) {
            return Answer::Refused;
        }
        match question {
            Question::Join(_) => {
                // The responder pretends to know an earlier process of the joining member.
                let earlier_record = self.random_record(swim, swim.id());
                Answer::Welcome {
                    cards: self.random_cards(swim),
                    known: Some((earlier_record.epoch, earlier_record.boot)),
                }
            }
            Question::Ping => Answer::Pong,
            Question::Metadata => {
                // Half of the answers are too long.
                let length = *pick(&mut self.rng, &[1, METADATA_MAX + 1]);
                // The version is newer than that of any record. The content is arbitrary.
                Answer::Metadata { version: 2, bytes: vec![2; length] }
            }
            Question::Digest(_) => {
                let state = *pick(&mut self.rng, &WEIGHTED_STATES);
                // `word` is the hash of the member's record, or 0 if the responder has no record.
                let no_record_hash = 0;
                let listed_members = self.random_member_epochs(swim).into_iter().map(|(id, epoch)| Known {
                    id,
                    epoch,
                    state,
                    word: no_record_hash,
                });
                let all_buckets = (0..=u8::MAX).collect();
                Answer::Differences { buckets: all_buckets, known: listed_members.collect() }
            }
            Question::Exchange { .. } => {
                Answer::Exchanged { cards: self.random_cards(swim), accused: self.random_member_epochs(swim) }
            }
        }
    }

    /// Encodes a valid datagram with these claims. It has the sequence number and the target of the member's last ping.
    pub(super) fn encode_datagram(
        &mut self,
        source: &Record,
        kind: Kind,
        claims: &[(State, Record)],
    ) -> Vec<u8> {
        // The magic "Rv", and version 1.0.
        let magic_and_version = b"Rv\x01\0";
        let cluster_hash = &xxh3_64(b"swim").to_le_bytes()[..4];
        let kind_number = KINDS.iter().position(|listed| *listed == kind).expect("all kinds are listed");
        // Either no flag, or 1 (the sender's gossip queue is empty), or 2 (that queue has a lasting backlog).
        let flags = *pick(&mut self.rng, &[0, 1, 2]);
        let any_destination = [0; 8];
        let arbitrary_membership_hash = [0; 8];
        let mut bytes = magic_and_version.to_vec();
        bytes.extend(cluster_hash);
        bytes.push(u8::try_from(kind_number).expect("a few kinds"));
        bytes.push(flags);
        bytes.extend(source.id.value().to_le_bytes());
        bytes.extend(source.epoch.value().to_le_bytes());
        bytes.extend(source.boot.to_le_bytes());
        bytes.extend(any_destination);
        bytes.extend(self.last_ping_sequence);
        bytes.extend(arbitrary_membership_hash);
        // The body of a ping-req fits every kind, because a reader skips the fields that it does not know.
        // Its fields are the target (8 bytes) and `nack_after_ms` (2 bytes).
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
    // Zigzag encoding maps small signed numbers to small unsigned ones, as in Protocol Buffers.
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

/// Appends a value in LEB128: seven bits per byte, lowest first.
fn push_varint(bytes: &mut Vec<u8>, mut value: u32) {
    const CONTINUATION_BIT: u8 = 0x80;
    while value >= u32::from(CONTINUATION_BIT) {
        bytes.push(value.to_le_bytes()[0] | CONTINUATION_BIT);
        value >>= 7;
    }
    bytes.push(value.to_le_bytes()[0]);
}
