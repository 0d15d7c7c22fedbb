//! The functions that list and change directories.
//!
//! A [`Volume`] stores a directory as an empty file whose path ends with a slash.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rivven_cluster::driver::Folder as _;

use super::volume::{ChangeKind, FileType, Metadata, Volume, normalize_path, path_error};

/// The entries of a directory, in the order of their names.
#[derive(Debug)]
pub struct ReadDir(std::vec::IntoIter<DirEntry>);

impl Iterator for ReadDir {
    type Item = io::Result<DirEntry>;

    fn next(&mut self) -> Option<io::Result<DirEntry>> {
        self.0.next().map(Ok)
    }
}

/// An entry of a directory.
#[derive(Debug)]
pub struct DirEntry(PathBuf);

impl DirEntry {
    /// Returns the path that was passed to [`read_dir`], with the name of the entry.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.0.clone()
    }

    /// Returns the name of the entry.
    #[must_use]
    pub fn file_name(&self) -> OsString {
        self.0.file_name().unwrap_or_default().to_owned()
    }

    /// Returns the kind and the length of the entry.
    pub fn metadata(&self) -> io::Result<Metadata> {
        metadata(&self.0)
    }

    /// Returns the kind of the entry.
    pub fn file_type(&self) -> io::Result<FileType> {
        Ok(self.metadata()?.file_type())
    }
}

/// Lists a directory.
pub fn read_dir(path: impl AsRef<Path>) -> io::Result<ReadDir> {
    let directory = normalize_path(path.as_ref())?;
    let descendants = Volume::current()?.descendants(&directory)?;
    let mut entries = Vec::new();
    for descendant in &descendants {
        let relative_path = descendant[directory.len()..].trim_matches('/');
        let is_child = !relative_path.contains('/');
        if is_child {
            entries.push(DirEntry(path.as_ref().join(relative_path)));
        }
    }
    Ok(ReadDir(entries.into_iter()))
}

/// Returns the kind and the length of a file or directory.
pub fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    Volume::current()?.metadata(&normalize_path(path.as_ref())?)
}

/// Checks whether a file or directory exists. `Path::exists` would ask the real file system.
pub fn exists(path: impl AsRef<Path>) -> io::Result<bool> {
    Ok(Volume::current()?.lookup(&normalize_path(path.as_ref())?)?.is_some())
}

/// Creates a directory, whose parent must exist.
pub fn create_dir(path: impl AsRef<Path>) -> io::Result<()> {
    create_directory_entry(&Volume::current()?, &normalize_path(path.as_ref())?)
}

/// Creates a directory and its ancestors, unless they exist.
pub fn create_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    let volume = Volume::current()?;
    // As in `std`, an empty path is no error. Joining turns it into the root.
    let path = normalize_path(&Path::new("/").join(path))?;
    // Visit each ancestor from the root down, and then the directory itself.
    for prefix_end in path.match_indices('/').map(|(index, _)| index).chain([path.len()]) {
        let prefix = &path[..prefix_end];
        let is_directory = volume.lookup(prefix)?.is_some_and(|existing| existing.is_dir());
        if !is_directory {
            create_directory_entry(&volume, prefix)?;
        }
    }
    Ok(())
}

/// Removes a file. Handles that are already open can still read it.
pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    let volume = Volume::current()?;
    let path = normalize_path(path.as_ref())?;
    if volume.metadata(&path)?.is_dir() {
        return Err(path_error(ErrorKind::IsADirectory, &path));
    }
    remove_entry(&volume, &path)
}

/// Removes an empty directory.
pub fn remove_dir(path: impl AsRef<Path>) -> io::Result<()> {
    let volume = Volume::current()?;
    let path = normalize_path(path.as_ref())?;
    if !volume.descendants(&path)?.is_empty() {
        return Err(path_error(ErrorKind::DirectoryNotEmpty, &path));
    }
    remove_entry(&volume, &format!("{path}/"))
}

/// Removes a directory and everything in it, one entry after the other.
pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    let volume = Volume::current()?;
    let descendants = volume.descendants(&normalize_path(path.as_ref())?)?;
    // In descending order, the contents of a directory come before the directory.
    for descendant in descendants.iter().rev() {
        remove_entry(&volume, descendant)?;
    }
    remove_dir(path)
}

/// Renames a file or directory atomically. It replaces a file, or an empty directory, of the new name.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let volume = Volume::current()?;
    let from = normalize_path(from.as_ref())?;
    let to = normalize_path(to.as_ref())?;
    let is_directory = volume.metadata(&from)?.is_dir();
    volume.check_parent(&to)?;
    if from == to {
        return Ok(());
    }
    let moves_into_itself = to.starts_with(&format!("{from}/"));
    if moves_into_itself {
        return Err(path_error(ErrorKind::InvalidInput, &to));
    }
    if let Some(existing_target) = volume.lookup(&to)? {
        if existing_target.is_dir() && !is_directory {
            return Err(path_error(ErrorKind::IsADirectory, &to));
        }
        // If the target is a file, `descendants` fails with `NotADirectory`.
        if is_directory && !volume.descendants(&to)?.is_empty() {
            return Err(path_error(ErrorKind::DirectoryNotEmpty, &to));
        }
    }
    volume.apply_change(ChangeKind::Structural, &format!("renames {from} to {to}"), |folder| {
        if is_directory {
            folder.rename_prefix(&format!("{from}/"), &format!("{to}/"))
        } else {
            folder.rename(&from, &to)
        }
    })
}

fn create_directory_entry(volume: &Volume, path: &str) -> io::Result<()> {
    if volume.lookup(path)?.is_some() {
        return Err(path_error(ErrorKind::AlreadyExists, path));
    }
    volume.check_parent(path)?;
    let stored_path = format!("{path}/");
    volume.apply_change(ChangeKind::Structural, &format!("creates {stored_path}"), |folder| {
        folder.create(&stored_path)?;
        Ok(())
    })
}

/// Removes a file, or a directory if `stored_path` ends with a slash.
fn remove_entry(volume: &Volume, stored_path: &str) -> io::Result<()> {
    volume.apply_change(ChangeKind::Structural, &format!("removes {stored_path}"), |folder| {
        folder.remove(stored_path)
    })
}
