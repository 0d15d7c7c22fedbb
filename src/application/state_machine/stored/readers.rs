//! The readers of a database, and the bound on what they retain.
//!
//! A storage engine cannot reuse the pages that an open view still sees, and the receiver of a transfer needs the journal
//! after its copy. So a reader *retains* as many bytes as are written while it runs. A fixed limit would keep a large
//! state from ever being copied. Instead, a reader has an *allowance*, and earns one byte of *credit* for each byte that
//! it reads, up to the size of the state.
//!
//! A reader that retains more is *revoked*: it loses its view, and its reads fail. Events and metrics call it *dropped*.
//! A reader that is faster than the writers is never revoked, and a stuck one is revoked early.
//!
//! A short command can delete a large state, whose pages a transfer then retains for as long as it runs. So on a full disk, any
//! command revokes the transfers that began before it. If the disk stays full, the next transfer may run twice as long.

use core::sync::atomic::{AtomicU64, Ordering};
use core::time::Duration;
use std::sync::{Arc, Mutex, Weak};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::database::{DatabaseResult, Deadline};
use super::journal::{Revision, len_u64};
use super::views::OpenView;
use crate::base::id::NodeId;
use crate::base::primitives::{lock, to_u64};
use crate::base::time::Instant;

/// The error of a revoked reader.
const REVOKED_MESSAGE: &str =
    "too much was written while it was being read; read faster, write less, or free disk space";

/// Lower bound of [`Readers::transfer_grace`] after a revocation.
const TRANSFER_GRACE_MIN: Duration = Duration::from_secs(1);

/// The purpose for which a node reads its [`Database`](super::Database).
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize, thiserror::Error)]
#[non_exhaustive]
pub enum DatabaseReader {
    /// A query of a client.
    #[error("a query")]
    Query,
    /// The comparison of the replicas.
    #[error("the comparison of replicas")]
    Audit,
    /// A backup.
    #[error("a backup")]
    Backup,
    /// A transfer to the node with this ID.
    #[error("the transfer to node {0}")]
    Transfer(NodeId),
}

/// The limits beyond which a reader is revoked. Both count from the time at which it got its view.
#[derive(Clone, Copy, Debug)]
pub(super) struct Allowance {
    /// Bytes of journal records that may be written, not counting the reader's credit.
    pub(super) retained_bytes_max: u64,
    /// Bytes by which the usable disk space may shrink.
    pub(super) space_decrease_bytes_max: u64,
}

/// The bytes that were written since a reader began, and that reader's purpose. The derived order compares `bytes` first.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct Retention {
    pub(super) bytes: u64,
    pub(super) purpose: DatabaseReader,
}

/// The view of one reader, which the node can revoke.
pub(super) struct Reader {
    /// Identifies the state that the view shows.
    pub(super) revision: Revision,
    /// Version of the state machine at that revision.
    pub(super) version: u16,
    /// Cluster time at that revision.
    pub(super) time: Duration,
    /// A cancellation flag, which is set when the reader times out or is revoked.
    pub(super) deadline: Deadline,
    /// `None` once the reader is revoked.
    view: Mutex<Option<Arc<OpenView>>>,
    /// Bytes that it has read so far.
    read_bytes: AtomicU64,
    /// Size of the whole state, which limits the credit that reading earns.
    state_bytes: AtomicU64,
}

impl Reader {
    pub(super) fn new(
        view: Arc<OpenView>,
        revision: Revision,
        version: u16,
        time: Duration,
        state_bytes: u64,
    ) -> Reader {
        Reader {
            revision,
            version,
            time,
            deadline: Deadline::default(),
            view: Mutex::new(Some(view)),
            read_bytes: AtomicU64::new(0),
            state_bytes: AtomicU64::new(state_bytes),
        }
    }

    /// Returns the view for one read, unless the reader was revoked.
    pub(super) fn view(&self) -> DatabaseResult<Arc<OpenView>> {
        match &*lock(&self.view) {
            Some(view) => Ok(Arc::clone(view)),
            None => Err(REVOKED_MESSAGE.into()),
        }
    }

    pub(super) fn is_revoked(&self) -> bool {
        lock(&self.view).is_none()
    }

    /// Visits rows as [`View::rows`](super::View::rows) does, and fails as soon as the reader is revoked.
    pub(super) fn rows(
        &self,
        after_key: Option<&[u8]>,
        mut visit: impl FnMut(&[u8], &[u8]) -> bool,
    ) -> DatabaseResult<()> {
        self.view()?.rows_as(self.version, after_key, &mut |key, value| {
            self.read_bytes.fetch_add(len_u64(key) + len_u64(value), Ordering::Relaxed);
            !self.deadline.has_passed() && visit(key, value)
        })?;
        // A reader that was revoked meanwhile has not seen all rows.
        if self.is_revoked() {
            return Err(REVOKED_MESSAGE.into());
        }
        Ok(())
    }

    /// Returns the length of the database's file, and records it as the size of the state.
    pub(super) fn file_length(&self) -> DatabaseResult<u64> {
        let length = self.view()?.file_length()?;
        self.state_bytes.store(length, Ordering::Relaxed);
        Ok(length)
    }

    pub(super) fn read_file(&self, offset: u64, length: usize) -> DatabaseResult<Bytes> {
        let mut buffer = vec![0; length];
        self.view()?.read_file(offset, &mut buffer)?;
        // A range that is read twice earns credit only once.
        self.read_bytes.fetch_max(offset + to_u64(length), Ordering::Relaxed);
        Ok(buffer.into())
    }

    /// Returns the bytes that the reader may retain beyond the allowance.
    pub(super) fn credit_bytes(&self) -> u64 {
        self.read_bytes.load(Ordering::Relaxed).min(self.state_bytes.load(Ordering::Relaxed))
    }

    fn revoke(&self) {
        drop(lock(&self.view).take());
        self.deadline.expire();
    }
}

/// What the node remembers of a reader, without keeping it alive.
struct Registration {
    purpose: DatabaseReader,
    reader: Weak<Reader>,
    /// The reader's view. It outlives a revocation while a read that ignores its deadline still runs.
    view: Weak<OpenView>,
    /// [`Readers::written_bytes`] when the reader began.
    written_bytes_at_start: u64,
    /// Usable disk space when the reader began, if it was known.
    usable_bytes_at_start: Option<u64>,
    /// Time of the first round of maintenance after the reader began, from which its age counts. `None` until then.
    timeout_counts_from: Option<Instant>,
}

impl Registration {
    /// Returns the age of the reader in a round of maintenance.
    fn age(&mut self, now: Instant) -> Duration {
        now.saturating_since(*self.timeout_counts_from.get_or_insert(now))
    }

    fn is_open(&self) -> bool {
        self.reader.strong_count() > 0 && self.view.strong_count() > 0
    }
}

/// All readers that have a view.
#[derive(Default)]
pub(super) struct Readers {
    /// Oldest first.
    registrations: Vec<Registration>,
    /// Bytes of the journal records that this process has written.
    pub(super) written_bytes: u64,
    /// Number of readers that this process has revoked because they retained too much.
    pub(super) revoked_count: u64,
    /// The last reader that was revoked, until a round of maintenance reports it.
    pub(super) unreported_revocation: Option<DatabaseReader>,
    /// Age up to which a transfer survives a command on the full disk. It is zero until one was revoked for that reason.
    transfer_grace: Duration,
}

impl Readers {
    pub(super) fn register(
        &mut self,
        purpose: DatabaseReader,
        reader: Reader,
        usable_bytes: Option<u64>,
    ) -> Arc<Reader> {
        let reader = Arc::new(reader);
        self.registrations.retain(Registration::is_open);
        let view = match &*lock(&reader.view) {
            Some(view) => Arc::downgrade(view),
            None => Weak::new(),
        };
        self.registrations.push(Registration {
            purpose,
            reader: Arc::downgrade(&reader),
            view,
            written_bytes_at_start: self.written_bytes,
            usable_bytes_at_start: usable_bytes,
            timeout_counts_from: None,
        });
        reader
    }

    /// Revokes the readers that retain more than their allowance, and forgets finished ones.
    ///
    /// Returns whether it has revoked any reader.
    pub(super) fn enforce_allowance(&mut self, allowance: Allowance, usable_bytes: Option<u64>) -> bool {
        let previous_revoked_count = self.revoked_count;
        for registration in core::mem::take(&mut self.registrations) {
            let Some(reader) = registration.reader.upgrade() else { continue };
            let space_decrease_bytes = match (registration.usable_bytes_at_start, usable_bytes) {
                (Some(initial_bytes), Some(current_bytes)) => initial_bytes.saturating_sub(current_bytes),
                // The space is unknown, so its limit does not apply.
                (None, _) | (_, None) => 0,
            };
            let retained_bytes = self.written_bytes - registration.written_bytes_at_start;
            let retained_bytes_max = allowance.retained_bytes_max.saturating_add(reader.credit_bytes());
            let is_within_allowance = retained_bytes <= retained_bytes_max
                && space_decrease_bytes <= allowance.space_decrease_bytes_max;
            if !is_within_allowance && !reader.is_revoked() {
                reader.revoke();
                self.record_revocation(registration.purpose);
            }
            self.registrations.push(registration);
        }
        self.revoked_count > previous_revoked_count
    }

    /// On a full disk, revokes the transfers that may retain deleted rows. Returns whether there were any.
    pub(super) fn revoke_outdated_transfers(&mut self, now: Instant, is_disk_full: bool) -> bool {
        if !is_disk_full {
            self.transfer_grace = Duration::ZERO;
            return false;
        }
        let grace = self.transfer_grace;
        let previous_revoked_count = self.revoked_count;
        for mut registration in core::mem::take(&mut self.registrations) {
            let Some(reader) = registration.reader.upgrade() else { continue };
            if matches!(registration.purpose, DatabaseReader::Transfer(_)) && !reader.is_revoked() {
                let age = registration.age(now);
                let is_outdated = registration.written_bytes_at_start < self.written_bytes;
                if is_outdated && age >= grace {
                    reader.revoke();
                    self.record_revocation(registration.purpose);
                    self.transfer_grace = self.transfer_grace.max(2 * age).max(TRANSFER_GRACE_MIN);
                }
            }
            self.registrations.push(registration);
        }
        self.revoked_count > previous_revoked_count
    }

    pub(super) fn record_revocation(&mut self, purpose: DatabaseReader) {
        self.revoked_count += 1;
        self.unreported_revocation = Some(purpose);
    }

    /// Expires the deadline of each query that has run for `timeout`.
    pub(super) fn expire_queries(&mut self, now: Instant, timeout: Duration) {
        for registration in &mut self.registrations {
            if registration.purpose != DatabaseReader::Query {
                continue;
            }
            if registration.age(now) >= timeout
                && let Some(reader) = registration.reader.upgrade()
            {
                reader.deadline.expire();
            }
        }
    }

    /// Revokes all readers, because the database is replaced or closed.
    pub(super) fn revoke_all(&mut self) {
        for reader in self.registrations.drain(..).filter_map(|registration| registration.reader.upgrade()) {
            reader.revoke();
        }
    }

    /// Returns what the oldest reader retains.
    pub(super) fn oldest_retention(&self) -> Option<Retention> {
        let oldest = self.registrations.iter().find(|registration| registration.is_open())?;
        Some(Retention { bytes: self.written_bytes - oldest.written_bytes_at_start, purpose: oldest.purpose })
    }
}
