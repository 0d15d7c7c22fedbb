//! The sans-IO protocols, for applications that bring their own event loop, transport and storage.
//!
//! Nothing in this module opens a socket, reads a clock, touches a disk or draws from the operating system's random source. A
//! protocol implements [`Machine`](machine::Machine): you pass in inputs and the current time, and poll for the messages to
//! send and the data to write. Equal inputs produce equal outputs, so the production driver, the simulator and the fuzzer all run
//! the same code. None of it needs a Cargo feature.
//!
//! | To embed | Use | Example |
//! |---|---|---|
//! | a complete node: Raft, sessions, SWIM and partitions | [`Node`](node::Node) | [`tcp_node`](crate::guide::examples::tcp_node) |
//! | membership and failure detection only | [`Swim`](swim::Swim) | [`udp_swim`](crate::guide::examples::udp_swim) |
//! | consensus only | [`Raft`](raft::Raft) | |
//! | a client with sessions and retries | [`ClientMachine`](client::ClientMachine) | |
//!
//! The chapter on [drivers](crate::guide::driving) lists what your event loop must do.

#[doc(inline)]
pub use crate::{
    directory, flight, formation, history, ledger, machine, node, partition, raft, rng, session, shared_map,
    swim, time, wire,
};

pub mod client {
    //! The sans-IO logic of the clients: retries, sessions, leases, locks, producers and consumers.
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
    //! | [`Reader`] | what a consumer asks for next, and whether the log is still that of its [`RecordPosition`](crate::client::RecordPosition) |
    //! | [`Group`] | which partitions a member of a consumer group reads, and what it commits |

    #[doc(inline)]
    pub use crate::client::{
        Call, ClientInput, ClientMachine, ClientOutput, Failure, Group, GroupInput, GroupKeys, GroupOutput,
        Holding, LeaseTime, Namespace, Next, Nodes, Numbers, PartitionCall, Place, Queue, Reader, ReaderStep,
        Rule, Stamps, Unanswered, WatchPosition,
    };
}
