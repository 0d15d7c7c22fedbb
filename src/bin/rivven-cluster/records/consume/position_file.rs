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
const IRREPLACEABLE: [ErrorKind; 4] = [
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
    has_changed: bool,
}

impl PositionFile {
    pub fn read(path: Option<&Path>, topic: &str) -> Result<PositionFile, Failure> {
        let new = PositionFile { topic: topic.to_owned(), ..PositionFile::default() };
        let Some(path) = path else { return Ok(new) };
        let problem = |error: &dyn std::fmt::Display| Failure(format!("{}: {error}", path.display()));
        let unwritable = |error: io::Error| problem(&format_args!("cannot store a position there: {error}"));
        let new = PositionFile { path: Some(writable_target(path).map_err(unwritable)?), ..new };
        let text = std::fs::read_to_string(path).map_err(|error| problem(&error))?;
        // An editor may have added a byte order mark.
        let text = text.trim_start_matches('\u{feff}').trim();
        if text.is_empty() {
            return Ok(new);
        }
        let found: PositionFile = serde_json::from_str(text).map_err(|error| {
            problem(&format_args!("this is no position file ({error}): use another file"))
        })?;
        if found.topic != topic {
            return Err(problem(&format_args!(
                "the file has a position in topic {:?}: use another file",
                found.topic
            )));
        }
        Ok(PositionFile { path: new.path, ..found })
    }

    pub fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Returns the position for the number of this partition. It may be one in an earlier topic of the same name.
    pub fn position(&self, id: PartitionId) -> Option<RecordPosition> {
        let offset = Offset::new(*self.partitions.get(&id.number)?);
        match self.logs.get(&id.number) {
            Some(stored) if stored.partition().number == id.number && stored.offset() == offset => {
                Some(stored.clone())
            }
            _ => Some(RecordPosition::new(id, offset)),
        }
    }

    pub fn record(&mut self, position: RecordPosition) {
        let number = position.partition().number;
        if self.logs.get(&number) != Some(&position) {
            self.has_changed = true;
        }
        self.partitions.insert(number, position.offset().value());
        self.logs.insert(number, position);
    }

    /// Replaces the file, if the position has changed.
    pub fn write(&mut self) -> Result<(), Failure> {
        if !self.has_changed {
            return Ok(());
        }
        self.has_changed = false;
        let Some(path) = &self.path else { return Ok(()) };
        let json = serde_json::to_vec(self)?;
        let written = match std::fs::metadata(path) {
            // A device such as `/dev/null` must stay what it is.
            Ok(found) if !found.is_file() => Ok(()),
            _ => match replace(path, &json) {
                Err(error) if IRREPLACEABLE.contains(&error.kind()) => overwrite(path, json),
                replaced => replaced,
            },
        };
        written.map_err(|error| Failure(format!("{}: {error}", path.display())))
    }
}

/// Creates the file if it is missing, and returns its path without symbolic links. Fails if it cannot be written.
fn writable_target(path: &Path) -> io::Result<PathBuf> {
    let opened = File::options().append(true).create(true).open(path);
    let target = path.canonicalize();
    match (opened, target) {
        (Ok(_), target) => target,
        // A read-only file can still be replaced.
        (Err(_), Ok(target)) if target.is_file() => {
            replace(&target, &std::fs::read(&target)?)?;
            Ok(target)
        }
        (Err(error), _) => Err(error),
    }
}

/// Replaces a file atomically.
fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let temporary = path.with_added_extension("new");
    let mut file = File::create(&temporary)?;
    // Some file systems have no permissions.
    let _ = std::fs::metadata(path).and_then(|old| file.set_permissions(old.permissions()));
    let replaced = file
        .write_all(content)
        .and_then(|()| file.sync_data())
        .and_then(|()| std::fs::rename(&temporary, path));
    if replaced.is_err() {
        let _ = std::fs::remove_file(&temporary);
    }
    replaced
}

/// Overwrites a file that cannot be replaced, such as a bind mount. It is padded instead of truncated, so it is never empty.
fn overwrite(path: &Path, mut content: Vec<u8>) -> io::Result<()> {
    let mut file = File::options().write(true).open(path)?;
    content.resize(content.len().max(to_usize(file.metadata()?.len())), b' ');
    file.write_all(&content)?;
    file.sync_data()
}
