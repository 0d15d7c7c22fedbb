//! The certificates of a company's own PKI, with a root and an intermediate CA.

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rivven_cluster::access::CertificateId;
use rivven_cluster::quic::{Authority, Credentials};
use rivven_cluster::rng::{Seed, Stream};

use super::credentials::save_pem;
use super::marks::Mark;
use crate::components::MarkCounts;
use crate::kit::quic::tls::key_pair;
use crate::kit::runtime::choice::pick;

/// A certificate with its private key.
type Certificate = CertifiedIssuer<'static, KeyPair>;

/// The DNS names of a leaf certificate.
#[derive(Clone, Copy)]
struct LeafNames {
    names: &'static [&'static str],
    /// Whether the names identify the holder as a client of the cluster `demo`.
    identifies_holder: bool,
}

const LEAF_NAMES: [LeafNames; 5] = [
    LeafNames { names: &["client.demo.rivven"], identifies_holder: true },
    LeafNames { names: &["CLIENT.DEMO.RIVVEN", "example.com"], identifies_holder: true },
    LeafNames { names: &["client.demo.rivven", "a.client.other.rivven"], identifies_holder: true },
    LeafNames { names: &["example.com"], identifies_holder: false },
    LeafNames { names: &[], identifies_holder: false },
];

#[derive(Clone, Copy)]
enum CertificateKind<'a> {
    /// A self-signed CA.
    Root,
    Intermediate {
        issuer: &'a Certificate,
    },
    Leaf {
        issuer: &'a Certificate,
        dns_names: &'a [&'a str],
    },
}

pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = |name: &str| directory.path().join(name);
    let root = issue(rng, "root", CertificateKind::Root);
    // An earlier root has the same name, but another key. It must not be mistaken for the root of the chain.
    let earlier_root = issue(rng, "root", CertificateKind::Root);
    let intermediate = issue(rng, "intermediate", CertificateKind::Intermediate { issuer: &root });
    let LeafNames { names, identifies_holder } = *pick(rng, &LEAF_NAMES);
    let leaf = issue(rng, "leaf", CertificateKind::Leaf { issuer: &intermediate, dns_names: names });
    // One time in three, the operator mistakes the leaf for a CA.
    let is_ca = rng.chance(2, 3);
    let claimed_ca = if is_ca { &intermediate } else { &leaf };
    let includes_root = rng.chance(1, 2);
    let includes_key = rng.chance(1, 2);

    // The files of a CA must be accepted exactly if its certificate is a CA's.
    let mut ca_sections = vec![claimed_ca.pem(), earlier_root.pem()];
    if includes_root {
        ca_sections.push(root.pem());
    }
    if includes_key {
        ca_sections.push(claimed_ca.key().serialize_pem());
    }
    save_pem(rng, &path("ca.pem"), ca_sections);
    assert!(!Authority::exists(directory.path()), "a CA needs its key");
    save_pem(rng, &path("ca.key"), vec![claimed_ca.key().serialize_pem()]);
    let reported_has_root = Authority::read(directory.path()).map(|authority| authority.has_root());
    let expected_has_root = if is_ca { Some(includes_root) } else { None };
    assert_eq!(reported_has_root.ok(), expected_has_root, "wrong verdict on the chain of a CA");

    // The credentials of the leaf must be accepted exactly if its names identify its holder.
    save_pem(rng, &path("ca.pem"), vec![root.pem()]);
    let mut chain = vec![leaf.pem(), intermediate.pem(), earlier_root.pem()];
    if includes_root {
        chain.push(root.pem());
    }
    save_pem(rng, &path("own.pem"), chain);
    save_pem(rng, &path("own.key"), vec![leaf.key().serialize_pem()]);
    let read_result = Credentials::read(&path("ca.pem"), &path("own.pem"), &path("own.key"))
        .map_err(|error| error.to_string());
    let has_id = CertificateId::read(&path("own.pem")).is_ok();
    assert_eq!(has_id, identifies_holder, "the ID of the holder of a chain");
    let cluster_name = read_result.as_ref().map(|credentials| credentials.identity().cluster.as_str());
    let expected_name = if identifies_holder { Some("demo") } else { None };
    assert_eq!(cluster_name.ok(), expected_name, "wrong verdict on the names {names:?}: {read_result:?}");
    marks.add_if(Mark::CredentialsRefused, read_result.is_err());
}

/// Creates a certificate with a new key.
fn issue(rng: &mut Stream, common_name: &str, kind: CertificateKind<'_>) -> Certificate {
    let (key, _private_key_der) = key_pair(Seed::new(rng.draw())).expect("a valid key");
    let mut params = match kind {
        CertificateKind::Root | CertificateKind::Intermediate { .. } => {
            let mut params = CertificateParams::default();
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params
        }
        CertificateKind::Leaf { dns_names, .. } => {
            let owned_names: Vec<String> = dns_names.iter().map(ToString::to_string).collect();
            CertificateParams::new(owned_names).expect("valid names")
        }
    };
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.use_authority_key_identifier_extension = true;
    let certificate = match kind {
        CertificateKind::Root => Certificate::self_signed(params, key),
        CertificateKind::Intermediate { issuer } | CertificateKind::Leaf { issuer, .. } => {
            Certificate::signed_by(params, key, issuer)
        }
    };
    certificate.expect("a valid certificate")
}
