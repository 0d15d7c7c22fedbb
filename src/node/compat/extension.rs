//! Extensions: the peer messages that [`Message`](crate::node::Message) has no variant for.
//!
//! `Message::Forwarded` normally carries the reply to a forwarded call. Extensions travel in an unsolicited one, whose reply has one
//! log entry for each extension. Its call ID belongs to the sender, so the recipient cannot be waiting for that reply. A release that
//! does not know an extension drops the message, whereas it would close the stream on an unknown variant of `Message`.
//!
//! A *lineage* is the ID and the *generation* of a cluster. A forced recovery or a restore begins a new generation.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::application::state_machine::Rules;
use crate::base::codec;
use crate::base::id::NodeId;
use crate::cluster_state::directory::Listing;
use crate::cluster_state::lineage::Lineage;
use crate::cluster_state::session::ClusterTime;
use crate::node::protocol::fitness::Fitness;
use crate::node::protocol::message::{Greeting, HashPoll, Sighting};
use crate::partition::controller::{DiskQuery, DiskReport};
use crate::partition::replicas::message::OutOfRangeResponse;

// An extension is encoded like a log entry: the entry type, a timestamp, and the fields. These are the two entry types in use.
const MEMBER_RECORD_ENTRY: u32 = 3;
const CONTROL_ENTRY: u32 = 6;

// The first field of a control entry is its subtype. These subtypes are used only by extensions. Give a new one the next number
// from 64 on, so that it cannot collide with the subtypes in the Raft log.
const INTRODUCTION: u32 = 3;
const BEHIND: u32 = 7;
const INITIAL_STATE: u32 = 8;
const OLDER_CLUSTER: u32 = 11;
const FITNESS: u32 = 64;
const GREETING: u32 = 65;
const SUPERSEDED: u32 = 66;
const SENDER_LINEAGE: u32 = 67;
// Release 0.1.4 uses 68.
const OUT_OF_RANGE_RESPONSE: u32 = 69;
const EQUAL_AGES: u32 = 70;
const COMMAND_LIMIT: u32 = 71;
const HASH_POLL: u32 = 72;
const SIGHTING: u32 = 73;
const UNREACHED: u32 = 74;
const DISK_QUERY: u32 = 75;
const DISK_REPORT: u32 = 76;

/// A peer message, or a part of one. [`PeerMessage`](crate::node::protocol::message::PeerMessage) has the details of most variants.
///
/// A field with user data needs a serde attribute of [`payload`](crate::payload), so that flight recordings redact it.
#[derive(Debug, PartialEq)]
pub(super) enum Extension {
    /// Describes the sender's state machine.
    Introduction {
        /// Its name and its supported versions.
        rules: Rules,
        /// Whether the recipient must respond with its own introduction.
        wants_reply: bool,
    },
    /// The hash of the sender's initial state. It follows an introduction, so earlier releases, which read only the first extension, skip it.
    InitialState(u64),
    /// The sender's state machine lags behind the commit index.
    Behind,
    /// How well the sender would lead: its latencies, its priority, and any obstacle such as a full disk.
    Fitness(Fitness),
    /// The handshake in which two nodes exchange their lineages.
    Greeting(Box<Greeting>),
    /// The sender halts, because it has learned of this later generation of its cluster.
    Superseded(Lineage),
    /// The lineage of the sender. The next entry can be an encoded message, which was sent under this lineage.
    SenderLineage(Lineage),
    DiskQuery(DiskQuery),
    DiskReport(DiskReport),
    OutOfRangeResponse(OutOfRangeResponse),
    /// Split brain: `node` leads an older cluster of the same name, so the recipient must reject writes.
    OlderCluster {
        node: NodeId,
        /// Whether it must do so until it restarts. Otherwise, it does so while the sender repeats this message.
        is_final: bool,
    },
    /// Split brain: lets two clusters of the same name find out which is older.
    ClusterAge {
        /// The age: for how long the sender's cluster has had a leader.
        time: ClusterTime,
        /// The sender's ID.
        node: NodeId,
        /// The sender's member record.
        listing: Listing,
    },
    /// Split brain: both clusters count as equally old.
    EqualAges,
    /// The length in bytes of the longest command that the sender's full disk has space for, or `None` for no limit.
    CommandLimit(Option<u64>),
    /// The recent hashes of the sender's state machine, for the divergence check.
    HashPoll(HashPoll),
    /// What the sender knows about a later generation of its cluster.
    Sighting(Box<Sighting>),
    /// The members that do not respond to the sender.
    Unreached(BTreeSet<NodeId>),
}

impl Extension {
    pub(super) fn encode(&self) -> Bytes {
        match self {
            Extension::Introduction { rules, wants_reply } => {
                encode_control(INTRODUCTION, &(rules, wants_reply))
            }
            Extension::InitialState(hash) => encode_control(INITIAL_STATE, hash),
            Extension::Behind => encode_control(BEHIND, &()),
            Extension::Fitness(fitness) => encode_control(FITNESS, fitness),
            Extension::Greeting(greeting) => encode_control(GREETING, greeting),
            Extension::Superseded(later_lineage) => encode_control(SUPERSEDED, later_lineage),
            Extension::SenderLineage(lineage) => encode_control(SENDER_LINEAGE, lineage),
            Extension::DiskQuery(query) => encode_control(DISK_QUERY, query),
            Extension::DiskReport(report) => encode_control(DISK_REPORT, report),
            Extension::OutOfRangeResponse(response) => encode_control(OUT_OF_RANGE_RESPONSE, response),
            Extension::EqualAges => encode_control(EQUAL_AGES, &()),
            Extension::CommandLimit(limit) => encode_control(COMMAND_LIMIT, limit),
            Extension::HashPoll(poll) => encode_control(HASH_POLL, poll),
            Extension::Sighting(sighting) => encode_control(SIGHTING, sighting),
            Extension::Unreached(members) => encode_control(UNREACHED, members),
            Extension::OlderCluster { node, is_final } => encode_control(OLDER_CLUSTER, &(node, is_final)),
            Extension::ClusterAge { time: age, node, listing } => {
                codec::encode(&(MEMBER_RECORD_ENTRY, age, node, listing)).into()
            }
        }
    }

    pub(super) fn decode(mut entry: &[u8]) -> Option<Extension> {
        let (entry_type, time): (u32, ClusterTime) = decode_next(&mut entry)?;
        let extension = match entry_type {
            // `ClusterAge` is the only member record, and has its age in place of the timestamp.
            MEMBER_RECORD_ENTRY => Extension::ClusterAge {
                time,
                node: decode_next(&mut entry)?,
                listing: decode_next(&mut entry)?,
            },
            // A control entry is an extension only if its timestamp is zero.
            CONTROL_ENTRY if time == ClusterTime::default() => decode_control(&mut entry)?,
            _ => return None,
        };
        let has_trailing_bytes = !entry.is_empty();
        if has_trailing_bytes { None } else { Some(extension) }
    }
}

fn encode_control(subtype: u32, fields: &impl Serialize) -> Bytes {
    codec::encode(&(CONTROL_ENTRY, ClusterTime::default(), subtype, fields)).into()
}

/// Decodes the subtype and the fields of a control entry, and advances `bytes` past them.
fn decode_control(bytes: &mut &[u8]) -> Option<Extension> {
    let subtype: u32 = decode_next(bytes)?;
    Some(match subtype {
        INTRODUCTION => {
            Extension::Introduction { rules: decode_next(bytes)?, wants_reply: decode_next(bytes)? }
        }
        INITIAL_STATE => Extension::InitialState(decode_next(bytes)?),
        BEHIND => Extension::Behind,
        FITNESS => Extension::Fitness(decode_next(bytes)?),
        GREETING => Extension::Greeting(decode_next(bytes)?),
        SUPERSEDED => Extension::Superseded(decode_next(bytes)?),
        SENDER_LINEAGE => Extension::SenderLineage(decode_next(bytes)?),
        OUT_OF_RANGE_RESPONSE => Extension::OutOfRangeResponse(decode_next(bytes)?),
        DISK_QUERY => Extension::DiskQuery(decode_next(bytes)?),
        DISK_REPORT => Extension::DiskReport(decode_next(bytes)?),
        EQUAL_AGES => Extension::EqualAges,
        COMMAND_LIMIT => Extension::CommandLimit(decode_next(bytes)?),
        HASH_POLL => Extension::HashPoll(decode_next(bytes)?),
        SIGHTING => Extension::Sighting(decode_next(bytes)?),
        UNREACHED => Extension::Unreached(decode_next(bytes)?),
        OLDER_CLUSTER => Extension::OlderCluster { node: decode_next(bytes)?, is_final: decode_next(bytes)? },
        _ => return None,
    })
}

/// Decodes the next value, and advances `bytes` past it.
fn decode_next<T: DeserializeOwned>(bytes: &mut &[u8]) -> Option<T> {
    let (value, length) = codec::decode_prefix(bytes).ok()?;
    *bytes = &bytes[length..];
    Some(value)
}
