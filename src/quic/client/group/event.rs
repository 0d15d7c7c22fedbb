//! The events of a group member.

use crate::client::Discontinuity;

/// An event of a group member, from [`GroupConsumer::subscribe`](super::GroupConsumer::subscribe). Each variant contains a partition number.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum GroupEvent {
    /// The partition was assigned to this member.
    #[doc(alias = "Assigned")]
    Gained(u32),
    /// The partition was revoked, or the member's session ended. The member has stopped reading it.
    #[doc(alias = "Revoked")]
    Lost(u32),
    /// The log did not continue at the position, so the member
    /// [skipped to a valid one](crate::Consumer::skip_to_valid).
    #[doc(alias = "Skipped")]
    WentOn(u32, Discontinuity),
}
