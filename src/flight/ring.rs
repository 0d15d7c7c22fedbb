//! The ring: the recording of a running node, in two halves.
//!
//! An image shares its bytes with the node, so it costs only a few small copies. Steps are encoded at once, into blocks
//! of memory. This costs one copy of the users' data, no memory beyond the encoded bytes, and nothing when the steps are
//! dropped. When the newer half is full, the older one is dropped, a new image is taken, and the blocks are used again.
//!
//! With hashed payloads, a flight starts after the last snapshot that arrived from a leader. The parts of a snapshot
//! cannot be hashed in such a way that they still fit together.

use std::borrow::Cow;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::file::Chunks;
use super::replay::Digester;
use super::{Digest, Key, Payloads, Reason, Step};
use crate::id::NodeId;
use crate::node::{Image, Input, Message, Node, Output, Said, SnapshotMessage};
use crate::state_machine::StateMachine;
use crate::time::Instant;
use crate::wire::codec;

/// A [`Step`] in the form in which the ring stores it.
#[derive(Deserialize, Serialize)]
enum Kept<'a> {
    Input(Instant, Cow<'a, Input>),
    Timeout(Instant),
    Output(Digest),
    Settled,
    Said(Said),
    /// A snapshot was built. Its state is stored outside of the steps.
    Built(Instant),
}

/// Length from which on a block takes no more steps, in bytes.
const BLOCK_BYTES: usize = 256 * 1024;

/// Encoded steps, each of them in one block.
///
/// One large buffer would have to grow while the node runs. Copying 16 MiB into new memory took more than 50 ms.
#[derive(Debug, Default)]
struct Blocks {
    full: Vec<Vec<u8>>,
    current: Vec<u8>,
    /// Empty blocks, which will be used again.
    free: Vec<Vec<u8>>,
    /// Total length of the steps in bytes.
    length: usize,
}

impl Blocks {
    fn push(&mut self, step: &Kept<'_>) {
        if self.current.len() >= BLOCK_BYTES {
            let next = self.free.pop().unwrap_or_else(|| Vec::with_capacity(BLOCK_BYTES * 5 / 4));
            self.full.push(core::mem::replace(&mut self.current, next));
        }
        let before = self.current.len();
        codec::encode_into(step, &mut self.current);
        self.length += self.current.len() - before;
    }

    /// Removes the steps, and keeps the memory except that of very long steps.
    fn cleared(self) -> Blocks {
        let Blocks { mut full, current, mut free, .. } = self;
        full.push(current);
        full.retain(|block| block.capacity() <= BLOCK_BYTES * 2);
        full.iter_mut().for_each(Vec::clear);
        free.append(&mut full);
        let current = free.pop().unwrap_or_default();
        Blocks { full, current, free, length: 0 }
    }

    fn into_full(mut self) -> std::vec::IntoIter<Vec<u8>> {
        self.full.push(self.current);
        self.full.into_iter()
    }
}

/// An image of the node, and the steps that followed.
#[derive(Debug)]
struct Half {
    image: Image,
    steps: Blocks,
    /// States of the snapshots that the node built, in order.
    built: Vec<Bytes>,
}

/// Records the inputs and outputs of a node. The driver has to report all of them, in order.
pub struct Ring {
    /// Maximum number of bytes for the steps of both halves. Steps between two calls of [`Ring::settled`], the
    /// images, and the states of snapshots come on top. The node shares the states while it uses them.
    bytes: usize,
    payloads: Payloads,
    key: Key,
    digests: Digester,
    older: Option<Half>,
    /// `None` until an image was taken, which is only possible when the node has no further output.
    newer: Option<Half>,
    /// Whether the last step was `Settled`, or there is no step yet.
    is_settled: bool,
    /// State of a snapshot that the node built and has not saved yet.
    built: Option<Bytes>,
    /// Whether a snapshot has arrived while payloads are hashed. Nothing before its arrival can be replayed then.
    begins_anew: bool,
    /// Whether a part of a snapshot has arrived since the last snapshot was saved.
    has_received: bool,
    /// Images and states of the halves that were dropped last.
    discarded: Vec<(Image, Vec<Bytes>)>,
}

/// The content of a ring, from which a flight is written.
#[derive(Debug)]
pub struct Tape {
    reason: Reason,
    payloads: Payloads,
    key: Key,
    image: Image,
    /// Steps of the older half, and of the newer one if there are two.
    steps: (Blocks, Option<Blocks>),
    built: Vec<Bytes>,
}

impl Ring {
    /// Creates an empty ring for about this many bytes of steps. Payloads are hashed with `key`, which must be
    /// unpredictable.
    #[must_use]
    pub fn new(bytes: usize, payloads: Payloads, key: Key) -> Ring {
        Ring {
            bytes,
            payloads,
            key,
            digests: Digester::new(Some(key)),
            older: None,
            newer: None,
            is_settled: true,
            built: None,
            begins_anew: false,
            has_received: false,
            discarded: Vec::new(),
        }
    }

    /// Records an input, before the node handles it.
    pub fn input(&mut self, now: Instant, input: &Input) {
        self.has_received |=
            matches!(input, Input::Message { message: Message::Transfer(SnapshotMessage::Part { .. }), .. });
        let Input::SnapshotBuilt(state) = input else {
            return self.push(&Kept::Input(now, Cow::Borrowed(input)));
        };
        self.built = Some(state.clone());
        self.push(&Kept::Built(now));
        if let Some(newer) = &mut self.newer {
            newer.built.push(state.clone());
        }
    }

    /// Records a timeout, before the node handles it.
    pub fn timeout(&mut self, now: Instant) {
        self.push(&Kept::Timeout(now));
    }

    /// Records an output of the node.
    pub fn output(&mut self, output: &Output) {
        if let Output::SaveSnapshot(snapshot) = output {
            // A snapshot that the node built itself shares its memory with the recorded state.
            let is_own = self.built.take().is_some_and(|built| built.as_ptr() == snapshot.state.as_ptr());
            // So does a large one that it has joined. Earlier images would keep all its parts.
            let has_received = core::mem::take(&mut self.has_received);
            self.begins_anew |= (!is_own || has_received) && self.payloads == Payloads::Hashed;
        }
        if self.newer.is_some() {
            let digest = self.digests.of(output);
            self.push(&Kept::Output(digest));
        }
    }

    /// Records that the node has no further output. Starts a new half if the current one is full.
    pub fn settled<S: StateMachine>(&mut self, node: &Node<S>) {
        self.said(node);
        if self.newer.is_none() {
            (self.newer, self.is_settled, self.begins_anew) = (begin(node), true, false);
            return;
        }
        if !self.is_settled {
            self.push(&Kept::Settled);
            self.is_settled = true;
        }
        let length = self.newer.as_ref().map_or(0, |newer| newer.steps.length);
        if self.begins_anew || length * 2 >= self.bytes {
            let has_turned = self.turn(node);
            if !has_turned && length > self.bytes && node.halted().is_none() {
                // No image could be taken for a long time, so drop the recording instead of letting it grow.
                (self.older, self.newer) = (None, None);
            }
        }
    }

    /// Records the answers of the state machine. This is also possible while the node has further outputs.
    pub fn said<S>(&mut self, node: &Node<S>) {
        for said in node.take_said() {
            self.push(&Kept::Said(said));
        }
    }

    /// Takes the whole recording; returns `None` if there is none yet, or none that can be replayed.
    ///
    /// The next recording starts with the next call of [`Ring::settled`].
    pub fn take(&mut self, reason: Reason) -> Option<Tape> {
        let (older, newer) = (self.older.take(), self.newer.take());
        if core::mem::take(&mut self.begins_anew) {
            return None;
        }
        let (Half { image, steps, mut built }, more) = match (older, newer) {
            (Some(older), newer) => (older, newer),
            (None, newer) => (newer?, None),
        };
        let more = more.map(|half| {
            built.extend(half.built);
            half.steps
        });
        Some(Tape { reason, payloads: self.payloads, key: self.key, image, steps: (steps, more), built })
    }

    /// Takes what the recording does not need any more. It may hold a whole state, so drop it on another thread.
    pub fn take_discarded(&mut self) -> Option<impl Send + use<>> {
        Some(core::mem::take(&mut self.discarded)).filter(|discarded| !discarded.is_empty())
    }

    /// Starts a new half, in the memory of the older one. Returns `false` if no image of the node can be taken now.
    fn turn<S>(&mut self, node: &Node<S>) -> bool {
        let Some(mut next) = begin(node) else { return false };
        self.discarded.clear();
        if let Some(older) = self.older.take() {
            next.steps = older.steps.cleared();
            self.discarded.push((older.image, older.built));
        }
        self.older = self.newer.replace(next);
        self.discarded.extend(self.older.take_if(|_| self.begins_anew).map(|half| (half.image, half.built)));
        self.begins_anew = false;
        true
    }

    fn push(&mut self, step: &Kept<'_>) {
        if let Some(newer) = &mut self.newer {
            newer.steps.push(step);
            self.is_settled = false;
        }
    }
}

/// Takes an image of the node for a new half; returns `None` if that is not possible now.
fn begin<S>(node: &Node<S>) -> Option<Half> {
    let image = node.image()?;
    node.overhear();
    Some(Half { image, steps: Blocks::default(), built: Vec::new() })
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
        let Tape { reason, payloads, key, image, steps, built } = self;
        let (first, more) = steps;
        let blocks = first.into_full().chain(more.unwrap_or_default().into_full());
        let steps = Steps { blocks, block: Vec::new(), read: 0, built: built.into_iter() };
        Chunks::new(&reason, payloads, Some(key), &image, steps)
    }
}

/// Iterator over the steps of a [`Tape`].
pub struct Steps {
    /// Blocks that follow.
    blocks: core::iter::Chain<std::vec::IntoIter<Vec<u8>>, std::vec::IntoIter<Vec<u8>>>,
    block: Vec<u8>,
    /// Number of bytes of the block that were decoded so far.
    read: usize,
    built: std::vec::IntoIter<Bytes>,
}

impl Iterator for Steps {
    type Item = Step;

    fn next(&mut self) -> Option<Step> {
        while self.read == self.block.len() {
            (self.block, self.read) = (self.blocks.next()?, 0);
        }
        let rest = &self.block[self.read..];
        let read = codec::decode_prefix::<Kept<'_>>(rest);
        debug_assert!(read.is_ok(), "what was written can be read");
        let (kept, length) = read.ok()?;
        self.read += length;
        Some(match kept {
            Kept::Input(now, input) => Step::Input(now, input.into_owned()),
            Kept::Timeout(now) => Step::Timeout(now),
            Kept::Output(digest) => Step::Output(digest),
            Kept::Settled => Step::Settled,
            Kept::Said(said) => Step::Said(said),
            Kept::Built(now) => Step::Input(now, Input::SnapshotBuilt(self.built.next().unwrap_or_default())),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_in_many_blocks_are_read_in_order_and_their_memory_is_used_again() {
        let step = |place: usize| Input::SnapshotBuilt(vec![7; place * 20_011 % (3 * BLOCK_BYTES)].into());
        let written = |mut blocks: Blocks| {
            for place in 0..40 {
                blocks.push(&Kept::Input(Instant::ORIGIN, Cow::Owned(step(place))));
            }
            blocks
        };
        let (older, newer) = (written(Blocks::default()), written(Blocks::default().cleared()));
        let free = written(Blocks::default()).cleared().free;
        assert!(!free.is_empty() && free.iter().all(|block| block.capacity() <= BLOCK_BYTES * 2));
        let blocks = older.into_full().chain(newer.into_full());
        let steps = Steps { blocks, block: Vec::new(), read: 0, built: Vec::new().into_iter() };
        let expected = (0..40).chain(0..40).map(|place| Step::Input(Instant::ORIGIN, step(place)));
        assert!(steps.eq(expected));
    }
}
