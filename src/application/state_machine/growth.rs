//! The default by which a command counts as growing the state.

/// Longest command, in bytes, that [`StateMachine::grows`](super::StateMachine::grows) assumes by default not to grow
/// the state.
pub(in crate::application) const SHORT_COMMAND_BYTES: usize = 1024;
