//! Rations the last space of a full disk among the commands that are said not to grow the state.
//!
//! `grows` can be wrong, and its default only guesses from the length. So the more of that space such commands use, the shorter
//! they have to be. Inserts therefore stop while shorter deletions still pass, and all commands stop before the space is gone.

use serde::{Deserialize, Serialize};

/// The space that commands may still use, and that they have used since the disk is full, in bytes.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize)]
pub(crate) struct Ration {
    pub(crate) left: u64,
    pub(crate) used: u64,
}

impl Ration {
    /// Returns the length of the longest command that is accepted.
    ///
    /// It halves with each twentieth of the space: from 1 MiB to 1 KiB when half is left, and to 32 bytes at a quarter.
    pub(crate) fn command_limit(self) -> u64 {
        // Eight steps lie between two powers of two, so that commands of similar lengths stop one after the other.
        let steps = self.left.saturating_mul(20 * 8) / self.left.saturating_add(self.used).max(1);
        (((8 + steps % 8) << (steps / 8)) / 8).min(self.left / 2)
    }

    pub(crate) fn take(&mut self, bytes: u64) {
        let bytes = bytes.min(self.left);
        self.left -= bytes;
        self.used += bytes;
    }
}
