//! The result of a command, which determines the exit code.

/// The result of a command that ran to its end.
#[derive(Clone, Copy, Debug)]
pub(super) enum Outcome {
    Passed,
    /// An invariant is violated, or a sweep has missed a coverage mark.
    Failed,
}
