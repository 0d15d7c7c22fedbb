//! The flight recorder, which keeps a production node's most recent inputs for deterministic replay.
//!
//! # The problem
//!
//! A node halts or misbehaves in a cluster that you cannot stop, and its logs do not explain why. A simulated run can
//! be reproduced from its seed, but a production run cannot.
//!
//! # The idea
//!
//! A [`Node`](crate::node::Node) is [deterministic](crate::machine), and its random number generators are part of its
//! state. An [`Image`] of the node and all inputs since then therefore reproduce its behavior. The recorder keeps them
//! in a bounded ring buffer with two halves:
//!
//! ```text
//!   driver ── input, timeout, output ──► Recorder     older half              newer half
//!                                                  ┌ image │ steps … ┐   ┌ image │ steps … ┐
//!                                                  └─────────────────┘   └─────────────────┘
//!     panic, halt, alarm, SIGUSR1, `record` ──────────► both halves, written as one file: a Flight
//!
//!   Flight ── restore ──► a bare node around a StandIn ── the same steps ──► the same outputs, or a bug
//! ```
//!
//! When the newer half is full, the recorder drops the older one and takes a new image, so a recording normally covers
//! between half of the ring and all of it. It is shorter in three cases: another recording was written recently, the
//! node has recently replaced a snapshot that is larger than the ring, or payloads are hashed and a snapshot has
//! recently arrived from the leader. The recorder keeps only a digest of each output, because the replay reproduces the
//! outputs.
//!
//! # The state machine
//!
//! The state machine belongs to the application and may be large, so the image excludes it. The recorder captures its
//! return values instead, and a [`StandIn`] returns them during the replay. You can therefore replay a recording
//! without the application that produced it.
//!
//! # Payloads
//!
//! Operators may need to share a recording outside their organization. By default, a recording replaces commands,
//! queries, answers, records and the application state in snapshots with keyed hashes of the same length, and does not
//! contain the key. The node behaves identically with the hashes, because it reads only envelopes, lengths and
//! checksums, and the recorder recomputes the checksums. [`Payloads::Whole`] keeps the original payloads.
//!
//! Cluster metadata remains readable: IDs, addresses, terms, indexes, topic names and lengths. A reader can also tell
//! which payloads are equal, across all recordings of one process.
//!
//! # Guarantees
//!
//! 1. A replay produces the recorded outputs, whatever state the node was in when the recording began.
//! 2. A node that is restored from an image behaves exactly like the original. `sim/tests/simulator/determinism.rs`
//!    checks this for every node at random points in simulated runs.
//! 3. A recording with hashed payloads contains no part of any payload. `sim/tests/flight.rs` and
//!    `sim/tests/simulator/determinism.rs` check this.

mod disguise;
mod file;
mod replay;
mod ring;
mod stand_in;

use serde::{Deserialize, Serialize};

use crate::base::id::NodeId;
use crate::base::time::Instant;
use crate::node::{Image, Input, Said};

pub use self::disguise::Key;
pub use self::file::{Chunks, FLIGHT_FORMAT, FlightError};
pub use self::replay::{Difference, Player};
pub use self::ring::{Ring, Steps, Tape};
pub use self::stand_in::StandIn;

/// One step of a flight recording.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub enum Step {
    /// The node handled this input, at this time.
    Input(Instant, Input),
    /// The node handled a timeout, at this time.
    Timeout(Instant),
    /// The node produced an output with this digest.
    Output(Digest),
    /// The driver finished draining the node's outputs.
    Settled,
    /// The state machine returned this value to the node since the last `Settled`.
    Said(Said),
}

/// Digest of an output: the XXH3-64 hash of its encoding. The replay produces the output itself.
///
/// In replies, each payload is replaced by its hash before the encoding is hashed. In all other outputs, each payload
/// is replaced by its length.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Digest(u64);

/// The reason why a flight recording was written.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Reason {
    /// An operator or the application requested it.
    Asked,
    /// A peer sent a message that shows a safety violation: see [`Event::Alarm`](crate::node::Event::Alarm).
    Alarm(String),
    /// The node halted.
    Halted(String),
    /// The node panicked while it handled the last input or timeout, or while it produced its next output.
    ///
    /// If the state machine panicked and payloads are hashed, the panic message is omitted.
    Panicked(String),
}

impl core::fmt::Display for Reason {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            Reason::Asked => f.write_str("on request"),
            Reason::Alarm(what) => write!(f, "an alarm: {what}"),
            Reason::Halted(why) => write!(f, "the node halted: {why}"),
            Reason::Panicked(text) => write!(f, "the node panicked: {text}"),
        }
    }
}

/// How a flight recording stores payloads.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Payloads {
    /// A keyed hash of each payload, with the same length.
    #[default]
    Hashed,
    /// The unchanged payloads.
    Whole,
}

/// A flight recording: an image of a node, and the steps that followed it.
#[derive(Clone, Debug)]
#[doc(alias = "FlightRecording")]
pub struct Flight {
    /// The reason why the recording was written.
    pub reason: Reason,
    /// How the recording stores payloads.
    pub payloads: Payloads,
    /// Key for the hashes of payloads in digests. `None` if the flight was read from a file with hashed payloads.
    key: Option<Key>,
    /// State of the node before the first step.
    pub image: Box<Image>,
    /// Recorded steps, in order.
    pub steps: Vec<Step>,
}

impl Flight {
    /// Returns the ID of the recorded node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.image.node()
    }

    /// Returns the start and end time of the recording, on the node's clock.
    #[must_use]
    pub fn times(&self) -> (Instant, Instant) {
        let begins = self.image.taken_at();
        let at = |step: &Step| match step {
            Step::Input(now, _) | Step::Timeout(now) => Some(*now),
            Step::Output(_) | Step::Settled | Step::Said(_) => None,
        };
        (begins, self.steps.iter().rev().find_map(at).unwrap_or(begins))
    }

    /// Creates a player whose node is restored from the image, with a [`StandIn`] as its state machine.
    #[must_use]
    pub fn player(&self) -> Player<StandIn> {
        Player::new(self.image.as_ref().clone().restore(StandIn::of(&self.steps)), self.key)
    }
}
