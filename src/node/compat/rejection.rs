//! A rejection that an earlier release does not know travels as the text of [`Rejection::NotRecorded`].
//!
//! That variant is only the carrier here, because it has a free text. An earlier release shows the text, and does not retry.
//!
//! * `DiskFull` needs the carrier only below a feature level, so the node calls [`encode`] for it.
//! * The rejections with a prefix below always need it, so serde calls [`serialize`] and [`deserialize`] for them.

use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

use crate::base::features::DISK_FULL_REJECTION;
use crate::base::payload;
use crate::node::Rejection;

// Each prefix is the beginning of the rejection's own error message.
const QUERY_PANICKED_PREFIX: &str = "the state machine panicked on this query: ";
const DENIED_PREFIX: &str = "access denied: ";
const ONLY_COPY_PREFIX: &str = "the removal would lose records: ";

/// Returns [`Rejection::DiskFull`] in the form that releases before 0.1.2 can decode.
fn disk_full_carrier() -> Rejection {
    Rejection::NotRecorded(Rejection::DiskFull.to_string())
}

/// Replaces `DiskFull` by its carrier if the nodes and clients of a cluster at this feature level may not know that variant.
pub(in crate::node) fn encode(rejection: Rejection, feature_level: u16) -> Rejection {
    if rejection == Rejection::DiskFull && feature_level < DISK_FULL_REJECTION {
        disk_full_carrier()
    } else {
        rejection
    }
}

/// Returns the rejection inside a carrier. Any other rejection is returned unchanged.
pub(crate) fn decode(rejection: Rejection) -> Rejection {
    let Rejection::NotRecorded(text) = &rejection else { return rejection };
    if let Some(detail) = text.strip_prefix(QUERY_PANICKED_PREFIX) {
        Rejection::QueryPanicked(detail.to_owned())
    } else if let Some(detail) = text.strip_prefix(DENIED_PREFIX) {
        Rejection::Denied(detail.to_owned())
    } else if let Some(detail) = text.strip_prefix(ONLY_COPY_PREFIX) {
        Rejection::OnlyCopy(detail.to_owned())
    } else if rejection == disk_full_carrier() {
        Rejection::DiskFull
    } else {
        rejection
    }
}

pub(in crate::node) fn serialize<S: Serializer>(
    rejection: &Rejection,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    let (prefix, detail) = if let Rejection::QueryPanicked(detail) = rejection {
        (QUERY_PANICKED_PREFIX, detail)
    } else if let Rejection::Denied(detail) = rejection {
        (DENIED_PREFIX, detail)
    } else if let Rejection::OnlyCopy(detail) = rejection {
        (ONLY_COPY_PREFIX, detail)
    } else {
        return rejection.serialize(serializer);
    };
    // The detail may contain user data, which is redacted while a flight recording is written.
    let text = format!("{prefix}{}", payload::redacted_text(detail));
    Rejection::NotRecorded(text).serialize(serializer)
}

pub(in crate::node) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Rejection, D::Error> {
    // The carrier of `DiskFull` stays encoded: a follower relays the leader's reply to its client, which may be of an earlier release.
    let rejection = Rejection::deserialize(deserializer)?;
    Ok(if rejection == disk_full_carrier() { rejection } else { decode(rejection) })
}
