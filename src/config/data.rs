//! Finds out what the data directory of a node holds, without changing it.
#![expect(clippy::disallowed_methods, reason = "this reads the files of a node")]

use std::path::Path;
use std::{fs, io};

use super::file::{MARK, NodeFile};
use crate::base::id::ClusterName;
use crate::driver::{Owner, SegmentStorage, Storage as _, StorageError, SystemFolder};
use crate::formation::FormationState;
use crate::node::{Durable, Outdated, StartError};
use crate::partition::metadata::FEATURE_LEVEL;
use crate::storage::backup::check_restored;

/// Prefix of the subdirectory into which `join` moves the data of a former node. Its ID follows.
pub(super) const SET_ASIDE: &str = "removed-";

/// The content of a node's data directory, as returned by [`NodeFile::data_state`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum DataState {
    /// The node has never run here.
    Empty,
    /// A process is using the directory.
    InUse,
    /// The node has run, but has not bootstrapped or joined a cluster.
    NotJoined,
    /// The node belongs to a cluster.
    Member,
    /// The node was removed from its cluster.
    Removed,
    /// The store is damaged, as this message says. The node deals with that when it starts.
    Damaged(String),
    /// The node cannot start, for this reason.
    Unusable(String),
}

impl NodeFile {
    /// Returns whether the data directory is missing or empty, although `init` or `join` has created it or the node has
    /// run in it.
    #[must_use]
    pub fn has_lost_its_data(&self) -> bool {
        let (data, Ok(mark)) = (&self.runnable.data_dir, fs::read(self.path.with_file_name(MARK))) else {
            return false;
        };
        let has_run = mark.trim_ascii() == self.settings.node_id.to_string().as_bytes();
        let is_unmarked = *data == self.path.with_file_name("data") && !data.join(MARK).exists();
        (has_run || is_unmarked) && has_store(data).is_ok_and(|has_store| !has_store)
    }

    /// Reads the data directory of a node of this cluster.
    #[must_use]
    pub fn data_state(&self, cluster: &ClusterName) -> DataState {
        let (data, node) = (&self.runnable.data_dir, self.settings.node_id);
        let folder = match (has_store(data), SystemFolder::look(data)) {
            (Err(error), _) if error.kind() == io::ErrorKind::NotADirectory => {
                return DataState::Unusable("it is not a directory".to_owned());
            }
            (Err(error), _) => return DataState::Unusable(format!("{}: {error}", data.display())),
            (_, Err(StorageError::InUse { .. })) => return DataState::InUse,
            _ if data.join(format!("{SET_ASIDE}{node}")).exists() => return DataState::Removed,
            (Ok(false), _) => return DataState::Empty,
            (Ok(true), Ok(folder)) => folder,
            (Ok(true), Err(error)) => return DataState::Unusable(error.to_string()),
        };
        let owner = Owner { cluster: cluster.clone(), node };
        let store = check_restored(&folder).and_then(|()| SegmentStorage::resume(folder, &owner, 0, |_| {}));
        match store.and_then(|mut store| store.recover()) {
            Ok(durable) => state_of(&durable),
            Err(error) if error.needs_correction() => DataState::Unusable(error.to_string()),
            Err(error) => DataState::Damaged(error.to_string()),
        }
    }
}

fn state_of(durable: &Durable) -> DataState {
    let level = durable.metadata().map_or(0, |metadata| metadata.feature_level());
    match durable.standing {
        FormationState::Removed => DataState::Removed,
        _ if level > FEATURE_LEVEL => {
            DataState::Unusable(StartError::from(Outdated { level, understood: FEATURE_LEVEL }).to_string())
        }
        FormationState::Fresh
        | FormationState::Pledged(_)
        | FormationState::Joining { repairs: false, .. } => DataState::NotJoined,
        FormationState::Formed(_)
        | FormationState::Joined { .. }
        | FormationState::Joining { repairs: true, .. }
        | FormationState::Damaged => DataState::Member,
    }
}

/// Returns whether a name in a data directory stays there when the node's data is set aside.
pub(super) fn is_fixture(name: &str) -> bool {
    [MARK, "lock", "lost+found"].contains(&name) || name.starts_with(SET_ASIDE)
}

/// Returns whether a directory holds anything that a node has stored.
pub(super) fn has_store(data: &Path) -> io::Result<bool> {
    let entries = match fs::read_dir(data) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    Ok(entries.iter().any(|entry| !is_fixture(&entry.file_name().to_string_lossy())))
}
