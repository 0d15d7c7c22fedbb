//! A write and its sync in one system call: Linux's `pwritev2` with `RWF_DSYNC`.
//!
//! Only ext4 and XFS are trusted with it, where it runs the code of `fdatasync` on the written range. A FUSE or network
//! file system may pass the flag to a server that ignores it.

use std::io;
use std::os::fd::AsFd;
use std::path::Path;

/// Returns whether the file system of this directory honors the flag.
pub(super) fn is_supported(directory: &Path) -> bool {
    // The magic numbers of ext4 and XFS.
    rustix::fs::statfs(directory).is_ok_and(|statistics| matches!(statistics.f_type, 0xEF53 | 0x5846_5342))
}

/// Writes and syncs. Returns `false` if the caller has to do both itself.
#[cfg(target_os = "linux")]
pub(super) fn write(file: impl AsFd, offset: u64, bytes: &[u8]) -> io::Result<bool> {
    use rustix::io::{Errno, ReadWriteFlags, pwritev2};
    match pwritev2(file, &[io::IoSlice::new(bytes)], offset, ReadWriteFlags::DSYNC) {
        Ok(written_bytes) => Ok(written_bytes == bytes.len()),
        // An old kernel, a seccomp filter or a signal has prevented the write. A failed sync is never retried.
        Err(Errno::NOSYS | Errno::OPNOTSUPP | Errno::PERM | Errno::INTR) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[cfg(not(target_os = "linux"))]
pub(super) fn write(_: impl AsFd, _: u64, _: &[u8]) -> io::Result<bool> {
    Ok(false)
}
