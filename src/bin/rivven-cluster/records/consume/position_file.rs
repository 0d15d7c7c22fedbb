//! The file of `consume --position`.

use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use rivven_cluster::client::RecordPosition;
use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::sorted_map::SortedMap;
use serde::{Deserialize, Serialize};

use crate::output::Failure;

/// Errors with which the atomic replacement of a file can fail although it is writable in place, as for a bind mount.
const REPLACE_UNSUPPORTED_ERRORS: [ErrorKind; 4] = [
    ErrorKind::ResourceBusy,
    ErrorKind::PermissionDenied,
    ErrorKind::ReadOnlyFilesystem,
    ErrorKind::CrossesDevices,
];

/// The positions up to which the partitions of a topic were printed. The file stores them as JSON.
#[derive(Default, Deserialize, Serialize)]
pub struct PositionFile {
    topic: String,
    /// The next offset to read, by partition number. Earlier releases know only this field, and users may edit it.
    partitions: SortedMap<u32, u64>,
    /// The *full position* by partition number: the offset with the leader epochs that detect a diverged log. It is ignored
    /// if its offset differs from that in `partitions`.
    #[serde(default)]
    logs: SortedMap<u32, RecordPosition>,
    /// `None` without `--position`, so that the positions are kept only in memory.
    #[serde(skip)]
    path: Option<PathBuf>,
    /// Whether a position has changed since the last write.
    #[serde(skip)]
    is_dirty: bool,
}

impl PositionFile {
    /// Reads the file, and creates it if it is missing. Fails if it is not writable, or belongs to another topic.
    ///
    /// Without a `path`, the positions are kept only in memory.
    pub fn read_or_create(path: Option<&Path>, topic: &str) -> Result<PositionFile, Failure> {
        let empty_file = PositionFile { topic: topic.to_owned(), ..PositionFile::default() };
        let Some(path) = path else { return Ok(empty_file) };
        let to_failure = |error: &dyn std::fmt::Display| Failure(format!("{}: {error}", path.display()));
        let resolved_path = resolve_writable_path(path)
            .map_err(|error| to_failure(&format_args!("cannot store a position there: {error}")))?;
        let text = std::fs::read_to_string(path).map_err(|error| to_failure(&error))?;
        // An editor may have added a byte order mark.
        let text = text.trim_start_matches('\u{feff}').trim();
        if text.is_empty() {
            return Ok(PositionFile { path: Some(resolved_path), ..empty_file });
        }
        let stored_file: PositionFile = serde_json::from_str(text).map_err(|error| {
            to_failure(&format_args!("this is no position file ({error}): use another file"))
        })?;
        if stored_file.topic != topic {
            return Err(to_failure(&format_args!(
                "the file has a position in topic {:?}: use another file",
                stored_file.topic
            )));
        }
        Ok(PositionFile { path: Some(resolved_path), ..stored_file })
    }

    pub fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Looks up a position by partition number alone, so the result may belong to a deleted topic of the same name.
    pub fn position(&self, partition: PartitionId) -> Option<RecordPosition> {
        let stored_offset = self.partitions.get(&partition.number)?;
        let offset = Offset::new(*stored_offset);
        if let Some(full_position) = self.logs.get(&partition.number)
            && full_position.partition().number == partition.number
            && full_position.offset() == offset
        {
            return Some(full_position.clone());
        }
        Some(RecordPosition::new(partition, offset))
    }

    pub fn set_position(&mut self, position: RecordPosition) {
        let partition_number = position.partition().number;
        if self.logs.get(&partition_number) != Some(&position) {
            self.is_dirty = true;
        }
        self.partitions.insert(partition_number, position.offset().value());
        self.logs.insert(partition_number, position);
    }

    /// Writes the file if a position has changed.
    pub fn write_if_dirty(&mut self) -> Result<(), Failure> {
        if !self.is_dirty {
            return Ok(());
        }
        self.is_dirty = false;
        let Some(path) = &self.path else { return Ok(()) };
        let json = serde_json::to_vec(self)?;
        // A device such as `/dev/null` must not be replaced by a regular file.
        if std::fs::metadata(path).is_ok_and(|metadata| !metadata.is_file()) {
            return Ok(());
        }
        let write_result = match replace_atomically(path, &json) {
            Err(error) if REPLACE_UNSUPPORTED_ERRORS.contains(&error.kind()) => {
                overwrite_in_place(path, json)
            }
            result => result,
        };
        write_result.map_err(|error| Failure(format!("{}: {error}", path.display())))
    }
}

/// Creates the file if it is missing, and returns its path without symbolic links. Fails if it cannot be written.
fn resolve_writable_path(path: &Path) -> io::Result<PathBuf> {
    let Err(open_error) = File::options().append(true).create(true).open(path) else {
        return path.canonicalize();
    };
    match path.canonicalize() {
        Ok(resolved_path) if resolved_path.is_file() => {
            // A read-only file may still be replaceable. To find out, replace it with its own content.
            replace_atomically(&resolved_path, &std::fs::read(&resolved_path)?)?;
            Ok(resolved_path)
        }
        Ok(_) | Err(_) => Err(open_error),
    }
}

/// Writes a temporary file, and renames it to `path`.
fn replace_atomically(path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary_path = path.with_added_extension("new");
    let mut file = File::create(&temporary_path)?;
    if let Ok(old_metadata) = std::fs::metadata(path) {
        // This fails on file systems without permissions.
        let _ = file.set_permissions(old_metadata.permissions());
    }
    let replace_result = file
        .write_all(content)
        .and_then(|()| file.sync_data())
        .and_then(|()| std::fs::rename(&temporary_path, path));
    if replace_result.is_err() {
        let _ = std::fs::remove_file(&temporary_path);
    }
    replace_result
}

/// Overwrites a file, and pads it with spaces to its old length. If it were truncated instead, a crash could leave it empty.
fn overwrite_in_place(path: &Path, mut content: Vec<u8>) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    let old_len = to_usize(file.metadata()?.len());
    if content.len() < old_len {
        content.resize(old_len, b' ');
    }
    file.write_all(&content)?;
    file.sync_data()
}
