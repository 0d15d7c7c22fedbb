//! The certificate authority of one cluster, and the credentials that it issues.
//!
//! Keys are Ed25519: small, fast, and of fixed length, so that handshakes have the same size in every run of a
//! simulation. Serial numbers have a fixed length for the same reason.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crypto::digest::{SHA256, digest};
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SerialNumber,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use super::credentials::{
    is_nominally_issued_by, is_self_signed, read_certificates, read_keys, read_without_private_keys,
    unreadable_file_error, unwritable_file_error, write_certificates_and_key,
};
use super::identity::dns_names_of;
use super::issuer::{Issuer, IssuerError};
use super::token::authority_hash;
use crate::application::access::Principal;
use crate::base::id::{ClusterName, NodeId};
use crate::base::rng::Seed;
use crate::cluster_state::enrollment::{AuthorityHash, PublicKey};
use crate::node::Caller;
use crate::quic::{Credentials, CredentialsError, Identity};

/// Source of the keys of an authority.
enum KeySource {
    /// Random keys from the operating system.
    System,
    /// Keys derived from a seed. Anyone with the seed can derive them again.
    Seeded(Seed),
}

impl KeySource {
    /// Generates an Ed25519 key. With a seed, the same `label` always gives the same key. Otherwise `label` is ignored.
    fn generate(&self, label: &str) -> Result<KeyPair, CredentialsError> {
        let mut der = PKCS8_ED25519_HEADER.to_vec();
        der.resize(PKCS8_ED25519_HEADER.len() + ED25519_KEY_BYTES, 0);
        let secret = &mut der[PKCS8_ED25519_HEADER.len()..];
        match self {
            KeySource::System => {
                getrandom::fill(secret).map_err(|_| rcgen::Error::KeyGenerationUnavailable)?
            }
            KeySource::Seeded(seed) => {
                let stream_index = 0;
                seed.stream(label, stream_index).fill(secret);
            }
        }
        Ok(KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(der), &PKCS_ED25519)?)
    }
}

/// Length of an Ed25519 private key.
const ED25519_KEY_BYTES: usize = 32;
/// Length of a serial number, which is the maximum of RFC 5280 §4.1.2.2.
const SERIAL_NUMBER_BYTES: usize = 20;

/// PKCS #8 header before the 32 bytes of an Ed25519 private key (RFC 8410 §7). This is version 1 of the format.
/// The ring crate writes version 2, which adds the public key, but OpenSSL before 3.5 cannot read that.
const PKCS8_ED25519_HEADER: [u8; 16] =
    [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// A certificate authority (CA) that issues the certificates of one cluster.
///
/// It verifies each certificate that it signs. Anyone who has its private key can issue an operator certificate, so keep
/// the key secret.
///
/// # Examples
///
/// ```
/// use rivven_cluster::proto::node::Caller;
/// use rivven_cluster::quic::{Authority, Identity};
///
/// # fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let authority = Authority::generate("prod")?;
/// let credentials =
///     authority.issue(Identity { caller: Caller::Client, cluster: "prod".parse()? })?;
/// credentials.verify()?;
/// # Ok(())
/// # }
/// ```
#[doc(alias("CA", "CertificateAuthority"))]
pub struct Authority {
    key_source: KeySource,
    /// The private key and the certificate chain of this CA.
    issuer: Issuer,
    /// The text of `ca.pem`, which may also contain the certificates of other CAs.
    certificate_pem: Vec<u8>,
}

/// Latest expiry of a certificate, since the Unix epoch. It is in the year 6325, well within X.509's limit of 9999.
const LATEST_EXPIRY: Duration = Duration::from_secs(1 << 37);

/// Prefix of the common name in an authority's certificate.
const COMMON_NAME_PREFIX: &str = "rivven-cluster authority ";

/// File names of the certificate and the key that [`Authority::write`] and [`Authority::read`] use.
const CERTIFICATE_FILE: &str = "ca.pem";
const KEY_FILE: &str = "ca.key";

impl Authority {
    /// Creates a CA with a new Ed25519 key. `name` becomes part of its common name.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialsError::Issue`] if the system provides no entropy.
    pub fn generate(name: &str) -> Result<Authority, CredentialsError> {
        Self::with_key_source(name, KeySource::System)
    }

    /// Creates a CA for a simulation, which derives all keys from `seed`.
    ///
    /// This makes the handshakes of a simulation deterministic. **Do not use it in production:** anyone who knows the
    /// seed can forge certificates.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialsError::Issue`] if the name is not valid in a certificate.
    pub fn for_simulation(name: &str, seed: Seed) -> Result<Authority, CredentialsError> {
        Self::with_key_source(name, KeySource::Seeded(seed))
    }

    fn with_key_source(name: &str, key_source: KeySource) -> Result<Authority, CredentialsError> {
        let key = key_source.generate("authority")?;
        let mut params = CertificateParams::default();
        let intermediate_cas_max = 0;
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(intermediate_cas_max));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name = common_name(&format!("{COMMON_NAME_PREFIX}{name}"));
        params.serial_number = Some(serial_number(key.public_key_raw()));
        let certificate = params.self_signed(&key)?;
        let issuer = Issuer { key: private_key_der(&key), chain: vec![certificate.der().clone()] };
        Ok(Authority { key_source, issuer, certificate_pem: certificate.pem().into_bytes() })
    }

    /// Reads a CA from `ca.pem` and `ca.key` in `dir`.
    ///
    /// The key may be in PKCS #8, PKCS #1 or SEC1. For an intermediate CA, `ca.pem` also has the CAs above it, in any order.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing or invalid, or if the key does not match the certificate.
    pub fn read(dir: &Path) -> Result<Authority, CredentialsError> {
        let certificate_path = dir.join(CERTIFICATE_FILE);
        let key_path = dir.join(KEY_FILE);
        let certificates = read_certificates(&certificate_path)?;
        // `read_keys` fails if the file has no key.
        let first_key = read_keys(&key_path)?.swap_remove(0);
        let issuer = Issuer::new(first_key, certificates).map_err(|error| {
            let faulty_path =
                if matches!(error, IssuerError::UnusableKey) { &key_path } else { &certificate_path };
            unreadable_file_error(faulty_path, error.to_string())
        })?;
        let certificate_pem = read_without_private_keys(&certificate_path)?;
        Ok(Authority { key_source: KeySource::System, issuer, certificate_pem })
    }

    /// Returns whether this is a root CA, or its `ca.pem` has the chain up to one.
    #[must_use]
    pub fn has_root(&self) -> bool {
        is_self_signed(self.issuer.top_ca())
    }

    /// Returns the name that was passed to [`Authority::generate`], or `None` if another tool created the CA.
    #[must_use]
    pub fn name(&self) -> Option<String> {
        let own_certificate = &self.issuer.chain[0];
        generated_name(own_certificate)
    }

    /// Returns whether a file contains anything other than certificates from [`Authority::generate`].
    ///
    /// Returns `false` for a missing or empty file.
    #[cfg(feature = "config-base")]
    pub(crate) fn has_foreign_content(path: &Path) -> bool {
        let has_content = path.metadata().is_ok_and(|metadata| metadata.len() > 0);
        if !has_content {
            return false;
        }
        let Ok(certificates) = read_certificates(path) else { return true };
        certificates.iter().any(|certificate| generated_name(certificate).is_none())
    }

    /// Makes `ca.key` in `dir` readable only by its owner (mode 0600 on Unix).
    ///
    /// # Errors
    ///
    /// Returns [`CredentialsError::Unwritable`] if the permissions cannot be changed.
    pub fn protect(dir: &Path) -> Result<(), CredentialsError> {
        let path = dir.join(KEY_FILE);
        let result = fs::File::open(&path).and_then(|file| restrict_to_owner(&file));
        result.map_err(|error| unwritable_file_error(&path, &error))
    }

    /// Returns whether `dir` contains both `ca.pem` and `ca.key`.
    #[must_use]
    pub fn exists(dir: &Path) -> bool {
        dir.join(CERTIFICATE_FILE).exists() && dir.join(KEY_FILE).exists()
    }

    /// Writes `ca.pem` and `ca.key` to `dir`, as [`Credentials::write`] does.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialsError::Unwritable`] if a file cannot be written.
    pub fn write(&self, dir: &Path) -> Result<(), CredentialsError> {
        write_certificates_and_key(
            &dir.join(CERTIFICATE_FILE),
            &self.certificate_pem,
            &dir.join(KEY_FILE),
            &self.issuer.key,
        )
    }

    /// Generates a private key, and issues a certificate for it with this identity.
    ///
    /// # Errors
    ///
    /// Fails if the CA has expired, if peers would reject the certificate, or if the system provides no entropy.
    pub fn issue(&self, identity: Identity) -> Result<Credentials, CredentialsError> {
        let key = self.key_source.generate(&identity.to_string())?;
        self.sign_credentials(certificate_params(&identity)?, &key, identity)
    }

    /// Like [`issue`](Self::issue), for a holder with a name, such as `alice.operator`.
    ///
    /// The certificate expires at the given time, or with this CA if that is earlier.
    ///
    /// # Errors
    ///
    /// Fails like [`issue`](Self::issue).
    pub fn issue_named(
        &self,
        holder: Principal,
        cluster: ClusterName,
        expires: SystemTime,
    ) -> Result<Credentials, CredentialsError> {
        let identity = Identity { caller: holder.role(), cluster };
        let expires_since_epoch = expires.duration_since(UNIX_EPOCH).unwrap_or_default().min(LATEST_EXPIRY);
        let mut params = certificate_params(&identity)?;
        params.subject_alt_names =
            CertificateParams::new(dns_names_of(&holder, &identity.cluster))?.subject_alt_names;
        // A holder without a name, such as `operator`, is named after its identity.
        params.distinguished_name = common_name(holder.name().unwrap_or(&identity.to_string()));
        let unix_epoch = rcgen::date_time_ymd(1970, 1, 1);
        params.not_after = unix_epoch + Duration::from_secs(expires_since_epoch.as_secs());
        let key_label = format!("{holder} of {} until {expires_since_epoch:?}", identity.cluster);
        let key = self.key_source.generate(&key_label)?;
        self.sign_credentials(params, &key, identity)
    }

    /// Like [`issue_named`](Self::issue_named), for a certificate that expires only with this CA.
    #[cfg(feature = "config-base")]
    pub(crate) fn issue_without_expiry(
        &self,
        holder: Principal,
        cluster: ClusterName,
    ) -> Result<Credentials, CredentialsError> {
        self.issue_named(holder, cluster, UNIX_EPOCH + LATEST_EXPIRY)
    }

    /// Signs a certificate for `key`, and bundles both with the CAs.
    fn sign_credentials(
        &self,
        params: CertificateParams,
        key: &KeyPair,
        identity: Identity,
    ) -> Result<Credentials, CredentialsError> {
        let holder_chain = self.sign(params, key, self.issuer.top_ca())?;
        let trusted_authorities = self.issuer.chain.clone();
        Ok(Credentials::new(trusted_authorities, holder_chain, private_key_der(key), identity))
    }

    /// Issues credentials, and writes them to `{file_stem}.pem` and `{file_stem}.key` in `dir`.
    ///
    /// Returns the paths of the certificate and the key. See [`Credentials::write`].
    ///
    /// # Errors
    ///
    /// Fails like [`issue`](Self::issue), or if a file cannot be written.
    pub fn issue_files(
        &self,
        identity: &Identity,
        dir: &Path,
        file_stem: &str,
    ) -> Result<(PathBuf, PathBuf), CredentialsError> {
        let certificate_path = dir.join(format!("{file_stem}.pem"));
        let key_path = dir.join(format!("{file_stem}.key"));
        self.issue(identity.clone())?.write(&certificate_path, &key_path)?;
        Ok((certificate_path, key_path))
    }

    /// Returns the hash with which join tokens pin this CA. It is all zeros if the certificate cannot be parsed.
    #[cfg(any(test, feature = "config-base"))]
    pub(crate) fn pinning_hash(&self) -> AuthorityHash {
        authority_hash(self.issuer.top_ca()).unwrap_or_default()
    }

    /// Returns the CA against which to verify the new certificate of a joining node, whose token pins `pinned_hash`.
    ///
    /// Returns `None` if the token pins a CA that is unrelated to this one. The *signer* is the client that has fetched the
    /// pending join request from the cluster.
    pub(in crate::quic) fn trust_anchor_for<'a>(
        &'a self,
        pinned_hash: AuthorityHash,
        signer_credentials: &'a Credentials,
    ) -> Option<&'a CertificateDer<'static>> {
        let is_pinned = |certificate: &CertificateDer<'_>| authority_hash(certificate) == Some(pinned_hash);
        let top_ca = self.issuer.top_ca();
        if self.issuer.chain.iter().any(is_pinned) {
            return Some(top_ca);
        }
        if self.has_root() {
            return None;
        }
        // This is an intermediate CA whose root is not in `ca.pem`, so the token may pin that root.
        match signer_credentials.authorities.iter().find(|authority| is_pinned(authority)) {
            Some(root) => is_nominally_issued_by(top_ca, root).then_some(root),
            None => {
                // The signer does not know the root either. If it trusts only this CA, then this CA has issued the
                // signer's certificate. The cluster has accepted that certificate, so it trusts this CA.
                let signer_trusts_only_this_ca = signer_credentials.authorities == self.issuer.chain;
                signer_trusts_only_this_ca.then_some(top_ca)
            }
        }
    }

    /// Issues a certificate for the public key of a joining node. Returns it in DER, followed by the intermediate CAs.
    pub(in crate::quic) fn issue_for_joiner(
        &self,
        node: NodeId,
        cluster: &ClusterName,
        public_key: PublicKey,
        trust_anchor: &CertificateDer<'_>,
    ) -> Result<Vec<u8>, CredentialsError> {
        let params = certificate_params(&Identity { caller: Caller::Node(node), cluster: cluster.clone() })?;
        let chain = self.sign(params, &Ed25519PublicKey(public_key), trust_anchor)?;
        Ok(chain.iter().flat_map(|der| der.iter().copied()).collect())
    }

    /// Signs a certificate, and verifies it against `trust_anchor`. Returns it, followed by the intermediate CAs.
    fn sign(
        &self,
        mut params: CertificateParams,
        public_key: &impl PublicKeyData,
        trust_anchor: &CertificateDer<'_>,
    ) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
        // A simulated CA must not read the system's clock.
        if matches!(self.key_source, KeySource::System) {
            self.issuer.check_validity_periods()?;
        }
        params.serial_number = Some(serial_number(public_key.der_bytes()));
        self.issuer.sign(params, public_key, trust_anchor)
    }
}

/// Returns the name that was passed to [`Authority::generate`], or `None` if another tool created the certificate.
fn generated_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let subject = webpki::anchor_from_trusted_cert(certificate).ok()?.subject.to_vec();
    // The subject is in DER. A generated CA has only a common name, so the name extends to the end of the subject.
    let prefix_start =
        subject.windows(COMMON_NAME_PREFIX.len()).position(|part| part == COMMON_NAME_PREFIX.as_bytes())?;
    String::from_utf8(subject[prefix_start + COMMON_NAME_PREFIX.len()..].to_vec()).ok()
}

fn private_key_der(key: &KeyPair) -> PrivateKeyDer<'static> {
    PrivatePkcs8KeyDer::from(key.serialize_der()).into()
}

/// Returns the parameters of a certificate for a holder without a name, with rcgen's default validity.
fn certificate_params(identity: &Identity) -> Result<CertificateParams, CredentialsError> {
    let mut params = CertificateParams::new(identity.dns_names())?;
    params.distinguished_name = common_name(&identity.to_string());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if matches!(identity.caller, Caller::Node(_)) {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    Ok(params)
}

/// Lets rcgen issue a certificate for a public key whose private key is elsewhere.
struct Ed25519PublicKey(PublicKey);

impl PublicKeyData for Ed25519PublicKey {
    fn der_bytes(&self) -> &[u8] {
        &self.0
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &PKCS_ED25519
    }
}

/// Generates the private key of a joining node, in PEM.
#[cfg(feature = "config-base")]
pub(crate) fn generate_key() -> Result<String, CredentialsError> {
    let unused_label = "newcomer";
    Ok(KeySource::System.generate(unused_label)?.serialize_pem())
}

fn common_name(name: &str) -> DistinguishedName {
    let mut distinguished_name = DistinguishedName::new();
    distinguished_name.push(DnType::CommonName, name);
    distinguished_name
}

/// Derives a serial number of fixed length from a public key.
///
/// It is longer than a `CertificateId`, so that the command `access revoke` can tell the two apart.
fn serial_number(public_key: &[u8]) -> SerialNumber {
    let mut bytes = digest(&SHA256, public_key).as_ref()[..SERIAL_NUMBER_BYTES].to_vec();
    // DER would remove a leading zero byte, and pad a leading one bit. Making the two leading bits 01 keeps the length.
    bytes[0] = 0x40 | (bytes[0] & 0x3f);
    SerialNumber::from_slice(&bytes)
}

/// Restricts a file to its owner.
#[cfg(unix)]
fn restrict_to_owner(file: &fs::File) -> std::io::Result<()> {
    file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600))
}

#[cfg(not(unix))]
fn restrict_to_owner(_file: &fs::File) -> std::io::Result<()> {
    Ok(())
}

/// Returns the certificate authority (CA) of this process, for tests and development.
///
/// Each process generates its own, and keeps the key only in memory. Nodes in other processes do not trust it.
///
/// # Panics
///
/// Panics if the system provides no entropy.
pub fn development_authority() -> &'static Authority {
    static AUTHORITY: OnceLock<Authority> = OnceLock::new();
    AUTHORITY.get_or_init(|| Authority::generate("development").expect("the system has entropy"))
}

#[cfg(test)]
mod tests {
    use rcgen::CertifiedIssuer;

    use super::*;

    #[test]
    fn ca_signs_only_for_tokens_that_pin_its_own_root() {
        let params = |name| {
            let mut params = CertificateParams::default();
            params.distinguished_name = common_name(name);
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            params
        };
        let key = || KeyPair::generate().unwrap();
        let [root, namesake, other] =
            ["root", "root", "other"].map(|name| CertifiedIssuer::self_signed(params(name), key()).unwrap());
        let own = CertifiedIssuer::signed_by(params("own"), key(), &root).unwrap();
        for (ca, pinned, trusted, expected) in [
            (&root, &namesake, &namesake, None),
            (&own, &root, &root, Some(root.der())),
            (&own, &root, &own, Some(own.der())),
            (&own, &other, &other, None),
            (&own, &other, &root, None),
        ] {
            let issuer = Issuer::new(private_key_der(ca.key()), vec![ca.der().clone()]).unwrap();
            let authority = Authority { key_source: KeySource::System, issuer, certificate_pem: Vec::new() };
            let identity = Identity { caller: Caller::Operator, cluster: "demo".parse().unwrap() };
            let mut signer = authority.issue(identity).unwrap();
            signer.authorities = vec![trusted.der().clone()];
            assert_eq!(authority.trust_anchor_for(authority_hash(pinned.der()).unwrap(), &signer), expected);
        }
        let certificates = vec![vec![0].into(), namesake.der().clone(), root.der().clone()];
        assert_eq!(Issuer::new(private_key_der(root.key()), certificates).unwrap().top_ca(), root.der());
    }
}
