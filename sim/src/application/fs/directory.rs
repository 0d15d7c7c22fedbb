//! The functions that list and change directories.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use rivven_cluster::driver::Folder as _;

use super::volume::{Change, FileType, Metadata, Volume, absolute_name, error};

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
    let name = absolute_name(path.as_ref())?;
    let descendants = Volume::current()?.descendants(&name)?;
    let relative_names = descendants.iter().map(|descendant| descendant[name.len()..].trim_matches('/'));
    let entries = relative_names
        .filter(|relative_name| !relative_name.contains('/'))
        .map(|child| DirEntry(path.as_ref().join(child)));
    Ok(ReadDir(Vec::from_iter(entries).into_iter()))
}

/// Returns the kind and the length of a file or directory.
pub fn metadata(path: impl AsRef<Path>) -> io::Result<Metadata> {
    Volume::current()?.metadata(&absolute_name(path.as_ref())?)
}

/// Checks whether a file or directory exists. `Path::exists` would ask the real file system.
pub fn exists(path: impl AsRef<Path>) -> io::Result<bool> {
    Ok(Volume::current()?.lookup(&absolute_name(path.as_ref())?)?.is_some())
}

/// Creates a directory, whose parent must exist.
pub fn create_dir(path: impl AsRef<Path>) -> io::Result<()> {
    create_directory_entry(&Volume::current()?, &absolute_name(path.as_ref())?)
}

/// Creates a directory and its ancestors, unless they exist.
pub fn create_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    let volume = Volume::current()?;
    let name = absolute_name(&Path::new("/").join(path))?;
    for prefix_end in name.match_indices('/').map(|(index, _)| index).chain([name.len()]) {
        let ancestor = &name[..prefix_end];
        let is_directory = volume.lookup(ancestor)?.is_some_and(|existing| existing.is_dir());
        if !is_directory {
            create_directory_entry(&volume, ancestor)?;
        }
    }
    Ok(())
}

/// Removes a file. It stays readable where it is open.
pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    let volume = Volume::current()?;
    let name = absolute_name(path.as_ref())?;
    if volume.metadata(&name)?.is_dir() {
        return Err(error(ErrorKind::IsADirectory, &name));
    }
    remove_entry(&volume, &name)
}

/// Removes an empty directory.
pub fn remove_dir(path: impl AsRef<Path>) -> io::Result<()> {
    let volume = Volume::current()?;
    let name = absolute_name(path.as_ref())?;
    if !volume.descendants(&name)?.is_empty() {
        return Err(error(ErrorKind::DirectoryNotEmpty, &name));
    }
    remove_entry(&volume, &format!("{name}/"))
}

/// Removes a directory and everything in it, one entry after the other.
pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    let volume = Volume::current()?;
    for descendant in volume.descendants(&absolute_name(path.as_ref())?)?.iter().rev() {
        remove_entry(&volume, descendant)?;
    }
    remove_dir(path)
}

/// Renames a file or directory atomically. It replaces a file, or an empty directory, of the new name.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let volume = Volume::current()?;
    let from = absolute_name(from.as_ref())?;
    let to = absolute_name(to.as_ref())?;
    let is_directory = volume.metadata(&from)?.is_dir();
    volume.check_parent(&to)?;
    if from == to {
        return Ok(());
    }
    let moves_into_itself = to.starts_with(&format!("{from}/"));
    if moves_into_itself {
        return Err(error(ErrorKind::InvalidInput, &to));
    }
    if let Some(existing_target) = volume.lookup(&to)? {
        if existing_target.is_dir() && !is_directory {
            return Err(error(ErrorKind::IsADirectory, &to));
        }
        if is_directory && !volume.descendants(&to)?.is_empty() {
            return Err(error(ErrorKind::DirectoryNotEmpty, &to));
        }
    }
    volume.change(Change::Replacement, &format!("renames {from} to {to}"), |folder| {
        if is_directory {
            folder.rename_prefix(&format!("{from}/"), &format!("{to}/"))
        } else {
            folder.rename(&from, &to)
        }
    })
}

fn create_directory_entry(volume: &Volume, name: &str) -> io::Result<()> {
    if volume.lookup(name)?.is_some() {
        return Err(error(ErrorKind::AlreadyExists, name));
    }
    volume.check_parent(name)?;
    let name = format!("{name}/");
    volume.change(Change::Replacement, &format!("creates {name}"), |folder| {
        folder.create(&name)?;
        Ok(())
    })
}

fn remove_entry(volume: &Volume, name: &str) -> io::Result<()> {
    volume.change(Change::Replacement, &format!("removes {name}"), |folder| folder.remove(name))
}
