//! Marks the fields that contain user data (*payloads*), so that a flight recording can redact them.
//!
//! # The problem
//!
//! Operators share [flight recordings](crate::flight), which must therefore not contain user data. But that data is
//! embedded in entries, batches, queues, sessions and snapshots, inside envelopes and under checksums that the node
//! must still be able to read during a replay.
//!
//! # The idea
//!
//! Each field with user data is marked at its declaration with serde's `serialize_with`. The attribute names
//! the function of this module that matches the field's format, such as `entry` or `records`. During a call of [`disguised`],
//! that function passes the field through a redactor (a [`Disguise`]), and serializes its replacement (a [`Cover`]). Otherwise,
//! the field is serialized exactly as if it were not marked. The redactors are in [`crate::flight`], because they depend on the
//! types that use this module.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Serialize, Serializer};

/// The replacement for a redacted payload. A short one needs no allocation.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Cover {
    /// An inline buffer, and the number of its bytes that are used.
    Short([u8; 16], usize),
    /// A replacement of any length.
    Long(Bytes),
}

impl AsRef<[u8]> for Cover {
    fn as_ref(&self) -> &[u8] {
        match self {
            Cover::Short(bytes, length) => &bytes[..*length],
            Cover::Long(bytes) => bytes,
        }
    }
}

/// A redactor, which replaces user data during serialization. It has a method for each format that contains such data.
pub trait Disguise: Send + Sync {
    /// Replaces user data without an envelope: a command, a query, or the result of either.
    fn plain(&self, bytes: &[u8]) -> Cover;
    /// Replaces the content of a log entry: a command in the envelope of its session.
    fn entry(&self, bytes: &[u8]) -> Cover;
    /// Replaces packed records, including their checksum.
    fn records(&self, bytes: &[u8]) -> Cover;
    /// Replaces a snapshot: sessions, metadata, and the state of the state machine.
    fn snapshot(&self, bytes: &[u8]) -> Cover;
    /// Replaces a part of a snapshot in transfer. The part may begin at any offset.
    fn part(&self, bytes: &[u8]) -> Cover;
    /// Replaces the checksum of a snapshot that is transferred in parts.
    fn checksum(&self, checksum: u64) -> u64;
    /// Returns the placeholder for a state machine's text, such as an error message, which may quote user data.
    fn text(&self) -> &'static str {
        "its words are left out"
    }
}

thread_local! {
    /// The redactor of the innermost call of [`disguised`] on this thread.
    static ACTIVE_REDACTOR: RefCell<Option<Arc<dyn Disguise>>> = const { RefCell::new(None) };
}

/// Runs `work`, with `redactor` replacing every payload that it serializes on this thread.
pub fn disguised<T>(redactor: Arc<dyn Disguise>, work: impl FnOnce() -> T) -> T {
    struct RestoreOnDrop {
        previous: Option<Arc<dyn Disguise>>,
    }
    impl Drop for RestoreOnDrop {
        fn drop(&mut self) {
            ACTIVE_REDACTOR.set(self.previous.take());
        }
    }
    let _restore = RestoreOnDrop { previous: ACTIVE_REDACTOR.replace(Some(redactor)) };
    work()
}

/// Serializes `bytes`, or their replacement while a redactor is active. `redact` calls the redactor's method for their format.
fn serialize_redacted<S: Serializer>(
    bytes: &[u8],
    serializer: S,
    redact: impl FnOnce(&dyn Disguise, &[u8]) -> Cover,
) -> Result<S::Ok, S::Error> {
    ACTIVE_REDACTOR.with_borrow(|active_redactor| match active_redactor {
        None => serializer.serialize_bytes(bytes),
        Some(redactor) => serializer.serialize_bytes(redact(redactor.as_ref(), bytes).as_ref()),
    })
}

/// Serializes a command, a query, or the result of either.
pub(crate) fn plain<S: Serializer>(bytes: &impl AsRef<[u8]>, serializer: S) -> Result<S::Ok, S::Error> {
    serialize_redacted(bytes.as_ref(), serializer, |redactor, bytes| redactor.plain(bytes))
}

/// Serializes the content of a log entry.
pub(crate) fn entry<S: Serializer>(bytes: &impl AsRef<[u8]>, serializer: S) -> Result<S::Ok, S::Error> {
    serialize_redacted(bytes.as_ref(), serializer, |redactor, bytes| redactor.entry(bytes))
}

/// Serializes packed records.
pub(crate) fn records<S: Serializer>(bytes: &impl AsRef<[u8]>, serializer: S) -> Result<S::Ok, S::Error> {
    serialize_redacted(bytes.as_ref(), serializer, |redactor, bytes| redactor.records(bytes))
}

/// Serializes a snapshot.
pub(crate) fn snapshot<S: Serializer>(bytes: &impl AsRef<[u8]>, serializer: S) -> Result<S::Ok, S::Error> {
    serialize_redacted(bytes.as_ref(), serializer, |redactor, bytes| redactor.snapshot(bytes))
}

/// Serializes a part (chunk) of a snapshot in transfer.
pub(crate) fn part<S: Serializer>(bytes: &impl AsRef<[u8]>, serializer: S) -> Result<S::Ok, S::Error> {
    serialize_redacted(bytes.as_ref(), serializer, |redactor, bytes| redactor.part(bytes))
}

/// Serializes the checksum of a snapshot.
pub(crate) fn checksum<S: Serializer>(checksum: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    let redacted_checksum = ACTIVE_REDACTOR.with_borrow(|active_redactor| match active_redactor {
        None => *checksum,
        Some(redactor) => redactor.checksum(*checksum),
    });
    redacted_checksum.serialize(serializer)
}

/// Returns a state machine's text, such as an error message, or its replacement while a redactor is active.
pub(crate) fn redacted_text(text: &str) -> &str {
    ACTIVE_REDACTOR.with_borrow(|active_redactor| match active_redactor {
        None => text,
        Some(redactor) => redactor.text(),
    })
}

/// Serializes a state machine's text.
pub(crate) fn text<S: Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(redacted_text(text))
}

/// Serializes a result whose error is a state machine's text.
pub(crate) fn result<S: Serializer>(result: &Result<(), String>, serializer: S) -> Result<S::Ok, S::Error> {
    result.as_ref().map_err(|text| redacted_text(text)).serialize(serializer)
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::base::codec;

    #[derive(Deserialize, Serialize)]
    struct CommandPayload {
        #[serde(serialize_with = "plain")]
        command: Bytes,
    }

    struct Stars;

    impl Disguise for Stars {
        fn plain(&self, bytes: &[u8]) -> Cover {
            Cover::Long(vec![b'*'; bytes.len()].into())
        }
        fn entry(&self, bytes: &[u8]) -> Cover {
            self.plain(bytes)
        }
        fn records(&self, bytes: &[u8]) -> Cover {
            self.plain(bytes)
        }
        fn snapshot(&self, bytes: &[u8]) -> Cover {
            self.plain(bytes)
        }
        fn part(&self, bytes: &[u8]) -> Cover {
            self.plain(bytes)
        }
        fn checksum(&self, _checksum: u64) -> u64 {
            0
        }
    }

    #[test]
    fn redaction_applies_only_within_its_scope_and_is_reset_by_a_panic() {
        let said = CommandPayload { command: Bytes::from_static(b"secret") };
        let bare = codec::encode(&said.command);
        assert_eq!(codec::encode(&said), bare, "nothing else is written than without the declaration");
        let stars = disguised(Arc::new(Stars), || codec::encode(&said));
        assert_eq!(codec::decode::<CommandPayload>(&stars).unwrap().command, b"******"[..]);
        let panicked = std::panic::catch_unwind(|| disguised(Arc::new(Stars), || panic!("a bug")));
        assert!(panicked.is_err());
        assert_eq!(codec::encode(&said), bare);
    }
}
