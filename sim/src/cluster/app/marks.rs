//! Checks when a node encodes its state to detect divergence: a small state at each mark, a large one hardly ever.
//!
//! A *mark* is a log index at which the nodes compare hashes of their states. At each mark, a node first asks its state machine
//! whether the state is larger than a limit, and then decides whether to encode it.

/// A state counts as clearly large if it is more than this many times the limit.
const LARGE_STATE_FACTOR: usize = 2;

/// Follows the calls that a node makes to its state machine at the marks.
#[derive(Clone, Default)]
pub(crate) struct ComparisonChecker {
    /// The size query at the current mark, until the node encodes the state or passes the mark.
    pending_query: Option<SizeQuery>,
    /// Length of the last encoding at a mark.
    last_encoded_bytes: usize,
    was_encoded_at_previous_mark: bool,
    /// What the node has done wrong, if anything.
    pub(crate) violation: Option<&'static str>,
}

/// A call of `StateMachine::is_larger_than`.
#[derive(Clone, Copy)]
struct SizeQuery {
    limit_bytes: usize,
    /// The answer; `None` if the state machine does not know its size.
    is_larger: Option<bool>,
}

impl ComparisonChecker {
    /// Records a size query, which shows that the node has passed the previous mark and reached a new one.
    pub(crate) fn on_size_query(&mut self, limit_bytes: usize, is_larger: Option<bool>) {
        self.on_mark_passed();
        self.pending_query = Some(SizeQuery { limit_bytes, is_larger });
    }

    /// Records that the state is encoded. An encoding without a preceding size query is not for a comparison.
    pub(crate) fn on_encode(&mut self, encoded_bytes: usize) {
        let Some(query) = self.pending_query.take() else { return };
        let is_large = |bytes: usize| bytes > LARGE_STATE_FACTOR * query.limit_bytes;
        if self.was_encoded_at_previous_mark && is_large(self.last_encoded_bytes) && is_large(encoded_bytes) {
            self.violation = Some("encodes a large state at each comparison");
        }
        self.last_encoded_bytes = encoded_bytes;
        self.was_encoded_at_previous_mark = true;
    }

    /// Records that the node has passed the mark. If the size query is still pending, it has not encoded the state.
    pub(crate) fn on_mark_passed(&mut self) {
        let Some(query) = self.pending_query.take() else { return };
        let is_small = query.is_larger == Some(false) && self.last_encoded_bytes <= query.limit_bytes;
        if is_small {
            self.violation = Some("does not compare a small state");
        }
        self.was_encoded_at_previous_mark = false;
    }
}
