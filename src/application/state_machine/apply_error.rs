//! The error with which a state machine halts its node.

use core::fmt::Display;

use super::panics::truncate_message;

/// A node cannot apply a command, for a reason that other nodes may not have, such as an error of its disk.
///
/// The node halts with [`Halt::StateMachineFailed`](crate::node::Halt::StateMachineFailed), and applies the command again
/// after its restart. An invalid command is not such an error: report it in the command's result.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{0}")]
pub struct ApplyError(String);

impl ApplyError {
    /// Creates the error from its cause, or from a message for the operator.
    pub fn new(cause: impl Display) -> ApplyError {
        ApplyError(truncate_message(&cause.to_string()))
    }

    pub(crate) fn into_message(self) -> String {
        self.0
    }
}

impl From<std::io::Error> for ApplyError {
    fn from(error: std::io::Error) -> ApplyError {
        ApplyError::new(error)
    }
}
