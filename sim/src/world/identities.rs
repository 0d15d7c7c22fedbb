//! The name of the simulated cluster, its certificate authorities, and the credentials that they issue.

use std::collections::BTreeMap;
use std::sync::{LazyLock, Mutex};

use rivven_cluster::driver::Owner;
use rivven_cluster::id::{ClusterName, NodeId};
use rivven_cluster::node::Caller;
use rivven_cluster::quic::{Authority, Credentials, Identity};
use rivven_cluster::rng::Seed;

use crate::runtime::lock::lock;

pub(super) fn cluster() -> ClusterName {
    "simulated".parse().expect("a valid name")
}

pub(crate) fn node_id(node: u64) -> NodeId {
    NodeId::new(node).expect("nodes are numbered from 1")
}

/// Returns the owner of the store of a node.
pub(super) fn owner(node: u64) -> Owner {
    Owner { cluster: cluster(), node: node_id(node) }
}

/// Returns the cluster's first authority (0), or the one that replaces it (1).
pub(crate) fn authority(number: usize) -> &'static Authority {
    static ALL: LazyLock<[Authority; 2]> = LazyLock::new(|| {
        [0, 1].map(|seed| Authority::for_simulation("simulated", Seed::new(seed)).expect("a valid name"))
    });
    &ALL[number]
}

/// Returns the credentials that an authority has issued. A holder keeps them when it restarts, as a real one does.
pub(crate) fn credentials(caller: Caller, issuer: usize) -> Credentials {
    static ISSUED: Mutex<BTreeMap<(String, usize), Credentials>> = Mutex::new(BTreeMap::new());
    let identity = Identity { caller, cluster: cluster() };
    let key = (identity.to_string(), issuer);
    let issue = || authority(issuer).issue(identity).expect("a valid identity");
    lock(&ISSUED).entry(key).or_insert_with(issue).clone()
}
