//! Storage in an embedded redb database.
//!
//! ```text
//!   table "meta":  format │ owner │ boot │ standing │ snapshot │ hard state
//!   table "log":   index ──► entry
//!   table "snapshots":  index, term, part ──► bytes
//!   table "partition logs":     topic, partition ──► bounds
//!   table "partition batches":  topic, partition, first offset ──► batch
//! ```
//!
//! `boot` numbers the starts of the node, and `standing` is its progress in bootstrapping or joining a cluster. The table
//! "log" is the Raft log.
//!
//! Each value, except the parts of snapshots, consists of a checksum (XXH3-64) of its key and its body, then
//! the body. Since the checksum covers the key, an intact value in the wrong place is detected, too. A write
//! batch is one redb transaction, which is atomic, and durable when the commit returns.

mod logs;
mod rewriting;

use core::ops::{Deref, DerefMut};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use bytes::BytesMut;
use redb::backends::FileBackend;
use redb::{
    Database, DatabaseError, ReadableDatabase, ReadableTable, StorageBackend, TableDefinition,
    WriteTransaction,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::{Xxh3, xxh3_64};

use self::rewriting::RewritingBackend;
use super::folder::{Folder as _, SystemFolder, folder_error};
use super::{Owner, Storage, StorageError};
use crate::base::codec;
use crate::base::id::LogIndex;
use crate::base::primitives::to_u64;
use crate::node::{Durable, WriteBatch};
use crate::partition::log::Read;
use crate::partition::replica::io::Batch;
use crate::partition::upkeep::{Upkeep, UpkeepResult};
use crate::raft::{Entry, Membership, Position, Snapshot};

/// Format that this build writes and reads.
const FORMAT_VERSION: u32 = 5;
/// Maximum size of redb's cache, in bytes. The Raft log is in memory anyway, so little is needed.
const CACHE_BYTES: usize = 8 * 1024 * 1024;

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");
const RAFT_LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
const SNAPSHOTS: TableDefinition<'_, PartKey, &[u8]> = TableDefinition::new("snapshots");
/// Size of one part of a snapshot's state, in bytes.
const SNAPSHOT_PART_BYTES: usize = 256 * 1024;

/// Describes the current snapshot, whose state is in [`SNAPSHOTS`].
#[derive(serde::Deserialize, serde::Serialize)]
struct SnapshotHeader {
    /// Index and term of the last entry that the snapshot covers.
    at: Position,
    membership: Membership,
    /// Length of the state, in bytes.
    length: u64,
    /// XXH3-64 of the state.
    checksum: u64,
}

impl SnapshotHeader {
    fn of(snapshot: &Snapshot) -> SnapshotHeader {
        let length = to_u64(snapshot.state.len());
        let checksum = xxh3_64(&snapshot.state);
        SnapshotHeader { at: snapshot.at, membership: snapshot.membership.clone(), length, checksum }
    }
}

/// Index and term of a snapshot, and the number of one of its parts.
type PartKey = (u64, u64, u64);
type SnapshotTable<'a> = redb::Table<'a, PartKey, &'static [u8]>;

/// Returns the range of keys of all parts of a snapshot.
fn part_keys_of(position: Position) -> core::ops::RangeInclusive<PartKey> {
    let index = position.index.value();
    let term = position.term.value();
    (index, term, 0)..=(index, term, u64::MAX)
}

/// A [`Storage`] in a single redb database file. Each write batch is one transaction, with two syncs.
pub struct RedbStorage {
    database: PanicSafeDatabase,
    /// The name of the store in errors, which is usually its path.
    store_name: String,
}

/// A database that closes without a panic, even if its file is damaged. It is `None` only while it is dropped.
struct PanicSafeDatabase(Option<Database>);

impl Deref for PanicSafeDatabase {
    type Target = Database;

    fn deref(&self) -> &Database {
        self.0.as_ref().expect("it is closed only when it is dropped")
    }
}

impl DerefMut for PanicSafeDatabase {
    fn deref_mut(&mut self) -> &mut Database {
        self.0.as_mut().expect("it is closed only when it is dropped")
    }
}

impl Drop for PanicSafeDatabase {
    fn drop(&mut self) {
        let database = self.0.take();
        if catch_unwind(AssertUnwindSafe(|| drop(database))).is_err() {
            tracing::error!("the store is damaged and could not be closed cleanly");
        }
    }
}

impl RedbStorage {
    /// Opens the store at `path`, or creates one if there is none.
    ///
    /// # Errors
    ///
    /// [`StorageError`] if it is in use, is damaged, belongs to another node, or has another format.
    pub fn open(path: &Path, owner: &Owner) -> Result<RedbStorage, StorageError> {
        let store_name = path.display().to_string();
        if !path.exists() {
            Self::create(path, owner)?;
        }
        // `of_others` opens the parent directory without locking it.
        let folder = SystemFolder::of_others(path.parent().unwrap_or(Path::new(".")));
        // The process that created the file may have crashed before its path was durable. `sync` covers the directory, and
        // `sync_name` its ancestors.
        folder.sync().and_then(|()| folder.sync_name()).map_err(|error| folder_error(&folder, &error))?;
        Self::open_file(store_name, owner, path)
    }

    #[expect(clippy::disallowed_types, reason = "this is the file of the store")]
    fn open_file(store_name: String, owner: &Owner, path: &Path) -> Result<RedbStorage, StorageError> {
        let file = std::fs::File::options().read(true).write(true).create(true).truncate(false).open(path);
        let backend = file.map_err(DatabaseError::from).and_then(FileBackend::new);
        match backend {
            Ok(backend) => Self::open_backend(backend, &store_name, owner),
            Err(error) => Err(StorageError::Open { place: store_name, reason: error.to_string() }),
        }
    }

    /// Creates a store under another name and renames it to `path`.
    ///
    /// redb can never open a file whose creation a crash has interrupted, so such a file must not appear at `path`.
    fn create(path: &Path, owner: &Owner) -> Result<(), StorageError> {
        let temporary_path = path.with_extension("new");
        let store_name = temporary_path.display().to_string();
        let open_temporary = || Self::open_file(store_name.clone(), owner, &temporary_path);
        let io_failure = |error: std::io::Error| StorageError::Failed {
            place: store_name.clone(),
            reason: error.to_string(),
        };
        match open_temporary() {
            // The store is closed before its file is renamed.
            Ok(store) => drop(store),
            Err(in_use @ StorageError::InUse { .. }) => return Err(in_use),
            Err(_) if temporary_path.exists() => {
                // This is the leftover of a crash. Nothing in it was ever acknowledged.
                std::fs::remove_file(&temporary_path).map_err(io_failure)?;
                drop(open_temporary()?);
            }
            Err(error) => return Err(error),
        }
        std::fs::rename(&temporary_path, path).map_err(io_failure)
    }

    /// Opens the store on a custom storage backend. `store_name` names it in errors.
    ///
    /// # Errors
    ///
    /// The same as for [`RedbStorage::open`].
    pub fn open_backend(
        backend: impl StorageBackend,
        store_name: &str,
        owner: &Owner,
    ) -> Result<RedbStorage, StorageError> {
        let store_name = store_name.to_owned();
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES);
        let open_database = || builder.create_with_backend(RewritingBackend::new(backend));
        let Ok(result) = catch_unwind(AssertUnwindSafe(open_database)) else {
            return Err(panic_error(&store_name));
        };
        let database = match result {
            Ok(database) => database,
            Err(DatabaseError::DatabaseAlreadyOpen) => return Err(StorageError::InUse { place: store_name }),
            Err(DatabaseError::Storage(redb::StorageError::Corrupted(reason))) => {
                return Err(damage_error(&store_name, "the file", &reason));
            }
            Err(error) => return Err(StorageError::Open { place: store_name, reason: error.to_string() }),
        };
        let mut store = RedbStorage { database: PanicSafeDatabase(Some(database)), store_name };
        store.check_pages()?;
        store.catch_panic(|| store.initialize_or_check_owner(owner))?;
        Ok(store)
    }

    /// Checks every page against its checksum.
    ///
    /// redb itself does so only after a crash. A damaged page can look like a table with fewer rows, which
    /// the checksums of the values would not reveal.
    fn check_pages(&mut self) -> Result<(), StorageError> {
        let RedbStorage { database, store_name } = self;
        let Ok(result) = catch_unwind(AssertUnwindSafe(|| database.check_integrity())) else {
            return Err(panic_error(store_name));
        };
        match result {
            // The value is whether all pages were intact.
            Ok(true) => Ok(()),
            Ok(false) => Err(damage_error(store_name, "the file", "the checksum of a page does not match")),
            Err(DatabaseError::Storage(redb::StorageError::Io(error))) => {
                Err(StorageError::Failed { place: store_name.clone(), reason: error.to_string() })
            }
            Err(error) => Err(damage_error(store_name, "the file", &error.to_string())),
        }
    }

    /// Writes the tables, the format and the owner to a new store, or checks the format and the owner of an existing one.
    fn initialize_or_check_owner(&self, owner: &Owner) -> Result<(), StorageError> {
        let transaction = self.begin_write()?;
        {
            let mut meta = transaction.open_table(META).map_err(|error| self.storage_error(error))?;
            // Opening a table for writing creates it.
            transaction.open_table(RAFT_LOG).map_err(|error| self.storage_error(error))?;
            transaction.open_table(SNAPSHOTS).map_err(|error| self.storage_error(error))?;
            self.create_partition_tables(&transaction)?;
            match self.read_meta::<u32>(&meta, "format")? {
                None => {
                    self.put_meta(&mut meta, "format", &FORMAT_VERSION)?;
                    self.put_meta(&mut meta, "owner", owner)?;
                }
                Some(FORMAT_VERSION) => {}
                Some(found) => {
                    return Err(StorageError::Format {
                        place: self.store_name.clone(),
                        found,
                        supported: FORMAT_VERSION,
                    });
                }
            }
            let stored_owner: Option<Owner> = self.read_meta(&meta, "owner")?;
            let found =
                stored_owner.ok_or_else(|| damage_error(&self.store_name, "owner", "it is missing"))?;
            if found != *owner {
                let place = self.store_name.clone();
                let expected = owner.clone();
                return Err(StorageError::OtherOwner { place, found, expected });
            }
        }
        transaction.commit().map_err(|error| self.storage_error(error))
    }

    /// Reads the state from which a node starts. In a new store, each part of it has its default value.
    fn read_durable(&self) -> Result<Durable, StorageError> {
        let transaction = self.database.begin_read().map_err(|error| self.storage_error(error))?;
        let meta = transaction.open_table(META).map_err(|error| self.storage_error(error))?;
        let raft_log = transaction.open_table(RAFT_LOG).map_err(|error| self.storage_error(error))?;
        let mut entries = Vec::new();
        for row in raft_log.iter().map_err(|error| self.storage_error(error))? {
            let (key, value) = row.map_err(|error| self.storage_error(error))?;
            let name = format!("log entry {}", key.value());
            let entry: Entry = self.decode_value(&name, &key.value().to_le_bytes(), value.value())?;
            if entry.at.index != LogIndex::new(key.value()) {
                return Err(damage_error(
                    &self.store_name,
                    &name,
                    &format!("it holds entry {}", entry.at.index),
                ));
            }
            entries.push(entry);
        }
        let snapshot = match self.read_meta::<SnapshotHeader>(&meta, "snapshot")? {
            Some(stored_header) => Some(self.read_snapshot(&transaction, stored_header)?),
            None => None,
        };
        Ok(Durable {
            boot: self.read_meta(&meta, "boot")?.unwrap_or_default(),
            standing: self.read_meta(&meta, "standing")?.unwrap_or_default(),
            snapshot,
            entries,
            hard_state: self.read_meta(&meta, "hard state")?.unwrap_or_default(),
            logs: self.read_partition_logs(&transaction)?,
        })
    }

    /// Begins a transaction with a two-phase commit, which records on disk that the commit is complete.
    ///
    /// With a one-phase commit, redb syncs once and uses checksums to decide whether the last commit is complete. After
    /// a crash, it would mistake a corrupt commit for an unfinished one and roll it back, so the node would forget an
    /// acknowledged vote or entry.
    fn begin_write(&self) -> Result<WriteTransaction, StorageError> {
        let mut transaction = self.database.begin_write().map_err(|error| self.storage_error(error))?;
        transaction.set_two_phase_commit(true);
        Ok(transaction)
    }

    /// Writes a batch in one transaction. Opening a table takes time, so each step opens only the tables that it changes.
    fn write_batch(&self, batch: &WriteBatch) -> Result<(), StorageError> {
        let transaction = self.begin_write()?;
        self.write_meta(&transaction, batch)?;
        self.write_entries(&transaction, batch)?;
        self.apply_partition_changes(&transaction, &batch.logs)?;
        transaction.commit().map_err(|error| self.storage_error(error))
    }

    /// Writes the boot number, the progress in bootstrapping or joining (`standing`), the snapshots and the hard state of a batch.
    fn write_meta(&self, transaction: &WriteTransaction, batch: &WriteBatch) -> Result<(), StorageError> {
        let WriteBatch {
            boot,
            standing,
            hard_state,
            snapshot: installed_snapshot,
            compact: compaction_snapshot,
            ..
        } = batch;
        let has_snapshot = installed_snapshot.is_some() || compaction_snapshot.is_some();
        let has_node_state = boot.is_some() || standing.is_some() || hard_state.is_some();
        if !has_node_state && !has_snapshot {
            return Ok(());
        }
        let mut meta = transaction.open_table(META).map_err(|error| self.storage_error(error))?;
        if let Some(boot) = boot {
            self.put_meta(&mut meta, "boot", boot)?;
        }
        if let Some(standing) = standing {
            self.put_meta(&mut meta, "standing", standing)?;
        }
        if has_snapshot {
            let mut snapshots =
                transaction.open_table(SNAPSHOTS).map_err(|error| self.storage_error(error))?;
            for snapshot in [installed_snapshot, compaction_snapshot].into_iter().flatten() {
                self.set_current_snapshot(&mut meta, &mut snapshots, snapshot)?;
            }
        }
        if let Some(hard_state) = hard_state {
            self.put_meta(&mut meta, "hard state", hard_state)?;
        }
        Ok(())
    }

    /// Removes the entries of the Raft log that a batch replaces, and appends its new ones.
    fn write_entries(&self, transaction: &WriteTransaction, batch: &WriteBatch) -> Result<(), StorageError> {
        let WriteBatch { snapshot: installed_snapshot, compact: compaction_snapshot, entries, .. } = batch;
        if installed_snapshot.is_none() && compaction_snapshot.is_none() && entries.is_empty() {
            return Ok(());
        }
        let mut raft_log = transaction.open_table(RAFT_LOG).map_err(|error| self.storage_error(error))?;
        // Each `retain_in` retains nothing, and so removes its whole range. An installed snapshot replaces all entries.
        if installed_snapshot.is_some() {
            raft_log.retain_in::<u64, _>(.., |_, _| false).map_err(|error| self.storage_error(error))?;
        }
        if let Some(snapshot) = compaction_snapshot {
            let compacted_range = ..=snapshot.at.index.value();
            raft_log.retain_in(compacted_range, |_, _| false).map_err(|error| self.storage_error(error))?;
        }
        if let Some(first_entry) = entries.first() {
            let replaced_range = first_entry.at.index.value()..;
            raft_log.retain_in(replaced_range, |_, _| false).map_err(|error| self.storage_error(error))?;
        }
        for entry in entries {
            let index = entry.at.index.value();
            let encoded = encode_value(&index.to_le_bytes(), entry);
            raft_log.insert(index, encoded.as_slice()).map_err(|error| self.storage_error(error))?;
        }
        Ok(())
    }

    /// Makes a snapshot the current one. Also stores its state if `save_snapshot` has not, as in a new cluster.
    fn set_current_snapshot(
        &self,
        meta: &mut redb::Table<'_, &'static str, &'static [u8]>,
        snapshots: &mut SnapshotTable<'_>,
        snapshot: &Snapshot,
    ) -> Result<(), StorageError> {
        let mut parts =
            snapshots.range(part_keys_of(snapshot.at)).map_err(|error| self.storage_error(error))?;
        let is_saved = parts.next().is_some();
        drop(parts);
        if !is_saved {
            self.put_snapshot_parts(snapshots, snapshot)?;
        }
        self.put_meta(meta, "snapshot", &SnapshotHeader::of(snapshot))
    }

    /// Writes the state of a snapshot in parts. An empty state is one empty part.
    fn put_snapshot_parts(
        &self,
        snapshots: &mut SnapshotTable<'_>,
        snapshot: &Snapshot,
    ) -> Result<(), StorageError> {
        let position = snapshot.at;
        let mut parts: Vec<&[u8]> = snapshot.state.chunks(SNAPSHOT_PART_BYTES).collect();
        if parts.is_empty() {
            // A snapshot counts as saved only if it has a part.
            parts.push(&[]);
        }
        for (part_number, part) in parts.into_iter().enumerate() {
            let key = (position.index.value(), position.term.value(), to_u64(part_number));
            snapshots.insert(key, part).map_err(|error| self.storage_error(error))?;
        }
        Ok(())
    }

    /// Stores the state of `snapshot`, which a later write batch makes current.
    ///
    /// Of the other snapshots, only the current one is kept.
    fn save_snapshot(&self, snapshot: &Snapshot) -> Result<(), StorageError> {
        let transaction = self.begin_write()?;
        {
            let meta = transaction.open_table(META).map_err(|error| self.storage_error(error))?;
            let current_position =
                self.read_meta::<SnapshotHeader>(&meta, "snapshot")?.map(|header| header.at);
            let mut snapshots =
                transaction.open_table(SNAPSHOTS).map_err(|error| self.storage_error(error))?;
            let is_current =
                |key: PartKey| current_position.is_some_and(|position| part_keys_of(position).contains(&key));
            snapshots
                .retain_in::<PartKey, _>(.., |key, _| is_current(key))
                .map_err(|error| self.storage_error(error))?;
            if current_position != Some(snapshot.at) {
                self.put_snapshot_parts(&mut snapshots, snapshot)?;
            }
        }
        transaction.commit().map_err(|error| self.storage_error(error))
    }

    fn read_snapshot(
        &self,
        transaction: &redb::ReadTransaction,
        stored_header: SnapshotHeader,
    ) -> Result<Snapshot, StorageError> {
        let snapshots = transaction.open_table(SNAPSHOTS).map_err(|error| self.storage_error(error))?;
        let mut state = BytesMut::new();
        for row in
            snapshots.range(part_keys_of(stored_header.at)).map_err(|error| self.storage_error(error))?
        {
            let (_key, part) = row.map_err(|error| self.storage_error(error))?;
            state.extend_from_slice(part.value());
        }
        let snapshot = Snapshot {
            at: stored_header.at,
            membership: stored_header.membership.clone(),
            state: state.freeze(),
        };
        let actual_header = SnapshotHeader::of(&snapshot);
        if actual_header.length != stored_header.length || actual_header.checksum != stored_header.checksum {
            let reason = format!(
                "it has {} bytes with checksum {:016x}, not {} with {:016x}",
                actual_header.length, actual_header.checksum, stored_header.length, stored_header.checksum
            );
            return Err(damage_error(
                &self.store_name,
                &format!("the snapshot at {}", stored_header.at.index),
                &reason,
            ));
        }
        Ok(snapshot)
    }

    fn read_meta<T: DeserializeOwned>(
        &self,
        meta: &impl ReadableTable<&'static str, &'static [u8]>,
        key: &str,
    ) -> Result<Option<T>, StorageError> {
        let encoded = meta.get(key).map_err(|error| self.storage_error(error))?;
        encoded.map(|encoded| self.decode_value(key, key.as_bytes(), encoded.value())).transpose()
    }

    fn put_meta<T: Serialize>(
        &self,
        meta: &mut redb::Table<'_, &'static str, &'static [u8]>,
        key: &str,
        value: &T,
    ) -> Result<(), StorageError> {
        let encoded = encode_value(key.as_bytes(), value);
        meta.insert(key, encoded.as_slice()).map_err(|error| self.storage_error(error))?;
        Ok(())
    }

    /// Verifies the checksum of a value that is stored under `key`, and decodes it. `name` describes the value in errors.
    fn decode_value<T: DeserializeOwned>(
        &self,
        name: &str,
        key: &[u8],
        encoded: &[u8],
    ) -> Result<T, StorageError> {
        let Some((stored_checksum, body)) = encoded.split_first_chunk::<{ size_of::<u64>() }>() else {
            return Err(damage_error(&self.store_name, name, "it is shorter than its checksum"));
        };
        let stored_checksum = u64::from_le_bytes(*stored_checksum);
        let actual_checksum = checksum(key, body);
        if actual_checksum != stored_checksum {
            let reason = format!("its checksum is {actual_checksum:016x}, not {stored_checksum:016x}");
            return Err(damage_error(&self.store_name, name, &reason));
        }
        codec::decode(body).map_err(|error| damage_error(&self.store_name, name, &error.to_string()))
    }

    fn storage_error(&self, error: impl Into<redb::Error>) -> StorageError {
        StorageError::Failed { place: self.store_name.clone(), reason: error.into().to_string() }
    }

    /// Runs `work`, and returns an error if redb panics because the structure of the file is damaged.
    fn catch_panic<T>(&self, work: impl FnOnce() -> Result<T, StorageError>) -> Result<T, StorageError> {
        catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| Err(panic_error(&self.store_name)))
    }
}

impl Storage for RedbStorage {
    fn recover(&mut self) -> Result<Durable, StorageError> {
        self.catch_panic(|| self.read_durable())
    }

    fn write(&mut self, batch: &WriteBatch) -> Result<(), StorageError> {
        self.catch_panic(|| self.write_batch(batch))
    }

    fn read(&mut self, read: &Read) -> Result<Vec<Batch>, StorageError> {
        self.catch_panic(|| self.read_batches(read))
    }

    fn upkeep(&mut self, task: &Upkeep) -> Result<UpkeepResult, StorageError> {
        match task {
            // This store supports neither background verification nor measuring its free space.
            Upkeep::Scrub | Upkeep::Measure { .. } => Ok(UpkeepResult::Declined),
            Upkeep::Repair { partition, batches } => {
                self.catch_panic(|| self.repair_batches(*partition, batches))
            }
        }
    }

    fn save(&mut self, snapshot: &Snapshot) -> Result<(), StorageError> {
        self.catch_panic(|| self.save_snapshot(snapshot))
    }
}

/// Encodes a value after its checksum, which also covers `key`.
fn encode_value<T: Serialize>(key: &[u8], value: &T) -> Vec<u8> {
    let body = codec::encode(value);
    let mut encoded = checksum(key, &body).to_le_bytes().to_vec();
    encoded.extend_from_slice(&body);
    encoded
}

fn checksum(key: &[u8], body: &[u8]) -> u64 {
    let mut hasher = Xxh3::new();
    hasher.update(&to_u64(key.len()).to_le_bytes());
    hasher.update(key);
    hasher.update(body);
    hasher.digest()
}

/// Returns the error for a damaged `item` of a store.
fn damage_error(store_name: &str, item: &str, reason: &str) -> StorageError {
    StorageError::Damaged { place: store_name.to_owned(), record: item.to_owned(), reason: reason.to_owned() }
}

/// Returns the error for a panic of redb, which means that the file is damaged.
fn panic_error(store_name: &str) -> StorageError {
    damage_error(store_name, "the file", "its structure cannot be read")
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::base::id::NodeId;

    #[test]
    fn store_in_a_missing_directory_cannot_be_opened() {
        let directory = tempfile::tempdir().unwrap();
        let owner = Owner { cluster: "test".parse().unwrap(), node: NodeId::new(1).unwrap() };
        let result = RedbStorage::open(&directory.path().join("missing/store"), &owner);
        assert!(matches!(result, Err(StorageError::Open { .. })));
    }
}
