//! The inputs, outputs, messages, requests and status types of a node.

pub(super) mod config;
mod health;
mod io;
pub(super) mod job;
mod message;
mod problem;
mod request;
pub(super) mod start_error;
pub(super) mod stats;
mod status;

pub use self::health::{Health, Integrity};
pub use self::io::{Event, Input, Output, Peer, WriteBatch};
pub use self::message::{CallId, Lane, Life, Message, Notice, SnapshotMessage, SnapshotMeta};
pub use self::problem::Problem;
pub(crate) use self::request::rejection;
pub use self::request::{Caller, Rejection, Reply, Request};
pub use self::status::{
    GossipMember, GossipStatus, Halt, LinkState, MemberStatus, Members, NotReady, Outdated, Part, PeerStatus,
    RaftStatus, StateMachineFailure, Status,
};
