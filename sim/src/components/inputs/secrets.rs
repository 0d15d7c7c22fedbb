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
const LINE_BREAKS: [&str; 8] = ["\n", "\r\n", " ", "", "\\n", "\n    ", "\", \"", "%0A"];

pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    let prefix = random_harmless_text(rng);
    let suffix = random_harmless_text(rng);
    let error_quoting = |value: &str| format!("{prefix}: {value} is wrong: {suffix}");
    assert_eq!(redact(&error_quoting("it")), error_quoting("it"), "harmless text was redacted");
    let (secret, placeholder) = if rng.chance(1, 6) {
        (
            format!(
                "rivven1-prod-{}-{}",
                random_string(rng, &[HEXADECIMAL], 40),
                random_string(rng, &[HEXADECIMAL], 44)
            ),
            "<token>",
        )
    } else {
        (random_key_material(rng), "<key material>")
    };
    assert_eq!(redact(&error_quoting(&secret)), error_quoting(placeholder), "wrong redaction of {secret:?}");
    let error = secret.parse::<ClusterName>().expect_err("a secret is no name").to_string();
    assert!(error.starts_with(&format!("{placeholder:?}")), "an error shows a secret: {error}");
    marks.add(Mark::Redacted, 1);
}

fn random_harmless_text(rng: &mut Stream) -> String {
    // Each text resembles a secret: a path with a hash, a hash, a path in mixed case, a host name and a long word.
    match rng.below(5) {
        0 => format!("/var/lib/volumes/{}/_data", random_string(rng, &[HEXADECIMAL], 64)),
        1 => random_string(rng, &[HEXADECIMAL], 64).to_uppercase(),
        2 => random_string(rng, &["/", UPPERCASE, LOWERCASE, DIGITS, UPPERCASE, LOWERCASE], 48),
        3 => format!("rivven1-{}:9093", random_string(rng, &[LOWERCASE], 8)),
        _ => random_string(
            rng,
            &[UPPERCASE, LOWERCASE, LOWERCASE, LOWERCASE, LOWERCASE, LOWERCASE, LOWERCASE],
            40,
        ),
    }
}

fn random_key_material(rng: &mut Stream) -> String {
    let line_break = *pick(rng, &LINE_BREAKS);
    match rng.below(5) {
        // An Ed25519 key in PKCS #8: in Base64, in hexadecimal, as lossy text and in PEM.
        0 => format!("MC4CAQAwBQYDK2VwBCIEI{}", random_string(rng, &[BASE64], 43)),
        1 => random_string(rng, &[HEXADECIMAL], 96),
        2 => {
            format!("\x02\x01\x000\x05\x06\x03+ep{}\u{fffd}", random_string(rng, &[BASE64, "\x01\x7f\n"], 30))
        }
        3 => {
            let body = [64, 64, 20].map(|length| random_string(rng, &[BASE64], length)).join(line_break);
            ["-----BEGIN PRIVATE KEY-----", &body, "-----END PRIVATE KEY-----"].join(line_break)
        }
        // Without markers, a key is recognized by its statistics. These lines are certain to look random.
        _ => {
            let lengths = [64, 64, 4 + 4 * below(rng, 16)];
            lengths.map(|length| random_string(rng, &[UPPERCASE, LOWERCASE, DIGITS], length)).join(line_break)
        }
    }
}

/// Draws a word whose letters come from the alphabets in turn.
fn random_string(rng: &mut Stream, alphabets: &[&str], length: usize) -> String {
    alphabets
        .iter()
        .cycle()
        .take(length)
        .map(|alphabet| char::from(*pick(rng, alphabet.as_bytes())))
        .collect()
}
