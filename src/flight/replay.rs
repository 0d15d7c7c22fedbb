//! Replays the recorded steps of a node, and compares its outputs with the recorded ones.
//!
//! To *drain* a node is to poll it until it has no output left. A drain that has begun must end before the next input.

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
    /// Whether a drain has begun: outputs were replayed since the last check that the node has none left.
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

impl Difference {
    fn new(recorded: &Step, found: Option<Output>) -> Difference {
        Difference { recorded: Box::new(recorded.clone()), found: found.map(Box::new) }
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let recorded = match *self.recorded {
            // The recording has only the digest of the output.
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
    /// Creates a player for a node that has no pending output. See [`Digester::new`] for `hash_key`.
    pub(super) fn new(node: Node<S>, hash_key: Option<Key>) -> Player<S> {
        Player { node, is_draining: false, digester: Digester::new(hash_key) }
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
        match step {
            Step::Output(recorded_digest) => {
                self.is_draining = true;
                match self.node.poll() {
                    Some(output) if self.digester.digest(&output) == *recorded_digest => {
                        // Discard the snapshot job, because its result is among the recorded inputs.
                        let _ = self.node.take_snapshot_job();
                        return Ok(Some(output));
                    }
                    output => return Err(Difference::new(step, output)),
                }
            }
            // A recorded return value of the state machine. The stub that replaces it in a replay already has all of them.
            Step::Said(_) => {}
            // The recorded driver has taken all outputs here.
            Step::Settled => self.finish_drain(step)?,
            Step::Input(now, input) => {
                if self.is_draining {
                    self.finish_drain(step)?;
                }
                self.node.handle(*now, input.clone());
            }
            Step::Timeout(now) => {
                if self.is_draining {
                    self.finish_drain(step)?;
                }
                self.node.handle_timeout(*now);
            }
        }
        Ok(None)
    }

    /// Checks that the node has no output left at `step`, and drops its background jobs, whose results are recorded inputs.
    fn finish_drain(&mut self, step: &Step) -> Result<(), Difference> {
        if let Some(output) = self.node.poll() {
            return Err(Difference::new(step, Some(output)));
        }
        self.is_draining = false;
        self.node.discard_jobs();
        Ok(())
    }
}

/// Computes the digests of outputs.
///
/// The digest of a reply covers the content of its payloads. All other outputs only repeat data from inputs, so their
/// digests cover only the lengths of their payloads.
pub(super) struct Digester {
    /// Replaces each payload of a reply by its hash.
    reply_redactor: Arc<DigestRedactor>,
    /// Replaces each payload of any other output by its length.
    length_redactor: Arc<DigestRedactor>,
    buffer: Vec<u8>,
}

impl Digester {
    /// Creates a digester. It hashes the payloads of replies with `hash_key`. Pass `None` if they are already hashed.
    pub(super) fn new(hash_key: Option<Key>) -> Digester {
        let reply_redactor = match hash_key {
            Some(hash_key) => DigestRedactor::HashWithKey(hash_key),
            None => DigestRedactor::AlreadyHashed,
        };
        Digester {
            reply_redactor: Arc::new(reply_redactor),
            length_redactor: Arc::new(DigestRedactor::LengthOnly),
            buffer: Vec::new(),
        }
    }

    pub(super) fn digest(&mut self, output: &Output) -> Digest {
        self.buffer.clear();
        if let Output::Send {
            to: peer,
            message: Message::Raft(raft::Message { to: recipient_id, term, body }),
        } = output
            && let raft::Body::Append { previous, commit, entries } = body
        {
            // The entries are left out: they are in the digest of the output that wrote them to disk, and the index and
            // term of the last entry identify all before it (Raft §5.3).
            let last_position = entries.last().map(|entry| entry.at);
            codec::encode_into(
                &(peer, recipient_id, term, previous, commit, last_position),
                &mut self.buffer,
            );
            return Digest(xxh3_64(&self.buffer));
        }
        let is_reply = matches!(output, Output::Reply { .. });
        let redactor = Arc::clone(if is_reply { &self.reply_redactor } else { &self.length_redactor });
        // `disguised` applies the redactor to each payload that the closure encodes.
        disguised(redactor, || codec::encode_into(output, &mut self.buffer));
        Digest(xxh3_64(&self.buffer))
    }
}
