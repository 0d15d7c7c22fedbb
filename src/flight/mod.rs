//! The flight recorder: keeps the latest inputs of a node in production, so that they can be replayed.
//!
//! # The problem
//!
//! A node halts, or sends a wrong message, in a cluster that cannot be stopped and whose logs contain little. A
//! simulated run could be repeated from its seed, but a run in production has none.
//!
//! # The idea
//!
//! A [`Node`](crate::node::Node) is a function of its state and its inputs (the first law of
//! [machines](crate::machine)), and its random streams are part of its state. So it is enough to keep an [`Image`] of
//! the node and all inputs since then, in a ring of limited size with two halves:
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
//! When the newer half is full, the older one is dropped and a new image is taken. So a flight contains between one
//! half and both halves of the ring. It is shorter if the previous flight was taken recently, if the node has recently
//! replaced a snapshot that is larger than the ring, or if a snapshot arrived recently and payloads are hashed. Only a
//! digest of each output is kept, because the replay produces the outputs again.
//!
//! # The state machine
//!
//! The state machine belongs to the application, and may be large, so it is not part of the image. Its answers are
//! recorded among the steps. In a replay, a [`StandIn`] returns them again. So a flight can be replayed without the
//! application in which it was recorded.
//!
//! # Payloads
//!
//! A flight may be sent to people outside of the organization. Unless the operator asks for whole payloads, it
//! contains keyed hashes of the same length in place of commands, queries, answers, records and the state in
//! snapshots (see `disguise`). The node behaves the same with them: it reads only envelopes, lengths and checksums,
//! and those are recomputed. The flight does not contain the key.
//!
//! The cluster's own data remains readable: IDs, addresses, terms, indexes, names of topics and lengths. A reader can
//! also see which payloads are equal, among the flights of one process.
//!
//! # Guarantees
//!
//! 1. The replay of a flight produces the same outputs, whatever the state of the node was at the start.
//! 2. A node that continues from an image behaves as if nothing had happened (`sim/tests/simulator/determinism.rs`
//!    checks this at random moments of simulated runs, with every node).
//! 3. A flight with hashed payloads contains no part of a payload (`sim/tests/flight.rs` and
//!    `sim/tests/simulator/determinism.rs` check this).

mod disguise;
mod file;
mod replay;
mod ring;
mod stand_in;

use serde::{Deserialize, Serialize};

use crate::id::NodeId;
use crate::node::{Image, Input, Said};
use crate::time::Instant;

pub use self::disguise::Key;
pub use self::file::{Chunks, FLIGHT_FORMAT, FlightError};
pub use self::replay::{Difference, Player};
pub use self::ring::{Ring, Steps, Tape};
pub use self::stand_in::StandIn;

/// One recorded event of a node.
#[derive(Clone, Debug, Deserialize, PartialEq, Serialize)]
pub enum Step {
    /// The node handled this input, at this time.
    Input(Instant, Input),
    /// The node handled a timeout, at this time.
    Timeout(Instant),
    /// The node produced an output with this digest.
    Output(Digest),
    /// The node had no further output.
    Settled,
    /// The state machine returned this to the node, since the last `Settled`.
    Said(Said),
}

/// Digest of an output: the XXH3-64 hash of its encoding. The replay produces the output itself.
///
/// In replies, each payload is replaced by its hash before the encoding is hashed. In all other outputs, each payload
/// is replaced by its length.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Digest(u64);

/// Reason why a flight was written.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Reason {
    /// An operator or the application requested it.
    Asked,
    /// A peer sent something that no correct peer sends.
    Alarm(String),
    /// The node halted.
    Halted(String),
    /// The node panicked, which is a bug. It happened during the last input or timeout, or while the node produced
    /// its next output. The text of a panic in the state machine is omitted.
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

/// Form in which a flight contains payloads.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Payloads {
    /// A keyed hash of each payload, with the same length.
    #[default]
    Hashed,
    /// The unchanged payloads.
    Whole,
}

/// A recording of a node: its initial state, and the steps that followed.
#[derive(Clone, Debug)]
pub struct Flight {
    /// Reason why the flight was written.
    pub reason: Reason,
    /// Form in which the flight contains payloads.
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

    /// Returns the times of the first and the last step, by the node's clock.
    #[must_use]
    pub fn times(&self) -> (Instant, Instant) {
        let begins = self.image.taken_at();
        let at = |step: &Step| match step {
            Step::Input(now, _) | Step::Timeout(now) => Some(*now),
            Step::Output(_) | Step::Settled | Step::Said(_) => None,
        };
        (begins, self.steps.iter().rev().find_map(at).unwrap_or(begins))
    }

    /// Returns a player that starts with the node's state before the first step. Its state machine returns the
    /// recorded answers.
    #[must_use]
    pub fn player(&self) -> Player<StandIn> {
        Player::new(self.image.as_ref().clone().restore(StandIn::of(&self.steps)), self.key)
    }
}
