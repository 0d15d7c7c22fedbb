//! Replaces the payloads in a flight recording with hashes, without changing the behavior of the replayed node.
//!
//! A payload of `n` bytes is replaced by its SipHash-1-3 (Aumasson and Bernstein 2012), repeated up to `n` bytes.
//! Equal payloads remain equal in all places, and a guess cannot be tested without the key. The structure around
//! payloads remains:
//!
//! * an *entry* keeps the envelope of its session; a malformed one remains malformed;
//! * *records* keep the lengths of keys and values, and get a new checksum;
//! * a *snapshot* keeps the [`ClusterState`], in which the remembered answers of sessions are hashed;
//! * a *part* of a snapshot can begin anywhere, so it has no structure to keep. It becomes zeros, and the expected
//!   checksum of the whole becomes 0. The two are never compared, because a flight does not continue after the
//!   arrival of a whole snapshot (see `ring`);
//! * a *text* of the state machine, such as the reason why it rejects a snapshot, is omitted.

use core::hash::Hasher as _;

use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use crate::base::payload::{Cover, Disguise};
use crate::base::primitives::to_u64;
use crate::base::rng::Stream;
use crate::cluster_state::ledger::ClusterState;
use crate::cluster_state::session;
use crate::node::compat::redaction;
use crate::partition::records;

/// Maximum size in bytes of records whose content is part of a digest. Longer ones count only with their length.
/// Otherwise consumers that read everything would keep the node's task busy with hashing.
const HASHED_RECORDS_BYTES_MAX: usize = 4096;

/// Length of the checksum at the start of packed records.
const CHECKSUM_BYTES: usize = 8;

/// The key for hashing payloads.
///
/// A recording with hashed payloads contains neither the key nor anything from which it can be derived.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Key([u64; 2]);

impl Key {
    /// Generates a key from `stream`, whose seed must be unpredictable and must not be the recorded node's seed.
    pub fn draw(stream: &mut Stream) -> Key {
        Key([stream.draw(), stream.draw()])
    }

    fn hash(self, bytes: &[u8]) -> [u8; 8] {
        let Key([key0, key1]) = self;
        let mut hasher = SipHasher13::new_with_keys(key0, key1);
        hasher.write(bytes);
        hasher.finish().to_le_bytes()
    }
}

/// Replaces payloads with keyed hashes.
pub(super) struct HashRedactor {
    key: Key,
}

impl HashRedactor {
    pub(super) fn new(key: Key) -> HashRedactor {
        HashRedactor { key }
    }

    fn repeated_hash(&self, bytes: &[u8]) -> Bytes {
        let hash = self.key.hash(bytes);
        hash.iter().copied().cycle().take(bytes.len()).collect()
    }

    /// Replaces a malformed entry with another malformed one.
    fn redact_malformed_entry(&self, bytes: &[u8]) -> Bytes {
        let mut malformed = BytesMut::from(&self.repeated_hash(bytes)[..]);
        if let Some(first) = malformed.first_mut() {
            *first = session::NO_RECORD;
        }
        malformed.freeze()
    }

    /// Replaces invalid records with other invalid ones. If their checksum is correct and only a length is wrong, the
    /// replacement has a correct checksum and a wrong length, too.
    fn redact_invalid_records(&self, bytes: &[u8]) -> Bytes {
        if records::is_sound(bytes) {
            // A length that is read from these bytes exceeds the records.
            let content = vec![u8::MAX - 1; bytes.len() - CHECKSUM_BYTES];
            return [&records::checksum(&content).to_le_bytes()[..], &content].concat().into();
        }
        let content = self.repeated_hash(bytes.get(CHECKSUM_BYTES..).unwrap_or_default());
        let mut damaged = BytesMut::with_capacity(bytes.len());
        // The inverted checksum never matches.
        damaged.put_u64_le(!records::checksum(&content));
        damaged.put_slice(&content);
        damaged.truncate(bytes.len());
        damaged.freeze()
    }
}

impl Disguise for HashRedactor {
    fn plain(&self, bytes: &[u8]) -> Cover {
        Cover::Long(redaction::payload(bytes, |data| self.repeated_hash(data)))
    }

    fn entry(&self, bytes: &[u8]) -> Cover {
        let redacted =
            redaction::entry(bytes).or_else(|| session::reseal(bytes, |command| self.repeated_hash(command)));
        Cover::Long(redacted.unwrap_or_else(|| self.redact_malformed_entry(bytes)))
    }

    fn records(&self, bytes: &[u8]) -> Cover {
        let redacted = records::rewrite(bytes, |part| self.repeated_hash(part));
        Cover::Long(redacted.unwrap_or_else(|| self.redact_invalid_records(bytes)))
    }

    fn snapshot(&self, bytes: &[u8]) -> Cover {
        Cover::Long(match ClusterState::restore(bytes) {
            Ok((cluster_state, state)) => cluster_state.snapshot(&self.repeated_hash(state)),
            Err(_) => self.repeated_hash(bytes),
        })
    }

    fn part(&self, bytes: &[u8]) -> Cover {
        Cover::Long(BytesMut::zeroed(bytes.len()).freeze())
    }

    fn checksum(&self, _checksum: u64) -> u64 {
        0
    }
}

/// Replaces a payload in a digest with its length and, depending on the variant, its hash.
///
/// A payload that was replaced by [`HashRedactor`] begins with its hash, so it has the same digest as the original.
pub(super) enum DigestRedactor {
    /// Only the length.
    Lengths,
    /// The length and the hash, for original payloads.
    Hashed(Key),
    /// The length and the hash, for payloads that are hashed already.
    AlreadyHashed,
}

impl DigestRedactor {
    /// Returns the hash of a payload, and how many of its bytes count: no more than the payload has.
    fn hash(&self, bytes: &[u8]) -> ([u8; 8], usize) {
        let mut hash = [0; 8];
        let hash_length = bytes.len().min(8);
        match self {
            DigestRedactor::Lengths => return (hash, 0),
            DigestRedactor::Hashed(key) => hash = key.hash(bytes),
            DigestRedactor::AlreadyHashed => hash[..hash_length].copy_from_slice(&bytes[..hash_length]),
        }
        (hash, hash_length)
    }

    /// Returns the length of `payload`, without a hash.
    fn length_only(&self, payload: &[u8]) -> Cover {
        self.length_and_hash(payload, &[])
    }

    /// Returns the length of `payload` in 8 bytes, followed by up to 8 bytes of the hash of `hashed_part`.
    fn length_and_hash(&self, payload: &[u8], hashed_part: &[u8]) -> Cover {
        let (hash, hash_length) = self.hash(hashed_part);
        let mut digest = [0; 16];
        digest[..8].copy_from_slice(&encoded_length(payload));
        digest[8..8 + hash_length].copy_from_slice(&hash[..hash_length]);
        Cover::Short(digest, 8 + hash_length)
    }
}

fn encoded_length(bytes: &[u8]) -> [u8; 8] {
    to_u64(bytes.len()).to_le_bytes()
}

impl Disguise for DigestRedactor {
    fn plain(&self, bytes: &[u8]) -> Cover {
        // If redaction keeps the first bytes of a payload, a replay sees those instead of a hash. The digest must use them, too.
        let is_head_unredacted = matches!(self, DigestRedactor::Hashed(_)) && redaction::keeps_head(bytes);
        if is_head_unredacted {
            DigestRedactor::AlreadyHashed.length_and_hash(bytes, bytes)
        } else {
            self.length_and_hash(bytes, bytes)
        }
    }

    fn entry(&self, bytes: &[u8]) -> Cover {
        let command = match self {
            DigestRedactor::Lengths => None,
            DigestRedactor::Hashed(_) | DigestRedactor::AlreadyHashed => session::command_in(bytes),
        };
        self.length_and_hash(bytes, command.map_or(&[], |(_, command)| command))
    }

    fn records(&self, bytes: &[u8]) -> Cover {
        if matches!(self, DigestRedactor::Lengths) || bytes.len() > HASHED_RECORDS_BYTES_MAX {
            return self.length_only(bytes);
        }
        let mut digest = BytesMut::from(&encoded_length(bytes)[..]);
        for part in records::parts(bytes).unwrap_or_default() {
            let (hash, hash_length) = self.hash(part);
            digest.extend_from_slice(&hash[..hash_length]);
        }
        Cover::Long(digest.freeze())
    }

    fn snapshot(&self, bytes: &[u8]) -> Cover {
        self.length_only(bytes)
    }

    fn part(&self, bytes: &[u8]) -> Cover {
        self.length_only(bytes)
    }

    fn checksum(&self, _checksum: u64) -> u64 {
        0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_state::session::{ClusterTime, Proposal};
    use crate::partition::records::Record;

    const KEY: Key = Key([7, 8]);

    /// Checks that a payload and its replacement have the same length and the same digest, and that another payload
    /// has another digest.
    fn is_kept(what: &str, bytes: &[u8], other: &[u8], write: fn(&dyn Disguise, &[u8]) -> Cover) {
        let hashes = HashRedactor::new(KEY);
        let digests = DigestRedactor::Hashed(KEY);
        let masked = DigestRedactor::AlreadyHashed;
        let disguise = write(&hashes, bytes);
        assert_eq!(disguise.as_ref().len(), bytes.len(), "{what}");
        assert_eq!(write(&digests, bytes), write(&masked, disguise.as_ref()), "{what}");
        let lengths = DigestRedactor::Lengths;
        assert_eq!(write(&lengths, bytes), write(&lengths, disguise.as_ref()), "{what}");
        assert_ne!(write(&digests, bytes), write(&digests, other), "{what}");
    }

    #[test]
    fn hashed_payloads_keep_their_length_and_digest() {
        let plain = |active_disguise: &dyn Disguise, bytes: &[u8]| active_disguise.plain(bytes);
        for text in ["", "x", "seven77", "exactly8", "something longer than that"] {
            is_kept(text, text.as_bytes(), b"something else", plain);
        }
        let entry = |active_disguise: &dyn Disguise, bytes: &[u8]| active_disguise.entry(bytes);
        let sealed = |text: &'static str| Proposal::Command(text.into()).seal(ClusterTime::default());
        is_kept("an entry", &sealed("a command"), &sealed("another one"), entry);
        is_kept("no entry", &[0xee; 20], &[0xee; 21], entry);
        let packed = |value: &'static str| {
            records::encode(&[
                Record { key: Some("key".into()), value: value.into() },
                Record { key: None, value: "".into() },
            ])
        };
        let write = |active_disguise: &dyn Disguise, bytes: &[u8]| active_disguise.records(bytes);
        is_kept("records", &packed("a value"), &packed("a valve"), write);
        is_kept("damaged records", &packed("a value")[1..], b"", write);
        let lies = [&[u8::MAX - 1; 4][..], &[1; 20]].concat();
        let lies = [&records::checksum(&lies).to_le_bytes()[..], &lies].concat();
        is_kept("records that lie about a length", &lies, b"", write);
        let disguise = HashRedactor::new(KEY).records(&lies);
        assert!(records::is_sound(disguise.as_ref()) && records::parts(disguise.as_ref()).is_none());
        assert!(records::is_sound(HashRedactor::new(KEY).records(&packed("a value")).as_ref()));
        assert!(!records::is_sound(HashRedactor::new(KEY).records(&packed("a value")[1..]).as_ref()));
    }

    #[test]
    fn hashed_snapshot_keeps_cluster_state_and_hides_application_state() {
        let snapshot = ClusterState::default().snapshot(b"what users wrote");
        let disguise = HashRedactor::new(KEY).snapshot(&snapshot);
        let (ledger, state) = ClusterState::restore(disguise.as_ref()).expect("a snapshot");
        assert_eq!((ledger, state.len()), (ClusterState::default(), 16));
        assert_ne!(state, b"what users wrote");
    }
}
