//! Reads the next segment of a [scrub](super::scrub) pass in the background, during the pause before its step.
//!
//! Writes wait for a step, and reading a segment takes as long as dozens of them. A step without a result reads its segment itself.

use std::sync::mpsc;

use super::current::Full;
use super::heads::Heads;
use super::heads_cache::scan;
use crate::storage::folder::Folder;

/// Runs one such job at a time.
pub(super) struct ScrubAhead<F: Folder> {
    folder: F,
    /// The number of the segment, and a channel that closes when the job has released the directory.
    job: Option<(u64, mpsc::Receiver<Heads>)>,
}

impl<F: Folder> ScrubAhead<F> {
    pub(super) fn new(folder: F) -> ScrubAhead<F> {
        ScrubAhead { folder, job: None }
    }

    /// Starts to read a segment, unless that was begun already.
    pub(super) fn begin(&mut self, owner: u64, full: Full) {
        if self.has(full.number) {
            return;
        }
        self.finish();
        let ((result, job), folder) = (mpsc::channel(), self.folder.share());
        self.job = Some((full.number, job));
        self.folder.run(Box::new(move || {
            let heads = scan(&folder, owner, &full);
            drop(folder);
            if let Ok(heads) = heads {
                let _ = result.send(heads);
            }
        }));
    }

    /// Waits for what the job finds in a segment, if it reads that one.
    pub(super) fn take(&mut self, segment: u64) -> Option<Heads> {
        self.has(segment).then(|| self.finish())?
    }

    fn has(&self, segment: u64) -> bool {
        self.job.as_ref().is_some_and(|(number, _)| *number == segment)
    }

    fn finish(&mut self) -> Option<Heads> {
        let (_, job) = self.job.take()?;
        self.folder.wait_for_jobs();
        job.recv().ok()
    }
}

/// Releases the directory, so that it can be opened again at once.
impl<F: Folder> Drop for ScrubAhead<F> {
    fn drop(&mut self) {
        self.finish();
    }
}
