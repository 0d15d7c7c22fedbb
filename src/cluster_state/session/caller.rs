//! The caller of a command, which the leader records as a prefix of the log entry.

use bytes::{BufMut as _, BytesMut};
use serde::{Deserialize, Serialize};

use crate::application::access::Principal;
use crate::base::codec;

/// First byte of an entry with caller info. Needs feature level [`ACCESS_CONTROL`](crate::access::ACCESS_CONTROL).
const CALLER_INFO_TAG: u8 = 7;

/// The authenticated caller that has proposed an entry.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct CallerInfo {
    pub(crate) caller: Principal,
    /// Whether the access policy, as of this entry, limits the caller to what it was granted.
    pub(crate) is_restricted: bool,
}

impl CallerInfo {
    /// Returns whether an entry begins with caller info.
    pub(crate) fn is_prefix_of(entry: &[u8]) -> bool {
        entry.first() == Some(&CALLER_INFO_TAG)
    }

    /// Returns the caller info of an entry, and the bytes that follow it. If the caller info is absent or cannot be
    /// decoded, returns `None` and the whole entry.
    pub(crate) fn split_entry(entry: &[u8]) -> (Option<CallerInfo>, &[u8]) {
        if let Some(rest) = entry.strip_prefix(&[CALLER_INFO_TAG])
            && let Ok((caller_info, decoded_bytes)) = codec::decode_state_prefix(rest)
        {
            (Some(caller_info), &rest[decoded_bytes..])
        } else {
            (None, entry)
        }
    }

    pub(super) fn append_to(&self, buffer: &mut BytesMut) {
        buffer.put_u8(CALLER_INFO_TAG);
        codec::encode_into_buffer(self, buffer);
    }

    /// Returns whether the caller may use a session of `owner`. A session that was opened before access control has no owner.
    ///
    /// Unrestricted callers whose certificates have no name share their sessions, as all callers did before access control.
    pub(super) fn may_use_session_of(&self, owner: Option<&Principal>) -> bool {
        let Some(owner) = owner else { return !self.is_restricted };
        let are_both_unnamed = !owner.is_named() && !self.caller.is_named();
        *owner == self.caller || (!self.is_restricted && are_both_unnamed)
    }
}
