//! The configuration with which a node accepts one connection.
//!
//! rustls does not report whose certificate it has rejected. So each handshake gets a verifier of its own, which records the
//! holder of an expired certificate for the audit log.

use core::time::Duration;
use std::sync::{Arc, OnceLock};

use quinn::crypto::rustls::QuicServerConfig;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};

use crate::application::access::Sender;
use crate::quic::tls::credentials::expiry_unix_secs;
use crate::quic::tls::identity::parse_holder;

/// Receives the holder (the principal and the certificate ID) of a certificate whose only fault is that it has expired.
///
/// The peer has not proved that it has the private key.
pub(in crate::quic) type ExpiredHolderSlot = Arc<OnceLock<Sender>>;

/// The configuration of incoming connections, and the TLS configuration and verifier inside it, which quinn does not expose.
#[derive(Clone)]
pub(in crate::quic) struct Acceptor {
    pub(super) quic_config: quinn::ServerConfig,
    pub(super) tls_config: Arc<rustls::ServerConfig>,
    pub(super) verifier: Arc<dyn ClientCertVerifier>,
}

impl Acceptor {
    pub(super) fn config(&self) -> quinn::ServerConfig {
        self.quic_config.clone()
    }

    /// Returns the configuration for one handshake, whose verifier fills `expired_holder`. It issues no session tickets.
    ///
    /// Returns `None` if the crypto provider does not support TLS 1.3 with QUIC.
    pub(in crate::quic) fn for_handshake(
        mut self,
        expired_holder: ExpiredHolderSlot,
    ) -> Option<Arc<quinn::ServerConfig>> {
        let crypto = Arc::clone(self.tls_config.crypto_provider());
        let wall_clock = Arc::clone(&self.tls_config.time_provider);
        let mut tls = rustls::ServerConfig::builder_with_details(crypto, wall_clock)
            .with_protocol_versions(&[&rustls::version::TLS13])
            .ok()?
            .with_client_cert_verifier(Arc::new(ExpiryRecorder { verifier: self.verifier, expired_holder }))
            .with_cert_resolver(Arc::clone(&self.tls_config.cert_resolver));
        tls.alpn_protocols.clone_from(&self.tls_config.alpn_protocols);
        tls.session_storage = Arc::clone(&self.tls_config.session_storage);
        tls.send_tls13_tickets = 0;
        self.quic_config.crypto = Arc::new(QuicServerConfig::try_from(tls).ok()?);
        Some(Arc::new(self.quic_config))
    }
}

/// Wraps a verifier without changing its verdicts, and records the holder of an expired certificate.
#[derive(Debug)]
struct ExpiryRecorder {
    verifier: Arc<dyn ClientCertVerifier>,
    expired_holder: ExpiredHolderSlot,
}

impl ClientCertVerifier for ExpiryRecorder {
    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verify_at = |time| self.verifier.verify_client_cert(end_entity, intermediates, time);
        let verdict = verify_at(now);
        // A certificate that passes as of its last valid second was rejected only for its expiry.
        if verdict.is_err()
            && let Some(not_after_secs) = expiry_unix_secs(end_entity)
            && not_after_secs < now.as_secs()
            && verify_at(UnixTime::since_unix_epoch(Duration::from_secs(not_after_secs))).is_ok()
            && let Ok(holder) = parse_holder(end_entity)
        {
            self.expired_holder.get_or_init(|| holder.sender);
        }
        verdict
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rustls::server::WebPkiClientVerifier;

    use super::*;
    use crate::quic::Authority;
    use crate::quic::tls::provider::crypto_provider;

    #[test]
    fn holder_of_an_expired_certificate_is_noted_only_if_a_trusted_ca_issued_it() {
        let expires = Duration::from_secs(1 << 33);
        let [trusted, foreign] = ["demo"; 2].map(|name| {
            let authority = Authority::generate(name).unwrap();
            let holder = "shop.client".parse().unwrap();
            authority.issue_named(holder, name.parse().unwrap(), std::time::UNIX_EPOCH + expires).unwrap()
        });
        for (peer, noted) in [(&trusted, Some(trusted.sender())), (&foreign, None)] {
            let root_store = super::super::root_store(&trusted).unwrap();
            let verifier =
                WebPkiClientVerifier::builder_with_provider(root_store, crypto_provider()).build().unwrap();
            let witness = ExpiryRecorder { verifier, expired_holder: Arc::default() };
            witness
                .verify_client_cert(&peer.chain[0], &[], UnixTime::since_unix_epoch(2 * expires))
                .unwrap_err();
            assert_eq!(witness.expired_holder.get().copied(), noted);
        }
    }
}
