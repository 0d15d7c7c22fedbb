//! The text format of a join token, and the key pair that is derived from its secret.
//!
//! ```text
//!   rivven1-<cluster>-<hash of the authority's public key, 160 bits>-<secret, 160 bits><checksum, 16 bits>
//! ```

use core::fmt;
use core::str::FromStr;

use crypto::digest::{SHA256, digest};
use crypto::signature::{Ed25519KeyPair, KeyPair as _};
use rustls::pki_types::CertificateDer;

use crate::base::id::ClusterName;
use crate::cluster_state::enrollment::{AuthorityHash, PublicKey, token_id};

const PREFIX: &str = "rivven1-";
const CHECKSUM_BYTES: usize = 2;

/// The random part of a token. Its SHA-256 hash is the seed of the token's Ed25519 key pair.
pub(in crate::quic) type Secret = [u8; 20];

/// A secret that lets a new node join a cluster and get a certificate.
///
/// Create one with [`Client::create_token`](crate::Client::create_token), and parse its text with [`str::parse`]. Treat
/// it like a password: its holder can add a voter. `Display` prints the secret, and `Debug` does not.
#[derive(Clone, Eq, PartialEq)]
pub struct JoinToken {
    pub(crate) cluster: ClusterName,
    /// Pins the cluster's certificate authority (CA), so that the joining node can authenticate the cluster.
    pub(crate) authority_hash: AuthorityHash,
    secret: Secret,
}

/// The error for a string that is not a valid [`JoinToken`].
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("the token is incomplete, corrupted, or from a newer release: copy it again")]
pub struct MalformedToken;

impl JoinToken {
    pub(in crate::quic) fn new(
        cluster: ClusterName,
        authority_hash: AuthorityHash,
        secret: Secret,
    ) -> JoinToken {
        JoinToken { cluster, authority_hash, secret }
    }

    #[cfg(any(test, feature = "config-base"))]
    pub(crate) fn generate(cluster: ClusterName, authority: AuthorityHash) -> std::io::Result<JoinToken> {
        let mut secret = Secret::default();
        getrandom::fill(&mut secret)?;
        Ok(JoinToken { cluster, authority_hash: authority, secret })
    }

    /// Returns the ID under which the cluster lists the token. The ID is not secret.
    #[must_use]
    pub fn id(&self) -> String {
        token_id(&self.public_key())
    }

    /// Returns whether `credentials` trust the CA that this token pins.
    #[cfg(feature = "config-base")]
    pub(crate) fn pins_authority_of(&self, credentials: &super::credentials::Credentials) -> bool {
        credentials.authorities.iter().any(|authority| authority_hash(authority) == Some(self.authority_hash))
    }

    pub(crate) fn public_key(&self) -> PublicKey {
        self.key_pair().public_key().as_ref().try_into().expect("a key of Ed25519 has 32 bytes")
    }

    pub(in crate::quic) fn key_pair(&self) -> Ed25519KeyPair {
        let seed = digest(&SHA256, &self.secret);
        // "Unchecked" means that there is no separate public key to compare with.
        Ed25519KeyPair::from_seed_unchecked(seed.as_ref()).expect("a seed of 32 bytes")
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = format!(
            "{PREFIX}{}-{}-{}",
            self.cluster,
            hex::encode(self.authority_hash),
            hex::encode(self.secret)
        );
        let text_hash = digest(&SHA256, text.as_bytes());
        let checksum = hex::encode(&text_hash.as_ref()[..CHECKSUM_BYTES]);
        write!(f, "{text}{checksum}")
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").field("id", &self.id()).finish_non_exhaustive()
    }
}

impl FromStr for JoinToken {
    type Err = MalformedToken;

    /// Parses a token, ignoring any whitespace that a terminal or an editor has added, and any text around it, such as
    /// quotes or the other output of `rivven-cluster init`.
    fn from_str(text: &str) -> Result<JoinToken, MalformedToken> {
        let without_whitespace: String = text.split_whitespace().collect();
        if let Some(token) = find_token(&without_whitespace) {
            return Ok(token);
        }
        // Removing the whitespace also joins a following word to the token, so try each word by itself.
        text.split_whitespace().find_map(find_token).ok_or(MalformedToken)
    }
}

/// Parses the token that begins at the first prefix in `text`.
fn find_token(text: &str) -> Option<JoinToken> {
    let start = text.find(PREFIX)?;
    let is_delimiter = |character: char| !character.is_ascii_alphanumeric() && character != '-';
    let rest = &text[start..];
    let token_length = rest.find(is_delimiter).unwrap_or(rest.len());
    let token_text = &rest[..token_length];
    // The name of the cluster may contain hyphens, so the parts are read from the end.
    let (cluster_and_authority, secret_and_checksum) = token_text.strip_prefix(PREFIX)?.rsplit_once('-')?;
    let (cluster_text, authority_hex) = cluster_and_authority.rsplit_once('-')?;
    let token = JoinToken {
        cluster: cluster_text.parse().ok()?,
        authority_hash: decode_leading_bytes(authority_hex)?,
        secret: decode_leading_bytes(secret_and_checksum)?,
    };
    // Formatting recomputes the checksum, which the decoding of the secret has ignored.
    let has_valid_checksum = token.to_string() == token_text;
    has_valid_checksum.then_some(token)
}

/// Decodes hexadecimal text, and returns its first `N` bytes.
fn decode_leading_bytes<const N: usize>(text: &str) -> Option<[u8; N]> {
    hex::decode(text).ok()?.first_chunk().copied()
}

/// Returns the hash with which tokens pin a CA: the first 160 bits of the SHA-256 hash of its public key.
///
/// It stays the same if the certificate is renewed with the same key.
pub(in crate::quic) fn authority_hash(certificate: &CertificateDer<'_>) -> Option<AuthorityHash> {
    let anchor = webpki::anchor_from_trusted_cert(certificate).ok()?;
    digest(&SHA256, &anchor.subject_public_key_info).as_ref().first_chunk().copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_parser_ignores_whitespace_and_rejects_corruption() {
        let token =
            JoinToken { cluster: "eu-prod".parse().unwrap(), authority_hash: [1; 20], secret: [0xab; 20] };
        let text = token.to_string();
        assert_eq!(format!(" {}\r\n{}\n", &text[..50], &text[50..]).parse(), Ok(token.clone()));
        for saved in [format!("TOKEN='{text}'"), format!("  join a:1 --token {text}\n  run\n")] {
            assert_eq!(saved.parse(), Ok(token.clone()));
        }
        for place in 0..text.len() {
            let other = if &text[place..=place] == "2" { "3" } else { "2" };
            assert!(format!("{}{other}{}", &text[..place], &text[place + 1..]).parse::<JoinToken>().is_err());
            assert!(text[..place].parse::<JoinToken>().is_err());
        }
        assert!(!format!("{token:?}").contains("abab"));
    }
}
