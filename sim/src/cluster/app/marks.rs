//! Checks when a node encodes its state for a comparison: a small one at each mark, a large one hardly ever.
//!
//! A mark is a point of the log at which the nodes compare their states.

/// What a state machine was asked at the last marks. Lengths are in bytes.
#[derive(Clone, Copy, Default)]
pub(crate) struct ComparisonMarks {
    /// The size query at the present mark, until the state is encoded or changes.
    pending_query: Option<SizeQuery>,
    /// Length of the last encoding at a mark.
    last_encoded_bytes: usize,
    /// Whether the state was encoded at the previous mark.
    was_encoded: bool,
    /// What the node has done wrong.
    pub(crate) fault: Option<&'static str>,
}

/// A node's query whether the state is larger than a limit, and the state machine's answer if it has one.
#[derive(Clone, Copy)]
struct SizeQuery {
    limit: usize,
    is_larger: Option<bool>,
}

impl ComparisonMarks {
    /// Records that a node asks whether the state is larger than `limit`.
    pub(crate) fn on_size_query(mut self, limit: usize, is_larger: Option<bool>) -> ComparisonMarks {
        self = self.on_leave();
        ComparisonMarks { pending_query: Some(SizeQuery { limit, is_larger }), ..self }
    }

    /// Records that the state is encoded.
    pub(crate) fn on_encode(mut self, length: usize) -> ComparisonMarks {
        let Some(query) = self.pending_query.take() else { return self };
        let is_large_both_times = length.min(self.last_encoded_bytes) > 2 * query.limit;
        if self.was_encoded && is_large_both_times {
            self.fault = Some("encodes a large state at each comparison");
        }
        ComparisonMarks { last_encoded_bytes: length, was_encoded: true, ..self }
    }

    /// Records that the node has left the mark.
    pub(crate) fn on_leave(mut self) -> ComparisonMarks {
        let Some(query) = self.pending_query.take() else { return self };
        let is_small = query.is_larger == Some(false) && self.last_encoded_bytes <= query.limit;
        if is_small {
            self.fault = Some("does not compare a small state");
        }
        ComparisonMarks { was_encoded: false, ..self }
    }
}
