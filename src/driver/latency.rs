//! Measures the requests and the writes of a node, for the histograms and for its [`Vitals`].
//!
//! The event loop passes the times that it has read anyway, so a measurement reads no clock.

use core::time::Duration;

use metrics::{Histogram, histogram};

use crate::base::primitives::{saturating_u64, to_u64, to_usize};
use crate::base::time::Instant;
use crate::node::Vitals;

/// Length of a period. The vitals cover the current one and the one before it.
const PERIOD_DURATION: Duration = Duration::from_secs(5);
/// Each power of two of microseconds is divided into this many buckets.
const BUCKETS_PER_DOUBLING: u64 = 4;
/// Number of buckets. The last one begins at two hours.
const BUCKET_COUNT: usize = 128;

/// What has taken the time.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Operation {
    Commit,
    Read,
    Produce,
    Sync,
}

/// The recent measurements of one node.
pub(super) struct Latencies {
    current: Box<Period>,
    previous: Box<Period>,
    histograms: PerOperation<Histogram>,
}

struct Period {
    started_at: Instant,
    request_count: u64,
    bucket_counts: PerOperation<[u32; BUCKET_COUNT]>,
}

struct PerOperation<T> {
    commit: T,
    read: T,
    produce: T,
    sync: T,
}

impl Latencies {
    pub(super) fn new(now: Instant) -> Latencies {
        Latencies { current: Period::new(now), previous: Period::new(now), histograms: register_histograms() }
    }

    /// Begins a new period if one is due.
    pub(super) fn rotate_if_due(&mut self, now: Instant) {
        let elapsed = now.saturating_since(self.current.started_at);
        if elapsed < PERIOD_DURATION {
            return;
        }
        let ended_period = core::mem::replace(&mut self.current, Period::new(now));
        // After two periods or more, the measurements are too old to keep.
        self.previous = if elapsed < 2 * PERIOD_DURATION { ended_period } else { Period::new(now) };
        // The application may have installed its recorder after it started the node.
        self.histograms = register_histograms();
    }

    pub(super) fn count_request(&mut self) {
        self.current.request_count += 1;
    }

    pub(super) fn record(&mut self, operation: Operation, duration: Duration) {
        self.current.bucket_counts.get_mut(operation)[bucket_of(duration)] += 1;
        self.histograms.get(operation).record(duration.as_secs_f64());
    }

    /// Sets the rate and the percentiles.
    pub(super) fn fill_vitals(&self, now: Instant, vitals: &mut Vitals) {
        // At least a second, so that the first requests do not yield a huge rate.
        let elapsed_millis =
            saturating_u64(now.saturating_since(self.previous.started_at).as_millis()).max(1000);
        let request_count = self.previous.request_count + self.current.request_count;
        vitals.requests_per_second = (request_count * 1000).div_ceil(elapsed_millis);
        vitals.commit_p99 = self.p99(Operation::Commit);
        vitals.read_p99 = self.p99(Operation::Read);
        vitals.produce_p99 = self.p99(Operation::Produce);
        vitals.sync_p99 = self.p99(Operation::Sync);
    }

    fn p99(&self, operation: Operation) -> Option<Duration> {
        let periods = [&self.previous, &self.current];
        let count_in_bucket = |bucket: usize| -> u64 {
            periods.iter().map(|period| u64::from(period.bucket_counts.get(operation)[bucket])).sum()
        };
        let total_count: u64 = (0..BUCKET_COUNT).map(count_in_bucket).sum();
        let mut tail_count = 0;
        for bucket in (0..BUCKET_COUNT).rev() {
            tail_count += count_in_bucket(bucket);
            // The slowest 1% of the measurements end in this bucket.
            if tail_count > total_count / 100 {
                return Some(upper_bound_of(bucket));
            }
        }
        None
    }
}

impl Period {
    fn new(started_at: Instant) -> Box<Period> {
        let empty_buckets = [0; BUCKET_COUNT];
        let bucket_counts = PerOperation {
            commit: empty_buckets,
            read: empty_buckets,
            produce: empty_buckets,
            sync: empty_buckets,
        };
        Box::new(Period { started_at, request_count: 0, bucket_counts })
    }
}

impl<T> PerOperation<T> {
    fn get(&self, operation: Operation) -> &T {
        match operation {
            Operation::Commit => &self.commit,
            Operation::Read => &self.read,
            Operation::Produce => &self.produce,
            Operation::Sync => &self.sync,
        }
    }

    fn get_mut(&mut self, operation: Operation) -> &mut T {
        match operation {
            Operation::Commit => &mut self.commit,
            Operation::Read => &mut self.read,
            Operation::Produce => &mut self.produce,
            Operation::Sync => &mut self.sync,
        }
    }
}

fn register_histograms() -> PerOperation<Histogram> {
    PerOperation {
        commit: histogram!("rivven_commit_duration_seconds"),
        read: histogram!("rivven_read_duration_seconds"),
        produce: histogram!("rivven_produce_duration_seconds"),
        sync: histogram!("rivven_sync_duration_seconds"),
    }
}

/// Returns the bucket for a duration. The buckets are log-linear, as in an HDR histogram.
fn bucket_of(duration: Duration) -> usize {
    let micros = saturating_u64(duration.as_micros());
    // A bucket is `1 << shift` microseconds wide. The shift leaves the highest three bits, which select it within its doubling.
    let width_log2 = micros.max(BUCKETS_PER_DOUBLING).ilog2() - BUCKETS_PER_DOUBLING.ilog2();
    to_usize(u64::from(width_log2) * BUCKETS_PER_DOUBLING + (micros >> width_log2)).min(BUCKET_COUNT - 1)
}

/// Returns the shortest time that is too long for a bucket.
fn upper_bound_of(bucket: usize) -> Duration {
    let width_log2 = (to_u64(bucket) / BUCKETS_PER_DOUBLING).saturating_sub(1);
    Duration::from_micros((to_u64(bucket) - width_log2 * BUCKETS_PER_DOUBLING + 1) << width_log2)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vitals(latencies: &mut Latencies, seconds: u64) -> Vitals {
        let now = Instant::ORIGIN + Duration::from_secs(seconds);
        let mut vitals = Vitals::default();
        latencies.rotate_if_due(now);
        latencies.fill_vitals(now, &mut vitals);
        vitals
    }

    #[test]
    fn bucket_rounds_up_by_at_most_a_quarter() {
        for micros in (4..5000).chain([1 << 20, 999_999_999]) {
            let duration = Duration::from_micros(micros);
            let end = upper_bound_of(bucket_of(duration));
            assert!(duration < end && end <= duration * 5 / 4, "{duration:?} became {end:?}");
        }
        assert_eq!([Duration::ZERO, Duration::MAX].map(bucket_of), [0, BUCKET_COUNT - 1]);
    }

    #[test]
    fn percentile_ignores_the_slowest_hundredth_and_old_periods() {
        let mut latencies = Latencies::new(Instant::ORIGIN);
        for micros in [1000; 198].into_iter().chain([60_000; 2]) {
            latencies.count_request();
            latencies.record(Operation::Read, Duration::from_micros(micros));
        }
        let recent = vitals(&mut latencies, 5);
        assert_eq!(recent.read_p99, Some(Duration::from_micros(1024)));
        assert_eq!((recent.commit_p99, recent.requests_per_second), (None, 40));
        latencies.record(Operation::Read, Duration::from_micros(60_000));
        assert_eq!(vitals(&mut latencies, 6).read_p99, Some(Duration::from_micros(65_536)));
        assert_eq!(vitals(&mut latencies, 16), Vitals::default());
    }
}
