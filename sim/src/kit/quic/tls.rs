//! Keys, certificates, tokens and connection IDs that are derived from a seed.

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

use super::clock::SimWallClock;
use super::entropy::provider;

/// PKCS #8 header before the 32 bytes of an Ed25519 private key (RFC 8410 §7).
const ED25519_KEY_DER_PREFIX: [u8; 16] =
    [0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20];

/// A connection ID is one random `u64`.
const CONNECTION_ID_BYTES: usize = size_of::<u64>();

/// Index of a random stream that is the only one with its name.
const ONLY_STREAM: u64 = 0;

/// Derives an Ed25519 key. Returns it in two forms: for signing certificates with rcgen, and encoded for rustls.
pub(crate) fn key_pair(seed: Seed) -> io::Result<(KeyPair, PrivatePkcs8KeyDer<'static>)> {
    let secret = derive_secret(seed, "certificate", ONLY_STREAM);
    let private_key = PrivatePkcs8KeyDer::from([ED25519_KEY_DER_PREFIX.as_slice(), &secret].concat());
    let signing_key =
        KeyPair::from_pkcs8_der_and_sign_algo(&private_key, &PKCS_ED25519).map_err(io::Error::other)?;
    Ok((signing_key, private_key))
}

/// Creates one certificate for all hosts, a server configuration with it, and a client configuration that trusts it.
pub(super) fn self_signed_configs(
    seed: Seed,
    host_names: &[String],
) -> io::Result<(rustls::ServerConfig, rustls::ClientConfig)> {
    let (signing_key, private_key) = key_pair(seed)?;
    let params = CertificateParams::new(host_names).map_err(io::Error::other)?;
    let certificate = params.self_signed(&signing_key).map_err(io::Error::other)?.der().clone();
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

/// Creates the configuration of an endpoint. `endpoint_number` selects its random streams.
///
/// All processes on the host `host_number` have the same key for stateless resets. So a restarted process can reset the
/// connections between its peers and the previous process.
pub(super) fn endpoint_config(seed: Seed, host_number: u64, endpoint_number: u64) -> EndpointConfig {
    let reset_key = hmac::Key::new(hmac::HMAC_SHA256, &derive_secret(seed, "quic resets", host_number));
    let mut config = EndpointConfig::new(Arc::new(reset_key));
    config.rng_seed(Some(derive_secret(seed, "quic endpoint", endpoint_number)));
    let id_rng = seed.stream("quic connection ids", endpoint_number);
    config.cid_generator(move || Box::new(SeededConnectionIds { rng: id_rng.clone() }));
    config
}

/// Creates a server configuration with the simulated wall clock, and a seeded key for address validation tokens.
pub(super) fn server_config(
    seed: Seed,
    mut tls_config: rustls::ServerConfig,
) -> io::Result<quinn::ServerConfig> {
    tls_config.time_provider = Arc::new(SimWallClock);
    let crypto = QuicServerConfig::try_from(tls_config).map_err(io::Error::other)?;
    let empty_salt = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]);
    let token_key = empty_salt.extract(&derive_secret(seed, "quic tokens", ONLY_STREAM));
    let mut config = quinn::ServerConfig::new(Arc::new(crypto), Arc::new(token_key));
    config.time_source(Arc::new(SimWallClock));
    Ok(config)
}

/// Creates a client configuration with the simulated wall clock. `config_number` selects its initial connection IDs.
pub(super) fn client_config(
    seed: Seed,
    config_number: u64,
    mut tls_config: rustls::ClientConfig,
) -> io::Result<quinn::ClientConfig> {
    tls_config.time_provider = Arc::new(SimWallClock);
    let crypto = QuicClientConfig::try_from(tls_config).map_err(io::Error::other)?;
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    let rng = seed.stream("quic initial ids", config_number);
    let id_generator = Mutex::new(SeededConnectionIds { rng });
    config.initial_dst_cid_provider(Arc::new(move || lock(&id_generator).generate_cid()));
    Ok(config)
}

/// Returns the first bytes of a random stream. The index distinguishes streams of one name.
fn derive_secret(seed: Seed, stream_name: &str, stream_index: u64) -> [u8; 32] {
    let mut bytes = [0; 32];
    seed.stream(stream_name, stream_index).fill(&mut bytes);
    bytes
}

struct SeededConnectionIds {
    rng: Stream,
}

impl ConnectionIdGenerator for SeededConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&self.rng.draw().to_le_bytes())
    }

    fn cid_len(&self) -> usize {
        CONNECTION_ID_BYTES
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}
