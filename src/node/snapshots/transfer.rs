//! Transfers snapshots from a leader to a follower, in acknowledged chunks that do not delay Raft's own messages.
//!
//! The leader keeps a [window](crate::base::flow) of chunks in flight. When the follower falls silent, the leader sends an empty
//! chunk as a probe, and an acknowledgement without progress then shows that chunks were lost. The leader resumes at that offset.
//! A lost chunk or a broken connection therefore costs only the chunks in flight, and so does a new or restarted leader that has
//! the same snapshot.
//!
//! The follower receives one snapshot at a time, and accepts chunks only from the leader of its
//! term. It buffers a few that arrive out of order. The complete state must match the checksum that the first chunk announced.
//!
//! The follower reports a transfer as complete only after it has restored the state. While it saves the state, which
//! may take long, it acknowledges all bytes without reporting completion.
//!
//! The leader sends a snapshot only to nodes that it lists as members, because raft-rs drops any other. If the latest
//! snapshot predates the node's membership, the leader first builds a new one.
//!
//! A follower keeps received chunks in memory, so after a restart its first response restarts the transfer. It drops
//! the chunks when its log has passed the snapshot.
//!
//! In the released messages, a chunk is a [`SnapshotMessage::Part`], whose `parcel` is the snapshot's metadata, and an
//! acknowledgement is a [`SnapshotMessage::Received`]. [`Refusal::SnapshotBehind`] means that the log already covers a snapshot.

use core::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{SnapshotTask, Snapshots};
use crate::base::flow::Window;
use crate::base::id::{LogIndex, NodeId, Term};
use crate::base::payload;
use crate::base::primitives::{to_u64, to_usize};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::formation::FormationState;
use crate::node::context::Context;
use crate::node::membership::join::JoinState;
use crate::node::parts::Part;
use crate::node::protocol::message::PeerMessage;
use crate::node::{SnapshotMessage, SnapshotMeta};
use crate::raft::{self, Position, Refusal, Snapshot};

/// Maximum number of chunks in flight to one follower.
const CHUNKS_IN_FLIGHT_MAX: u64 = 32;
/// Time after which a silent follower gets a probe, in election timeouts.
const PROBE_AFTER_ELECTION_TIMEOUTS: u32 = 2;
/// Maximum number of probes without progress, after which the transfer fails.
const PROBES_MAX: u32 = 5;

/// Snapshot that is being sent.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct OutgoingTransfer {
    meta: SnapshotMeta,
    #[serde(serialize_with = "payload::snapshot")]
    state: Bytes,
    /// Number of bytes that the follower has acknowledged.
    acknowledged_bytes: u64,
    /// Number of bytes that were sent.
    sent_bytes: u64,
    window: Window,
    /// Time of the next probe.
    timeout_at: Instant,
    /// Number of probes that timeouts have caused since the last progress.
    retries: u32,
    /// Whether a probe was sent since the last acknowledgement.
    is_probing: bool,
    /// Time of an extra probe, after the follower was reported unreachable.
    reconnect_probe_at: Option<Instant>,
}

impl OutgoingTransfer {
    /// Sends chunks until the window is full. A snapshot is never empty: it begins with the cluster state.
    fn send_chunks(&mut self, cx: &mut Context, to: NodeId) {
        let window_bytes = to_u64(self.window.limit_bytes());
        let chunk_bytes = cx.config.limits.snapshot_part_bytes.clamp(1, to_u64(self.window.chunk_bytes()));
        let in_flight_bytes_max = window_bytes.min(CHUNKS_IN_FLIGHT_MAX * chunk_bytes);
        let window_end = self.acknowledged_bytes + in_flight_bytes_max;
        while self.sent_bytes < self.meta.length.min(window_end) {
            let offset = self.sent_bytes;
            let chunk_end = self.meta.length.min(offset + chunk_bytes);
            let bytes = self.state.slice(to_usize(offset)..to_usize(chunk_end));
            let meta = self.meta.clone();
            cx.send_to(to, PeerMessage::Snapshot(SnapshotMessage::Part { parcel: meta, offset, bytes }));
            self.sent_bytes = chunk_end;
        }
    }

    /// Sends an empty chunk at the end of the snapshot, to ask a silent follower for an acknowledgement.
    fn send_probe(&mut self, cx: &mut Context, to: NodeId) {
        self.is_probing = true;
        let meta = self.meta.clone();
        let offset = self.meta.length;
        cx.send_to(
            to,
            PeerMessage::Snapshot(SnapshotMessage::Part { parcel: meta, offset, bytes: Bytes::new() }),
        );
    }
}

/// Snapshot that is being received.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct IncomingTransfer {
    from: NodeId,
    meta: SnapshotMeta,
    state: ReceivedPrefix,
    /// Chunks that have overtaken an earlier one, by offset.
    early_chunks: SortedMap<u64, SnapshotChunk>,
}

/// The received prefix of a state. It stays in the chunks in which it arrived, so that a copy of the node's state for the
/// flight recorder can share them.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct ReceivedPrefix {
    chunks: Vec<SnapshotChunk>,
    /// Total length of the chunks in bytes.
    length: u64,
}

/// The bytes of one chunk.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct SnapshotChunk(#[serde(serialize_with = "payload::part")] Bytes);

impl ReceivedPrefix {
    fn push(&mut self, chunk: SnapshotChunk) {
        let SnapshotChunk(bytes) = &chunk;
        self.length += to_u64(bytes.len());
        self.chunks.push(chunk);
    }

    fn into_chunks(self) -> Vec<Bytes> {
        self.chunks.into_iter().map(|SnapshotChunk(chunk)| chunk).collect()
    }
}

impl IncomingTransfer {
    /// Buffers a chunk, and moves all buffered chunks that continue the received prefix into it.
    fn add_chunk(&mut self, offset: u64, bytes: &[u8]) {
        let is_within_snapshot = to_u64(bytes.len()) <= self.meta.length.saturating_sub(offset);
        let is_duplicate = offset < self.state.length;
        if !is_within_snapshot || bytes.is_empty() || is_duplicate {
            return;
        }
        self.early_chunks.insert(offset, SnapshotChunk(Bytes::copy_from_slice(bytes)));
        while let Some((chunk_offset, chunk)) =
            self.early_chunks.pop_first_if(|chunk_offset, _| *chunk_offset <= self.state.length)
        {
            // A chunk that overlaps the prefix is dropped.
            if chunk_offset == self.state.length {
                self.state.push(chunk);
            }
        }
        // A full buffer drops the chunk that is furthest ahead.
        if to_u64(self.early_chunks.len()) >= CHUNKS_IN_FLIGHT_MAX {
            self.early_chunks.pop_last();
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
enum TransferOutcome {
    Arrived,
    Failed,
}

/// The fields of a [`SnapshotMessage::Part`].
struct IncomingChunk {
    meta: SnapshotMeta,
    offset: u64,
    bytes: Bytes,
}

/// A snapshot whose chunks have all arrived.
pub(in crate::node) struct CompleteTransfer {
    pub(in crate::node) from: NodeId,
    pub(in crate::node) meta: SnapshotMeta,
    pub(in crate::node) chunks: Vec<Bytes>,
}

/// Snapshot transfers from and to this node.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Transfers {
    outgoing: SortedMap<NodeId, OutgoingTransfer>,
    incoming: Option<IncomingTransfer>,
    /// Nodes that join the cluster, with the index that this leader had applied when it learned of their admission.
    admission_indexes: SortedMap<NodeId, LogIndex>,
}

impl Transfers {
    /// Returns the lowest index of a snapshot with which a joining node may begin.
    pub(in crate::node) fn first_snapshot_index_min(&self, node: NodeId) -> Option<LogIndex> {
        self.admission_indexes.get(&node).copied()
    }

    pub(in crate::node) fn is_sending_to(&self, node: NodeId) -> bool {
        self.outgoing.contains_key(&node)
    }

    /// Iterates over the nodes that receive a snapshot, each with the index of that snapshot.
    pub(in crate::node) fn outgoing_snapshot_indexes(&self) -> impl Iterator<Item = (NodeId, LogIndex)> {
        self.outgoing.iter().map(|(node, outgoing)| (*node, outgoing.meta.at.index))
    }

    /// Iterates over the states that are being sent.
    pub(in crate::node) fn outgoing_states(&self) -> impl Iterator<Item = &Bytes> {
        self.outgoing.values().map(|outgoing| &outgoing.state)
    }

    /// Begins to send the latest snapshot to `to`, as Raft has requested. Returns `false` if a later snapshot is needed, because
    /// this one does not list `to` as a member.
    pub(in crate::node) fn try_send_snapshot(&mut self, cx: &mut Context, to: NodeId) -> bool {
        let is_member = cx.snapshot.as_ref().is_some_and(|snapshot| snapshot.membership.contains(to));
        if is_member {
            self.start_transfer(cx, to);
        } else {
            cx.handle_raft(raft::Input::SnapshotSent { to, arrived: false });
        }
        is_member
    }

    /// Begins to send the first snapshot to a joining node. Returns `false` if a later snapshot is needed.
    ///
    /// That node does not take part in consensus yet, so Raft cannot know what it lacks. The snapshot must not be
    /// older than its admission: an older one may list it as the voter that it was before its disk was damaged.
    pub(in crate::node) fn try_send_first_snapshot(&mut self, cx: &mut Context, to: NodeId) -> bool {
        if self.is_sending_to(to) {
            return true;
        }
        let admission_index = *self.admission_indexes.entry(to).or_insert(cx.applied);
        let is_recent_enough =
            cx.snapshot.as_ref().is_some_and(|snapshot| snapshot.at.index >= admission_index);
        if is_recent_enough {
            self.start_transfer(cx, to);
        }
        is_recent_enough
    }

    fn start_transfer(&mut self, cx: &mut Context, to: NodeId) {
        let Some(snapshot) = &cx.snapshot else { return };
        let Some(soft_state) = cx.soft_state() else { return };
        let meta = SnapshotMeta {
            term: soft_state.term,
            at: snapshot.at,
            membership: snapshot.membership.clone(),
            length: to_u64(snapshot.state.len()),
            checksum: cx.jobs.latest_checksum(&snapshot.state),
        };
        let mut outgoing = OutgoingTransfer {
            meta,
            state: snapshot.state.clone(),
            acknowledged_bytes: 0,
            sent_bytes: 0,
            window: Window::default(),
            timeout_at: cx.now + probe_timeout(cx),
            retries: 0,
            is_probing: false,
            reconnect_probe_at: None,
        };
        outgoing.send_chunks(cx, to);
        if let Some(previous_transfer) = self.outgoing.insert(to, outgoing) {
            discard_outgoing(cx, previous_transfer);
        }
        cx.stats.snapshots_sent += 1;
    }

    pub(in crate::node) fn handle_message(
        &mut self,
        cx: &mut Context,
        join_state: &JoinState,
        snapshots: &Snapshots,
        from: NodeId,
        message: SnapshotMessage,
    ) {
        match message {
            SnapshotMessage::Part { parcel: meta, offset, bytes } => {
                self.handle_chunk(cx, join_state, snapshots, from, IncomingChunk { meta, offset, bytes })
            }
            SnapshotMessage::Received { term, at, until: received_bytes, is_done } => {
                self.handle_acknowledgement(cx, from, term, at, received_bytes, is_done);
            }
        }
    }

    fn handle_acknowledgement(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        term: Term,
        position: Position,
        received_bytes: u64,
        is_done: bool,
    ) {
        let timeout_at = cx.now + probe_timeout(cx);
        let Some(outgoing) = self.outgoing.get_mut(&from) else { return };
        let is_same_transfer = outgoing.meta.term == term && outgoing.meta.at == position;
        if !is_same_transfer || received_bytes > outgoing.meta.length {
            return;
        }
        if is_done {
            return self.end_transfer(cx, from, TransferOutcome::Arrived);
        }
        if received_bytes == 0 && outgoing.acknowledged_bytes > 0 {
            // The follower has restarted. If this answer is only late, its next one moves the transfer forward again.
            outgoing.acknowledged_bytes = 0;
            outgoing.sent_bytes = 0;
        }
        let answers_probe = core::mem::take(&mut outgoing.is_probing);
        if answers_probe && received_bytes == outgoing.acknowledged_bytes {
            // The probe has arrived but the chunks before it have not, so they are sent again.
            outgoing.sent_bytes = received_bytes;
        }
        // A follower that is saving the snapshot repeats its last acknowledgement, which keeps the transfer alive.
        let has_all_bytes = received_bytes == outgoing.meta.length;
        if received_bytes > outgoing.acknowledged_bytes || has_all_bytes {
            // Bytes beyond `sent_bytes` may come from an earlier leader, so they must not enlarge the window.
            let delivered_bytes =
                received_bytes.min(outgoing.sent_bytes).saturating_sub(outgoing.acknowledged_bytes);
            outgoing.window.acknowledge(cx.now, to_usize(delivered_bytes));
            outgoing.acknowledged_bytes = received_bytes;
            outgoing.sent_bytes = outgoing.sent_bytes.max(received_bytes);
            outgoing.timeout_at = timeout_at;
            outgoing.retries = 0;
        }
        outgoing.send_chunks(cx, from);
    }

    fn end_transfer(&mut self, cx: &mut Context, to: NodeId, outcome: TransferOutcome) {
        let arrived = outcome == TransferOutcome::Arrived;
        let outgoing = self.outgoing.remove(&to).expect("the caller has found the transfer");
        discard_outgoing(cx, outgoing);
        cx.handle_raft(raft::Input::SnapshotSent { to, arrived });
    }

    fn discard_incoming(&mut self, cx: &mut Context) {
        if let Some(incoming) = self.incoming.take() {
            cx.drop_in_job_if_large(incoming.state.length, incoming.state);
        }
    }

    fn handle_chunk(
        &mut self,
        cx: &mut Context,
        join_state: &JoinState,
        snapshots: &Snapshots,
        from: NodeId,
        chunk: IncomingChunk,
    ) {
        let IncomingChunk { meta, offset, bytes } = chunk;
        match check_acceptable(cx, join_state, snapshots, from, &meta) {
            Ok(()) => {}
            Err(Refusal::SnapshotBehind) => {
                let received_bytes = 0;
                return acknowledge_unneeded(cx, from, &meta, received_bytes);
            }
            Err(refusal) => return cx.count_refusal(from, refusal),
        }
        if meta.length > cx.config.limits.snapshot_state_bytes_max {
            return cx.count_refusal(from, Refusal::MalformedSnapshot);
        }
        if snapshots.is_refusing_snapshots(cx.now) {
            return;
        }
        let has_arrived_completely =
            snapshots.task.as_ref().and_then(received_snapshot_position) == Some(meta.at);
        if has_arrived_completely {
            return acknowledge(cx, from, &meta, meta.length);
        }
        let is_same_state = |incoming: &mut IncomingTransfer| incoming.meta.is_same_state(&meta);
        let mut incoming = self.incoming.take_if(is_same_state).unwrap_or_else(|| IncomingTransfer {
            from,
            meta: meta.clone(),
            state: ReceivedPrefix::default(),
            early_chunks: SortedMap::new(),
        });
        // Any transfer that is still in `self.incoming` is for another snapshot.
        self.discard_incoming(cx);
        // A new leader may continue the transfer of the previous one: equal states have equal bytes.
        incoming.from = from;
        incoming.meta.term = meta.term;
        incoming.add_chunk(offset, &bytes);
        let received_bytes = incoming.state.length;
        self.incoming = Some(incoming);
        acknowledge(cx, from, &meta, received_bytes);
    }

    /// Returns the length of the received prefix of the incoming snapshot, or 0 if there is none.
    pub(in crate::node) fn received_bytes(&self) -> u64 {
        self.incoming.as_ref().map_or(0, |incoming| incoming.state.length)
    }

    /// Takes the incoming transfer if it is complete, unless another snapshot is in progress. Drops a transfer whose snapshot is
    /// not needed any more.
    pub(in crate::node) fn take_complete(
        &mut self,
        cx: &mut Context,
        join_state: &JoinState,
        snapshots: &Snapshots,
    ) -> Option<CompleteTransfer> {
        let IncomingTransfer { from, meta, state, .. } = self.incoming.as_ref()?;
        if state.length < meta.length {
            let log_covers_snapshot = cx.indexes().is_some_and(|indexes| meta.at.index <= indexes.commit);
            if log_covers_snapshot && !cx.needs_snapshot_at(meta.at.index) {
                self.discard_incoming(cx);
            }
            return None;
        }
        if snapshots.task.is_some() {
            return None;
        }
        // The previous snapshot may have been refused while this one was arriving.
        if snapshots.is_refusing_snapshots(cx.now) {
            self.discard_incoming(cx);
            return None;
        }
        let from = *from;
        let meta = meta.clone();
        if let Err(refusal) = check_acceptable(cx, join_state, snapshots, from, &meta) {
            if refusal == Refusal::SnapshotBehind {
                acknowledge_unneeded(cx, from, &meta, meta.length);
            }
            self.discard_incoming(cx);
            return None;
        }
        let incoming = self.incoming.take()?;
        Some(CompleteTransfer { from, meta, chunks: incoming.state.into_chunks() })
    }
}

impl Part for Transfers {
    /// Returns the time of the next probe.
    fn deadline(&self, _: &Context) -> Option<Instant> {
        let next_probe_at = |outgoing: &OutgoingTransfer| match outgoing.reconnect_probe_at {
            Some(reconnect_probe_at) => reconnect_probe_at.min(outgoing.timeout_at),
            None => outgoing.timeout_at,
        };
        self.outgoing.values().map(next_probe_at).min()
    }

    /// Sends a probe to each silent follower, or fails its transfer after [`PROBES_MAX`] probes.
    fn handle_timeout(&mut self, cx: &mut Context) {
        let now = cx.now;
        let next_timeout_at = now + probe_timeout(cx);
        for (node, outgoing) in &mut self.outgoing {
            if outgoing.reconnect_probe_at.is_some_and(|due_at| due_at <= now) {
                outgoing.reconnect_probe_at = None;
                outgoing.send_probe(cx, *node);
            }
        }
        let timed_out_nodes: Vec<NodeId> = self
            .outgoing
            .iter()
            .filter(|(_, outgoing)| outgoing.timeout_at <= now)
            .map(|(node, _)| *node)
            .collect();
        for node in timed_out_nodes {
            let outgoing = self.outgoing.get_mut(&node).expect("the loop ends only the current transfer");
            if outgoing.retries >= PROBES_MAX {
                self.end_transfer(cx, node, TransferOutcome::Failed);
                continue;
            }
            outgoing.retries += 1;
            outgoing.timeout_at = next_timeout_at;
            outgoing.send_probe(cx, node);
        }
    }

    /// Ends all transfers when this node loses leadership. The next leader can resume them.
    fn handle_not_leading(&mut self, cx: &mut Context) {
        for outgoing in core::mem::take(&mut self.outgoing).into_values() {
            discard_outgoing(cx, outgoing);
        }
        self.admission_indexes.clear();
    }

    /// Removes nodes that are not members. One that joins again is admitted again, and gets another snapshot.
    fn handle_membership_change(&mut self, cx: &mut Context) {
        if !cx.is_leader() {
            return;
        }
        let Some(membership) = cx.membership() else { return };
        self.admission_indexes.retain(|node, _| membership.contains(*node));
        self.outgoing.retain(|node, _| membership.contains(*node));
    }

    /// Schedules a probe after two heartbeats, by which time a follower that has restarted knows its leader again.
    fn handle_unreachable(&mut self, cx: &mut Context, to: NodeId) {
        if let Some(outgoing) = self.outgoing.get_mut(&to) {
            outgoing.reconnect_probe_at = Some(cx.now + cx.config.timing.heartbeat_interval * 2);
        }
    }
}

/// Returns the position of the leader's snapshot that `task` works on, or `None` if the task is about another snapshot.
fn received_snapshot_position(task: &SnapshotTask) -> Option<Position> {
    match task {
        // `Joining` concatenates the chunks. It is unrelated to joining a cluster.
        SnapshotTask::Joining(_, meta) => Some(meta.at),
        SnapshotTask::Receiving(_, _, snapshot)
        | SnapshotTask::Restoring(_, _, snapshot)
        | SnapshotTask::Installing(_, _, snapshot) => Some(snapshot.at),
        SnapshotTask::Building(..)
        | SnapshotTask::Saving(_)
        | SnapshotTask::Repairing(_)
        | SnapshotTask::Freeing
        | SnapshotTask::Recording => None,
    }
}

fn probe_timeout(cx: &Context) -> Duration {
    cx.election_timeout_max() * PROBE_AFTER_ELECTION_TIMEOUTS
}

/// Frees the state of an ended transfer, unless the latest snapshot shares it.
fn discard_outgoing(cx: &mut Context, outgoing: OutgoingTransfer) {
    if cx.snapshot.as_ref().is_none_or(|latest| latest.at != outgoing.meta.at) {
        cx.drop_in_job_if_large(outgoing.meta.length, outgoing.state);
    }
}

/// Returns the metadata of the snapshot in a message, if this node needs that snapshot but it exceeds the size limit.
pub(in crate::node) fn oversized_snapshot<'a>(
    cx: &Context,
    join_state: &JoinState,
    snapshots: &Snapshots,
    from: NodeId,
    message: &'a SnapshotMessage,
) -> Option<&'a SnapshotMeta> {
    let SnapshotMessage::Part { parcel: meta, .. } = message else { return None };
    let is_oversized = meta.length > cx.config.limits.snapshot_state_bytes_max;
    if is_oversized && check_acceptable(cx, join_state, snapshots, from, meta).is_ok() {
        Some(meta)
    } else {
        None
    }
}

/// Checks that this node may accept a snapshot: as a Raft follower, or as a node that is joining the cluster.
fn check_acceptable(
    cx: &Context,
    join_state: &JoinState,
    snapshots: &Snapshots,
    from: NodeId,
    meta: &SnapshotMeta,
) -> Result<(), Refusal> {
    let SnapshotMeta { term, at, membership, .. } = meta;
    if let Some(raft) = &cx.raft {
        return match raft.admit_snapshot(from, *term, *at, membership) {
            Err(Refusal::SnapshotBehind) if cx.needs_snapshot_at(at.index) => Ok(()),
            result => result,
        };
    }
    let is_joining = matches!(cx.formation.standing(), FormationState::Joining { .. });
    let has_first_snapshot = snapshots.first_state.is_some();
    if !is_joining || !join_state.is_snapshot_source(from, at.index) || has_first_snapshot {
        return Err(Refusal::NotFromLeader);
    }
    raft::admit_first_snapshot(cx.config.id, *term, *at, membership)
}

/// Reports to the leader that its snapshot is restored or not needed.
pub(in crate::node) fn send_transfer_done(cx: &mut Context, to: NodeId, term: Term, snapshot: &Snapshot) {
    let received_bytes = to_u64(snapshot.state.len());
    let at = snapshot.at;
    cx.send_to(
        to,
        PeerMessage::Snapshot(SnapshotMessage::Received { term, at, until: received_bytes, is_done: true }),
    );
}

/// Tells the leader how many bytes of its snapshot have arrived.
fn acknowledge(cx: &mut Context, to: NodeId, meta: &SnapshotMeta, received_bytes: u64) {
    let SnapshotMeta { term, at, .. } = *meta;
    cx.send_to(
        to,
        PeerMessage::Snapshot(SnapshotMessage::Received { term, at, until: received_bytes, is_done: false }),
    );
}

/// Ends the transfer of a snapshot that this node does not need, after `received_bytes` bytes.
fn acknowledge_unneeded(cx: &mut Context, to: NodeId, meta: &SnapshotMeta, received_bytes: u64) {
    let SnapshotMeta { term, at, .. } = *meta;
    cx.send_to(
        to,
        PeerMessage::Snapshot(SnapshotMessage::Received { term, at, until: received_bytes, is_done: true }),
    );
}
