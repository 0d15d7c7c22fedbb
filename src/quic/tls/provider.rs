//! Chooses the crypto provider of TLS. This crate never installs one for the process.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, SignatureScheme};

/// Returns the provider that the application has installed, or else the one that the Cargo features select.
pub(in crate::quic) fn crypto_provider() -> Arc<CryptoProvider> {
    match CryptoProvider::get_default() {
        // An application that was written for ring may have installed any provider for its other connections.
        Some(installed) if cfg!(not(feature = "quic-aws-lc-rs")) && !supports_quic_and_ed25519(installed) => {
            tracing::warn!("the installed crypto provider lacks QUIC or Ed25519, so this endpoint uses ring");
            Arc::new(built_in_provider())
        }
        Some(installed) => Arc::clone(installed),
        None => Arc::new(built_in_provider()),
    }
}

/// Returns whether a provider has the cipher of QUIC's first packets (RFC 9001 §5), and the keys of this crate's CA.
fn supports_quic_and_ed25519(provider: &CryptoProvider) -> bool {
    let mut suites = provider.cipher_suites.iter().filter_map(|suite| suite.tls13());
    let has_initial_cipher = suites
        .any(|suite| suite.common.suite == CipherSuite::TLS13_AES_128_GCM_SHA256 && suite.quic.is_some());
    let has_ed25519 =
        provider.signature_verification_algorithms.supported_schemes().contains(&SignatureScheme::ED25519);
    has_initial_cipher && has_ed25519
}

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
