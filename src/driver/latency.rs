//! Measures the latencies of a node's requests and disk writes, for its metrics and for the [`Vitals`] in its health reply.
//!
//! The event loop passes in the times that it reads for each step, so a measurement costs no additional clock read.

use core::time::Duration;

use metrics::{Histogram, histogram};

use crate::base::primitives::{saturating_u64, to_u64, to_usize};
use crate::base::time::Instant;
use crate::node::Vitals;

/// Length of a period. The vitals cover the current one and the one before it.
const PERIOD_DURATION: Duration = Duration::from_secs(5);
/// Number of histogram buckets between two consecutive powers of two, in microseconds.
const BUCKETS_PER_DOUBLING: u64 = 4;
/// Number of buckets. The last one begins at two hours.
const BUCKET_COUNT: usize = 128;

/// An operation whose latency is measured.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Operation {
    /// A command, from its arrival to its reply.
    Commit,
    /// A linearizable query, from its arrival to its reply.
    Read,
    /// A batch of records, from its arrival to its acknowledgement.
    Produce,
    /// A write to the disk, until it is durable.
    Sync,
}

/// The recent measurements of one node.
pub(super) struct Latencies {
    current: Box<Period>,
    previous: Box<Period>,
    /// The histograms of the `metrics` crate. They cannot be read back, so the periods count their own buckets.
    histograms: PerOperation<Histogram>,
}

/// The measurements of one [`PERIOD_DURATION`].
struct Period {
    started_at: Instant,
    request_count: u64,
    /// The number of measurements in each bucket. See [`bucket_of`].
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
        Latencies {
            current: Period::new_boxed(now),
            previous: Period::new_boxed(now),
            histograms: register_histograms(),
        }
    }

    /// Begins a new period if one is due.
    pub(super) fn rotate_if_due(&mut self, now: Instant) {
        let elapsed = now.saturating_since(self.current.started_at);
        if elapsed < PERIOD_DURATION {
            return;
        }
        let ended_period = core::mem::replace(&mut self.current, Period::new_boxed(now));
        // After two periods or more, the measurements are too old to keep.
        self.previous = if elapsed < 2 * PERIOD_DURATION { ended_period } else { Period::new_boxed(now) };
        // Register them again, because the application may have installed its metrics recorder after it started the node.
        self.histograms = register_histograms();
    }

    pub(super) fn count_requests(&mut self, count: u64) {
        self.current.request_count += count;
    }

    pub(super) fn record(&mut self, operation: Operation, duration: Duration) {
        self.current.bucket_counts.get_mut(operation)[bucket_of(duration)] += 1;
        self.histograms.get(operation).record(duration.as_secs_f64());
    }

    /// Sets the request rate and the 99th percentiles in `vitals`.
    pub(super) fn fill_vitals(&self, now: Instant, vitals: &mut Vitals) {
        // At least a second, so that the first requests do not yield a huge rate.
        let elapsed = now.saturating_since(self.previous.started_at).max(Duration::from_secs(1));
        let elapsed_millis = saturating_u64(elapsed.as_millis());
        let request_count = self.previous.request_count + self.current.request_count;
        vitals.requests_per_second = (request_count * 1000).div_ceil(elapsed_millis);
        vitals.commit_p99 = self.p99(Operation::Commit);
        vitals.read_p99 = self.p99(Operation::Read);
        vitals.produce_p99 = self.p99(Operation::Produce);
        vitals.sync_p99 = self.p99(Operation::Sync);
    }

    /// Returns the 99th percentile, rounded up to the end of its bucket, or `None` if there are no measurements.
    fn p99(&self, operation: Operation) -> Option<Duration> {
        let periods = [&self.previous, &self.current];
        let count_in_bucket = |bucket: usize| -> u64 {
            periods.iter().map(|period| u64::from(period.bucket_counts.get(operation)[bucket])).sum()
        };
        let total_count: u64 = (0..BUCKET_COUNT).map(count_in_bucket).sum();
        let one_percent_count = total_count / 100;
        // Sum the buckets from the slowest down, until they hold more than 1% of the measurements.
        let mut tail_count = 0;
        for bucket in (0..BUCKET_COUNT).rev() {
            tail_count += count_in_bucket(bucket);
            if tail_count > one_percent_count {
                return Some(upper_bound_of(bucket));
            }
        }
        None
    }
}

impl Period {
    fn new_boxed(started_at: Instant) -> Box<Period> {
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

/// Returns the index of the bucket for a duration. The buckets are log-linear, as in an HDR histogram:
///
/// ```text
///   microseconds   0..8   8..16   16..32   32..64   and so on
///   buckets        0..8   8..12   12..16   16..20
///   width in µs    1      2       4        8
/// ```
fn bucket_of(duration: Duration) -> usize {
    let micros = saturating_u64(duration.as_micros());
    // No bucket is narrower than one microsecond.
    let width_log2 = if micros < BUCKETS_PER_DOUBLING { 0 } else { (micros / BUCKETS_PER_DOUBLING).ilog2() };
    // The lower bound of the bucket, as a multiple of its width.
    let lower_bound_in_widths = micros >> width_log2;
    // That multiple halves whenever the width doubles, so each doubling adds an offset, which keeps the indexes consecutive.
    let bucket = u64::from(width_log2) * BUCKETS_PER_DOUBLING + lower_bound_in_widths;
    to_usize(bucket).min(BUCKET_COUNT - 1)
}

/// Returns the exclusive upper bound of a bucket. This inverts [`bucket_of`].
fn upper_bound_of(bucket: usize) -> Duration {
    let bucket = to_u64(bucket);
    // The first `2 * BUCKETS_PER_DOUBLING` buckets are all one microsecond wide.
    let width_log2 = (bucket / BUCKETS_PER_DOUBLING).saturating_sub(1);
    let lower_bound_in_widths = bucket - width_log2 * BUCKETS_PER_DOUBLING;
    Duration::from_micros((lower_bound_in_widths + 1) << width_log2)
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
            latencies.count_requests(1);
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
