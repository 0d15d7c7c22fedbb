//! The name of the simulated cluster, its certificate authorities, and the credentials that they issue.

use std::sync::{LazyLock, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use rivven_cluster::access::Principal;
use rivven_cluster::driver::Owner;
use rivven_cluster::id::{ClusterName, NodeId};
use rivven_cluster::node::Caller;
use rivven_cluster::primitives::lock;
use rivven_cluster::quic::{Authority, Credentials, Identity};
use rivven_cluster::rng::Seed;
use rivven_cluster::sorted_map::SortedMap;

pub(super) fn cluster_name() -> ClusterName {
    "simulated".parse().expect("a valid name")
}

pub(crate) fn node_id(node: u64) -> NodeId {
    NodeId::new(node).expect("nodes are numbered from 1")
}

/// Returns the owner of the store of a node.
pub(super) fn owner(node: u64) -> Owner {
    Owner { cluster: cluster_name(), node: node_id(node) }
}

/// Returns the cluster's first authority (0), or the one that replaces it (1).
pub(crate) fn authority(number: usize) -> &'static Authority {
    static AUTHORITIES: LazyLock<[Authority; 2]> = LazyLock::new(|| {
        [0, 1].map(|seed| Authority::for_simulation("simulated", Seed::new(seed)).expect("a valid name"))
    });
    &AUTHORITIES[number]
}

/// The holder of a certificate.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct Holder {
    pub(crate) principal: Principal,
    /// Number of the certificate among those with this name.
    pub(crate) certificate: u64,
}

impl From<Caller> for Holder {
    fn from(caller: Caller) -> Holder {
        Holder { principal: caller.into(), certificate: 0 }
    }
}

/// Returns the credentials that an authority has issued. A holder keeps them when it restarts, as a real one does.
pub(crate) fn credentials(holder: impl Into<Holder>, issuer: usize) -> Credentials {
    /// Time from 1970 after which named certificates expire, which no run reaches.
    const LIFETIME: Duration = Duration::from_secs(1 << 33);
    static ISSUED: Mutex<SortedMap<(Holder, usize), Credentials>> = Mutex::new(SortedMap::new());
    let holder: Holder = holder.into();
    let Holder { principal, certificate } = holder;
    let issue = || {
        if principal.name().is_none() && certificate == 0 {
            return authority(issuer).issue(Identity { caller: principal.role(), cluster: cluster_name() });
        }
        // The certificates of one principal differ in their expiry.
        let expiry = UNIX_EPOCH + LIFETIME + Duration::from_secs(certificate);
        authority(issuer).issue_named(principal, cluster_name(), expiry)
    };
    lock(&ISSUED).entry((holder, issuer)).or_insert_with(|| issue().expect("a valid identity")).clone()
}
