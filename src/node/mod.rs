//! A complete cluster node as one sans-IO [`Machine`](crate::base::machine::Machine).
//!
//! Use this module to embed a node in your own event loop, with your own transport and storage. Start with
//! [`NodeMachine`], which documents the contract, and `docs/develop/custom-driver.md`.
//!
//! A node consumes inputs and produces outputs. Inside it, the formation protocol bootstraps the cluster, Raft
//! replicates the log, your state machine applies it, and SWIM detects failed members. The durability gate holds each
//! message back until the state that it depends on is durable.
//!
//! ```text
//!                 ┌──────────────────────────── node ────────────────────────────┐
//!  Link ──────────┼─► formation ──Record──► gate ──────────────────────── Write ─┼──► disk
//!  Message ───────┼─► formation / raft ──Persist─► gate                          │
//!  Request ───────┼─► queue ─► raft ──Send─► gate ──(when durable)──────── Send ─┼──► peers
//!                 │     └──► reads ◄──ReadAt───┘                                 │
//!  Gossip ────────┼─► swim ──hints─► raft, links ─────────────────────── Gossip ─┼──► members
//!  Beat ──────────┼─► controller ──commands─► raft                               │
//!  Records, Ask ──┼─► replicas ──changes─► gate ────────────────────────── Send ─┼──► peers
//!  Written ───────┼─► gate ─► raft, swim                                         │
//!                 │            └─Commit─► state machine ────────────────── Reply ─┼──► callers
//!                 └──────────────────────────────────────────────────────────────┘
//! ```
//!
//! In the diagram, `Beat` is a heartbeat for the partition controller, `Ask` a produce or consume request, and `ReadAt` a
//! confirmed read index.
//!
//! The node queues proposals and appends them together when the driver drains its outputs, so a burst of commands
//! becomes a single append.
//!
//! # Compatibility
//!
//! [`Input`], [`Output`], [`Request`], [`Reply`], [`Message`] and [`Caller`] will not gain variants, and [`Status`],
//! [`Config`] and [`Limits`] will not gain fields, so a program may match and construct them exhaustively. New features
//! have their own methods and `#[non_exhaustive]` types, such as [`Node::health`].
//!
//! # Source layout
//!
//! Each kind of pending work is a *part*: a type in its own file that implements the private trait `parts::Part`, which is
//! unrelated to the exported [`Part`]. A part may read other parts, but changes only itself and the context.
//!
//! | Core module | Responsibility |
//! |---|---|
//! | `instance` | [`Node`], and how it starts |
//! | `interface` | [`NodeMachine`], and the adapter that makes [`Node`] a `Machine` |
//! | `api` | The public types, which must stay compatible |
//! | `protocol` | The private types that the node works on |
//! | `compat` | The translation between `api` and `protocol`, and the wire format |
//! | `parts` | The trait of the parts, their list, the core that owns and advances them, and their checkpoints ([`Image`]) |
//! | `context` | What the parts share: time, protocols, replicated state and outputs |
//! | `route` | The wiring: every input, and every output of an inner protocol, passes through it |
//!
//! | Feature module | Responsibility |
//! |---|---|
//! | `gate` | Holding each message until the writes that it depends on are durable |
//! | `requests` | Permissions, pending proposals and reads, forwarding, waiting queries, and scheduling replies |
//! | `executor` | Running the state machine on another thread |
//! | `snapshots` | Building, saving and transferring snapshots, and the transfer of a state on disk |
//! | `membership` | Joining, promoting learners, connections, gossip, leader selection, graceful shutdown, cluster identity ([`Lineage`]), and detecting a second cluster |
//! | `partitions` | Controller heartbeats, the controller, the local replicas, and the scrub and repair of their records |
//! | `time` | Cluster time, and expiring sessions and firing timers in an idle cluster |
//! | `upgrades` | Feature levels, and negotiating the version of the state machine |
//! | `divergence` | Comparing the state machines of the nodes |
//! | `health` | Readiness, persistent problems, and the reports about both |
//! | `backup` | Exporting the state for a backup |
//! | `recovery` | Forced recovery from one node after the permanent loss of a quorum |

mod api;
pub(crate) mod backup;
pub(crate) mod compat;
mod context;
mod divergence;
mod executor;
mod gate;
mod health;
mod instance;
mod interface;
mod membership;
mod partitions;
mod parts;
pub(crate) mod protocol;
mod recovery;
mod requests;
mod route;
mod snapshots;
mod time;
mod upgrades;

pub use self::api::Said;
pub use self::api::config::{Config, Gossip, Limits, Partitioning};
pub use self::api::job::{BackgroundJob, Job};
pub use self::api::start_error::{LimitError, StartError};
pub use self::api::start_options::StartOptions;
pub use self::api::stats::Stats;
pub use self::api::{
    CallId, Caller, Event, GossipMember, GossipStatus, Halt, Health, Input, Integrity, Lane, Life, LinkState,
    MemberStatus, Members, Message, NotReady, Notice, Outdated, Output, Part, Peer, PeerStatus, Problem,
    RaftStatus, Rejection, Reply, Request, SnapshotMessage, SnapshotMeta, StateMachineFailure, Status,
    Unfitness, Vitals, WriteBatch,
};
#[cfg(feature = "quic-base")]
pub(crate) use self::divergence::fingerprint::Fingerprint;
pub use self::instance::Node;
pub use self::interface::input::NodeInput;
pub use self::interface::job::NodeJob;
pub use self::interface::machine::NodeMachine;
pub use self::interface::maintenance::StoreMaintenance;
pub use self::interface::memory::MemoryStorage;
pub use self::interface::opaque::{OpaqueMessage, OpaqueReply, OpaqueRequest};
pub use self::interface::output::NodeOutput;
pub use self::interface::storage::{Owner, SnapshotSaver, Storage, StorageError};
pub use self::interface::store_task::StoreTask;
pub use self::interface::timing::RequestTiming;
#[cfg(feature = "driver-core")]
pub(crate) use self::interface::{
    job::JobWork, maintenance::IDLE_TIME, store_guard::StoreGuard, store_task::StoreOperation,
};
pub use self::parts::image::Image;
pub use self::recovery::{Durable, ForcedRecovery, Holdings};
#[cfg(feature = "driver-core")]
pub(crate) use self::requests::authority::Rank;
pub use crate::cluster_state::about::{Difference, MachineStatus};
pub use crate::cluster_state::enrollment::{JoinStage, PendingJoin};
pub use crate::cluster_state::lineage::{Lineage, LineageError, Superseded};

/// Renamed to [`SnapshotMeta`].
#[deprecated(note = "renamed to `SnapshotMeta`")]
pub type Parcel = SnapshotMeta;

/// Renamed to [`SnapshotMessage`].
#[deprecated(note = "renamed to `SnapshotMessage`")]
pub type Transfer = SnapshotMessage;

/// Renamed to [`ForcedRecovery`].
#[deprecated(note = "renamed to `ForcedRecovery`")]
pub type Survivor = ForcedRecovery;

#[cfg(test)]
pub(crate) mod tests;
