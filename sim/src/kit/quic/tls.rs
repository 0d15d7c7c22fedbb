//! Keys, certificates, tokens and connection IDs that follow from a seed.

use core::time::Duration;
use std::io;
use std::sync::{Arc, Mutex};

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ConnectionId, ConnectionIdGenerator, EndpointConfig};
use rcgen::{CertificateParams, KeyPair, PKCS_ED25519};
use ring::{hkdf, hmac};
use rivven_cluster::primitives::lock;
use rivven_cluster::rng::{Seed, Stream};
use rustls::RootCertStore;
use rustls::pki_types::PrivatePkcs8KeyDer;

use super::clock::SimWall;
use super::entropy::provider;

/// PKCS #8 header before the 32 bytes of an Ed25519 private key (RFC 8410 §7).
const ED25519_KEY_DER_PREFIX: [u8; 16] =
    [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// Length of a connection ID in bytes.
const CONNECTION_ID_BYTES: usize = 8;

/// Creates an Ed25519 key pair, and returns it with its private key.
pub(crate) fn key_pair(seed: Seed) -> io::Result<(KeyPair, PrivatePkcs8KeyDer<'static>)> {
    let private_key = PrivatePkcs8KeyDer::from(
        [&ED25519_KEY_DER_PREFIX[..], &derive_secret(seed, "certificate", 0)].concat(),
    );
    Ok((
        KeyPair::from_pkcs8_der_and_sign_algo(&private_key, &PKCS_ED25519).map_err(io::Error::other)?,
        private_key,
    ))
}

/// Creates one certificate for all hosts, a server configuration with it, and a client configuration that trusts it.
pub(super) fn self_signed_configs(
    seed: Seed,
    hosts: &[String],
) -> io::Result<(rustls::ServerConfig, rustls::ClientConfig)> {
    let (signing_key, private_key) = key_pair(seed)?;
    let certificate = CertificateParams::new(hosts).and_then(|params| params.self_signed(&signing_key));
    let certificate = certificate.map_err(io::Error::other)?.der().clone();
    let mut roots = RootCertStore::empty();
    roots.add(certificate.clone()).map_err(io::Error::other)?;
    let server = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .with_no_client_auth()
        .with_single_cert(vec![certificate], private_key.into())
        .map_err(io::Error::other)?;
    let client = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .with_root_certificates(roots)
        .with_no_client_auth();
    Ok((server, client))
}

/// Configures an endpoint.
///
/// All processes of `host_number` have the same key for stateless resets. So a restarted process can reset the connections
/// between its peers and the previous process.
pub(super) fn endpoint_config(seed: Seed, host_number: u64, endpoint_number: u64) -> EndpointConfig {
    let reset_key = hmac::Key::new(hmac::HMAC_SHA256, &derive_secret(seed, "quic resets", host_number));
    let mut config = EndpointConfig::new(Arc::new(reset_key));
    config.rng_seed(Some(derive_secret(seed, "quic endpoint", endpoint_number)));
    let id_rng = seed.stream("quic connection ids", endpoint_number);
    config.cid_generator(move || Box::new(SeededConnectionIds(id_rng.clone())));
    config
}

pub(super) fn server_config(
    seed: Seed,
    mut tls_config: rustls::ServerConfig,
) -> io::Result<quinn::ServerConfig> {
    tls_config.time_provider = Arc::new(SimWall);
    let crypto = QuicServerConfig::try_from(tls_config).map_err(io::Error::other)?;
    let token_key = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]).extract(&derive_secret(seed, "quic tokens", 0));
    let mut config = quinn::ServerConfig::new(Arc::new(crypto), Arc::new(token_key));
    config.time_source(Arc::new(SimWall));
    Ok(config)
}

pub(super) fn client_config(
    seed: Seed,
    config_number: u64,
    mut tls_config: rustls::ClientConfig,
) -> io::Result<quinn::ClientConfig> {
    tls_config.time_provider = Arc::new(SimWall);
    let crypto = QuicClientConfig::try_from(tls_config).map_err(io::Error::other)?;
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    let id_generator = Mutex::new(SeededConnectionIds(seed.stream("quic initial ids", config_number)));
    config.initial_dst_cid_provider(Arc::new(move || lock(&id_generator).generate_cid()));
    Ok(config)
}

fn derive_secret(seed: Seed, name: &str, index: u64) -> [u8; 32] {
    let mut bytes = [0; 32];
    seed.stream(name, index).fill(&mut bytes);
    bytes
}

struct SeededConnectionIds(Stream);

impl ConnectionIdGenerator for SeededConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&self.0.draw().to_le_bytes())
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}
