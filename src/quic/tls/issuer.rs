//! Signs certificates with the key of any CA, and verifies each one before it is used.
//!
//! rcgen builds the certificate, but cannot sign for every CA. It re-encodes the issuer's name, which loses repeated and
//! multi-valued attributes, and with the ring backend it reads only keys in PKCS #8. So this module copies the issuer's name
//! byte for byte, and signs through rustls.

use core::time::Duration;

use rcgen::{CertificateParams, PublicKeyData, SignatureAlgorithm};
use rustls::SignatureScheme;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::sign::Signer;
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::prelude::X509Certificate;

use super::credentials::{
    CredentialsError, expiry_unix_secs, is_nominally_issued_by, is_self_signed, matches_private_key,
    parse_certificate,
};
use super::provider::crypto_provider;

/// The signature algorithms that all peers can verify, each as rustls and as rcgen name it.
static ALGORITHMS: [(SignatureScheme, &SignatureAlgorithm); 4] = [
    (SignatureScheme::ED25519, &rcgen::PKCS_ED25519),
    (SignatureScheme::ECDSA_NISTP256_SHA256, &rcgen::PKCS_ECDSA_P256_SHA256),
    (SignatureScheme::ECDSA_NISTP384_SHA384, &rcgen::PKCS_ECDSA_P384_SHA384),
    (SignatureScheme::RSA_PKCS1_SHA256, &rcgen::PKCS_RSA_SHA256),
];
/// The signature algorithms that only the aws-lc-rs backend supports.
static EXTRA_ALGORITHMS: &[(SignatureScheme, &SignatureAlgorithm)] = &[
    #[cfg(feature = "quic-aws-lc-rs")]
    (SignatureScheme::ECDSA_NISTP521_SHA512, &rcgen::PKCS_ECDSA_P521_SHA512),
];
/// Position of the issuer's name among the to-be-signed (TBS) fields of a certificate. It follows the version, the serial
/// number and the algorithm (RFC 5280 §4.1).
const ISSUER_FIELD_INDEX: usize = 3;
/// Positions among the three parts of a certificate: the TBS fields, the algorithm and the signature.
const TBS_PART_INDEX: usize = 0;
const SIGNATURE_PART_INDEX: usize = 2;

/// The key of a CA, and its certificates.
pub(super) struct Issuer {
    pub(super) key: PrivateKeyDer<'static>,
    /// The certificate of the key, followed by those of the CAs above it, as far as they are known.
    pub(super) chain: Vec<CertificateDer<'static>>,
}

/// The reason why a key and a set of certificates do not form a CA. In the messages, "it" is the file at fault.
#[derive(Debug, thiserror::Error)]
pub(super) enum IssuerError {
    #[error(
        "it contains no usable private key: use Ed25519, ECDSA with P-256 or P-384, or RSA with 2048 to 4096 bits"
    )]
    UnusableKey,
    #[error("it contains no certificate for the key in ca.key")]
    NoCertificate,
    #[error(
        "the certificate for the key in ca.key is not that of a CA: it needs the basic constraint CA:TRUE"
    )]
    NotACa,
}

impl Issuer {
    /// Builds the chain from the certificate of `key` up towards its root. `certificates` may be in any order.
    ///
    /// Where several certificates match, the one that expires last is used.
    pub(super) fn new(
        key: PrivateKeyDer<'static>,
        mut certificates: Vec<CertificateDer<'static>>,
    ) -> Result<Issuer, IssuerError> {
        if signer_and_algorithm(&key).is_none() {
            return Err(IssuerError::UnusableKey);
        }
        // Each search below starts from the end, and so finds the match that expires last.
        certificates.sort_by_key(expiry_unix_secs);
        // The position in `certificates` of the next link of the chain: first the key's certificate, then each one's issuer.
        let mut next_position =
            certificates.iter().rposition(|certificate| matches_private_key(certificate, &key));
        let mut chain = Vec::new();
        while let Some(position) = next_position {
            let certificate = certificates.remove(position);
            next_position = if is_self_signed(&certificate) {
                None
            } else {
                certificates.iter().rposition(|candidate| is_nominally_issued_by(&certificate, candidate))
            };
            chain.push(certificate);
        }
        let issuing_ca = chain.first().ok_or(IssuerError::NoCertificate)?;
        // A root needs no basic constraint, because peers trust it directly.
        let is_ca =
            is_self_signed(issuing_ca) || parse_certificate(issuing_ca).is_some_and(|parsed| parsed.is_ca());
        if !is_ca {
            return Err(IssuerError::NotACa);
        }
        Ok(Issuer { key, chain })
    }

    /// Returns the last certificate of the chain, which is the root CA unless the chain is incomplete.
    pub(super) fn top_ca(&self) -> &CertificateDer<'static> {
        &self.chain[self.chain.len() - 1]
    }

    /// Checks that all CAs of the chain are valid by the system's clock.
    pub(super) fn check_validity_periods(&self) -> Result<(), CredentialsError> {
        for ca in self.chain.iter().filter_map(|der| parse_certificate(der)) {
            let validity = ca.validity();
            if !validity.is_valid() {
                return Err(CredentialsError::Authority(format!(
                    "{:?} has expired or is not valid yet: it lasts from {} to {}",
                    ca.subject().to_string(),
                    validity.not_before,
                    validity.not_after
                )));
            }
        }
        Ok(())
    }

    /// Signs a certificate that expires no later than the CAs. Returns it, followed by the intermediate CAs.
    ///
    /// Fails unless a peer that trusts `trust_anchor` would accept it.
    pub(super) fn sign(
        &self,
        mut params: CertificateParams,
        subject_key: &impl PublicKeyData,
        trust_anchor: &CertificateDer<'_>,
    ) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
        let cas: Vec<X509Certificate<'_>> =
            self.chain.iter().filter_map(|der| parse_certificate(der)).collect();
        let issuing_ca = cas.first().ok_or(rcgen::Error::CouldNotParseCertificate)?;
        let (signer, algorithm) =
            signer_and_algorithm(&self.key).ok_or(rcgen::Error::CouldNotParseKeyPair)?;
        for ca in &cas {
            params.not_after = params.not_after.min(ca.validity().not_after.to_datetime());
        }
        // The validity must not end before it begins.
        params.not_after = params.not_after.max(params.not_before);
        // The draft lacks the issuer's name and a signature. Both are filled in below.
        let placeholder_issuer =
            rcgen::Issuer::new(CertificateParams::default(), PlaceholderSigner { algorithm });
        let draft = params.signed_by(subject_key, &placeholder_issuer)?;
        let mut certificate_parts = split_der_sequence(draft.der())?;
        let mut tbs_fields = split_der_sequence(&certificate_parts[TBS_PART_INDEX])?;
        tbs_fields[ISSUER_FIELD_INDEX] = issuing_ca.subject().as_raw().to_vec();
        certificate_parts[TBS_PART_INDEX] = join_der_sequence(&tbs_fields);
        let signature = signer
            .sign(&certificate_parts[TBS_PART_INDEX])
            .map_err(|error| CredentialsError::Authority(error.to_string()))?;
        let signature_bits = signature.len() * 8;
        certificate_parts[SIGNATURE_PART_INDEX] =
            yasna::construct_der(|writer| writer.write_bitvec_bytes(&signature, signature_bits));
        let leaf = CertificateDer::from(join_der_sequence(&certificate_parts));
        let intermediates = self.chain.iter().filter(|ca| !is_self_signed(ca));
        let mut leaf_chain = vec![leaf];
        leaf_chain.extend(intermediates.cloned());
        let mut usages = vec![KeyUsage::client_auth()];
        if params.extended_key_usages.contains(&rcgen::ExtendedKeyUsagePurpose::ServerAuth) {
            usages.push(KeyUsage::server_auth());
        }
        for usage in usages {
            verify_chain(&leaf_chain, trust_anchor, usage).map_err(|error| {
                // Keep only the name of the error, because its details are raw bytes.
                let error_name: String = error.to_string().chars().take_while(char::is_ascii_alphanumeric).collect();
                CredentialsError::Authority(format!(
                    "peers would reject the certificate ({error_name}); check the name constraints, path lengths, usages and algorithms of \
                     the CAs, and that ca.pem has the whole chain"
                ))
            })?;
        }
        Ok(leaf_chain)
    }
}

/// Verifies a chain at the instant at which its leaf expires, so that the result does not depend on a clock.
fn verify_chain(
    chain: &[CertificateDer<'_>],
    trust_anchor: &CertificateDer<'_>,
    usage: KeyUsage,
) -> Result<(), webpki::Error> {
    let leaf = &chain[0];
    let end_entity = EndEntityCert::try_from(leaf)?;
    let anchors = [webpki::anchor_from_trusted_cert(trust_anchor)?];
    let leaf_expiry = Duration::from_secs(expiry_unix_secs(leaf).unwrap_or_default());
    let time = UnixTime::since_unix_epoch(leaf_expiry);
    let algorithms = crypto_provider().signature_verification_algorithms.all;
    let intermediates = &chain[1..];
    let revocation_options = None;
    let path_filter = None;
    end_entity.verify_for_usage(
        algorithms,
        &anchors,
        intermediates,
        time,
        usage,
        revocation_options,
        path_filter,
    )?;
    Ok(())
}

/// Returns a signer for the first algorithm that suits the key, with that algorithm.
fn signer_and_algorithm(key: &PrivateKeyDer<'_>) -> Option<(Box<dyn Signer>, &'static SignatureAlgorithm)> {
    let signing_key = crypto_provider().key_provider.load_private_key(key.clone_key()).ok()?;
    for (scheme, algorithm) in ALGORITHMS.iter().chain(EXTRA_ALGORITHMS) {
        if let Some(signer) = signing_key.choose_scheme(&[*scheme]) {
            return Some((signer, *algorithm));
        }
    }
    None
}

/// Splits a DER sequence into its encoded elements.
fn split_der_sequence(der: &[u8]) -> Result<Vec<Vec<u8>>, rcgen::Error> {
    let elements = yasna::parse_der(der, |reader| reader.collect_sequence_of(|element| element.read_der()));
    elements.map_err(|_| rcgen::Error::CouldNotParseCertificate)
}

/// Encodes elements as a DER sequence.
fn join_der_sequence(elements: &[Vec<u8>]) -> Vec<u8> {
    yasna::construct_der(|writer| {
        writer.write_sequence(|sequence| {
            for element in elements {
                sequence.next().write_der(element);
            }
        });
    })
}

/// A signer without a key. It makes rcgen write `algorithm` into the certificate, and leave the signature empty.
struct PlaceholderSigner {
    algorithm: &'static SignatureAlgorithm,
}

impl PublicKeyData for PlaceholderSigner {
    fn der_bytes(&self) -> &[u8] {
        &[]
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.algorithm
    }
}

impl rcgen::SigningKey for PlaceholderSigner {
    fn sign(&self, _: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        Ok(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertifiedIssuer, DnType, GeneralSubtree, IsCa, KeyPair, NameConstraints};

    use super::*;
    use crate::node::Caller;
    use crate::quic::{Authority, Credentials, Identity};

    /// Issues a certificate with a CA two levels below its root, whose key is in SEC1, and reads it as a peer that trusts the root.
    fn issue(change: impl FnOnce(&mut CertificateParams)) -> Result<Credentials, CredentialsError> {
        let [root, middle, mut issuing_ca] = ["root", "middle", "own"].map(|name| {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params
        });
        change(&mut issuing_ca);
        let root = CertifiedIssuer::self_signed(root, KeyPair::generate()?)?;
        let middle = CertifiedIssuer::signed_by(middle, KeyPair::generate()?, &root)?;
        let issuing_ca = CertifiedIssuer::signed_by(issuing_ca, KeyPair::generate()?, &middle)?;
        let sec1 = yasna::parse_der(&split_der_sequence(issuing_ca.key().serialized_der())?[2], |key| {
            key.read_bytes()
        })
        .unwrap();
        let folder = tempfile::tempdir().unwrap();
        let write = |name, text: String| std::fs::write(folder.path().join(name), text).unwrap();
        write("ca.key", pem::encode(&pem::Pem::new("EC PRIVATE KEY", sec1)));
        write("ca.pem", [middle.pem(), root.pem(), issuing_ca.pem()].concat());
        write("root.pem", root.pem());
        let identity = Identity { caller: Caller::Client, cluster: "prod".parse().unwrap() };
        let (certificate, key) =
            Authority::read(folder.path())?.issue_files(&identity, folder.path(), "client")?;
        Credentials::read(&folder.path().join("root.pem"), &certificate, &key)
    }

    #[test]
    fn certificate_of_a_ca_with_repeated_attributes_is_valid_under_the_root() {
        let issued = issue(|ca| {
            ca.distinguished_name.push(DnType::OrganizationalUnitName, "one");
            ca.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 11]), "two");
        });
        issued.unwrap().verify().unwrap();
    }

    #[test]
    fn certificate_that_peers_would_reject_is_not_issued() {
        let permitted_subtrees = vec![GeneralSubtree::DnsName("example.com".to_owned())];
        let constraints = NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() };
        for (issued, reason) in [
            (issue(|ca| ca.name_constraints = Some(constraints)), "name constraints"),
            (issue(|ca| ca.is_ca = IsCa::ExplicitNoCa), "CA:TRUE"),
            (issue(|ca| ca.not_after = rcgen::date_time_ymd(2001, 1, 1)), "has expired"),
        ] {
            let error = issued.unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }
}
