//! Rations the last space of a full disk among the commands that do not claim to grow the state.
//!
//! [`StateMachine::grows`](crate::StateMachine::grows) can be wrong, and by default only guesses from the length of a command.
//! So the less space is left, the shorter a command has to be. Inserts are therefore rejected while shorter deletions are still
//! accepted, and all commands are rejected before the space is gone.

use serde::{Deserialize, Serialize};

/// Steps in which the command limit doubles. They are small, so that commands of similar lengths stop one after the other.
const STEPS_PER_DOUBLING: u64 = 8;
/// Steps from a limit of 1 byte to 1 KiB, and again from 1 KiB to 1 MiB.
const STEPS_PER_RANGE: u64 = 10 * STEPS_PER_DOUBLING;
/// While at most this share of the budget is left, in permille, the limit is between 1 byte and 1 KiB.
const LOWER_RANGE_PERMILLE: u64 = 800;
/// The remaining share, in which the limit is between 1 KiB and 1 MiB.
const UPPER_RANGE_PERMILLE: u64 = 1000 - LOWER_RANGE_PERMILLE;

/// The space that commands may use on a full disk.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct SpaceBudget {
    /// Bytes that commands may still use.
    pub(crate) left: u64,
    /// Bytes that commands have used since the disk became full.
    pub(crate) used: u64,
}

impl SpaceBudget {
    /// Returns the length in bytes of the longest command that is accepted.
    ///
    /// It falls from 1 MiB to 1 KiB while the first fifth of the budget is used, and to 1 byte over the rest. It falls fast
    /// at first, because the leader learns a lagging follower's limit late, and accepts inserts until then.
    pub(crate) fn command_bytes_max(self) -> u64 {
        let total_bytes = self.left.saturating_add(self.used);
        if total_bytes == 0 {
            return 0;
        }
        let left_permille = self.left.saturating_mul(1000) / total_bytes;
        let steps = if left_permille <= LOWER_RANGE_PERMILLE {
            STEPS_PER_RANGE * left_permille / LOWER_RANGE_PERMILLE
        } else {
            STEPS_PER_RANGE + STEPS_PER_RANGE * (left_permille - LOWER_RANGE_PERMILLE) / UPPER_RANGE_PERMILLE
        };
        // Between two powers of two, the limit grows linearly.
        let power_of_two = 1 << (steps / STEPS_PER_DOUBLING);
        let limit = power_of_two + power_of_two * (steps % STEPS_PER_DOUBLING) / STEPS_PER_DOUBLING;
        // No command may use more than half of what is left.
        limit.min(self.left / 2)
    }

    /// Counts `bytes` as used, but no more than are left.
    pub(crate) fn consume(&mut self, bytes: u64) {
        let consumed_bytes = bytes.min(self.left);
        self.left -= consumed_bytes;
        self.used += consumed_bytes;
    }
}
