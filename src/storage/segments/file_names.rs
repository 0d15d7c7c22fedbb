//! The names by which the files of a segment log are recognized.

use super::{checkpoint, verification};

/// Prefixes of the names of all files of a segment log.
const FILE_PREFIXES: [&str; 5] = ["log-", "spare-", "snapshot", "new", checkpoint::FILE_NAME];

/// Returns whether a file with this name belongs to a segment log.
pub(crate) fn is_store_file(name: &str) -> bool {
    FILE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) || verification::is_request(name)
}
