//! Cluster names, addresses, principals and IDs of certificates.

use core::fmt::{Debug, Display};
use core::net::{IpAddr, Ipv6Addr};
use core::num::{NonZeroU16, NonZeroU64};
use core::str::FromStr;

use rivven_cluster::access::{CertificateId, Principal};
use rivven_cluster::id::{ClusterName, PeerName};
use rivven_cluster::rng::Stream;
use rivven_cluster::wire::codec;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::marks::Mark;
use crate::components::MarkCounts;
use crate::kit::runtime::choice::{below, pick};

const DNS_LABEL_BYTES_MAX: usize = 63;
const HOST_BYTES_MAX: usize = 255;
const CERTIFICATE_ID_DIGITS: usize = 32;
/// First octet of each IPv4 loopback address.
const LOOPBACK_OCTET: u8 = 127;
/// The characters that a mutation may insert.
const INSERTED_CHARACTERS: &str = "--.:[]+0aZ_ \né";

/// Parses a random text as each kind of name, and compares the results with the simple grammars in this file.
pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    let text = random_name(rng);
    let cluster_name = check_parse::<ClusterName>(&text, is_dns_label(&text));
    marks.add_if(Mark::NameAccepted, cluster_name.is_some());
    check_parse::<Principal>(&text, is_principal(&text));
    check_parse::<CertificateId>(&text, is_certificate_id(&text));
    if let Some(address) = check_parse::<PeerName>(&text, is_address(&text)) {
        let is_local = match address.host().parse() {
            Ok(IpAddr::V4(ip)) => ip.octets()[0] == LOOPBACK_OCTET,
            Ok(IpAddr::V6(ip)) => ip == Ipv6Addr::LOCALHOST,
            Err(_) => address.host() == "localhost",
        };
        assert_eq!(address.is_local(), is_local, "whether {text:?} is local");
    }
}

/// Draws a text that is, or nearly is, a valid name of some kind.
fn random_name(rng: &mut Stream) -> String {
    let boundary_lengths =
        [0, 1, DNS_LABEL_BYTES_MAX, DNS_LABEL_BYTES_MAX + 1, HOST_BYTES_MAX, HOST_BYTES_MAX + 1];
    let stem = match rng.below(4) {
        // A label or a host name with a length at a limit.
        0 => "a".repeat(*pick(rng, &boundary_lengths)),
        // The ID of a certificate, half in lowercase and half in uppercase.
        1 => format!("{:016x}{:016X}", rng.draw(), rng.draw()),
        // A typical principal or host.
        _ => (*pick(rng, &["node-1", "client", "localhost", "127.0.0.1", "10.0.0.1", "[::1]", "::1"]))
            .to_owned(),
    };
    let suffix = pick(rng, &["", "", ":0", ":1", ":65535", ":65536", ".client", ".operator", ".node-1"]);
    let mut characters: Vec<char> = stem.chars().chain(suffix.chars()).collect();
    for _ in 0..rng.below(3) {
        mutate(rng, &mut characters);
    }
    characters.into_iter().collect()
}

/// Removes at most one character, and inserts at most one in its place.
fn mutate(rng: &mut Stream, characters: &mut Vec<char>) {
    let position = below(rng, characters.len() + 1);
    let removed_count = below(rng, 2);
    let removed_end = (position + removed_count).min(characters.len());
    // There are 14 characters, so two of the 16 choices insert nothing.
    let inserted: Option<char> = INSERTED_CHARACTERS.chars().nth(below(rng, 16));
    characters.splice(position..removed_end, inserted);
}

/// Checks that parsing succeeds exactly if the text is valid, and that the value survives all round trips.
fn check_parse<T: Debug + DeserializeOwned + Display + FromStr + PartialEq + Serialize>(
    text: &str,
    is_valid: bool,
) -> Option<T> {
    let parsed = text.parse::<T>().ok();
    assert_eq!(parsed.is_some(), is_valid, "parsing {text:?} as {}", core::any::type_name::<T>());
    if let Some(value) = &parsed {
        assert_eq!(value.to_string().parse().ok(), parsed, "printing changed a value");
        check_round_trips(value);
    }
    parsed
}

/// Checks that a value survives the wire format and JSON.
pub(super) fn check_round_trips<T: Debug + DeserializeOwned + PartialEq + Serialize>(value: &T) {
    assert_eq!(codec::decode(&codec::encode(value)).as_ref(), Ok(value), "the wire format changed a value");
    let decoded = serde_json::to_string(value).and_then(|json| serde_json::from_str(&json));
    assert_eq!(decoded.ok().as_ref(), Some(value), "JSON changed a value");
}

fn is_dns_label(text: &str) -> bool {
    (1..=DNS_LABEL_BYTES_MAX).contains(&text.len())
        && !text.starts_with('-')
        && !text.ends_with('-')
        && consists_of(text, "abcdefghijklmnopqrstuvwxyz0123456789-")
}

fn is_certificate_id(text: &str) -> bool {
    text.len() == CERTIFICATE_ID_DIGITS && consists_of(text, "0123456789abcdefABCDEF")
}

fn is_principal(text: &str) -> bool {
    match text.split('.').collect::<Vec<_>>()[..] {
        ["client" | "operator"] => true,
        [name, "client" | "operator"] => is_dns_label(name),
        _ => text.strip_prefix("node-").is_some_and(|id| id.parse::<NonZeroU64>().is_ok()),
    }
}

fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    // A host with colons, such as an IPv6 address, needs brackets.
    let is_bracketed = host.starts_with('[') && host.ends_with(']');
    let is_unambiguous = is_bracketed || !host.contains(':');
    let is_one_word = !host.is_empty() && !host.contains(char::is_whitespace);
    let is_valid_host = is_unambiguous && is_one_word && host.len() <= HOST_BYTES_MAX;
    is_valid_host && port.parse::<NonZeroU16>().is_ok()
}

fn consists_of(text: &str, alphabet: &str) -> bool {
    text.chars().all(|character| alphabet.contains(character))
}
