//! The names in a node's directory, and in its data directory.

use std::path::Path;
use std::{fs, io};

/// The configuration file.
pub(super) const CONFIG_FILE: &str = "node.yaml";
/// The directory of the CA, next to the configuration file.
pub(super) const AUTHORITY_DIR: &str = "authority";
/// The data directory that `init` and `join` create, next to the configuration file.
pub(super) const DATA_DIR: &str = "data";
/// The request that registers the first join token. `init` writes it, and the node deletes it once it has succeeded.
pub(super) const FIRST_TOKEN_FILE: &str = "first-token.pub";
/// The marker of `init` and `join`. It is empty until the node has been a member, and then contains its ID.
pub(super) const ENROLLED_MARKER_FILE: &str = "enrolled";
/// Prefix of the subdirectory into which `join` moves the data of a former node. Its ID follows.
pub(super) const REMOVED_PREFIX: &str = "removed-";

/// Returns whether a name in a data directory stays there when the node's data is set aside.
pub(super) fn stays_in_data_dir(name: &str) -> bool {
    [ENROLLED_MARKER_FILE, "lock", "lost+found"].contains(&name) || name.starts_with(REMOVED_PREFIX)
}

/// Returns whether a directory is missing, or holds nothing that a node has stored. An error counts as `false`.
pub(super) fn lacks_store(data_dir: &Path) -> bool {
    matches!(has_store(data_dir), Ok(false))
}

/// Returns whether a directory holds anything that a node has stored.
pub(super) fn has_store(data_dir: &Path) -> io::Result<bool> {
    let entries = match fs::read_dir(data_dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        entries => entries?.collect::<io::Result<Vec<_>>>()?,
    };
    Ok(entries.iter().any(|entry| !stays_in_data_dir(&entry.file_name().to_string_lossy())))
}
