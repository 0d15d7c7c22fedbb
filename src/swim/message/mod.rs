//! The wire format of SWIM datagrams.
//!
//! In an idle cluster, a datagram is little more than its header. In a busy one, each datagram should carry as many
//! updates as possible. SWIM therefore uses a compact custom format instead of serde. All numbers are little-endian.
//!
//! ```text
//! offset  bytes  field
//!      0      2  magic "Rv"
//!      2      1  major version
//!      3      1  minor version
//!      4      4  cluster tag
//!      8      1  kind
//!      9      1  flags
//!     10      8  source ID
//!     18      8  source epoch
//!     26      4  source boot number
//!     30      8  destination ID, or 0 for any member at the address
//!     38      4  sequence number
//!     42      8  membership hash
//!     50      1  length of the body
//!     51         body, then updates until the end: type (1 byte), length (1 byte), payload
//! ```
//!
//! An [`Epoch`] is SWIM's incarnation number, extended by a *generation*: the start time of the member. The *boot number* tells
//! two processes with the same ID apart.
//!
//! The body and each update carry their length. So a reader can skip an unknown type of update, and a
//! later minor version can append fields to a known one. A datagram of an unknown major version is rejected as
//! a whole, and answered with the supported versions. A datagram is parsed completely before any of it is
//! applied: if its last update is truncated, it changes nothing.

use core::net::SocketAddr;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::epoch::Epoch;
use super::member::{CompactAddress, NO_METADATA_VERSION, Record};
use crate::base::id::{ClusterName, NodeId};

/// Protocol version (major, minor). Members with different major versions cannot communicate.
pub const VERSION: (u8, u8) = (MAJOR_VERSION, MINOR_VERSION);
pub(super) const MAJOR_VERSION: u8 = 1;
const MINOR_VERSION: u8 = 0;

/// Maximum size of a member's metadata in bytes.
pub const METADATA_MAX: usize = 64 * 1024;
/// Maximum size in bytes of metadata that is gossiped inline. Larger metadata is fetched separately.
pub const METADATA_INLINE_MAX: usize = 64;
/// Maximum number of updates in a datagram.
pub(super) const UPDATES_MAX: usize = 128;

/// Sequence number of a datagram whose response, if any, is not matched with it.
pub(super) const NO_SEQUENCE: u32 = 0;

const MAGIC: [u8; 2] = *b"Rv";
const HEADER_BYTES: usize = 50;
const KIND_OFFSET: usize = 8;
const BODY_LENGTH_OFFSET: usize = HEADER_BYTES;
const BODY_OFFSET: usize = BODY_LENGTH_OFFSET + 1;

/// Destination ID of a datagram for any member at the address. No member has this ID.
const ANY_DESTINATION: u64 = 0;

/// Bit in a byte of a varint that is set if another byte follows.
const VARINT_CONTINUES: u8 = 0x80;

// Types of updates.
const UPDATE_ALIVE_V4: u8 = 0;
const UPDATE_ALIVE_V6: u8 = 1;
const UPDATE_SUSPECT: u8 = 2;
const UPDATE_DEAD: u8 = 3;
const UPDATE_LEFT: u8 = 4;
const LAST_KNOWN_UPDATE_TYPE: u8 = UPDATE_LEFT;

/// Bit of [`Header::is_settled`] in the flags.
const FLAG_SETTLED: u8 = 1;

/// Bit of [`Header::has_lasting_backlog`] in the flags.
const FLAG_LASTING_BACKLOG: u8 = 2;

/// Returns the tag of a cluster, with which datagrams of other clusters are recognized.
///
/// This only detects mistakes. The certificates are what protects clusters from each other.
pub(super) fn cluster_tag_of(cluster: &ClusterName) -> [u8; 4] {
    let hash = xxh3_64(cluster.as_str().as_bytes()).to_le_bytes();
    [hash[0], hash[1], hash[2], hash[3]]
}

/// Returns the hash that identifies a version of the metadata.
pub(crate) fn hash_metadata(metadata: &[u8]) -> u32 {
    let hash = xxh3_64(metadata).to_le_bytes();
    u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]])
}

/// Kind of a datagram.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Kind {
    /// Checks that the receiver is alive.
    Ping,
    /// Acknowledges a ping.
    Ack,
    /// Asks the receiver to ping another member (SWIM §3.1: ping-req).
    PingReq,
    /// Response to a ping-req: the target acknowledged the indirect probe.
    ForwardedAck,
    /// Response to a ping-req: the target has not responded yet, but the helper itself is alive.
    Nack,
    /// Membership updates without a probe.
    Gossip,
    /// Pings a member that the sender considers dead, or an unreachable seed, so that it can refute the claim.
    HealPing,
    /// Acknowledges a heal ping, and carries the record of the sender.
    HealAck,
    /// Reports that a datagram was addressed to a different member than the one at this address.
    WrongNode,
    /// The sender does not support the version of the receiver.
    VersionMismatch,
}

/// All kinds, in the order of their numbers in a datagram.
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

impl Kind {
    /// Reads the kind from the header of a datagram, without validating the rest.
    #[must_use]
    pub fn of_datagram(bytes: &[u8]) -> Option<Kind> {
        let number = bytes.get(KIND_OFFSET)?;
        Kind::from_number(*number)
    }

    fn from_number(number: u8) -> Option<Kind> {
        KINDS.get(usize::from(number)).copied()
    }

    /// Returns the number of this kind in a datagram.
    pub(super) fn number(self) -> usize {
        match self {
            Kind::Ping => 0,
            Kind::Ack => 1,
            Kind::PingReq => 2,
            Kind::ForwardedAck => 3,
            Kind::Nack => 4,
            Kind::Gossip => 5,
            Kind::HealPing => 6,
            Kind::HealAck => 7,
            Kind::WrongNode => 8,
            Kind::VersionMismatch => 9,
        }
    }
}

/// Header of a datagram.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Header {
    /// Tag of the sender's cluster, from [`cluster_tag_of`].
    pub(super) cluster_tag: [u8; 4],
    pub(super) kind: Kind,
    /// The sender's gossip queue has been empty for a while, so gossip will not repair a different membership hash.
    pub(super) is_settled: bool,
    /// The sender's gossip queue has been too long for a while, so anti-entropy is faster than gossip.
    pub(super) has_lasting_backlog: bool,
    pub(super) source: NodeId,
    pub(super) source_epoch: Epoch,
    pub(super) source_boot: u32,
    /// The intended receiver. `None` means any member at the address.
    pub(super) destination: Option<NodeId>,
    /// Number that matches a response with its ping.
    pub(super) sequence: u32,
    pub(super) membership_hash: u64,
}

impl Header {
    fn flags(&self) -> u8 {
        let settled = if self.is_settled { FLAG_SETTLED } else { 0 };
        let lasting_backlog = if self.has_lasting_backlog { FLAG_LASTING_BACKLOG } else { 0 };
        settled | lasting_backlog
    }
}

/// Additional fields that some kinds have after the header.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Body {
    /// No fields.
    Empty,
    /// The member to ping, and the time after which the receiver (the *helper*) sends a nack if no ack came. The
    /// helper looks up the address itself, because the one that the requester knows may be outdated or forged.
    PingReq { target: NodeId, nack_after_ms: u16 },
    /// The target of the ping-req that a forwarded ack or a nack responds to.
    PingReqResponse { target: NodeId },
    /// Range of the supported major versions.
    Versions { min: u8, max: u8 },
}

/// Update about a member.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Update<'a> {
    Alive { record: Record, metadata: Option<&'a [u8]> },
    Suspect { id: NodeId, epoch: Epoch, accuser: NodeId },
    Dead { id: NodeId, epoch: Epoch },
    Left { id: NodeId, epoch: Epoch },
}

/// Reason for rejecting a whole datagram.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Malformed {
    /// The datagram ends too early.
    #[error("the datagram is truncated")]
    Truncated,
    /// The datagram is longer than the protocol allows.
    #[error("the datagram is too long")]
    TooLong,
    /// The datagram does not belong to this protocol.
    #[error("the datagram does not belong to this protocol")]
    Magic,
    /// The datagram has an unsupported major version.
    #[error("the datagram has an unsupported version")]
    Version,
    /// The kind is unknown, or the body does not match it.
    #[error("the kind of the datagram is unknown, or its body does not match it")]
    Kind,
    /// An update, a node ID or a number is invalid.
    #[error("an update, a node id or a number in the datagram is invalid")]
    Update,
}

/// Datagram that was parsed completely.
#[derive(Clone, Copy, Debug)]
pub(super) struct Datagram<'a> {
    pub(super) header: Header,
    pub(super) body: Body,
    update_bytes: &'a [u8],
}

impl<'a> Datagram<'a> {
    /// Parses a datagram, including all of its updates.
    pub(super) fn parse(bytes: &'a [u8]) -> Result<Datagram<'a>, Malformed> {
        let mut reader = Reader::new(bytes);
        let header = reader.header()?;
        let body_length = reader.byte()?;
        let body_bytes = reader.take(usize::from(body_length))?;
        let body = Reader::new(body_bytes).body(header.kind)?;
        let datagram = Datagram { header, body, update_bytes: reader.rest };
        // The updates are only validated here. `Datagram::updates` parses them again when they are applied.
        let mut updates = datagram.updates();
        while updates.try_next()?.is_some() {}
        Ok(datagram)
    }

    pub(super) fn has_no_updates(&self) -> bool {
        self.update_bytes.is_empty()
    }

    /// Returns the updates of known types, at most [`UPDATES_MAX`].
    pub(super) fn updates(&self) -> Updates<'a> {
        let base_generation = self.header.source_epoch.generation();
        Updates { reader: Reader::new(self.update_bytes), base_generation, update_budget: UPDATES_MAX }
    }
}

/// Iterator over the updates of a datagram.
///
/// The functions that parse an update are `inline(always)`. Otherwise each update is copied several times on its way
/// through them, which takes more than half of the time for a datagram full of updates.
pub(super) struct Updates<'a> {
    reader: Reader<'a>,
    /// Generation in the sender's epoch. The generations in the updates are encoded as differences from it.
    base_generation: u32,
    /// Number of updates that may still be read, of [`UPDATES_MAX`].
    update_budget: usize,
}

impl<'a> Updates<'a> {
    /// Reads the next update of a known type, or returns `None` at the end.
    #[inline(always)]
    fn try_next(&mut self) -> Result<Option<Update<'a>>, Malformed> {
        while !self.reader.rest.is_empty() && self.update_budget > 0 {
            self.update_budget -= 1;
            if let Some(update) = self.reader.next_update(self.base_generation)? {
                return Ok(Some(update));
            }
        }
        Ok(None)
    }
}

impl<'a> Iterator for Updates<'a> {
    type Item = Update<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Update<'a>> {
        // `Datagram::parse` has validated the updates, so there is no error.
        self.try_next().unwrap_or(None)
    }
}

/// Reads the fields of a datagram from the front of a byte slice.
#[derive(Clone, Copy)]
struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    #[inline(always)]
    fn new(bytes: &'a [u8]) -> Reader<'a> {
        Reader { rest: bytes }
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8], Malformed> {
        let (taken, rest) = self.rest.split_at_checked(length).ok_or(Malformed::Truncated)?;
        self.rest = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], Malformed> {
        let (taken, rest) = self.rest.split_first_chunk().ok_or(Malformed::Truncated)?;
        self.rest = rest;
        Ok(*taken)
    }

    fn byte(&mut self) -> Result<u8, Malformed> {
        let [byte] = self.array()?;
        Ok(byte)
    }

    fn node_id(&mut self) -> Result<NodeId, Malformed> {
        NodeId::new(u64::from_le_bytes(self.array()?)).ok_or(Malformed::Update)
    }

    /// Reads a number of at most 32 bits: seven bits per byte, the lowest first. Nearly all are one byte long.
    #[inline(always)]
    fn varint(&mut self) -> Result<u32, Malformed> {
        match self.rest.split_first() {
            Some((byte, rest)) if *byte & VARINT_CONTINUES == 0 => {
                self.rest = rest;
                Ok(u32::from(*byte))
            }
            Some(_) | None => self.long_varint(),
        }
    }

    /// The slow path of `varint`, for up to five bytes.
    fn long_varint(&mut self) -> Result<u32, Malformed> {
        let mut value = 0_u64;
        for shift in [0, 7, 14, 21, 28] {
            let byte = self.byte()?;
            value |= u64::from(byte & !VARINT_CONTINUES) << shift;
            if byte & VARINT_CONTINUES == 0 {
                return u32::try_from(value).map_err(|_| Malformed::Update);
            }
        }
        Err(Malformed::Update)
    }

    /// Reads an epoch: the difference of its generation from `base_generation`, which is small, then its incarnation.
    #[inline(always)]
    fn epoch(&mut self, base_generation: u32) -> Result<Epoch, Malformed> {
        let generation = base_generation.wrapping_add_signed(unzigzag(self.varint()?));
        let incarnation = self.varint()?;
        Ok(Epoch::from_parts(generation, incarnation))
    }

    #[inline(always)]
    fn address(&mut self, is_v6: bool) -> Result<SocketAddr, Malformed> {
        if is_v6 {
            let ip = self.array()?;
            return Ok(CompactAddress { ip, port: u16::from_le_bytes(self.array()?) }.to_socket_addr());
        }
        let ip: [u8; 4] = self.array()?;
        Ok(SocketAddr::from((ip, u16::from_le_bytes(self.array()?))))
    }

    /// Reads the header. Of another major version, only a [`Kind::VersionMismatch`] is accepted.
    fn header(&mut self) -> Result<Header, Malformed> {
        if !self.rest.starts_with(&MAGIC) {
            return Err(if self.rest.len() < MAGIC.len() { Malformed::Truncated } else { Malformed::Magic });
        }
        let header_bytes: [u8; HEADER_BYTES] = self.array()?;
        let mut header_reader = Reader::new(&header_bytes[MAGIC.len()..]);
        let [major, _minor] = header_reader.array()?;
        let cluster = header_reader.array()?;
        let kind = Kind::from_number(header_reader.byte()?);
        let flags = header_reader.byte()?;
        let source = header_reader.node_id()?;
        if major != MAJOR_VERSION && kind != Some(Kind::VersionMismatch) {
            return Err(Malformed::Version);
        }
        Ok(Header {
            cluster_tag: cluster,
            kind: kind.ok_or(Malformed::Kind)?,
            is_settled: flags & FLAG_SETTLED != 0,
            has_lasting_backlog: flags & FLAG_LASTING_BACKLOG != 0,
            source,
            source_epoch: Epoch::new(u64::from_le_bytes(header_reader.array()?)),
            source_boot: u32::from_le_bytes(header_reader.array()?),
            // `ANY_DESTINATION` becomes `None`.
            destination: NodeId::new(u64::from_le_bytes(header_reader.array()?)),
            sequence: u32::from_le_bytes(header_reader.array()?),
            membership_hash: u64::from_le_bytes(header_reader.array()?),
        })
    }

    fn body(mut self, kind: Kind) -> Result<Body, Malformed> {
        Ok(match kind {
            Kind::Ping | Kind::Ack | Kind::Gossip | Kind::HealPing | Kind::HealAck | Kind::WrongNode => {
                Body::Empty
            }
            Kind::PingReq => {
                Body::PingReq { target: self.node_id()?, nack_after_ms: u16::from_le_bytes(self.array()?) }
            }
            Kind::ForwardedAck | Kind::Nack => Body::PingReqResponse { target: self.node_id()? },
            Kind::VersionMismatch => Body::Versions { min: self.byte()?, max: self.byte()? },
        })
    }

    /// Reads the next update. Returns `None` if its type belongs to a later version.
    #[inline(always)]
    fn next_update(&mut self, base_generation: u32) -> Result<Option<Update<'a>>, Malformed> {
        let [update_type, payload_length] = self.array()?;
        let payload = self.take(usize::from(payload_length))?;
        if update_type > LAST_KNOWN_UPDATE_TYPE {
            return Ok(None);
        }
        Reader::new(payload).update_payload(update_type, base_generation).map(Some)
    }

    #[inline(always)]
    fn update_payload(mut self, update_type: u8, base_generation: u32) -> Result<Update<'a>, Malformed> {
        let id = self.node_id()?;
        let epoch = self.epoch(base_generation)?;
        Ok(match update_type {
            UPDATE_ALIVE_V4 | UPDATE_ALIVE_V6 => {
                let address = self.address(update_type == UPDATE_ALIVE_V6)?;
                let boot = u32::from_le_bytes(self.array()?);
                let zone = u16::try_from(self.varint()?).map_err(|_| Malformed::Update)?;
                let metadata_version = self.varint()?;
                let has_metadata = metadata_version != NO_METADATA_VERSION;
                // Without metadata, the hash is not sent, and is 0 in the record.
                let metadata_hash = if has_metadata { u32::from_le_bytes(self.array()?) } else { 0 };
                // Inline metadata takes the rest of the update.
                let metadata = if has_metadata && !self.rest.is_empty() { Some(self.rest) } else { None };
                let record = Record { id, epoch, address, boot, zone, metadata_version, metadata_hash };
                Update::Alive { record, metadata }
            }
            UPDATE_SUSPECT => Update::Suspect { id, epoch, accuser: self.node_id()? },
            UPDATE_DEAD => Update::Dead { id, epoch },
            // Only `UPDATE_LEFT` remains, because `next_update` skips higher types.
            _ => Update::Left { id, epoch },
        })
    }
}

/// Maps a signed difference to a number that is small if its magnitude is, as in Protocol Buffers.
fn zigzag(difference: i32) -> u32 {
    ((difference << 1) ^ (difference >> 31)).cast_unsigned()
}

fn unzigzag(value: u32) -> i32 {
    (value >> 1).cast_signed() ^ -(value & 1).cast_signed()
}

/// Writes one datagram into a buffer, from front to back.
pub(super) struct Writer {
    bytes: Vec<u8>,
    bytes_max: usize,
    /// Generation in the sender's epoch. The generations in the updates are encoded as differences from it.
    base_generation: u32,
    update_count: usize,
}

impl Writer {
    /// Begins a datagram of at most `bytes_max` bytes in the buffer `bytes`, whose content is discarded.
    pub(super) fn begin(mut bytes: Vec<u8>, bytes_max: usize, header: &Header, body: Body) -> Writer {
        bytes.clear();
        bytes.resize(BODY_OFFSET, 0);
        // The module documentation lists the offsets.
        let header_bytes: &mut [u8; BODY_OFFSET] = bytes.first_chunk_mut().expect("it was just made so long");
        header_bytes[..2].copy_from_slice(&MAGIC);
        header_bytes[2] = MAJOR_VERSION;
        header_bytes[3] = MINOR_VERSION;
        header_bytes[4..8].copy_from_slice(&header.cluster_tag);
        header_bytes[KIND_OFFSET] = u8::try_from(header.kind.number()).expect("there are few kinds");
        header_bytes[9] = header.flags();
        header_bytes[10..18].copy_from_slice(&header.source.value().to_le_bytes());
        header_bytes[18..26].copy_from_slice(&header.source_epoch.value().to_le_bytes());
        header_bytes[26..30].copy_from_slice(&header.source_boot.to_le_bytes());
        let destination = header.destination.map_or(ANY_DESTINATION, NodeId::value);
        header_bytes[30..38].copy_from_slice(&destination.to_le_bytes());
        header_bytes[38..42].copy_from_slice(&header.sequence.to_le_bytes());
        header_bytes[42..HEADER_BYTES].copy_from_slice(&header.membership_hash.to_le_bytes());
        let base_generation = header.source_epoch.generation();
        let mut writer = Writer { bytes, bytes_max, base_generation, update_count: 0 };
        writer.write_body(body);
        let body_length = writer.bytes.len() - BODY_OFFSET;
        writer.bytes[BODY_LENGTH_OFFSET] = u8::try_from(body_length).expect("a body is short");
        writer
    }

    fn write_body(&mut self, body: Body) {
        match body {
            Body::Empty => {}
            Body::PingReq { target, nack_after_ms } => {
                self.write_node_id(target);
                self.bytes.extend_from_slice(&nack_after_ms.to_le_bytes());
            }
            Body::PingReqResponse { target } => self.write_node_id(target),
            Body::Versions { min, max } => self.bytes.extend_from_slice(&[min, max]),
        }
    }

    /// Appends an update if it fits. Returns whether it did.
    pub(super) fn try_push(&mut self, update: &Update<'_>) -> bool {
        if self.update_count == UPDATES_MAX {
            return false;
        }
        let update_start = self.bytes.len();
        // The type and the length are filled in below.
        self.bytes.extend_from_slice(&[0, 0]);
        let payload_start = self.bytes.len();
        let update_type = self.write_update_payload(update);
        let Ok(payload_length) = u8::try_from(self.bytes.len() - payload_start) else {
            self.bytes.truncate(update_start);
            return false;
        };
        if self.bytes.len() > self.bytes_max {
            self.bytes.truncate(update_start);
            return false;
        }
        self.bytes[update_start] = update_type;
        self.bytes[update_start + 1] = payload_length;
        self.update_count += 1;
        true
    }

    /// Returns the finished datagram.
    pub(super) fn finish(self) -> Vec<u8> {
        self.bytes
    }

    /// Writes the payload of an update, and returns its type.
    fn write_update_payload(&mut self, update: &Update<'_>) -> u8 {
        match *update {
            Update::Alive { record, metadata } => {
                self.write_id_and_epoch(record.id, record.epoch);
                self.write_address(record.address);
                self.bytes.extend_from_slice(&record.boot.to_le_bytes());
                self.write_varint(u32::from(record.zone));
                self.write_varint(record.metadata_version);
                if record.metadata_version != NO_METADATA_VERSION {
                    self.bytes.extend_from_slice(&record.metadata_hash.to_le_bytes());
                    self.bytes.extend_from_slice(metadata.unwrap_or_default());
                }
                if record.address.is_ipv6() { UPDATE_ALIVE_V6 } else { UPDATE_ALIVE_V4 }
            }
            Update::Suspect { id, epoch, accuser } => {
                self.write_id_and_epoch(id, epoch);
                self.write_node_id(accuser);
                UPDATE_SUSPECT
            }
            Update::Dead { id, epoch } => {
                self.write_id_and_epoch(id, epoch);
                UPDATE_DEAD
            }
            Update::Left { id, epoch } => {
                self.write_id_and_epoch(id, epoch);
                UPDATE_LEFT
            }
        }
    }

    fn write_id_and_epoch(&mut self, id: NodeId, epoch: Epoch) {
        self.write_node_id(id);
        let generation_difference = epoch.generation().wrapping_sub(self.base_generation).cast_signed();
        self.write_varint(zigzag(generation_difference));
        self.write_varint(epoch.incarnation());
    }

    fn write_node_id(&mut self, id: NodeId) {
        self.bytes.extend_from_slice(&id.value().to_le_bytes());
    }

    fn write_varint(&mut self, mut value: u32) {
        while value >= u32::from(VARINT_CONTINUES) {
            let [low, ..] = value.to_le_bytes();
            self.bytes.push(low | VARINT_CONTINUES);
            value >>= 7;
        }
        let [low, ..] = value.to_le_bytes();
        self.bytes.push(low);
    }

    fn write_address(&mut self, address: SocketAddr) {
        let compact = CompactAddress::of(address);
        // An IPv4 address is the last four bytes of its mapped form.
        let ip = if address.is_ipv6() { &compact.ip[..] } else { &compact.ip[12..] };
        self.bytes.extend_from_slice(ip);
        self.bytes.extend_from_slice(&compact.port.to_le_bytes());
    }
}

#[cfg(test)]
mod tests;
