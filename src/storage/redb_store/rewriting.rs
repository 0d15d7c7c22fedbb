//! A storage backend that makes its content durable before redb reads it.
//!
//! After a failed sync, Linux may keep the pages in memory, mark them as clean, and report success the next
//! time. redb could then read a transaction that is not on the disk, and build on it. So the whole file is
//! written again and synced before redb reads the first byte. The extra cost is small, because the store reads
//! every page at startup anyway.

use core::ops::Bound;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use redb::{BackendError, StorageBackend};

use crate::base::primitives::{to_u64, to_usize};

/// Number of bytes that are written at a time.
const CHUNK_BYTES: usize = 1024 * 1024;

/// A backend that writes its content again before the first read.
#[derive(Debug)]
pub(super) struct RewritingBackend<B> {
    backend: B,
    is_rewritten: AtomicBool,
}

impl<B: StorageBackend> RewritingBackend<B> {
    pub(super) fn new(backend: B) -> RewritingBackend<B> {
        RewritingBackend { backend, is_rewritten: AtomicBool::new(false) }
    }

    fn rewrite_once(&self) -> io::Result<()> {
        if self.is_rewritten.load(Ordering::Acquire) {
            return Ok(());
        }
        let file_length = self.backend.len()?;
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut offset = 0;
        while offset < file_length {
            let chunk_length = to_usize(file_length - offset).min(CHUNK_BYTES);
            self.backend.read(offset, &mut chunk[..chunk_length])?;
            self.backend.write(offset, &chunk[..chunk_length])?;
            offset += to_u64(chunk_length);
        }
        self.backend.sync_data()?;
        self.is_rewritten.store(true, Ordering::Release);
        Ok(())
    }
}

/// The rewrite waits for the first read, because redb has locked the file against other processes by then.
impl<B: StorageBackend> StorageBackend for RewritingBackend<B> {
    fn len(&self) -> io::Result<u64> {
        self.backend.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.rewrite_once()?;
        self.backend.read(offset, out)
    }

    fn set_len(&self, length: u64) -> io::Result<()> {
        self.backend.set_len(length)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.backend.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.backend.write(offset, data)
    }

    fn close(&self) -> io::Result<()> {
        self.backend.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.try_lock_range(start, end)
    }

    fn try_lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.backend.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.backend.query_lock_range(start, end)
    }
}

#[cfg(test)]
mod tests {
    use redb::backends::InMemoryBackend;

    use super::*;

    /// A file after a failed sync. Its cached pages are marked as clean, so only new writes reach the disk.
    #[derive(Debug, Default)]
    struct CachedFile {
        cache: InMemoryBackend,
        disk: InMemoryBackend,
    }

    impl StorageBackend for CachedFile {
        fn len(&self) -> io::Result<u64> {
            self.cache.len()
        }

        fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
            self.cache.read(offset, out)
        }

        fn set_len(&self, length: u64) -> io::Result<()> {
            self.cache.set_len(length)?;
            self.disk.set_len(length)
        }

        fn sync_data(&self) -> io::Result<()> {
            Ok(())
        }

        fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
            self.cache.write(offset, data)?;
            self.disk.write(offset, data)
        }
    }

    #[test]
    fn first_read_writes_all_cached_pages_to_the_disk() {
        let length = CHUNK_BYTES + 100;
        let file = CachedFile::default();
        file.set_len(to_u64(length)).unwrap();
        file.cache.write(0, &vec![7; length]).unwrap();
        let settled = RewritingBackend::new(file);
        settled.read(0, &mut [0]).unwrap();
        let mut on_disk = vec![0; length];
        settled.backend.disk.read(0, &mut on_disk).unwrap();
        assert_eq!(on_disk.iter().position(|byte| *byte != 7), None);
    }
}
