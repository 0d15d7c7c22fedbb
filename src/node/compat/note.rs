//! The envelope of messages: an unsolicited response to a forwarded proposal, with a log entry for each note.
//!
//! The call in the response is one of the sender, so the recipient cannot be waiting for it. A release that does not know a
//! note drops the message, whereas it would close the stream on an unknown variant of a message.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::application::state_machine::Rules;
use crate::base::codec;
use crate::base::id::NodeId;
use crate::cluster_state::directory::Listing;
use crate::cluster_state::session::ClusterTime;

/// Kinds of log entries: a node's entry in the directory, and a control entry.
const LISTING: u32 = 3;
const CONTROL: u32 = 6;

/// Kinds of control entries that never enter a log. Number new ones from 64, so that they stay apart from those that do.
const INTRODUCTION: u32 = 3;
const BEHIND: u32 = 7;
const INITIAL_STATE: u32 = 8;
const OLDER_CLUSTER: u32 = 11;

/// A message, or a part of one. Mark a field with user data as [`payload`](crate::payload) describes.
#[derive(Debug, PartialEq)]
pub(super) enum Note {
    Introduction {
        rules: Rules,
        asks: bool,
    },
    /// Follows an introduction. Releases that do not know it read only the first note.
    InitialState(u64),
    Behind,
    OlderCluster {
        node: NodeId,
        is_final: bool,
    },
    ClusterAge {
        time: ClusterTime,
        node: NodeId,
        listing: Listing,
    },
}

impl Note {
    pub(super) fn encode(&self) -> Bytes {
        match self {
            Note::Introduction { rules, asks } => control(INTRODUCTION, &(rules, asks)),
            Note::InitialState(hash) => control(INITIAL_STATE, hash),
            Note::Behind => control(BEHIND, &()),
            Note::OlderCluster { node, is_final } => control(OLDER_CLUSTER, &(node, is_final)),
            Note::ClusterAge { time, node, listing } => codec::encode(&(LISTING, time, node, listing)).into(),
        }
    }

    pub(super) fn decode(mut entry: &[u8]) -> Option<Note> {
        let (kind, time): (u32, ClusterTime) = take(&mut entry)?;
        let note = match kind {
            LISTING => Note::ClusterAge { time, node: take(&mut entry)?, listing: take(&mut entry)? },
            CONTROL if time == ClusterTime::default() => match take(&mut entry)? {
                INTRODUCTION => Note::Introduction { rules: take(&mut entry)?, asks: take(&mut entry)? },
                INITIAL_STATE => Note::InitialState(take(&mut entry)?),
                BEHIND => Note::Behind,
                OLDER_CLUSTER => Note::OlderCluster { node: take(&mut entry)?, is_final: take(&mut entry)? },
                _ => return None,
            },
            _ => return None,
        };
        entry.is_empty().then_some(note)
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
