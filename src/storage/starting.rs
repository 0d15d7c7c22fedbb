//! Progress reports during a slow startup. The node cannot answer requests yet, so it logs them and writes them to a
//! file.
#![expect(clippy::disallowed_types, reason = "a start takes real time")]

use core::cell::Cell;
use core::time::Duration;
use std::path::Path;
use std::time::Instant;

use super::folder::{Bytes as _, Folder, SystemFolder};
use super::segments::Progress;

/// Name of the file in the data directory that holds the latest report.
const REPORT_FILE_NAME: &str = "starting";
/// Time before the first report, and between two reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Age after which a report is ignored, because the process that wrote it has probably been killed.
const REPORT_AGE_MAX: Duration = Duration::from_secs(30);

/// Reports the progress of a slow startup as `tracing` warnings and in a file, which is removed on drop.
pub struct StartReport {
    folder: SystemFolder,
    /// Time of the last report, or of `begin` before the first one.
    last_report_at: Cell<Instant>,
}

impl StartReport {
    /// Starts reporting for the node in this data directory.
    #[must_use]
    pub fn begin(folder: &SystemFolder) -> StartReport {
        StartReport { folder: folder.share(), last_report_at: Cell::new(Instant::now()) }
    }

    /// Reports progress, at most once every two seconds and not in the first two.
    pub fn note(&self, progress: Progress) {
        if self.last_report_at.get().elapsed() < REPORT_INTERVAL {
            return;
        }
        self.last_report_at.set(Instant::now());
        let Progress { read, segments } = progress;
        let text = format!("the node is starting, and has read {read} of {segments} files of its log");
        tracing::warn!("{text}");
        // The node must start even if the file cannot be written, for example on a full disk.
        let _ = self.folder.create(REPORT_FILE_NAME).and_then(|mut file| file.write(0, text.as_bytes()));
    }

    /// Returns the latest report if a node is starting in this data directory.
    #[must_use]
    #[expect(clippy::disallowed_methods, reason = "this is the folder of the system")]
    pub fn read(data_directory: &Path) -> Option<String> {
        let path = data_directory.join(REPORT_FILE_NAME);
        let modified_at = path.metadata().ok()?.modified().ok()?;
        // A modification time in the future, after a clock step, counts as now.
        let age = modified_at.elapsed().unwrap_or_default();
        let text = std::fs::read_to_string(path).ok()?;
        // The file is empty between its creation and the write.
        let is_current = age < REPORT_AGE_MAX && !text.is_empty();
        is_current.then_some(text)
    }
}

impl Drop for StartReport {
    fn drop(&mut self) {
        let _ = self.folder.remove(REPORT_FILE_NAME);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_is_reported_only_during_a_slow_startup() {
        let folder = tempfile::tempdir().unwrap();
        let report = StartReport::begin(&SystemFolder::claim(folder.path()).unwrap());
        report.note(Progress { read: 1, segments: 9 });
        assert_eq!(StartReport::read(folder.path()), None);
        report.last_report_at.set(Instant::now() - REPORT_INTERVAL);
        report.note(Progress { read: 2, segments: 9 });
        assert!(StartReport::read(folder.path()).unwrap().contains("2 of 9"));
        drop(report);
        assert_eq!(StartReport::read(folder.path()), None);
    }

    #[test]
    fn empty_or_stale_report_is_ignored() {
        let folder = tempfile::tempdir().unwrap();
        let mut file = SystemFolder::of_others(folder.path()).create(REPORT_FILE_NAME).unwrap();
        assert_eq!(StartReport::read(folder.path()), None);
        file.write(0, b"report").unwrap();
        assert_eq!(StartReport::read(folder.path()).unwrap(), "report");
        file.set_modified(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(StartReport::read(folder.path()), None);
    }
}
