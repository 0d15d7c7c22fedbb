//! TLS with seeded random numbers, so that every run of a seed sends the same bytes.
//!
//! It is not enough that packets have the same times and sizes. If a late packet belongs to a connection that the
//! receiver has forgotten, quinn removes its header protection with the wrong keys. The resulting bits decide whether
//! quinn drops the packet at once or first passes it to the application. The second case polls a task once more, which
//! changes the order in which other tasks run.
//!
//! A simulation runs on one thread, so the random stream is a thread-local. All other primitives come from ring.

use std::cell::RefCell;
use std::sync::Arc;

use rivven_cluster::rng::{Seed, Stream};
use rustls::crypto::{
    ActiveKeyExchange, CryptoProvider, GetRandomFailed, SecureRandom, SharedSecret, SupportedKxGroup, ring,
};
use rustls::ffdhe_groups::FfdheGroup;
use rustls::{Error, NamedGroup, PeerMisbehaved};
use x25519_dalek::{X25519_BASEPOINT_BYTES, x25519};

thread_local! {
    /// `None` until a run seeds it.
    static RNG: RefCell<Option<Stream>> = const { RefCell::new(None) };
}

/// Seeds the random stream of a run. It determines all random numbers of TLS on this thread.
pub(crate) fn seed_rng(seed: Seed) {
    RNG.set(Some(seed.stream("tls", 0)));
}

/// Returns a rustls crypto provider that takes its random numbers from the seed of the run.
///
/// Build your own TLS configurations with it to keep them deterministic. Use Ed25519 keys, because RSA and ECDSA
/// signatures take random numbers from the operating system.
pub fn provider() -> Arc<CryptoProvider> {
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let crypto = CryptoProvider {
        secure_random: &SeededRandom,
        kx_groups: vec![&SeededX25519],
        ..ring::default_provider()
    };
    Arc::new(crypto)
}

#[derive(Debug)]
struct SeededRandom;

impl SecureRandom for SeededRandom {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        RNG.with_borrow_mut(|rng| {
            let Some(rng) = rng else { return Err(GetRandomFailed) };
            rng.fill(bytes);
            Ok(())
        })
    }
}

/// X25519 key exchange (RFC 7748) with a private key from the seeded random stream.
#[derive(Debug)]
struct SeededX25519;

impl SupportedKxGroup for SeededX25519 {
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let mut private_key = [0; 32];
        SeededRandom.fill(&mut private_key)?;
        let public_key = x25519(private_key, X25519_BASEPOINT_BYTES);
        Ok(Box::new(KeyExchange { private_key, public_key }))
    }

    /// X25519 is an elliptic curve, not a finite-field Diffie-Hellman (FFDHE) group.
    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn name(&self) -> NamedGroup {
        NamedGroup::X25519
    }
}

struct KeyExchange {
    private_key: [u8; 32],
    public_key: [u8; 32],
}

impl ActiveKeyExchange for KeyExchange {
    fn complete(self: Box<Self>, peer_public_key: &[u8]) -> Result<SharedSecret, Error> {
        let peer_public_key = <[u8; 32]>::try_from(peer_public_key)
            .map_err(|_| Error::from(PeerMisbehaved::InvalidKeyShare))?;
        let shared_secret = x25519(self.private_key, peer_public_key);
        Ok(SharedSecret::from(shared_secret.as_slice()))
    }

    fn ffdhe_group(&self) -> Option<FfdheGroup<'static>> {
        None
    }

    fn group(&self) -> NamedGroup {
        NamedGroup::X25519
    }

    fn pub_key(&self) -> &[u8] {
        &self.public_key
    }
}
