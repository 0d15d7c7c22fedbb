//! The QUIC transport, its certificates, and the types that assemble a node from them.
//!
//! Most applications need only [`RaftNode`] or [`SwimNode`], and [`Credentials`]. The types that send requests to a
//! cluster are in [`client`](crate::client).
//!
//! | To | Use |
//! |---|---|
//! | run a node in your process | [`RaftNode`], [`RaftConfig`], [`RaftNodeBuilder`] |
//! | run gossip membership without Raft | [`SwimNode`], [`SwimConfig`] |
//! | load a certificate and its private key | [`Credentials::read`] |
//! | create a certificate authority (CA) and issue certificates | [`Authority`] |
//! | rotate certificates without a restart | [`CertificateReloader`] |
//! | get a node ID and a certificate with a join token | [`JoinConfig`], [`JoinToken`] |
//! | open the socket of a client, or replace the DNS resolver | [`Environment`], [`Resolver`] |
//! | start a node with all settings, or with your own store or clock | [`NodeBuilder`], [`ConnectionLimits`] |
//! | use the transport with a [driver](crate::driver) that you assemble yourself | [`QuicTransport`] |
//!
//! # Authentication
//!
//! Nodes and clients connect with mutual TLS 1.3, using certificates from the cluster's CA. A certificate contains an
//! [`Identity`]: the name of the cluster, and whether the holder is a node (with its ID), a client or an operator. Only
//! a joining node connects without a certificate, and it can send nothing but its join request.
//! `docs/operate/access.md#roles` describes the roles and their permissions.
//!
//! # Connections
//!
//! ```text
//!   driver ──► one outgoing connection per peer ──► one stream per lane ──────────────────► peer
//!   driver ◄── incoming connections ◄── message streams of nodes, request streams ◄──────── peer or client
//!   driver ◄─► gossip endpoint, on a separate port ◄─► datagrams and short requests ◄─────► member
//! ```
//!
//! Control messages, log entries, partition records and snapshots each travel in their own *lane*, so a large snapshot
//! does not block heartbeats.
//!
//! # Crypto providers
//!
//! A provider that you install with `CryptoProvider::install_default` before you start a node or a client takes
//! precedence. It must support QUIC, and the Ed25519 keys of this crate's CA unless you use your own. With the features
//! for ring, a node logs a warning and uses ring if the provider lacks QUIC or Ed25519. quinn needs ring or aws-lc-rs
//! to build, and join tokens and the CA always use the library that the feature selects.
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "this is where the sockets and the certificate files are"
)]

pub(crate) mod client;
mod connection;
mod gossip;
mod join;
mod node;
pub(crate) mod own_address;
mod renamed;
mod server;
mod signal;
pub(crate) mod task;
mod tls;

pub use self::client::access::AccessError;
#[doc(hidden)]
pub use self::client::budget::{MemoryShare, Reservation};
pub use self::client::health::{ClusterHealth, CrowdedPartition, MemberHealth, StopObstacle};
#[doc(hidden)]
pub use self::client::simulated::SimulatedTransport;
pub use self::connection::CloseReason;
pub use self::connection::endpoint::{EndpointError, Environment, system_entropy};
pub use self::connection::names::{Resolver, SystemResolver};
pub use self::connection::renewal::{CertificateReloader, CredentialFiles, RenewalError};
pub use self::gossip::swim_node::{DATAGRAM_MAX, SwimConfig, SwimNode, SwimNodeError};
pub use self::join::joiner::JoinConfig;
pub use self::join::{JoinError, SharedSettings, Welcome};
#[doc(hidden)]
pub use self::node::boxed::{BoxedMachine, IndirectMachine};
pub use self::node::builder::NodeBuilder;
pub use self::node::error::RaftNodeError;
pub use self::node::launch::{LaunchError, Parts, RunningNode, resolve};
pub use self::node::memory::MemoryBudget;
pub use self::node::raft_config::RaftConfig;
pub use self::node::raft_node::RaftNode;
pub use self::node::reachability::Reachability;
pub use self::node::start::RaftNodeBuilder;
pub use self::node::transport::{QuicTransport, TransportError};
#[cfg(feature = "config-base")]
pub(crate) use self::node::{embedded::Embedded, ignored};
pub use self::server::limits::ConnectionLimits;
pub use self::task::BoxFuture;
pub use self::tls::authority::{Authority, development_authority};
pub use self::tls::credentials::{Credentials, CredentialsError};
pub use self::tls::identity::{Identity, IdentityError};
pub use self::tls::token::{JoinToken, MalformedToken};
#[cfg(feature = "config-base")]
pub(crate) use self::tls::{
    authority::generate_key,
    credentials::{certificates_in_pem, read_pem, read_without_keys, unreadable, unwritable},
    files::{Visibility, write_file},
};
#[cfg(feature = "config-base")]
pub(crate) use self::{
    client::expectations::LocalAddress, connection::socket::bind as bind_socket, join::Setting,
    join::inspection::Inspection,
};
pub use crate::cluster_state::enrollment::{JoinRefusal, TokenStatus};
pub use crate::storage::backup::OnlineBackupError;

// These are documented in `client`. Two renamed enums are among them, because `use` cannot import variants through a type alias.
#[cfg_attr(doc, doc(hidden))]
pub use {
    self::client::{
        Client, ClientConfig, Recorded,
        consumer::{ConsumeFailure, Consumer, Offsets},
        group::GroupEvent as GroupNews,
        group::{GroupConsumer, GroupEvent, GroupFailure, GroupOptions},
        group_positions::GroupPositions,
        lease::Lease,
        metadata::{Followed, Ordered},
        oversight::{SessionPlace, SessionStatus},
        partition_manager::MetadataEvent as News,
        partition_manager::{
            MetadataEvent, NewTopic, PartitionManager, PartitionSettings, Route, RouteBy, TopicChanges,
        },
        producer::{ProduceFailure, Producer, ProducerSettings, Written},
        recipes::{LockGuard, LockPlace},
        session::ClientSession,
        tokens::TokenError,
        typed::TypedClient,
        watch::Watch,
    },
    crate::client::{Answered, ClientError, Committed, Consumed, PartitionError, RECIPE_PREFIX, StartAt},
};

pub(crate) use self::client::{DEFAULT_TIMEOUT, shutdown::WeakClient};
#[cfg(feature = "config-base")]
pub(crate) use self::node::boxed::OnEvent;
pub(crate) use self::node::{clients::OperatorSource, control::NodeControl, settings::NodeSettings};
#[doc(hidden)]
#[expect(deprecated, reason = "released names stay public")]
pub use self::renamed::{HangUp, Held, Launch, Renewal, Running, Seams};

/// A dependency whose types appear in [`Environment`] or [`CredentialsError::Issue`].
///
/// Import it from here to get the matching version. You do not need it to use the constructors of [`Environment`].
pub use ::{quinn, rcgen, rustls};
