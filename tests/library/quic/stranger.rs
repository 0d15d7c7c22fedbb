//! A client that connects with quinn alone, and can break the rules of the protocol.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rivven_cluster::node::Caller;
use rivven_cluster::quic::{Authority, Identity};
use rustls::client::WantsClientCert;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, ConfigBuilder, RootCertStore};

/// A client: its certificate and its protocol.
pub struct Stranger {
    tls: ClientConfig,
}

impl Stranger {
    /// Returns a client with a certificate of this authority.
    pub fn of(authority: &Authority, cluster: &str, caller: Caller) -> Stranger {
        let folder = tempfile::tempdir().expect("a folder");
        let identity = Identity { caller, cluster: cluster.parse().expect("a sound name") };
        let (certificate, key) = authority.issue_files(&identity, folder.path(), "stranger").expect("issued");
        Stranger::with(authority, &certificate, &key)
    }

    /// Returns a client that presents this certificate, and trusts this authority.
    pub fn with(authority: &Authority, certificate: &Path, key: &Path) -> Stranger {
        let certificate = CertificateDer::from_pem_file(certificate).expect("a certificate");
        let key = PrivateKeyDer::from_pem_file(key).expect("a key");
        let tls = tls(authority).with_client_auth_cert(vec![certificate], key).expect("sound credentials");
        Stranger { tls }.speaking(b"rivven-cluster/1")
    }

    /// Returns a client without a certificate.
    pub fn without_certificate(authority: &Authority) -> Stranger {
        Stranger { tls: tls(authority).with_no_client_auth() }.speaking(b"rivven-cluster/1")
    }

    /// Replaces the client's protocol (ALPN).
    pub fn speaking(mut self, protocol: &[u8]) -> Stranger {
        self.tls.alpn_protocols = vec![protocol.to_vec()];
        self
    }

    /// Connects to a node. With TLS 1.3, the client completes the handshake before the node has checked its
    /// certificate.
    pub async fn connect(&self, address: SocketAddr) -> Result<quinn::Connection, quinn::ConnectionError> {
        self.connect_from(Ipv4Addr::LOCALHOST, address).await
    }

    /// Connects to a node from the local address `own`.
    pub async fn connect_from(
        &self,
        own: Ipv4Addr,
        address: SocketAddr,
    ) -> Result<quinn::Connection, quinn::ConnectionError> {
        let crypto = quinn::crypto::rustls::QuicClientConfig::try_from(self.tls.clone()).expect("TLS 1.3");
        let mut endpoint = quinn::Endpoint::client(SocketAddr::from((own, 0))).expect("a socket");
        endpoint.set_default_client_config(quinn::ClientConfig::new(Arc::new(crypto)));
        endpoint.connect(address, "test.rivven").expect("sound").await
    }

    /// Connects to a node, and returns the reason with which it closes the connection.
    pub async fn knock(&self, address: SocketAddr) -> quinn::ConnectionError {
        match self.connect(address).await {
            Ok(connection) => connection.closed().await,
            Err(error) => error,
        }
    }
}

fn tls(authority: &Authority) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let folder = tempfile::tempdir().expect("a folder");
    authority.write(folder.path()).expect("written");
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(folder.path().join("ca.pem")).expect("a root")).expect("sound");
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3")
        .with_root_certificates(roots)
}

/// Writes the authority and an expired certificate of a client into a folder. Returns the paths of the certificate
/// and of its key.
pub fn issue_expired(authority: &Authority, folder: &Path) -> (PathBuf, PathBuf) {
    authority.write(folder).expect("written");
    let read = |name: &str| std::fs::read_to_string(folder.join(name)).expect("it was written");
    let authority_key = rcgen::KeyPair::from_pem(&read("ca.key")).expect("a key");
    let issuer = rcgen::Issuer::from_ca_cert_pem(&read("ca.pem"), authority_key).expect("an authority");
    let mut params = rcgen::CertificateParams::new(vec!["client.test.rivven".to_owned()]).expect("sound");
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = rcgen::date_time_ymd(2020, 1, 1);
    params.not_after = rcgen::date_time_ymd(2020, 1, 2);
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key");
    let certificate = folder.join("old.pem");
    let key_file = folder.join("old.key");
    std::fs::write(&certificate, params.signed_by(&key, &issuer).expect("signed").pem()).expect("written");
    std::fs::write(&key_file, key.serialize_pem()).expect("written");
    (certificate, key_file)
}
