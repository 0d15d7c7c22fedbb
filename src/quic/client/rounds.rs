//! Rounds: a producer sends the batches of all its partitions together.
//!
//! For a small batch, the fixed costs, such as the packet and the disk sync, exceed the cost of the records. So while batches are in
//! flight, those of other partitions wait and grow, and are sent together when the earlier ones are acknowledged. An idle producer
//! never waits, and neither does a full batch.

use core::time::Duration;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use crate::base::primitives::lock;
use crate::quic::signal::{SetOnDrop, Signal};

/// Maximum time that a round waits for the previous round, which a distant or stalled partition may delay.
const PREVIOUS_ROUND_TIMEOUT: Duration = Duration::from_millis(20);

/// The rounds of one producer.
#[derive(Default)]
pub(super) struct Rounds {
    /// The last round that has begun. It cannot be upgraded once that round is complete.
    last_round: Mutex<Weak<Round>>,
}

/// Batches that are sent together. The round is complete when all of them have dropped it.
pub(super) struct Round {
    /// Raises its signal when the round is dropped.
    completion_guard: SetOnDrop<bool>,
    /// Raised when the previous round is complete. `None` if it already was when this round began.
    previous_completion: Option<Signal<bool>>,
    /// Time at which the round is sent even if the previous round is not complete.
    send_deadline: Instant,
    /// Whether the round's batches are being sent, so that no further batch can join.
    is_sent: AtomicBool,
}

impl Rounds {
    /// Joins the next round, and waits until it is time to send. The caller holds the round until its batch has ended.
    pub(super) async fn wait_to_send(&self) -> Arc<Round> {
        let round = self.join_open_round();
        if let Some(previous_completion) = &round.previous_completion {
            let _ = timeout_at(round.send_deadline, previous_completion.wait_until_raised()).await;
        }
        // Let the callers whose records were just acknowledged queue their next records.
        yield_now().await;
        // Let the writers that receive those records join this round.
        yield_now().await;
        round.is_sent.store(true, Ordering::Relaxed);
        round
    }

    /// Returns the round that has not been sent yet, and begins one if there is none.
    fn join_open_round(&self) -> Arc<Round> {
        let mut last_round = lock(&self.last_round);
        let previous_completion = match last_round.upgrade() {
            Some(open_round) if !open_round.is_sent.load(Ordering::Relaxed) => return open_round,
            Some(sent_round) => Some(sent_round.completion_guard.signal.clone()),
            None => None,
        };
        let completion_guard = Signal::new(false).set_on_drop(true);
        let send_deadline = Instant::now() + PREVIOUS_ROUND_TIMEOUT;
        let round = Arc::new(Round {
            completion_guard,
            previous_completion,
            send_deadline,
            is_sent: AtomicBool::new(false),
        });
        *last_round = Arc::downgrade(&round);
        round
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn batches_are_sent_together_and_a_stalled_batch_delays_them_once() {
        let rounds = Rounds::default();
        let began = Instant::now();
        let _stuck = rounds.wait_to_send().await;
        assert_eq!(began.elapsed(), Duration::ZERO);
        let (first, second) = tokio::join!(rounds.wait_to_send(), rounds.wait_to_send());
        assert!(Arc::ptr_eq(&first, &second));
        tokio::join!(rounds.wait_to_send(), async { drop((first, second)) });
        assert_eq!(began.elapsed(), PREVIOUS_ROUND_TIMEOUT);
    }
}
