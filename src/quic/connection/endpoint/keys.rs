//! The keys of an endpoint's stateless resets and address validation tokens.
//!
//! If any crate of the application enables quinn's `ring` feature, quinn implements its key traits for `ring` and not for
//! `aws-lc-rs`. The types here implement those traits for `crypto`, which is this crate's alias for either library.

use core::time::Duration;
use std::sync::Arc;

use crypto::{aead, hkdf, hmac};
use quinn::crypto::rustls::QuicServerConfig;
use quinn::crypto::{AeadKey, CryptoError, HandshakeTokenKey, HmacKey};
use rustls::time_provider::TimeProvider;

use crate::base::rng::Seed;

/// The secrets of an endpoint that are derived from its entropy.
pub(super) struct Secrets {
    /// Seed of quinn's random values.
    pub(super) rng_seed: [u8; 32],
    /// Key of address validation tokens.
    token_key: TokenKey,
}

pub(super) fn derive_secrets(entropy: Seed) -> Secrets {
    let mut rng = entropy.stream("quic endpoint", 0);
    let mut draw_secret = || {
        let mut bytes = [0; 32];
        rng.fill(&mut bytes);
        bytes
    };
    let rng_seed = draw_secret();
    let empty_salt = hkdf::Salt::new(hkdf::HKDF_SHA256, &[]);
    let token_key = TokenKey(empty_salt.extract(&draw_secret()));
    Secrets { rng_seed, token_key }
}

/// Returns a server configuration whose address validation tokens take their key from `entropy`, and their time from `wall_clock`.
pub(super) fn server_config_with_address_tokens(
    quic_tls: QuicServerConfig,
    entropy: Seed,
    wall_clock: Arc<dyn TimeProvider>,
) -> quinn::ServerConfig {
    let token_key = derive_secrets(entropy).token_key;
    let mut config = quinn::ServerConfig::new(Arc::new(quic_tls), Arc::new(token_key));
    let mut token_config = quinn::ValidationTokenConfig::default();
    // Send no NEW_TOKEN frames.
    token_config.sent(0);
    config.validation_token_config(token_config).time_source(Arc::new(TokenClock(wall_clock)));
    config
}

/// The clock by which retry tokens expire. By default, quinn reads the system clock, even in a simulation.
struct TokenClock(Arc<dyn TimeProvider>);

impl quinn::TimeSource for TokenClock {
    #[expect(clippy::disallowed_types, reason = "quinn requires this type")]
    fn now(&self) -> std::time::SystemTime {
        let TokenClock(wall_clock) = self;
        let Some(now) = wall_clock.current_time() else { return std::time::UNIX_EPOCH };
        std::time::UNIX_EPOCH + Duration::from_secs(now.as_secs())
    }
}

/// The key for stateless resets.
pub(super) struct ResetKey(hmac::Key);

impl ResetKey {
    /// Derives the key from `secret`, which is normally the endpoint's private key.
    ///
    /// A node that restarts with the same private key can thus tell its peers at once that their connections are lost.
    pub(super) fn derive(secret: &[u8]) -> ResetKey {
        let salt = hmac::Key::new(hmac::HMAC_SHA256, b"rivven-cluster stateless reset");
        let key_material = hmac::sign(&salt, secret);
        ResetKey(hmac::Key::new(hmac::HMAC_SHA256, key_material.as_ref()))
    }
}

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature: &mut [u8]) {
        signature.copy_from_slice(hmac::sign(&self.0, data).as_ref());
    }

    fn signature_len(&self) -> usize {
        crypto::digest::SHA256_OUTPUT_LEN
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        hmac::verify(&self.0, data, signature).map_err(|_| CryptoError)
    }
}

/// The master key, from which the key of each token is derived.
pub(super) struct TokenKey(hkdf::Prk);

impl HandshakeTokenKey for TokenKey {
    fn aead_from_hkdf(&self, random_bytes: &[u8]) -> Box<dyn AeadKey> {
        let info = [random_bytes];
        let key_material = self.0.expand(&info, &aead::AES_256_GCM).expect("HKDF can produce one key");
        Box::new(OneTimeKey(aead::LessSafeKey::new(key_material.into())))
    }
}

/// A key that seals one token, so its nonce is constant.
struct OneTimeKey(aead::LessSafeKey);

fn constant_nonce() -> aead::Nonce {
    aead::Nonce::assume_unique_for_key([0; aead::NONCE_LEN])
}

impl AeadKey for OneTimeKey {
    fn seal(&self, token: &mut Vec<u8>, additional_data: &[u8]) -> Result<(), CryptoError> {
        self.0
            .seal_in_place_append_tag(constant_nonce(), aead::Aad::from(additional_data), token)
            .map_err(|_| CryptoError)
    }

    fn open<'a>(&self, token: &'a mut [u8], additional_data: &[u8]) -> Result<&'a mut [u8], CryptoError> {
        self.0
            .open_in_place(constant_nonce(), aead::Aad::from(additional_data), token)
            .map_err(|_| CryptoError)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_opens_only_with_its_own_key_and_context() {
        let key = |seed, random: &[u8]| derive_secrets(Seed::new(seed)).token_key.aead_from_hkdf(random);
        let mut sealed = b"token".to_vec();
        key(1, b"a").seal(&mut sealed, b"address").unwrap();
        assert_eq!(key(1, b"a").open(&mut sealed.clone(), b"address").unwrap(), b"token");
        assert!(key(2, b"a").open(&mut sealed.clone(), b"address").is_err());
        assert!(key(1, b"b").open(&mut sealed.clone(), b"address").is_err());
        assert!(key(1, b"a").open(&mut sealed, b"elsewhere").is_err());
    }
}
