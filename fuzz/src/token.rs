//! Fuzz target for the text of join tokens.

use ring::digest::{SHA256, digest};
use rivven_cluster::quic::JoinToken;

/// Parses arbitrary text as a token, as it is and with a correct checksum. A token that is accepted must print as it was
/// written, and its debug output must not show the secret. Returns the number of tokens that were accepted.
pub fn token(bytes: &[u8]) -> usize {
    let text = String::from_utf8_lossy(bytes);
    let bare: String = text.split_whitespace().collect();
    let checksum = digest(&SHA256, bare.as_bytes());
    let completed = format!("{bare}{:02x}{:02x}", checksum.as_ref()[0], checksum.as_ref()[1]);
    let accepted = [(&*text, &bare), (&completed, &completed)].into_iter().filter(|(text, bare)| {
        let Ok(token) = text.parse::<JoinToken>() else { return false };
        assert_eq!(token.to_string(), **bare);
        let (_, secret) = bare.rsplit_once('-').expect("a token has several parts");
        assert!(!format!("{token:?}").contains(&secret[..40]), "the secret is shown");
        true
    });
    accepted.count()
}
