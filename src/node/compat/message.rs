//! Translates between the released [`Message`] and the node's own [`PeerMessage`].
//!
//! `Message` cannot gain variants. Later kinds of messages therefore travel as values that earlier releases never send: as
//! readiness probes, as state transfers, or, for most, as an [`Extension`]. [`PeerMessage`] says what each message means.

use std::sync::Arc;

use bytes::Bytes;

use super::envelope::{self, Tagged};
use super::extension::Extension;
use super::{records, token};
use crate::base::id::{BootId, LogIndex, NodeId, Term};
use crate::cluster_state::session::Proposal;
use crate::node::protocol::message::{Introduction, PeerMessage, Probe, StateMessage};
use crate::node::protocol::request::Submitted;
use crate::node::{CallId, Message, Reply, SnapshotMessage, SnapshotMeta};
use crate::partition::replicas::message::ReplicaMessage;
use crate::raft::{Content, Entry, Membership, Position};

/// A readiness probe travels as a `ReadIndex` whose call number has this bit set. The other bits are the probe's send time.
const PROBE_BIT: u64 = 1 << 63;

/// A call number that is never assigned. It marks an extension, or an item of `Forwards` that is not a proposal.
pub(super) const NO_CALL_NUMBER: u64 = 0;

// The kinds of a `StateMessage`, which transfers a state on disk. It travels as a chunk (`Part`) of a snapshot at index 0, which
// cannot exist. The snapshot's `length` carries the kind, and the chunk's `offset` carries the request number or the log index.
const STATE_REQUEST: u64 = 1;
const STATE_CHUNK: u64 = 2;
const WANTS_SNAPSHOT: u64 = 3;

pub(in crate::node) fn decode(from: NodeId, message: Message) -> PeerMessage {
    match message {
        Message::Formation(message) => PeerMessage::Formation(message),
        Message::Raft(message) => PeerMessage::Raft(message),
        // `Forward` passes one proposal to the leader, `Forwards` a batch of them, and `Forwarded` is the response.
        Message::Forward { call, term, proposal } => PeerMessage::Forward { call, term, proposal },
        Message::Forwards { term, wanted: items } => {
            PeerMessage::Forwards { term, proposals: attach_senders(items) }
        }
        // No node responds to its own call, so this form is free to carry extensions: the messages of later releases.
        Message::Forwarded { call, reply } if call.node == from => {
            decode_extensions(call.boot, &reply).unwrap_or(PeerMessage::Unknown)
        }
        Message::Forwarded { call, reply } => PeerMessage::Forwarded { call, reply },
        Message::Transfer(message) => match decode_state_message(&message) {
            Some(message) => PeerMessage::StateTransfer(message),
            None => PeerMessage::Snapshot(message),
        },
        Message::ReadIndex(call) => match decode_probe(call) {
            Some(probe) => PeerMessage::Probe(probe),
            None => PeerMessage::ReadIndex(call),
        },
        Message::ReadIndexAt { call, index } => match decode_probe(call) {
            Some(probe) => PeerMessage::ProbeResponse { probe, commit: index },
            None => PeerMessage::ReadIndexAt { call, index },
        },
        // A join request, and its response.
        Message::Announce { listing, life, proves } => PeerMessage::Announce { listing, life, proves },
        Message::Notice { to, token, notice } => {
            PeerMessage::Notice { to, token: token::decode(token), notice }
        }
        Message::Meet { address: gossip_address } => PeerMessage::Meet { address: gossip_address },
        Message::Dismissed { node: removed_node } => PeerMessage::Dismissed { node: removed_node },
        Message::Beat(heartbeat) => PeerMessage::Beat(heartbeat),
        Message::Alterations(isr_changes) => PeerMessage::Alterations(isr_changes),
        Message::Records(message) => records::decode(message),
    }
}

/// Encodes a message that node `from` sends in its process `boot`.
pub(in crate::node) fn encode(message: PeerMessage, from: NodeId, boot: BootId) -> Message {
    let unused_call_id = CallId { node: from, boot, number: NO_CALL_NUMBER };
    let no_position = Position::default();
    let single_extension = |extension| encode_extensions(unused_call_id, no_position, [extension]);
    match message {
        PeerMessage::Formation(message) => Message::Formation(message),
        PeerMessage::Raft(message) => Message::Raft(message),
        PeerMessage::Forward { call, term, proposal } => Message::Forward { call, term, proposal },
        PeerMessage::Forwards { term, proposals } => {
            Message::Forwards { term, wanted: insert_sender_items(proposals, unused_call_id) }
        }
        PeerMessage::Forwarded { call, reply } => Message::Forwarded { call, reply },
        PeerMessage::Snapshot(message) => Message::Transfer(message),
        PeerMessage::StateTransfer(message) => Message::Transfer(encode_state_message(message)),
        PeerMessage::ReadIndex(call) => Message::ReadIndex(call),
        PeerMessage::ReadIndexAt { call, index } => Message::ReadIndexAt { call, index },
        PeerMessage::Probe(probe) => Message::ReadIndex(encode_probe(probe)),
        PeerMessage::ProbeResponse { probe, commit } => {
            Message::ReadIndexAt { call: encode_probe(probe), index: commit }
        }
        PeerMessage::Announce { listing, life, proves } => Message::Announce { listing, life, proves },
        PeerMessage::Notice { to, token, notice } => {
            Message::Notice { to, token: token::encode(token), notice }
        }
        PeerMessage::Meet { address: gossip_address } => Message::Meet { address: gossip_address },
        PeerMessage::Dismissed { node: removed_node } => Message::Dismissed { node: removed_node },
        PeerMessage::Beat(heartbeat) => Message::Beat(heartbeat),
        PeerMessage::Alterations(isr_changes) => Message::Alterations(isr_changes),
        PeerMessage::Replicas(ReplicaMessage::OutOfRangeResponse(response)) => {
            single_extension(Extension::OutOfRangeResponse(response))
        }
        PeerMessage::Replicas(message) => Message::Records(records::encode_replica_message(message)),
        PeerMessage::Repair(message) => Message::Records(records::encode_repair(message)),
        PeerMessage::Introduction(Introduction {
            boot: introduced_boot,
            rules,
            initial_state,
            wants_reply,
        }) => {
            let extensions = [Extension::Introduction { rules, wants_reply }]
                .into_iter()
                .chain(initial_state.map(Extension::InitialState));
            encode_extensions(CallId { boot: introduced_boot, ..unused_call_id }, no_position, extensions)
        }
        PeerMessage::Behind => single_extension(Extension::Behind),
        PeerMessage::EqualAges => single_extension(Extension::EqualAges),
        PeerMessage::Fitness(fitness) => single_extension(Extension::Fitness(fitness)),
        PeerMessage::CommandLimit(limit) => single_extension(Extension::CommandLimit(limit)),
        PeerMessage::HashPoll(poll) => single_extension(Extension::HashPoll(poll)),
        PeerMessage::Greeting(greeting) => single_extension(Extension::Greeting(greeting)),
        PeerMessage::Sighting(sighting) => single_extension(Extension::Sighting(sighting)),
        PeerMessage::Unreached(members) => single_extension(Extension::Unreached(members)),
        PeerMessage::Superseded(later_lineage) => single_extension(Extension::Superseded(later_lineage)),
        PeerMessage::DiskQuery(query) => single_extension(Extension::DiskQuery(query)),
        PeerMessage::DiskReport(report) => single_extension(Extension::DiskReport(report)),
        PeerMessage::OlderCluster { node, is_final } => {
            single_extension(Extension::OlderCluster { node, is_final })
        }
        PeerMessage::ClusterAge { time, listing, applied } => {
            encode_extensions(unused_call_id, applied, [Extension::ClusterAge { time, node: from, listing }])
        }
        // A message without extensions decodes as `Unknown` again.
        PeerMessage::Unknown => encode_extensions(unused_call_id, no_position, []),
    }
}

impl Message {
    /// Returns whether this is a chunk of a snapshot.
    pub(crate) fn is_snapshot_chunk(&self) -> bool {
        let Message::Transfer(chunk @ SnapshotMessage::Part { .. }) = self else { return false };
        decode_state_message(chunk).is_none()
    }

    /// Returns whether this is a readiness probe or its answer.
    #[doc(hidden)]
    #[must_use]
    pub fn is_probe(&self) -> bool {
        let (Message::ReadIndex(call) | Message::ReadIndexAt { call, .. }) = self else { return false };
        decode_probe(*call).is_some()
    }
}

/// Packs extensions into a `Forwarded` message, as one log entry each. Their position `at` matters only for `ClusterAge`,
/// where it is the sender's last applied position.
fn encode_extensions(call: CallId, at: Position, extensions: impl IntoIterator<Item = Extension>) -> Message {
    let entries =
        extensions.into_iter().map(|extension| Entry { at, content: Content::Command(extension.encode()) });
    Message::Forwarded { call, reply: Box::new(Reply::Entries(entries.collect())) }
}

fn decode_extensions(boot: BootId, reply: &Reply) -> Option<PeerMessage> {
    let Reply::Entries(entries) = reply else { return None };
    let (first_entry, other_entries) = entries.split_first()?;
    let decode_entry = |entry: &Entry| Extension::decode(entry.command()?);
    Some(match decode_entry(first_entry)? {
        Extension::Introduction { rules, wants_reply } => {
            let second_extension = other_entries.first().and_then(decode_entry);
            // The hash of the initial state is optional, and follows as an extension of its own.
            let initial_state =
                if let Some(Extension::InitialState(hash)) = second_extension { Some(hash) } else { None };
            PeerMessage::Introduction(Introduction { boot, rules, initial_state, wants_reply })
        }
        // These are only parts of other messages.
        Extension::InitialState(_) | Extension::SenderLineage(_) => return None,
        Extension::Behind => PeerMessage::Behind,
        Extension::EqualAges => PeerMessage::EqualAges,
        Extension::Fitness(fitness) => PeerMessage::Fitness(fitness),
        Extension::CommandLimit(limit) => PeerMessage::CommandLimit(limit),
        Extension::HashPoll(poll) => PeerMessage::HashPoll(poll),
        Extension::Greeting(greeting) => PeerMessage::Greeting(greeting),
        Extension::Sighting(sighting) => PeerMessage::Sighting(sighting),
        Extension::Unreached(members) => PeerMessage::Unreached(members),
        Extension::Superseded(later_lineage) => PeerMessage::Superseded(later_lineage),
        Extension::DiskQuery(query) => PeerMessage::DiskQuery(query),
        Extension::DiskReport(report) => PeerMessage::DiskReport(report),
        Extension::OutOfRangeResponse(response) => {
            PeerMessage::Replicas(ReplicaMessage::OutOfRangeResponse(response))
        }
        Extension::OlderCluster { node, is_final } => PeerMessage::OlderCluster { node, is_final },
        Extension::ClusterAge { time, listing, .. } => {
            PeerMessage::ClusterAge { time, listing, applied: first_entry.at }
        }
    })
}

/// Returns the items of a `Forwards` message, which has no field for the authenticated client of each proposal, its *sender*.
///
/// A pseudo-proposal that names the sender is inserted wherever the sender changes.
fn insert_sender_items(
    proposals: Vec<(CallId, Submitted)>,
    unused_call_id: CallId,
) -> Vec<(CallId, Proposal)> {
    let mut items = Vec::with_capacity(proposals.len() + 1);
    let mut previous_sender = None;
    for (call, Submitted { sender, proposal }) in proposals {
        if let Some(sender) = sender
            && previous_sender.as_ref() != Some(&sender)
        {
            items.push((unused_call_id, Proposal::Command(envelope::encode(&Tagged::Sender(*sender)))));
            previous_sender = Some(sender);
        }
        items.push((call, proposal));
    }
    items
}

/// Reverses [`insert_sender_items`].
fn attach_senders(items: Vec<(CallId, Proposal)>) -> Vec<(CallId, Submitted)> {
    let mut proposals = Vec::with_capacity(items.len());
    let mut current_sender = None;
    for (call, proposal) in items {
        let is_proposal = call.number != NO_CALL_NUMBER;
        if is_proposal {
            proposals.push((call, Submitted { sender: current_sender.clone(), proposal }));
        } else if let Some(bytes) = proposal.command()
            && let Some(Tagged::Sender(sender)) = Tagged::decode(bytes)
        {
            current_sender = Some(Arc::new(sender));
        } else {
            // The item names its sender in a form that this release cannot decode.
            current_sender = None;
        }
    }
    proposals
}

fn encode_probe(probe: Probe) -> CallId {
    CallId { node: probe.node, boot: probe.boot, number: PROBE_BIT | probe.sent_micros }
}

fn decode_probe(call: CallId) -> Option<Probe> {
    let CallId { node, boot, number } = call;
    let is_probe = number & PROBE_BIT != 0;
    is_probe.then_some(Probe { node, boot, sent_micros: number & !PROBE_BIT })
}

fn encode_state_message(message: StateMessage) -> SnapshotMessage {
    let (kind, offset, bytes) = match message {
        StateMessage::Request(request_number, request) => (STATE_REQUEST, request_number, request),
        StateMessage::Chunk(request_number, chunk) => (STATE_CHUNK, request_number, chunk),
        StateMessage::WantsSnapshot(index) => (WANTS_SNAPSHOT, index.value(), Bytes::new()),
    };
    // All fields but `length` are zero or empty.
    let meta = SnapshotMeta {
        term: Term::default(),
        at: Position::default(),
        membership: Membership::default(),
        length: kind,
        checksum: 0,
    };
    SnapshotMessage::Part { parcel: meta, offset, bytes }
}

fn decode_state_message(message: &SnapshotMessage) -> Option<StateMessage> {
    let SnapshotMessage::Part { parcel: meta, offset, bytes } = message else { return None };
    let is_real_snapshot = meta.at != Position::default();
    if is_real_snapshot {
        return None;
    }
    let kind = meta.length;
    match kind {
        STATE_REQUEST => Some(StateMessage::Request(*offset, bytes.clone())),
        STATE_CHUNK => Some(StateMessage::Chunk(*offset, bytes.clone())),
        WANTS_SNAPSHOT => Some(StateMessage::WantsSnapshot(LogIndex::new(*offset))),
        _ => None,
    }
}
