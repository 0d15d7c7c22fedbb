//! Prevents a node that `init`, `join` or `restore` has set up from bootstrapping (founding) a second cluster.
//!
//! | Evidence | Place | Effect |
//! |---|---|---|
//! | the founding record, which `init` writes | the store | The node bootstraps a cluster only if it has this record. |
//! | [`ENROLLED_COMMENT`] | `node.yaml` | The node needs the record, even if its directory was rebuilt from only `node.yaml` and the certificates. |
//! | the node's ID | the marker file `enrolled` | The node has been a member, so a founding record can only be a stale copy. |
//! | [`FOUNDED_COMMENT`] | `authority/ca.pem` | `init` refuses the CA. |
//!
//! Earlier releases ignore the comments and accept the record. If an earlier release has set up the directory, the node writes
//! the record when it starts. A missing comment causes only a warning, because a tool may manage `node.yaml` and `ca.pem`.
//!
//! `run --found` needs no record, but refuses a directory whose marker shows that its node has been a member.
#![expect(clippy::disallowed_methods, reason = "this reads the files of a node")]

use std::path::Path;
use std::{fs, io};

use super::directive::{ENROLLED_COMMENT, FOUNDED_COMMENT};
use super::file::NodeFile;
use super::layout::{
    AUTHORITY_DIR, CONFIG_FILE, DATA_DIR, ENROLLED_MARKER_FILE, FIRST_TOKEN_FILE, lacks_store,
};
use crate::base::id::ClusterName;
use crate::driver::{Folder as _, Owner, SegmentStorage, Storage as _, StorageError, SystemFolder};
use crate::formation::Founding;
use crate::node::{Durable, Lineage};
use crate::quic::system_entropy;
use crate::storage::folder::folder_error;
use crate::storage::segments::{has_unused_store, is_store_file};

impl NodeFile {
    /// Returns when this node may bootstrap a cluster: always, never, or only with a founding record.
    pub(super) fn bootstrap_policy(&self) -> Founding {
        let is_set_up_by_cli = || self.has_enrolled_comment || self.is_in_node_directory();
        let forces_bootstrap = self.founds;
        if forces_bootstrap || !is_set_up_by_cli() {
            Founding::Unrestricted
        } else if self.has_been_member() {
            Founding::Never
        } else {
            Founding::ByRecord
        }
    }

    /// Returns the lineage (ID and generation) of the only cluster that this node may join, or `None` if it may join any.
    pub(super) fn expected_lineage(&self) -> Option<Lineage> {
        if self.bootstrap_policy() == Founding::Unrestricted { None } else { self.lineage() }
    }

    /// Returns whether this is the `node.yaml` of a [node directory](super::NodeFolder), as opposed to a file written by hand.
    fn is_in_node_directory(&self) -> bool {
        self.path.ends_with(CONFIG_FILE) && self.path.with_file_name(ENROLLED_MARKER_FILE).exists()
    }

    /// Returns whether the marker file has the ID of this node, which the node writes once it is a member.
    pub(super) fn has_been_member(&self) -> bool {
        let marker = fs::read(self.path.with_file_name(ENROLLED_MARKER_FILE)).unwrap_or_default();
        marker.trim_ascii() == self.settings.node_id.to_string().as_bytes()
    }

    /// Returns whether `init` has set this node up, and it has not bootstrapped its cluster yet.
    ///
    /// Only `init` writes [`FIRST_TOKEN_FILE`], the request to register the cluster's first join token.
    pub(super) fn is_new_first_node(&self) -> bool {
        self.is_in_node_directory()
            && self.path.with_file_name(FIRST_TOKEN_FILE).exists()
            && !self.has_been_member()
    }

    /// Returns whether `join` has set this node up, and it has not been a member yet.
    pub(super) fn is_new_joiner(&self) -> bool {
        self.is_in_node_directory()
            && !self.path.with_file_name(FIRST_TOKEN_FILE).exists()
            && !self.has_been_member()
    }

    /// Returns a warning for each file of a node directory that lacks the comment which prevents a second bootstrap.
    pub(super) fn missing_comment_warnings(&self) -> Vec<String> {
        if !self.is_in_node_directory() {
            return Vec::new();
        }
        let ca_path = self.path.with_file_name(AUTHORITY_DIR).join("ca.pem");
        [ENROLLED_COMMENT.warning_if_missing_in(&self.path), FOUNDED_COMMENT.warning_if_missing_in(&ca_path)]
            .into_iter()
            .flatten()
            .collect()
    }

    /// Writes the founding record into the empty data directory of a new first node, in two cases:
    ///
    /// * `data_dir` was changed after `init`, so the record has to move.
    /// * The `init` of an earlier release wrote no record.
    pub(super) fn ensure_founding_record(&self, cluster: &ClusterName) -> Result<(), StorageError> {
        // `runnable` has the settings with their defaults applied.
        let data_dir = &self.runnable.data_dir;
        if !self.is_new_first_node() || !lacks_store(data_dir) {
            return Ok(());
        }
        let original_data_dir = self.path.with_file_name(DATA_DIR);
        let must_move_record = has_unused_store_at(&original_data_dir);
        if must_move_record {
            let locked_folder = SystemFolder::claim(&original_data_dir)?;
            clear_store(&locked_folder)?;
        }
        let is_from_earlier_release = !self.has_enrolled_comment;
        if must_move_record || is_from_earlier_release {
            let locked_folder = SystemFolder::claim(data_dir)?;
            let owner = Owner { cluster: cluster.clone(), node: self.settings.node_id };
            write_founding_record(&locked_folder, &owner)?;
        }
        Ok(())
    }
}

/// Returns whether a data directory has a store to which no node has written. It may hold the founding record.
pub(super) fn has_unused_store_at(data_dir: &Path) -> bool {
    let Ok(read_only_folder) = SystemFolder::look(data_dir) else { return false };
    has_unused_store(&read_only_folder)
}

/// Writes the founding record. The directory must have no store, or an unused one.
pub(super) fn write_founding_record(data_folder: &SystemFolder, owner: &Owner) -> Result<(), StorageError> {
    clear_store(data_folder)?;
    let salt = random_segment_salt().map_err(|error| folder_error(data_folder, &error))?;
    let cloned_handle = data_folder.share();
    SegmentStorage::open(cloned_handle, owner, salt)?.write(&Durable::founding_record(owner.node))
}

/// Returns a random salt for the segments of a new store.
pub(super) fn random_segment_salt() -> io::Result<u64> {
    let stream_index = 0;
    Ok(system_entropy()?.stream("segment salt", stream_index).draw())
}

fn clear_store(data_folder: &SystemFolder) -> Result<(), StorageError> {
    let remove_store_files = || {
        for name in data_folder.list()? {
            if is_store_file(&name) {
                data_folder.remove(&name)?;
            }
        }
        data_folder.sync()
    };
    remove_store_files().map_err(|error| folder_error(data_folder, &error))
}
