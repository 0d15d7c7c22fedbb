//! A timer for a deadline that changes with almost every step.
//!
//! Tokio wakes its reactor with a system call whenever a timer is set before all others. A leader's deadline moves between
//! the next heartbeat and the next millisecond with each write. So this timer stays set when the deadline moves back, and is
//! set again if it fires early.

use core::pin::Pin;

use tokio::time::{Instant, Sleep, sleep_until};

pub(super) struct Timer(Pin<Box<Sleep>>);

impl Timer {
    pub(super) fn new() -> Timer {
        Timer(Box::pin(sleep_until(Instant::now())))
    }

    /// Waits until `deadline`. This is cancel safe.
    pub(super) async fn wait_until(&mut self, deadline: Instant) {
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
    async fn timer_fires_at_its_last_deadline() {
        for abandoned in [2, 5, 9].map(Duration::from_secs) {
            let (mut timer, began) = (Timer::new(), Instant::now());
            timeout(Duration::from_secs(1), timer.wait_until(began + abandoned)).await.unwrap_err();
            timer.wait_until(began + Duration::from_secs(5)).await;
            assert_eq!(began.elapsed(), Duration::from_secs(5));
        }
    }
}
