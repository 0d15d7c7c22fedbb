//! The rows as a [`Database`]. It panics at a call that breaks its contract, which halts the node.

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

use super::disk::{Disk, Tables};
use super::rows;

/// The error of a read while the disk is unreadable.
pub(super) const UNREADABLE_ERROR: &str = "a page is unreadable";

/// The hash chain after each change, as the first node has computed it.
pub(super) type ChainHistory = Arc<Mutex<SortedMap<LogIndex, u64>>>;

pub(super) struct RowDatabase {
    pub(super) disk: Disk,
    /// The tables with the changes that are not committed yet.
    pub(super) transaction: Tables,
    pub(super) history: ChainHistory,
    pub(super) version_max: u16,
    pub(super) copy_method: CopyMethod,
    /// Unused bytes that the file of the database has once a command was applied.
    pub(super) padding_bytes: usize,
    /// Counts the open views, each of which holds a clone.
    pub(super) open_views: Arc<()>,
}

impl RowDatabase {
    /// Compares the hash chain with that of other nodes at the same index. Returns the encoded chain, which is a command's answer.
    fn check_chain(&self) -> Bytes {
        let summary = self.transaction.rows.summary();
        let recorded_chain = *lock(&self.history).entry(summary.index).or_insert(summary.chain);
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
        Ok(self.check_chain())
    }

    fn raised(&mut self, context: &Context) -> DatabaseResult<()> {
        assert!(self.transaction.rows.summary().version < context.version, "the rows are raised twice");
        self.transaction.rows.update_summary(|summary| summary.version = context.version);
        Ok(())
    }

    fn recovered(&mut self, _context: &Context) -> DatabaseResult<()> {
        self.transaction.rows.update_summary(|summary| summary.recoveries += 1);
        Ok(())
    }

    fn next_deadline(&mut self) -> DatabaseResult<Option<Duration>> {
        Ok(self.transaction.rows.summary().deadline)
    }

    fn deadline_reached(&mut self, context: &Context) -> DatabaseResult<()> {
        self.transaction.rows.fire_timer(context);
        self.check_chain();
        Ok(())
    }

    fn insert(&mut self, key: &[u8], value: &[u8]) -> DatabaseResult<()> {
        let rows = &mut self.transaction.rows.0;
        // Each key is a single byte.
        assert!(rows.keys().next_back() < key.first(), "rows arrive out of order");
        rows.insert(key[0], Bytes::copy_from_slice(value));
        Ok(())
    }

    fn clear(&mut self) -> DatabaseResult<()> {
        self.transaction = Tables::default();
        Ok(())
    }

    fn install_file(&mut self, file: &ReceivedFile<'_>) -> DatabaseResult<()> {
        assert_eq!(Arc::strong_count(&self.open_views), 1, "a file is installed while a view is open");
        let mut disk = self.disk.state();
        disk.count_change(0)?;
        if disk.ignores_installs {
            return Ok(());
        }
        let file = disk.files.remove(file.name()).ok_or("the file is missing")?;
        self.transaction = Tables::default();
        if let Some((content, checksum)) = file.bytes.split_last_chunk() {
            assert_eq!(xxh3_64(content).to_le_bytes(), *checksum, "a damaged file is installed");
            let (tables, _length) = codec::decode_prefix(content)?;
            self.transaction = tables;
        }
        disk.replace_tables(self.transaction.clone());
        Ok(())
    }

    fn commit(&mut self, journal: &[JournalChange], must_sync: bool) -> DatabaseResult<()> {
        for (record_number, record) in journal {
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
            file: OnceLock::new(),
            _open_view: Arc::clone(&self.open_views),
        }))
    }
}

struct RowView {
    tables: Arc<Tables>,
    disk: Disk,
    /// The tables encoded as a file, on first use.
    file: OnceLock<Vec<u8>>,
    _open_view: Arc<()>,
}

impl RowView {
    /// Imitates the read of a page, which may be slow or fail.
    fn read_page(&self) -> DatabaseResult<()> {
        let on_read = self.disk.state().on_read.take();
        if let Some(run_other_threads) = on_read {
            run_other_threads();
        }
        if self.disk.state().is_unreadable { Err(UNREADABLE_ERROR.into()) } else { Ok(()) }
    }

    fn file(&self) -> &[u8] {
        self.file.get_or_init(|| {
            let mut file = [codec::encode(&*self.tables), vec![0; self.tables.padding_bytes]].concat();
            file.extend(xxh3_64(&file).to_le_bytes());
            file
        })
    }
}

impl View for RowView {
    /// Returns the hash chain if the rows are whole.
    fn query(&self, _context: &QueryContext, _query: &[u8]) -> DatabaseResult<Bytes> {
        self.read_page()?;
        let rows = &self.tables.rows;
        Ok(codec::encode(&rows.matches_checksum().then_some(rows.summary().chain)).into())
    }

    fn rows(&self, after: Option<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()> {
        let first_key = after.map_or(0, |key| key[0] + 1);
        for (key, value) in self.tables.rows.0.range(first_key..) {
            self.read_page()?;
            if !visit(&[*key], value) {
                break;
            }
        }
        Ok(())
    }

    fn file_length(&self) -> DatabaseResult<u64> {
        Ok(to_u64(self.file().len()))
    }

    fn read_file(&self, offset: u64, buffer: &mut [u8]) -> DatabaseResult<()> {
        self.read_page()?;
        buffer.copy_from_slice(&self.file()[to_usize(offset)..][..buffer.len()]);
        Ok(())
    }

    fn journal(&self, record_number_min: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>> {
        Ok(self
            .tables
            .journal
            .range(record_number_min..)
            .next()
            .map(|(record_number, record)| (*record_number, record.to_vec())))
    }
}
