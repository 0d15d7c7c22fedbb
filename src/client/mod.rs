//! Clients of a cluster: keys, locks, leases, watches, producers and consumers.
//!
//! Start with a [`Client`]. Open one with [`Client::open`], or get one from a node in your process with
//! [`RaftNode::client`](crate::RaftNode::client). The types in this table need the Cargo feature `quic-core`.
//!
//! | To | Use |
//! |---|---|
//! | read and write keys, or run a transaction | [`Client::get`], [`Client::put`], [`Client::transact`] |
//! | follow the changes of a range of keys | [`Watch`] |
//! | write keys that are deleted when your process fails | [`Lease`] |
//! | take a lock, elect a leader or register a service | [`Lease`], [`LockGuard`] |
//! | apply a command exactly once, despite retries | [`ClientSession`] |
//! | send commands and queries to your own state machine | [`TypedClient`] |
//! | create topics, find partition leaders or move replicas | [`PartitionManager`] |
//! | write records to a topic | [`Producer`] |
//! | read the records of one partition | [`Consumer`] |
//! | share the partitions of a topic among several processes | [`GroupConsumer`] |
//! | inspect or reset the positions of a consumer group | [`GroupPositions`] |
//! | change the members of the cluster | [`Client::members`], [`Client::change_members`] |
//!
//! `docs/README.md` lists the pages on keys, locks, topics and errors.
//!
//! The logic of these clients is sans-IO. Use [`proto::client`](crate::proto::client) to run it over your own
//! transport.

mod call;
#[cfg(feature = "quic-base")]
mod channel;
mod group;
mod holding;
mod lease;
mod machine;
mod namespace;
mod nodes;
mod outcome;
mod partition_call;
mod place;
mod position;
#[cfg(feature = "quic-base")]
mod producer_state;
mod reader;
mod refusals;
mod session;
mod stamps;
mod watch;

#[cfg(feature = "quic-base")]
pub(crate) use self::call::prefix_with_address;
pub use self::group::{GroupMember, GroupRecords, GroupSettings};
pub use self::outcome::{Answered, ClientError, Committed};
pub use self::partition_call::PartitionError;
pub use self::place::RECIPE_PREFIX;
pub use self::position::{Discontinuity, RecordPosition};
pub use self::reader::{Consumed, StartAt};

// The sans-IO types are hidden here, because `proto::client` re-exports and documents them.
#[cfg_attr(doc, doc(hidden))]
pub use self::{
    call::{Call, Failure, Next},
    group::{Group, GroupInput, GroupKeys, GroupOutput},
    holding::Holding,
    lease::LeaseTime,
    machine::{ClientInput, ClientMachine, ClientOutput},
    namespace::Namespace,
    nodes::Nodes,
    partition_call::{PartitionCall, Unanswered},
    place::{Place, Queue, Rule},
    reader::{Reader, ReaderStep},
    session::Numbers,
    stamps::Stamps,
    watch::WatchPosition,
};

#[cfg(feature = "quic-base")]
pub(crate) use self::channel::{Channel, Outcome, Payload};
#[cfg(feature = "quic-base")]
pub(crate) use self::outcome::{check_command_length, decode_kv_answer};
#[cfg(feature = "quic-base")]
pub(crate) use self::place::{is_queue_entry, is_shared_entry};
#[cfg(feature = "quic-base")]
pub(crate) use self::producer_state::{ProducerSlot, ProducerState};

#[cfg(feature = "quic-base")]
#[doc(inline)]
pub use crate::quic::{
    Client, ClientConfig, ClientSession, ConsumeFailure, Consumer, Followed, GroupConsumer, GroupEvent,
    GroupFailure, GroupOptions, GroupPositions, Lease, LockGuard, LockPlace, MetadataEvent, NewTopic,
    Offsets, Ordered, PartitionManager, PartitionSettings, ProduceFailure, Producer, ProducerSettings,
    Recorded, Route, RouteBy, SessionPlace, SessionStatus, TokenError, TopicChanges, TypedClient, Watch,
    Written,
};

#[cfg(feature = "quic-base")]
#[doc(hidden)]
#[expect(deprecated, reason = "released names stay public")]
pub use crate::quic::Held;
