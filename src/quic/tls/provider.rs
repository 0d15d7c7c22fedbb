//! Chooses the crypto provider of TLS. This crate never installs a process-wide default.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, SignatureScheme};

/// Returns the provider that the application has installed, or else the one that the Cargo features select.
pub(in crate::quic) fn crypto_provider() -> Arc<CryptoProvider> {
    let Some(installed) = CryptoProvider::get_default() else { return Arc::new(built_in_provider()) };
    // An application that builds this crate with ring may have installed an unsuitable provider for its other connections.
    // With aws-lc-rs, the installed provider is always used.
    let is_built_with_ring = cfg!(not(feature = "quic-aws-lc-rs"));
    if is_built_with_ring && !supports_quic_and_ed25519(installed) {
        tracing::warn!("the installed crypto provider lacks QUIC or Ed25519, so this endpoint uses ring");
        return Arc::new(built_in_provider());
    }
    Arc::clone(installed)
}

/// Checks for the cipher suite of QUIC's Initial packets (RFC 9001 §5), and for Ed25519, with which this crate's CA signs.
fn supports_quic_and_ed25519(provider: &CryptoProvider) -> bool {
    let mut suites = provider.cipher_suites.iter().filter_map(|suite| suite.tls13());
    let has_initial_cipher = suites
        .any(|suite| suite.common.suite == CipherSuite::TLS13_AES_128_GCM_SHA256 && suite.quic.is_some());
    let has_ed25519 =
        provider.signature_verification_algorithms.supported_schemes().contains(&SignatureScheme::ED25519);
    has_initial_cipher && has_ed25519
}

/// Returns the provider that the Cargo features select.
#[cfg_attr(
    not(feature = "quic-aws-lc-rs"),
    expect(deprecated, reason = "ring has no post-quantum key exchange")
)]
fn built_in_provider() -> CryptoProvider {
    cfg_select! {
        feature = "quic-aws-lc-rs" => { rustls::crypto::aws_lc_rs::default_provider() }
        _ => { rustls::crypto::ring::default_provider() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn provider_without_the_initial_cipher_is_insufficient() {
        let mut provider = built_in_provider();
        assert!(supports_quic_and_ed25519(&provider));
        provider.cipher_suites.retain(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
        assert!(!supports_quic_and_ed25519(&provider));
    }

    #[test]
    fn provider_without_ed25519_is_insufficient() {
        let mut provider = built_in_provider();
        provider.signature_verification_algorithms.mapping = &[];
        assert!(!supports_quic_and_ed25519(&provider));
    }
}
