//! The callers of one stream that wait for replies, and their deadlines.
//!
//! A caller has neither a channel nor a timer. It leaves its waker in this table, and takes its outcome from there. One timer serves
//! the whole stream. It is set for the earliest deadline, and is not moved when that request is answered, so it rarely changes.

use core::task::{Poll, Waker};
use core::time::Duration;

use tokio::time::Instant;

use crate::base::primitives::saturating_u32;
use crate::base::sorted_map::SortedMap;
use crate::node::Reply;

/// Minimum time between two scans for expired requests, for each request in the table. It bounds their share of the CPU time.
const SCAN_PAUSE_PER_REQUEST: Duration = Duration::from_micros(1);

/// Why a request has ended without a reply.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum NoReply {
    TimedOut,
    StreamEnded,
}

enum Slot {
    Waiting { deadline: Option<Instant>, waker: Waker },
    Ended(Result<Reply, NoReply>),
}

/// The requests whose callers have yet to take their outcomes. The methods that end requests collect the wakers, so that the callers
/// are woken after the lock on this table is released.
#[derive(Default)]
pub(super) struct PendingReplies {
    /// By request ID.
    slots: SortedMap<u64, Slot>,
    /// When to call [`expire`](Self::expire).
    timer_at: Option<Instant>,
}

impl PendingReplies {
    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn timer_at(&self) -> Option<Instant> {
        self.timer_at
    }

    /// Adds a request. Returns whether [`timer_at`](Self::timer_at) has changed.
    pub(super) fn insert(&mut self, id: u64, deadline: Option<Instant>, waker: Waker) -> bool {
        self.slots.insert(id, Slot::Waiting { deadline, waker });
        let Some(deadline) = deadline else { return false };
        let is_earliest = self.timer_at.is_none_or(|timer_at| deadline < timer_at);
        if is_earliest {
            self.timer_at = Some(deadline);
        }
        is_earliest
    }

    /// Removes a request and returns its outcome, if it has ended.
    pub(super) fn poll(&mut self, id: u64, current_waker: &Waker) -> Poll<Result<Reply, NoReply>> {
        match self.slots.remove(&id).expect("only its caller removes a request") {
            Slot::Ended(outcome) => Poll::Ready(outcome),
            Slot::Waiting { deadline, mut waker } => {
                waker.clone_from(current_waker);
                self.slots.insert(id, Slot::Waiting { deadline, waker });
                Poll::Pending
            }
        }
    }

    /// Removes a request whose caller no longer waits.
    pub(super) fn cancel(&mut self, id: u64) {
        self.slots.remove(&id);
    }

    /// Ends a request with its reply, unless it has timed out or was cancelled.
    pub(super) fn complete(&mut self, id: u64, reply: Reply, wakers: &mut Vec<Waker>) {
        if let Some(slot) = self.slots.get_mut(&id) {
            slot.end(Ok(reply), wakers);
        }
    }

    /// Ends the requests whose deadlines have passed, and sets the timer for the others.
    pub(super) fn expire(&mut self, now: Instant, wakers: &mut Vec<Waker>) {
        self.timer_at = None;
        for (_id, slot) in &mut self.slots {
            let Slot::Waiting { deadline: Some(deadline), .. } = *slot else { continue };
            if deadline <= now {
                slot.end(Err(NoReply::TimedOut), wakers);
            } else if self.timer_at.is_none_or(|timer_at| deadline < timer_at) {
                self.timer_at = Some(deadline);
            }
        }
        let next_scan_at = now + SCAN_PAUSE_PER_REQUEST * saturating_u32(self.slots.len());
        self.timer_at = self.timer_at.map(|timer_at| timer_at.max(next_scan_at));
    }

    /// Ends all requests, because no more replies can arrive.
    pub(super) fn fail_all(&mut self, wakers: &mut Vec<Waker>) {
        for (_id, slot) in &mut self.slots {
            slot.end(Err(NoReply::StreamEnded), wakers);
        }
    }
}

impl Slot {
    /// Sets the outcome, unless there is one.
    fn end(&mut self, outcome: Result<Reply, NoReply>, wakers: &mut Vec<Waker>) {
        if matches!(self, Slot::Waiting { .. })
            && let Slot::Waiting { waker, .. } = core::mem::replace(self, Slot::Ended(outcome))
        {
            wakers.push(waker);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timer_follows_the_earliest_deadline_and_the_first_outcome_stays() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut pending = PendingReplies::default();
        let moves_timer = [(1, 5), (2, 9), (3, 2), (4, 7)]
            .map(|(id, seconds)| pending.insert(id, Some(at(seconds)), Waker::noop().clone()));
        assert_eq!((moves_timer, pending.timer_at()), ([true, false, true, false], Some(at(2))));

        let mut wakers = Vec::new();
        pending.complete(1, Reply::Expired, &mut wakers);
        pending.cancel(4);
        pending.expire(at(5), &mut wakers);
        pending.complete(3, Reply::Expired, &mut wakers);
        pending.complete(4, Reply::Expired, &mut wakers);
        assert_eq!((wakers.len(), pending.timer_at()), (2, Some(at(9))));
        assert_eq!(pending.poll(2, Waker::noop()), Poll::Pending);

        pending.fail_all(&mut wakers);
        let outcomes = [Ok(Reply::Expired), Err(NoReply::StreamEnded), Err(NoReply::TimedOut)];
        assert_eq!([1, 2, 3].map(|id| pending.poll(id, Waker::noop())), outcomes.map(Poll::Ready));
        assert_eq!((wakers.len(), pending.len()), (3, 0));
    }
}
