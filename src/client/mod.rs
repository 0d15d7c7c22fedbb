//! Clients of a cluster: commands, sessions, locks, watches, records, and topics.
//!
//! `Client` connects with QUIC, on tokio. Its rules are state machines without IO, so the simulator tests them, and a program
//! with a transport of its own can use them. [`ClientMachine`] carries out requests, in sessions too. The others are its
//! parts, and what is built on sessions:
//!
//! | machine | decides |
//! |---|---|
//! | [`Call`] | after each attempt: whether the request is sent again, or how it ended |
//! | [`Nodes`] | which node gets the next request |
//! | [`Numbers`] | the numbers of a session's commands, by which each is executed once |
//! | [`LeaseTime`] | when a lease is renewed, and until when its program may rely on it |
//! | [`Place`] | when a participant of a queue may go on: locks, elections, semaphores and barriers |
//! | [`Holding`] | that the key of a participant is gone |
//! | [`Namespace`] | the prefix of all keys of a client |
//! | [`WatchPosition`] | which changes a watch asks for next |
//! | [`PartitionCall`] | as `Call`, for a request to the leader of a partition |
//! | [`Stamps`] | the stamps of a producer's batches, by which each is written once |
//! | [`Reader`] | what a consumer asks for next, and whether the log is still that of its [`RecordPosition`] |
//! | [`Group`] | which partitions a member of a consumer group reads, and what it commits |

mod call;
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
mod reader;
mod session;
mod stamps;
mod watch;

pub use self::call::{Call, Failure, Next};
pub use self::group::{Group, GroupInput, GroupKeys, GroupMember, GroupOutput, GroupRecords, GroupSettings};
pub use self::holding::Holding;
pub use self::lease::LeaseTime;
pub use self::machine::{ClientInput, ClientMachine, ClientOutput};
pub use self::namespace::Namespace;
pub use self::nodes::Nodes;
pub use self::outcome::{Answered, ClientError, Committed};
pub use self::partition_call::{PartitionCall, PartitionError, Unanswered};
pub use self::place::{Place, Queue, RECIPE_PREFIX, Rule};
pub use self::position::{Discontinuity, RecordPosition};
pub use self::reader::{Consumed, Reader, ReaderStep, StartAt};
pub use self::session::Numbers;
pub use self::stamps::Stamps;
pub use self::watch::WatchPosition;

#[cfg(feature = "quic-core")]
pub(crate) use self::outcome::{check_length, decode};
#[cfg(feature = "quic-core")]
pub(crate) use self::place::{is_place, shares};

#[cfg(feature = "quic-core")]
pub use crate::quic::{
    Client, ClientConfig, ClientSession, ConsumeFailure, Consumer, GroupConsumer, GroupFailure,
    GroupPositions, Held, Lease, LockPlace, PartitionManager, PartitionSettings, ProduceFailure, Producer,
    ProducerSettings, TypedClient, Watch,
};
