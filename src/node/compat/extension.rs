//! The envelope of messages: an unsolicited response to a forwarded proposal, with a log entry for each extension.
//!
//! The call in the response is one of the sender, so the recipient cannot be waiting for it. A release that does not know a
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
use crate::partition::replicas::traffic::Restart;

/// Kinds of log entries: a node's entry in the directory, and a control entry.
const LISTING: u32 = 3;
const CONTROL: u32 = 6;

/// Kinds of control entries that never enter a log. Number new ones from 64, so that they stay apart from those that do.
const INTRODUCTION: u32 = 3;
const BEHIND: u32 = 7;
const INITIAL_STATE: u32 = 8;
const OLDER_CLUSTER: u32 = 11;
const FITNESS: u32 = 64;
const GREETING: u32 = 65;
const SUPERSEDED: u32 = 66;
const SENDER_LINEAGE: u32 = 67;
// Release 0.1.4 uses 68.
const RESTART: u32 = 69;
const EQUAL_AGES: u32 = 70;
const COMMAND_LIMIT: u32 = 71;
const HASH_POLL: u32 = 72;
const SIGHTING: u32 = 73;
const UNREACHED: u32 = 74;
const DISK_QUERY: u32 = 75;
const DISK_REPORT: u32 = 76;

/// A message, or a part of one. Mark a field with user data as [`payload`](crate::payload) describes.
#[derive(Debug, PartialEq)]
pub(super) enum Extension {
    Introduction {
        rules: Rules,
        wants_reply: bool,
    },
    /// Follows an introduction. Releases that do not know it read only the first extension.
    InitialState(u64),
    Behind,
    Fitness(Fitness),
    Greeting(Box<Greeting>),
    Superseded(Lineage),
    /// An encoded message can follow it.
    SenderLineage(Lineage),
    DiskQuery(DiskQuery),
    DiskReport(DiskReport),
    Restart(Restart),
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
            Extension::Introduction { rules, wants_reply } => control(INTRODUCTION, &(rules, wants_reply)),
            Extension::InitialState(hash) => control(INITIAL_STATE, hash),
            Extension::Behind => control(BEHIND, &()),
            Extension::Fitness(fitness) => control(FITNESS, fitness),
            Extension::Greeting(greeting) => control(GREETING, greeting),
            Extension::Superseded(by) => control(SUPERSEDED, by),
            Extension::SenderLineage(lineage) => control(SENDER_LINEAGE, lineage),
            Extension::DiskQuery(query) => control(DISK_QUERY, query),
            Extension::DiskReport(report) => control(DISK_REPORT, report),
            Extension::Restart(restart) => control(RESTART, restart),
            Extension::EqualAges => control(EQUAL_AGES, &()),
            Extension::CommandLimit(limit) => control(COMMAND_LIMIT, limit),
            Extension::HashPoll(poll) => control(HASH_POLL, poll),
            Extension::Sighting(sighting) => control(SIGHTING, sighting),
            Extension::Unreached(members) => control(UNREACHED, members),
            Extension::OlderCluster { node, is_final } => control(OLDER_CLUSTER, &(node, is_final)),
            Extension::ClusterAge { time, node, listing } => {
                codec::encode(&(LISTING, time, node, listing)).into()
            }
        }
    }

    pub(super) fn decode(mut entry: &[u8]) -> Option<Extension> {
        let (kind, time): (u32, ClusterTime) = take(&mut entry)?;
        let extension = match kind {
            LISTING => Extension::ClusterAge { time, node: take(&mut entry)?, listing: take(&mut entry)? },
            CONTROL if time == ClusterTime::default() => match take(&mut entry)? {
                INTRODUCTION => {
                    Extension::Introduction { rules: take(&mut entry)?, wants_reply: take(&mut entry)? }
                }
                INITIAL_STATE => Extension::InitialState(take(&mut entry)?),
                BEHIND => Extension::Behind,
                FITNESS => Extension::Fitness(take(&mut entry)?),
                GREETING => Extension::Greeting(take(&mut entry)?),
                SUPERSEDED => Extension::Superseded(take(&mut entry)?),
                SENDER_LINEAGE => Extension::SenderLineage(take(&mut entry)?),
                RESTART => Extension::Restart(take(&mut entry)?),
                DISK_QUERY => Extension::DiskQuery(take(&mut entry)?),
                DISK_REPORT => Extension::DiskReport(take(&mut entry)?),
                EQUAL_AGES => Extension::EqualAges,
                COMMAND_LIMIT => Extension::CommandLimit(take(&mut entry)?),
                HASH_POLL => Extension::HashPoll(take(&mut entry)?),
                SIGHTING => Extension::Sighting(take(&mut entry)?),
                UNREACHED => Extension::Unreached(take(&mut entry)?),
                OLDER_CLUSTER => {
                    Extension::OlderCluster { node: take(&mut entry)?, is_final: take(&mut entry)? }
                }
                _ => return None,
            },
            _ => return None,
        };
        entry.is_empty().then_some(extension)
    }
}

fn control(kind: u32, fields: &impl Serialize) -> Bytes {
    codec::encode(&(CONTROL, ClusterTime::default(), kind, fields)).into()
}

/// Decodes the next value, and removes its bytes.
fn take<T: DeserializeOwned>(bytes: &mut &[u8]) -> Option<T> {
    let (value, length) = codec::decode_prefix(bytes).ok()?;
    *bytes = &bytes[length..];
    Some(value)
}
