//! The inputs, outputs, messages, requests and status types of a node.

mod administration;
pub(super) mod config;
mod health;
mod io;
pub(super) mod job;
mod message;
mod problem;
mod rejection;
mod request;
mod said;
pub(super) mod start_error;
pub(super) mod start_options;
pub(super) mod stats;
mod status;
mod unfitness;
mod vitals;

pub use self::health::{Health, Integrity};
pub use self::io::{Event, Input, Output, Peer, WriteBatch};
pub use self::message::{CallId, Lane, Life, Message, Notice, SnapshotMessage, SnapshotMeta};
pub use self::problem::Problem;
pub use self::rejection::Rejection;
pub use self::request::{Caller, Reply, Request};
pub use self::said::Said;
pub use self::status::{
    GossipMember, GossipStatus, Halt, LinkState, MemberStatus, Members, NotReady, Outdated, Part, PeerStatus,
    RaftStatus, StateMachineFailure, Status,
};
pub use self::unfitness::Unfitness;
pub use self::vitals::Vitals;

#[cfg(test)]
mod tests;
