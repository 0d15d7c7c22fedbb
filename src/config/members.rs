//! Remembers the addresses of the members in a file, so that commands reach the cluster while this node is down.
//!
//! The file is a cache with one address per line: `node.members` next to `node.yaml`, or in the data directory if that
//! place is read-only. Nothing fails if it is missing or damaged.
#![expect(clippy::disallowed_methods, reason = "this writes the files of a node")]

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use super::file::NodeFile;
use crate::base::id::PeerName;
use crate::node::Members;

impl NodeFile {
    /// Returns the addresses at which a client should look for the cluster: those in the file, followed by those of the
    /// [remembered](Self::remember_members) members.
    #[must_use]
    pub fn addresses(&self) -> Vec<PeerName> {
        let remembered = self.member_files().map(|path| fs::read_to_string(path).unwrap_or_default());
        let remembered =
            remembered.iter().flat_map(|text| text.lines()).filter_map(|line| line.trim().parse().ok());
        let mut addresses = vec![self.runnable.advertise_address.clone()];
        for address in self.settings.peers.iter().cloned().chain(remembered) {
            if !addresses.contains(&address) {
                addresses.push(address);
            }
        }
        addresses
    }

    /// Stores the addresses of the members next to the configuration file, unless they are there already.
    ///
    /// # Errors
    ///
    /// Fails if that directory is not writable.
    pub fn remember_members(&self, members: &Members) -> io::Result<()> {
        store(&self.member_files()[0], members)
    }

    /// Does the same for the node itself, which can also use its data directory.
    pub(super) fn remember_own_members(&self, members: &Members) -> io::Result<()> {
        self.remember_members(members).or_else(|_| store(&self.member_files()[1], members))
    }

    fn member_files(&self) -> [PathBuf; 2] {
        [self.path.with_extension("members"), self.runnable.data_dir.join("members")]
    }
}

fn store(path: &Path, members: &Members) -> io::Result<()> {
    let addresses = members.members.iter().filter_map(|member| member.address.as_ref());
    let text: String = addresses.flat_map(|address| [address.as_str(), "\n"]).collect();
    if fs::read_to_string(path).is_ok_and(|stored| stored == text) {
        return Ok(());
    }
    let mut file = tempfile::NamedTempFile::new_in(path.parent().unwrap_or(path))?;
    file.write_all(text.as_bytes())?;
    file.as_file().set_permissions(fs::Permissions::from_mode(0o644))?;
    file.persist(path).map(drop).map_err(|error| error.error)
}
