//! A host, and its links.

use rivven_cluster::id::PeerName;
use rivven_cluster::node::{Config, Lineage, MemoryStorage};

use super::journal::Journal;

/// Identifies a host. Hosts are numbered from 1.
pub(super) type HostNumber = u64;
pub(super) const HOST_COUNT: u64 = 6;

/// What is installed on a host.
#[derive(Clone)]
pub(super) struct Installation {
    pub(super) config: Config,
    /// The initial state machine, whose name and versions stand for the installed binary.
    pub(super) binary: Journal,
    pub(super) disk: MemoryStorage,
    /// The lineage that `join` has recorded.
    pub(super) expected_lineage: Option<Lineage>,
}

/// The operator's command that begins a new generation of a cluster: `recover` from a disk, or `restore` from a backup.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum RecoveryCommand {
    Recover,
    Restore,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Link {
    /// The node has yet to learn the state.
    Dialing,
    Down,
    /// The link leads to this host.
    Up(HostNumber),
}

pub(super) fn host_address(host: HostNumber) -> PeerName {
    format!("host{host}:9093").parse().expect("a valid name")
}
