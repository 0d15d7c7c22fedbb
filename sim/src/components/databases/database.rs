//! A [`Database`] that stores the [`rows`] of the test's state machine on a simulated [`Disk`].
//!
//! It panics at a call that breaks the contract of the trait, which halts the node.

use core::time::Duration;
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::primitives::{lock, to_u64, to_usize};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::{
    Context, CopyMethod, Database, DatabaseResult, JournalChange, QueryContext, ReceivedFile, Rules, View,
};
use rivven_cluster::wire::codec;
use xxhash_rust::xxh3::xxh3_64;

use super::disk::{Disk, NO_GROWTH, Tables};
use super::rows;

/// The error of a read while the disk is unreadable.
pub(super) const UNREADABLE_ERROR: &str = "a page is unreadable";

/// The hash chain after each change, by log index. The first node that applies a change records it, and the others compare.
pub(super) type ChainHistory = Arc<Mutex<SortedMap<LogIndex, u64>>>;

pub(super) struct RowDatabase {
    pub(super) disk: Disk,
    /// The tables with the changes that are not committed yet.
    pub(super) transaction: Tables,
    pub(super) chain_history: ChainHistory,
    /// Highest version of the state machine that this node supports.
    pub(super) version_max: u16,
    pub(super) copy_method: CopyMethod,
    /// Unused bytes by which the first command enlarges the file of the database.
    pub(super) padding_bytes: usize,
    /// A reference count of the open views: each holds a clone of this `Arc`.
    pub(super) open_views: Arc<()>,
}

impl RowDatabase {
    /// Compares the hash chain with that of other nodes at the same index. Returns the chain, encoded like the answer to a query.
    fn check_and_encode_chain(&self) -> Bytes {
        let summary = self.transaction.rows.summary();
        let recorded_chain = *lock(&self.chain_history).entry(summary.index).or_insert(summary.chain);
        assert_eq!(summary.chain, recorded_chain, "the histories differ at index {}", summary.index);
        codec::encode(&Some(summary.chain)).into()
    }
}

impl Database for RowDatabase {
    fn rules(&self) -> Rules {
        rows::rules(self.version_max)
    }

    fn copy_method(&self) -> CopyMethod {
        self.copy_method
    }

    fn apply(&mut self, context: &Context, command: &[u8]) -> DatabaseResult<Bytes> {
        let previous_summary = self.transaction.rows.summary();
        assert!(previous_summary.index < context.index, "a command is applied twice");
        assert_eq!(
            previous_summary.effective_version(),
            context.version,
            "the rows have another version than a command"
        );
        self.transaction.rows.apply_command(context, command);
        self.transaction.padding_bytes = self.padding_bytes;
        Ok(self.check_and_encode_chain())
    }

    /// Records an upgrade to the version in `context`.
    fn raised(&mut self, context: &Context) -> DatabaseResult<()> {
        assert!(self.transaction.rows.summary().version < context.version, "the rows are raised twice");
        self.transaction.rows.update_summary(|summary| summary.version = context.version);
        Ok(())
    }

    /// Counts a forced recovery or a restore.
    fn recovered(&mut self, _context: &Context) -> DatabaseResult<()> {
        self.transaction.rows.update_summary(|summary| summary.recoveries += 1);
        Ok(())
    }

    fn next_deadline(&mut self) -> DatabaseResult<Option<Duration>> {
        Ok(self.transaction.rows.summary().deadline)
    }

    fn deadline_reached(&mut self, context: &Context) -> DatabaseResult<()> {
        self.transaction.rows.fire_timer(context);
        self.check_and_encode_chain();
        Ok(())
    }

    fn insert(&mut self, key: &[u8], value: &[u8]) -> DatabaseResult<()> {
        let rows = self.transaction.rows.by_key_mut();
        // Each key is a single byte.
        let row_key = key[0];
        if let Some(last_key) = rows.keys().next_back() {
            assert!(*last_key < row_key, "rows arrive out of order");
        }
        rows.insert(row_key, Bytes::copy_from_slice(value));
        Ok(())
    }

    fn clear(&mut self) -> DatabaseResult<()> {
        self.transaction = Tables::default();
        Ok(())
    }

    fn install_file(&mut self, received_file: &ReceivedFile<'_>) -> DatabaseResult<()> {
        // The database holds the only reference if no view is open.
        assert_eq!(Arc::strong_count(&self.open_views), 1, "a file is installed while a view is open");
        let mut disk = self.disk.state();
        disk.check_and_count_change(NO_GROWTH)?;
        if disk.ignores_installs {
            return Ok(());
        }
        let file = disk.files.remove(received_file.name()).ok_or("the file is missing")?;
        self.transaction = Tables::default();
        // The file has the format of `RowView::encoded_file`. An empty file stands for an empty database.
        if let Some((content, checksum)) = file.bytes.split_last_chunk() {
            assert_eq!(xxh3_64(content).to_le_bytes(), *checksum, "a damaged file is installed");
            // The padding follows the tables.
            let (tables, _length) = codec::decode_prefix(content)?;
            self.transaction = tables;
        }
        disk.replace_tables(self.transaction.clone());
        Ok(())
    }

    fn commit(&mut self, journal_changes: &[JournalChange], must_sync: bool) -> DatabaseResult<()> {
        for (record_number, record) in journal_changes {
            match record {
                Some(record) => {
                    self.transaction.journal.insert(*record_number, Bytes::copy_from_slice(record))
                }
                None => self.transaction.journal.remove(record_number),
            };
        }
        Ok(self.disk.state().commit(self.transaction.clone(), must_sync)?)
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        Ok(Box::new(RowView {
            tables: Arc::clone(&self.disk.state().committed),
            disk: self.disk.clone(),
            encoded_file: OnceLock::new(),
            _open_view: Arc::clone(&self.open_views),
        }))
    }
}

/// An immutable view of the tables that were committed when it was opened.
struct RowView {
    tables: Arc<Tables>,
    disk: Disk,
    encoded_file: OnceLock<Vec<u8>>,
    /// Counts this view in [`RowDatabase::open_views`].
    _open_view: Arc<()>,
}

impl RowView {
    /// Imitates the read of a page. Other threads may run meanwhile, and the read may fail.
    fn read_page(&self) -> DatabaseResult<()> {
        // The disk must be unlocked while the callback runs.
        let on_read = self.disk.state().on_read.take();
        if let Some(run_other_threads) = on_read {
            run_other_threads();
        }
        if self.disk.state().is_unreadable { Err(UNREADABLE_ERROR.into()) } else { Ok(()) }
    }

    /// Returns the database as a file: the encoded tables, the padding, and a checksum of both.
    fn encoded_file(&self) -> &[u8] {
        self.encoded_file.get_or_init(|| {
            let mut file = [codec::encode(&*self.tables), vec![0; self.tables.padding_bytes]].concat();
            file.extend(xxh3_64(&file).to_le_bytes());
            file
        })
    }
}

impl View for RowView {
    /// Answers any query with the hash chain, or with `None` if the rows do not match their checksum.
    fn query(&self, _context: &QueryContext, _query: &[u8]) -> DatabaseResult<Bytes> {
        self.read_page()?;
        let rows = &self.tables.rows;
        Ok(codec::encode(&rows.matches_checksum().then_some(rows.summary().chain)).into())
    }

    fn rows(&self, after: Option<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()> {
        // Each key is a single byte.
        let first_key = match after {
            Some(previous_key) => previous_key[0] + 1,
            None => u8::MIN,
        };
        for (key, value) in self.tables.rows.by_key().range(first_key..) {
            self.read_page()?;
            let wants_more = visit(&[*key], value);
            if !wants_more {
                break;
            }
        }
        Ok(())
    }

    fn file_length(&self) -> DatabaseResult<u64> {
        Ok(to_u64(self.encoded_file().len()))
    }

    fn read_file(&self, offset: u64, buffer: &mut [u8]) -> DatabaseResult<()> {
        self.read_page()?;
        let start = to_usize(offset);
        buffer.copy_from_slice(&self.encoded_file()[start..start + buffer.len()]);
        Ok(())
    }

    /// Returns the number and the content of the first journal record from `number_min` on.
    fn journal(&self, number_min: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>> {
        let first_record = self.tables.journal.range(number_min..).next();
        Ok(first_record.map(|(number, record)| (*number, record.to_vec())))
    }
}
