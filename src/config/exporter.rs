//! Collects the metrics of a process for Prometheus.
//!
//! `metrics_exporter_prometheus` keeps each sample of a histogram in memory until it is scraped, which adds more than 1 % to
//! the cost of a read. So the histograms of this library are counted here, in fixed buckets, and all other metrics go to that crate.

use core::fmt::Write as _;
use core::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::Arc;

use metrics::{Counter, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};

use crate::driver::meter::{self, BUCKETS, Metric};

/// A [`Recorder`] that renders its metrics for Prometheus. Clones share their metrics.
#[derive(Clone)]
pub(super) struct Exporter {
    /// Records all metrics except the histograms of this library.
    fallback: Arc<PrometheusRecorder>,
    /// One entry for each histogram of this library.
    histograms: Arc<[Arc<BucketedHistogram>]>,
}

struct BucketedHistogram {
    metric: Metric,
    /// Number of samples in each bucket, not cumulative. [`BUCKETS`] has the inclusive upper bounds, and the last bucket is `+Inf`.
    counts: [AtomicU64; BUCKETS.len() + 1],
    /// Sum of all samples, as the bits of an `f64`.
    sum_bits: AtomicU64,
}

impl Exporter {
    /// Becomes the recorder of this process. Returns `None` if the application has installed one.
    pub(super) fn install() -> Option<Exporter> {
        let exporter = Exporter::new();
        metrics::set_global_recorder(exporter.clone()).ok()?;
        Some(exporter)
    }

    fn new() -> Exporter {
        let histogram_metrics = meter::list().into_iter().filter(|metric| metric.is_histogram);
        let new_histogram = |metric| {
            Arc::new(BucketedHistogram { metric, counts: Default::default(), sum_bits: AtomicU64::new(0) })
        };
        Exporter {
            fallback: Arc::new(PrometheusBuilder::new().build_recorder()),
            histograms: histogram_metrics.map(new_histogram).collect(),
        }
    }

    /// Returns all metrics in the text format.
    pub(super) fn render(&self) -> String {
        let mut text = self.fallback.handle().render();
        for histogram in self.histograms.iter() {
            histogram.render(&mut text);
        }
        text
    }
}

impl Recorder for Exporter {
    fn describe_counter(&self, name: KeyName, unit: Option<Unit>, description: SharedString) {
        self.fallback.describe_counter(name, unit, description);
    }

    fn describe_gauge(&self, name: KeyName, unit: Option<Unit>, description: SharedString) {
        self.fallback.describe_gauge(name, unit, description);
    }

    fn describe_histogram(&self, name: KeyName, unit: Option<Unit>, description: SharedString) {
        self.fallback.describe_histogram(name, unit, description);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        self.fallback.register_counter(key, metadata)
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.fallback.register_gauge(key, metadata)
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        match self.histograms.iter().find(|histogram| histogram.metric.name == key.name()) {
            Some(histogram) => Histogram::from_arc(Arc::<BucketedHistogram>::clone(histogram)),
            None => self.fallback.register_histogram(key, metadata),
        }
    }
}

impl BucketedHistogram {
    fn render(&self, text: &mut String) {
        let Metric { name, meaning: help, .. } = self.metric;
        let _ = writeln!(text, "# HELP {name} {help}\n# TYPE {name} histogram");
        let bounds = BUCKETS.iter().map(ToString::to_string).chain(["+Inf".to_owned()]);
        let mut cumulative_count = 0;
        for (bound, count) in bounds.zip(&self.counts) {
            cumulative_count += count.load(Relaxed);
            let _ = writeln!(text, "{name}_bucket{{le=\"{bound}\"}} {cumulative_count}");
        }
        let _ = writeln!(
            text,
            "{name}_sum {}\n{name}_count {cumulative_count}\n",
            f64::from_bits(self.sum_bits.load(Relaxed))
        );
    }
}

impl HistogramFn for BucketedHistogram {
    fn record(&self, value: f64) {
        let bucket = BUCKETS.partition_point(|bound| *bound < value);
        self.counts[bucket].fetch_add(1, Relaxed);
        self.sum_bits.update(Relaxed, Relaxed, |bits| (f64::from_bits(bits) + value).to_bits());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_cumulative_and_include_their_bounds() {
        let exporter = Exporter::new();
        metrics::with_local_recorder(&exporter, || {
            for seconds in [0.25, 0.5, 64.0] {
                metrics::histogram!("rivven_read_duration_seconds").record(seconds);
            }
            metrics::histogram!("of_the_application").record(1.0);
        });
        let text = exporter.render();
        for line in [
            "_bucket{le=\"0.1\"} 0",
            "_bucket{le=\"0.25\"} 1",
            "_bucket{le=\"10\"} 2",
            "_bucket{le=\"+Inf\"} 3",
            "_sum 64.75",
            "_count 3",
        ] {
            assert!(text.contains(&format!("\nrivven_read_duration_seconds{line}\n")), "{line}: {text}");
        }
        assert!(text.contains("of_the_application_count 1"), "{text}");
    }
}
