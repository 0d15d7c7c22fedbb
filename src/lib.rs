//! Cluster coordination to embed in a broker, a store or a scheduler: consensus (Raft), membership (SWIM), locks and
//! leases, and replicated partitions, over QUIC. The production code also runs in a deterministic simulator.
//!
//! | To | Use |
//! |---|---|
//! | run a node in your process | [`RaftNode`], from a [YAML file](guide::configuration) or a [`RaftConfig`] |
//! | read, write and watch keys | [`Client`] and [`Watch`], with the built-in [`KeyValue`] store |
//! | take a lock, or elect a leader | [`Lease`] and [`LockGuard`] |
//! | replicate your own state | [`Replicated`] with [`Typed`], or [`StateMachine`] for raw bytes |
//! | produce and consume records | [`PartitionManager`], [`Producer`], [`Consumer`] and [`GroupConsumer`] |
//! | detect failures or place keys, without Raft | [`SwimNode`] and [`HashRing`] |
//! | bring your own event loop, sockets and disk | the sans-IO protocols in [`proto`] |
//! | set up, operate or simulate a cluster | the [guide] |
//!
//! # Example
//!
//! `rivven-cluster init` or `join` [creates the node's directory](guide::joining). Then, on each host:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use rivven_cluster::{KeyValue, RaftNode};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let mut node = RaftNode::from_file("rivven/node.yaml", KeyValue::default()).await?;
//!     node.wait_ready().await?;
//!
//!     // Returns once the write is durable on a quorum.
//!     node.client().put("color", "blue").await?;
//!
//!     let lock = node.client().lock("painting", Duration::from_secs(10)).await?;
//!     println!("painting, with fencing token {}", lock.token());
//!     lock.release().await?;
//!     Ok(node.stopped().await?)
//! }
//! ```
//!
//! # Cargo features
//!
//! An application that embeds a node typically sets `default-features = false, features = ["config"]`.
//!
//! | Feature | Adds |
//! |---|---|
//! | none | [`proto`], [`state_machine`], [`kv`] and [`id`]: no IO and no async runtime |
//! | `driver-core` | [`driver`]: the tokio task that runs a node, and the segment log |
//! | `quic-core` | `driver-core`, plus [`quic`], [`RaftNode`], [`SwimNode`] and the clients |
//! | `config` | `quic-core`, plus [`config`] and [`RaftNode::from_file`] |
//! | `driver`, `quic` | the corresponding `-core` feature, plus a store on redb |
//! | `cli` (default) | all of the above, and the `rivven-cluster` binary |
//! | `knobs` | lets `rivven-sim` lower internal limits; of no use in production |
//!
//! # Layers
//!
//! ```text
//!   config          the YAML file, init and join
//!   quic, client    RaftNode, Client, SwimNode: quinn and mutual TLS
//!   driver          one tokio task for each node, and a storage thread
//!  ─────────────────── below this line: no sockets, clocks, disks or threads ───
//!   proto::client   retries, sessions, locks, producers, consumers
//!   proto::node     combines the protocols, and holds messages until writes are durable
//!     ├─ raft       consensus, applied to a StateMachine such as KeyValue
//!     ├─ swim       membership and failure detection
//!     ├─ partition  placement, the controller, and in-sync replicas
//!     └─ formation  cluster bootstrap
//! ```
#![warn(unused_qualifications)]
// The documentation links to the items of all features.
#![cfg_attr(not(all(feature = "config", feature = "quic")), allow(rustdoc::broken_intra_doc_links))]
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(not(target_pointer_width = "64"))]
compile_error!("rivven-cluster needs a target with 64-bit pointers: its limits do not fit into less");

mod about;
pub mod access;
pub mod client;
#[cfg(feature = "config")]
pub mod config;
#[cfg(feature = "driver-core")]
pub mod driver;
mod enrollment;
mod flow;
pub mod guide;
pub mod id;
pub mod kv;
pub mod proto;
#[cfg(feature = "quic-core")]
pub mod quic;
mod rules;
pub mod state_machine;

// These modules are documented under `proto`, and `typed` under `state_machine`. They are hidden from rustdoc alone, so that the
// compiler still demands their documentation.
#[cfg_attr(doc, doc(hidden))]
pub mod directory;
#[cfg_attr(doc, doc(hidden))]
pub mod flight;
#[cfg_attr(doc, doc(hidden))]
pub mod formation;
#[cfg_attr(doc, doc(hidden))]
pub mod history;
#[cfg_attr(doc, doc(hidden))]
pub mod ledger;
#[cfg_attr(doc, doc(hidden))]
pub mod machine;
#[cfg_attr(doc, doc(hidden))]
pub mod node;
#[cfg_attr(doc, doc(hidden))]
pub mod partition;
#[cfg_attr(doc, doc(hidden))]
pub mod raft;
#[cfg_attr(doc, doc(hidden))]
pub mod rng;
#[cfg_attr(doc, doc(hidden))]
pub mod session;
#[cfg_attr(doc, doc(hidden))]
pub mod shared_map;
#[cfg_attr(doc, doc(hidden))]
pub mod swim;
#[cfg_attr(doc, doc(hidden))]
pub mod time;
#[cfg_attr(doc, doc(hidden))]
pub mod typed;
#[cfg_attr(doc, doc(hidden))]
pub mod wire;

// Hooks for the simulator and the flight recorder.
#[cfg_attr(doc, doc(hidden))]
pub mod description;
#[cfg_attr(doc, doc(hidden))]
pub mod effort;
#[cfg_attr(doc, doc(hidden))]
pub mod knobs;
#[cfg_attr(doc, doc(hidden))]
pub mod payload;

#[cfg(feature = "quic-core")]
#[doc(inline)]
pub use self::quic::{
    Client, ClientConfig, Consumer, GroupConsumer, Lease, LockGuard, PartitionManager, Producer, RaftConfig,
    RaftNode, SwimConfig, SwimNode, Watch,
};
#[doc(inline)]
pub use self::{
    client::ClientError,
    kv::KeyValue,
    partition::HashRing,
    state_machine::StateMachine,
    typed::{Replicated, Typed},
};

/// Compiles the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

// The cluster for tests is shared with other crates, and names this one as they do.
#[cfg(test)]
extern crate self as rivven_cluster;
