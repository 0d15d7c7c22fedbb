//! Checks, from the side of an engine, that no view stays open for longer than `Stored::journal_bytes` allows.

use core::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};

use rivven_cluster::knobs::Knob;
use rivven_cluster::primitives::{lock, to_u64};
use rivven_cluster::state_machine::{DatabaseResult, JournalChange};

/// Numbers of the journal records that hold calls. The header is below them, and the anchor above.
const CALL_RECORDS: Range<u64> = 1..i64::MAX.unsigned_abs();

/// The open views of a database.
pub(super) struct ViewRetention {
    /// Bytes of calls that a view may retain, in addition to the bytes that were read from it.
    budget_bytes: u64,
    /// Bytes of all records with calls.
    written_bytes: u64,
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
    pub(super) fn new(journal_bytes: u64) -> ViewRetention {
        let budget_bytes = journal_bytes.max(to_u64(Knob::ReaderBytes.or(16 << 20)));
        ViewRetention { budget_bytes, written_bytes: 0, views: Mutex::default() }
    }

    pub(super) fn open_view(&self) -> Arc<ViewUsage> {
        let usage = Arc::new(ViewUsage { written_bytes_at_open: self.written_bytes, read_bytes: 0.into() });
        lock(&self.views).push(Arc::downgrade(&usage));
        usage
    }

    /// Counts a commit. Fails if it adds calls while a view has used up its allowance.
    pub(super) fn record_commit(&mut self, journal: &[JournalChange]) -> DatabaseResult<()> {
        let mut views = lock(&self.views);
        views.retain(|view| view.strong_count() > 0);
        let call_records = journal.iter().filter(|(number, _)| CALL_RECORDS.contains(number));
        for record in call_records.filter_map(|(_, record)| record.as_ref()) {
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
