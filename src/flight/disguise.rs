//! Replaces the payloads in a flight recording with hashes, without changing the behavior of the replayed node.
//!
//! This module has the two implementations of [`Disguise`], the redactor trait. Their methods return a [`Cover`], which is
//! the replacement for a payload: `Short` is stored inline, and `Long` on the heap. [`HashRedactor`] writes recordings.
//! [`DigestRedactor`] computes the *digests* of outputs, by which a replay checks that it matches the recording.
//!
//! In a recording, a payload of `n` bytes is replaced by its SipHash-1-3 (Aumasson and Bernstein 2012), repeated up to `n`
//! bytes. Equal payloads remain equal in all places, and a guess cannot be tested without the key. The structure around
//! payloads remains:
//!
//! * a *plain* payload (a command, a query, or the result of either) keeps the header of its envelope, if it has one;
//! * a log *entry* keeps the envelope of its session; a malformed one remains malformed;
//! * *records* keep the lengths of keys and values, and get a new checksum;
//! * a *snapshot* keeps the [`ClusterState`], in which the cached responses of sessions are hashed;
//! * a *part* (a chunk of a snapshot) can begin anywhere, so it has no structure to keep. It becomes zeros, and the
//!   expected checksum of the whole snapshot becomes 0. The replay never verifies that checksum, because a recording
//!   starts anew once a whole snapshot has arrived (see `ring`);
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

/// Maximum size of a batch of records that is hashed for a digest. Of a longer batch, the digest covers only the length.
/// Otherwise consumers that read everything would keep the node's task busy with hashing.
const HASHED_RECORDS_BYTES_MAX: usize = 4096;

/// Length of the checksum at the start of packed records.
const CHECKSUM_BYTES: usize = 8;

/// Length of the hash of a payload.
const HASH_BYTES: usize = 8;

/// Size of the field of a digest that holds the length of the payload.
const LENGTH_FIELD_BYTES: usize = 8;

/// Replacement for the checksum of a snapshot.
const REDACTED_CHECKSUM: u64 = 0;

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

    fn hash(self, bytes: &[u8]) -> [u8; HASH_BYTES] {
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

    /// Returns the hash of `bytes`, repeated or truncated to their length.
    fn repeated_hash(&self, bytes: &[u8]) -> Bytes {
        let hash = self.key.hash(bytes);
        hash.iter().copied().cycle().take(bytes.len()).collect()
    }

    /// Replaces a malformed entry with another malformed one.
    fn redact_malformed_entry(&self, bytes: &[u8]) -> Bytes {
        let mut malformed = BytesMut::from(&self.repeated_hash(bytes)[..]);
        if let Some(tag) = malformed.first_mut() {
            // No valid entry begins with this tag.
            *tag = session::NO_RECORD;
        }
        malformed.freeze()
    }

    /// Replaces invalid records with other invalid ones. If their checksum is correct and only a length is wrong, the
    /// replacement has a correct checksum and a wrong length, too.
    fn redact_invalid_records(&self, bytes: &[u8]) -> Bytes {
        let has_valid_checksum = records::is_sound(bytes);
        if has_valid_checksum {
            // Any length field that consists of this byte points far beyond the end of the records.
            const OVERLONG_LENGTH_BYTE: u8 = 0xfe;
            let content = vec![OVERLONG_LENGTH_BYTE; bytes.len() - CHECKSUM_BYTES];
            return [&records::checksum(&content).to_le_bytes()[..], &content].concat().into();
        }
        let content = self.repeated_hash(bytes.get(CHECKSUM_BYTES..).unwrap_or_default());
        let mut damaged = BytesMut::with_capacity(bytes.len());
        // The inverted checksum never matches.
        damaged.put_u64_le(!records::checksum(&content));
        damaged.put_slice(&content);
        // The original may be shorter than a checksum.
        damaged.truncate(bytes.len());
        damaged.freeze()
    }
}

impl Disguise for HashRedactor {
    fn plain(&self, bytes: &[u8]) -> Cover {
        Cover::Long(redaction::redact_payload(bytes, |data| self.repeated_hash(data)))
    }

    fn entry(&self, bytes: &[u8]) -> Cover {
        // An entry carries either an extension message, or a command that `reseal` replaces inside its envelope.
        let redacted = redaction::redact_extension_entry(bytes)
            .or_else(|| session::reseal(bytes, |command| self.repeated_hash(command)));
        Cover::Long(redacted.unwrap_or_else(|| self.redact_malformed_entry(bytes)))
    }

    fn records(&self, bytes: &[u8]) -> Cover {
        let redacted = records::rewrite(bytes, |key_or_value| self.repeated_hash(key_or_value));
        Cover::Long(redacted.unwrap_or_else(|| self.redact_invalid_records(bytes)))
    }

    fn snapshot(&self, bytes: &[u8]) -> Cover {
        Cover::Long(match ClusterState::restore(bytes) {
            Ok((cluster_state, application_state)) => {
                cluster_state.snapshot(&self.repeated_hash(application_state))
            }
            Err(_) => self.repeated_hash(bytes),
        })
    }

    fn part(&self, bytes: &[u8]) -> Cover {
        Cover::Long(BytesMut::zeroed(bytes.len()).freeze())
    }

    fn checksum(&self, _checksum: u64) -> u64 {
        REDACTED_CHECKSUM
    }
}

/// Replaces a payload in a digest with its length and, depending on the variant, its hash.
///
/// A payload that was replaced by [`HashRedactor`] begins with its hash, so it has the same digest as the original.
pub(super) enum DigestRedactor {
    /// Only the length.
    LengthOnly,
    /// The length and the hash, for original payloads.
    HashWithKey(Key),
    /// The length and the hash, for payloads that are hashed already.
    AlreadyHashed,
}

/// The first bytes of a hash: at most as many as the payload has, because [`HashRedactor`] truncates the hash to that length.
#[derive(Default)]
struct TruncatedHash {
    buffer: [u8; HASH_BYTES],
    length: usize,
}

impl TruncatedHash {
    fn as_slice(&self) -> &[u8] {
        &self.buffer[..self.length]
    }
}

impl DigestRedactor {
    /// Returns the hash of a payload. It is empty for [`DigestRedactor::LengthOnly`].
    fn hash(&self, payload: &[u8]) -> TruncatedHash {
        let length = payload.len().min(HASH_BYTES);
        match self {
            DigestRedactor::LengthOnly => TruncatedHash::default(),
            DigestRedactor::HashWithKey(key) => TruncatedHash { buffer: key.hash(payload), length },
            DigestRedactor::AlreadyHashed => {
                let mut buffer = [0; HASH_BYTES];
                buffer[..length].copy_from_slice(&payload[..length]);
                TruncatedHash { buffer, length }
            }
        }
    }

    /// Returns the length of `payload`, without a hash.
    fn length_only(&self, payload: &[u8]) -> Cover {
        // The hash of no bytes is empty.
        self.length_and_hash(payload, &[])
    }

    /// Returns the length of `payload`, followed by the hash of `bytes_to_hash`.
    fn length_and_hash(&self, payload: &[u8], bytes_to_hash: &[u8]) -> Cover {
        let hash = self.hash(bytes_to_hash);
        let used_bytes = LENGTH_FIELD_BYTES + hash.length;
        let mut buffer = [0; LENGTH_FIELD_BYTES + HASH_BYTES];
        buffer[..LENGTH_FIELD_BYTES].copy_from_slice(&encoded_length(payload));
        buffer[LENGTH_FIELD_BYTES..used_bytes].copy_from_slice(hash.as_slice());
        Cover::Short(buffer, used_bytes)
    }
}

fn encoded_length(bytes: &[u8]) -> [u8; LENGTH_FIELD_BYTES] {
    to_u64(bytes.len()).to_le_bytes()
}

impl Disguise for DigestRedactor {
    fn plain(&self, bytes: &[u8]) -> Cover {
        // `HashRedactor` keeps the header of an envelope, so a replay finds that header where it expects a hash. The
        // recorder must put the same bytes into the digest.
        let keeps_header = matches!(self, DigestRedactor::HashWithKey(_)) && redaction::keeps_header(bytes);
        let redactor = if keeps_header { &DigestRedactor::AlreadyHashed } else { self };
        redactor.length_and_hash(bytes, bytes)
    }

    fn entry(&self, bytes: &[u8]) -> Cover {
        if !matches!(self, DigestRedactor::LengthOnly)
            && let Some((_session_ticket, command)) = session::command_in(bytes)
        {
            self.length_and_hash(bytes, command)
        } else {
            self.length_only(bytes)
        }
    }

    fn records(&self, bytes: &[u8]) -> Cover {
        if matches!(self, DigestRedactor::LengthOnly) || bytes.len() > HASHED_RECORDS_BYTES_MAX {
            return self.length_only(bytes);
        }
        let mut replacement = BytesMut::from(&encoded_length(bytes)[..]);
        for key_or_value in records::parts(bytes).unwrap_or_default() {
            replacement.extend_from_slice(self.hash(key_or_value).as_slice());
        }
        Cover::Long(replacement.freeze())
    }

    fn snapshot(&self, bytes: &[u8]) -> Cover {
        self.length_only(bytes)
    }

    fn part(&self, bytes: &[u8]) -> Cover {
        self.length_only(bytes)
    }

    fn checksum(&self, _checksum: u64) -> u64 {
        REDACTED_CHECKSUM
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
        let digests = DigestRedactor::HashWithKey(KEY);
        let masked = DigestRedactor::AlreadyHashed;
        let disguise = write(&hashes, bytes);
        assert_eq!(disguise.as_ref().len(), bytes.len(), "{what}");
        assert_eq!(write(&digests, bytes), write(&masked, disguise.as_ref()), "{what}");
        let lengths = DigestRedactor::LengthOnly;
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
