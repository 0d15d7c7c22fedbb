//! Removes private keys and join tokens from text that an error quotes.
//!
//! An error quotes the value that is wrong, and that value can be a secret: a user passes the content of a file instead
//! of its path, or a client's file instead of a node's. The key may have lost its line breaks or its `BEGIN` line, or
//! have been encoded again, so it is recognized by its shape and not parsed.
//!
//! An error is redacted when it is created, so that its fields, `Display` and `Debug` are equally safe.

use core::ops::Range;
#[cfg(feature = "storage")]
use std::path::{Path, PathBuf};

/// Text that stands for a key, or for a PEM section that may be one.
pub(crate) const PRIVATE_KEY_PLACEHOLDER: &str = "<key material>";

/// Returns `text` with placeholders instead of private keys and join tokens.
///
/// It drops everything from the first to the last sign of a key, whatever separates the lines of that key.
#[must_use]
pub fn redact(text: &str) -> String {
    match find_private_key(text) {
        Some(key_range) => redact_tokens(&format!(
            "{}{PRIVATE_KEY_PLACEHOLDER}{}",
            &text[..key_range.start],
            &text[key_range.end..]
        )),
        None => redact_tokens(text),
    }
}

/// Like [`redact`], for a path. A path without a secret is returned unchanged, even if it is not UTF-8.
#[cfg(feature = "storage")]
pub(crate) fn redact_path(path: &Path) -> PathBuf {
    let text = path.to_string_lossy();
    let redacted = redact(&text);
    if redacted == text { path.to_owned() } else { redacted.into() }
}

/// Returns the part of `text` that looks like a key in PEM, base64, hexadecimal or DER.
pub(crate) fn find_private_key(text: &str) -> Option<Range<usize>> {
    let mut suspicious_ranges = Vec::new();
    for marker in PEM_MARKERS {
        suspicious_ranges.extend(text.match_indices(marker).map(|(start, _)| start..start + marker.len()));
    }
    // End of the last word that looked like a line of a key.
    let mut key_line_end = None;
    for word_range in base64_words(text) {
        let word_text = &text[word_range.clone()];
        let follows_key_line = key_line_end.is_some_and(|end| is_line_break(&text[end..word_range.start]));
        if looks_like_key(word_text) {
            key_line_end = Some(word_range.end);
            suspicious_ranges.push(word_range);
        } else if follows_key_line && !word_text.bytes().all(|byte| byte.is_ascii_lowercase()) {
            // The last line of a key can be too short to be recognized by itself. A lowercase word is more likely prose.
            suspicious_ranges.push(word_range);
        }
    }
    let binary_characters = text.match_indices(is_binary);
    if binary_characters.clone().count() >= BINARY_CHARACTERS_MIN {
        suspicious_ranges.extend(binary_characters.map(|(start, character)| start..start + character.len()));
    }
    // Without a suspicious range, there is no key. Otherwise one range covers them all.
    let start = suspicious_ranges.iter().map(|range| range.start).min()?;
    let end = suspicious_ranges.iter().map(|range| range.end).max()?;
    Some(start..end)
}

/// Returns whether a character occurs in base64, base64url, or the percent-encoding of either.
pub(crate) fn is_base64(character: char) -> bool {
    character.is_ascii_alphanumeric() || "+/=-_%".contains(character)
}

/// Returns whether a character indicates binary data: it is a control character, or has replaced invalid UTF-8.
pub(crate) fn is_binary(character: char) -> bool {
    character == char::REPLACEMENT_CHARACTER
        || (character.is_ascii_control() && !character.is_ascii_whitespace())
}

/// Returns the byte ranges of the *words* in `text`, which are its runs of base64 characters.
fn base64_words(text: &str) -> Vec<Range<usize>> {
    let mut words: Vec<Range<usize>> = Vec::new();
    for (position, _) in text.match_indices(is_base64) {
        match words.last_mut() {
            Some(word) if word.end == position => word.end += 1,
            Some(_) | None => words.push(position..position + 1),
        }
    }
    words
}

/// Returns whether `gap` can be what is left of a line break after it was escaped, quoted or indented.
fn is_line_break(gap: &str) -> bool {
    // The characters of the escapes `\r` and `\n`, and the quotes and commas of a list of lines.
    let separators = "\\rn\"',";
    gap.chars().all(|character| character.is_whitespace() || separators.contains(character))
}

fn looks_like_key(word: &str) -> bool {
    let is_hexadecimal = |part: &[u8]| part.iter().all(u8::is_ascii_hexdigit);
    let is_path = word.matches('/').count() >= PATH_SLASHES_MIN
        && word.split('/').all(|name| name.len() <= PATH_COMPONENT_LENGTH_MAX);
    word.contains(ED25519_PREFIX)
        || (!is_path && word.as_bytes().windows(BASE64_WINDOW_LENGTH).any(looks_random))
        || word.as_bytes().windows(HEXADECIMAL_KEY_LENGTH_MIN).any(is_hexadecimal)
}

/// Returns whether upper case, lower case and digits alternate as in base64, which is far more often than in a path or a name.
fn looks_random(window: &[u8]) -> bool {
    let class_change_count = window.windows(2).filter(|pair| is_class_change(pair[0], pair[1])).count();
    let uppercase_count = window.iter().filter(|byte| byte.is_ascii_uppercase()).count();
    let lowercase_count = window.iter().filter(|byte| byte.is_ascii_lowercase()).count();
    class_change_count >= CLASS_CHANGES_MIN
        && uppercase_count >= LETTERS_PER_CASE_MIN
        && lowercase_count >= LETTERS_PER_CASE_MIN
}

/// Returns whether two alphanumeric characters differ in their class: upper case, lower case or digit.
fn is_class_change(left: u8, right: u8) -> bool {
    let has_same_class = (left.is_ascii_uppercase() && right.is_ascii_uppercase())
        || (left.is_ascii_lowercase() && right.is_ascii_lowercase())
        || (left.is_ascii_digit() && right.is_ascii_digit());
    left.is_ascii_alphanumeric() && right.is_ascii_alphanumeric() && !has_same_class
}

/// Returns `text` with a placeholder instead of each join token.
fn redact_tokens(text: &str) -> String {
    let mut parts = text.split(TOKEN_PREFIX);
    // Each part but the first follows a prefix, and so may begin with the body of a token.
    let mut redacted = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let rest =
            part.trim_start_matches(|character: char| character.is_ascii_alphanumeric() || character == '-');
        let body_length = part.len() - rest.len();
        if body_length > NON_TOKEN_LENGTH_MAX {
            redacted.extend(["<token>", rest]);
        } else {
            redacted.extend([TOKEN_PREFIX, part]);
        }
    }
    redacted
}

const PEM_MARKERS: [&str; 2] = ["-----BEGIN", "KEY-----"];
/// Beginning of every key that this library generates, in base64.
const ED25519_PREFIX: &str = "MC4CAQAw";
/// Number of characters that are checked together. The shortest key has 43 in base64.
const BASE64_WINDOW_LENGTH: usize = 32;
/// Number of slashes from which a word may be a path. A line of base64 has one on average.
const PATH_SLASHES_MIN: usize = 3;
/// Length up to which the names in a path may look random. Every key in DER begins with a longer run without a slash.
const PATH_COMPONENT_LENGTH_MAX: usize = 20;
/// Changes between upper case, lower case and digits in a window. Base64 has 19 on average, and camel case about 9.
const CLASS_CHANGES_MIN: usize = 12;
/// Letters of each case in a window. Base64 has 13 on average, and a hash or a UUID has only one case.
const LETTERS_PER_CASE_MIN: usize = 6;
/// Length of the shortest key in hexadecimal DER. A SHA-256 hash, as in the path of a container's volume, is shorter.
const HEXADECIMAL_KEY_LENGTH_MIN: usize = 96;
/// Number of binary characters from which a text counts as DER. The header of a key alone has more.
const BINARY_CHARACTERS_MIN: usize = 5;
const TOKEN_PREFIX: &str = "rivven1-";
/// Length after the prefix up to which a word counts as a name, such as `rivven1-a`. A token is longer.
const NON_TOKEN_LENGTH_MAX: usize = 40;

#[cfg(test)]
mod tests {
    use super::*;

    /// Random lines in the layout of a PEM body.
    const BODY: [&str; 3] = [
        "q3Zr8LwK1vTn0YbHc5XeJ7uPa2MdG9sFo4RiW6tBy+NkD1hVx/CmE8jQz0UlS3gA",
        "7pOfI2nYb5KcT9wLr4HdZ1xMe6VaJ0uGs8QiB3tNy/WkF7hDo+XmC2jRv5ElP9zS",
        "Tq4w9A==",
    ];

    #[test]
    fn key_is_redacted_whatever_separates_its_lines() {
        for separator in ["\n", "\r\n", " ", "", "\\n", "\\r\\n", "\n    ", "\", \"", "%0A"] {
            let body = BODY.join(separator);
            let pem = ["-----BEGIN PRIVATE KEY-----", &body, "-----END PRIVATE KEY-----"].join(separator);
            for key in [&body, &pem] {
                let redacted = redact(&format!("cannot read {key}: no such file"));
                assert_eq!(redacted, "cannot read <key material>: no such file", "{separator:?}");
            }
        }
    }

    #[test]
    fn reason_after_a_key_is_kept() {
        let redacted = redact(&format!("{}: No such file", BODY[0]));
        assert_eq!(redacted, "<key material>: No such file");
    }

    #[test]
    fn hexadecimal_and_binary_keys_are_redacted() {
        assert_eq!(redact(&"302e0201".repeat(12)), PRIVATE_KEY_PLACEHOLDER);
        assert_eq!(redact(&String::from_utf8_lossy(b"\xffa\xfeb\xfdc\xfcd\xfb")), PRIVATE_KEY_PLACEHOLDER);
    }

    #[test]
    fn token_is_redacted() {
        let token = format!("rivven1-prod-{}-{}", "0a".repeat(20), "1b".repeat(22));
        assert_eq!(redact(&format!("unexpected '{token}' found")), "unexpected '<token>' found");
    }

    #[test]
    fn paths_and_names_are_kept() {
        for text in [
            "rivven1-a:9093",
            "/Users/JohnSmith/MyProjects/RivvenCluster/NodeOne/node.yaml",
            "/mnt/DATA/RIVVEN/prod-cluster/node1/data/log-0000000000000001",
            "/srv/K8sProdEuWest1/RivvenV2/AppNode01/Cfg/node.yaml",
            "/srv/v1.2/K8sProdEuWest1/RivvenV2/AppNode01/Cfg/node.yaml",
            "home/ci/_work/MyApp/MyApp/e2eTests/Run42/Node1/node.yaml",
            "/tmp/.tmpA1bC2d/first/authority/ca.pem",
            "/var/lib/kubelet/pods/3f2b8c1e-9d4a-4e6f-b7a1-0c5d2e8f9a3b/volumes",
            &format!("/var/lib/docker/volumes/{}/_data", "3f2b8c1e".repeat(8)),
        ] {
            assert_eq!(redact(text), text);
        }
    }
}
