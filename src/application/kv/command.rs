//! Commands on a single key, and their answers.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::base::codec;

/// Encoding of [`Answer::Stored`], which is just its variant index. A constant saves an allocation for most commands.
const STORED_ENCODING: &[u8] = &[0];

/// Variant index of [`Answer::Value`] in the encoding of an [`Answer`].
const VALUE_VARIANT_INDEX: u32 = 1;

/// A command on a single key. Its result is an [`Answer`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Command {
    /// Sets a key.
    Put {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// Reads a key.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Sets a key only if it has the expected value.
    CompareAndSet {
        /// The key.
        key: Bytes,
        /// The value that the key must have, or `None` if it must be absent.
        expected: Option<Bytes>,
        /// Its new value.
        value: Bytes,
    },
}

/// A [`Command`] that borrows its bytes from the log entry. Both must have the same variants and fields, in one order.
#[derive(Deserialize)]
pub(super) enum BorrowedCommand<'a> {
    Put {
        key: &'a [u8],
        value: &'a [u8],
    },
    Get {
        key: &'a [u8],
    },
    CompareAndSet {
        key: &'a [u8],
        #[serde(borrow)]
        expected: Option<&'a [u8]>,
        value: &'a [u8],
    },
}

/// The result of a [`Command`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Answer {
    /// The key was set.
    Stored,
    /// The value of the key, or `None` if the key is absent.
    Value(Option<Bytes>),
    /// A compare-and-set failed and changed nothing. Contains the current value.
    Conflict(Option<Bytes>),
    /// The command could not be decoded. The store is unchanged.
    Malformed,
}

impl Command {
    /// Encodes the command for the log.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode_presized(self)
    }
}

impl Answer {
    /// Decodes the result of a [`Command`].
    ///
    /// # Errors
    ///
    /// Returns [`codec::CodecError`] if the bytes are not an `Answer`, for example because the cluster runs a different
    /// state machine.
    pub fn decode(bytes: &[u8]) -> Result<Answer, codec::CodecError> {
        codec::decode(bytes)
    }

    pub(super) fn encode(&self) -> Bytes {
        match self {
            Answer::Stored => Bytes::from_static(STORED_ENCODING),
            Answer::Value(_) | Answer::Conflict(_) | Answer::Malformed => codec::encode_presized(self),
        }
    }
}

/// Encodes an [`Answer::Value`] from a borrowed value.
pub(super) fn encode_value_answer(value: Option<&Bytes>) -> Bytes {
    // An enum is encoded like a tuple of its variant index and its fields.
    codec::encode_presized(&(VALUE_VARIANT_INDEX, value))
}
