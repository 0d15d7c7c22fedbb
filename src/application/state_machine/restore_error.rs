//! The error of a snapshot that cannot be decoded.

/// A snapshot could not be decoded, for the given reason. The state is unchanged.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("not a snapshot of this state machine: {0}")]
pub struct RestoreError(pub String);
