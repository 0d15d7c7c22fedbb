//! [`Credentials`]: the certificate of a node, a client or an operator, its private key, and the CAs that it trusts.
//!
//! Any CA (*authority*) can issue them. The certificate file may also contain intermediate certificates, in any order.
//!
//! The *holder* of a certificate is its subject. A [`Sender`] is the holder's name and certificate ID, by which the cluster
//! authorizes requests.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::X509Certificate;

use super::files::{StagedFile, Visibility, write_file};
use super::identity::{Holder, parse_holder};
use super::provider::crypto_provider;
use crate::application::access::{CertificateId, Principal, Sender};
use crate::base::redact::{redact, redact_path};
use crate::quic::{Identity, IdentityError};

/// A certificate and its private key, with the certificate authorities (CAs) that its holder trusts.
///
/// Load credentials from PEM files with [`read`](Self::read), or issue them with an
/// [`Authority`](crate::quic::Authority). The [`Identity`] in the certificate determines the role of its holder. See
/// `docs/operate/access.md#roles`.
pub struct Credentials {
    /// Trusted authorities. There are several while an authority is being replaced.
    pub(in crate::quic) authorities: Vec<CertificateDer<'static>>,
    /// The holder's own certificate (the *leaf*), followed by the intermediate CAs. It is never empty.
    pub(in crate::quic) chain: Vec<CertificateDer<'static>>,
    pub(in crate::quic) key: PrivateKeyDer<'static>,
    /// Role and cluster of the holder.
    identity: Identity,
    /// Name of the holder and ID of its certificate, which identify it as the sender of a request.
    sender: Sender,
}

/// An error in creating, reading or writing credentials.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CredentialsError {
    /// A file is missing, unreadable or invalid. Correct the path, or create the file with `rivven-cluster certs`.
    #[error("cannot read {path}: {reason}")]
    Unreadable {
        /// Path of the file.
        path: PathBuf,
        /// Description of the error.
        reason: String,
    },
    /// The certificate contains no identity of a node, client or operator.
    #[error("{path}: {error}; `rivven-cluster certs` creates the certificates of a cluster")]
    Identity {
        /// Path of the certificate.
        path: PathBuf,
        /// Description of the error.
        error: IdentityError,
    },
    /// A file cannot be written.
    #[error("cannot write {path}: {reason}")]
    Unwritable {
        /// Path of the file.
        path: PathBuf,
        /// Description of the error.
        reason: String,
    },
    /// The certificate cannot be issued.
    #[error("cannot issue a certificate: {0}")]
    Issue(#[from] rcgen::Error),
    /// TLS does not accept the credentials, for example because the key does not match the certificate.
    #[error("TLS does not accept the credentials: {0}")]
    Tls(String),
    /// The CA is out of date, or peers would reject what it signs. Nothing was written.
    #[error("the CA cannot issue this certificate: {0}")]
    Authority(String),
}

impl Credentials {
    /// Reads credentials from the PEM files of the CA certificate, the holder's certificate, and its private key.
    ///
    /// The CA file may contain several CAs, as it does during a CA rotation. The certificate file may also contain
    /// intermediate certificates, in any order. The key must not be encrypted. One file may serve as all three.
    /// If the files have several certificates of the holder with their keys, the one that expires last is used.
    ///
    /// # Errors
    ///
    /// Fails if a file is missing or invalid, or if the certificate contains no [`Identity`]. The error names the file.
    pub fn read(
        authority_path: &Path,
        certificate_path: &Path,
        key_path: &Path,
    ) -> Result<Credentials, CredentialsError> {
        let mut authorities = read_certificates(authority_path)?;
        let HolderChain { mut chain, holder: Holder { identity, sender } } =
            read_chain(certificate_path, key_path)?;
        let is_single_file = authority_path == certificate_path;
        if is_single_file {
            // All certificates after the holder's are trusted CAs. Only the intermediate ones also stay in the chain.
            let (roots, intermediates): (Vec<_>, Vec<_>) = chain.drain(1..).partition(is_self_signed);
            chain.extend(intermediates.iter().cloned());
            authorities = [roots, intermediates].concat();
        }
        if authorities.is_empty() {
            return Err(unreadable_file_error(
                authority_path,
                "it lacks the certificate of the cluster's CA; append ca.pem".to_owned(),
            ));
        }
        let mut keys = read_keys(key_path)?;
        let leaf = &chain[0];
        let key_index = if keys.len() > 1
            && let Some(index) = keys.iter().position(|key| matches_private_key(leaf, key))
        {
            index
        } else {
            // Use the first key if it is the only one, or if none matches. TLS reports a mismatch later.
            0
        };
        let key = keys.swap_remove(key_index);
        Ok(Credentials { authorities, chain, key, identity, sender })
    }

    /// Writes the certificate with its intermediate CAs, and the private key.
    ///
    /// If both paths are the same, that file also gets the trusted CAs.
    ///
    /// Files that exist keep their owners, modes and links. On Unix, only the owner can read a new file with the key.
    ///
    /// # Errors
    ///
    /// Returns [`CredentialsError::Unwritable`] if a file cannot be written.
    pub fn write(&self, certificate_path: &Path, key_path: &Path) -> Result<(), CredentialsError> {
        if certificate_path == key_path {
            return write_file(key_path, self.to_pem().as_bytes(), Visibility::Owner)
                .map_err(|error| unwritable_file_error(key_path, &error));
        }
        write_certificates_and_key(certificate_path, certificates_to_pem(&self.chain), key_path, &self.key)
    }

    pub(in crate::quic) fn new(
        authorities: Vec<CertificateDer<'static>>,
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        identity: Identity,
    ) -> Credentials {
        let sender = if let Some(leaf) = chain.first()
            && let Ok(holder) = parse_holder(leaf)
        {
            holder.sender
        } else {
            // This sender has only a role, and no name or certificate ID.
            Sender::from(identity.caller)
        };
        Credentials { authorities, chain, key, identity, sender }
    }

    /// Adds the CAs that `others` trusts to these credentials, as a CA rotation requires.
    #[must_use]
    pub fn trusting(mut self, others: &Credentials) -> Credentials {
        self.authorities.extend(others.authorities.iter().cloned());
        self
    }

    /// Returns when these credentials expire, in seconds since the Unix epoch.
    ///
    /// That is when any certificate of the chain expires, or when the last trusted CA does, whichever comes first.
    /// Returns `None` if a certificate cannot be parsed.
    #[must_use]
    pub fn expires(&self) -> Option<u64> {
        let last_authority_expiry = self.authorities.iter().filter_map(expiry_unix_secs).max()?;
        let mut earliest_expiry = last_authority_expiry;
        for certificate in &self.chain {
            earliest_expiry = earliest_expiry.min(expiry_unix_secs(certificate)?);
        }
        Some(earliest_expiry)
    }

    /// Returns the identity that the certificate contains.
    #[must_use]
    pub fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the name and the certificate ID by which the cluster knows the holder.
    #[must_use]
    pub fn sender(&self) -> Sender {
        self.sender
    }

    /// Removes each CA from the chain that is not trusted and does not descend from a trusted CA.
    ///
    /// [`read`](Self::read) would trust such a CA if these credentials were written to a single file.
    pub(in crate::quic) fn remove_untrusted_cas_from_chain(&mut self) {
        // Like the TLS verifier, this compares only names, and not key identifiers.
        let is_issued_by = |certificate: &[u8], issuer: &[u8]| {
            let Some(certificate) = parse_certificate(certificate) else { return false };
            let Some(issuer) = parse_certificate(issuer) else { return false };
            certificate.issuer().as_raw() == issuer.subject().as_raw()
        };
        let is_trusted_or_issued_by_trusted =
            |intermediate: &CertificateDer<'_>, trusted: &[CertificateDer<'_>]| {
                trusted.iter().any(|trusted_ca| {
                    intermediate[..] == trusted_ca[..] || is_issued_by(intermediate, trusted_ca)
                })
            };
        // Move the intermediates that a trusted CA has issued to `trusted`, until none is left to move.
        let mut trusted = self.authorities.clone();
        let mut untrusted = self.chain[1..].to_vec();
        while let Some(position) =
            untrusted.iter().position(|intermediate| is_trusted_or_issued_by_trusted(intermediate, &trusted))
        {
            trusted.push(untrusted.remove(position));
        }
        let intermediates = self.chain.split_off(1);
        self.chain.extend(intermediates.into_iter().filter(|intermediate| trusted.contains(intermediate)));
    }

    /// Returns the text of one PEM file with the chain, the CAs and the private key.
    pub(crate) fn to_pem(&self) -> String {
        let mut distinct_certificates = Vec::new();
        for certificate in self.chain.iter().chain(&self.authorities) {
            if !distinct_certificates.contains(certificate) {
                distinct_certificates.push(certificate.clone());
            }
        }
        let mut sections: Vec<String> =
            distinct_certificates.iter().map(|certificate| certificates_to_pem([certificate])).collect();
        sections.push(key_to_pem(&self.key));
        sections.join("\n")
    }

    /// Replaces the trusted CAs with those in a file, and verifies the certificate, like [`trusted_by`](Self::trusted_by).
    #[cfg(feature = "config-base")]
    pub(crate) fn trusted_by_file(self, authority_path: &Path) -> Result<Credentials, CredentialsError> {
        let trust_source = Credentials { authorities: read_certificates(authority_path)?, ..self.clone() };
        self.trusted_by(&trust_source)
    }
}

/// Writes certificates, which are in PEM, and their key. If one of the files cannot be prepared, neither changes.
pub(super) fn write_certificates_and_key(
    certificate_path: &Path,
    certificates: impl AsRef<[u8]>,
    key_path: &Path,
    key: &PrivateKeyDer<'_>,
) -> Result<(), CredentialsError> {
    let key_pem = key_to_pem(key);
    let staged_certificates =
        StagedFile::prepare(certificate_path, certificates.as_ref(), Visibility::Everyone)
            .map_err(|error| unwritable_file_error(certificate_path, &error))?;
    let staged_key = StagedFile::prepare(key_path, key_pem.as_bytes(), Visibility::Owner)
        .map_err(|error| unwritable_file_error(key_path, &error))?;
    staged_certificates.publish().map_err(|error| unwritable_file_error(certificate_path, &error))?;
    staged_key.publish().map_err(|error| unwritable_file_error(key_path, &error))
}

pub(crate) fn certificates_to_pem(certificates: impl IntoIterator<Item = impl AsRef<[u8]>>) -> String {
    certificates.into_iter().map(|der| encode_pem("CERTIFICATE", der.as_ref())).collect()
}

fn key_to_pem(key: &PrivateKeyDer<'_>) -> String {
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        // The enum is non-exhaustive.
        PrivateKeyDer::Pkcs8(_) | _ => "PRIVATE KEY",
    };
    encode_pem(label, key.secret_der())
}

fn encode_pem(label: &str, der: &[u8]) -> String {
    // `::pem` is the crate that encodes, whereas `pem` is the module of rustls that decodes.
    ::pem::encode_config(
        &::pem::Pem::new(label, der),
        ::pem::EncodeConfig::new().set_line_ending(::pem::LineEnding::LF),
    )
}

/// Returns whether a certificate contains the public key that belongs to `key`.
pub(super) fn matches_private_key(certificate: &CertificateDer<'_>, key: &PrivateKeyDer<'_>) -> bool {
    let Some(certificate) = parse_certificate(certificate) else { return false };
    let Ok(signing_key) = crypto_provider().key_provider.load_private_key(key.clone_key()) else {
        return false;
    };
    let Some(public_key_info) = signing_key.public_key() else { return false };
    // A `SubjectPublicKeyInfo` ends with the raw public key.
    public_key_info.ends_with(&certificate.public_key().subject_public_key.data)
}

impl CertificateId {
    /// Reads the certificate of a node, a client or an operator from a PEM file. Returns its ID and its holder's name.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be read, or has no such certificate, or several with different keys.
    pub fn read(path: &Path) -> Result<(CertificateId, Principal), CredentialsError> {
        // The file may contain the private key, too.
        let key_path = path;
        let Sender { principal, certificate: certificate_id } = read_chain(path, key_path)?.holder.sender;
        let mut ids = BTreeSet::new();
        for certificate in read_certificates(path)? {
            if !is_authority(&certificate)
                && let Ok(holder) = parse_holder(&certificate)
                && let Some(id) = holder.sender.certificate
            {
                ids.insert(id.to_string());
            }
        }
        if ids.len() > 1 {
            let id_list = Vec::from_iter(ids).join(", ");
            return Err(unreadable_file_error(
                path,
                format!("it has several certificates; name each by its ID: {id_list}"),
            ));
        }
        Ok((certificate_id.expect("it was read from a certificate"), principal))
    }
}

/// A certificate chain, and the holder that its first certificate names.
struct HolderChain {
    chain: Vec<CertificateDer<'static>>,
    holder: Holder,
}

/// Reads the certificates in a file, and puts the leaf first: the certificate of a node, a client or an operator.
///
/// The keys in `key_path` are read only to choose among several leaves of the same holder.
fn read_chain(certificate_path: &Path, key_path: &Path) -> Result<HolderChain, CredentialsError> {
    let mut chain = read_certificates(certificate_path)?;
    // If no certificate has an identity, the first one stands in for the leaf, and `parse_holder` below reports the error.
    let leaf_index = chain.iter().position(|certificate| Identity::of(certificate).is_ok()).unwrap_or(0);
    let first_leaf = chain.remove(leaf_index);
    chain.insert(0, first_leaf);
    // A renewed certificate may have been appended to the old one. Of the leaves with a key, use the one that expires last.
    let mut candidate_leaves = take_other_leaves(&mut chain);
    if !candidate_leaves.is_empty() {
        // Without readable keys, the first certificate stays.
        let keys = read_keys(key_path).unwrap_or_default();
        candidate_leaves.insert(0, chain[0].clone());
        candidate_leaves.retain(|leaf| keys.iter().any(|key| matches_private_key(leaf, key)));
        if let Some(latest_leaf) = candidate_leaves.into_iter().max_by_key(expiry_unix_secs) {
            chain[0] = latest_leaf;
        }
    }
    let holder = parse_holder(&chain[0])
        .map_err(|error| CredentialsError::Identity { path: certificate_path.to_owned(), error })?;
    Ok(HolderChain { chain, holder })
}

/// Removes and returns all further certificates of the holder that the first certificate names.
fn take_other_leaves(chain: &mut Vec<CertificateDer<'static>>) -> Vec<CertificateDer<'static>> {
    let Ok(leaf_holder) = parse_holder(&chain[0]) else { return Vec::new() };
    let has_same_holder = |certificate: &CertificateDer<'_>| {
        parse_holder(certificate).is_ok_and(|holder| {
            holder.identity == leaf_holder.identity && holder.sender.principal == leaf_holder.sender.principal
        })
    };
    chain.extract_if(1.., |certificate| has_same_holder(certificate) && !is_authority(certificate)).collect()
}

fn is_authority(certificate: &CertificateDer<'_>) -> bool {
    is_self_signed(certificate) || parse_certificate(certificate).is_some_and(|parsed| parsed.is_ca())
}

pub(in crate::quic) fn is_self_signed(certificate: &CertificateDer<'_>) -> bool {
    is_nominally_issued_by(certificate, certificate)
}

/// Returns whether `certificate` claims to be issued by `issuer`. This checks no signature.
///
/// The names must match, and so must the key identifiers if both certificates have one.
pub(super) fn is_nominally_issued_by(certificate: &CertificateDer<'_>, issuer: &CertificateDer<'_>) -> bool {
    let Some(certificate) = parse_certificate(certificate) else { return false };
    let Some(issuer) = parse_certificate(issuer) else { return false };
    let expected_key_id = certificate.iter_extensions().find_map(|extension| {
        let ParsedExtension::AuthorityKeyIdentifier(id) = extension.parsed_extension() else { return None };
        id.key_identifier.as_ref()
    });
    let has_key_id_mismatch = issuer.iter_extensions().any(|extension| {
        let ParsedExtension::SubjectKeyIdentifier(key_id) = extension.parsed_extension() else {
            return false;
        };
        expected_key_id.is_some_and(|expected_key_id| expected_key_id != key_id)
    });
    certificate.issuer().as_raw() == issuer.subject().as_raw() && !has_key_id_mismatch
}

pub(super) fn parse_certificate(der: &[u8]) -> Option<X509Certificate<'_>> {
    x509_parser::parse_x509_certificate(der).ok().map(|(_trailing_bytes, certificate)| certificate)
}

/// Returns when a certificate expires, in seconds since the Unix epoch.
pub(in crate::quic) fn expiry_unix_secs(certificate: &CertificateDer<'_>) -> Option<u64> {
    let parsed = parse_certificate(certificate)?;
    u64::try_from(parsed.validity().not_after.timestamp()).ok()
}

/// Reads a PEM file, and normalizes it to ASCII lines without indentation.
///
/// The file may be in UTF-8 or UTF-16, with a byte order mark and any line endings.
pub(crate) fn read_pem(path: &Path) -> Result<Vec<u8>, CredentialsError> {
    let bytes = fs::read(path).map_err(|error| {
        let is_missing = error.kind() == std::io::ErrorKind::NotFound;
        let advice =
            if is_missing { "; `rivven-cluster certs` creates the certificates of a cluster" } else { "" };
        unreadable_file_error(path, format!("{error}{advice}"))
    })?;
    let content = BYTE_ORDER_MARKS.iter().find_map(|mark| bytes.strip_prefix(*mark)).unwrap_or(&bytes);
    // PEM is ASCII, so dropping the zero bytes decodes UTF-16 in either byte order.
    let ascii: Vec<u8> = content.iter().copied().filter(|byte| *byte != 0).collect();
    let line_separator = if ascii.contains(&b'\n') { b'\n' } else { b'\r' };
    let lines: Vec<&[u8]> = ascii.split(|byte| *byte == line_separator).map(<[u8]>::trim_ascii).collect();
    Ok(lines.join(&b'\n'))
}

/// Returns the content of a PEM file, for a world-readable copy. If the file has a private key, returns only its certificates.
pub(crate) fn read_without_private_keys(path: &Path) -> Result<Vec<u8>, CredentialsError> {
    if String::from_utf8_lossy(&read_pem(path)?).contains("PRIVATE KEY") {
        return Ok(certificates_to_pem(read_certificates(path)?).into_bytes());
    }
    fs::read(path).map_err(|error| unreadable_file_error(path, error.to_string()))
}

/// Reads all certificates of a file. Fails if it has none.
pub(super) fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, CredentialsError> {
    let text = read_pem(path)?;
    let certificates = CertificateDer::pem_slice_iter(&text).collect::<Result<Vec<_>, _>>();
    let certificates =
        certificates.map_err(|error| unreadable_file_error(path, describe_pem_error(&error)))?;
    if certificates.is_empty() {
        return Err(unreadable_file_error(path, "it contains no certificate in PEM format".to_owned()));
    }
    Ok(certificates)
}

/// Reads all private keys of a file. Fails if it has none.
pub(super) fn read_keys(path: &Path) -> Result<Vec<PrivateKeyDer<'static>>, CredentialsError> {
    let text = read_pem(path)?;
    // The first key must be valid. An invalid one after it only ends the list.
    let error = match PrivateKeyDer::from_pem_slice(&text) {
        Ok(_first_key) => return Ok(PrivateKeyDer::pem_slice_iter(&text).map_while(Result::ok).collect()),
        Err(error) => error,
    };
    let is_encrypted = text.windows(ENCRYPTED_MARKER.len()).any(|part| part == ENCRYPTED_MARKER);
    let reason = if is_encrypted {
        "the private key is encrypted: decrypt it with `openssl pkey`, and keep the file secret".to_owned()
    } else if matches!(error, pem::Error::NoItemsFound) {
        "it contains no private key in PEM format".to_owned()
    } else {
        describe_pem_error(&error)
    };
    Err(unreadable_file_error(path, reason))
}

/// Word in the header of a key that is protected by a passphrase, in all of its formats.
const ENCRYPTED_MARKER: &[u8] = b"ENCRYPTED";
/// The byte order marks of UTF-8, UTF-16LE and UTF-16BE.
const BYTE_ORDER_MARKS: [&[u8]; 3] = [b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff"];

pub(crate) fn unreadable_file_error(path: &Path, reason: String) -> CredentialsError {
    CredentialsError::Unreadable { path: redact_path(path), reason }
}

pub(crate) fn unwritable_file_error(path: &Path, error: &std::io::Error) -> CredentialsError {
    // The message is redacted, too, because the error of a temporary file contains the path.
    CredentialsError::Unwritable { path: redact_path(path), reason: redact(&error.to_string()) }
}

/// Describes an error in a PEM file without quoting its content, which may be a private key.
fn describe_pem_error(error: &pem::Error) -> String {
    if let pem::Error::Io(error) = error {
        return error.to_string();
    }
    if matches!(error, pem::Error::NoItemsFound) {
        return "it contains no PEM section of the expected kind".to_owned();
    }
    "its PEM data is invalid or incomplete".to_owned()
}

impl Clone for Credentials {
    fn clone(&self) -> Credentials {
        Credentials {
            authorities: self.authorities.clone(),
            chain: self.chain.clone(),
            key: self.key.clone_key(),
            identity: self.identity.clone(),
            sender: self.sender,
        }
    }
}

impl PartialEq for Credentials {
    fn eq(&self, other: &Credentials) -> bool {
        self.authorities == other.authorities
            && self.chain == other.chain
            && self.key.secret_der() == other.key.secret_der()
    }
}

impl core::fmt::Debug for Credentials {
    /// Omits the private key.
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.debug_struct("Credentials").field("identity", &self.identity).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    };

    use super::*;
    use crate::quic::Authority;

    const SERVER: ExtendedKeyUsagePurpose = ExtendedKeyUsagePurpose::ServerAuth;
    const CLIENT: ExtendedKeyUsagePurpose = ExtendedKeyUsagePurpose::ClientAuth;

    /// The certificates of an organisation: a root, and the authority below it that issues all others.
    struct Organisation {
        root: String,
        intermediate: String,
        issuer: Issuer<'static, KeyPair>,
    }

    fn authority(name: &str) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params
    }

    fn organisation() -> Organisation {
        let root_key = KeyPair::generate().unwrap();
        let key = KeyPair::generate().unwrap();
        let root = authority("root").self_signed(&root_key).unwrap().pem();
        let root_issuer = Issuer::new(authority("root"), root_key);
        let intermediate = authority("intermediate").signed_by(&key, &root_issuer).unwrap().pem();
        Organisation { root, intermediate, issuer: Issuer::new(authority("intermediate"), key) }
    }

    impl Organisation {
        /// Issues a certificate for node 1, and reads it from files in which `order` puts it and the intermediate one.
        fn issue(
            &self,
            names: &[&str],
            usages: &[ExtendedKeyUsagePurpose],
            order: fn(&str, &str) -> String,
        ) -> Credentials {
            let key = KeyPair::generate().unwrap();
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let mut params = CertificateParams::new(names).unwrap();
            params.extended_key_usages = usages.to_vec();
            let own = params.signed_by(&key, &self.issuer).unwrap().pem();
            let folder = tempfile::tempdir().unwrap();
            let [ca, cert, private] = ["ca.pem", "cert.pem", "key.pem"].map(|name| folder.path().join(name));
            fs::write(&ca, format!("\u{feff}{}", self.root.replace('\n', "\r\n"))).unwrap();
            fs::write(&cert, order(&own, &self.intermediate)).unwrap();
            fs::write(&private, key.serialize_pem()).unwrap();
            Credentials::read(&ca, &cert, &private).unwrap()
        }
    }

    const NAMES: [&str; 2] = ["node-1.demo.rivven", "demo.rivven"];

    #[test]
    fn a_certificate_of_an_intermediate_authority_is_accepted_in_any_order() {
        let organisation = organisation();
        for order in [
            |own: &str, other: &str| format!("{own}{other}"),
            |own: &str, other: &str| format!("{other}{own}"),
        ] {
            let credentials = organisation.issue(&NAMES, &[SERVER, CLIENT], order);
            assert_eq!(credentials.identity().to_string(), "node 1 of cluster \"demo\"");
            credentials.verify().unwrap();
        }
    }

    #[test]
    fn a_certificate_that_no_peer_would_accept_is_rejected() {
        let organisation = organisation();
        let all = |own: &str, other: &str| format!("{own}{other}");
        let verify = |names, usages, order| organisation.issue(names, usages, order).verify();
        for (credentials, reason) in [
            (verify(&NAMES, &[CLIENT], all), "server authentication"),
            (verify(&NAMES, &[SERVER], all), "client authentication"),
            (verify(&NAMES[..1], &[SERVER, CLIENT], all), "demo.rivven"),
            (verify(&NAMES, &[SERVER, CLIENT], |own, _| own.to_owned()), "UnknownIssuer"),
        ] {
            let error = credentials.unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn unusable_key_error_names_the_file_and_the_reason() {
        let folder = tempfile::tempdir().unwrap();
        let authority = Authority::generate("demo").unwrap();
        authority.write(folder.path()).unwrap();
        let key = folder.path().join("node.key");
        for (text, reason) in [
            (
                "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
                "encrypted",
            ),
            ("", "no private key"),
        ] {
            fs::write(&key, text).unwrap();
            let error = read_keys(&key).unwrap_err().to_string();
            assert!(error.contains(reason) && error.contains("node.key"), "{error}");
        }
    }

    #[test]
    fn credentials_expire_with_the_first_certificate_of_the_chain() {
        let organisation = organisation();
        let credentials = organisation.issue(&NAMES, &[SERVER, CLIENT], |own, other| format!("{own}{other}"));
        let year_4096 = 67_090_000_000..67_130_000_000;
        assert!(year_4096.contains(&credentials.expires().unwrap()), "as rcgen makes them by default");
    }

    /// OpenSSL before 3.5 reads no other version.
    #[test]
    fn keys_are_written_as_pkcs8_v1() {
        let folder = tempfile::tempdir().unwrap();
        Authority::generate("demo").unwrap().write(folder.path()).unwrap();
        let key = read_keys(&folder.path().join("ca.key")).unwrap().remove(0);
        assert_eq!((key.secret_der().len(), key.secret_der()[4]), (48, 0));
    }

    fn client(authority: &Authority, name: &str, expires: u64) -> Credentials {
        let expires = std::time::UNIX_EPOCH + core::time::Duration::from_secs(expires);
        authority.issue_named(name.parse().unwrap(), "demo".parse().unwrap(), expires).unwrap()
    }

    #[test]
    fn appended_file_yields_the_latest_certificate_of_its_holder_that_has_a_key() {
        let authority = Authority::generate("demo").unwrap();
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("client.pem");
        let [old, new] = [1 << 33, 1 << 34].map(|expires| client(&authority, "shop.client", expires));
        let stranger = client(&authority, "other.client", 1 << 35);
        let invalid_key = encode_pem("PRIVATE KEY", b"invalid");
        for (parts, expected) in [
            ([old.to_pem(), new.to_pem()], &new),
            ([new.to_pem(), old.to_pem()], &new),
            ([certificates_to_pem(&new.chain) + &invalid_key, old.to_pem()], &old),
            ([old.to_pem(), stranger.to_pem()], &old),
        ] {
            fs::write(&path, parts.concat()).unwrap();
            let read = Credentials::read(&path, &path, &path).unwrap();
            assert_eq!((read.sender, &read.key), (expected.sender, &expected.key));
            assert!(CertificateId::read(&path).unwrap_err().to_string().contains("several certificates"));
        }
    }

    #[test]
    fn single_file_has_each_certificate_once_and_its_public_copy_has_no_key() {
        let authority = Authority::generate("demo").unwrap();
        let folder = tempfile::tempdir().unwrap();
        let own = client(&authority, "shop.client", 1 << 33);
        let path = folder.path().join("client.pem");
        own.clone().trusting(&own).write(&path, &path).unwrap();
        assert_eq!(Credentials::read(&path, &path, &path).unwrap(), own);
        assert_eq!(Some(CertificateId::read(&path).unwrap().0), own.sender.certificate);
        let public = certificates_to_pem(own.chain.iter().chain(&own.authorities));
        assert_eq!(read_without_private_keys(&path).unwrap(), public.as_bytes());
    }

    #[test]
    fn error_of_an_incomplete_file_names_the_missing_part() {
        let authority = Authority::generate("demo").unwrap();
        let folder = tempfile::tempdir().unwrap();
        let own = client(&authority, "shop.client", 1 << 33);
        let path = folder.path().join("client.pem");
        let website = rcgen::generate_simple_self_signed(["example.com".to_owned()]).unwrap();
        for (text, reason) in [
            (key_to_pem(&own.key), "no certificate"),
            (certificates_to_pem(&own.chain), "append ca.pem"),
            (certificates_to_pem(&own.authorities).repeat(2), "DNS names: none"),
            (website.cert.pem(), "DNS names: example.com"),
        ] {
            fs::write(&path, text).unwrap();
            let error = Credentials::read(&path, &path, &path).unwrap_err().to_string();
            assert!(error.contains(reason), "{error}");
        }
        assert!(!read_pem(folder.path()).unwrap_err().to_string().contains("creates the certificates"));
    }

    #[test]
    fn key_identifier_distinguishes_cas_with_the_same_name() {
        let old = rcgen::CertifiedIssuer::self_signed(authority("ca"), KeyPair::generate().unwrap()).unwrap();
        let mut params = authority("ca");
        params.use_authority_key_identifier_extension = true;
        let new = params.signed_by(&KeyPair::generate().unwrap(), &old).unwrap();
        assert!(is_nominally_issued_by(new.der(), old.der()));
        assert!(!is_self_signed(new.der()));
        assert!(is_authority(new.der()));
        assert!(!is_self_signed(&vec![0].into()));
    }

    #[test]
    fn intermediate_ca_joins_the_chain_once() {
        let whole = organisation().issue(&NAMES, &[SERVER, CLIENT], |own, other| format!("{own}{other}"));
        for length in [1, 2] {
            let mut issued = whole.clone();
            issued.authorities.push(whole.chain[1].clone());
            issued.chain.truncate(length);
            assert_ne!(issued, whole);
            assert_eq!(issued.trusted_by(&whole).unwrap(), whole);
        }
    }

    #[test]
    fn single_file_trusts_no_ca_above_those_of_the_cluster() {
        let key = || KeyPair::generate().unwrap();
        let root = rcgen::CertifiedIssuer::self_signed(authority("root"), key()).unwrap();
        let middle = rcgen::CertifiedIssuer::signed_by(authority("middle"), key(), &root).unwrap();
        let own_key = key();
        let folder = tempfile::tempdir().unwrap();
        let own = authority("issuing").signed_by(&own_key, &middle).unwrap();
        let all = [own.der().clone(), middle.der().clone(), root.der().clone()];
        fs::write(folder.path().join("ca.pem"), certificates_to_pem(&all)).unwrap();
        fs::write(folder.path().join("ca.key"), own_key.serialize_pem()).unwrap();
        let issued = client(&Authority::read(folder.path()).unwrap(), "shop.client", 1 << 33);
        let path = folder.path().join("client.pem");
        for (level, trusted) in all.iter().enumerate() {
            let cluster = Credentials { authorities: vec![trusted.clone()], ..issued.clone() };
            issued.clone().trusted_by(&cluster).unwrap().write(&path, &path).unwrap();
            let found = Credentials::read(&path, &path, &path).unwrap();
            found.verify().unwrap();
            assert_eq!(all.iter().rposition(|ca| found.authorities.contains(ca)), Some(level));
        }
    }
}
