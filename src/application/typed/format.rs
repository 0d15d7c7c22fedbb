//! The formats in which a typed state is saved.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::nulls::reject_null_in_some;
use crate::application::state_machine::RestoreError;
use crate::base::codec;

/// First bytes of a state in CBOR: the tag that marks a CBOR document (RFC 8949 §3.4.6), twice.
///
/// A state in bincode might begin with the three bytes of one tag by chance, but practically never with all six.
const CBOR_PREFIX: [u8; 6] = [0xd9, 0xd9, 0xf7, 0xd9, 0xd9, 0xf7];

/// Returns whether a snapshot is in CBOR.
pub(super) fn is_cbor(snapshot: &[u8]) -> bool {
    snapshot.starts_with(&CBOR_PREFIX)
}

/// Returns whether `snapshot` is exactly the encoding of `state` in [`SnapshotFormat::Cbor`].
pub(super) fn is_cbor_of(state: &impl Serialize, snapshot: &[u8]) -> bool {
    let Some(cbor) = snapshot.strip_prefix(&CBOR_PREFIX) else { return false };
    let mut encoded = Vec::new();
    if ciborium::into_writer(state, &mut encoded).is_err() {
        return false;
    }
    encoded == cbor
}

/// The format of the snapshots of a [`Replicated`](super::Replicated) state.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
#[non_exhaustive]
pub enum SnapshotFormat {
    /// bincode 2 in its standard configuration: the values in order, with varints, and without names or types.
    ///
    /// It is compact and fast, but cannot handle the serde attributes `skip_serializing_if`, `flatten`, `tag` and
    /// `untagged`, or `serde_json::Value`. Any change of the fields changes the format.
    #[default]
    Bincode,
    /// CBOR (RFC 8949), which stores the names and types of fields, and so supports what bincode cannot, and
    /// `#[serde(default)]`.
    ///
    /// A state may be nested up to 256 levels deep, and must not contain `Some(None)`, `Some(())` or `Some(Value::Null)`,
    /// which CBOR cannot tell from `None`. Snapshots in bincode from before the switch can still be loaded.
    Cbor,
}

impl SnapshotFormat {
    /// Encodes a state.
    ///
    /// # Panics
    ///
    /// Panics with the reason if the format cannot represent the state. A node catches the panic, and does not
    /// compact its log.
    #[must_use]
    pub fn encode(self, state: &impl Serialize) -> Vec<u8> {
        match self {
            SnapshotFormat::Bincode => codec::try_encode(state).unwrap_or_else(|error| {
                panic!("bincode cannot encode the state, which may use `flatten`; choose `SnapshotFormat::Cbor` ({error})")
            }),
            SnapshotFormat::Cbor => encode_cbor(state),
        }
    }

    /// Decodes a state.
    ///
    /// # Errors
    ///
    /// Returns [`RestoreError`] if the bytes are not exactly one value of this type.
    pub fn decode<T: DeserializeOwned>(self, bytes: &[u8]) -> Result<T, RestoreError> {
        if self == SnapshotFormat::Cbor
            && let Some(cbor) = bytes.strip_prefix(&CBOR_PREFIX)
        {
            return decode_cbor(cbor);
        }
        // `Cbor` falls back to bincode, for a snapshot from before the application switched formats.
        codec::decode_state(bytes).map_err(|error| {
            RestoreError(format!(
                "the state has another type, or uses a serde feature that bincode cannot decode, such as \
                     `skip_serializing_if`, `tag`, `untagged` or `serde_json::Value`, and needs \
                     `SnapshotFormat::Cbor` ({error})"
            ))
        })
    }
}

fn encode_cbor(state: &impl Serialize) -> Vec<u8> {
    if let Err(error) = reject_null_in_some(state) {
        panic!("CBOR would change the state: {error}");
    }
    let mut bytes = CBOR_PREFIX.to_vec();
    if let Err(error) = ciborium::into_writer(state, &mut bytes) {
        panic!("the state cannot be encoded as CBOR: {error}");
    }
    bytes
}

/// Decodes the bytes after [`CBOR_PREFIX`], which must be exactly one value.
fn decode_cbor<T: DeserializeOwned>(cbor: &[u8]) -> Result<T, RestoreError> {
    let mut unread = cbor;
    let state = ciborium::from_reader(&mut unread)
        .map_err(|error| RestoreError(format!("the state in CBOR has another type ({error})")))?;
    if !unread.is_empty() {
        return Err(RestoreError(format!("{} bytes follow the state", unread.len())));
    }
    Ok(state)
}
