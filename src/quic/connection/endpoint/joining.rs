//! The connection of a joining node, which has no certificate yet and knows the CA (*authority*) only by its hash.
//!
//! The node connects to a member's regular port. Its first connection ID starts with a fixed prefix, by which the member
//! selects the join configuration of TLS before the handshake. The regular configuration therefore still requires a
//! certificate, and the join configuration permits only the join request.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use quinn::{ConnectionId, Incoming, VarInt};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::{
    Endpoint, EndpointRole, EndpointSettings, Environment, TlsInputs, derive_secrets, endpoint_config,
    server_config_with_address_tokens, tls_error, transport_config, verify_credentials,
};
use crate::base::primitives::lock;
use crate::cluster_state::enrollment::AuthorityHash;
use crate::quic::connection::timeouts::Timeouts;
use crate::quic::tls::credentials::{Credentials, CredentialsError, is_self_signed};
use crate::quic::tls::identity::server_name;
use crate::quic::tls::token::{JoinToken, authority_hash};

/// ALPN name of the protocol in which the node sends only the join request.
const JOIN_PROTOCOL: &[u8] = b"rivven-join/1";
/// ALPN name of the protocol in which a proof follows the join request: the token's signature, which the leader verifies.
const JOIN_PROTOCOL_WITH_PROOF: &[u8] = b"rivven-join/2";
/// ALPN name of an inspection, which is a dry run of a join. Members of earlier releases select a join protocol instead.
const INSPECTION_PROTOCOL: &[u8] = b"rivven-inspection/1";
/// Prefix of the first connection ID of a joining node.
const JOIN_CID_PREFIX: &[u8; 8] = b"newcomer";
/// Maximum length of a request to join, in bytes.
pub(in crate::quic) const JOIN_REQUEST_BYTES_MAX: u16 = 2048;

pub(in crate::quic) fn is_from_joining_node(incoming: &Incoming) -> bool {
    incoming.orig_dst_cid().starts_with(JOIN_CID_PREFIX)
}

/// Checks whether the handshake has selected [`INSPECTION_PROTOCOL`].
pub(in crate::quic) fn has_negotiated_inspection(connection: &quinn::Connection) -> bool {
    has_negotiated(connection, INSPECTION_PROTOCOL)
}

/// Checks whether the handshake has selected [`JOIN_PROTOCOL_WITH_PROOF`].
pub(in crate::quic) fn expects_join_proof(connection: &quinn::Connection) -> bool {
    has_negotiated(connection, JOIN_PROTOCOL_WITH_PROOF)
}

fn has_negotiated(connection: &quinn::Connection, protocol: &[u8]) -> bool {
    let Some(untyped_data) = connection.handshake_data() else { return false };
    let Ok(handshake_data) = untyped_data.downcast::<HandshakeData>() else { return false };
    handshake_data.protocol.as_deref() == Some(protocol)
}

impl Endpoint {
    fn tls_inputs(&self) -> TlsInputs {
        lock(&self.tls_inputs).clone()
    }

    pub(in crate::quic) fn credentials(&self) -> Credentials {
        self.tls_inputs().credentials
    }

    /// Fills `bytes` from the random source of TLS.
    pub(in crate::quic) fn fill_random(
        &self,
        bytes: &mut [u8],
    ) -> Result<(), rustls::crypto::GetRandomFailed> {
        self.tls_inputs().settings.crypto.secure_random.fill(bytes)
    }

    /// Returns the hash of a trusted CA to which this endpoint's certificate chains.
    ///
    /// A root CA is preferred, so that a join token that pins this hash outlives an intermediate CA.
    pub(in crate::quic) fn own_authority_hash(&self) -> Option<AuthorityHash> {
        let TlsInputs { settings, mut credentials } = self.tls_inputs();
        let mut candidates = core::mem::take(&mut credentials.authorities);
        let is_intermediate = |authority: &CertificateDer<'_>| !is_self_signed(authority);
        // Root CAs come first, since `false` sorts before `true`.
        candidates.sort_by_key(is_intermediate);
        for authority in candidates {
            // Verify the chain with this candidate as the only trusted CA.
            credentials.authorities = vec![authority.clone()];
            if verify_credentials(&settings.crypto, &*settings.wall_clock, &credentials).is_ok() {
                return authority_hash(&authority);
            }
        }
        None
    }

    /// Returns the configuration with which this member accepts a joining node, or `None` if TLS rejects the credentials.
    ///
    /// The member appends its CA certificates to its chain, because the joining node does not have them.
    pub(in crate::quic) fn config_for_joiner(&self) -> Option<Arc<quinn::ServerConfig>> {
        let TlsInputs { settings, credentials } = self.tls_inputs();
        let EndpointSettings { crypto, wall_clock, entropy, .. } = settings;
        let Credentials { chain, authorities, key, .. } = credentials;
        let mut tls = rustls::ServerConfig::builder_with_details(crypto, Arc::clone(&wall_clock))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .ok()?
            .with_no_client_auth()
            .with_single_cert([chain, authorities].concat(), key)
            .ok()?;
        tls.alpn_protocols =
            vec![INSPECTION_PROTOCOL.to_vec(), JOIN_PROTOCOL_WITH_PROOF.to_vec(), JOIN_PROTOCOL.to_vec()];
        tls.send_tls13_tickets = 0;
        let mut config =
            server_config_with_address_tokens(QuicServerConfig::try_from(tls).ok()?, entropy, wall_clock);
        let mut transport = transport_config(&EndpointRole::Node, Timeouts::DEFAULT);
        transport.receive_window(VarInt::from(JOIN_REQUEST_BYTES_MAX));
        config.transport_config(Arc::new(transport)).migration(false);
        Some(Arc::new(config))
    }
}

/// The endpoint of a joining node.
#[derive(Clone)]
pub(in crate::quic) struct JoinEndpoint {
    pub(in crate::quic) quinn: quinn::Endpoint,
    environment: Environment,
    token: JoinToken,
    /// Whether the handshake offers [`INSPECTION_PROTOCOL`].
    pub(in crate::quic) offers_inspection: bool,
}

/// Reason why a joining node could not connect.
pub(in crate::quic) enum ConnectError {
    /// The peer has no node certificate from the CA that the token pins.
    Untrusted(rustls::Error),
    /// Any other failure. Contains its description.
    Failed(String),
}

impl ConnectError {
    fn failed(error: impl core::fmt::Display) -> ConnectError {
        ConnectError::Failed(error.to_string())
    }
}

impl JoinEndpoint {
    pub(in crate::quic) fn open(environment: Environment, token: JoinToken) -> std::io::Result<JoinEndpoint> {
        // The key of stateless resets is normally derived from the private key. A joining node has no credentials, so any
        // other random secret has to do.
        let reset_secret = derive_secrets(environment.entropy).rng_seed;
        let config = endpoint_config(&reset_secret, environment.entropy);
        let socket = Arc::clone(&environment.socket);
        let runtime = Arc::clone(&environment.runtime);
        let server_config = None;
        Ok(JoinEndpoint {
            quinn: quinn::Endpoint::new_with_abstract_socket(config, server_config, socket, runtime)?,
            environment,
            token,
            offers_inspection: false,
        })
    }

    /// Connects to a member. `dial_number` seeds the connection ID, so it must differ between calls.
    pub(in crate::quic) async fn connect(
        &self,
        address: SocketAddr,
        dial_number: u64,
    ) -> Result<quinn::Connection, ConnectError> {
        let algorithms = self.environment.crypto.signature_verification_algorithms;
        let verifier = Arc::new(PinnedCaVerifier {
            pinned_hash: self.token.authority_hash,
            algorithms,
            rejection: OnceLock::new(),
        });
        let config = self.client_config(Arc::clone(&verifier), dial_number).map_err(ConnectError::failed)?;
        let connecting = self
            .quinn
            .connect_with(config, address, &server_name(&self.token.cluster))
            .map_err(ConnectError::failed)?;
        connecting.await.map_err(|error| match verifier.rejection.get() {
            Some(rejection) => ConnectError::Untrusted(rejection.clone()),
            None => ConnectError::failed(error),
        })
    }

    fn client_config(
        &self,
        verifier: Arc<PinnedCaVerifier>,
        dial_number: u64,
    ) -> Result<quinn::ClientConfig, CredentialsError> {
        let Environment { crypto, wall: wall_clock, entropy, .. } = self.environment.clone();
        let mut tls = rustls::ClientConfig::builder_with_details(crypto, wall_clock)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(tls_error)?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth();
        tls.alpn_protocols = vec![JOIN_PROTOCOL_WITH_PROOF.to_vec(), JOIN_PROTOCOL.to_vec()];
        if self.offers_inspection {
            tls.alpn_protocols.insert(0, INSPECTION_PROTOCOL.to_vec());
        }
        let quic_tls =
            QuicClientConfig::try_from(tls).map_err(|error| CredentialsError::Tls(error.to_string()))?;
        let random_suffix = entropy.stream("newcomer", dial_number).draw().to_le_bytes();
        let connection_id = ConnectionId::new([*JOIN_CID_PREFIX, random_suffix].as_flattened());
        let mut config = quinn::ClientConfig::new(Arc::new(quic_tls));
        config
            .transport_config(Arc::new(transport_config(&EndpointRole::Client, Timeouts::DEFAULT)))
            .initial_dst_cid_provider(Arc::new(move || connection_id));
        Ok(config)
    }
}

/// Verifies a member's certificate against the CA that the token pins. The member sends that CA in its chain.
#[derive(Debug)]
struct PinnedCaVerifier {
    pinned_hash: AuthorityHash,
    algorithms: WebPkiSupportedAlgorithms,
    /// Receives the reason if the member's certificate is rejected.
    rejection: OnceLock<rustls::Error>,
}

impl ServerCertVerifier for PinnedCaVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verify = || {
            let pinned_ca = intermediates
                .iter()
                .find(|certificate| authority_hash(certificate) == Some(self.pinned_hash));
            let mut roots = RootCertStore::empty();
            let end_entity = ParsedCertificate::try_from(end_entity)?;
            roots.add(pinned_ca.ok_or(CertificateError::UnknownIssuer)?.clone())?;
            verify_server_cert_signed_by_trust_anchor(
                &end_entity,
                &roots,
                intermediates,
                now,
                self.algorithms.all,
            )?;
            verify_server_name(&end_entity, name)
        };
        match verify() {
            Ok(()) => Ok(ServerCertVerified::assertion()),
            Err(error) => {
                let first_rejection = self.rejection.get_or_init(|| error);
                Err(first_rejection.clone())
            }
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
