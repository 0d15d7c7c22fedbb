//! The ring buffer that records a running node, in two halves.
//!
//! Each half consists of an *image*, which is a checkpoint of the node, and the steps that followed it. An image can be
//! taken only when the node has *settled*: the driver has drained all its outputs.
//!
//! An image shares its large buffers with the node, so it costs only a few small copies. Steps are encoded immediately
//! into reusable blocks, which costs one copy of each payload and makes dropping them free. When the newer half is
//! full, the ring *rotates*: it drops the older half, takes a new image, and reuses the blocks.
//!
//! A snapshot costs no extra memory while the node also holds it. Once the node *releases* (drops) it, its size counts
//! toward the newer half. One such snapshot may overfill a half, which is then dropped as soon as both halves together
//! exceed the ring's capacity. If the state is larger than the ring, a recording therefore starts after the last snapshot.
//!
//! With hashed payloads, a recording starts after the last snapshot that arrived from a leader, because its chunks
//! cannot be hashed in a way that lets the replay reassemble them.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::disguise::Key;
use super::file::Chunks;
use super::recording::{Payloads, Reason};
use super::replay::Digester;
use super::step::{Digest, Step};
use crate::application::state_machine::StateMachine;
use crate::base::codec;
use crate::base::id::NodeId;
use crate::base::primitives::to_usize;
use crate::base::time::Instant;
use crate::node::{Image, Input, Node, Output, Said};

/// A [`Step`] in the form in which the ring stores it.
#[derive(Deserialize, Serialize)]
enum StoredStep<'a> {
    Input(Instant, Cow<'a, Input>),
    Timeout(Instant),
    Output(Digest),
    /// The driver has drained all outputs.
    Settled,
    /// A value that the state machine has returned.
    Said(Said),
    /// The input `SnapshotBuilt`. Its state is kept in [`Half::built_snapshots`], so that it is not copied.
    Built(Instant),
}

/// Length at which a block is full.
const BLOCK_BYTES: usize = 256 * 1024;
/// Capacity of a new block. It has room to spare, because the last step of a block ends beyond [`BLOCK_BYTES`].
const BLOCK_CAPACITY: usize = BLOCK_BYTES * 5 / 4;
/// Maximum capacity of a block that is reused. A block that a very long step has grown beyond it is freed.
const REUSED_CAPACITY_MAX: usize = BLOCK_BYTES * 2;

/// Encoded steps, in a list of blocks. No step spans two blocks.
///
/// A single buffer would have to grow while the node runs, and copying megabytes would stall the node.
#[derive(Debug, Default)]
struct Blocks {
    /// Full blocks, the oldest first.
    sealed: Vec<Vec<u8>>,
    current: Vec<u8>,
    /// Empty blocks, which will be used again.
    spare: Vec<Vec<u8>>,
    /// Total length of the steps in bytes.
    total_bytes: usize,
}

impl Blocks {
    fn push(&mut self, step: &StoredStep<'_>) {
        if self.current.len() >= BLOCK_BYTES {
            let next_block = self.spare.pop().unwrap_or_else(|| Vec::with_capacity(BLOCK_CAPACITY));
            self.sealed.push(core::mem::replace(&mut self.current, next_block));
        }
        let start = self.current.len();
        codec::encode_into(step, &mut self.current);
        self.total_bytes += self.current.len() - start;
    }

    /// Removes the steps, and keeps the blocks for reuse.
    fn into_recycled(self) -> Blocks {
        let Blocks { mut sealed, current, mut spare, .. } = self;
        sealed.push(current);
        sealed.retain(|block| block.capacity() <= REUSED_CAPACITY_MAX);
        for block in &mut sealed {
            block.clear();
        }
        spare.append(&mut sealed);
        let current = spare.pop().unwrap_or_default();
        Blocks { sealed, current, spare, total_bytes: 0 }
    }

    fn into_blocks(mut self) -> std::vec::IntoIter<Vec<u8>> {
        self.sealed.push(self.current);
        self.sealed.into_iter()
    }
}

/// An image of the node, and the steps that followed.
#[derive(Debug)]
struct Half {
    /// State of the node when this half began. It is boxed, because it is several kilobytes large and halves are moved often.
    image: Box<Image>,
    steps: Blocks,
    /// States of the snapshots that the node built, in order.
    built_snapshots: Vec<Bytes>,
    /// Bytes of snapshots that the node released while this half was the newer one. The half still holds them.
    released_bytes: usize,
}

impl Half {
    /// Returns the number of bytes that count toward the capacity of the ring.
    fn used_bytes(&self) -> usize {
        self.steps.total_bytes.saturating_add(self.released_bytes)
    }
}

/// A bounded ring buffer that records a node. The driver must report every input, timeout and output, in order.
pub struct Ring {
    /// Limit on the steps and the released snapshots of both halves. It is enforced only in [`Ring::settled`], and excludes
    /// the images.
    capacity_bytes: usize,
    payload_mode: Payloads,
    hash_key: Key,
    digester: Digester,
    /// `None` until the newer half has filled up, and after the older one was dropped early.
    older: Option<Half>,
    /// `None` until an image was taken, which is only possible when the node has no further output.
    newer: Option<Half>,
    /// Whether the last step was `Settled`, or there is no step yet.
    is_settled: bool,
    /// States of the snapshots that the node held when it last settled, or has built since.
    snapshots_held_by_node: Vec<Bytes>,
    /// Bytes of an incomplete snapshot that the node held when it last settled.
    received_chunk_bytes: u64,
    /// Whether the halves include the arrival of a snapshot while payloads are hashed. Both must then be dropped.
    is_unreplayable: bool,
    /// Whether a chunk of a snapshot has arrived since the last snapshot was saved.
    has_received_chunk: bool,
    /// Halves that are no longer needed, until [`Ring::take_discarded`] or the next rotation removes them.
    discarded_halves: Vec<Half>,
}

/// The contents of a [`Ring`], taken to be written as a flight recording.
#[derive(Debug)]
pub struct Tape {
    reason: Reason,
    payload_mode: Payloads,
    hash_key: Key,
    image: Box<Image>,
    /// Steps of the half that begins with `image`.
    steps: Blocks,
    /// Steps of the newer half, if there are two.
    newer_steps: Option<Blocks>,
    built_snapshots: Vec<Bytes>,
}

impl Ring {
    /// Creates an empty ring that holds about `capacity_bytes` of steps and released snapshots.
    ///
    /// Payloads are hashed with `key`, which must be unpredictable.
    #[must_use]
    pub fn new(capacity_bytes: usize, payload_mode: Payloads, hash_key: Key) -> Ring {
        Ring {
            capacity_bytes,
            payload_mode,
            hash_key,
            digester: Digester::new(Some(hash_key)),
            older: None,
            newer: None,
            is_settled: true,
            snapshots_held_by_node: Vec::new(),
            received_chunk_bytes: 0,
            is_unreplayable: false,
            has_received_chunk: false,
            discarded_halves: Vec::new(),
        }
    }

    /// Records an input. Call this before the node handles it.
    pub fn input(&mut self, now: Instant, input: &Input) {
        if let Input::Message { message, .. } = input
            && message.is_snapshot_chunk()
        {
            self.has_received_chunk = true;
        }
        let Input::SnapshotBuilt(snapshot_state) = input else {
            self.push(&StoredStep::Input(now, Cow::Borrowed(input)));
            return;
        };
        self.snapshots_held_by_node.push(snapshot_state.clone());
        self.push(&StoredStep::Built(now));
        if let Some(newer) = &mut self.newer {
            newer.built_snapshots.push(snapshot_state.clone());
        }
    }

    /// Records a timeout. Call this before the node handles it.
    pub fn timeout(&mut self, now: Instant) {
        self.push(&StoredStep::Timeout(now));
    }

    /// Records an output of the node.
    pub fn output(&mut self, output: &Output) {
        if let Output::SaveSnapshot(snapshot) = output {
            // A snapshot that the node built itself shares its memory with a state that the ring knows. A large snapshot from
            // the leader may do so, too. It is recognized by the chunks that arrived before it.
            let is_known_state =
                self.snapshots_held_by_node.iter().any(|state| shares_memory(state, &snapshot.state));
            let has_received_chunk = core::mem::take(&mut self.has_received_chunk);
            let is_from_leader = !is_known_state || has_received_chunk;
            if is_from_leader && self.payload_mode == Payloads::Hashed {
                self.is_unreplayable = true;
            }
        }
        if self.newer.is_some() {
            let digest = self.digester.digest(output);
            self.push(&StoredStep::Output(digest));
        }
    }

    /// Records that the driver has drained all outputs, and starts a new half if the newer one is full.
    pub fn settled<S: StateMachine>(&mut self, node: &Node<S>) {
        self.said(node);
        let released_bytes = self.detect_released_snapshots(node);
        let Some(newer) = &mut self.newer else {
            self.newer = start_half(node);
            self.is_settled = true;
            self.is_unreplayable = false;
            return;
        };
        if !self.is_settled {
            self.is_settled = true;
            newer.steps.push(&StoredStep::Settled);
        }
        newer.released_bytes = newer.released_bytes.saturating_add(released_bytes);
        let step_bytes = newer.steps.total_bytes;
        let is_newer_full = newer.used_bytes() >= self.capacity_bytes / 2;
        if self.is_unreplayable || is_newer_full {
            let has_rotated = self.rotate(node);
            // Rotating also fails if the node has halted, but then its recording must be kept.
            if !has_rotated && step_bytes > self.capacity_bytes && node.halted().is_none() {
                // No image could be taken for a long time, so drop the recording instead of letting it grow.
                self.older = None;
                self.newer = None;
            }
        }
        self.discard_older_if_overfull();
    }

    /// Discards the older half early if it holds a released snapshot, and both halves together exceed the capacity.
    fn discard_older_if_overfull(&mut self) {
        let Some(older) = &self.older else { return };
        let holds_released_snapshot = older.released_bytes > 0;
        let newer_bytes = self.newer.as_ref().map_or(0, Half::used_bytes);
        let is_overfull = older.used_bytes() > self.capacity_bytes.saturating_sub(newer_bytes);
        if holds_released_snapshot
            && is_overfull
            && let Some(older) = self.older.take()
        {
            self.discarded_halves.push(older);
        }
    }

    /// Records the state machine's return values. Unlike [`Ring::settled`], this may be called while outputs are pending.
    pub fn said<S>(&mut self, node: &Node<S>) {
        for return_value in node.take_said() {
            self.push(&StoredStep::Said(return_value));
        }
    }

    /// Takes the recording out of the ring, or returns `None` if there is none that can be replayed.
    ///
    /// The next recording starts with the next call of [`Ring::settled`].
    pub fn take(&mut self, reason: Reason) -> Option<Tape> {
        let older = self.older.take();
        let newer = self.newer.take();
        if self.is_unreplayable {
            self.is_unreplayable = false;
            return None;
        }
        let (first, second) = match (older, newer) {
            (Some(older), newer) => (older, newer),
            (None, Some(newer)) => (newer, None),
            (None, None) => return None,
        };
        let Half { image, steps, mut built_snapshots, .. } = first;
        let mut newer_steps = None;
        if let Some(second) = second {
            built_snapshots.extend(second.built_snapshots);
            newer_steps = Some(second.steps);
        }
        Some(Tape {
            reason,
            payload_mode: self.payload_mode,
            hash_key: self.hash_key,
            image,
            steps,
            newer_steps,
            built_snapshots,
        })
    }

    /// Takes the data that the ring has discarded. It may hold a whole snapshot, so drop it on another thread.
    pub fn take_discarded(&mut self) -> Option<impl Send + use<>> {
        let discarded = core::mem::take(&mut self.discarded_halves);
        (!discarded.is_empty()).then_some(discarded)
    }

    /// Notes which snapshots and chunks the node holds now. Returns the size in bytes of those that it has released since it
    /// last settled.
    fn detect_released_snapshots<S: StateMachine>(&mut self, node: &Node<S>) -> usize {
        let is_released =
            |state: &mut Bytes| !node.snapshot_states().any(|held_state| shares_memory(held_state, state));
        let released_state_bytes: usize =
            self.snapshots_held_by_node.extract_if(.., is_released).map(|state| state.len()).sum();
        for held_state in node.snapshot_states() {
            if !self.snapshots_held_by_node.iter().any(|state| shares_memory(state, held_state)) {
                self.snapshots_held_by_node.push(held_state.clone());
            }
        }
        let previous_chunk_bytes =
            core::mem::replace(&mut self.received_chunk_bytes, node.snapshot_bytes_received());
        // If the count has fallen, the node has released the chunks of the snapshot that it was receiving.
        let released_chunk_bytes =
            if self.received_chunk_bytes < previous_chunk_bytes { previous_chunk_bytes } else { 0 };
        released_state_bytes.saturating_add(to_usize(released_chunk_bytes))
    }

    /// Starts a new half, which reuses the blocks of the older one. Returns `false` if no image of the node can be taken now.
    fn rotate<S>(&mut self, node: &Node<S>) -> bool {
        let Some(mut new_half) = start_half(node) else { return false };
        self.discarded_halves.clear();
        if let Some(mut older) = self.older.take() {
            new_half.steps = core::mem::take(&mut older.steps).into_recycled();
            self.discarded_halves.push(older);
        }
        self.older = self.newer.replace(new_half);
        if self.is_unreplayable
            && let Some(unreplayable) = self.older.take()
        {
            self.discarded_halves.push(unreplayable);
        }
        self.is_unreplayable = false;
        true
    }

    fn push(&mut self, step: &StoredStep<'_>) {
        if let Some(newer) = &mut self.newer {
            newer.steps.push(step);
            self.is_settled = false;
        }
    }
}

/// Takes an image of the node for a new half; returns `None` if that is not possible now.
fn start_half<S>(node: &Node<S>) -> Option<Half> {
    let image = Box::new(node.image()?);
    // From now on, the node captures the return values of its state machine, for `take_said`.
    node.overhear();
    Some(Half { image, steps: Blocks::default(), built_snapshots: Vec::new(), released_bytes: 0 })
}

/// Returns whether two snapshot states are the same allocation.
fn shares_memory(left: &Bytes, right: &Bytes) -> bool {
    left.as_ptr() == right.as_ptr()
}

impl Tape {
    /// Returns the ID of the recorded node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.image.node()
    }

    /// Returns the reason why the recording was taken.
    #[must_use]
    pub fn reason(&self) -> &Reason {
        &self.reason
    }

    /// Converts the recording into the chunks of a file.
    #[must_use]
    pub fn into_chunks(self) -> Chunks<Steps> {
        let Tape {
            reason,
            payload_mode: payloads,
            hash_key: key,
            image,
            steps,
            newer_steps,
            built_snapshots,
        } = self;
        let blocks = steps.into_blocks().chain(newer_steps.unwrap_or_default().into_blocks());
        let steps =
            Steps { blocks, block: Vec::new(), offset: 0, built_snapshots: built_snapshots.into_iter() };
        Chunks::new(&reason, payloads, Some(key), &image, steps)
    }
}

/// Iterator over the steps of a [`Tape`].
pub struct Steps {
    /// Blocks after the current one.
    blocks: core::iter::Chain<std::vec::IntoIter<Vec<u8>>, std::vec::IntoIter<Vec<u8>>>,
    /// Block that is being decoded.
    block: Vec<u8>,
    /// Offset of the next step in `block`.
    offset: usize,
    built_snapshots: std::vec::IntoIter<Bytes>,
}

impl Iterator for Steps {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        while self.offset == self.block.len() {
            self.block = self.blocks.next()?;
            self.offset = 0;
        }
        let rest = &self.block[self.offset..];
        let decoded = codec::decode_prefix::<StoredStep<'_>>(rest);
        debug_assert!(decoded.is_ok(), "what was written can be read");
        let (stored_step, encoded_bytes) = decoded.ok()?;
        self.offset += encoded_bytes;
        Some(match stored_step {
            StoredStep::Input(at, input) => Step::Input(at, input.into_owned()),
            StoredStep::Timeout(at) => Step::Timeout(at),
            StoredStep::Output(digest) => Step::Output(digest),
            StoredStep::Settled => Step::Settled,
            StoredStep::Said(said) => Step::Said(said),
            StoredStep::Built(at) => {
                Step::Input(at, Input::SnapshotBuilt(self.built_snapshots.next().unwrap_or_default()))
            }
        })
    }
}

#[cfg(test)]
mod tests;
