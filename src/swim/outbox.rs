//! Queue of the outputs that the driver has not taken yet.
//!
//! Most steps have at most one output, which is stored in the member itself. Only further outputs need memory
//! on the heap. A table comparison after a partition can produce thousands of outputs, and hardly any other
//! step does, so their memory is released afterwards.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::Output;

/// Capacity of the queue that is kept when it is empty.
const RETAINED_CAPACITY: usize = 64;

/// Outputs, in the order in which they were added.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Outbox {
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
