//! A timer for a deadline that changes with almost every step.
//!
//! Tokio wakes its reactor with a system call whenever a timer is set before all others. A leader's deadline moves between
//! the next heartbeat and the next millisecond with each write. So this timer stays set when the deadline moves back, and is
//! set again if it fires early.

use core::pin::Pin;

use tokio::task::yield_now;
use tokio::time::{Instant, Sleep, sleep_until};

/// When the next step is due.
pub(super) enum Due {
    /// As soon as the other tasks have run. A deadline that has just passed would wait for tokio's next millisecond.
    Now,
    At(Instant),
}

pub(super) struct Timer(Pin<Box<Sleep>>);

impl Timer {
    pub(super) fn new() -> Timer {
        Timer(Box::pin(sleep_until(Instant::now())))
    }

    /// Waits until the next step is due. This is cancel safe.
    pub(super) async fn wait(&mut self, due: Due) {
        let Due::At(deadline) = due else { return yield_now().await };
        if self.0.deadline() < deadline {
            self.0.as_mut().await;
        }
        if self.0.deadline() != deadline {
            self.0.as_mut().reset(deadline);
        }
        self.0.as_mut().await;
    }
}

#[cfg(test)]
mod tests {
    use core::time::Duration;

    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn step_that_is_due_waits_only_for_the_other_tasks() {
        tokio::time::advance(Duration::from_micros(1500)).await;
        let began = Instant::now();
        let other = tokio::spawn(async {});
        Timer::new().wait(Due::Now).await;
        assert!(other.is_finished() && began.elapsed().is_zero());
    }

    #[tokio::test(start_paused = true)]
    async fn timer_fires_at_its_last_deadline() {
        for abandoned in [2, 5, 9].map(Duration::from_secs) {
            let mut timer = Timer::new();
            let began = Instant::now();
            timeout(Duration::from_secs(1), timer.wait(Due::At(began + abandoned))).await.unwrap_err();
            timer.wait(Due::At(began + Duration::from_secs(5))).await;
            assert_eq!(began.elapsed(), Duration::from_secs(5));
        }
    }
}
