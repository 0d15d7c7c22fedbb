//! The certificate authority of one cluster, and the credentials that it issues.
//!
//! Keys are Ed25519: small, fast, and of fixed length, so that handshakes have the same size in every run of a
//! simulation. Serial numbers have a fixed length for the same reason.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer,
    KeyPair, KeyUsagePurpose, PKCS_ED25519, PublicKeyData, SerialNumber,
};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use xxhash_rust::xxh3::xxh3_128;

use super::credentials::{unreadable, unwritable, what_is_wrong};
use super::identity::names_of;
use super::token::authority_hash;
use crate::application::access::Principal;
use crate::base::id::ClusterName;
use crate::base::rng::Seed;
use crate::cluster_state::enrollment::{AuthorityHash, PublicKey};
use crate::quic::{Credentials, CredentialsError, Identity};

/// Source of the keys of an authority.
enum Keys {
    /// Random keys from the operating system.
    System,
    /// Keys derived from a seed. Anyone with the seed can derive them again.
    Seeded(Seed),
}

impl Keys {
    fn generate(&self, holder: &str) -> Result<KeyPair, CredentialsError> {
        let mut der = PKCS8_ED25519.to_vec();
        der.resize(PKCS8_ED25519.len() + 32, 0);
        let secret = &mut der[PKCS8_ED25519.len()..];
        match self {
            Keys::System => getrandom::fill(secret).map_err(|_| rcgen::Error::KeyGenerationUnavailable)?,
            Keys::Seeded(seed) => seed.stream(holder, 0).fill(secret),
        }
        Ok(KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(der), &PKCS_ED25519)?)
    }
}

/// PKCS #8 header before the 32 bytes of an Ed25519 private key (RFC 8410 §7). OpenSSL before 3.5 reads only this
/// version, and not the later one with a public key, which ring writes.
const PKCS8_ED25519: [u8; 16] = [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// A certificate authority (CA) that issues the certificates of one cluster.
///
/// `rivven-cluster init` and `rivven-cluster certs` use this type. Anyone who has its private key can issue an operator
/// certificate, so keep the key secret.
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
    keys: Keys,
    issuer: Issuer<'static, KeyPair>,
    certificate: CertificateDer<'static>,
    certificate_pem: String,
}

/// Latest expiry that is written into a certificate, since 1970. X.509 ends with the year 9999.
const LATEST_EXPIRY: Duration = Duration::from_secs(1 << 37);

/// Prefix of the common name in an authority's certificate.
const COMMON_NAME: &str = "rivven-cluster authority ";

/// File names of the certificate and the key that [`Authority::write`] and [`Authority::read`] use.
const AUTHORITY_FILES: (&str, &str) = ("ca.pem", "ca.key");

impl Authority {
    /// Creates a CA with a new Ed25519 key. `name` becomes part of its common name.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialsError::Issue`] if the system provides no entropy.
    pub fn generate(name: &str) -> Result<Authority, CredentialsError> {
        Self::with_keys(name, Keys::System)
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
        Self::with_keys(name, Keys::Seeded(seed))
    }

    fn with_keys(name: &str, keys: Keys) -> Result<Authority, CredentialsError> {
        let key = keys.generate("authority")?;
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        params.distinguished_name = common_name(&format!("{COMMON_NAME}{name}"));
        params.serial_number = Some(serial_number(key.public_key_raw()));
        let certificate = params.self_signed(&key)?;
        let (der, certificate_pem) = (certificate.der().clone(), certificate.pem());
        Ok(Authority { keys, issuer: Issuer::new(params, key), certificate: der, certificate_pem })
    }

    /// Reads a CA from `ca.pem` and `ca.key` in `dir`.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing or invalid, or if the key does not match the certificate.
    pub fn read(dir: &Path) -> Result<Authority, CredentialsError> {
        let read = |name: &str| {
            let path = dir.join(name);
            fs::read_to_string(&path).map_err(|error| unreadable(&path, error.to_string()))
        };
        let (certificate_pem, key) = (read(AUTHORITY_FILES.0)?, read(AUTHORITY_FILES.1)?);
        let path = dir.join(AUTHORITY_FILES.0);
        let certificates = CertificateDer::pem_slice_iter(certificate_pem.as_bytes());
        let certificates: Vec<CertificateDer<'static>> = certificates
            .collect::<Result<_, _>>()
            .map_err(|error| unreadable(&path, what_is_wrong(&error)))?;
        let key = KeyPair::from_pem(&key).map_err(|_| {
            unreadable(&dir.join(AUTHORITY_FILES.1), "it contains no usable private key in PEM".to_owned())
        })?;
        // While an authority is being replaced, the file also contains the certificate of the other one.
        let is_its = |certificate: &CertificateDer<'_>| {
            let public = key.public_key_raw();
            certificate.windows(public.len()).any(|part| part == public)
        };
        let certificate = certificates.into_iter().find(is_its).ok_or_else(|| {
            let reason = format!("it contains no certificate for the key in {}", AUTHORITY_FILES.1);
            unreadable(&path, reason)
        })?;
        let issuer = Issuer::from_ca_cert_der(&certificate, key)?;
        Ok(Authority { keys: Keys::System, issuer, certificate, certificate_pem })
    }

    /// Returns the name that was passed to [`Authority::generate`], or `None` if another tool created the CA.
    #[must_use]
    pub fn name(&self) -> Option<String> {
        let subject = webpki::anchor_from_trusted_cert(&self.certificate).ok()?.subject.to_vec();
        let begins = subject.windows(COMMON_NAME.len()).position(|part| part == COMMON_NAME.as_bytes())?;
        String::from_utf8(subject[begins + COMMON_NAME.len()..].to_vec()).ok()
    }

    /// Makes `ca.key` in `dir` readable only by its owner (mode 0600 on Unix).
    ///
    /// # Errors
    ///
    /// Returns [`CredentialsError::Unwritable`] if the permissions cannot be changed.
    pub fn protect(dir: &Path) -> Result<(), CredentialsError> {
        let path = dir.join(AUTHORITY_FILES.1);
        let protected = fs::File::open(&path).and_then(|file| keep_secret(&file));
        protected.map_err(|error| unwritable(&path, &error))
    }

    /// Returns whether `dir` contains both `ca.pem` and `ca.key`.
    #[must_use]
    pub fn exists(dir: &Path) -> bool {
        dir.join(AUTHORITY_FILES.0).exists() && dir.join(AUTHORITY_FILES.1).exists()
    }

    /// Writes `ca.pem` and `ca.key` to `dir`, overwriting existing files. On Unix, only the owner can read the key.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialsError::Unwritable`] if a file cannot be written.
    pub fn write(&self, dir: &Path) -> Result<(), CredentialsError> {
        write_file(&dir.join(AUTHORITY_FILES.0), &self.certificate_pem, false)?;
        write_file(&dir.join(AUTHORITY_FILES.1), &self.issuer.key().serialize_pem(), true)
    }

    /// Generates a private key, and issues a certificate for it with this identity.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialsError::Issue`] if the system provides no entropy.
    pub fn issue(&self, identity: Identity) -> Result<Credentials, CredentialsError> {
        let key = self.keys.generate(&identity.to_string())?;
        Ok(self.credentials(&self.sign(parameters(&identity)?, &key)?, &key, identity))
    }

    /// Like [`issue`](Self::issue), for a certificate with a name that expires at the given time, or with this CA.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialsError::Issue`] if the system provides no entropy.
    pub fn issue_named(
        &self,
        holder: Principal,
        cluster: ClusterName,
        expires: SystemTime,
    ) -> Result<Credentials, CredentialsError> {
        let identity = Identity { caller: holder.role(), cluster };
        let expires = expires.duration_since(UNIX_EPOCH).unwrap_or_default().min(LATEST_EXPIRY);
        let mut params = parameters(&identity)?;
        params.subject_alt_names =
            CertificateParams::new(names_of(&holder, &identity.cluster))?.subject_alt_names;
        params.distinguished_name = common_name(holder.name().unwrap_or(&identity.to_string()));
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(expires.as_secs());
        let key = self.keys.generate(&format!("{holder} of {} until {expires:?}", identity.cluster))?;
        Ok(self.credentials(&self.sign(params, &key)?, &key, identity))
    }

    fn credentials(
        &self,
        certificate: &rcgen::Certificate,
        key: &KeyPair,
        identity: Identity,
    ) -> Credentials {
        let key = PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(key.serialize_der()));
        Credentials::new(vec![self.certificate.clone()], vec![certificate.der().clone()], key, identity)
    }

    /// Issues credentials, and writes them to `{name}.pem` and `{name}.key` in `dir`.
    ///
    /// Returns the paths of the certificate and the key. On Unix, only the owner can read the key.
    ///
    /// # Errors
    ///
    /// Fails if the system provides no entropy, or if a file cannot be written.
    pub fn issue_files(
        &self,
        identity: &Identity,
        dir: &Path,
        name: &str,
    ) -> Result<(PathBuf, PathBuf), CredentialsError> {
        let pair = self.keys.generate(&identity.to_string())?;
        let issued = self.sign(parameters(identity)?, &pair)?;
        let (certificate, key) = (dir.join(format!("{name}.pem")), dir.join(format!("{name}.key")));
        write_file(&certificate, &issued.pem(), false)?;
        write_file(&key, &pair.serialize_pem(), true)?;
        Ok((certificate, key))
    }

    /// Returns the hash with which join tokens pin this CA.
    pub(crate) fn hash(&self) -> AuthorityHash {
        authority_hash(&self.certificate).unwrap_or_default()
    }

    /// Returns the hash of the trusted CA that has issued this one, if this is an intermediate CA.
    pub(in crate::quic) fn issuer_among(&self, credentials: &Credentials) -> Option<AuthorityHash> {
        let (_, own) = x509_parser::parse_x509_certificate(&self.certificate).ok()?;
        let is_issuer = |root: &&CertificateDer<'_>| {
            x509_parser::parse_x509_certificate(root).is_ok_and(|(_, root)| root.subject() == own.issuer())
        };
        credentials
            .authorities
            .iter()
            .filter(|_| own.subject() != own.issuer())
            .find(is_issuer)
            .and_then(authority_hash)
    }

    /// Issues a certificate, in DER, for a key that stays with its holder. Unless this CA is `root`, its own certificate
    /// follows.
    pub(in crate::quic) fn certify(
        &self,
        identity: &Identity,
        key: PublicKey,
        root: AuthorityHash,
    ) -> Result<Vec<u8>, CredentialsError> {
        let intermediate = if root == self.hash() { &[][..] } else { &self.certificate };
        Ok([self.sign(parameters(identity)?, &Ed25519Key(key))?.der(), intermediate].concat())
    }

    fn sign(
        &self,
        mut params: CertificateParams,
        key: &impl PublicKeyData,
    ) -> Result<rcgen::Certificate, CredentialsError> {
        params.serial_number = Some(serial_number(key.der_bytes()));
        if let Ok((_, own)) = x509_parser::parse_x509_certificate(&self.certificate) {
            params.not_after = params.not_after.min(own.validity().not_after.to_datetime());
        }
        Ok(params.signed_by(key, &self.issuer)?)
    }
}

/// Returns the content of a certificate without a name or an expiry.
fn parameters(identity: &Identity) -> Result<CertificateParams, CredentialsError> {
    let mut params = CertificateParams::new(identity.names())?;
    params.distinguished_name = common_name(&identity.to_string());
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    if matches!(identity.caller, crate::node::Caller::Node(_)) {
        params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
    }
    Ok(params)
}

struct Ed25519Key(PublicKey);

impl PublicKeyData for Ed25519Key {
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
    Ok(Keys::System.generate("newcomer")?.serialize_pem())
}

fn common_name(name: &str) -> DistinguishedName {
    let mut distinguished = DistinguishedName::new();
    distinguished.push(DnType::CommonName, name);
    distinguished
}

/// Returns a serial number of fixed length. A leading zero byte would be removed, and a leading one bit padded.
fn serial_number(public_key: &[u8]) -> SerialNumber {
    let mut bytes = xxh3_128(public_key).to_be_bytes();
    bytes[0] = 0x40 | (bytes[0] & 0x3f);
    SerialNumber::from_slice(&bytes)
}

fn write_file(path: &Path, text: &str, secret: bool) -> Result<(), CredentialsError> {
    use std::io::Write as _;
    let write = || -> std::io::Result<()> {
        let mut options = fs::OpenOptions::new();
        options.write(true).create(true).truncate(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, if secret { 0o600 } else { 0o644 });
        let mut file = options.open(path)?;
        if secret {
            keep_secret(&file)?;
        }
        file.write_all(text.as_bytes())
    };
    write().map_err(|error| unwritable(path, &error))
}

/// Restricts a file to its owner.
#[cfg(unix)]
fn keep_secret(file: &fs::File) -> std::io::Result<()> {
    file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600))
}

#[cfg(not(unix))]
fn keep_secret(_file: &fs::File) -> std::io::Result<()> {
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
