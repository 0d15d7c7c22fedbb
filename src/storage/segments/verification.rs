//! The request to verify the whole log at the next start, and to report any damage so that the store is quarantined.
//! A node repairs its records instead, so only an application makes this request.
//!
//! The request is an empty file, `verify-<boot>`. It is valid only while the log still ends with that boot number. So a file
//! that survives its removal, or that an earlier version has ignored, does not affect a later start.

use std::io;

use super::folder::DynFolder;
use crate::base::id::BootId;

const PREFIX: &str = "verify-";

/// Returns the name of the request that the process with this boot number makes.
pub(super) fn request_name(boot: BootId) -> String {
    format!("{PREFIX}{:016x}", boot.value())
}

/// Returns whether a file with this name is a request, and not a file of the user such as `verify-output.txt`.
pub(super) fn is_request(file: &str) -> bool {
    let boot = file.strip_prefix(PREFIX).and_then(|digits| u64::from_str_radix(digits, 16).ok());
    boot.is_some_and(|boot| request_name(BootId::new(boot)) == file)
}

/// Makes a request durable.
pub(super) fn request(folder: &dyn DynFolder, boot: BootId) -> io::Result<()> {
    folder.create(&request_name(boot))?.sync()?;
    folder.sync()
}
