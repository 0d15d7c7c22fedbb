//! The files of a simulated host, with the common functions of `std::fs`. [`async_fs`](super::async_fs) has those of `tokio::fs`.
//!
//! Each host has a disk of its own, which outlives its processes. At first it has only the directory `/`, in which relative paths
//! start. There are no links, permissions, locks or timestamps.
//!
//! | Fault | Effect |
//! |---|---|
//! | a crash | Everything that was written survives, but destructors write nothing, so a `BufWriter` is not flushed. Destructors see open files as empty. |
//! | a power loss | Writes since the last `sync_all` of their file are lost, torn or reordered. Files and directories that were created, renamed or removed since the last `sync_all` of a directory may revert. |
//! | a full disk | Each change fails with `StorageFull`. That includes a removal, as on a copy-on-write file system. |
//! | a failed sync | `sync_all` fails once. As on Linux, the next one succeeds without writing the lost data. |
//! | a slow disk | The `sync_all` of `async_fs` takes longer. The functions of this module take no simulated time. |
//!
//! Most random crashes wait up to 2 s for a change of a file, and interrupt it. That call does not return: its task unwinds,
//! which poisons a `Mutex` that it holds. So keep the state that the test checks in a [`Resource`](super::Resource), and let
//! destructors tolerate poison: a panic during the unwinding aborts the test binary.
//!
//! Syncing any directory makes the entries of all directories durable, as on a journaling file system.
//!
//! # Examples
//!
//! This replaces a file atomically. If either sync is left out, some seed loses the file.
//!
//! ```
//! use std::io::{self, Write};
//!
//! use rivven_sim::application::fs::{self, File};
//!
//! fn save(checkpoint: &[u8]) -> io::Result<()> {
//!     let mut file = File::create("/data/checkpoint.new")?;
//!     file.write_all(checkpoint)?;
//!     file.sync_all()?;
//!     fs::rename("/data/checkpoint.new", "/data/checkpoint")?;
//!     File::open("/data")?.sync_all()
//! }
//! ```

mod directory;
mod file;
mod volume;

pub use self::directory::{
    DirEntry, ReadDir, create_dir, create_dir_all, exists, metadata, read_dir, remove_dir, remove_dir_all,
    remove_file, rename,
};
pub use self::file::{File, OpenOptions, copy, read, read_to_string, write};
pub use self::volume::{FileType, Metadata};
