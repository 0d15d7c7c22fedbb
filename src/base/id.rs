//! Identifiers, counters and names.
//!
//! Each has its own type, so passing a term where an index is expected does not compile. Names are validated when they
//! are parsed or deserialized, so every [`ClusterName`] and [`PeerName`] is valid. An error quotes the invalid text with
//! any private key or join token redacted.

use core::fmt;
use core::net::IpAddr;
use core::num::NonZeroU64;
use core::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::redact::redact;

/// Maximum length of a DNS label in bytes (RFC 1035 §2.3.4).
const DNS_LABEL_BYTES_MAX: usize = 63;

/// Maximum length of a DNS name in bytes.
const DNS_NAME_BYTES_MAX: usize = 255;

/// ID of a node. It is never zero, and is never reused after the node was removed.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct NodeId(NonZeroU64);

impl NodeId {
    /// Creates a node ID. Returns `None` for zero, which means "no node" in Raft.
    #[must_use]
    pub const fn new(id: u64) -> Option<NodeId> {
        match NonZeroU64::new(id) {
            Some(id) => Some(NodeId(id)),
            None => None,
        }
    }

    /// Returns the ID as a number.
    #[must_use]
    pub const fn value(self) -> u64 {
        self.0.get()
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

macro_rules! u64_newtype {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, Default, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
        pub struct $name(u64);

        impl $name {
            /// Wraps the number.
            #[must_use]
            pub const fn new(value: u64) -> $name {
                $name(value)
            }

            /// Returns the number.
            #[must_use]
            pub const fn value(self) -> u64 {
                self.0
            }

            /// Returns the next number.
            ///
            /// # Panics
            ///
            /// Panics on overflow, which takes 584 years at one increment per nanosecond.
            #[must_use]
            pub const fn next(self) -> $name {
                match self.0.checked_add(1) {
                    Some(next) => $name(next),
                    None => panic!("counter overflow"),
                }
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

u64_newtype! {
    /// A Raft term (Raft §5.1): a logical clock in which each value has at most one leader.
    Term
}
u64_newtype! {
    /// Index of an entry in the Raft log.
    ///
    /// Index 1 represents the bootstrap of the cluster, so the first entry that a leader appends has index 2.
    LogIndex
}
u64_newtype! {
    /// Sequence number of a write batch. Batches become durable in this order.
    WriteId
}
u64_newtype! {
    /// ID of a client request, unique until the node restarts.
    RequestId
}
u64_newtype! {
    /// Number of times that a node has started from its data directory. It is durable before the node sends anything.
    BootId
}

u64_newtype! {
    /// ID of an idempotent producer, chosen at random when it starts. A leader uses it to deduplicate retried batches.
    ProducerId
}
u64_newtype! {
    /// Random ID of a cluster. Only the flag `--independent` of a recovery or a restore changes it.
    ///
    /// A cluster gets its ID at feature level 6, or at level 5 if it uses partitioning.
    ClusterId
}
u64_newtype! {
    /// ID of a disk read, unique until the node restarts.
    ReadId
}
u64_newtype! {
    /// ID of a topic: the index of the entry that created it. A topic that is deleted and recreated gets a new ID.
    TopicId
}

u64_newtype! {
    /// Epoch of a node's registration: the index of the entry that registered it.
    NodeEpoch
}
u64_newtype! {
    /// Epoch of a partition's leader. It increases with each leader change.
    LeaderEpoch
}
u64_newtype! {
    /// Version of a partition's metadata. It increases with each change.
    PartitionEpoch
}

u64_newtype! {
    /// Zero-based offset of a record in a partition. The *end* of a log is the offset of the next record to be
    /// appended.
    Offset
}

impl Offset {
    /// Advances the offset by `records`, saturating on overflow.
    #[must_use]
    pub const fn plus(self, records: u64) -> Offset {
        Offset(self.0.saturating_add(records))
    }
}

u64_newtype! {
    /// Random ID of a node's disk, by which the cluster detects a member that has lost its data.
    ///
    /// A node generates and stores it before it joins. It is unrelated to join tokens and fencing tokens. The initial
    /// voters have the value 0, because what they have persisted during the bootstrap already identifies their disks.
    Token
}

/// ID of a partition.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
pub struct PartitionId {
    /// ID of its topic.
    pub topic: TopicId,
    /// Zero-based number of the partition in its topic.
    pub number: u32,
}

impl PartitionId {
    /// Bit of `number` that marks the ID of a tombstone log. No topic has enough partitions to reach it.
    const TOMBSTONE_LOG_BIT: u32 = 1 << 31;

    /// Returns the ID under which a store keeps the [tombstone log](crate::partition::log#tombstones) of this partition.
    pub(crate) fn tombstone_log_id(self) -> PartitionId {
        PartitionId { number: self.number | PartitionId::TOMBSTONE_LOG_BIT, ..self }
    }

    /// If this is the ID of a [tombstone log](crate::partition::log#tombstones), returns the ID of its partition.
    #[doc(hidden)]
    #[must_use]
    pub fn tombstones_of(self) -> Option<PartitionId> {
        let is_tombstone_log = self.number & PartitionId::TOMBSTONE_LOG_BIT != 0;
        if !is_tombstone_log {
            return None;
        }
        Some(PartitionId { number: self.number & !PartitionId::TOMBSTONE_LOG_BIT, ..self })
    }
}

impl fmt::Display for PartitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.topic, self.number)
    }
}

/// Name of a cluster. It must be a lowercase DNS label, because certificates contain it.
#[derive(Clone, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct ClusterName(String);

impl ClusterName {
    /// Returns the name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for ClusterName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<ClusterName, NameError> {
        let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';

        let has_valid_length = (1..=DNS_LABEL_BYTES_MAX).contains(&text.len());
        let has_outer_hyphen = text.starts_with('-') || text.ends_with('-');
        if !has_valid_length || has_outer_hyphen || !text.bytes().all(is_allowed) {
            return Err(NameError::Cluster(redact(text)));
        }
        Ok(ClusterName(text.to_owned()))
    }
}

/// Address of a peer as `host:port`, where the host is a DNS name or an IP address. It is resolved when connecting.
#[derive(Clone, Debug, Deserialize, Eq, Hash, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "String", into = "String")]
pub struct PeerName(Arc<str>);

impl PeerName {
    /// Returns the address as text, `host:port`.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns the host, without the port and without the brackets of an IPv6 address.
    #[must_use]
    pub fn host(&self) -> &str {
        // Parsing has validated that there is a port, so the fallback is never used.
        let host = self.0.rsplit_once(':').map_or(self.as_str(), |(host, _port)| host);
        host.trim_start_matches('[').trim_end_matches(']')
    }

    /// Returns whether the host is a DNS name, which may resolve differently later, rather than an IP address.
    #[must_use]
    pub fn has_name(&self) -> bool {
        self.host().parse::<IpAddr>().is_err()
    }

    /// Returns whether the host is `localhost` or a loopback IP address.
    #[must_use]
    pub fn is_local(&self) -> bool {
        self.host() == "localhost" || self.host().parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
    }

    /// Returns the port.
    #[must_use]
    pub fn port(&self) -> u16 {
        // Parsing has validated the port, so the default is never used.
        self.0.rsplit_once(':').and_then(|(_host, port)| port.parse().ok()).unwrap_or_default()
    }
}

impl FromStr for PeerName {
    type Err = NameError;

    fn from_str(text: &str) -> Result<PeerName, NameError> {
        let invalid_address = || NameError::Peer(redact(text));
        let (host, port) = text.rsplit_once(':').ok_or_else(invalid_address)?;
        let port: u16 = port.parse().map_err(|_| invalid_address())?;
        let is_bracketed = host.starts_with('[') && host.ends_with(']');
        let is_valid_host =
            host.len() <= DNS_NAME_BYTES_MAX && !host.is_empty() && !host.contains(char::is_whitespace);
        let is_ipv6_without_brackets = host.contains(':') && !is_bracketed;
        if port == 0 || !is_valid_host || is_ipv6_without_brackets {
            return Err(invalid_address());
        }
        Ok(PeerName(text.into()))
    }
}

/// A string is not a valid [`ClusterName`] or [`PeerName`].
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum NameError {
    /// The cluster name is invalid. Choose another one.
    #[error("{0:?} is not a valid cluster name: use 1 to 63 of a-z, 0-9 and '-', with no '-' at either end")]
    Cluster(String),
    /// The address of the peer is invalid. Write it as `host:port`.
    #[error("{0:?} is not a valid peer address: write it as host:port, with a port from 1 to 65535")]
    Peer(String),
}

macro_rules! impl_text_conversions {
    ($name:ident) => {
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl TryFrom<String> for $name {
            type Error = NameError;

            fn try_from(text: String) -> Result<$name, NameError> {
                text.parse()
            }
        }

        impl From<$name> for String {
            fn from(name: $name) -> String {
                name.as_str().to_owned()
            }
        }
    };
}

impl_text_conversions!(ClusterName);
impl_text_conversions!(PeerName);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_is_not_a_valid_node_id() {
        assert_eq!(NodeId::new(0), None);
        assert_eq!(NodeId::new(3).map(NodeId::value), Some(3));
    }

    #[test]
    fn a_cluster_name_is_a_dns_label() {
        assert!("demo-1".parse::<ClusterName>().is_ok());
        for invalid in ["", "Demo", "a.b", "-a", "a-", "a b", &"x".repeat(64)] {
            assert_eq!(invalid.parse::<ClusterName>(), Err(NameError::Cluster(invalid.to_owned())));
        }
    }

    #[test]
    fn a_peer_name_is_a_host_and_a_port() {
        let peer: PeerName = "node2:9093".parse().unwrap();
        assert_eq!((peer.host(), peer.port()), ("node2", 9093));
        let peer: PeerName = "[::1]:9093".parse().unwrap();
        assert_eq!((peer.host(), peer.port()), ("::1", 9093));
        for invalid in ["node2", ":9093", "node2:", "node2:0", "node2:99999", "a b:1", "::1:9093"] {
            assert_eq!(invalid.parse::<PeerName>(), Err(NameError::Peer(invalid.to_owned())));
        }
    }
}
