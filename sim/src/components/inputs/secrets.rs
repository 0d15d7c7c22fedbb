//! Texts that an error quotes. No part of a key or a token may remain in them, and other text must not change.

use rivven_cluster::id::ClusterName;
use rivven_cluster::primitives::redact;
use rivven_cluster::rng::Stream;

use super::marks::Mark;
use crate::components::Counts;
use crate::kit::runtime::choice::{below, pick};

const UPPER: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZ";
const LOWER: &str = "abcdefghijklmnopqrstuvwxyz";
const DIGITS: &str = "0123456789";
const HEXADECIMAL: &str = "0123456789abcdef";
const BASE64: &str = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
const LINE_BREAKS: [&str; 8] = ["\n", "\r\n", " ", "", "\\n", "\n    ", "\", \"", "%0A"];

pub(super) fn check(draws: &mut Stream, marks: &mut Counts) {
    let before = draw_harmless(draws);
    let after = draw_harmless(draws);
    let quote = |value: &str| format!("{before}: {value} is wrong: {after}");
    assert_eq!(redact(&quote("it")), quote("it"), "harmless text was redacted");
    let (secret, placeholder) = if draws.chance(1, 6) {
        (
            format!("rivven1-prod-{}-{}", word(draws, &[HEXADECIMAL], 40), word(draws, &[HEXADECIMAL], 44)),
            "<token>",
        )
    } else {
        (draw_key(draws), "<key material>")
    };
    assert_eq!(redact(&quote(&secret)), quote(placeholder), "wrong redaction of {secret:?}");
    let error = secret.parse::<ClusterName>().expect_err("a secret is no name").to_string();
    assert!(error.starts_with(&format!("{placeholder:?}")), "an error shows a secret: {error}");
    marks.add(Mark::Redacted, 1);
}

fn draw_harmless(draws: &mut Stream) -> String {
    match draws.below(5) {
        0 => format!("/var/lib/volumes/{}/_data", word(draws, &[HEXADECIMAL], 64)),
        1 => word(draws, &[HEXADECIMAL], 64).to_uppercase(),
        2 => word(draws, &["/", UPPER, LOWER, DIGITS, UPPER, LOWER], 48),
        3 => format!("rivven1-{}:9093", word(draws, &[LOWER], 8)),
        _ => word(draws, &[UPPER, LOWER, LOWER, LOWER, LOWER, LOWER, LOWER], 40),
    }
}

fn draw_key(draws: &mut Stream) -> String {
    let line_break = *pick(draws, &LINE_BREAKS);
    match draws.below(5) {
        0 => format!("MC4CAQAwBQYDK2VwBCIEI{}", word(draws, &[BASE64], 43)),
        1 => word(draws, &[HEXADECIMAL], 96),
        2 => format!("\x02\x01\x000\x05\x06\x03+ep{}\u{fffd}", word(draws, &[BASE64, "\x01\x7f\n"], 30)),
        3 => {
            let body = [64, 64, 20].map(|length| word(draws, &[BASE64], length)).join(line_break);
            ["-----BEGIN PRIVATE KEY-----", &body, "-----END PRIVATE KEY-----"].join(line_break)
        }
        // Without markers, a key is recognized by its statistics. These lines are certain to look random.
        _ => {
            let lengths = [64, 64, 4 + 4 * below(draws, 16)];
            lengths.map(|length| word(draws, &[UPPER, LOWER, DIGITS], length)).join(line_break)
        }
    }
}

/// Draws each letter from the next of the alphabets.
fn word(draws: &mut Stream, alphabets: &[&str], length: usize) -> String {
    alphabets
        .iter()
        .cycle()
        .take(length)
        .map(|letters| char::from(*pick(draws, letters.as_bytes())))
        .collect()
}
