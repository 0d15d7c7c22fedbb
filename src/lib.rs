//! Simulation-first cluster coordination: consensus, membership and replicated partitions over QUIC.
//!
//! Each protocol is a [`Machine`](machine::Machine): a state that takes events and the current time, and returns what
//! to send, write and answer. It uses no socket, clock, disk or random source of its own. The same machines run in
//! production (tokio, quinn and a segment log), in a simulation that replays seeded network and disk faults against the
//! production driver, and under a fuzzer.
//!
//! # Modules
//!
//! ```text
//!            ┌──────── pure: no sockets, clocks, disks, threads ────────┐
//!            │  formation ─┐                                            │
//!   bytes ◄──┤  raft ──────┼─ node (route, gate) ── state_machine / kv  │
//!   wire     │             └────────────▲───────────────────────────────┤
//!            └──────────────────────────┼───────────────────────────────┘
//!                                       │ Input / Output
//!                    driver: one tokio task, a storage thread
//!                                       │
//!                    quic: quinn, mutual TLS, client, RaftNode ── config, the binary
//! ```
//!
//! | module | what it is |
//! |---|---|
//! | [`machine`] | the trait of all protocols, and its laws |
//! | [`raft`] | consensus on TiKV's `raft`: deterministic, with an asynchronous disk, and checks on every message |
//! | [`swim`] | membership by gossip: the members, their addresses, and which of them are alive |
//! | [`partition`] | replicated partitions: placement, metadata, the controller, and in-sync replicas |
//! | [`formation`] | how the founding nodes form a cluster, once |
//! | [`node`] | the protocols composed into one node; messages wait until the writes they depend on are durable |
//! | [`session`] | commands that are executed once, however often a client sends them |
//! | [`description`] | what nodes publish about themselves by gossip |
//! | [`directory`], [`ledger`] | addresses of the members; everything that is replicated beside the state machine |
//! | [`state_machine`], [`typed`] | the trait for your state machine, with bytes or with types |
//! | [`kv`] | the built-in key-value map, alone or beside your state machine |
//! | [`history`], [`shared_map`] | parts for your state machine: the last changes, for watches; a map that is cheap to copy |
//! | [`wire`] | frames |
//! | [`effort`] | counts the work of a step, so that simulations can charge time for it |
//! | [`payload`] | marks user data, so that recordings can hide it |
//! | [`flight`] | flight recorder: the last inputs of a node, and their replay |
//! | `driver` | the task that runs a node, and its storage |
//! | `quic` | transport, certificates, and `RaftNode`: a whole node in one call |
//! | `client` | clients, producers and consumers |
//! | `config` | the YAML file |
//!
//! # Features
//!
//! | feature | adds |
//! |---|---|
//! | none | the pure part: everything above `driver`, for a loop of your own |
//! | `driver-core` | `driver` with the segment log |
//! | `driver` | and a store on redb |
//! | `quic-core` | `quic` and `client`, with `driver-core` |
//! | `quic` | and a store on redb |
//! | `config` | `config` and `RaftNode::from_file`, with `quic-core` |
//! | `cli` (default) | all of these, and the program `rivven-cluster` |
//!
//! Programs that embed a node use `default-features = false, features = ["config"]`, or `quic-core` if they read no file.
//!
//! The [guide] explains the design and how to run a cluster. The README follows.
#![doc = include_str!("../README.md")]
#![warn(unused_qualifications)]
#![cfg_attr(docsrs, feature(doc_cfg))]

#[cfg(not(target_pointer_width = "64"))]
compile_error!("rivven-cluster needs a target with 64-bit pointers: its limits do not fit into less");

mod about;
pub mod client;
#[cfg(feature = "config")]
pub mod config;
#[cfg(feature = "driver-core")]
pub mod driver;
mod enrollment;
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

// The cluster for tests is shared with other crates, and names this one as they do.
#[cfg(test)]
extern crate self as rivven_cluster;
