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

use super::directive::{ENROLLED, FOUNDED};
use super::file::NodeFile;
use super::layout::{AUTHORITY, FILE, FIRST_TOKEN, MARKER, has_store};
use crate::base::id::ClusterName;
use crate::driver::{Folder as _, Owner, SegmentStorage, Storage as _, StorageError, SystemFolder};
use crate::formation::Founding;
use crate::node::{Durable, Lineage};
use crate::quic::system_entropy;
use crate::storage::folder::failed;
use crate::storage::segments::{has_unused_store, is_store_file};

impl NodeFile {
    /// Returns what entitles this node to bootstrap a cluster.
    pub(super) fn founding(&self) -> Founding {
        if self.founds || !(self.has_directive || self.is_in_node_directory()) {
            Founding::Unrestricted
        } else if self.has_been_member() {
            Founding::Never
        } else {
            Founding::ByRecord
        }
    }

    /// Returns the lineage of the only cluster that this node may join. A node that may bootstrap one has none.
    pub(super) fn expected_lineage(&self) -> Option<Lineage> {
        if self.founding() == Founding::Unrestricted { None } else { self.lineage() }
    }

    fn is_in_node_directory(&self) -> bool {
        self.path.ends_with(FILE) && self.path.with_file_name(MARKER).exists()
    }

    pub(super) fn has_been_member(&self) -> bool {
        let marker = fs::read(self.path.with_file_name(MARKER)).unwrap_or_default();
        marker.trim_ascii() == self.settings.node_id.to_string().as_bytes()
    }

    /// Returns whether `init` has set this node up, and it has not bootstrapped its cluster yet.
    pub(super) fn is_new_initial_member(&self) -> bool {
        self.is_in_node_directory()
            && self.path.with_file_name(FIRST_TOKEN).exists()
            && !self.has_been_member()
    }

    /// Returns whether `join` has set this node up, and it has not been a member yet.
    pub(super) fn is_new_joiner(&self) -> bool {
        self.is_in_node_directory()
            && !self.path.with_file_name(FIRST_TOKEN).exists()
            && !self.has_been_member()
    }

    /// Returns a warning for each file of a node directory that lacks the comment which prevents a second bootstrap.
    pub(super) fn missing_comments(&self) -> Vec<String> {
        if !self.is_in_node_directory() {
            return Vec::new();
        }
        let authority = self.path.with_file_name(AUTHORITY).join("ca.pem");
        [ENROLLED.warning_for(&self.path), FOUNDED.warning_for(&authority)].into_iter().flatten().collect()
    }

    /// Writes the founding record for the `init` of an earlier release, and moves it to another `data_dir`.
    pub(super) fn ensure_founding_record(&self, cluster: &ClusterName) -> Result<(), StorageError> {
        let data = &self.runnable.data_dir;
        let default = self.path.with_file_name("data");
        if self.is_new_initial_member() && has_store(data).is_ok_and(|has_store| !has_store) {
            let is_elsewhere = is_unused(&default);
            if is_elsewhere {
                clear_store(&SystemFolder::claim(&default)?)?;
            }
            if is_elsewhere || !self.has_directive {
                write_founding_record(
                    &SystemFolder::claim(data)?,
                    &Owner { cluster: cluster.clone(), node: self.settings.node_id },
                )?;
            }
        }
        Ok(())
    }
}

/// Returns whether a data directory has a store to which no node has written.
pub(super) fn is_unused(data: &Path) -> bool {
    SystemFolder::look(data).is_ok_and(|folder| has_unused_store(&folder))
}

/// Writes the founding record. The directory must have no store, or an unused one.
pub(super) fn write_founding_record(data: &SystemFolder, owner: &Owner) -> Result<(), StorageError> {
    clear_store(data)?;
    let salt = system_entropy().map_err(|error| failed(data, &error))?.stream("segment salt", 0).draw();
    SegmentStorage::open(data.share(), owner, salt)?.write(&Durable::founding_record(owner.node))
}

fn clear_store(data: &SystemFolder) -> Result<(), StorageError> {
    let remove = || {
        data.list()?.iter().filter(|name| is_store_file(name)).try_for_each(|name| data.remove(name))?;
        data.sync()
    };
    remove().map_err(|error| failed(data, &error))
}
