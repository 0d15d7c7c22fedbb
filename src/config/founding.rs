//! Keeps a directory of `init`, `join` or `restore` from bootstrapping a second cluster.
//!
//! | Evidence | Place | Effect |
//! |---|---|---|
//! | the founding record | the store | Only with it does such a node bootstrap a cluster. |
//! | a comment | `node.yaml` | It marks the node as such a one, even if only that file and the certificates were put back. |
//! | the node's ID | `enrolled` | The node has been a member, so a founding record is a copy of one that was used. |
//! | a comment | `authority/ca.pem` | `init` refuses the CA. |
//!
//! Earlier releases ignore the comments and accept the record. A start gives their directories the record, but only warns of a
//! missing comment, because a tool may manage those files.
//!
//! `run --found` needs no record, but refuses a directory whose marker `enrolled` shows that its node has been a
//! member.
#![expect(clippy::disallowed_methods, reason = "this reads the files of a node")]

use std::fs;
use std::path::Path;

use super::directive::{ENROLLED_COMMENT, FOUNDED_COMMENT};
use super::file::NodeFile;
use super::layout::{AUTHORITY_DIR, CONFIG_FILE, FIRST_TOKEN_FILE, MARKER_FILE, has_store};
use crate::base::id::ClusterName;
use crate::driver::{Folder as _, Owner, SegmentStorage, Storage as _, StorageError, SystemFolder};
use crate::formation::Founding;
use crate::node::{Durable, Lineage};
use crate::quic::system_entropy;
use crate::storage::folder::folder_error;
use crate::storage::segments::{has_unused_store, is_store_file};

impl NodeFile {
    /// Returns what entitles this node to bootstrap a cluster.
    pub(super) fn bootstrap_policy(&self) -> Founding {
        let is_set_up_by_command = || self.has_enrolled_comment || self.is_in_node_directory();
        if self.founds || !is_set_up_by_command() {
            Founding::Unrestricted
        } else if self.has_been_member() {
            Founding::Never
        } else {
            Founding::ByRecord
        }
    }

    /// Returns the lineage of the only cluster that this node may join. A node that may bootstrap one has none.
    pub(super) fn expected_lineage(&self) -> Option<Lineage> {
        if self.bootstrap_policy() == Founding::Unrestricted { None } else { self.lineage() }
    }

    fn is_in_node_directory(&self) -> bool {
        self.path.ends_with(CONFIG_FILE) && self.path.with_file_name(MARKER_FILE).exists()
    }

    pub(super) fn has_been_member(&self) -> bool {
        let marker = fs::read(self.path.with_file_name(MARKER_FILE)).unwrap_or_default();
        marker.trim_ascii() == self.settings.node_id.to_string().as_bytes()
    }

    /// Returns whether `init` has set this node up, and it has not bootstrapped its cluster yet.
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

    /// Gives the empty data directory of a new first node its founding record, in two cases.
    ///
    /// Either the `init` of an earlier release wrote none, or `data_dir` was changed after `init` and the record has to move.
    pub(super) fn ensure_founding_record(&self, cluster: &ClusterName) -> Result<(), StorageError> {
        let data_dir = &self.runnable.data_dir;
        let default_dir = self.path.with_file_name("data");
        if self.is_new_first_node() && has_store(data_dir).is_ok_and(|has_store| !has_store) {
            let has_record_in_default_dir = has_unused_store_at(&default_dir);
            if has_record_in_default_dir {
                clear_store(&SystemFolder::claim(&default_dir)?)?;
            }
            if has_record_in_default_dir || !self.has_enrolled_comment {
                write_founding_record(
                    &SystemFolder::claim(data_dir)?,
                    &Owner { cluster: cluster.clone(), node: self.settings.node_id },
                )?;
            }
        }
        Ok(())
    }
}

/// Returns whether a data directory has a store to which no node has written.
pub(super) fn has_unused_store_at(data_dir: &Path) -> bool {
    SystemFolder::look(data_dir).is_ok_and(|folder| has_unused_store(&folder))
}

/// Writes the founding record. The directory must have no store, or an unused one.
pub(super) fn write_founding_record(data_folder: &SystemFolder, owner: &Owner) -> Result<(), StorageError> {
    clear_store(data_folder)?;
    let salt =
        system_entropy().map_err(|error| folder_error(data_folder, &error))?.stream("segment salt", 0).draw();
    SegmentStorage::open(data_folder.share(), owner, salt)?.write(&Durable::founding_record(owner.node))
}

fn clear_store(data_folder: &SystemFolder) -> Result<(), StorageError> {
    let remove_store_files = || {
        data_folder
            .list()?
            .iter()
            .filter(|name| is_store_file(name))
            .try_for_each(|name| data_folder.remove(name))?;
        data_folder.sync()
    };
    remove_store_files().map_err(|error| folder_error(data_folder, &error))
}
