//! Checks when a node encodes its state for a comparison: a small one at each mark, a large one hardly ever.

/// What a state machine was asked at the last marks. Lengths are in bytes.
#[derive(Clone, Copy, Default)]
pub(crate) struct ComparisonMarks {
    /// The limit and the state machine's answer at the present mark, until the state is encoded or changes.
    open: Option<(usize, Option<bool>)>,
    /// Length of the last encoding at a mark, and whether that was at the previous one.
    measured: usize,
    was_encoded: bool,
    pub(crate) fault: Option<&'static str>,
}

impl ComparisonMarks {
    /// Records that a node asks whether the state is larger than `limit`.
    pub(crate) fn on_size_query(mut self, limit: usize, is_larger: Option<bool>) -> ComparisonMarks {
        self = self.on_leave();
        ComparisonMarks { open: Some((limit, is_larger)), ..self }
    }

    /// Records that the state is encoded.
    pub(crate) fn on_encode(mut self, length: usize) -> ComparisonMarks {
        let Some((limit, _)) = self.open.take() else { return self };
        if self.was_encoded && length.min(self.measured) > 2 * limit {
            self.fault = Some("encodes a large state at each comparison");
        }
        ComparisonMarks { measured: length, was_encoded: true, ..self }
    }

    /// Records that the node has left the mark.
    pub(crate) fn on_leave(mut self) -> ComparisonMarks {
        let Some((limit, is_larger)) = self.open.take() else { return self };
        if is_larger == Some(false) && self.measured <= limit {
            self.fault = Some("does not compare a small state");
        }
        ComparisonMarks { was_encoded: false, ..self }
    }
}
