//! Queue of the outputs that the driver has not taken yet.
//!
//! Most inputs and timeouts produce at most one output, which is stored inline. Only further outputs need memory on the
//! heap. Anti-entropy after a network partition can produce thousands of outputs at once. That is rare, so the memory
//! is released when the queue has been drained.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::Output;

/// Number of outputs for which `overflow` keeps its capacity when the queue has been drained.
const RETAINED_CAPACITY: usize = 64;

/// Outputs, in the order in which they were added.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Outbox {
    /// An output that is older than all in `overflow`. It can be `None` while `overflow` is not empty.
    first: Option<Output>,
    overflow: VecDeque<Output>,
}

impl Outbox {
    pub(super) fn push(&mut self, output: Output) {
        if self.first.is_none() && self.overflow.is_empty() {
            self.first = Some(output);
        } else {
            self.overflow.push_back(output);
        }
    }

    /// Removes and returns the oldest output. If there is none, releases the excess capacity.
    pub(super) fn pop(&mut self) -> Option<Output> {
        let output = self.first.take().or_else(|| self.overflow.pop_front());
        if output.is_none() && self.overflow.capacity() > RETAINED_CAPACITY {
            self.overflow.shrink_to(RETAINED_CAPACITY);
        }
        output
    }

    pub(super) fn clear(&mut self) {
        self.first = None;
        self.overflow.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::swim::Event;

    #[test]
    fn outputs_are_fifo_and_release_memory() {
        let mut outbox = Outbox::default();
        let output = |number| Output::Event(Event::HealthChanged(number));
        outbox.push(output(0));
        outbox.push(output(1));
        assert_eq!(outbox.pop(), Some(output(0)));
        for number in 2..1000 {
            outbox.push(output(number));
        }
        for number in 1..1000 {
            assert_eq!(outbox.pop(), Some(output(number)));
        }
        assert!(outbox.overflow.capacity() > RETAINED_CAPACITY);
        assert_eq!(outbox.pop(), None);
        assert_eq!(outbox.overflow.capacity(), RETAINED_CAPACITY);
    }
}
