//! Simulates your own protocol, whose nodes are sans-IO [`Machine`]s.
//!
//! You implement one trait, [`Protocol`]. It defines how a node starts, which [`Action`]s its outputs stand for, which
//! requests clients send, and which invariants must hold. The simulator provides the network, the disks, the clocks and
//! the faults. A seed determines the whole run:
//!
//! ```text
//!   seed ─► Scenario: number of nodes, fault plan ──► JSON file: edit it, shrink it, keep it
//!              │
//!              ▼            ┌─► network: delay, loss, copies, partitions ─┐
//!   clients ─► Machine ─► Action ─► disk: written, synced, lost ──────────┤─► inputs ─► Machine
//!              ▲            └─► timers: clocks that drift and jump ───────┘
//!   crashes, restarts, pauses
//! ```
//!
//! A run has three phases. In the first, faults arrive in bursts, with quiet periods between them. In the second, the
//! faults have ended, and the protocol has time to recover. In the third, every new request must be answered before the
//! run ends.
//!
//! [`main`] gives your protocol a command line. `docs/test/protocol.md` shows every step, from an empty crate to a
//! minimal failing scenario.
//!
//! # What the simulator guarantees
//!
//! - **Network.** Messages from one host to another arrive in order, unless a [reordering](FaultKind::Reordering) lets
//!   some overtake others. The second copy of a [duplicated](FaultKind::Duplication) message may arrive after newer
//!   messages. Messages in flight still arrive if their sender crashes. A message to a node that is down is lost. The
//!   network never duplicates a reply to a client.
//! - **Disk.** A [written](Action::Write) record survives if the process is killed, and the next process reads it. It
//!   is guaranteed to survive a power loss only after a [sync](Action::Sync). A record that a process finds at
//!   its start may still be unsynced, so the process must sync before it relies on that record.
//! - **Clocks.** The clock of a process starts at zero and is monotonic. It may drift or jump forward.
//! - **Atomicity.** A process is never interrupted between an input and the last of its outputs.

mod action;
mod command_line;
mod disk;
mod drawing;
mod engine;
mod explore;
mod limits;
mod network;
mod outage;
mod process;
mod registers;
mod scenario;
mod search;
mod world;

pub use rivven_cluster::machine::Machine;
pub use rivven_cluster::rng::{Seed, Stream};
pub use rivven_cluster::time::Instant;

pub use self::action::{Action, RequestId, Setting, Start, Verdict, Violation, ensure};
pub use self::command_line::{command_line, main};
pub use self::engine::{Report, run};
pub use self::explore::{Explorable, explore};
pub use self::limits::{Explorer, Limits};
pub use self::scenario::{KINDS, Scenario, ScenarioError};
pub use self::search::{Seeds, Summary, as_test, inevitable, shrink, sweep};
pub use self::world::{ActionOf, Input, Output, Process, Protocol, Request, World};
pub use crate::kit::faults::FaultKind;
pub use crate::kit::linearizability::{RegisterAction, RegisterCall};
pub use crate::kit::search::explore::Explored;
pub use crate::kit::search::inevitable::{Answer, Question};
pub use crate::kit::search::shrink::Shrunk;
pub use crate::kit::trace::Trace;
