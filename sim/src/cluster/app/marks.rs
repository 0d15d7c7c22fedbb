//! Checks when a node encodes its state for a comparison: a small one at each mark, a large one hardly ever.
//!
//! A mark is a point of the log at which the nodes compare their states.

/// What a state machine was asked at the last marks. Lengths are in bytes.
#[derive(Clone, Copy, Default)]
pub(crate) struct ComparisonChecker {
    /// The size query at the present mark, until the state is encoded or changes.
    pending_query: Option<SizeQuery>,
    /// Length of the last encoding at a mark.
    last_encoded_bytes: usize,
    /// Whether the state was encoded at the previous mark.
    was_encoded_at_previous_mark: bool,
    /// What the node has done wrong.
    pub(crate) violation: Option<&'static str>,
}

/// A node's query whether the state is larger than a limit, and the state machine's answer if it has one.
#[derive(Clone, Copy)]
struct SizeQuery {
    limit_bytes: usize,
    is_larger: Option<bool>,
}

impl ComparisonChecker {
    /// Records that a node asks whether the state is larger than `limit_bytes`.
    pub(crate) fn on_size_query(mut self, limit_bytes: usize, is_larger: Option<bool>) -> ComparisonChecker {
        self = self.on_mark_passed();
        ComparisonChecker { pending_query: Some(SizeQuery { limit_bytes, is_larger }), ..self }
    }

    /// Records that the state is encoded.
    pub(crate) fn on_encode(mut self, encoded_bytes: usize) -> ComparisonChecker {
        let Some(query) = self.pending_query.take() else { return self };
        let is_large_both_times = encoded_bytes.min(self.last_encoded_bytes) > 2 * query.limit_bytes;
        if self.was_encoded_at_previous_mark && is_large_both_times {
            self.violation = Some("encodes a large state at each comparison");
        }
        ComparisonChecker { last_encoded_bytes: encoded_bytes, was_encoded_at_previous_mark: true, ..self }
    }

    /// Records that the node has left the mark.
    pub(crate) fn on_mark_passed(mut self) -> ComparisonChecker {
        let Some(query) = self.pending_query.take() else { return self };
        let is_small = query.is_larger == Some(false) && self.last_encoded_bytes <= query.limit_bytes;
        if is_small {
            self.violation = Some("does not compare a small state");
        }
        ComparisonChecker { was_encoded_at_previous_mark: false, ..self }
    }
}
