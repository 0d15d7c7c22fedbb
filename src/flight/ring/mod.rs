//! The ring buffer that records a running node, in two halves.
//!
//! An image shares its large buffers with the node, so it costs only a few small copies. Steps are encoded immediately
//! into reusable blocks, which costs one copy of each payload and makes dropping them free. When the newer half is
//! full, the ring drops the older one, takes a new image, and reuses the blocks.
//!
//! A snapshot costs no extra memory while the node also holds it. Once the node releases it, it counts toward the newer
//! half. One such snapshot may overfill a half, which is then dropped as soon as both halves together exceed the ring's
//! size. If the state is larger than the ring, a recording therefore starts after the last snapshot.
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
    Settled,
    /// A value that the state machine has returned.
    Said(Said),
    /// A snapshot was built. Its state is stored outside of the steps.
    Built(Instant),
}

/// Length from which on a block takes no more steps, in bytes.
const BLOCK_BYTES: usize = 256 * 1024;

/// Encoded steps, each of them in one block.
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
            // The last step of a block exceeds `BLOCK_BYTES`, so the block gets a quarter more capacity.
            let next_block = self.spare.pop().unwrap_or_else(|| Vec::with_capacity(BLOCK_BYTES * 5 / 4));
            self.sealed.push(core::mem::replace(&mut self.current, next_block));
        }
        let start = self.current.len();
        codec::encode_into(step, &mut self.current);
        self.total_bytes += self.current.len() - start;
    }

    /// Removes the steps, and keeps the memory except that of very long steps.
    fn into_recycled(self) -> Blocks {
        let Blocks { mut sealed, current, mut spare, .. } = self;
        sealed.push(current);
        sealed.retain(|block| block.capacity() <= BLOCK_BYTES * 2);
        for block in sealed.iter_mut() {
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
    /// State of the node when this half began. It is boxed, because it has kilobytes and halves are moved often.
    image: Box<Image>,
    steps: Blocks,
    /// States of the snapshots that the node built, in order.
    built_snapshots: Vec<Bytes>,
    /// Bytes of snapshots that the node released while this half was the newer one. The half still holds them.
    released_bytes: usize,
}

impl Half {
    /// Returns the number of bytes that count towards the size of the ring.
    fn bytes(&self) -> usize {
        self.steps.total_bytes.saturating_add(self.released_bytes)
    }
}

/// A bounded ring buffer that records a node. The driver must report every input, timeout and output, in order.
pub struct Ring {
    /// Number of bytes for the steps and the released snapshots of both halves. Steps between two calls of
    /// [`Ring::settled`] and the rest of the images come on top.
    bytes: usize,
    payloads: Payloads,
    key: Key,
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
    /// Whether a snapshot has arrived while payloads are hashed. Nothing before its arrival can be replayed then.
    is_unreplayable: bool,
    /// Whether a part of a snapshot has arrived since the last snapshot was saved.
    has_received_chunk: bool,
    /// Halves that are no longer needed, until [`Ring::take_discarded`] or the next rotation removes them.
    discarded_halves: Vec<Half>,
}

/// The contents of a [`Ring`], taken to be written as a flight recording.
#[derive(Debug)]
pub struct Tape {
    reason: Reason,
    payloads: Payloads,
    key: Key,
    image: Box<Image>,
    /// Steps after the image.
    steps: Blocks,
    /// Steps of the newer half, if there are two.
    newer_steps: Option<Blocks>,
    built_snapshots: Vec<Bytes>,
}

impl Ring {
    /// Creates an empty ring that holds about `bytes` bytes of steps and released snapshots.
    ///
    /// Payloads are hashed with `key`, which must be unpredictable.
    #[must_use]
    pub fn new(bytes: usize, payloads: Payloads, key: Key) -> Ring {
        Ring {
            bytes,
            payloads,
            key,
            digester: Digester::new(Some(key)),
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
        let Input::SnapshotBuilt(state) = input else {
            return self.push(&StoredStep::Input(now, Cow::Borrowed(input)));
        };
        self.snapshots_held_by_node.push(state.clone());
        self.push(&StoredStep::Built(now));
        if let Some(newer) = &mut self.newer {
            newer.built_snapshots.push(state.clone());
        }
    }

    /// Records a timeout. Call this before the node handles it.
    pub fn timeout(&mut self, now: Instant) {
        self.push(&StoredStep::Timeout(now));
    }

    /// Records an output of the node.
    pub fn output(&mut self, output: &Output) {
        if let Output::SaveSnapshot(snapshot) = output {
            // A snapshot that the node built itself shares its memory with the recorded state.
            let is_built_locally =
                self.snapshots_held_by_node.iter().any(|state| shares_memory(state, &snapshot.state));
            // A large snapshot that the node has assembled from chunks can share that memory, too. So a received chunk
            // counts as well: earlier images would keep all of them.
            let has_received_chunk = core::mem::take(&mut self.has_received_chunk);
            let is_from_leader = !is_built_locally || has_received_chunk;
            if is_from_leader && self.payloads == Payloads::Hashed {
                self.is_unreplayable = true;
            }
        }
        if self.newer.is_some() {
            let digest = self.digester.digest(output);
            self.push(&StoredStep::Output(digest));
        }
    }

    /// Records the end of a drain, and starts a new half if the current one is full.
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
        if self.is_unreplayable || newer.bytes() >= self.bytes / 2 {
            let has_rotated = self.rotate(node);
            if !has_rotated && step_bytes > self.bytes && node.halted().is_none() {
                // No image could be taken for a long time, so drop the recording instead of letting it grow.
                self.older = None;
                self.newer = None;
            }
        }
        // An older half that holds a released snapshot is dropped early, once both halves exceed the size of the ring.
        let capacity_left = self.bytes.saturating_sub(self.newer.as_ref().map_or(0, Half::bytes));
        let is_overfull = |older: &mut Half| older.released_bytes > 0 && older.bytes() > capacity_left;
        if let Some(older) = self.older.take_if(is_overfull) {
            self.discarded_halves.push(older);
        }
    }

    /// Records the state machine's return values. Unlike [`Ring::settled`], this may be called during a drain.
    pub fn said<S>(&mut self, node: &Node<S>) {
        for said in node.take_said() {
            self.push(&StoredStep::Said(said));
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
        let (first, second) = match older {
            Some(older) => (older, newer),
            None => (newer?, None),
        };
        let Half { image, steps, mut built_snapshots, .. } = first;
        let mut newer_steps = None;
        if let Some(second) = second {
            built_snapshots.extend(second.built_snapshots);
            newer_steps = Some(second.steps);
        }
        Some(Tape {
            reason,
            payloads: self.payloads,
            key: self.key,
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

    /// Returns the number of bytes of snapshots that the node has released since it last settled.
    fn detect_released_snapshots<S: StateMachine>(&mut self, node: &Node<S>) -> usize {
        let is_released =
            |state: &mut Bytes| !node.snapshot_states().any(|held_state| shares_memory(held_state, state));
        let state_bytes: usize =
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
        state_bytes.saturating_add(to_usize(released_chunk_bytes))
    }

    /// Starts a new half, in the memory of the older one. Returns `false` if no image of the node can be taken now.
    fn rotate<S>(&mut self, node: &Node<S>) -> bool {
        let Some(mut new_half) = start_half(node) else { return false };
        self.discarded_halves.clear();
        if let Some(mut older) = self.older.take() {
            new_half.steps = core::mem::take(&mut older.steps).into_recycled();
            self.discarded_halves.push(older);
        }
        self.older = self.newer.replace(new_half);
        if self.is_unreplayable {
            self.discarded_halves.extend(self.older.take());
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
    // From now on, the node captures the return values of its state machine.
    node.overhear();
    Some(Half { image, steps: Blocks::default(), built_snapshots: Vec::new(), released_bytes: 0 })
}

/// Returns whether two states share their memory.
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
        let Tape { reason, payloads, key, image, steps, newer_steps, built_snapshots } = self;
        let blocks = steps.into_blocks().chain(newer_steps.unwrap_or_default().into_blocks());
        let steps =
            Steps { blocks, block: Vec::new(), offset: 0, built_snapshots: built_snapshots.into_iter() };
        Chunks::new(&reason, payloads, Some(key), &image, steps)
    }
}

/// Iterator over the steps of a [`Tape`].
pub struct Steps {
    /// Blocks that follow.
    blocks: core::iter::Chain<std::vec::IntoIter<Vec<u8>>, std::vec::IntoIter<Vec<u8>>>,
    block: Vec<u8>,
    /// Number of bytes of the block that were decoded so far.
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
            StoredStep::Input(now, input) => Step::Input(now, input.into_owned()),
            StoredStep::Timeout(now) => Step::Timeout(now),
            StoredStep::Output(digest) => Step::Output(digest),
            StoredStep::Settled => Step::Settled,
            StoredStep::Said(said) => Step::Said(said),
            StoredStep::Built(now) => {
                Step::Input(now, Input::SnapshotBuilt(self.built_snapshots.next().unwrap_or_default()))
            }
        })
    }
}

#[cfg(test)]
mod tests;
