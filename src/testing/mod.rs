//! Real nodes for the tests of an application: [`TestCluster`].
//!
//! The nodes are the production [`RaftNode`](crate::RaftNode), with its threads, its files and QUIC on loopback. They run in
//! real time, so a test covers one order of events. `rivven_sim::application` runs the same application under other
//! orders and faults for each seed, in virtual time. `docs/test/application.md` shows both.
#![expect(clippy::disallowed_types, reason = "the nodes use real sockets")]

mod builder;
mod cable;
mod cluster;
mod error;
mod process;
mod replicas;
mod settings;

pub use self::builder::TestClusterBuilder;
#[doc(hidden)]
pub use self::cable::Cable;
pub use self::cluster::TestCluster;
pub use self::error::TestClusterError;
#[doc(hidden)]
pub use self::replicas::Replicas;
