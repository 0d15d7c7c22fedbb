//! [`Volume`]: a tree of directories in the flat [folder](SimFolder) of a host's disk, and the crashes that interrupt its changes.
//!
//! The folder has no subdirectories, so it stores each file under its [normalized path](normalize_path). A directory is stored as
//! an empty file whose path ends with a slash. The root is not stored, and its normalized path is `""`.

use std::io::{self, ErrorKind};
use std::path::{Component, Path};
use std::sync::Arc;

use rivven_cluster::driver::{FileBytes as _, Folder as _};
use rivven_cluster::primitives::lock;

use crate::application::context::Context;
use crate::application::journal::{TEST_HOST, program_lane};
use crate::application::kernel::Kernel;
use crate::cluster::storage::folder::SimFolder;

/// The normalized path of the root directory.
const ROOT_PATH: &str = "";

/// The files of a host, as one of its processes sees them.
#[derive(Clone)]
pub(super) struct Volume {
    context: Arc<Context>,
    kernel: Arc<Kernel>,
    pub(super) folder: SimFolder,
    /// Whether `folder` is a throwaway copy. The destructors of a crashed process get one, so that they cannot change the disk.
    is_scratch: bool,
}

/// What a change does to a file. Some crashes wait for a structural change.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(super) enum ChangeKind {
    WriteOrSync,
    /// Creates, truncates, renames or removes a file or directory.
    Structural,
}

/// The kind of a file.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct FileType {
    is_dir: bool,
}

impl FileType {
    /// Checks whether this is a directory.
    #[must_use]
    pub fn is_dir(&self) -> bool {
        self.is_dir
    }

    /// Checks whether this is a regular file.
    #[must_use]
    pub fn is_file(&self) -> bool {
        !self.is_dir
    }
}

/// The kind and the length of a file.
#[derive(Clone, Debug)]
pub struct Metadata {
    /// `None` for a directory.
    pub(super) length: Option<u64>,
}

#[expect(clippy::len_without_is_empty, reason = "it has the methods of `std::fs::Metadata`")]
impl Metadata {
    /// Returns the length in bytes, which is 0 for a directory.
    #[must_use]
    pub fn len(&self) -> u64 {
        self.length.unwrap_or(0)
    }

    /// Checks whether this is a directory.
    #[must_use]
    pub fn is_dir(&self) -> bool {
        self.length.is_none()
    }

    /// Checks whether this is a regular file.
    #[must_use]
    pub fn is_file(&self) -> bool {
        self.length.is_some()
    }

    /// Returns the kind of the file.
    #[must_use]
    pub fn file_type(&self) -> FileType {
        FileType { is_dir: self.is_dir() }
    }
}

impl Volume {
    /// Returns the files of the host whose code is running.
    pub(super) fn current() -> io::Result<Volume> {
        let (context, kernel) = Context::current()?;
        if kernel.host_id == TEST_HOST {
            let message = "the test has no disk; use files in the program of a host";
            return Err(io::Error::new(ErrorKind::Unsupported, message));
        }
        // The journal knows whose code is running, and reports no live actor while a crashed process unwinds.
        let has_caller_crashed = context.journal.live_actor().is_none();
        let folder = if has_caller_crashed { kernel.scratch_folder() } else { kernel.device().files() };
        Ok(Volume { context, kernel, folder, is_scratch: has_caller_crashed })
    }

    /// Checks whether the code that is running belongs to a process that has crashed.
    pub(super) fn has_caller_crashed(&self) -> bool {
        self.context.journal.live_actor().is_none()
    }

    /// Returns the metadata of a file or directory, or `None` if it does not exist.
    pub(super) fn lookup(&self, path: &str) -> io::Result<Option<Metadata>> {
        if path == ROOT_PATH || self.folder.has_file(&format!("{path}/")) {
            return Ok(Some(Metadata { length: None }));
        }
        if !self.folder.has_file(path) {
            return Ok(None);
        }
        Ok(Some(Metadata { length: Some(self.folder.open(path)?.length()?) }))
    }

    /// Like [`lookup`](Self::lookup), but fails with `NotFound`.
    pub(super) fn metadata(&self, path: &str) -> io::Result<Metadata> {
        self.lookup(path)?.ok_or_else(|| path_error(ErrorKind::NotFound, path))
    }

    /// Fails unless `path` is a directory.
    pub(super) fn check_directory(&self, path: &str) -> io::Result<()> {
        if self.metadata(path)?.is_dir() { Ok(()) } else { Err(path_error(ErrorKind::NotADirectory, path)) }
    }

    /// Fails unless the parent of `path` is a directory. The root is its own parent.
    pub(super) fn check_parent(&self, path: &str) -> io::Result<()> {
        match path.rsplit_once('/') {
            Some((parent, _file_name)) => self.check_directory(parent),
            None => self.check_directory(ROOT_PATH),
        }
    }

    /// Returns the paths of everything below a directory, in ascending order. The paths of directories end with a slash.
    pub(super) fn descendants(&self, path: &str) -> io::Result<Vec<String>> {
        self.check_directory(path)?;
        let prefix = format!("{path}/");
        let mut paths = self.folder.list()?;
        paths.retain(|candidate| candidate.starts_with(&prefix) && *candidate != prefix);
        Ok(paths)
    }

    /// Runs `operation`, and records `description` in the journal. If the process crashes during the change, this unwinds.
    pub(super) fn apply_change(
        &self,
        kind: ChangeKind,
        description: &str,
        operation: impl FnOnce(&SimFolder) -> io::Result<()>,
    ) -> io::Result<()> {
        let Volume { context, kernel, folder, is_scratch } = self;
        let journal = &context.journal;
        journal.unwind_if_crashed();
        // The caller is a destructor that a crashed process would not have run, so the real disk must not change. The change still
        // seems to succeed, because an error could make the destructor panic while it unwinds.
        if self.has_caller_crashed() {
            return if *is_scratch { operation(folder) } else { Ok(()) };
        }
        // The order of destructors at an exit does not follow from the seed, so their changes are not recorded.
        if journal.is_exiting() {
            return operation(folder);
        }
        kernel.record_activity(journal.now_ms());
        journal.update_tally(|tally| tally.file_change_count += 1);
        let lane = program_lane(kernel.host_id);
        let triggered_crash_mode = kernel.record_file_change(kind == ChangeKind::Structural);
        if let Some(crash_mode) = triggered_crash_mode {
            // The process crashes during this change. Earlier operations are complete, and the crash mode decides how much of
            // this one survives. The process never sees its result.
            kernel.complete_disk_operations();
            let _ = operation(folder);
            // Messages that the process has already sent leave the host, but its destructors must send nothing.
            context.messages.flush(kernel.host_id);
            context.connections.end_process(kernel.host_id, crash_mode);
            context.site.network.datagrams.mute();
            journal.record_mid_step_crash(lane, &format!("the crash interrupts this: {description}"));
            journal.unwind_if_crashed();
            // This is reached only if the task was already unwinding.
            return Ok(());
        }
        let result = operation(folder);
        match &result {
            Ok(()) => journal.record_frequent_event(lane, description),
            Err(error) => {
                // Count the error as an effect of the disk fault that has caused it, if there is one.
                lock(&context.site.node_faults).attribute_write_failure(kernel.host_id);
                journal.record_frequent_event(lane, &format!("{description}: {error}"));
            }
        }
        result
    }
}

/// Returns the absolute form of a path, without `.`, `..` or a trailing slash. The root becomes `""`.
pub(super) fn normalize_path(path: &Path) -> io::Result<String> {
    if path.as_os_str().is_empty() {
        return Err(io::Error::new(ErrorKind::NotFound, "the path is empty"));
    }
    let mut normalized = String::new();
    for component in path.components() {
        match component {
            Component::Normal(part) => {
                let Some(name) = part.to_str() else {
                    let message = format!("{} is not UTF-8, which a simulated path must be", path.display());
                    return Err(io::Error::new(ErrorKind::InvalidFilename, message));
                };
                normalized.push('/');
                normalized.push_str(name);
            }
            Component::ParentDir => {
                if let Some(last_slash) = normalized.rfind('/') {
                    normalized.truncate(last_slash);
                }
            }
            Component::Prefix(_) | Component::RootDir | Component::CurDir => {}
        }
    }
    Ok(normalized)
}

/// Returns an error whose message includes a normalized path.
pub(super) fn path_error(kind: ErrorKind, path: &str) -> io::Error {
    io::Error::new(kind, format!("{}: {kind}", if path == ROOT_PATH { "/" } else { path }))
}
