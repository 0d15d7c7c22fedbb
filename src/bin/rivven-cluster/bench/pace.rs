//! Decides when the callers send: in a closed loop, or at a fixed rate.
//!
//! A *caller* is a task that has one request in flight at a time. A closed loop sends nothing while the cluster stalls, so its
//! percentiles omit most of a stall (coordinated omission). At a fixed rate, each request has an intended time, and its latency
//! counts from then, even if no caller was free to send it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use rivven_cluster::primitives::to_u64;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep_until};

use crate::output::Failure;

/// Shortest sleep of the thread in [`release_permits`]. More wake-ups would take CPU time from the nodes.
const SLEEP_MIN: Duration = Duration::from_micros(250);
/// Time by which requests may fall behind their schedule before the measurement fails.
const LAG_MAX: Duration = Duration::from_secs(5);

/// How many requests a run sends, and when.
#[derive(Clone, Copy, Debug)]
pub enum Pacing {
    /// A closed loop for this time.
    Timed(Duration),
    /// A closed loop in which each caller pauses before each request.
    TimedWithPauses { duration: Duration, pause: Duration },
    /// A closed loop of this many requests.
    RequestCount(u64),
    /// This many requests per second, for this many seconds.
    FixedRate { per_second: u32, seconds: u64 },
}

/// The progress of a run, which its callers share.
pub struct Pacer {
    pacing: Pacing,
    pub started_at: Instant,
    /// Index of the next request of the run, whichever caller sends it.
    next_request_index: AtomicU64,
    /// At a fixed rate, one permit for each request that is due. It is closed once all requests are due.
    due_permits: Semaphore,
}

impl Pacer {
    pub fn start(pacing: Pacing) -> Arc<Pacer> {
        let pacer = Arc::new(Pacer {
            pacing,
            started_at: Instant::now(),
            next_request_index: AtomicU64::new(0),
            due_permits: Semaphore::new(0),
        });
        if let Pacing::FixedRate { per_second, seconds } = pacing {
            let request_count = seconds * u64::from(per_second);
            let weak_pacer = Arc::downgrade(&pacer);
            // A thread keeps the schedule, because Tokio's timers would add up to two milliseconds to each latency.
            std::thread::spawn(move || release_permits(&weak_pacer, per_second, request_count));
        }
        pacer
    }

    /// Waits until an idle caller may send its next request.
    ///
    /// Returns the time from which the latency of that request counts, or `None` at the end of the run.
    pub async fn wait_to_send(&self, idle_since: Instant) -> Result<Option<Instant>, Failure> {
        match self.pacing {
            Pacing::Timed(duration) => {
                let run_ends_at = self.started_at + duration;
                Ok(if idle_since < run_ends_at { Some(idle_since) } else { None })
            }
            Pacing::TimedWithPauses { duration, pause } => {
                let run_ends_at = self.started_at + duration;
                let pause_ends_at = idle_since + pause;
                sleep_until(pause_ends_at.min(run_ends_at)).await;
                Ok(if pause_ends_at < run_ends_at { Some(Instant::now()) } else { None })
            }
            Pacing::RequestCount(request_count) => {
                let request_index = self.take_request_index();
                Ok(if request_index < request_count { Some(idle_since) } else { None })
            }
            Pacing::FixedRate { per_second, seconds } => {
                // The semaphore is closed once all requests are due, so after an error there is nothing to wait for.
                if let Ok(permit) = self.due_permits.acquire().await {
                    permit.forget();
                }
                let request_index = self.take_request_index();
                let request_count = seconds * u64::from(per_second);
                if request_index >= request_count {
                    return Ok(None);
                }
                let intended_at = self.intended_send_time(request_index, per_second);
                if idle_since > intended_at + LAG_MAX {
                    return Err(Failure(format!(
                        "requests are {LAG_MAX:?} behind the rate of {per_second} per second; lower --rate, or raise --clients"
                    )));
                }
                Ok(Some(intended_at))
            }
        }
    }

    fn take_request_index(&self) -> u64 {
        self.next_request_index.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns when a request is due. The first one is due one interval after the start.
    fn intended_send_time(&self, request_index: u64, per_second: u32) -> Instant {
        self.started_at + Duration::from_secs(request_index + 1) / per_second
    }
}

/// Adds a permit for each request when it is due, until all are due or the pacer is dropped.
fn release_permits(weak_pacer: &Weak<Pacer>, per_second: u32, request_count: u64) {
    let mut released_count = 0;
    while let Some(pacer) = weak_pacer.upgrade() {
        let now = Instant::now();
        let newly_due_count = (released_count..request_count)
            .take_while(|request_index| pacer.intended_send_time(*request_index, per_second) <= now)
            .count();
        pacer.due_permits.add_permits(newly_due_count);
        released_count += to_u64(newly_due_count);
        if released_count == request_count {
            pacer.due_permits.close();
            return;
        }
        let next_due_at = pacer.intended_send_time(released_count, per_second);
        std::thread::sleep((next_due_at - now).max(SLEEP_MIN));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn latency_counts_from_the_intended_time_however_late_the_caller_is() {
        let pacer = Pacer::start(Pacing::FixedRate { per_second: 4, seconds: 1 });
        let mut times = Vec::new();
        while let Some(intended_at) = pacer.wait_to_send(pacer.started_at + LAG_MAX).await.unwrap() {
            assert!(intended_at <= Instant::now(), "no request is sent early");
            times.push((intended_at - pacer.started_at).as_millis());
        }
        assert_eq!(times, [250, 500, 750, 1000]);
    }

    #[tokio::test(start_paused = true)]
    async fn pause_is_no_part_of_the_latency() {
        let pacer = Pacer::start(Pacing::TimedWithPauses {
            duration: Duration::from_secs(1),
            pause: Duration::from_millis(300),
        });
        let mut times = Vec::new();
        while let Some(sent_at) = pacer.wait_to_send(Instant::now()).await.unwrap() {
            times.push((sent_at - pacer.started_at).as_millis());
        }
        assert_eq!((times, pacer.started_at.elapsed().as_millis()), (vec![300, 600, 900], 1000));
    }

    #[tokio::test]
    async fn rate_that_cannot_be_sustained_fails() {
        let pacer = Pacer::start(Pacing::FixedRate { per_second: 1000, seconds: 1 });
        let failure = pacer.wait_to_send(pacer.started_at + 2 * LAG_MAX).await.unwrap_err();
        assert!(failure.0.contains("lower --rate"), "{failure}");
    }
}
