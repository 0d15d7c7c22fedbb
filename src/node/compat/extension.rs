//! The envelope of messages: an unsolicited response to a forwarded proposal, with a log entry for each extension.
//!
//! The call ID in the response is the sender's own, so the recipient cannot be waiting for it. A release that does not know an
//! extension drops the message, whereas it would close the stream on an unknown variant of a message.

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

// An extension is encoded like a log entry of one of these two kinds.
const MEMBER_RECORD_ENTRY: u32 = 3;
const CONTROL_ENTRY: u32 = 6;

// Kinds of control entries that are only extensions. Number new ones from 64, apart from the kinds that enter a log.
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

/// A message, or a part of one. [`PeerMessage`](crate::node::protocol::message::PeerMessage) documents the variants that it shares.
///
/// Mark a field with user data as [`payload`](crate::payload) describes.
#[derive(Debug, PartialEq)]
pub(super) enum Extension {
    Introduction {
        rules: Rules,
        wants_reply: bool,
    },
    /// The hash of the sender's initial state, which follows an introduction. Releases that do not know it read only the first extension.
    InitialState(u64),
    Behind,
    Fitness(Fitness),
    Greeting(Box<Greeting>),
    Superseded(Lineage),
    /// The lineage of the sender. The encoded message that it applies to can follow.
    SenderLineage(Lineage),
    DiskQuery(DiskQuery),
    DiskReport(DiskReport),
    OutOfRangeResponse(OutOfRangeResponse),
    OlderCluster {
        node: NodeId,
        is_final: bool,
    },
    ClusterAge {
        time: ClusterTime,
        node: NodeId,
        listing: Listing,
    },
    EqualAges,
    CommandLimit(Option<u64>),
    HashPoll(HashPoll),
    Sighting(Box<Sighting>),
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
            Extension::ClusterAge { time, node, listing } => {
                codec::encode(&(MEMBER_RECORD_ENTRY, time, node, listing)).into()
            }
        }
    }

    pub(super) fn decode(mut entry: &[u8]) -> Option<Extension> {
        let (kind, time): (u32, ClusterTime) = decode_next(&mut entry)?;
        let extension = match kind {
            MEMBER_RECORD_ENTRY => Extension::ClusterAge {
                time,
                node: decode_next(&mut entry)?,
                listing: decode_next(&mut entry)?,
            },
            // An extension has no timestamp, unlike a control entry in the log.
            CONTROL_ENTRY if time == ClusterTime::default() => match decode_next(&mut entry)? {
                INTRODUCTION => Extension::Introduction {
                    rules: decode_next(&mut entry)?,
                    wants_reply: decode_next(&mut entry)?,
                },
                INITIAL_STATE => Extension::InitialState(decode_next(&mut entry)?),
                BEHIND => Extension::Behind,
                FITNESS => Extension::Fitness(decode_next(&mut entry)?),
                GREETING => Extension::Greeting(decode_next(&mut entry)?),
                SUPERSEDED => Extension::Superseded(decode_next(&mut entry)?),
                SENDER_LINEAGE => Extension::SenderLineage(decode_next(&mut entry)?),
                OUT_OF_RANGE_RESPONSE => Extension::OutOfRangeResponse(decode_next(&mut entry)?),
                DISK_QUERY => Extension::DiskQuery(decode_next(&mut entry)?),
                DISK_REPORT => Extension::DiskReport(decode_next(&mut entry)?),
                EQUAL_AGES => Extension::EqualAges,
                COMMAND_LIMIT => Extension::CommandLimit(decode_next(&mut entry)?),
                HASH_POLL => Extension::HashPoll(decode_next(&mut entry)?),
                SIGHTING => Extension::Sighting(decode_next(&mut entry)?),
                UNREACHED => Extension::Unreached(decode_next(&mut entry)?),
                OLDER_CLUSTER => Extension::OlderCluster {
                    node: decode_next(&mut entry)?,
                    is_final: decode_next(&mut entry)?,
                },
                _ => return None,
            },
            _ => return None,
        };
        entry.is_empty().then_some(extension)
    }
}

fn encode_control(kind: u32, fields: &impl Serialize) -> Bytes {
    codec::encode(&(CONTROL_ENTRY, ClusterTime::default(), kind, fields)).into()
}

/// Decodes the next value, and removes its bytes.
fn decode_next<T: DeserializeOwned>(bytes: &mut &[u8]) -> Option<T> {
    let (value, length) = codec::decode_prefix(bytes).ok()?;
    *bytes = &bytes[length..];
    Some(value)
}
