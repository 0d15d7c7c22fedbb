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
//! | use the transport with a [driver](crate::driver) (a node's event loop) that you assemble yourself | [`QuicTransport`] |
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
//! Control messages, log entries, partition records and snapshots each travel in their own *lane*, a QUIC stream with
//! its own queue, so a large snapshot does not block heartbeats.
//!
//! # Crypto providers
//!
//! A Cargo feature selects the cryptography library, ring or aws-lc-rs. quinn needs one of them to build, and join tokens
//! and the CA always use the selected one.
//!
//! For TLS, a provider takes precedence if you install it with `CryptoProvider::install_default` before you start a node
//! or a client. It must support QUIC. It must also support Ed25519, unless your own CA issues keys of another type. If it
//! lacks either and the feature selects ring, a node logs a warning and uses ring.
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
pub use self::client::health::{ClusterHealth, CrowdedPartition, MemberHealth, StopObstacle};
pub use self::connection::CloseReason;
pub use self::connection::endpoint::{EndpointError, Environment, system_entropy};
pub use self::connection::names::{Resolver, SystemResolver};
pub use self::connection::renewal::{CertificateReloader, CredentialFiles, RenewalError};
pub use self::gossip::swim_node::{DATAGRAM_MAX, SwimConfig, SwimNode, SwimNodeError};
pub use self::join::joiner::JoinConfig;
pub use self::join::{JoinError, SharedSettings, Welcome};
pub use self::node::builder::NodeBuilder;
pub use self::node::error::RaftNodeError;
pub use self::node::launch::{LaunchError, Parts, RunningNode, resolve};
pub use self::node::memory::MemoryBudget;
pub use self::node::raft_config::RaftConfig;
pub use self::node::raft_node::RaftNode;
pub use self::node::reachability::Reachability;
pub use self::node::start::RaftNodeBuilder;
pub use self::node::transport::{QuicTransport, TransportError};
pub use self::server::limits::ConnectionLimits;
pub use self::task::BoxFuture;
pub use self::tls::authority::{Authority, development_authority};
pub use self::tls::credentials::{Credentials, CredentialsError};
pub use self::tls::identity::{Identity, IdentityError};
pub use self::tls::token::{JoinToken, MalformedToken};
pub use crate::cluster_state::enrollment::{JoinRefusal, TokenStatus};
pub use crate::storage::backup::OnlineBackupError;

// These items are public only for the simulator, the binary and the tests.
#[doc(hidden)]
pub use self::{
    client::budget::{MemoryShare, Reservation},
    client::simulated::SimulatedTransport,
    node::boxed::{BoxedMachine, IndirectMachine},
};

// These items are documented in `crate::client`. `GroupNews` and `News` are the former names of two enums. They are re-exports,
// because `use` cannot import variants through a type alias.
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

// Deprecated aliases: the former names of types that were renamed after a release.
#[doc(hidden)]
#[expect(deprecated, reason = "released names stay public")]
pub use self::renamed::{HangUp, Held, Launch, Renewal, Running, Seams};

pub(crate) use self::client::{DEFAULT_TIMEOUT, shutdown::WeakClient};
pub(crate) use self::node::{
    clients::OperatorCertificateSource, control::NodeControl, settings::NodeSettings,
};

// These items serve nodes and clients that are configured by a file.
#[cfg(feature = "config-base")]
pub(crate) use self::{
    client::expectations::LocalAddress,
    connection::socket::bind as bind_socket,
    join::{Setting, inspection::Inspection},
    node::{boxed::EventCallback, embedded::Application, ignored},
    tls::authority::generate_key,
    tls::credentials::{
        certificates_to_pem, read_pem, read_without_private_keys, unreadable_file_error,
        unwritable_file_error,
    },
    tls::files::{Visibility, write_file},
};

/// A dependency whose types appear in [`Environment`] or [`CredentialsError::Issue`].
///
/// Import it from here to get the matching version. You do not need it to use the constructors of [`Environment`].
pub use ::{quinn, rcgen, rustls};
