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
pub(super) struct Retention {
    /// Bytes of calls that a view may retain, in addition to the bytes that were read from it.
    budget: u64,
    /// Bytes of all records with calls.
    written: u64,
    views: Mutex<Vec<Weak<ViewAge>>>,
}

/// What had been written when a view was opened, and what was read from it.
#[derive(Default)]
pub(super) struct ViewAge {
    opened_at: u64,
    read: AtomicU64,
}

impl ViewAge {
    pub(super) fn record_read(&self, bytes: usize) {
        self.read.fetch_add(to_u64(bytes), Ordering::Relaxed);
    }
}

impl Retention {
    pub(super) fn new(journal_bytes: u64) -> Retention {
        let budget = journal_bytes.max(to_u64(Knob::ReaderBytes.or(16 << 20)));
        Retention { budget, written: 0, views: Mutex::default() }
    }

    pub(super) fn open_view(&self) -> Arc<ViewAge> {
        let age = Arc::new(ViewAge { opened_at: self.written, read: 0.into() });
        lock(&self.views).push(Arc::downgrade(&age));
        age
    }

    /// Counts a commit. Fails if it adds calls while a view has used up its allowance.
    pub(super) fn commit(&mut self, journal: &[JournalChange]) -> DatabaseResult<()> {
        let mut views = lock(&self.views);
        views.retain(|view| view.strong_count() > 0);
        let calls = journal.iter().filter(|(number, _)| CALL_RECORDS.contains(number));
        for record in calls.filter_map(|(_, record)| record.as_ref()) {
            for view in views.iter().filter_map(Weak::upgrade) {
                let retained = self.written - view.opened_at;
                let limit = self.budget + view.read.load(Ordering::Relaxed);
                if retained > limit {
                    return Err(format!(
                        "a view retains {retained} bytes of calls, but may retain only {limit}"
                    )
                    .into());
                }
            }
            self.written += to_u64(record.len());
        }
        Ok(())
    }
}
