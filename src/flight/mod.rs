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
//! state. An [`Image`](crate::node::Image), which is a checkpoint of the node's state, and all later inputs therefore
//! reproduce its behavior. Each input, timeout and output is one [`Step`]. The recorder keeps images and steps in a
//! bounded [`Ring`] buffer with two halves, and writes them as a [`Flight`], which is one recording:
//!
//! ```text
//!   driver ── input, timeout, output ──► Recorder     older half              newer half
//!                                                  ┌ image │ steps … ┐   ┌ image │ steps … ┐
//!                                                  └─────────────────┘   └─────────────────┘
//!     panic, halt, alarm, SIGUSR1, `record` ──────────► both halves, written as one file: a Flight
//!
//!   Flight ── restore ──► node with a stub state machine ── the same steps ──► the same outputs, or a bug
//! ```
//!
//! When the newer half is full, the recorder drops the older one and takes a new image, so a recording normally covers
//! between half of the ring and all of it. It is shorter in three cases:
//!
//! * another recording was written recently;
//! * the node has recently replaced a snapshot that is larger than the ring;
//! * payloads are hashed, and a snapshot has recently arrived from the leader.
//!
//! The recorder keeps only a digest of each output, because the replay reproduces the outputs.
//!
//! # The state machine
//!
//! The state machine belongs to the application and may be large, so the image excludes it. The recorder captures its
//! return values instead, and a stub, the [`StandIn`], returns them during the replay. You can therefore replay a
//! recording without the application that produced it.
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
mod recording;
mod replay;
mod ring;
mod stand_in;
mod step;

pub use self::disguise::Key;
pub use self::file::{Chunks, FLIGHT_FORMAT, FlightError};
pub use self::recording::{Flight, Payloads, Reason};
pub use self::replay::{Difference, Player};
pub use self::ring::{Ring, Steps, Tape};
pub use self::stand_in::StandIn;
pub use self::step::{Digest, Step};
