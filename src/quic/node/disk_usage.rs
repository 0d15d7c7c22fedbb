//! Samples the use of the file system that holds a data directory.
//!
//! A network file system can block `statvfs`, so it runs on a thread of its own.

use core::time::Duration;
use std::io;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};

use crate::base::primitives::lock;
use crate::node::Vitals;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);

/// The latest sample. Dropping this ends the thread.
pub(super) struct DiskUsageSampler {
    sample: Arc<Mutex<Option<Sample>>>,
    /// The thread ends when this channel is disconnected.
    _stop_sender: Sender<!>,
}

#[derive(Clone, Copy)]
struct Sample {
    used_bytes: u64,
    free_bytes: u64,
}

impl DiskUsageSampler {
    pub(super) fn start(directory: PathBuf) -> io::Result<DiskUsageSampler> {
        let sample = Arc::default();
        let thread_sample: Arc<Mutex<Option<Sample>>> = Arc::clone(&sample);
        let (stop_sender, stop_receiver) = channel();
        std::thread::Builder::new().name("rivven disk usage".to_owned()).spawn(move || {
            loop {
                let new_sample = rustix::fs::statvfs(&directory).ok().map(|stats| Sample {
                    used_bytes: stats.f_blocks.saturating_sub(stats.f_bfree).saturating_mul(stats.f_frsize),
                    free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
                });
                *lock(&thread_sample) = new_sample;
                if stop_receiver.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Disconnected) {
                    return;
                }
            }
        })?;
        Ok(DiskUsageSampler { sample, _stop_sender: stop_sender })
    }

    pub(super) fn fill_vitals(&self, vitals: &mut Vitals) {
        let sample = *lock(&self.sample);
        vitals.disk_used_bytes = sample.map(|sample| sample.used_bytes);
        vitals.disk_free_bytes = sample.map(|sample| sample.free_bytes);
    }
}
