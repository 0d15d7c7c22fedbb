//! A rejection that an earlier release does not know travels as the text of [`Rejection::NotRecorded`].
//!
//! That release shows the text, and does not retry.

use serde::{Deserialize as _, Deserializer, Serialize as _, Serializer};

use crate::base::features::DISK_FULL_REJECTION;
use crate::base::payload;
use crate::node::Rejection;

const QUERY_PANICKED_PREFIX: &str = "the state machine panicked on this query: ";
const DENIED_PREFIX: &str = "access denied: ";
const ONLY_COPY_PREFIX: &str = "the removal would lose records: ";

/// Returns [`Rejection::DiskFull`] in the form that releases before 0.1.2 can decode.
fn disk_full_carrier() -> Rejection {
    Rejection::NotRecorded(Rejection::DiskFull.to_string())
}

/// Encodes a rejection for a cluster at this feature level, whose nodes and clients may not know it yet.
pub(in crate::node) fn encode(rejection: Rejection, feature_level: u16) -> Rejection {
    if rejection == Rejection::DiskFull && feature_level < DISK_FULL_REJECTION {
        disk_full_carrier()
    } else {
        rejection
    }
}

/// Returns the rejection that a released variant carries, or else that variant.
pub(crate) fn decode(rejection: Rejection) -> Rejection {
    let Rejection::NotRecorded(text) = &rejection else { return rejection };
    if let Some(text) = text.strip_prefix(QUERY_PANICKED_PREFIX) {
        Rejection::QueryPanicked(text.to_owned())
    } else if let Some(text) = text.strip_prefix(DENIED_PREFIX) {
        Rejection::Denied(text.to_owned())
    } else if let Some(text) = text.strip_prefix(ONLY_COPY_PREFIX) {
        Rejection::OnlyCopy(text.to_owned())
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
    let (prefix, text) = if let Rejection::QueryPanicked(text) = rejection {
        (QUERY_PANICKED_PREFIX, text)
    } else if let Rejection::Denied(text) = rejection {
        (DENIED_PREFIX, text)
    } else if let Rejection::OnlyCopy(text) = rejection {
        (ONLY_COPY_PREFIX, text)
    } else {
        return rejection.serialize(serializer);
    };
    Rejection::NotRecorded(format!("{prefix}{}", payload::redacted_text(text))).serialize(serializer)
}

pub(in crate::node) fn deserialize<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Rejection, D::Error> {
    // A follower passes the carrier of a full disk on as it is, because its client may be of an earlier release.
    let rejection = Rejection::deserialize(deserializer)?;
    Ok(if rejection == disk_full_carrier() { rejection } else { decode(rejection) })
}
