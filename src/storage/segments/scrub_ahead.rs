//! Reads the next segment of a [scrub](super::scrub) pass in the background, during the pause before its step.
//!
//! Writes wait for a step, and reading a segment takes as long as dozens of them. So a step skips a segment that the job has
//! found intact. It reads any other one again, because it must not act on an old finding while the disk is failing.

use std::sync::mpsc;

use super::current::Full;
use super::folder::AnyFolder;
use super::heads::Heads;
use super::heads_cache::scan;

/// Runs one such job at a time.
pub(super) struct ScrubAhead {
    folder: Box<dyn AnyFolder>,
    /// The number of the segment, and a channel that closes when the job has released the directory.
    job: Option<(u64, mpsc::Receiver<bool>)>,
}

impl ScrubAhead {
    pub(super) fn new(folder: Box<dyn AnyFolder>) -> ScrubAhead {
        ScrubAhead { folder, job: None }
    }

    /// Starts to read a segment, unless that was begun already.
    pub(super) fn begin(&mut self, owner: u64, full: Full) {
        if self.has(full.number) {
            return;
        }
        self.finish();
        let (result, job) = mpsc::channel();
        let folder = self.folder.share();
        self.job = Some((full.number, job));
        self.folder.run(Box::new(move || {
            let heads = scan(&*folder, owner, &full);
            drop(folder);
            let _ = result.send(heads.is_ok_and(|heads| is_intact(&heads)));
        }));
    }

    /// Returns whether the job finds a segment intact. Waits for it if it reads that one.
    pub(super) fn finds_intact(&mut self, segment: u64) -> bool {
        self.has(segment) && self.finish() == Some(true)
    }

    fn has(&self, segment: u64) -> bool {
        self.job.as_ref().is_some_and(|(number, _)| *number == segment)
    }

    fn finish(&mut self) -> Option<bool> {
        let (_, job) = self.job.take()?;
        self.folder.wait_for_jobs();
        job.recv().ok()
    }
}

fn is_intact(heads: &Heads) -> bool {
    heads.corrections.is_empty() && !heads.has_damage && !heads.has_placeholders
}

/// Releases the directory, so that it can be opened again at once.
impl Drop for ScrubAhead {
    fn drop(&mut self) {
        self.finish();
    }
}
