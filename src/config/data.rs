//! Finds out what the data directory of a node holds, without changing it.

use std::io;

use super::file::NodeFile;
use super::layout::{MARKER_FILE, REMOVED_PREFIX, has_store};
use crate::base::id::ClusterName;
use crate::driver::{Owner, SegmentStorage, Storage as _, StorageError, SystemFolder};
use crate::formation::{FormationState, Founding};
use crate::node::{Durable, Outdated, StartError, Superseded};
use crate::partition::metadata::FEATURE_LEVEL;
use crate::storage::backup::check_restored;
use crate::storage::segments::has_unused_store;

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
    /// A later generation of the cluster has stopped the node.
    Superseded(Superseded),
}

impl NodeFile {
    /// Returns whether the data directory is missing or empty, although `init` or `join` has created it or the node has
    /// run in it.
    #[must_use]
    pub fn has_lost_its_data(&self) -> bool {
        let data_dir = &self.runnable.data_dir;
        let has_marker = self.path.with_file_name(MARKER_FILE).exists();
        let is_default_dir = *data_dir == self.path.with_file_name("data");
        // `init` and `join` put a marker into the default data directory, too.
        let has_lost_marker = has_marker && is_default_dir && !data_dir.join(MARKER_FILE).exists();
        let can_neither_bootstrap_nor_join = self.bootstrap_policy() != Founding::Unrestricted
            && self.settings.peers.is_empty()
            && !self.is_new_first_node();
        let should_have_data = self.has_been_member() || has_lost_marker || can_neither_bootstrap_nor_join;
        should_have_data && has_store(data_dir).is_ok_and(|has_store| !has_store)
    }

    /// Reads the data directory of a node of this cluster.
    #[must_use]
    pub fn data_state(&self, cluster: &ClusterName) -> DataState {
        let data_dir = &self.runnable.data_dir;
        let node = self.settings.node_id;
        let folder = match (has_store(data_dir), SystemFolder::look(data_dir)) {
            (Err(error), _) if error.kind() == io::ErrorKind::NotADirectory => {
                return DataState::Unusable("it is not a directory".to_owned());
            }
            (Err(error), _) => return DataState::Unusable(format!("{}: {error}", data_dir.display())),
            (_, Err(StorageError::InUse { .. })) => return DataState::InUse,
            _ if data_dir.join(format!("{REMOVED_PREFIX}{node}")).exists() => return DataState::Removed,
            (Ok(false), _) => return DataState::Empty,
            (Ok(true), Ok(folder)) => folder,
            (Ok(true), Err(error)) => return DataState::Unusable(error.to_string()),
        };
        let owner = Owner { cluster: cluster.clone(), node };
        if check_restored(&folder).is_ok() && has_unused_store(&folder) {
            return DataState::Empty;
        }
        // A read-only store writes no segment, so it needs no salt.
        let salt = 0;
        let ignore_progress = |_| {};
        let store = check_restored(&folder)
            .and_then(|()| SegmentStorage::resume(folder, &owner, salt, ignore_progress));
        match store.and_then(|mut store| store.recover()) {
            Ok(durable) => data_state_of(&durable),
            Err(error) if error.needs_correction() => DataState::Unusable(error.to_string()),
            Err(error) => DataState::Damaged(error.to_string()),
        }
    }
}

fn data_state_of(durable: &Durable) -> DataState {
    if let Some(superseded) = durable.superseded() {
        return DataState::Superseded(superseded);
    }
    let feature_level = durable.metadata().map_or(0, |metadata| metadata.feature_level());
    match durable.standing {
        FormationState::Removed => DataState::Removed,
        _ if feature_level > FEATURE_LEVEL => DataState::Unusable(
            StartError::from(Outdated { level: feature_level, understood: FEATURE_LEVEL }).to_string(),
        ),
        FormationState::Fresh
        | FormationState::Pledged(_)
        | FormationState::Joining { repairs: false, .. } => DataState::NotJoined,
        FormationState::Formed(_)
        | FormationState::Joined { .. }
        | FormationState::Joining { repairs: true, .. }
        | FormationState::Damaged => DataState::Member,
    }
}
