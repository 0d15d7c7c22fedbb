//! Verifies the next segment of the [scrub](super::scrub) in a background job, during the pause between two scrub steps.
//!
//! A step blocks all writes, and reading a segment takes as long as dozens of writes. So a step skips a segment that the job has
//! found intact. If the job has found damage, the step reads the segment again, because the finding may be outdated on a failing
//! disk.

use std::sync::mpsc;

use super::current::SegmentInfo;
use super::folder::DynFolder;
use super::position_cache::scan_segment;
use super::positions::BatchPositions;

/// Verifies one segment at a time in the background.
pub(super) struct ScrubAhead {
    folder: Box<dyn DynFolder>,
    job: Option<Job>,
}

struct Job {
    segment_number: u64,
    /// Receives whether the segment is intact, after the job has dropped its handle to the directory.
    result_receiver: mpsc::Receiver<bool>,
}

impl ScrubAhead {
    pub(super) fn new(folder: Box<dyn DynFolder>) -> ScrubAhead {
        ScrubAhead { folder, job: None }
    }

    /// Starts a job for a segment, unless there is one for it. First waits for any other job, and discards its result.
    pub(super) fn start(&mut self, owner_hash: u64, segment: SegmentInfo) {
        if self.has_job_for(segment.number) {
            return;
        }
        self.join();
        let (result_sender, result_receiver) = mpsc::channel();
        let folder = self.folder.clone_handle();
        self.job = Some(Job { segment_number: segment.number, result_receiver });
        self.folder.run_in_background(Box::new(move || {
            let scan_result = scan_segment(&*folder, owner_hash, &segment);
            // The handle must be gone when `join` returns.
            drop(folder);
            let _ = result_sender.send(scan_result.is_ok_and(|positions| is_intact(&positions)));
        }));
    }

    /// Waits for the job for this segment, and returns whether it has found the segment intact.
    ///
    /// Returns `false` at once if there is no such job.
    pub(super) fn wait_and_confirm_intact(&mut self, segment_number: u64) -> bool {
        self.has_job_for(segment_number) && self.join()
    }

    fn has_job_for(&self, segment_number: u64) -> bool {
        self.job.as_ref().is_some_and(|job| job.segment_number == segment_number)
    }

    /// Waits for the job, if there is one. Returns whether it has found its segment intact.
    fn join(&mut self) -> bool {
        let Some(job) = self.job.take() else { return false };
        self.folder.wait_for_jobs();
        // A job that has ended without a result has verified nothing.
        job.result_receiver.recv().unwrap_or(false)
    }
}

/// Returns whether a scan has found nothing to repair: no flipped bits, no other damage, and no batches without a payload.
fn is_intact(positions: &BatchPositions) -> bool {
    positions.corrections.is_empty() && !positions.has_damage && !positions.has_placeholders
}

/// Waits for the job, whose handle would keep the directory locked.
impl Drop for ScrubAhead {
    fn drop(&mut self) {
        self.join();
    }
}
