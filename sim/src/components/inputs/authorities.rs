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

type Certificate = CertifiedIssuer<'static, KeyPair>;

/// The DNS names of a certificate, and whether they identify its holder.
const NAMES: [(&[&str], bool); 5] = [
    (&["client.demo.rivven"], true),
    (&["CLIENT.DEMO.RIVVEN", "example.com"], true),
    (&["client.demo.rivven", "a.client.other.rivven"], true),
    (&["example.com"], false),
    (&[], false),
];

pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let path = |name: &str| directory.path().join(name);
    let root = issue(rng, "root", None, None);
    // An earlier root has the same name, but another key.
    let earlier_root = issue(rng, "root", None, None);
    let intermediate = issue(rng, "intermediate", None, Some(&root));
    let (names, identifies_holder) = *pick(rng, &NAMES);
    let leaf = issue(rng, "leaf", Some(names), Some(&intermediate));

    let (claimed_ca, is_ca) = *pick(rng, &[(&intermediate, true), (&intermediate, true), (&leaf, false)]);
    let has_root = rng.chance(1, 2);
    let bundled_key = rng.chance(1, 2).then(|| claimed_ca.key().serialize_pem());
    let mut ca_sections = vec![claimed_ca.pem(), earlier_root.pem()];
    if has_root {
        ca_sections.push(root.pem());
    }
    ca_sections.extend(bundled_key);
    save_pem(rng, &path("ca.pem"), ca_sections);
    assert!(!Authority::exists(directory.path()), "a CA needs its key");
    save_pem(rng, &path("ca.key"), vec![claimed_ca.key().serialize_pem()]);
    let reported_has_root = Authority::read(directory.path()).map(|authority| authority.has_root());
    assert_eq!(reported_has_root.ok(), is_ca.then_some(has_root), "wrong verdict on the chain of a CA");

    save_pem(rng, &path("ca.pem"), vec![root.pem()]);
    let mut chain = vec![leaf.pem(), intermediate.pem(), earlier_root.pem()];
    if has_root {
        chain.push(root.pem());
    }
    save_pem(rng, &path("own.pem"), chain);
    save_pem(rng, &path("own.key"), vec![leaf.key().serialize_pem()]);
    let read_result = Credentials::read(&path("ca.pem"), &path("own.pem"), &path("own.key"))
        .map_err(|error| error.to_string());
    assert_eq!(
        CertificateId::read(&path("own.pem")).is_ok(),
        identifies_holder,
        "the ID of the holder of a chain"
    );
    let cluster_name = read_result.as_ref().map(|credentials| credentials.identity().cluster.as_str());
    assert_eq!(
        cluster_name.ok(),
        identifies_holder.then_some("demo"),
        "wrong verdict on the names {names:?}: {read_result:?}"
    );
    marks.add(Mark::CredentialsRefused, read_result.is_err().into());
}

/// Creates a leaf certificate with these DNS names, or a CA's if `names` is `None`. Without an issuer, it is self-signed.
fn issue(
    rng: &mut Stream,
    subject: &str,
    names: Option<&[&str]>,
    issuer: Option<&Certificate>,
) -> Certificate {
    let (key, _) = key_pair(Seed::new(rng.draw())).expect("a valid key");
    let dns_names: Vec<String> = names.unwrap_or_default().iter().map(ToString::to_string).collect();
    let mut params = CertificateParams::new(dns_names).expect("valid names");
    params.distinguished_name.push(DnType::CommonName, subject);
    params.use_authority_key_identifier_extension = true;
    if names.is_none() {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    let certificate = match issuer {
        Some(issuer) => Certificate::signed_by(params, key, issuer),
        None => Certificate::self_signed(params, key),
    };
    certificate.expect("a valid certificate")
}
