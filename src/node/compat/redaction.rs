//! Finds the user data inside carriers, so that a [flight recording](crate::flight) can redact it and still be replayed.

use bytes::Bytes;

use super::extension::Extension;
use super::{envelope, exchange};

/// Replaces the user data in a command, a query or an answer by `fill`, and keeps what the node reads.
pub(crate) fn redact_payload(bytes: &[u8], fill: impl FnOnce(&[u8]) -> Bytes) -> Bytes {
    if let Some(redacted_exchange) = exchange::encode_redacted(bytes) {
        return redacted_exchange;
    }
    let (head, user_data) = envelope::split_user_data(bytes);
    [head, &fill(user_data)].concat().into()
}

/// Returns whether [`redact_payload`] keeps the first bytes of this command, query or answer.
pub(crate) fn keeps_header(bytes: &[u8]) -> bool {
    envelope::is_envelope(bytes)
}

/// Redacts the content of an entry that carries a message. Returns `None` for any other entry.
pub(crate) fn redact_extension_entry(bytes: &[u8]) -> Option<Bytes> {
    // While a redaction is active, encoding replaces the user data.
    Extension::decode(bytes).map(|extension| extension.encode())
}
