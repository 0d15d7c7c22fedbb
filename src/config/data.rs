//! Finds out what the data directory of a node holds, without changing it.

use std::io;

use super::file::NodeFile;
use super::layout::{DATA_DIR, ENROLLED_MARKER_FILE, REMOVED_PREFIX, has_store, lacks_store};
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
    /// The store is damaged, as this message says. The node handles the damage when it starts.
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
        // `runnable` has the effective paths: those in the file, or their defaults.
        let data_dir = &self.runnable.data_dir;
        // `init` and `join` write one marker next to the file, and another one into the data directory that they create.
        let has_outer_marker = self.path.with_file_name(ENROLLED_MARKER_FILE).exists();
        let uses_created_dir = *data_dir == self.path.with_file_name(DATA_DIR);
        let has_lost_inner_marker =
            has_outer_marker && uses_created_dir && !data_dir.join(ENROLLED_MARKER_FILE).exists();
        // A node that can neither bootstrap nor join belongs to a cluster only through its own data.
        let can_neither_bootstrap_nor_join = self.bootstrap_policy() != Founding::Unrestricted
            && self.settings.peers.is_empty()
            && !self.is_new_first_node();
        let should_have_data =
            self.has_been_member() || has_lost_inner_marker || can_neither_bootstrap_nor_join;
        should_have_data && lacks_store(data_dir)
    }

    /// Reads the data directory of a node of this cluster.
    #[must_use]
    pub fn data_state(&self, cluster: &ClusterName) -> DataState {
        let data_dir = &self.runnable.data_dir;
        let node = self.settings.node_id;
        let has_store_result = has_store(data_dir);
        // `look` opens the directory read-only, and fails while a node runs in it.
        let open_result = SystemFolder::look(data_dir);
        let is_empty = match has_store_result {
            Ok(has_store) => !has_store,
            Err(error) if error.kind() == io::ErrorKind::NotADirectory => {
                return DataState::Unusable("it is not a directory".to_owned());
            }
            Err(error) => return DataState::Unusable(format!("{}: {error}", data_dir.display())),
        };
        if matches!(open_result, Err(StorageError::InUse { .. })) {
            return DataState::InUse;
        }
        // `join` moves the data of a former node into this subdirectory.
        if data_dir.join(format!("{REMOVED_PREFIX}{node}")).exists() {
            return DataState::Removed;
        }
        if is_empty {
            return DataState::Empty;
        }
        let folder = match open_result {
            Ok(folder) => folder,
            Err(error) => return DataState::Unusable(error.to_string()),
        };
        let owner = Owner { cluster: cluster.clone(), node };
        // `check_restored` fails if a restore is incomplete. An unused store has at most the founding record of `init`.
        if check_restored(&folder).is_ok() && has_unused_store(&folder) {
            return DataState::Empty;
        }
        // A read-only store writes no segment, so it needs no salt.
        let salt = 0;
        let ignore_progress = |_| {};
        // `resume` opens an existing store, and `recover` reads its durable state.
        let store = check_restored(&folder)
            .and_then(|()| SegmentStorage::resume(folder, &owner, salt, ignore_progress));
        match store.and_then(|mut store| store.recover()) {
            Ok(durable) => data_state_of(&durable),
            // The error is permanent until an operator fixes a setting, a file or the binary.
            Err(error) if error.needs_correction() => DataState::Unusable(error.to_string()),
            Err(error) => DataState::Damaged(error.to_string()),
        }
    }
}

fn data_state_of(durable: &Durable) -> DataState {
    if let Some(superseded) = durable.superseded() {
        return DataState::Superseded(superseded);
    }
    let formation_state = &durable.standing;
    let is_removed = *formation_state == FormationState::Removed;
    if let Ok(metadata) = durable.metadata()
        && metadata.feature_level() > FEATURE_LEVEL
        && !is_removed
    {
        let outdated_release = Outdated { level: metadata.feature_level(), understood: FEATURE_LEVEL };
        return DataState::Unusable(StartError::from(outdated_release).to_string());
    }
    // A node that is `Joining` with `repairs` is a member that rejoins after disk damage.
    match formation_state {
        FormationState::Removed => DataState::Removed,
        FormationState::Fresh
        | FormationState::Pledged(_)
        | FormationState::Joining { repairs: false, .. } => DataState::NotJoined,
        FormationState::Formed(_)
        | FormationState::Joined { .. }
        | FormationState::Joining { repairs: true, .. }
        | FormationState::Damaged => DataState::Member,
    }
}
