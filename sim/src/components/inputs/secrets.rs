//! Texts that an error quotes. No part of a key or a token may remain in them, and other text must not change.

use rivven_cluster::id::ClusterName;
use rivven_cluster::primitives::redact;
use rivven_cluster::rng::Stream;

use super::marks::Mark;
use crate::components::MarkCounts;
use crate::kit::runtime::choice::{below, pick};

const UPPERCASE: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZ";
const LOWERCASE: &str = "abcdefghijklmnopqrstuvwxyz";
const DIGITS: &str = "0123456789";
const HEXADECIMAL: &str = "0123456789abcdef";
const BASE64: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
/// What the line breaks of a key may have become in a file, a shell variable, JSON or a URL.
const LINE_BREAKS: [&str; 8] = ["\n", "\r\n", " ", "", "\\n", "\n    ", "\", \"", "%0A"];

pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    let prefix = random_harmless_text(rng);
    let suffix = random_harmless_text(rng);
    let error_quoting = |value: &str| format!("{prefix}: {value} is wrong: {suffix}");
    assert_eq!(redact(&error_quoting("it")), error_quoting("it"), "harmless text was redacted");
    let (secret, placeholder) = if rng.chance(1, 6) {
        (random_join_token(rng), "<token>")
    } else {
        (random_key_material(rng), "<key material>")
    };
    assert_eq!(redact(&error_quoting(&secret)), error_quoting(placeholder), "wrong redaction of {secret:?}");
    // The library's own errors redact, too. This one begins with the quoted input.
    let error = secret.parse::<ClusterName>().expect_err("a secret is no name").to_string();
    assert!(error.starts_with(&format!("{placeholder:?}")), "an error shows a secret: {error}");
    marks.add(Mark::Redacted, 1);
}

/// Draws a text that resembles a secret, but is none.
fn random_harmless_text(rng: &mut Stream) -> String {
    match rng.below(5) {
        // A path that contains a hash.
        0 => format!("/var/lib/volumes/{}/_data", random_string(rng, &[HEXADECIMAL], 64)),
        // A SHA-256 hash.
        1 => random_string(rng, &[HEXADECIMAL], 64).to_uppercase(),
        // A path in mixed case, which has only Base64 characters.
        2 => random_string(rng, &["/", UPPERCASE, LOWERCASE, DIGITS, UPPERCASE, LOWERCASE], 48),
        // An address that begins like a join token.
        3 => format!("rivven1-{}:9093", random_string(rng, &[LOWERCASE], 8)),
        // A long identifier in camel case.
        _ => {
            let word = [UPPERCASE, LOWERCASE, LOWERCASE, LOWERCASE, LOWERCASE, LOWERCASE, LOWERCASE];
            random_string(rng, &word, 40)
        }
    }
}

/// Draws a join token of the cluster `prod`.
fn random_join_token(rng: &mut Stream) -> String {
    format!(
        "rivven1-prod-{}-{}",
        random_string(rng, &[HEXADECIMAL], 40),
        random_string(rng, &[HEXADECIMAL], 44)
    )
}

fn random_key_material(rng: &mut Stream) -> String {
    let line_break = *pick(rng, &LINE_BREAKS);
    match rng.below(5) {
        // An Ed25519 key in Base64, which begins with its fixed PKCS #8 header.
        0 => format!("MC4CAQAwBQYDK2VwBCIEI{}", random_string(rng, &[BASE64], 43)),
        // The 48 bytes of such a key in hexadecimal.
        1 => random_string(rng, &[HEXADECIMAL], 96),
        // A binary (DER) key after a lossy conversion to UTF-8. It begins with a part of the same header.
        2 => {
            format!("\x02\x01\x000\x05\x06\x03+ep{}\u{fffd}", random_string(rng, &[BASE64, "\x01\x7f\n"], 30))
        }
        // A PEM file.
        3 => {
            let line_lengths = [64, 64, 20];
            let body = line_lengths.map(|length| random_string(rng, &[BASE64], length)).join(line_break);
            ["-----BEGIN PRIVATE KEY-----", &body, "-----END PRIVATE KEY-----"].join(line_break)
        }
        // The body of a PEM file alone, which is recognized by its statistics. Alternating alphabets always look random.
        _ => {
            // Base64 comes in groups of four characters.
            let last_line_length = 4 * (1 + below(rng, 16));
            let line_lengths = [64, 64, last_line_length];
            line_lengths
                .map(|length| random_string(rng, &[UPPERCASE, LOWERCASE, DIGITS], length))
                .join(line_break)
        }
    }
}

/// Draws a string whose characters come from the alphabets in turn.
fn random_string(rng: &mut Stream, alphabets: &[&str], length: usize) -> String {
    alphabets
        .iter()
        .cycle()
        .take(length)
        .map(|alphabet| char::from(*pick(rng, alphabet.as_bytes())))
        .collect()
}
