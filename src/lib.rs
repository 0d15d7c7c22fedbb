//! Cluster coordination to embed in a broker, a store or a scheduler: consensus (Raft), membership (SWIM), locks and
//! leases, and replicated partitions, over QUIC. The production code also runs in a deterministic simulator.
//!
//! | To | Use |
//! |---|---|
//! | run a node in your process | [`RaftNode`], from a YAML file or a [`RaftConfig`] |
//! | read, write and watch keys | [`Client`] and [`Watch`], with the built-in [`KeyValue`] store |
//! | take a lock, or elect a leader | [`Lease`] and [`LockGuard`] |
//! | replicate your own state | [`Replicated`] with [`Typed`], or [`StateMachine`] for raw bytes |
//! | produce and consume records | [`PartitionManager`], [`Producer`], [`Consumer`] and [`GroupConsumer`] |
//! | detect failures or place keys, without Raft | [`SwimNode`] and [`HashRing`] |
//! | bring your own event loop, sockets and disk | the sans-IO protocols in [`proto`] |
//! | test your application on real nodes | [`TestCluster`](testing::TestCluster) |
//! | set up, operate or simulate a cluster | the manual, which begins at `docs/README.md` in the repository |
//!
//! # Example
//!
//! `rivven-cluster init` or `join` creates the node's directory. Then, on each host:
//!
//! ```no_run
//! use std::time::Duration;
//!
//! use rivven_cluster::{KeyValue, RaftNode};
//!
//! #[tokio::main]
//! async fn main() -> Result<(), Box<dyn std::error::Error>> {
//!     let node = RaftNode::from_file("rivven/node.yaml", KeyValue::default()).await?;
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
//! | `storage` | [`storage`]: the segment log and backups, still without an async runtime |
//! | `driver-core` | `storage`, plus [`driver`]: the tokio task that runs a node |
//! | `quic-core` | `driver-core`, plus [`quic`], [`RaftNode`], [`SwimNode`], the clients and [`testing`] |
//! | `config` | `quic-core`, plus [`config`] and [`RaftNode::from_file`] |
//! | `quic-aws-lc-rs`, `config-aws-lc-rs` | `quic-core` and `config` with aws-lc-rs in place of ring |
//! | `driver`, `quic` | the corresponding `-core` feature, plus a store on redb |
//! | `cli` (default) | `quic` and `config`, plus the `rivven-cluster` binary |
//! | `knobs` | lets `rivven-sim` lower internal limits; of no use in production |
//!
//! # Layers
//!
//! These are the entries of `src`. Each layer imports only the ones below it.
//!
//! ```text
//!   bin              the command line
//!   config, testing  the YAML file, init and join; TestCluster
//!   quic             RaftNode, Client, SwimNode: quinn and mutual TLS
//!   driver           one tokio task for each node, and its threads
//!   storage          the segment log, redb, backups
//!  ─────────────────── below this line: no sockets, clocks, disks or threads ───
//!   client, flight   retries, locks, producers, consumers; flight recordings
//!   wire             frames
//!   node             combines the protocols, and holds messages until writes are durable
//!   cluster_state    applies the Raft log: sessions, members, join tokens
//!   raft, swim, partition, formation    the protocols, which do not know each other
//!   application      StateMachine, Typed, KeyValue, access control
//!   base             IDs, time, random streams, encodings, the Machine trait
//! ```
#![warn(unused_qualifications)]
// The documentation links to the items of all features.
#![cfg_attr(not(all(feature = "config-base", feature = "quic")), allow(rustdoc::broken_intra_doc_links))]
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(not(target_pointer_width = "64"))]
compile_error!("rivven-cluster needs a target with 64-bit pointers: its limits do not fit into less");

#[cfg(all(feature = "quic-base", not(any(feature = "quic-core", feature = "quic-aws-lc-rs"))))]
compile_error!(
    "rivven-cluster needs a crypto provider: enable `quic-core`, `config` or their forms with `-aws-lc-rs`"
);

// aws-lc-rs and ring have the same API, so either one serves as `crypto`.
#[cfg(feature = "quic-aws-lc-rs")]
extern crate aws_lc_rs as crypto;
#[cfg(all(feature = "quic-core", not(feature = "quic-aws-lc-rs")))]
extern crate ring as crypto;

mod application;
mod base;
pub mod client;
mod cluster_state;
#[cfg(feature = "config-base")]
pub mod config;
#[cfg(feature = "driver-core")]
pub mod driver;
pub mod guide;
pub mod proto;
#[cfg(feature = "quic-base")]
pub mod quic;
#[cfg(feature = "storage")]
pub mod storage;
#[cfg(feature = "quic-base")]
pub mod testing;

// These modules are documented under `proto`. They are hidden from rustdoc alone, so that the compiler still demands their
// documentation.
#[cfg_attr(doc, doc(hidden))]
pub mod flight;
#[cfg_attr(doc, doc(hidden))]
pub mod formation;
#[cfg_attr(doc, doc(hidden))]
pub mod node;
#[cfg_attr(doc, doc(hidden))]
pub mod partition;
#[cfg_attr(doc, doc(hidden))]
pub mod raft;
#[cfg_attr(doc, doc(hidden))]
pub mod swim;
#[cfg_attr(doc, doc(hidden))]
pub mod wire;

// Documented under `proto` or `state_machine`, or hooks for the simulator and the flight recorder.
#[cfg_attr(doc, doc(hidden))]
pub use self::{
    application::{history, typed},
    base::{effort, knobs, machine, payload, primitives, rng, shared_map, sorted_map, time},
    cluster_state::{description, directory, ledger, session},
};

#[cfg(feature = "quic-base")]
#[doc(inline)]
pub use self::quic::{
    Client, ClientConfig, Consumer, GroupConsumer, Lease, LockGuard, PartitionManager, Producer, RaftConfig,
    RaftNode, SwimConfig, SwimNode, Watch,
};
#[doc(inline)]
pub use self::{
    application::{access, kv, state_machine},
    base::id,
    client::ClientError,
    kv::KeyValue,
    partition::HashRing,
    state_machine::StateMachine,
    typed::{Replicated, Typed},
};

// The unit tests share their cluster harness with other crates, so that code refers to this crate as `rivven_cluster`.
#[cfg(test)]
extern crate self as rivven_cluster;
