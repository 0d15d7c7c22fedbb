//! Rations the last space of a full disk among the commands that are said not to grow the state.
//!
//! `grows` can be wrong, and its default only guesses from the length. So the more of that space such commands use, the shorter
//! they have to be. Inserts therefore stop while shorter deletions still pass, and all commands stop before the space is gone.

use serde::{Deserialize, Serialize};

/// The space that commands may still use, and that they have used since the disk is full, in bytes.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct SpaceBudget {
    pub(crate) left: u64,
    pub(crate) used: u64,
}

impl SpaceBudget {
    /// Returns the length of the longest command that is accepted.
    ///
    /// It falls from 1 MiB to 1 KiB within the first fifth of the space, and then halves ten more times. Inserts have to stop
    /// early, because a follower that lags reports its limit late.
    pub(crate) fn command_limit(self) -> u64 {
        let left_permille = self.left.saturating_mul(1000) / self.left.saturating_add(self.used).max(1);
        // The limit doubles every eight steps, so that commands of similar lengths stop one after the other. The lower four
        // fifths of the space span 80 steps (1 byte to 1 KiB), and the top fifth another 80 (1 KiB to 1 MiB).
        let lower_steps = left_permille.min(800) / 10;
        let upper_steps = left_permille.saturating_sub(800) * 2 / 5;
        let steps = lower_steps + upper_steps;
        let doublings = steps / 8;
        // Between two powers of two, the limit grows linearly.
        let factor_in_eighths = 8 + steps % 8;
        let limit = (factor_in_eighths << doublings) / 8;
        limit.min(self.left / 2)
    }

    /// Counts bytes as used, as far as any are left.
    pub(crate) fn take(&mut self, bytes: u64) {
        let bytes = bytes.min(self.left);
        self.left -= bytes;
        self.used += bytes;
    }
}
