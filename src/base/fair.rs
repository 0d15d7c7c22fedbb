//! A queue in which flows, such as partitions, get equal shares of bytes.
//!
//! This is fair queueing (Demers, Keshav and Shenker, SIGCOMM 1989). Each item has a start and an end in *virtual time*, whose
//! unit is bytes: it starts where the previous item of its flow ends, and lasts for its size. Items leave in the order of their
//! ends, so those of one flow keep their order. A flow that was idle starts at the queue's current virtual time, which never
//! passes the start of a waiting item (Goyal, Vin and Cheng, 1996).
//!
//! A flow is *quiet* if it has no item in the queue, and has used at most 16 KiB more than its share. FQ-CoDel (RFC 8290) calls
//! such a flow sparse. Its next item leaves near its start instead of at its end, and so overtakes the backlog of all other
//! flows, even if it is large. The later items of the flow still wait for that end.

use core::ops::Range;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;

/// Bytes by which a quiet flow may be ahead of its share.
const QUIET_LEAD_BYTES_MAX: u64 = 16 * 1024;
/// The item of a quiet flow is delayed by its size divided by this, so that the smaller of two such items leaves first.
const QUIET_DELAY_DIVISOR: u64 = 1024;

/// Identifies an item in its queue. Items leave in the order of their keys.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub(crate) struct QueueKey {
    /// Virtual time at which the item leaves.
    virtual_time: u64,
    /// Sequence number of the item, which breaks ties.
    sequence: u64,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct Queued<F, T> {
    flow: F,
    /// Virtual times at which the item starts and ends.
    span: Range<u64>,
    item: T,
}

/// A queue of items of type `T`, each of which belongs to a flow of type `F`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(crate) struct FairQueue<F: Ord, T> {
    items: SortedMap<QueueKey, Queued<F, T>>,
    /// Virtual start time and sequence number of each item.
    item_starts: BTreeSet<(u64, u64)>,
    /// Number of items of each flow that has any.
    item_counts: SortedMap<F, usize>,
    /// Virtual time at which the last item of each flow ends. An entry is removed after the queue's virtual time has reached it.
    flow_ends: SortedMap<F, u64>,
    /// The entries of `flow_ends`, ordered by time.
    flows_by_end: BTreeSet<(u64, F)>,
    /// The current virtual time.
    virtual_time: u64,
    /// Sequence number of the last item that was queued.
    sequence: u64,
}

impl<F: Ord, T> Default for FairQueue<F, T> {
    fn default() -> FairQueue<F, T> {
        FairQueue {
            items: SortedMap::new(),
            item_starts: BTreeSet::new(),
            item_counts: SortedMap::new(),
            flow_ends: SortedMap::new(),
            flows_by_end: BTreeSet::new(),
            virtual_time: 0,
            sequence: 0,
        }
    }
}

impl<F: Copy + Ord, T> FairQueue<F, T> {
    pub(crate) fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Queues an item of this many bytes.
    pub(crate) fn push(&mut self, flow: F, bytes: usize, item: T) -> QueueKey {
        let may_be_quiet = true;
        self.push_with_hint(flow, bytes, item, may_be_quiet)
    }

    /// Like [`FairQueue::push`], but treats the flow as quiet only if `may_be_quiet`.
    ///
    /// Pass `false` for a flow with a backlog outside this queue. A long round trip spaces its items out, so it can look quiet.
    pub(crate) fn push_with_hint(&mut self, flow: F, bytes: usize, item: T, may_be_quiet: bool) -> QueueKey {
        self.sequence += 1;
        let end = self.advance_flow_end(flow, to_u64(bytes));
        let start = end - to_u64(bytes);
        let is_quiet = may_be_quiet
            && start <= self.virtual_time + QUIET_LEAD_BYTES_MAX
            && !self.item_counts.contains_key(&flow);
        let departure_time = if is_quiet {
            let quiet_delay = QUIET_LEAD_BYTES_MAX + to_u64(bytes) / QUIET_DELAY_DIVISOR;
            end.min(start + quiet_delay)
        } else {
            end
        };
        let key = QueueKey { virtual_time: departure_time, sequence: self.sequence };
        *self.item_counts.entry(flow).or_default() += 1;
        self.item_starts.insert((start, self.sequence));
        self.items.insert(key, Queued { flow, span: start..end, item });
        key
    }

    /// Takes the next item.
    pub(crate) fn pop(&mut self) -> Option<T> {
        self.pop_if(|_| true)
    }

    /// Takes the next item, if it satisfies a condition.
    pub(crate) fn pop_if(&mut self, is_wanted: impl FnOnce(&T) -> bool) -> Option<T> {
        let (&key, queued) = self.items.first_key_value()?;
        if !is_wanted(&queued.item) {
            return None;
        }
        let Queued { span, item, .. } = self.remove_item(key)?;
        // The virtual time advances to the end of the item, but never past the start of an item that still waits.
        let reached_time = match self.item_starts.first() {
            Some(&(earliest_start, _sequence)) => span.end.min(earliest_start),
            None => span.end,
        };
        self.virtual_time = self.virtual_time.max(reached_time);
        // Forget flows whose end has passed. Each item adds at most one flow, so forgetting two per item keeps up.
        for _ in 0..2 {
            if let Some(&(end, flow)) = self.flows_by_end.first()
                && end <= self.virtual_time
            {
                self.flows_by_end.remove(&(end, flow));
                self.flow_ends.remove(&flow);
            }
        }
        Some(item)
    }

    /// Takes an item from any place in the queue. If its flow has no other item, the bytes that the flow has used are forgotten.
    #[cfg(any(test, feature = "quic-base"))]
    pub(crate) fn remove(&mut self, key: QueueKey) -> Option<T> {
        let Queued { flow, item, .. } = self.remove_item(key)?;
        if !self.item_counts.contains_key(&flow)
            && let Some(end) = self.flow_ends.remove(&flow)
        {
            self.flows_by_end.remove(&(end, flow));
        }
        Some(item)
    }

    #[cfg(feature = "quic-base")]
    pub(crate) fn get_mut(&mut self, key: QueueKey) -> Option<&mut T> {
        self.items.get_mut(&key).map(|queued| &mut queued.item)
    }

    fn remove_item(&mut self, key: QueueKey) -> Option<Queued<F, T>> {
        let queued = self.items.remove(&key)?;
        self.item_starts.remove(&(queued.span.start, key.sequence));
        // Decrement the flow's count. A count of zero is not stored.
        if let Some(item_count) = self.item_counts.remove(&queued.flow)
            && item_count > 1
        {
            self.item_counts.insert(queued.flow, item_count - 1);
        }
        Some(queued)
    }

    /// Counts bytes that a flow has used beyond those of its items. Nothing is counted while the queue is empty.
    pub(crate) fn charge(&mut self, flow: F, bytes: usize) {
        if !self.is_empty() && bytes > 0 {
            self.advance_flow_end(flow, to_u64(bytes));
        }
    }

    /// Credits a flow with bytes that were counted for an item but not used, unless the flow has another item in the queue.
    pub(crate) fn refund(&mut self, flow: F, bytes: usize) {
        if bytes > 0
            && let Some(end) = self.flow_ends.get_mut(&flow)
            && !self.item_counts.contains_key(&flow)
        {
            self.flows_by_end.remove(&(*end, flow));
            *end = end.saturating_sub(to_u64(bytes));
            self.flows_by_end.insert((*end, flow));
        }
    }

    /// Postpones the virtual end time of a flow by `bytes`, and returns the new end.
    fn advance_flow_end(&mut self, flow: F, bytes: u64) -> u64 {
        let mut start = self.virtual_time;
        if let Some(&previous_end) = self.flow_ends.get(&flow) {
            self.flows_by_end.remove(&(previous_end, flow));
            start = start.max(previous_end);
        }
        let end = start.saturating_add(bytes);
        self.flows_by_end.insert((end, flow));
        self.flow_ends.insert(flow, end);
        end
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_item_of_a_quiet_flow_overtakes_a_backlog() {
        let mut queue = FairQueue::default();
        for flow in 0..64 {
            queue.push(flow, 256_000, flow);
        }
        for busy in 0..60 {
            assert_eq!(queue.pop(), Some(busy));
            queue.charge(busy, 1_000_000);
            // Only some of the flows have more.
            if busy % 4 == 0 {
                queue.push(busy, 256_000, busy);
            }
            queue.push(99, 100, 99);
            assert_eq!(queue.pop(), Some(99));
        }
    }

    #[test]
    fn small_item_overtakes_flows_that_have_one_item_at_a_time() {
        for bytes in [16_000, 60_000, 256_000] {
            let mut queue = FairQueue::default();
            for flow in 0..64 {
                queue.push(flow, bytes, flow);
            }
            for _ in 0..1000 {
                let busy = queue.pop().unwrap();
                queue.push(busy, bytes, busy);
                queue.push(99, 100, 99);
                assert_eq!(queue.pop(), Some(99));
            }
        }
    }

    #[test]
    fn large_item_of_a_quiet_flow_overtakes_a_backlog_but_its_next_one_waits() {
        let mut queue = FairQueue::default();
        for flow in (0..64).cycle().take(64 * 8) {
            queue.push(flow, 256_000, flow);
        }
        (0..70).for_each(|_| _ = queue.pop());
        // A small item comes first, whose size was overestimated.
        queue.push(99, 500_000, 99);
        assert_eq!(queue.pop(), Some(99));
        queue.refund(99, 499_900);
        let mut overtaken_by = || {
            queue.push(99, 1_000_000, 99);
            core::iter::from_fn(|| queue.pop()).take_while(|flow| *flow != 99).count()
        };
        assert_eq!(overtaken_by(), 0);
        assert!(overtaken_by() > 64 * 4);
    }

    #[test]
    fn flows_get_equal_bytes_whatever_the_size_of_their_items() {
        let mut queue = FairQueue::default();
        let mut served = [0_usize; 3];
        // The last flow underestimates its items.
        let sizes = [(1000, 0), (50_000, 0), (1000, 99_000)];
        for (flow, (bytes, _)) in sizes.into_iter().enumerate() {
            queue.push(flow, bytes, flow);
        }
        for _ in 0..10_000 {
            let flow = queue.pop().unwrap();
            let (bytes, more) = sizes[flow];
            queue.charge(flow, more);
            served[flow] += bytes + more;
            queue.push(flow, bytes, flow);
        }
        assert!(served.iter().all(|bytes| bytes.abs_diff(served[0]) < served[0] / 10), "{served:?}");
    }

    #[test]
    fn items_of_one_flow_keep_their_order_and_past_flows_are_forgotten() {
        let mut queue = FairQueue::default();
        let turns =
            [(900, 'a'), (0, 'b'), (5, 'c'), (0, 'd')].map(|(bytes, item)| queue.push(0, bytes, item));
        assert_eq!(queue.remove(turns[2]), Some('c'));
        assert_eq!(String::from_iter(core::iter::from_fn(|| queue.pop())), "abd");
        for flow in 1..1000 {
            queue.push(flow, 10, 'e');
            queue.pop();
        }
        assert!(queue.flow_ends.len() <= 1 && queue.item_counts.is_empty());
    }
}
