//! The conditions that make a node a poor leader.

use serde::{Deserialize, Serialize};

/// The reason why a node is not fit to lead. It still votes.
///
/// See `docs/internals/consensus.md#leader-eligibility`.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum Unfitness {
    /// Its syncs take more than half the shortest election timeout.
    #[error("its disk is slow")]
    DiskSlow,
    /// A new command would wait for its state machine for more than the longest election timeout, or it does not keep up
    /// with its leader.
    #[error("its state machine is behind")]
    Behind,
    /// It would reject commands that grow the state.
    #[error("its disk is full")]
    DiskFull,
    /// Its database lacks the state, which it has to fetch.
    #[error("it lacks its state")]
    LacksState,
    /// It is about to stop.
    #[error("it is shutting down")]
    ShuttingDown,
    /// A quorum agrees on other results than those of its state machine.
    #[error("its state machine has diverged")]
    Diverged,
    /// A member does not answer it, but answers another voter.
    #[error("it cannot reach a member")]
    CutOff,
}
