//! The sans-IO protocols, for applications that bring their own event loop, transport and storage.
//!
//! Nothing in this module opens a socket, reads a clock or touches a disk, and all randomness comes from the seed that you
//! pass in. A protocol implements [`Machine`](machine::Machine): you pass in inputs and the current time, and poll for
//! the messages to send and the data to write. The protocols are deterministic, and the production driver, the
//! simulator and the fuzzer all run the same code. None of it needs a Cargo feature.
//!
//! | To embed | Use | Example |
//! |---|---|---|
//! | a complete node: Raft, sessions, SWIM and partitions | [`NodeMachine`](node::NodeMachine) | [`tcp_node`](crate::guide::examples::tcp_node) |
//! | membership and failure detection only | [`Swim`](swim::Swim) | [`udp_swim`](crate::guide::examples::udp_swim) |
//! | consensus only | [`Raft`](raft::Raft) | |
//! | the placement of keys only | [`HashRing`](crate::HashRing) | |
//! | a client with sessions and retries | [`ClientMachine`](client::ClientMachine) | |
//!
//! `docs/develop/custom-driver.md` lists what your event loop must do.

#[doc(inline)]
pub use crate::{
    application::history,
    base::{machine, rng, shared_map, time},
    cluster_state::{directory, ledger, session},
    flight, formation, node, partition, raft, swim, wire,
};

pub mod client {
    //! The sans-IO logic of the clients: retries, sessions, leases, locks, producers and consumers.
    //!
    //! Start with [`ClientMachine`], which finds the leader, retries requests and manages sessions over a transport
    //! that you provide. [`Group`] is one member of a consumer group. Both implement
    //! [`Machine`](crate::machine::Machine). The other types are smaller building blocks that you drive through their
    //! own methods.
    //!
    //! | To | Use |
    //! |---|---|
    //! | send requests with retries and sessions | [`ClientMachine`] |
    //! | decide whether to retry one request | [`Call`] |
    //! | choose the node for the next request | [`Nodes`] |
    //! | assign sequence numbers to the commands of a session | [`Numbers`] |
    //! | compute when a lease must be renewed, and when it is lost | [`LeaseTime`] |
    //! | wait for a lock, an election, a semaphore or a barrier | [`Place`] |
    //! | detect that the key of a lock holder was deleted | [`Holding`] |
    //! | add a prefix to all keys | [`Namespace`] |
    //! | resume a watch without missing a change | [`WatchPosition`] |
    //! | decide whether to retry a request to a partition leader | [`PartitionCall`] |
    //! | assign producer IDs and sequence numbers to batches | [`Stamps`] |
    //! | read a partition, and detect that its log has diverged | [`Reader`] |
    //! | rebalance partitions and commit positions in a consumer group | [`Group`] |

    #[doc(inline)]
    pub use crate::client::{
        Call, ClientInput, ClientMachine, ClientOutput, Failure, Group, GroupInput, GroupKeys, GroupOutput,
        Holding, LeaseTime, Namespace, Next, Nodes, Numbers, PartitionCall, Place, Queue, Reader, ReaderStep,
        Rule, Stamps, Unanswered, WatchPosition,
    };
}
