//! Reads the next segment of a [scrub](super::scrub) pass in the background, during the pause before its step.
//!
//! Writes wait for a step, and reading a segment takes as long as dozens of them. So a step skips a segment that the job has
//! found intact. It reads any other one again, because it must not act on an old finding while the disk is failing.

use std::sync::mpsc;

use super::current::SegmentInfo;
use super::folder::DynFolder;
use super::position_cache::scan_segment;
use super::positions::BatchPositions;

/// Runs one such job at a time.
pub(super) struct ScrubAhead {
    folder: Box<dyn DynFolder>,
    job: Option<Job>,
}

struct Job {
    segment_number: u64,
    /// Receives whether the segment is intact, when the job has released the directory.
    is_intact: mpsc::Receiver<bool>,
}

impl ScrubAhead {
    pub(super) fn new(folder: Box<dyn DynFolder>) -> ScrubAhead {
        ScrubAhead { folder, job: None }
    }

    /// Starts to read a segment, unless that was begun already.
    pub(super) fn start(&mut self, owner_hash: u64, segment: SegmentInfo) {
        if self.is_reading(segment.number) {
            return;
        }
        self.join();
        let (sender, receiver) = mpsc::channel();
        let folder = self.folder.share();
        self.job = Some(Job { segment_number: segment.number, is_intact: receiver });
        self.folder.run(Box::new(move || {
            let positions = scan_segment(&*folder, owner_hash, &segment);
            drop(folder);
            let _ = sender.send(positions.is_ok_and(|positions| is_intact(&positions)));
        }));
    }

    /// Returns whether the job finds a segment intact. Waits for it if it reads that one.
    pub(super) fn confirms_intact(&mut self, segment_number: u64) -> bool {
        self.is_reading(segment_number) && self.join() == Some(true)
    }

    fn is_reading(&self, segment_number: u64) -> bool {
        self.job.as_ref().is_some_and(|job| job.segment_number == segment_number)
    }

    /// Waits for the job, and returns whether it has found its segment intact. Returns `None` if no job has run.
    fn join(&mut self) -> Option<bool> {
        let job = self.job.take()?;
        self.folder.wait_for_jobs();
        job.is_intact.recv().ok()
    }
}

fn is_intact(positions: &BatchPositions) -> bool {
    positions.corrections.is_empty() && !positions.has_damage && !positions.has_placeholders
}

/// Releases the directory, so that it can be opened again at once.
impl Drop for ScrubAhead {
    fn drop(&mut self) {
        self.join();
    }
}
