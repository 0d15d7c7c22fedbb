//! The simulated [`File`], and the functions that read or write a whole one.

use core::fmt;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::{Arc, Mutex};

use rivven_cluster::driver::{FileBytes as _, Folder as _};
use rivven_cluster::primitives::{lock, to_u64, to_usize};

use super::volume::{ChangeKind, Metadata, Volume, normalize_path, path_error};
use crate::cluster::storage::folder::SimFile;

/// Maximum length of a file in bytes. There is a limit because files are kept in memory.
const FILE_BYTES_MAX: u64 = 1 << 32;

/// A simulated `std::fs::File`. It also implements `std::os::unix::fs::FileExt`.
pub struct File(Arc<OpenFile>);

/// An open file description, which the clones of a [`File`] share.
struct OpenFile {
    volume: Volume,
    /// The normalized path under which the file was opened.
    path: String,
    /// The data of the file on the simulated disk. `None` for a directory.
    contents: Option<Mutex<SimFile>>,
    options: OpenOptions,
    position: Mutex<u64>,
}

/// A simulated `std::fs::OpenOptions`.
#[derive(Clone, Debug, Default)]
pub struct OpenOptions {
    read: bool,
    write: bool,
    append: bool,
    truncate: bool,
    create: bool,
    create_new: bool,
}

/// Defines a method that sets each option.
macro_rules! setters {
    ($($name:ident: $doc:literal,)*) => {$(
        #[doc = $doc]
        pub fn $name(&mut self, $name: bool) -> &mut OpenOptions {
            self.$name = $name;
            self
        }
    )*};
}

impl OpenOptions {
    /// Returns options that are all off.
    #[must_use]
    pub fn new() -> OpenOptions {
        OpenOptions::default()
    }

    setters! {
        read: "Permits reads.",
        write: "Permits writes.",
        append: "Permits writes, which all go to the end of the file.",
        truncate: "Empties the file if it exists.",
        create: "Creates the file unless it exists.",
        create_new: "Creates the file, and fails if it exists.",
    }

    /// Opens a file, or a directory so that it can be synced.
    pub fn open(&self, path: impl AsRef<Path>) -> io::Result<File> {
        self.open_normalized(normalize_path(path.as_ref())?)
    }

    fn open_normalized(&self, path: String) -> io::Result<File> {
        let volume = Volume::current()?;
        let may_create = self.create || self.create_new;
        if !self.is_valid() {
            return Err(io::Error::new(
                ErrorKind::InvalidInput,
                format!("{path}: {self:?} do not fit together"),
            ));
        }
        let existing_metadata = volume.lookup(&path)?;
        let contents = match &existing_metadata {
            Some(_) if self.create_new => return Err(path_error(ErrorKind::AlreadyExists, &path)),
            Some(metadata) if metadata.is_file() => Some(volume.folder.open(&path)?),
            Some(_) if self.is_writable() => return Err(path_error(ErrorKind::IsADirectory, &path)),
            // A directory is opened only to be synced, and has no content.
            Some(_) => None,
            None if may_create => {
                volume.check_parent(&path)?;
                volume.apply_change(ChangeKind::Structural, &format!("creates {path}"), |folder| {
                    folder.create(&path)?;
                    Ok(())
                })?;
                Some(volume.folder.open(&path)?)
            }
            None => return Err(path_error(ErrorKind::NotFound, &path)),
        };
        let contents = contents.map(|contents| Mutex::new(contents.keep_after_unlink()));
        let handle = OpenFile { volume, path, contents, options: self.clone(), position: Mutex::new(0) };
        let opened_file = File(Arc::new(handle));
        if self.truncate && existing_metadata.is_some() {
            opened_file.set_len(0)?;
        }
        Ok(opened_file)
    }

    /// Returns whether `std::fs::OpenOptions` accepts this combination.
    fn is_valid(&self) -> bool {
        if self.append {
            // Appending conflicts with truncating, unless the file is new anyway.
            return !self.truncate || self.create_new;
        }
        let needs_write_access = self.create || self.create_new || self.truncate;
        self.write || (self.read && !needs_write_access)
    }

    fn is_writable(&self) -> bool {
        self.write || self.append
    }
}

impl File {
    /// Opens a file for reading, or a directory so that it can be synced.
    pub fn open(path: impl AsRef<Path>) -> io::Result<File> {
        OpenOptions::new().read(true).open(path)
    }

    /// Opens a file for writing. It is created, or emptied if it exists.
    pub fn create(path: impl AsRef<Path>) -> io::Result<File> {
        OpenOptions::new().write(true).create(true).truncate(true).open(path)
    }

    /// Creates a file for reading and writing, and fails if it exists.
    pub fn create_new(path: impl AsRef<Path>) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).create_new(true).open(path)
    }

    /// Returns options that are all off.
    #[must_use]
    pub fn options() -> OpenOptions {
        OpenOptions::new()
    }

    /// Makes the content of a file durable, but not its name. For a directory, makes the names durable.
    pub fn sync_all(&self) -> io::Result<()> {
        let OpenFile { volume, path, contents, .. } = &*self.0;
        match contents {
            Some(contents) => volume
                .apply_change(ChangeKind::WriteOrSync, &format!("syncs {path}"), |_| lock(contents).sync()),
            None => volume
                .apply_change(ChangeKind::WriteOrSync, &format!("syncs {path}/"), |folder| folder.sync()),
        }
    }

    /// Does the same as [`sync_all`](Self::sync_all), because a simulated file has no timestamps.
    pub fn sync_data(&self) -> io::Result<()> {
        self.sync_all()
    }

    /// Truncates the file, or extends it with zeros.
    pub fn set_len(&self, length: u64) -> io::Result<()> {
        let contents = self.writable_contents(length)?;
        let description = format!("sets the length of {} to {length}", self.0.path);
        self.0
            .volume
            .apply_change(ChangeKind::Structural, &description, |_| lock(contents).set_length(length))
    }

    /// Returns the kind and the length of the file.
    pub fn metadata(&self) -> io::Result<Metadata> {
        let length = match &self.0.contents {
            Some(contents) => Some(self.visible_length(contents)?),
            // `Metadata` represents a directory by the absence of a length.
            None => None,
        };
        Ok(Metadata { length })
    }

    /// Returns another `File`, which shares the position with this one.
    pub fn try_clone(&self) -> io::Result<File> {
        Ok(File(Arc::clone(&self.0)))
    }

    /// Returns the length that the calling code sees.
    ///
    /// The destructors of a crashed process still run, but cannot access the disk. They see an empty file instead of an error.
    fn visible_length(&self, contents: &Mutex<SimFile>) -> io::Result<u64> {
        match lock(contents).length() {
            Err(_) if self.0.volume.has_caller_crashed() => Ok(0),
            length => length,
        }
    }

    fn contents_unless_directory(&self) -> io::Result<&Mutex<SimFile>> {
        self.0.contents.as_ref().ok_or_else(|| path_error(ErrorKind::IsADirectory, &self.0.path))
    }

    fn readable_contents(&self) -> io::Result<&Mutex<SimFile>> {
        let contents = self.contents_unless_directory()?;
        if !self.0.options.read {
            return Err(io::Error::other(format!("{} is not open for reading", self.0.path)));
        }
        Ok(contents)
    }

    /// Returns the contents for a change that reaches up to `end_offset` (exclusive).
    fn writable_contents(&self, end_offset: u64) -> io::Result<&Mutex<SimFile>> {
        if end_offset > FILE_BYTES_MAX {
            return Err(path_error(ErrorKind::FileTooLarge, &self.0.path));
        }
        let contents = self.contents_unless_directory()?;
        if !self.0.options.is_writable() {
            return Err(io::Error::other(format!("{} is not open for writing", self.0.path)));
        }
        Ok(contents)
    }
}

impl FileExt for File {
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let contents = self.readable_contents()?;
        let remaining_bytes = self.visible_length(contents)?.saturating_sub(offset);
        let length = buffer.len().min(to_usize(remaining_bytes));
        if length > 0 {
            lock(contents).read(offset, &mut buffer[..length])?;
        }
        Ok(length)
    }

    /// As on Linux, a file that is open for appending ignores the offset.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<usize> {
        let offset = if self.0.options.append { self.metadata()?.len() } else { offset };
        let contents = self.writable_contents(offset.saturating_add(to_u64(bytes.len())))?;
        if !bytes.is_empty() {
            let description = format!("writes {} bytes to {} at {offset}", bytes.len(), self.0.path);
            self.0.volume.apply_change(ChangeKind::WriteOrSync, &description, |_| {
                lock(contents).write(offset, bytes)
            })?;
        }
        Ok(bytes.len())
    }
}

impl Read for &File {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut position = lock(&self.0.position);
        let length = self.read_at(buffer, *position)?;
        *position += to_u64(length);
        Ok(length)
    }
}

impl Write for &File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let offset = if self.0.options.append { self.metadata()?.len() } else { *lock(&self.0.position) };
        let length = self.write_at(bytes, offset)?;
        *lock(&self.0.position) = offset + to_u64(length);
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for &File {
    fn seek(&mut self, target: SeekFrom) -> io::Result<u64> {
        let mut position = lock(&self.0.position);
        let new_position = match target {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(distance) => self.metadata()?.len().checked_add_signed(distance),
            SeekFrom::Current(distance) => position.checked_add_signed(distance),
        };
        *position = new_position.ok_or_else(|| path_error(ErrorKind::InvalidInput, &self.0.path))?;
        Ok(*position)
    }
}

impl Read for File {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        (&*self).read(buffer)
    }
}

impl Write for File {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for File {
    fn seek(&mut self, target: SeekFrom) -> io::Result<u64> {
        (&*self).seek(target)
    }
}

impl fmt::Debug for File {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("File").field("path", &self.0.path).finish_non_exhaustive()
    }
}

/// Reads a whole file.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.read_to_end(&mut bytes)?;
    Ok(bytes)
}

/// Reads a whole file, which must be UTF-8.
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(File::open(path)?)
}

/// Creates or empties a file, and writes to it. That is neither atomic nor durable.
pub fn write(path: impl AsRef<Path>, contents: impl AsRef<[u8]>) -> io::Result<()> {
    File::create(path)?.write_all(contents.as_ref())
}

/// Copies a file like [`write()`], and returns its length.
pub fn copy(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<u64> {
    let bytes = read(from)?;
    write(to, &bytes)?;
    Ok(to_u64(bytes.len()))
}
