//! Replays the recorded steps of a node, and compares its outputs with the recorded ones.

use core::fmt;
use std::sync::Arc;

use xxhash_rust::xxh3::xxh3_64;

use super::disguise::{DigestRedactor, Key};
use super::step::{Digest, Step};
use crate::application::state_machine::StateMachine;
use crate::base::codec;
use crate::base::machine::Machine;
use crate::base::payload::disguised;
use crate::node::{Message, Node, Output};
use crate::raft;

/// Replays a flight recording step by step, and compares the node's outputs with the recorded ones.
pub struct Player<S> {
    node: Node<S>,
    /// Whether the last step was an output. Then the node must have no further output before the next input.
    is_draining: bool,
    digester: Digester,
}

/// The first point at which a replay diverges from its recording.
#[derive(Debug)]
pub struct Difference {
    /// The step that was recorded at this point.
    pub recorded: Box<Step>,
    /// Output of the replayed node at this point; `None` if it has none.
    pub found: Option<Box<Output>>,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let recorded = match *self.recorded {
            Step::Output(_) => "something else",
            Step::Input(..) | Step::Timeout(_) | Step::Settled | Step::Said(_) => "nothing",
        };
        match &self.found {
            None => {
                write!(f, "the replayed node returned nothing, but the recorded node returned {recorded}")
            }
            Some(output) => {
                write!(f, "the replayed node returned {output:?}, but the recorded node returned {recorded}")
            }
        }
    }
}

impl<S: StateMachine> Player<S> {
    /// Creates a player for a node that has no pending output.
    pub(super) fn new(node: Node<S>, key: Option<Key>) -> Player<S> {
        Player { node, is_draining: false, digester: Digester::new(key) }
    }

    /// Returns the node in its current state.
    #[must_use]
    pub fn node(&self) -> &Node<S> {
        &self.node
    }

    /// Ends the replay and returns the node.
    #[must_use]
    pub fn into_node(self) -> Node<S> {
        self.node
    }

    /// Returns the node's next output after the last recorded step.
    ///
    /// # Panics
    ///
    /// If the recorded node panicked while it produced this output, the replayed node panics here.
    pub fn poll(&mut self) -> Option<Output> {
        self.node.poll()
    }

    /// Replays the next step. If the step records an output, returns the output that the node produced.
    ///
    /// # Errors
    ///
    /// Fails if the node's output differs from the recorded one. The replay cannot continue after that.
    ///
    /// # Panics
    ///
    /// Panics if the node panics, which reproduces a panic of the recorded node.
    pub fn step(&mut self, step: &Step) -> Result<Option<Output>, Difference> {
        let difference = |output: Option<Output>| Difference {
            recorded: Box::new(step.clone()),
            found: output.map(Box::new),
        };
        if let Step::Output(recorded_digest) = step {
            self.is_draining = true;
            return match self.node.poll() {
                Some(output) if self.digester.digest(&output) == *recorded_digest => {
                    // Discard the snapshot job, because its result is among the recorded inputs.
                    let _ = self.node.take_snapshot_job();
                    Ok(Some(output))
                }
                output => Err(difference(output)),
            };
        }
        if let Step::Said(_) = step {
            return Ok(None);
        }
        if self.is_draining || *step == Step::Settled {
            if let Some(output) = self.node.poll() {
                return Err(difference(Some(output)));
            }
            self.is_draining = false;
            self.node.discard_jobs();
        }
        match step {
            Step::Input(now, input) => self.node.handle(*now, input.clone()),
            Step::Timeout(now) => self.node.handle_timeout(*now),
            Step::Output(_) | Step::Settled | Step::Said(_) => {}
        }
        Ok(None)
    }
}

/// Computes the digests of outputs. Replies count with the content of their payloads. All other outputs only repeat
/// data from inputs, so their payloads count with their lengths.
pub(super) struct Digester {
    reply_redactor: Arc<DigestRedactor>,
    length_redactor: Arc<DigestRedactor>,
    buffer: Vec<u8>,
}

impl Digester {
    /// Creates a digester. With a `key`, payloads are expected unchanged; without one, they are expected to be hashed
    /// already.
    pub(super) fn new(key: Option<Key>) -> Digester {
        let content_redactor = Arc::new(key.map_or(DigestRedactor::AlreadyHashed, DigestRedactor::Hashed));
        Digester {
            reply_redactor: content_redactor,
            length_redactor: Arc::new(DigestRedactor::Lengths),
            buffer: Vec::new(),
        }
    }

    pub(super) fn digest(&mut self, output: &Output) -> Digest {
        self.buffer.clear();
        if let Output::Send { to: peer, message: Message::Raft(raft::Message { to, term, body }) } = output
            && let raft::Body::Append { previous, commit, entries } = body
        {
            // The entries are left out: the output that wrote them to disk has covered them, and the position of the last
            // one identifies all before it (Raft §5.3).
            let last = entries.last().map(|last| last.at);
            codec::encode_into(&(peer, to, term, previous, commit, last), &mut self.buffer);
            return Digest(xxh3_64(&self.buffer));
        }
        let is_reply = matches!(output, Output::Reply { .. });
        let redactor = Arc::clone(if is_reply { &self.reply_redactor } else { &self.length_redactor });
        disguised(redactor, || codec::encode_into(output, &mut self.buffer));
        Digest(xxh3_64(&self.buffer))
    }
}
