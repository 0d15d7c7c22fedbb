//! Writes the files of certificates and keys.
//!
//! A running service reloads such a file, often as another user or through a link. So a file that is replaced keeps its
//! owner, its mode and its links. It is replaced atomically by a rename if that preserves all three, and is overwritten in
//! place otherwise.

use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Write as _};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

use crate::base::primitives::to_u64;

/// Maximum number of symbolic links that are followed, as in Linux.
const SYMLINKS_MAX: usize = 40;

/// The paths that name the standard output.
const STANDARD_OUTPUT_PATHS: [&str; 3] = ["/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"];

/// Who may read a file that did not exist before.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Visibility {
    Owner,
    Everyone,
}

/// Creates or replaces a file, and syncs it.
pub(crate) fn write_file(path: &Path, content: &[u8], visibility: Visibility) -> io::Result<()> {
    StagedFile::prepare(path, content, visibility)?.publish()
}

/// A write in two phases: [`prepare`](Self::prepare) leaves the target unchanged, and [`publish`](Self::publish) changes it.
///
/// Files that belong together are all prepared before the first one is published.
pub(super) struct StagedFile<'a> {
    /// The path after all symbolic links are followed.
    target: PathBuf,
    content: &'a [u8],
    method: WriteMethod,
}

enum WriteMethod {
    /// Renames this temporary file, which already has the content, over the target.
    Rename(NamedTempFile),
    /// Overwrites the existing file.
    InPlace(File),
    /// Writes to the open standard output. Reopening it by its path would overwrite a redirected file from the start.
    StandardOutput,
}

impl<'a> StagedFile<'a> {
    pub(super) fn prepare(
        path: &Path,
        content: &'a [u8],
        visibility: Visibility,
    ) -> io::Result<StagedFile<'a>> {
        let existing_metadata = match fs::metadata(path) {
            Ok(metadata) => Some(metadata),
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            Err(error) => return Err(error),
        };
        let target = follow_symlinks(path);
        let open_in_place = || File::options().write(true).open(path).map(WriteMethod::InPlace);
        let method = if STANDARD_OUTPUT_PATHS.map(Path::new).contains(&path) {
            WriteMethod::StandardOutput
        } else if let Some(metadata) = &existing_metadata
            && (!metadata.is_file() || platform::must_keep_inode(path, metadata))
        {
            open_in_place()?
        } else {
            match write_temporary(&target, content, existing_metadata.as_ref(), visibility) {
                Err(error) if existing_metadata.is_some() && prevents_rename(&error) => open_in_place()?,
                Err(error) => return Err(error),
                Ok(temp_file) => WriteMethod::Rename(temp_file),
            }
        };
        Ok(StagedFile { target, content, method })
    }

    pub(super) fn publish(self) -> io::Result<()> {
        let mut file = match self.method {
            WriteMethod::StandardOutput => return io::stdout().write_all(self.content),
            WriteMethod::InPlace(file) => file,
            WriteMethod::Rename(temp_file) => match temp_file.persist(&self.target) {
                Ok(_) => return platform::sync_directory(directory_of(&self.target)),
                Err(persist_error) if prevents_rename(&persist_error.error) => {
                    // Fall back to overwriting in place.
                    File::options().write(true).open(&self.target)?
                }
                Err(persist_error) => return Err(persist_error.error),
            },
        };
        file.write_all(self.content)?;
        // A pipe or a device can be neither truncated nor synced.
        if file.metadata()?.is_file() {
            file.set_len(to_u64(self.content.len()))?;
            file.sync_all()?;
        }
        Ok(())
    }
}

/// Returns whether an error rules out a rename, although overwriting the file in place may still work.
///
/// That is so if the directory is read-only, if the file belongs to another user, or if the file is a mount point.
fn prevents_rename(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::PermissionDenied | ErrorKind::ReadOnlyFilesystem | ErrorKind::ResourceBusy
    )
}

/// Follows symbolic links, also to a file that does not exist yet.
fn follow_symlinks(path: &Path) -> PathBuf {
    let mut target = path.to_owned();
    for _ in 0..SYMLINKS_MAX {
        let Ok(link_content) = fs::read_link(&target) else { break };
        target = directory_of(&target).join(link_content);
    }
    target
}

fn directory_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    }
}

fn write_temporary(
    target: &Path,
    content: &[u8],
    existing_metadata: Option<&Metadata>,
    visibility: Visibility,
) -> io::Result<NamedTempFile> {
    let mut file = platform::create_temporary(directory_of(target), existing_metadata, visibility)?;
    file.write_all(content)?;
    file.as_file().sync_all()?;
    Ok(file)
}

#[cfg(unix)]
mod platform {
    use std::fs::Permissions;
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};

    use super::{File, Metadata, NamedTempFile, Path, Visibility, io};

    /// Returns whether a file must be overwritten in place, because a new file would lose its hard links or its access
    /// control list (ACL), or because the path names an open file descriptor.
    pub(super) fn must_keep_inode(path: &Path, metadata: &Metadata) -> bool {
        let is_descriptor = ["/dev/stderr", "/dev/fd", "/proc"].iter().any(|prefix| path.starts_with(prefix));
        is_descriptor || metadata.nlink() > 1 || has_acl(path)
    }

    #[cfg(target_os = "linux")]
    fn has_acl(path: &Path) -> bool {
        // With an empty buffer, this only tests whether the attribute exists.
        rustix::fs::getxattr(path, "system.posix_acl_access", &mut [0_u8; 0]).is_ok()
    }

    #[cfg(not(target_os = "linux"))]
    fn has_acl(_: &Path) -> bool {
        false
    }

    /// Creates a temporary file, with the owner and the mode of the file that it will replace.
    pub(super) fn create_temporary(
        directory: &Path,
        existing_metadata: Option<&Metadata>,
        visibility: Visibility,
    ) -> io::Result<NamedTempFile> {
        let mode = if visibility == Visibility::Owner { 0o600 } else { 0o644 };
        let file =
            tempfile::Builder::new().permissions(Permissions::from_mode(mode)).tempfile_in(directory)?;
        let Some(existing_metadata) = existing_metadata else { return Ok(file) };
        let created_metadata = file.as_file().metadata()?;
        let has_same_owner = created_metadata.uid() == existing_metadata.uid()
            && created_metadata.gid() == existing_metadata.gid();
        if !has_same_owner {
            fchown(&file, Some(existing_metadata.uid()), Some(existing_metadata.gid()))?;
        }
        // An empty file that everyone can read comes from `touch` or a redirection. A key must not inherit its mode.
        let is_world_readable = existing_metadata.mode() & 0o004 != 0;
        let is_placeholder = existing_metadata.len() == 0 && is_world_readable;
        if !is_placeholder {
            file.as_file().set_permissions(existing_metadata.permissions())?;
        }
        Ok(file)
    }

    /// Syncs a directory. Does nothing if it cannot be opened, as when this user may write to it but not read it.
    pub(super) fn sync_directory(directory: &Path) -> io::Result<()> {
        let Ok(directory) = File::open(directory) else { return Ok(()) };
        directory.sync_all()
    }
}

#[cfg(not(unix))]
mod platform {
    use super::{Metadata, NamedTempFile, Path, Visibility, io};

    /// On these platforms, any file may have an access control list, which a new file would lose.
    pub(super) fn must_keep_inode(_: &Path, _: &Metadata) -> bool {
        true
    }

    pub(super) fn create_temporary(
        directory: &Path,
        _: Option<&Metadata>,
        _: Visibility,
    ) -> io::Result<NamedTempFile> {
        NamedTempFile::new_in(directory)
    }

    pub(super) fn sync_directory(_: &Path) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(all(test, unix))]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown, symlink};

    use super::*;

    #[test]
    fn replaced_file_keeps_its_owner_its_mode_and_its_links() {
        let directory = tempfile::tempdir().unwrap();
        let [file, link, twin] = ["file", "link", "twin"].map(|name| directory.path().join(name));
        let attributes = || fs::metadata(&file).map(|it| (it.mode() & 0o777, it.uid(), it.gid())).unwrap();
        symlink("file", &link).unwrap();
        write_file(&link, b"first", Visibility::Owner).unwrap();
        assert_eq!(attributes().0, 0o600);
        fs::set_permissions(&file, fs::Permissions::from_mode(0o640)).unwrap();
        // Only root can give a file away.
        let _ = chown(&file, Some(1234), Some(1234));
        let before = attributes();
        write_file(&link, b"second", Visibility::Owner).unwrap();
        assert_eq!((fs::read(&file).unwrap(), attributes()), (b"second".to_vec(), before));
        fs::hard_link(&file, &twin).unwrap();
        write_file(&link, b"last", Visibility::Owner).unwrap();
        assert_eq!((fs::read(&twin).unwrap(), attributes()), (b"last".to_vec(), before));
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 3);
    }

    #[test]
    fn key_inherits_the_mode_of_an_empty_file_unless_everyone_can_read_it() {
        for (before, after) in [(0o644, 0o600), (0o640, 0o640)] {
            let file = NamedTempFile::new().unwrap();
            fs::set_permissions(&file, fs::Permissions::from_mode(before)).unwrap();
            write_file(file.path(), b"key", Visibility::Owner).unwrap();
            assert_eq!(fs::metadata(&file).unwrap().mode() & 0o777, after);
        }
    }

    #[test]
    fn cycle_of_links_is_reported_and_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let link = directory.path().join("link");
        symlink("link", &link).unwrap();
        write_file(&link, b"key", Visibility::Owner).unwrap_err();
        assert!(link.is_symlink());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn descriptors_of_pipes_and_files_are_written_in_place() {
        use std::os::fd::AsRawFd as _;

        let (reader, writer) = io::pipe().unwrap();
        let file = NamedTempFile::new().unwrap();
        for descriptor in [writer.as_raw_fd(), file.as_raw_fd()] {
            write_file(Path::new(&format!("/dev/fd/{descriptor}")), b"key", Visibility::Owner).unwrap();
        }
        drop(writer);
        assert_eq!([io::read_to_string(reader).unwrap(), io::read_to_string(file).unwrap()], ["key"; 2]);
    }
}
