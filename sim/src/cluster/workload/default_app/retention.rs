//! Checks, inside the database, that the library closes each view before it retains too much old data.
//!
//! A *view* is a read transaction. While it is open, the storage engine cannot free what later commits replace. That amount
//! is measured by the *journal*, in which the library logs each call of the state machine. A view may retain a fixed
//! budget, and one more byte for each byte that is read from it.

use core::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use rivven_cluster::knobs::Knob;
use rivven_cluster::primitives::{lock, to_u64};
use rivven_cluster::state_machine::{DatabaseResult, JournalChange};

/// Numbers of the journal records that hold calls. The library keeps its own metadata in the records 0 and `i64::MAX`.
const CALL_RECORD_NUMBERS: Range<u64> = 1..i64::MAX.unsigned_abs();
/// The library's lower bound on the budget of a view, unless a run lowers [`Knob::ReaderBytes`].
const BUDGET_BYTES_MIN: usize = 16 * 1024 * 1024;

/// Tracks how many bytes the open views of a database retain.
pub(super) struct ViewRetention {
    /// Bytes of call records that a view may retain, in addition to the bytes that were read from it.
    budget_bytes: u64,
    /// Bytes of all call records that were committed so far.
    written_bytes: u64,
    /// One entry for each view, which dangles once the view is closed.
    views: Mutex<Vec<Weak<ViewUsage>>>,
}

/// What had been written when a view was opened, and what was read from it.
#[derive(Default)]
pub(super) struct ViewUsage {
    written_bytes_at_open: u64,
    read_bytes: AtomicU64,
}

impl ViewUsage {
    pub(super) fn record_read(&self, bytes: usize) {
        self.read_bytes.fetch_add(to_u64(bytes), Ordering::Relaxed);
    }
}

impl ViewRetention {
    /// Creates the tracker for a journal with this target size, which is also the budget of a view if it is large enough.
    pub(super) fn new(journal_bytes: u64) -> ViewRetention {
        let budget_bytes_min = to_u64(Knob::ReaderBytes.or(BUDGET_BYTES_MIN));
        let budget_bytes = journal_bytes.max(budget_bytes_min);
        ViewRetention { budget_bytes, written_bytes: 0, views: Mutex::default() }
    }

    /// Tracks a new view until the result is dropped.
    pub(super) fn open_view(&self) -> Arc<ViewUsage> {
        let usage =
            Arc::new(ViewUsage { written_bytes_at_open: self.written_bytes, read_bytes: AtomicU64::new(0) });
        lock(&self.views).push(Arc::downgrade(&usage));
        usage
    }

    /// Counts the call records of a commit. Fails if it adds one while a view already retains more than it may.
    pub(super) fn record_commit(&mut self, changes: &[JournalChange]) -> DatabaseResult<()> {
        let mut views = lock(&self.views);
        views.retain(|view| view.strong_count() > 0);
        for (number, new_content) in changes {
            // A change without content deletes a record.
            let Some(record) = new_content else { continue };
            if !CALL_RECORD_NUMBERS.contains(number) {
                continue;
            }
            for view in views.iter().filter_map(Weak::upgrade) {
                let retained_bytes = self.written_bytes - view.written_bytes_at_open;
                let limit_bytes = self.budget_bytes + view.read_bytes.load(Ordering::Relaxed);
                if retained_bytes > limit_bytes {
                    return Err(format!(
                        "a view retains {retained_bytes} bytes of calls, but may retain only {limit_bytes}"
                    )
                    .into());
                }
            }
            self.written_bytes += to_u64(record.len());
        }
        Ok(())
    }
}
