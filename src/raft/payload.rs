//! Converts the byte fields of raft-rs, which are `Bytes` with its default codec and `Vec<u8>` with prost.

use bytes::Bytes;

/// Returns the value for a field. With prost, this copies bytes that are shared.
pub(super) fn to_protobuf_bytes<Field: From<Bytes>>(bytes: Bytes) -> Field {
    bytes.into()
}

pub(super) fn from_protobuf_bytes(field: impl Into<Bytes>) -> Bytes {
    field.into()
}
