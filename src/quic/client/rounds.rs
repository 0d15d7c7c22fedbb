//! Rounds: a producer sends all of its batches for one node together.
//!
//! The packet, step and disk sync for a small batch cost more than its records. So while batches are in flight to a
//! node, those for its other partitions wait and grow, and are sent together when the earlier ones are acknowledged. An
//! idle producer never waits.

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::time::{Instant, timeout_at};

use crate::id::NodeId;
use crate::quic::signal::{SetOnDrop, Signal};

/// Maximum time that a round waits for the one before, in which a partition may be unable to commit.
const WAIT_MAX: Duration = Duration::from_millis(50);

/// The last round for each node.
#[derive(Default)]
pub(super) struct Rounds(Mutex<BTreeMap<NodeId, Weak<Round>>>);

/// Batches that leave together. The round is over when all of them have dropped it.
pub(super) struct Round {
    over: SetOnDrop<bool>,
    /// Whether the round before is over.
    before: Option<Signal<bool>>,
    leaves_by: Instant,
    has_left: AtomicBool,
}

impl Rounds {
    /// Waits until the next round for this node leaves.
    pub(super) async fn wait(&self, node: NodeId) -> Arc<Round> {
        let round = self.join(node);
        if let Some(before) = &round.before {
            let _ = timeout_at(round.leaves_by, before.raised()).await;
        }
        round.has_left.store(true, Ordering::Relaxed);
        round
    }

    fn join(&self, node: NodeId) -> Arc<Round> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let last = all.entry(node).or_default();
        let before = match last.upgrade() {
            Some(open) if !open.has_left.load(Ordering::Relaxed) => return open,
            before => before.map(|before| before.over.signal.clone()),
        };
        let (over, leaves_by) = (Signal::new(false).set_on_drop(true), Instant::now() + WAIT_MAX);
        let round = Arc::new(Round { over, before, leaves_by, has_left: AtomicBool::new(false) });
        *last = Arc::downgrade(&round);
        round
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn batches_are_sent_together_and_a_stalled_batch_delays_them_once() {
        let (rounds, began) = (Rounds::default(), Instant::now());
        let [node, other] = [1, 2].map(|id| NodeId::new(id).unwrap());
        let _stuck = (rounds.wait(node).await, rounds.wait(other).await);
        assert_eq!(began.elapsed(), Duration::ZERO);
        let (first, second) = tokio::join!(rounds.wait(node), rounds.wait(node));
        assert!(Arc::ptr_eq(&first, &second));
        tokio::join!(rounds.wait(node), async { drop((first, second)) });
        assert_eq!(began.elapsed(), WAIT_MAX);
    }
}
