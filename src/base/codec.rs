//! The binary encoding of values, for messages and for stored state.
//!
//! Values are serialized with serde and bincode 2: integers are varints, and there are no field names or type tags.
//! Decoding does not panic on malformed input.
//!
//! A length prefix in the input can make the decoder allocate a buffer before it notices that the input is too short.
//! [`VALUE_BYTES_MAX`] bounds that allocation for [`decode`] and [`decode_borrowed`]. [`decode_state`] and
//! [`decode_prefix`] have the much higher bound [`STATE_BYTES_MAX`], so use them only on trusted input.

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use bincode::de::{BorrowDecode, BorrowDecoder};
use bincode::enc::write::SizeWriter;
use bincode::error::{DecodeError, EncodeError};
use bincode::serde::BorrowCompat;
use bytes::{BufMut, Bytes, BytesMut};
use serde::de::{DeserializeOwned, DeserializeSeed};
use serde::{Deserialize, Serialize};

/// Maximum size in bytes of a value that [`decode`] and [`decode_borrowed`] accept.
pub const VALUE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// Maximum size in bytes of a value that [`decode_state`] and [`decode_prefix`] accept.
pub const STATE_BYTES_MAX: usize = 64 * 1024 * 1024 * 1024;

/// The configuration of bincode. Its limit applies only to decoding.
const FORMAT: Configuration<LittleEndian, Varint, Limit<VALUE_BYTES_MAX>> =
    bincode::config::standard().with_limit::<VALUE_BYTES_MAX>();

/// The bytes are not a value of the expected type.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum CodecError {
    /// The bytes cannot be decoded.
    #[error("{0}")]
    Malformed(String),
    /// This many trailing bytes follow the value.
    #[error("{0} bytes follow the value")]
    Trailing(usize),
}

/// Encodes a value.
///
/// # Panics
///
/// Panics if bincode cannot serialize the value, for example because its type uses `#[serde(flatten)]`.
#[must_use]
pub fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    encode_into(value, &mut bytes);
    bytes
}

/// Encodes a value and appends it to `bytes`.
///
/// # Panics
///
/// Panics like [`encode`].
pub fn encode_into<T: Serialize>(value: &T, bytes: &mut Vec<u8>) {
    encode_into_buffer(value, bytes);
}

/// Encodes a value of a user's type, which bincode may be unable to encode.
pub(crate) fn try_encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    let mut bytes = Vec::new();
    bincode::serde::encode_into_writer(value, AppendingWriter { buffer: &mut bytes }, FORMAT)
        .map_err(malformed)?;
    Ok(bytes)
}

/// Returns whether a value is encoded as these bytes.
pub(crate) fn is_encoding_of<T: Serialize>(value: &T, bytes: &[u8]) -> bool {
    let mut writer = ComparingWriter { expected: bytes };
    let is_prefix = bincode::serde::encode_into_writer(value, &mut writer, FORMAT).is_ok();
    is_prefix && writer.expected.is_empty()
}

/// A writer that fails at the first write that differs from the expected bytes.
struct ComparingWriter<'a> {
    /// The expected bytes that no write has matched yet.
    expected: &'a [u8],
}

impl bincode::enc::write::Writer for ComparingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        let Some(rest) = self.expected.strip_prefix(bytes) else { return Err(EncodeError::UnexpectedEnd) };
        self.expected = rest;
        Ok(())
    }
}

/// Decodes a value from the start of `bytes` with a [`DeserializeSeed`], and returns it with its encoded length.
pub(crate) fn decode_seed<'a, S: DeserializeSeed<'a>>(
    seed: S,
    bytes: &'a [u8],
) -> Result<(S::Value, usize), CodecError> {
    bincode::serde::seed_decode_from_slice(seed, bytes, FORMAT).map_err(malformed)
}

/// Encodes a short value into memory of exactly its length.
///
/// Measuring the value first is faster than growing a vector. It also leaves no spare capacity, for which [`Bytes`] would
/// need a second allocation.
///
/// # Panics
///
/// As [`encode`].
pub(crate) fn encode_presized<T: Serialize>(value: &T) -> Bytes {
    let mut bytes = Vec::with_capacity(encoded_length(value));
    encode_into(value, &mut bytes);
    Bytes::from(bytes)
}

/// Returns the length of an encoded value in bytes.
///
/// # Panics
///
/// As [`encode`].
pub fn encoded_length<T: Serialize>(value: &T) -> usize {
    let mut size_writer = SizeWriter::default();
    bincode::serde::encode_into_writer(value, &mut size_writer, FORMAT)
        .expect("the types of this crate can be encoded");
    size_writer.bytes_written
}

/// Returns whether the encoding of a value is longer than `bytes_max`, or `None` if the value cannot be encoded.
///
/// It stops encoding at that limit.
pub(crate) fn is_longer_than<T: Serialize>(value: &T, bytes_max: usize) -> Option<bool> {
    match bincode::serde::encode_into_writer(value, BoundedWriter { remaining_bytes: bytes_max }, FORMAT) {
        Ok(()) => Some(false),
        Err(EncodeError::UnexpectedEnd) => Some(true),
        Err(_) => None,
    }
}

/// A writer that discards its input, and fails with `UnexpectedEnd` if that exceeds `remaining_bytes`.
struct BoundedWriter {
    remaining_bytes: usize,
}

impl bincode::enc::write::Writer for BoundedWriter {
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        if bytes.len() > self.remaining_bytes {
            return Err(EncodeError::UnexpectedEnd);
        }
        self.remaining_bytes -= bytes.len();
        Ok(())
    }
}

/// Encodes a value into the spare capacity of `buffer`, which must be empty. Values from one buffer share its allocation.
///
/// # Panics
///
/// As [`encode`].
pub(crate) fn encode_shared<T: Serialize>(value: &T, buffer: &mut BytesMut) -> Bytes {
    encode_into_buffer(value, buffer);
    buffer.split().freeze()
}

/// Like [`encode_into`], for any kind of buffer.
pub(crate) fn encode_into_buffer<T: Serialize>(value: &T, buffer: &mut impl BufMut) {
    bincode::serde::encode_into_writer(value, AppendingWriter { buffer }, FORMAT)
        .expect("bincode can encode the type, which needs no `serde(flatten)`");
}

/// Serializes a byte slice with one copy, for `#[serde(serialize_with = "codec::bytes")]`.
///
/// Without that attribute, serde produces the same encoding byte by byte.
pub(crate) fn bytes<S: serde::Serializer>(bytes: &[u8], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_bytes(bytes)
}

/// A writer that appends to a buffer.
struct AppendingWriter<'a, B> {
    buffer: &'a mut B,
}

impl<B: BufMut> bincode::enc::write::Writer for AppendingWriter<'_, B> {
    // Most writes have one byte. Inlined, they need no call of `memcpy`.
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.buffer.put_slice(bytes);
        Ok(())
    }
}

/// Decodes a value that uses all of `bytes`.
///
/// # Errors
///
/// Fails unless the bytes are exactly one value of this type.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    decode_borrowed(bytes)
}

/// Decodes a trusted value from the start of `bytes`, and returns it with its encoded length.
///
/// # Errors
///
/// Fails unless the bytes begin with a value of this type.
pub fn decode_prefix<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), CodecError> {
    decode_state_prefix(bytes)
}

/// Decodes a trusted value that may be larger than any message, such as the state of a state machine.
///
/// # Errors
///
/// Fails unless the bytes are exactly one value of this type.
pub fn decode_state<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, CodecError> {
    let (value, value_length) = decode_state_prefix(bytes)?;
    if value_length == bytes.len() {
        Ok(value)
    } else {
        Err(CodecError::Trailing(bytes.len() - value_length))
    }
}

/// Like [`decode_state`], for a value at the start of `bytes`. Also returns its encoded length.
pub(crate) fn decode_state_prefix<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<(T, usize), CodecError> {
    decode_within(bytes, STATE_BYTES_MAX)
}

/// Decodes a value of at most `bytes_max` bytes from the start of `bytes`, and returns it with its encoded length.
///
/// bincode's limit is part of a decoder's type, so each limit would compile every `Deserialize` implementation again. Instead,
/// there is one decoder with the limit `STATE_BYTES_MAX`, and [`SizeLimited`] lowers that limit to `bytes_max` at run time.
fn decode_within<'a, T: Deserialize<'a>>(
    bytes: &'a [u8],
    bytes_max: usize,
) -> Result<(T, usize), CodecError> {
    let format = FORMAT.with_limit::<STATE_BYTES_MAX>();
    let (SizeLimited(value), value_length) =
        bincode::borrow_decode_from_slice_with_context(bytes, format, bytes_max).map_err(malformed)?;
    Ok((value, value_length))
}

/// Decodes a value within the size limit that is passed as the decoder's context.
struct SizeLimited<T>(T);

impl<'a, T: Deserialize<'a>> BorrowDecode<'a, usize> for SizeLimited<T> {
    fn borrow_decode<D: BorrowDecoder<'a, Context = usize>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let bytes_max = *decoder.context();
        // Use up the decoder's limit until only `bytes_max` is left. This consumes no input.
        decoder.claim_bytes_read(STATE_BYTES_MAX - bytes_max)?;
        BorrowCompat::borrow_decode(decoder).map(|BorrowCompat(value)| SizeLimited(value))
    }
}

/// Decodes a value that uses all of `bytes` and borrows from them.
///
/// # Errors
///
/// Fails unless the bytes are exactly one value of this type.
pub fn decode_borrowed<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, CodecError> {
    let (value, value_length) = decode_within(bytes, VALUE_BYTES_MAX)?;
    if value_length == bytes.len() {
        Ok(value)
    } else {
        Err(CodecError::Trailing(bytes.len() - value_length))
    }
}

fn malformed(error: impl ToString) -> CodecError {
    CodecError::Malformed(error.to_string())
}

#[cfg(test)]
mod tests {
    use core::assert_matches;

    use super::*;

    #[test]
    fn oversized_length_prefix_is_rejected_without_allocation() {
        let claims_an_exabyte = [0xfd, 0, 0, 0, 0, 0, 0, 0, 0x10];
        assert_matches!(decode::<Vec<u64>>(&claims_an_exabyte), Err(CodecError::Malformed(_)));
    }

    #[test]
    fn only_a_state_may_exceed_the_limit_of_a_value() {
        // The decoder counts eight bytes for the length.
        for (length, fits) in [(VALUE_BYTES_MAX - 8, true), (VALUE_BYTES_MAX - 7, false)] {
            let bytes = encode(&Bytes::from(vec![0; length]));
            assert_eq!(decode_borrowed::<&[u8]>(&bytes).is_ok(), fits);
            assert_eq!(decode_state::<&[u8]>(&bytes).map(<[u8]>::len), Ok(length));
        }
    }

    #[test]
    fn trailing_bytes_are_rejected() {
        assert_eq!(decode::<u8>(&[1, 2, 3]), Err(CodecError::Trailing(2)));
    }
}
