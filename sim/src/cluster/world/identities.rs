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

/// Number of a principal's first certificate.
const FIRST_CERTIFICATE: u64 = 0;

pub(super) fn cluster_name() -> ClusterName {
    "simulated".parse().expect("a valid name")
}

pub(crate) fn node_id(node: u64) -> NodeId {
    NodeId::new(node).expect("nodes are numbered from 1")
}

/// Returns the owner of the store of a node.
pub(super) fn store_owner(node: u64) -> Owner {
    Owner { cluster: cluster_name(), node: node_id(node) }
}

/// Returns a certificate authority: the cluster's first one for index 0, and the one that replaces it for index 1.
pub(crate) fn authority(index: usize) -> &'static Authority {
    static AUTHORITIES: LazyLock<[Authority; 2]> = LazyLock::new(|| {
        [0, 1].map(|seed| Authority::for_simulation("simulated", Seed::new(seed)).expect("a valid name"))
    });
    &AUTHORITIES[index]
}

/// The holder of a certificate.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) struct CertificateHolder {
    pub(crate) principal: Principal,
    /// Sequence number of the certificate among those of this principal, from 0.
    pub(crate) certificate: u64,
}

impl From<Caller> for CertificateHolder {
    fn from(caller: Caller) -> CertificateHolder {
        CertificateHolder { principal: caller.into(), certificate: FIRST_CERTIFICATE }
    }
}

/// Returns the credentials that an [`authority`] has issued to `holder`. They are cached, so a holder keeps them when it
/// restarts, as a real one does.
pub(crate) fn credentials(holder: impl Into<CertificateHolder>, authority_index: usize) -> Credentials {
    /// About 272 years after the Unix epoch, which no run reaches.
    const EXPIRY_SINCE_EPOCH: Duration = Duration::from_secs(1 << 33);
    /// Credentials by holder and index of the authority.
    static ISSUED: Mutex<SortedMap<(CertificateHolder, usize), Credentials>> = Mutex::new(SortedMap::new());
    let holder: CertificateHolder = holder.into();
    let CertificateHolder { principal, certificate: certificate_number } = holder;
    let issue = || {
        let issuer = authority(authority_index);
        // The first certificate of a principal without a name states only its role.
        if principal.name().is_none() && certificate_number == FIRST_CERTIFICATE {
            return issuer.issue(Identity { caller: principal.role(), cluster: cluster_name() });
        }
        // A different expiry makes each certificate of a principal distinct.
        let expiry = UNIX_EPOCH + EXPIRY_SINCE_EPOCH + Duration::from_secs(certificate_number);
        issuer.issue_named(principal, cluster_name(), expiry)
    };
    lock(&ISSUED)
        .entry((holder, authority_index))
        .or_insert_with(|| issue().expect("a valid identity"))
        .clone()
}
