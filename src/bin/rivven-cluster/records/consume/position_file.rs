//! The file of `consume --position`.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use rivven_cluster::client::RecordPosition;
use rivven_cluster::id::{Offset, PartitionId};
use serde::{Deserialize, Serialize};

use crate::Failure;

/// Position up to which a topic was printed.
#[derive(Default, Deserialize, Serialize)]
pub struct PositionFile {
    topic: String,
    /// The next offset of each partition. Earlier versions know only this, and users may edit it.
    partitions: BTreeMap<u32, u64>,
    /// The whole positions. One counts only if it has the offset above.
    #[serde(default)]
    logs: BTreeMap<u32, RecordPosition>,
    /// `None` if the position is not stored.
    #[serde(skip)]
    path: Option<PathBuf>,
    #[serde(skip)]
    has_changed: bool,
}

impl PositionFile {
    pub fn read(path: Option<&Path>, topic: &str) -> Result<PositionFile, Failure> {
        let new = PositionFile {
            topic: topic.to_owned(),
            path: path.map(Path::to_owned),
            ..PositionFile::default()
        };
        let Some(path) = path else { return Ok(new) };
        let problem = |error: &dyn std::fmt::Display| Failure(format!("{}: {error}", path.display()));
        let text = match std::fs::read_to_string(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(new),
            read => read.map_err(|error| problem(&error))?,
        };
        let found: PositionFile =
            serde_json::from_str(text.trim_start_matches('\u{feff}')).map_err(|error| problem(&error))?;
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
        let fits =
            |whole: &&RecordPosition| (whole.partition().number, whole.offset()) == (id.number, offset);
        Some(
            self.logs
                .get(&id.number)
                .filter(fits)
                .cloned()
                .unwrap_or_else(|| RecordPosition::new(id, offset)),
        )
    }

    pub fn note(&mut self, position: RecordPosition) {
        let number = position.partition().number;
        self.has_changed |= self.logs.get(&number) != Some(&position);
        self.partitions.insert(number, position.offset().value());
        self.logs.insert(number, position);
    }

    /// Replaces the file, if the position has changed.
    pub fn write(&mut self) -> Result<(), Failure> {
        let has_changed = core::mem::take(&mut self.has_changed);
        let Some(path) = self.path.as_ref().filter(|_| has_changed) else { return Ok(()) };
        let beside = path.with_added_extension("new");
        let write = || -> io::Result<()> {
            let mut file = File::create(&beside)?;
            file.write_all(&serde_json::to_vec(self)?)?;
            file.sync_data()?;
            std::fs::rename(&beside, path)
        };
        write().map_err(|error| Failure(format!("{}: {error}", path.display())))
    }
}
