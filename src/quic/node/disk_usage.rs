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

const INTERVAL: Duration = Duration::from_secs(2);

/// The latest sample. Dropping this ends the thread.
pub(super) struct DiskUsage {
    sample: Arc<Mutex<Option<Sample>>>,
    /// The thread ends when this channel is disconnected.
    _running: Sender<!>,
}

#[derive(Clone, Copy)]
struct Sample {
    used_bytes: u64,
    free_bytes: u64,
}

impl DiskUsage {
    pub(super) fn start(directory: PathBuf) -> io::Result<DiskUsage> {
        let sample = Arc::default();
        let latest: Arc<Mutex<Option<Sample>>> = Arc::clone(&sample);
        let (running, stopped) = channel();
        std::thread::Builder::new().name("rivven disk usage".to_owned()).spawn(move || {
            loop {
                let measured = rustix::fs::statvfs(&directory).ok().map(|stats| Sample {
                    used_bytes: stats.f_blocks.saturating_sub(stats.f_bfree).saturating_mul(stats.f_frsize),
                    free_bytes: stats.f_bavail.saturating_mul(stats.f_frsize),
                });
                *lock(&latest) = measured;
                if stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Disconnected) {
                    return;
                }
            }
        })?;
        Ok(DiskUsage { sample, _running: running })
    }

    pub(super) fn fill(&self, vitals: &mut Vitals) {
        let sample = *lock(&self.sample);
        vitals.disk_used_bytes = sample.map(|sample| sample.used_bytes);
        vitals.disk_free_bytes = sample.map(|sample| sample.free_bytes);
    }
}
