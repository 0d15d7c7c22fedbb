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

/// Errors of a file that can still be written in place, such as a bind mount.
const REPLACE_UNSUPPORTED_ERRORS: [ErrorKind; 4] = [
    ErrorKind::ResourceBusy,
    ErrorKind::PermissionDenied,
    ErrorKind::ReadOnlyFilesystem,
    ErrorKind::CrossesDevices,
];

/// Position up to which a topic was printed.
#[derive(Default, Deserialize, Serialize)]
pub struct PositionFile {
    topic: String,
    /// The next offset of each partition. Earlier versions know only this, and users may edit it.
    partitions: SortedMap<u32, u64>,
    /// The complete position in each partition's log. It counts only if its offset equals the one in `partitions`.
    #[serde(default)]
    logs: SortedMap<u32, RecordPosition>,
    /// `None` if the position is not stored.
    #[serde(skip)]
    path: Option<PathBuf>,
    #[serde(skip)]
    is_dirty: bool,
}

impl PositionFile {
    pub fn read(path: Option<&Path>, topic: &str) -> Result<PositionFile, Failure> {
        let empty_file = PositionFile { topic: topic.to_owned(), ..PositionFile::default() };
        let Some(path) = path else { return Ok(empty_file) };
        let to_failure = |error: &dyn std::fmt::Display| Failure(format!("{}: {error}", path.display()));
        let to_write_failure =
            |error: io::Error| to_failure(&format_args!("cannot store a position there: {error}"));
        let empty_file =
            PositionFile { path: Some(resolve_writable_path(path).map_err(to_write_failure)?), ..empty_file };
        let text = std::fs::read_to_string(path).map_err(|error| to_failure(&error))?;
        // An editor may have added a byte order mark.
        let text = text.trim_start_matches('\u{feff}').trim();
        if text.is_empty() {
            return Ok(empty_file);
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
        Ok(PositionFile { path: empty_file.path, ..stored_file })
    }

    pub fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Returns the position for the number of this partition. It may be one in an earlier topic of the same name.
    pub fn position(&self, partition: PartitionId) -> Option<RecordPosition> {
        let offset = Offset::new(*self.partitions.get(&partition.number)?);
        match self.logs.get(&partition.number) {
            Some(stored_position)
                if stored_position.partition().number == partition.number
                    && stored_position.offset() == offset =>
            {
                Some(stored_position.clone())
            }
            _ => Some(RecordPosition::new(partition, offset)),
        }
    }

    pub fn set_position(&mut self, position: RecordPosition) {
        let partition_number = position.partition().number;
        if self.logs.get(&partition_number) != Some(&position) {
            self.is_dirty = true;
        }
        self.partitions.insert(partition_number, position.offset().value());
        self.logs.insert(partition_number, position);
    }

    /// Replaces the file, if the position has changed.
    pub fn write_if_dirty(&mut self) -> Result<(), Failure> {
        if !self.is_dirty {
            return Ok(());
        }
        self.is_dirty = false;
        let Some(path) = &self.path else { return Ok(()) };
        let json = serde_json::to_vec(self)?;
        let write_result = match std::fs::metadata(path) {
            // A device such as `/dev/null` must stay what it is.
            Ok(metadata) if !metadata.is_file() => Ok(()),
            _ => match replace_atomically(path, &json) {
                Err(error) if REPLACE_UNSUPPORTED_ERRORS.contains(&error.kind()) => {
                    overwrite_in_place(path, json)
                }
                replace_result => replace_result,
            },
        };
        write_result.map_err(|error| Failure(format!("{}: {error}", path.display())))
    }
}

/// Creates the file if it is missing, and returns its path without symbolic links. Fails if it cannot be written.
fn resolve_writable_path(path: &Path) -> io::Result<PathBuf> {
    let open_result = File::options().append(true).create(true).open(path);
    let resolved_path = path.canonicalize();
    match (open_result, resolved_path) {
        (Ok(_), resolved_path) => resolved_path,
        // A read-only file can still be replaced.
        (Err(_), Ok(resolved_path)) if resolved_path.is_file() => {
            replace_atomically(&resolved_path, &std::fs::read(&resolved_path)?)?;
            Ok(resolved_path)
        }
        (Err(error), _) => Err(error),
    }
}

/// Replaces a file atomically.
fn replace_atomically(path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary_path = path.with_added_extension("new");
    let mut file = File::create(&temporary_path)?;
    // Some file systems have no permissions.
    let _ = std::fs::metadata(path).and_then(|old_metadata| file.set_permissions(old_metadata.permissions()));
    let replace_result = file
        .write_all(content)
        .and_then(|()| file.sync_data())
        .and_then(|()| std::fs::rename(&temporary_path, path));
    if replace_result.is_err() {
        let _ = std::fs::remove_file(&temporary_path);
    }
    replace_result
}

/// Overwrites a file that cannot be replaced, such as a bind mount. It is padded instead of truncated, so it is never empty.
fn overwrite_in_place(path: &Path, mut content: Vec<u8>) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    content.resize(content.len().max(to_usize(file.metadata()?.len())), b' ');
    file.write_all(&content)?;
    file.sync_data()
}
