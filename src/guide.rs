//! The guide: from the central concept to a cluster in production, in about an hour.
//!
//! | chapter | afterwards you know |
//! |---|---|
//! | [`idea`] | what a machine is, and which files a write, a datagram and a record pass through |
//! | [`driving`] | how to drive a node from your own loop, and what the production driver does |
//! | [`state_machine`] | how to replicate a state of your own, and to replace its program while the cluster runs |
//! | [`gate`] | which messages wait for the disk, and what happens when a disk fails |
//! | [`consensus`] | what this crate adds to raft-rs, and what a client is promised |
//! | [`coordination`] | how to build locks, elections, service discovery and configuration, and what they guarantee |
//! | [`membership`] | how members detect failures, and what you may build on that |
//! | [`partitions`] | how topics are replicated, and when a record is safe |
//! | [`simulating`] | how to find a bug with the simulator, and how to see its cause |
//! | [`found`] | which bugs the simulator has found in this crate |
//! | [`joining`] | how machines join with a token, also under systemd and Kubernetes |
//! | [`operating`] | how to run a cluster, and how to react to its alarms |
//! | [`damage`] | what a bad disk costs, and how to read what is left |
//! | [`performance`] | how fast it is, and how to measure that yourself |
//! | [`limits`] | what it does not do, and at which sizes it was tried |
//!
//! Four example programs follow, which you can copy. All run when the documentation is tested. The first drives bare
//! nodes in its own loop (`examples/own_loop.rs`). The second is a replicated store with its own state machine
//! (`examples/store.rs`). The third is a queue of jobs whose workers may crash (`examples/jobs.rs`). The fourth is a service with
//! one active instance (`examples/one_active.rs`). Another example
//! runs its own state machine in the simulator (`sim/examples/bank.rs`).
#![cfg_attr(feature = "quic", doc = "```")]
#![cfg_attr(not(feature = "quic"), doc = "```text")]
#![doc = include_str!("../examples/own_loop.rs")]
#![doc = "```"]
#![doc = ""]
#![cfg_attr(feature = "quic", doc = "```")]
#![cfg_attr(not(feature = "quic"), doc = "```text")]
#![doc = include_str!("../examples/store.rs")]
#![doc = "```"]
#![doc = ""]
#![cfg_attr(feature = "quic", doc = "```")]
#![cfg_attr(not(feature = "quic"), doc = "```text")]
#![doc = include_str!("../examples/jobs.rs")]
#![doc = "```"]
#![doc = ""]
#![cfg_attr(feature = "quic", doc = "```")]
#![cfg_attr(not(feature = "quic"), doc = "```text")]
#![doc = include_str!("../examples/one_active.rs")]
#![doc = "```"]

pub mod idea {
    #![doc = include_str!("guide/idea.md")]
}
pub mod driving {
    #![doc = include_str!("guide/driving.md")]
}
pub mod state_machine {
    #![doc = include_str!("guide/state_machine.md")]
}
pub mod gate {
    #![doc = include_str!("guide/gate.md")]
}
pub mod consensus {
    #![doc = include_str!("guide/consensus.md")]
}
pub mod coordination {
    #![doc = include_str!("guide/coordination.md")]
}
pub mod membership {
    #![doc = include_str!("guide/membership.md")]
}
pub mod partitions {
    #![doc = include_str!("guide/partitions.md")]
}
pub mod simulating {
    #![doc = include_str!("guide/simulating.md")]
}
pub mod found {
    #![doc = include_str!("guide/found.md")]
}
pub mod joining {
    #![doc = include_str!("guide/joining.md")]
}
pub mod operating {
    #![doc = include_str!("guide/operating.md")]
}
pub mod damage {
    #![doc = include_str!("guide/damage.md")]
}
pub mod performance {
    #![doc = include_str!("guide/performance.md")]
}
pub mod limits {
    #![doc = include_str!("guide/limits.md")]
}
