//! Samples the used and free space of the file system that holds a data directory.
//!
//! `statvfs` can block on a network file system, so the samples are taken on a dedicated thread.

use core::time::Duration;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};

use crate::base::primitives::lock;
use crate::node::Vitals;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// A handle to the sampling thread. Dropping it ends the thread.
pub(super) struct DiskUsageSampler {
    /// `None` before the first sample, and after `statvfs` has failed.
    latest_sample: Arc<Mutex<Option<Sample>>>,
    /// Nothing is ever sent. The thread ends when this sender is dropped.
    _stop_sender: Sender<!>,
}

impl DiskUsageSampler {
    pub(super) fn start(directory: PathBuf) -> io::Result<DiskUsageSampler> {
        let latest_sample = Arc::new(Mutex::new(None));
        let (stop_sender, stop_receiver) = channel();
        let sampler =
            DiskUsageSampler { latest_sample: Arc::clone(&latest_sample), _stop_sender: stop_sender };
        std::thread::Builder::new().name("rivven disk usage".to_owned()).spawn(move || {
            loop {
                // Measure before locking, so that a reader never waits for the file system.
                let sample = Sample::measure(&directory);
                *lock(&latest_sample) = sample;
                if stop_receiver.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Disconnected) {
                    return;
                }
            }
        })?;
        Ok(sampler)
    }

    /// Copies the latest sample into the node's health report.
    pub(super) fn fill_vitals(&self, vitals: &mut Vitals) {
        let sample = *lock(&self.latest_sample);
        vitals.disk_used_bytes = sample.map(|sample| sample.used_bytes);
        vitals.disk_free_bytes = sample.map(|sample| sample.free_bytes);
    }
}

#[derive(Clone, Copy)]
struct Sample {
    used_bytes: u64,
    /// Like the column "Available" of `df`, this excludes the blocks that are reserved for root.
    free_bytes: u64,
}

impl Sample {
    fn measure(directory: &Path) -> Option<Sample> {
        let stats = rustix::fs::statvfs(directory).ok()?;
        let block_bytes = stats.f_frsize;
        let used_blocks = stats.f_blocks.saturating_sub(stats.f_bfree);
        Some(Sample {
            used_bytes: used_blocks.saturating_mul(block_bytes),
            free_bytes: stats.f_bavail.saturating_mul(block_bytes),
        })
    }
}
