//! QUIC transport: connects nodes and clients, and authenticates both sides.
//!
//! ```text
//!   driver ─► QuicTransport ─► Link (one per address) ─► one stream per lane ─► peer
//!   driver ◄─ inbox ◄──────── Server ◄─ message streams of nodes, request streams of all callers ◄─ peer
//!   driver ◄► NodeGossip ◄───────────── datagrams and short requests, on a separate port ◄► member
//! ```
//!
//! Every connection uses TLS 1.3 with certificates on both sides, issued by the cluster's own authority. The
//! certificate names the holder's cluster, and states whether the holder is a node (and which one), a client or an
//! operator. See [`Identity`].
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "this is where the sockets and the certificate files are"
)]

mod client;
mod connection;
mod gossip;
mod join;
mod node;
mod renamed;
mod server;
mod tls;

#[doc(hidden)]
pub use self::client::consumer::{ConsumeFailure, Consumer, Offsets};
#[doc(hidden)]
pub use self::client::group::{GroupConsumer, GroupEvent, GroupFailure};
#[doc(hidden)]
pub use self::client::group_positions::GroupPositions;
#[doc(hidden)]
pub use self::client::lease::Lease;
#[doc(hidden)]
pub use self::client::metadata::{Followed, Ordered};
#[doc(hidden)]
pub use self::client::partition_manager::{
    MetadataEvent, NewTopic, PartitionManager, PartitionSettings, Route, RouteBy, TopicChanges,
};
#[doc(hidden)]
pub use self::client::producer::{ProduceFailure, Producer, ProducerSettings, Written};
#[doc(hidden)]
pub use self::client::recipes::{LockGuard, LockPlace};
#[doc(hidden)]
pub use self::client::session::ClientSession;
#[doc(hidden)]
pub use self::client::tokens::TokenError;
#[doc(hidden)]
pub use self::client::typed::TypedClient;
#[doc(hidden)]
pub use self::client::watch::Watch;
#[doc(hidden)]
pub use self::client::{Client, ClientConfig, Recorded};
pub use self::connection::CloseReason;
pub use self::connection::endpoint::{EndpointError, Environment, system_entropy};
pub use self::connection::names::{BoxFuture, Resolver, SystemResolver};
pub use self::connection::renewal::{CertificateReloader, CredentialFiles, RenewalError};
pub use self::gossip::swim_node::{DATAGRAM_MAX, SwimConfig, SwimNode, SwimNodeError};
pub use self::join::newcomer::{JoinConfig, JoinError};
pub use self::join::{SharedSettings, Welcome};
pub use self::node::launch::{LaunchError, NodeBuilder, Parts, RunningNode, resolve};
pub use self::node::raft_node::{RaftConfig, RaftNode, RaftNodeError};
pub use self::node::transport::{QuicTransport, TransportError};
pub use self::server::limits::ConnectionLimits;
#[cfg(feature = "config")]
pub(crate) use self::tls::authority::generate_key;
pub use self::tls::authority::{Authority, development_authority};
pub use self::tls::credentials::{Credentials, CredentialsError};
pub use self::tls::identity::{Identity, IdentityError};
pub use self::tls::token::{JoinToken, MalformedToken};
#[doc(hidden)]
pub use crate::client::{Answered, ClientError, Committed, PartitionError, RECIPE_PREFIX};
#[doc(hidden)]
pub use crate::client::{Consumed, StartAt};
pub use crate::enrollment::{JoinRefusal, TokenStatus};

#[doc(hidden)]
#[expect(deprecated, reason = "released names stay public")]
pub use self::renamed::{HangUp, Held, Launch, Renewal, Running, Seams};
// These enums are re-exported, because `use` cannot import variants through a type alias.
#[doc(hidden)]
pub use self::client::{group::GroupEvent as GroupNews, partition_manager::MetadataEvent as News};

/// Crates whose types appear here: those of [`Environment`], and the error in [`CredentialsError::Issue`]. Use them from here,
/// so that their versions match. Most programs need none of them: [`Environment`] has constructors.
pub use ::{quinn, rcgen, rustls};
