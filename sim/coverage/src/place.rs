//! Where a condition is in the source tree.

use std::ops::Range;

/// A line and a byte in it, both counted from 1.
#[derive(Clone, Copy, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Position {
    pub line: usize,
    pub column: usize,
}

/// The place of a condition. Its file is relative to the source tree.
#[derive(Clone, Debug, Eq, Hash, Ord, PartialEq, PartialOrd)]
pub struct Place {
    pub file: String,
    pub start: Position,
    pub end: Position,
}

impl Place {
    pub fn lines(&self) -> Range<usize> {
        self.start.line..self.end.line + 1
    }

    /// Returns the entry of `src` that contains it.
    pub fn module(&self) -> &str {
        self.file.split(['/', '.']).nth(1).unwrap_or_default()
    }
}
