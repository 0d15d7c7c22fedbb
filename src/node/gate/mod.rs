//! The durability gate: no message leaves the node until the writes that it depends on are durable.
//!
//! `docs/internals/durability.md` explains why. A message that depends on a batch waits in a queue, which the gate
//! releases strictly in order.
//!
//! ```text
//!  Persist(n) ──► open batch ──flush──► in flight ──Written──► durable
//!  Send{after n} ─► held, behind the batch that n is in ────────► released
//! ```
//!
//! `n` numbers Raft's `Ready`s, each of which is a set of writes. A `Ready` that needs no sync, because only the commit index
//! has moved, forces no write and goes out with the next batch. It promises nothing, so it counts as durable as soon as all
//! earlier ones are. The node forces a write if the commit index covers a membership change.
//!
//! The first batch holds the boot number, which counts the starts of the node. Until it is durable, no message leaves at all.
//!
//! A batch also carries changes of partition logs, and the *formation state*: the node's progress in bootstrapping or joining
//! a cluster. [`WriteBatch`] calls these `logs` and `standing`. Its `snapshot` replaces the Raft log, and its `compact` is a
//! snapshot that replaces only the entries it covers. The field `at` of an entry or a snapshot is its index and term.
//!
//! # Example
//!
//! In this example, a new node has a first message queued for its peer, but sends it only after its first write is
//! confirmed:
//!
//! ```
//! use rivven_cluster::proto::node::{Config, Durable, Input, LinkState, Node, Output};
//! use rivven_cluster::proto::{machine::Machine, rng::Seed, time::Instant};
//! use rivven_cluster::{KeyValue, id::NodeId, id::PeerName};
//!
//! fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let [own, other] = [1, 2].map(|id| NodeId::new(id).expect("node IDs start at 1"));
//!     let peer: PeerName = "10.0.0.2:9093".parse()?;
//!     let config = Config::new(own, "10.0.0.1:9093".parse()?, [peer.clone()].into());
//!     let now = Instant::ORIGIN;
//!     let mut node = Node::start(config, Seed::new(1), Durable::default(), KeyValue::default(), now)?;
//!     node.handle(now, Input::Link { name: peer, state: LinkState::Up { node: other } });
//!
//!     let Some(Output::Write(batch)) = node.poll() else { panic!("a node first writes its boot number") };
//!     assert_eq!(node.poll(), None);
//!
//!     node.handle(now, Input::Written(batch.id));
//!     assert!(matches!(node.poll(), Some(Output::Send { .. })));
//!     Ok(())
//! }
//! ```
//!
//! # Tests
//!
//! - The simulator tracks the durable contents of each disk. Its invariant `durable-promise` checks that the disk
//!   contains what each outgoing message promises.
//!   Its faults reorder, duplicate and drop messages, delay writes, and crash nodes with the batch in flight either
//!   kept or lost.
//! - `src/node/gate/tests/orders.rs` tries every sequence of up to seven operations on the gate alone.
//! - `sim/mutants.toml` contains deliberate bugs in the gate, such as `vote-before-durable`. The simulator must detect
//!   each of them.

use std::collections::VecDeque;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Message, Peer, WriteBatch};
use crate::base::id::{BootId, LogIndex, NodeId, Term, WriteId};
use crate::base::time::Instant;
use crate::formation;
use crate::partition::log::Change;
use crate::partition::replicas::Marks;
use crate::raft::{Body, Entry, Persist, Position, ReadyNumber, Snapshot};

/// Message that is about to be sent.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub(super) struct OutboundMessage {
    pub(super) to: Peer,
    pub(super) message: Message,
}

/// Everything that waited for a batch that is durable.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Released {
    /// Number of the last `Ready` that is durable.
    pub(super) ready_number: Option<ReadyNumber>,
    /// Whether a formation state was in the batch.
    pub(super) has_formation_state: bool,
    /// Whether the batch referred to a new snapshot.
    pub(super) has_snapshot: bool,
    /// Messages that depended on the batch.
    pub(super) outbound_messages: Vec<OutboundMessage>,
    /// The end of each partition log that the batch has changed. The logs are durable up to there.
    pub(super) end_offsets: Marks,
}

/// What the node learns when one batch is durable, apart from the messages. It becomes part of [`Released`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
struct Dependents {
    /// ID of the batch.
    id: WriteId,
    /// Number of the last `Ready` that becomes durable with the batch.
    ready: Option<ReadyNumber>,
    has_formation_state: bool,
    has_snapshot: bool,
    /// The end offset of each partition log that the batch changes.
    marks: Marks,
}

/// A message that waits for a batch to become durable.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct HeldMessage {
    batch: WriteId,
    outbound: OutboundMessage,
}

/// ID of the batch that holds the boot number.
const FIRST_BATCH: WriteId = WriteId::new(1);

/// Collects writes, and holds back the messages that depend on them.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Gate {
    /// The batch that collects new writes.
    open_batch: WriteBatch,
    /// Everything that waits for the open batch.
    open_dependents: Dependents,
    /// Whether the open batch has a write that must become durable. A new commit index alone does not set this.
    must_write: bool,
    /// Everything that waits for the batch that the driver is writing.
    in_flight: Option<Dependents>,
    /// ID of the last durable batch.
    last_durable_batch: Option<WriteId>,
    /// Number of the last durable `Ready`.
    last_durable_ready: ReadyNumber,
    /// Messages that wait for a batch, in the order in which they were sent.
    held: VecDeque<HeldMessage>,
    /// Time at which the write in flight was passed to the driver.
    pub(super) write_started_at: Option<Instant>,
    /// Index and term of the last entry of the Raft log, including the open batch.
    pub(super) log_end: Position,
    /// ID of the batch that stores why the node has halted. `None` unless the node has such a batch to write.
    final_batch: Option<WriteId>,
}

impl Gate {
    /// Creates the gate of a process. Its first batch holds the boot number.
    pub(super) fn new(boot: BootId) -> Gate {
        Gate {
            open_batch: WriteBatch { id: FIRST_BATCH, boot: Some(boot), ..WriteBatch::default() },
            open_dependents: Dependents { id: FIRST_BATCH, ..Dependents::default() },
            must_write: true,
            in_flight: None,
            last_durable_batch: None,
            last_durable_ready: ReadyNumber::default(),
            held: VecDeque::new(),
            write_started_at: None,
            log_end: Position::default(),
            final_batch: None,
        }
    }

    /// Adds the writes of a `Ready` to the open batch. Returns its number if it counts as durable already.
    pub(super) fn add_ready(&mut self, ready: Persist) -> Option<ReadyNumber> {
        let ready_number = ready.number;
        if let Some(snapshot) = ready.snapshot {
            // A snapshot from the leader replaces the whole log, and any pending compaction.
            self.open_batch.entries.clear();
            self.open_batch.compact = None;
            self.log_end = snapshot.at;
            self.open_batch.snapshot = Some(snapshot);
            self.open_dependents.has_snapshot = true;
        }
        if let Some(first_entry) = ready.entries.first() {
            // New entries replace those from the same index on, in an unwritten batch as in the log itself.
            self.open_batch.entries.retain(|entry| entry.at.index < first_entry.at.index);
        }
        if let Some(last_entry) = ready.entries.last() {
            self.log_end = last_entry.at;
        }
        self.open_batch.entries.extend(ready.entries);
        // A `Ready` includes the hard state only if it has changed.
        if ready.hard_state.is_some() {
            self.open_batch.hard_state = ready.hard_state;
        }
        self.must_write |= ready.must_sync;
        if self.must_write {
            self.open_dependents.ready = Some(ready_number);
        } else if let Some(in_flight) = &mut self.in_flight {
            // This `Ready` needs no sync, so it counts as durable together with the earlier ones.
            in_flight.ready = Some(ready_number);
        } else {
            self.last_durable_ready = ready_number;
            return Some(ready_number);
        }
        None
    }

    /// Adds the initial formation state to the first batch. No message depends on it.
    pub(super) fn add_initial_formation_state(&mut self, formation_state: formation::FormationState) {
        self.open_batch.standing = Some(formation_state);
    }

    /// Adds the Raft state that results from a forced recovery to the first batch. No message depends on it.
    pub(super) fn add_state_after_recovery(&mut self, recovered_state: &crate::raft::Recovered) {
        self.open_batch.snapshot = Some(recovered_state.snapshot.clone());
        self.open_batch.hard_state = Some(recovered_state.hard_state);
    }

    /// Adds a new formation state to the open batch and, when the node becomes a member, its first Raft state.
    pub(super) fn add_formation_state(
        &mut self,
        formation_state: formation::FormationState,
        first_raft_state: Option<Persist>,
    ) {
        self.open_batch.standing = Some(formation_state);
        self.open_dependents.has_formation_state = true;
        self.must_write = true;
        if let Some(first_raft_state) = first_raft_state {
            self.open_batch.snapshot = first_raft_state.snapshot;
            self.open_dependents.has_snapshot = true;
            self.open_batch.hard_state = first_raft_state.hard_state;
        }
    }

    /// Adds a saved snapshot of this node to the open batch. It replaces the entries up to its index, all of which
    /// are durable.
    pub(super) fn add_compaction(&mut self, snapshot: Snapshot) {
        self.open_batch.entries.retain(|entry| entry.at.index > snapshot.at.index);
        self.open_batch.compact = Some(snapshot);
        self.open_dependents.has_snapshot = true;
        self.must_write = true;
    }

    /// Appends a last log entry that stores why the node halts. The open batch is the last one of this process.
    pub(super) fn append_halt_entry(&mut self, halt_reason: Bytes) {
        let position = Position { index: self.log_end.index.next(), ..self.log_end };
        self.open_batch.entries.push(Entry::of_command(position, halt_reason));
        self.final_batch = Some(self.open_batch.id);
        self.must_write = true;
    }

    /// Returns whether there is a final batch that is not durable yet.
    pub(super) fn awaits_final_batch(&self) -> bool {
        let Some(final_batch) = self.final_batch else { return false };
        self.last_durable_batch.is_none_or(|durable_batch| durable_batch < final_batch)
    }

    /// Stops waiting for the final batch, because the disk has failed.
    pub(super) fn abandon_final_batch(&mut self) {
        self.final_batch = None;
    }

    /// Adds a change of a partition's log to the open batch.
    pub(super) fn add_partition_change(&mut self, change: Change) {
        self.open_batch.logs.push(change);
        self.must_write = true;
    }

    /// Writes a new commit index now. Without this, it waits until the batch must be written for another reason.
    pub(super) fn write_commit_index(&mut self) {
        self.must_write |= self.open_batch.hard_state.is_some();
    }

    /// Returns whether the open batch must be written and no other is in flight.
    pub(super) fn is_write_due(&self) -> bool {
        self.must_write && self.in_flight.is_none()
    }

    /// Returns a message that may leave at once, or holds it until `depends_on` is durable.
    ///
    /// Before the first batch is durable, all messages are held.
    pub(super) fn pass_or_hold(
        &mut self,
        outbound: OutboundMessage,
        depends_on: Option<ReadyNumber>,
    ) -> Option<OutboundMessage> {
        let batch_id = if let Some(ready_number) = depends_on
            && ready_number > self.last_durable_ready
        {
            self.batch_id_of(ready_number)
        } else if self.is_boot_durable() {
            return Some(outbound);
        } else {
            FIRST_BATCH
        };
        self.held.push_back(HeldMessage { batch: batch_id, outbound });
        None
    }

    /// Returns a message that may leave at once, or holds it until the latest hard state, with its commit index, is durable.
    pub(super) fn pass_or_hold_for_commit(&mut self, outbound: OutboundMessage) -> Option<OutboundMessage> {
        self.write_commit_index();
        let batch_id = if self.open_batch.hard_state.is_some() {
            self.open_batch.id
        } else if let Some(in_flight) = &self.in_flight {
            in_flight.id
        } else {
            // The hard state is durable, so the message depends on no write.
            let depends_on = None;
            return self.pass_or_hold(outbound, depends_on);
        };
        self.held.push_back(HeldMessage { batch: batch_id, outbound });
        None
    }

    /// Completes the open batch just before it is taken.
    ///
    /// Adds the commit offsets of partition logs. `end_offsets` has the current end of each changed log, and is returned in
    /// [`Released`] when the batch is durable.
    pub(super) fn add_commit_offsets(&mut self, commit_offsets: Vec<Change>, end_offsets: Marks) {
        self.open_batch.logs.extend(commit_offsets);
        self.open_dependents.marks = end_offsets;
    }

    /// Takes the open batch if it must be written and nothing is in flight.
    pub(super) fn take_due_batch(&mut self) -> Option<WriteBatch> {
        if !self.is_write_due() {
            return None;
        }
        let id = self.open_batch.id.next();
        let next_batch = WriteBatch { id, ..WriteBatch::default() };
        let next_dependents = Dependents { id, ..Dependents::default() };
        self.in_flight = Some(core::mem::replace(&mut self.open_dependents, next_dependents));
        self.must_write = false;
        Some(core::mem::replace(&mut self.open_batch, next_batch))
    }

    /// Records that the batch in flight is durable, and releases everything that waited for it.
    ///
    /// # Panics
    ///
    /// If `id` is not the batch in flight: the driver has confirmed a batch that it was not asked to write.
    pub(super) fn confirm_written(&mut self, id: WriteId) -> Released {
        let dependents = self.in_flight.take().expect("a batch is in flight when one is confirmed");
        assert_eq!(dependents.id, id, "batches become durable in order");
        self.last_durable_batch = Some(id);
        if let Some(ready_number) = dependents.ready {
            self.last_durable_ready = self.last_durable_ready.max(ready_number);
        }
        let released_count = self.held.iter().take_while(|message| message.batch <= id).count();
        let released_messages = self.held.drain(..released_count).map(|message| message.outbound);
        let outbound_messages = without_superseded_acknowledgements(released_messages);
        let Dependents { ready, has_formation_state, has_snapshot, marks, .. } = dependents;
        Released {
            ready_number: ready,
            has_formation_state,
            has_snapshot,
            outbound_messages,
            end_offsets: marks,
        }
    }

    /// Returns whether the boot number is durable, so that messages may leave.
    pub(super) fn is_boot_durable(&self) -> bool {
        self.last_durable_batch.is_some()
    }

    /// Returns the number of messages that are held back.
    #[cfg(test)]
    pub(super) fn held_count(&self) -> usize {
        self.held.len()
    }

    /// Returns the batch that contains a `Ready` which is not durable yet.
    fn batch_id_of(&self, ready_number: ReadyNumber) -> WriteId {
        match &self.in_flight {
            Some(in_flight) if in_flight.ready.is_some_and(|last_ready| ready_number <= last_ready) => {
                in_flight.id
            }
            Some(_) | None => self.open_batch.id,
        }
    }
}

/// Leaves out each acknowledgement of entries that is followed by one for more entries.
///
/// A follower receives several appends while its disk writes. The leader needs only the last acknowledgement, and would
/// otherwise handle each of them in a step of its own.
fn without_superseded_acknowledgements(
    messages: impl DoubleEndedIterator<Item = OutboundMessage>,
) -> Vec<OutboundMessage> {
    // The loop runs backwards, so this is the nearest acknowledgement that is sent after the current message.
    let mut later_acknowledgement: Option<Acknowledgement> = None;
    let mut kept_messages: Vec<OutboundMessage> = Vec::new();
    for outbound in messages.rev() {
        if let Message::Raft(message) = &outbound.message
            && let Body::AppendAccepted { index, .. } = message.body
        {
            let acknowledgement = Acknowledgement { leader: message.to, term: message.term, index };
            if later_acknowledgement.is_some_and(|later| later.supersedes(acknowledgement)) {
                continue;
            }
            later_acknowledgement = Some(acknowledgement);
        }
        kept_messages.push(outbound);
    }
    kept_messages.reverse();
    kept_messages
}

/// A follower's acknowledgement of the entries up to an index.
#[derive(Clone, Copy)]
struct Acknowledgement {
    leader: NodeId,
    term: Term,
    index: LogIndex,
}

impl Acknowledgement {
    fn supersedes(self, earlier: Acknowledgement) -> bool {
        self.leader == earlier.leader && self.term == earlier.term && self.index >= earlier.index
    }
}

/// Builds the first durable Raft state of a new cluster. All initial members share it.
pub(super) fn first_state_of_new_cluster(snapshot: Snapshot) -> Persist {
    let hard_state = crate::raft::HardState { term: snapshot.at.term, vote: None, commit: snapshot.at.index };
    Persist { snapshot: Some(snapshot), hard_state: Some(hard_state), must_sync: true, ..Persist::default() }
}

/// Builds the first durable Raft state of a node that joins an existing cluster.
pub(super) fn first_state_of_joining_node(first_state: &crate::raft::Recovered) -> Persist {
    let snapshot = Some(first_state.snapshot.clone());
    let hard_state = Some(first_state.hard_state);
    Persist { snapshot, hard_state, must_sync: true, ..Persist::default() }
}

#[cfg(test)]
mod tests;
