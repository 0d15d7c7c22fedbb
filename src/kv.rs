//! The built-in key-value store, with transactions, ranges and watches.
//!
//! [`KeyValue`] is the state machine, and [`WithMap`] runs it next to your own. Applications access it through a
//! [`Client`](crate::Client), as [the guide](crate::guide::coordination) shows. This module defines the requests and
//! their results:
//!
//! * A [`Command`] reads or writes one key through the log. A query that consists of a key reads it without a log
//!   entry.
//! * A [`Transaction`] tests several keys and then applies several operations atomically.
//! * A [`Query`] reads or counts a [`Range`] of keys, or waits for changes.
//!
//! Transactions and watches need feature level 3 ([`TRANSACTIONS`]). A client raises the level when it first uses them.
//!
//! # Revisions
//!
//! Log indexes play the role of etcd's revisions. Each [`Entry`] has the index of the command that created the key and
//! of the command that last modified it. Indexes only increase, so they also serve as fencing tokens. Below feature
//! level 5 ([`INDEXES`]), the store records them only from its first transaction on. At every level, the first
//! transaction also starts the history of changes that [watches](Query::Watch) read.
//!
//! # Ephemeral keys
//!
//! [`Operation::hold`] attaches a key to the session of the client, and the store deletes the key when that session
//! ends. A crashed client therefore loses its locks and service registrations.
//!
//! # System keys
//!
//! Locks, elections and the other recipes store their keys under `rivven/` ([`SYSTEM_PREFIX`]).
//!
//! * From feature level 4 ([`SYSTEM_KEYS`]), a range includes system keys only if its start has that prefix. An
//!   application that reads, watches or deletes all keys does not touch them.
//! * From feature level 5, a system key stays attached to its session when it is overwritten. Otherwise, a plain write
//!   to the key of a lock would admit the next waiter while the holder still relies on its lease.

mod authorizer;
mod beside;
mod key;
mod last_changes;
mod oversized;
mod range;
pub(crate) mod system;
mod transaction;

use core::ops::Bound;
use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::beside::{WithMap, own_command, own_query};
pub(crate) use self::beside::{command_of_own, query_of_own, refers_to_database};
use self::key::Key;
use self::last_changes::LastChanges;
use self::oversized::Oversized;
pub use self::range::Range;
use self::transaction::encode_answer;
pub use self::transaction::{
    Changes, DELETED_MAX, Entry, HELD_MAX, OPERATIONS_MAX, Operation, Outcome, Page, Query, Refusal,
    SCANNED_BYTES_MAX, SCANNED_MAX, Scan, Test, Transacted, Transaction, decode_answer, looks_like_a_query,
};
use crate::access::Authorizer;
use crate::history::{CHANGE_BYTES_MAX, Change, History};
use crate::id::LogIndex;
use crate::knobs::Knob;
use crate::shared_map::SharedMap;
use crate::state_machine::{Context, Decoded, Decoder, Frozen, RestoreError, Rules, StateMachine};
use crate::wire::codec;

/// Lowest feature level at which the store supports transactions.
pub const TRANSACTIONS: u16 = 3;
/// Lowest feature level at which system keys are hidden from other ranges, and each key has a version counter.
pub const SYSTEM_KEYS: u16 = 4;
/// Lowest feature level at which the store records the indexes of keys even before its first transaction.
///
/// From this level on, a system key also stays attached to its session when it is overwritten.
pub const INDEXES: u16 = 5;
/// Key prefix of locks, elections, semaphores, barriers and services. Do not use it for application keys.
pub const SYSTEM_PREFIX: &str = "rivven/";
/// Lowest key that sorts after all system keys.
const SYSTEM_END: &[u8] = b"rivven0";
/// First bytes of a snapshot with a history. A snapshot without one begins with the number of its keys, which never
/// begins with 255.
const WITH_HISTORY: [u8; 2] = [0xff, 1];
/// First bytes of a snapshot of feature level [`SYSTEM_KEYS`].
const WITH_VERSIONS: [u8; 2] = [0xff, 2];
/// Lower bound for the size limit of the history, in bytes.
const HISTORY_BYTES: usize = 1024 * 1024;
/// Encoding of [`Answer::Stored`]. It is the answer to almost every command, so it is not allocated each time.
const STORED: &[u8] = &[0];
/// Variant index of [`Answer::Value`] in the encoding of an [`Answer`].
const VALUE: u32 = 1;

/// A command on a single key. Its result is an [`Answer`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Command {
    /// Sets a key.
    Put {
        /// The key.
        key: Bytes,
        /// Its new value.
        value: Bytes,
    },
    /// Reads a key.
    Get {
        /// The key.
        key: Bytes,
    },
    /// Sets a key only if it has the expected value.
    CompareAndSet {
        /// The key.
        key: Bytes,
        /// The value that the key must have, or `None` if it must be absent.
        expected: Option<Bytes>,
        /// Its new value.
        value: Bytes,
    },
}

/// A [`Command`] that borrows its bytes from the log entry.
#[derive(Deserialize)]
enum ReceivedCommand<'a> {
    Put {
        key: &'a [u8],
        value: &'a [u8],
    },
    Get {
        key: &'a [u8],
    },
    CompareAndSet {
        key: &'a [u8],
        #[serde(borrow)]
        expected: Option<&'a [u8]>,
        value: &'a [u8],
    },
}

/// The result of a [`Command`].
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub enum Answer {
    /// The key was set.
    Stored,
    /// The value of the key, or `None` if the key is absent.
    Value(Option<Bytes>),
    /// A compare-and-set failed and changed nothing. Contains the current value.
    Conflict(Option<Bytes>),
    /// The command could not be decoded. The store is unchanged.
    Malformed,
}

impl Command {
    /// Encodes the command for the log.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        codec::encode_exactly(self)
    }
}

impl Answer {
    /// Decodes the result of a [`Command`].
    ///
    /// # Errors
    ///
    /// Returns [`codec::CodecError`] if the bytes are not an `Answer`, for example because the cluster runs a different
    /// state machine.
    pub fn decode(bytes: &[u8]) -> Result<Answer, codec::CodecError> {
        codec::decode(bytes)
    }

    fn encode(&self) -> Bytes {
        match self {
            Answer::Stored => Bytes::from_static(STORED),
            Answer::Value(_) | Answer::Conflict(_) | Answer::Malformed => codec::encode_exactly(self),
        }
    }
}

/// The built-in state machine: an ordered key-value store with transactions, watches and ephemeral keys.
///
/// Keys and values are arbitrary bytes, and every node holds all of them in memory. Locks, leader election, semaphores,
/// barriers, service discovery and consumer groups are built on this store. `rivven-cluster run` starts a node with it.
///
/// To embed it, pass `KeyValue::default()` to a node, and then read and write through a [`Client`](crate::Client). To
/// run it next to your own state machine, use [`WithMap`].
///
/// # Example
///
/// ```no_run
/// use rivven_cluster::kv::{Operation, Test, Transaction};
/// use rivven_cluster::{KeyValue, RaftNode};
///
/// #[tokio::main]
/// async fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let mut node = RaftNode::from_file("rivven/node.yaml", KeyValue::default()).await?;
///     node.wait_ready().await?;
///     let client = node.client();
///
///     client.put("color", "blue").await?;
///     println!("the color is {:?}", client.get("color").await?);
///
///     // Write two keys atomically, unless another client has changed the color.
///     let repaint = Transaction::new()
///         .when("color", Test::Value("blue".into()))
///         .then(Operation::put("color", "green"))
///         .then(Operation::put("previous", "blue"));
///     println!("repainted: {}", client.transact(&repaint).await?.is_met);
///     Ok(node.stopped().await?)
/// }
/// ```
///
/// The [`kv`](crate::kv) module describes revisions, ephemeral keys and system keys.
/// [The guide](crate::guide::coordination) covers transactions, watches, locks and limits.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct KeyValue {
    keys: SharedMap<Key, Stored>,
    /// `None` before the first transaction.
    tracked: Option<Tracked>,
    /// `None` before the first command at feature level [`SYSTEM_KEYS`].
    last_changes: Option<LastChanges>,
    /// Size of all keys and values.
    bytes: usize,
    oversized: Oversized,
}

/// A value in the store.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Stored {
    entry: Entry,
    /// Number of times that the key was set since it was created.
    version: u64,
}

impl From<Entry> for Stored {
    fn from(entry: Entry) -> Stored {
        Stored { entry, version: 1 }
    }
}

/// State that only transactions and watches need.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
struct Tracked {
    /// Index of the last command.
    last: LogIndex,
    history: History<Entry>,
    /// Ephemeral keys, ordered by session.
    held: SharedMap<(LogIndex, Bytes), ()>,
}

impl Tracked {
    fn held_by(&self, session: LogIndex) -> impl Iterator<Item = &Bytes> {
        // The tuple is the lowest one of its session.
        let held = self.held.iter_from((session, Bytes::new()));
        held.take_while(move |((holder, _), ())| *holder == session).map(|((_, key), ())| key)
    }
}

impl KeyValue {
    /// Returns a lower bound for the length of a snapshot.
    fn snapshot_bytes_min(&self) -> usize {
        let history = self.tracked.as_ref().map_or(0, |tracked| tracked.history.bytes());
        self.bytes + self.keys.len() * ENTRY_BYTES_MIN + history
    }

    /// The name of this state machine in its [`Rules`].
    pub const NAME: &str = "rivven/map";

    fn restored(
        keys: SharedMap<Key, Stored>,
        tracked: Option<Tracked>,
        last_changes: Option<LastChanges>,
    ) -> KeyValue {
        let bytes = keys.iter().map(|(key, stored)| key.len() + stored.entry.value.len()).sum();
        KeyValue { keys, tracked, last_changes, bytes, oversized: Oversized::default() }
    }

    fn execute(&mut self, context: &Context, command: &ReceivedCommand<'_>) -> Answer {
        match *command {
            ReceivedCommand::Put { key, value } => self.put(context, key, value),
            ReceivedCommand::Get { key } => return Answer::Value(self.value(key)),
            ReceivedCommand::CompareAndSet { key, expected, value } => {
                let current = self.entry(key).map(|entry| &entry.value[..]);
                if current != expected {
                    return Answer::Conflict(self.value(key));
                }
                self.put(context, key, value);
            }
        }
        Answer::Stored
    }

    fn entry(&self, key: &[u8]) -> Option<&Entry> {
        self.stored(key).map(|stored| &stored.entry)
    }

    fn stored(&self, key: &[u8]) -> Option<&Stored> {
        Key::find(&self.keys, key)
    }

    /// Returns the number of times that a key was set since it was created; 0 if it does not exist.
    fn version(&self, key: &[u8]) -> u64 {
        self.stored(key).map_or(0, |stored| stored.version)
    }

    fn value(&self, key: &[u8]) -> Option<Bytes> {
        self.entry(key).map(|entry| entry.value.clone())
    }

    /// Returns the session that a system key stays attached to when any client overwrites it.
    fn lasting_session(&self, context: &Context, key: &[u8]) -> Option<LogIndex> {
        let is_protected = context.feature_level >= INDEXES && key.starts_with(SYSTEM_PREFIX.as_bytes());
        is_protected.then(|| self.entry(key)?.session).flatten()
    }

    /// Sets a key outside of a transaction.
    fn put(&mut self, context: &Context, key: &[u8], value: &[u8]) {
        if self.tracked.is_some() {
            let session = self.lasting_session(context, key);
            self.set(Bytes::copy_from_slice(key), Some((Bytes::copy_from_slice(value), session)));
        } else {
            let counted = u64::from(self.last_changes.is_some());
            let at = if context.feature_level >= INDEXES { context.index } else { LogIndex::default() };
            let mut before = None;
            let overwrite = |stored: &mut Stored| {
                before = Some(stored.entry.value.len());
                overwrite(&mut stored.entry.value, value);
                stored.entry.modified = at;
                stored.version += counted;
            };
            let make =
                || Entry { created: at, modified: at, ..untracked(Bytes::copy_from_slice(value)) }.into();
            self.keys.change_or_insert(key.into(), overwrite, make);
            self.bytes += value.len();
            self.bytes -= before.unwrap_or_default();
            self.bytes += if before.is_none() { key.len() } else { 0 };
        }
    }

    /// Sets a key to a value with an optional session, or deletes the key. Returns the previous entry. The history must
    /// have started.
    fn set(&mut self, key: Bytes, value: Option<(Bytes, Option<LogIndex>)>) -> Option<Entry> {
        let tracked = self.tracked.as_mut().expect("the first transaction begins to keep changes");
        let at = tracked.last;
        let (created, version) =
            Key::find(&self.keys, &key).map_or((at, 0), |stored| (stored.entry.created, stored.version));
        let after = value.map(|(value, session)| Entry { value, created, modified: at, session });
        let before = match after.clone() {
            Some(entry) => {
                // Releases before 0.1.2 have no version counter, and all replicas must agree.
                let version = if self.last_changes.is_some() { version + 1 } else { 1 };
                self.keys.insert(key.clone().into(), Stored { entry, version })
            }
            None => self.keys.remove(&key[..]),
        };
        let before = before.map(|stored| stored.entry);
        let session = |entry: &Option<Entry>| entry.as_ref().and_then(|entry| entry.session);
        if let Some(session) = session(&before) {
            tracked.held.remove(&(session, key.clone()));
        }
        if let Some(session) = session(&after) {
            tracked.held.insert((session, key.clone()), ());
        }
        let length = |entry: &Option<Entry>| entry.as_ref().map_or(0, |entry| entry.value.len());
        let with_key = |entry: &Option<Entry>| length(entry) + entry.as_ref().map_or(0, |_| key.len());
        self.bytes = self.bytes + with_key(&after) - with_key(&before);
        let length = length(&before) + length(&after);
        if before.is_some() || after.is_some() {
            tracked.history.record(Change { at, key, before: before.clone(), after }, length);
        }
        before
    }

    /// Returns the index of the last command; 0 before the first transaction.
    fn last(&self) -> LogIndex {
        self.tracked.as_ref().map_or(LogIndex::default(), |tracked| tracked.last)
    }

    fn transact(&mut self, context: &Context, transaction: Transaction) -> Result<Transacted, Refusal> {
        let is_met = transaction.conditions.iter().all(|(key, test)| self.meets(key, test));
        let Transaction { conditions, then, otherwise } = transaction;
        let longest = conditions.len().max(then.len()).max(otherwise.len());
        let operations = if is_met { then } else { otherwise };
        if longest > OPERATIONS_MAX {
            return Err(Refusal::TooManyOperations);
        }
        // Nothing may fail after the first change.
        self.check(context, &operations)?;
        self.track(context.index);
        let mut bytes_left = Knob::ScanBytes.or(SCANNED_BYTES_MAX);
        let mut outcomes = Vec::new();
        for operation in operations {
            outcomes.push(match operation {
                Operation::Put { key, value, is_held } => {
                    let session = self.lasting_session(context, &key).or(context.session.filter(|_| is_held));
                    Outcome::Put(self.set(key, Some((value, session))))
                }
                Operation::Delete(range) => {
                    let keys: Vec<Bytes> = self.entries(&range).map(|(key, _)| key.to_bytes()).collect();
                    let count = u64::try_from(keys.len()).unwrap_or(u64::MAX);
                    keys.into_iter().for_each(|key| drop(self.set(key, None)));
                    Outcome::Deleted(count)
                }
                Operation::Scan(scan) => Outcome::Scanned(self.scan(&scan, &mut bytes_left)?),
            });
        }
        Ok(Transacted { is_met, at: context.index, outcomes })
    }

    fn meets(&self, key: &[u8], test: &Test) -> bool {
        let entry = self.entry(key);
        match test {
            Test::Absent => entry.is_none(),
            Test::Present => entry.is_some(),
            Test::Value(value) => entry.is_some_and(|entry| entry.value == *value),
            Test::CreatedAt(at) => entry.is_some_and(|entry| entry.created == *at),
            Test::ModifiedAt(at) => entry.is_some_and(|entry| entry.modified == *at),
            Test::UnchangedAfter(at) => entry.is_none_or(|entry| entry.modified <= *at),
            Test::Version(version) => self.version(key) == *version,
        }
    }

    /// Checks that all operations will succeed.
    fn check(&self, context: &Context, operations: &[Operation]) -> Result<(), Refusal> {
        let (mut held, mut deleted) = (0, 0);
        let is_held_already = |key: &Bytes| {
            let session = self.entry(key).and_then(|entry| entry.session);
            session.is_some() && session == context.session
        };
        for operation in operations {
            match operation {
                Operation::Put { key, is_held: true, .. } => {
                    context.session.ok_or(Refusal::NoSession)?;
                    held += usize::from(!is_held_already(key));
                }
                Operation::Put { .. } => {}
                Operation::Delete(range) => {
                    deleted += self.entries(range).take(DELETED_MAX + 1).count();
                    if deleted > Knob::DeletedKeys.or(DELETED_MAX) {
                        return Err(Refusal::TooManyKeys);
                    }
                }
                Operation::Scan(Scan { range, at: Some(at), .. }) => {
                    drop(self.changes_after(range, *at)?);
                }
                Operation::Scan(_) => {}
            }
        }
        let Some(session) = context.session.filter(|_| held > 0) else { return Ok(()) };
        let before = self.tracked.iter().flat_map(|tracked| tracked.held_by(session)).count();
        if before + held > Knob::SessionKeys.or(HELD_MAX) { Err(Refusal::SessionFull) } else { Ok(()) }
    }

    /// Records the index of a command, and starts the history on the first call.
    fn track(&mut self, index: LogIndex) {
        let before = LogIndex::new(index.value().saturating_sub(1));
        if self.tracked.is_none() && self.last_changes.is_some() {
            self.last_changes = Some(LastChanges::begin(before));
        }
        let begin = || Tracked { last: index, history: History::begin(before), held: SharedMap::default() };
        self.tracked.get_or_insert_with(begin).last = index;
    }

    /// Compacts the history. Must not be called during a transaction, which may still read it.
    ///
    /// The history retains deleted values. Its limit follows the size of the live data, so that deleting keys makes the
    /// snapshot fit on a full disk.
    fn trim_history(&mut self) {
        let Some(tracked) = &mut self.tracked else { return };
        match &mut self.last_changes {
            Some(last_changes) => {
                let bytes_max = self.bytes.clamp(HISTORY_BYTES, CHANGE_BYTES_MAX);
                self.oversized.trim(&mut tracked.history, bytes_max, |history| {
                    history.trim_to(bytes_max, |change| last_changes.note(&change.key, change.at));
                });
            }
            None => tracked.history.trim(),
        }
    }

    /// Switches to the semantics of feature level [`SYSTEM_KEYS`].
    fn begin_versions(&mut self) {
        if self.last_changes.is_none() {
            let kept = self.tracked.as_ref().map(|tracked| tracked.history.kept());
            self.last_changes = Some(LastChanges::begin(kept.unwrap_or_default()));
        }
    }

    fn history(&self) -> Result<&History<Entry>, Refusal> {
        self.tracked.as_ref().map(|tracked| &tracked.history).ok_or(Refusal::NoHistory)
    }

    /// Returns the changes of a range after an index, in order.
    fn changes_after<'a>(
        &'a self,
        range: &'a Range,
        after: LogIndex,
    ) -> Result<impl Iterator<Item = &'a Change<Entry>>, Refusal> {
        let history = self.history()?;
        // Compacted changes do not matter if they were all outside the range.
        let is_missed = |last_changes: &LastChanges| !last_changes.are_before(range, after);
        let is_complete = after >= history.kept() || !self.last_changes.as_ref().is_none_or(is_missed);
        let after = if is_complete { after.max(history.kept()) } else { after };
        Ok(history.after(after)?.filter(|change| self.has(range, &change.key)))
    }

    /// Returns whether a range includes a key. It includes system keys only if its start has their prefix.
    fn has(&self, range: &Range, key: &[u8]) -> bool {
        range.contains(key) && !(self.skips_system(range) && key.starts_with(SYSTEM_PREFIX.as_bytes()))
    }

    fn skips_system(&self, range: &Range) -> bool {
        self.last_changes.is_some() && !range.start().starts_with(SYSTEM_PREFIX.as_bytes())
    }

    /// Returns the current entries of a range, in order.
    fn entries<'a>(&'a self, range: &'a Range) -> impl Iterator<Item = (&'a Key, &'a Entry)> {
        let skips_system = self.skips_system(range);
        let is_before = move |key: &Key| !skips_system || key[..] < *SYSTEM_PREFIX.as_bytes();
        let first = self.keys.from(Bound::Included(&range.start()[..]));
        let second = skips_system.then(|| self.keys.from(Bound::Included(SYSTEM_END.max(range.start()))));
        let entries = first.take_while(move |(key, _)| is_before(key)).chain(second.into_iter().flatten());
        entries.take_while(|(key, _)| range.contains(key)).map(|(key, stored)| (key, &stored.entry))
    }

    fn scan(&self, scan: &Scan, bytes_left: &mut usize) -> Result<Page, Refusal> {
        let at = scan.at.unwrap_or_else(|| self.last());
        let mut earlier = BTreeMap::new();
        if at < self.last() {
            for change in self.changes_after(&scan.range, at)? {
                earlier.entry(&change.key[..]).or_insert(&change.before);
            }
        }
        let current = self.entries(&scan.range).map(|(key, entry)| (&key[..], entry));
        let mut unchanged = current.filter(|(key, _)| !earlier.contains_key(key)).peekable();
        let mut earlier = earlier.iter().filter_map(|(key, entry)| Some((*key, entry.as_ref()?))).peekable();
        let merged = core::iter::from_fn(|| match (unchanged.peek(), earlier.peek()) {
            (Some((key, _)), Some((other, _))) if other < key => earlier.next(),
            (Some(_), _) => unchanged.next(),
            (None, _) => earlier.next(),
        });
        let limit = scan.limit.clamp(1, Knob::ScanKeys.or(SCANNED_MAX));
        let mut page = Page { entries: Vec::new(), at, next: None };
        for (key, entry) in merged {
            if page.entries.len() == limit || *bytes_left == 0 {
                page.next = Some(Bytes::copy_from_slice(key));
                break;
            }
            *bytes_left = bytes_left.saturating_sub(key.len() + entry.value.len() + ENTRY_BYTES);
            page.entries.push((Bytes::copy_from_slice(key), entry.clone()));
        }
        // Before the first transaction no key is deleted, so a page has not changed since its last write. Clients read
        // a single key to find out whether there was a transaction, and rely on index 0 if there was none.
        if self.tracked.is_none() && limit > 1 {
            page.at = page.entries.iter().map(|(_, entry)| entry.modified).fold(at, LogIndex::max);
        }
        Ok(page)
    }

    fn count(&self, range: &Range) -> usize {
        let (start, end) = (&range.start()[..], range.end());
        if !self.skips_system(range) {
            return self.keys.count(start, end);
        }
        let system = SYSTEM_PREFIX.as_bytes();
        let is_before = match end {
            Bound::Included(end) | Bound::Excluded(end) => end <= system,
            Bound::Unbounded => false,
        };
        let before = self.keys.count(start, if is_before { end } else { Bound::Excluded(system) });
        before + self.keys.count(start.max(SYSTEM_END), end)
    }

    fn changes(&self, range: &Range, after: LogIndex) -> Result<Changes, Refusal> {
        let length = |entry: &Option<Entry>| entry.as_ref().map_or(0, |entry| entry.value.len());
        let (mut changes, mut bytes) = (Vec::<Change<Entry>>::new(), 0);
        let found: Box<dyn Iterator<Item = &Change<Entry>>> =
            match self.oversized.after(self.history()?, after) {
                Some(all) => Box::new(all.filter(|change| self.has(range, &change.key))),
                None => Box::new(self.changes_after(range, after)?),
            };
        for change in found {
            let mut change = change.clone();
            if bytes > Knob::ScanBytes.or(SCANNED_BYTES_MAX) {
                // All changes of a command are in one answer, but the earlier values may not fit into it.
                match changes.last() {
                    Some(last) if last.at < change.at => return Ok(Changes { until: last.at, changes }),
                    Some(_) | None => change.before = None,
                }
            }
            bytes += ENTRY_BYTES + change.key.len() + length(&change.before) + length(&change.after);
            changes.push(change);
        }
        Ok(Changes { changes, until: after.max(self.last()) })
    }

    fn append_snapshot(&self, bytes: &mut Vec<u8>) {
        // Reserve once, because a growing buffer would copy the state several times.
        let entry = |(key, stored): (&Key, &Stored)| ENTRY_BYTES + key.len() + stored.entry.value.len();
        let entries: usize = self.keys.iter().map(entry).sum();
        let history = self.tracked.as_ref().map_or(0, |tracked| tracked.history.bytes());
        bytes.reserve(WITH_HISTORY.len() + entries + history);
        match (&self.tracked, &self.last_changes) {
            (tracked, Some(last_changes)) => {
                bytes.extend_from_slice(&WITH_VERSIONS);
                codec::encode_into(&(&self.keys, tracked, last_changes), bytes);
            }
            (Some(tracked), None) => {
                bytes.extend_from_slice(&WITH_HISTORY);
                let entries = Projected(&self.keys, |stored| &stored.entry);
                codec::encode_into(&(entries, tracked), bytes);
            }
            (None, None) => {
                codec::encode_into(&Projected(&self.keys, |stored| &stored.entry.value), bytes);
            }
        }
    }

    fn answer(&self, query: &Query, seen: LogIndex) -> Bytes {
        match query {
            Query::Scan(scan) => encode_answer(&self.scan(scan, &mut Knob::ScanBytes.or(SCANNED_BYTES_MAX))),
            Query::Count(range) => {
                let count = self.count(range);
                encode_answer(&Ok(u64::try_from(count).unwrap_or(u64::MAX)))
            }
            Query::Version(key) => encode_answer(&Ok(self.version(key))),
            Query::Watch { range, after } => encode_answer(&self.changes(range, seen.max(*after))),
        }
    }
}

/// Encodes an [`Answer::Value`] without copying the value first.
fn encode_value(value: Option<&Bytes>) -> Bytes {
    codec::encode_exactly(&(VALUE, value))
}

/// Returns an entry whose indexes are 0, for a store that does not record them yet.
fn untracked(value: Bytes) -> Entry {
    let zero = LogIndex::default();
    Entry { value, created: zero, modified: zero, session: None }
}

/// Replaces a value, reusing its allocation if the length is the same and no other reference to it exists. That is
/// faster than freeing one buffer and allocating another.
fn overwrite(place: &mut Bytes, value: &[u8]) {
    *place = match core::mem::take(place).try_into_mut() {
        Ok(mut old) if old.len() == value.len() => {
            old.copy_from_slice(value);
            old.freeze()
        }
        Ok(_) | Err(_) => Bytes::copy_from_slice(value),
    };
}

/// Longest command, in bytes, whose ephemeral keys do not count as growing the state.
const HELD_BYTES: usize = 1024;
/// Approximate size of an entry in an answer, without its key and value, in bytes.
const ENTRY_BYTES: usize = 24;
/// Minimum size of an entry in a snapshot, without its key and value, in bytes: their lengths.
const ENTRY_BYTES_MIN: usize = 2;

impl StateMachine for KeyValue {
    fn rules(&self) -> Rules {
        Rules::new(KeyValue::NAME, 1..=1)
    }

    fn apply(&mut self, index: LogIndex, command: &[u8]) -> Bytes {
        self.apply_in(&Context::new(index, 1), command)
    }

    fn apply_in(&mut self, context: &Context, command: &[u8]) -> Bytes {
        if self.tracked.is_some() {
            self.track(context.index);
        }
        if context.feature_level >= SYSTEM_KEYS {
            self.begin_versions();
        }
        let answer = match Transaction::decode(command) {
            None => {
                let command = codec::decode_borrowed::<ReceivedCommand<'_>>(command);
                command.map_or(Answer::Malformed, |command| self.execute(context, &command)).encode()
            }
            Some(_) if context.feature_level < TRANSACTIONS => {
                encode_answer::<Transacted>(&Err(Refusal::FeatureLevel { level: context.feature_level }))
            }
            // Releases before 0.1.2 cannot decode `Test::Version`, and all replicas must return the same result.
            Some(Ok(transaction)) if context.feature_level < SYSTEM_KEYS && transaction.needs_versions() => {
                encode_answer::<Transacted>(&Err(Refusal::Malformed))
            }
            Some(Err(_)) => encode_answer::<Transacted>(&Err(Refusal::Malformed)),
            Some(Ok(transaction)) => encode_answer(&self.transact(context, transaction)),
        };
        self.trim_history();
        answer
    }

    fn authorizer(&self) -> Authorizer {
        authorizer::authorizer()
    }

    fn session_ended(&mut self, context: &Context, session: LogIndex) {
        let Some(tracked) = &mut self.tracked else { return };
        tracked.last = context.index;
        let held: Vec<Bytes> = tracked.held_by(session).cloned().collect();
        held.into_iter().for_each(|key| drop(self.set(key, None)));
        self.trim_history();
    }

    fn recovered(&mut self, context: &Context) {
        let Some(tracked) = &mut self.tracked else { return };
        (tracked.last, tracked.history) = (context.index, History::begin(context.index));
        self.oversized = Oversized::default();
        self.last_changes = self.last_changes.as_ref().map(|_| LastChanges::begin(context.index));
    }

    /// Every write counts as growing, except for small ephemeral keys, so that locks still work on a full disk.
    fn grows(&self, command: &[u8]) -> bool {
        let is_long = command.len() > HELD_BYTES;
        let puts = |operation: &Operation| matches!(operation, Operation::Put { is_held, .. } if is_long || !is_held);
        match Transaction::decode(command) {
            Some(transaction) => transaction
                .is_ok_and(|transaction| transaction.then.iter().chain(&transaction.otherwise).any(puts)),
            None => !matches!(codec::decode_borrowed(command), Ok(ReceivedCommand::Get { .. })),
        }
    }

    /// Answers a [`Query`]. Any other bytes are treated as a key, whose value is returned as [`Answer::Value`].
    fn query(&self, query: &[u8]) -> Bytes {
        self.query_again(query, LogIndex::default())
    }

    fn query_again(&self, query: &[u8], seen: LogIndex) -> Bytes {
        match Query::decode(query) {
            None => encode_value(self.entry(query).map(|entry| &entry.value)),
            Some(Ok(query)) => self.answer(&query, seen),
            Some(Err(_)) => encode_answer::<()>(&Err(Refusal::Malformed)),
        }
    }

    fn waits_for(&self, query: &[u8]) -> Option<Bytes> {
        let Some(Ok(Query::Watch { range, after })) = Query::decode(query) else { return None };
        let has_news = self.changes_after(&range, after).ok()?.next().is_some();
        (!has_news).then(|| range.common_prefix())
    }

    fn changed_keys(&self, after: LogIndex) -> Option<Vec<Bytes>> {
        // No query waits before there is a history.
        self.history().map_or(Some(Vec::new()), |history| history.keys_after(after))
    }

    fn runs_inline(&self) -> bool {
        true
    }

    fn snapshot(&self) -> Bytes {
        let mut bytes = Vec::new();
        self.append_snapshot(&mut bytes);
        bytes.into()
    }

    fn is_larger_than(&self, bytes: usize) -> Option<bool> {
        Some(self.snapshot_bytes_min() > bytes)
    }

    fn freeze(&self) -> Frozen {
        let copy = self.clone();
        Frozen::appending(move |bytes| copy.append_snapshot(bytes))
    }

    fn decoder(&self) -> Option<Decoder> {
        let mut map = KeyValue::default();
        Some(Decoder::new(|_, snapshot| map.restore(snapshot).map(|()| map)))
    }

    fn exchange(&mut self, decoded: &mut Decoded) -> bool {
        decoded.swap(self)
    }

    fn restore(&mut self, snapshot: &[u8]) -> Result<(), RestoreError> {
        let wrong = |error: codec::CodecError| RestoreError(error.to_string());
        if let Some(snapshot) = snapshot.strip_prefix(&WITH_VERSIONS) {
            let (keys, tracked, last_changes) = codec::decode_state(snapshot).map_err(wrong)?;
            *self = KeyValue::restored(keys, tracked, Some(last_changes));
            return Ok(());
        }
        if let Some(snapshot) = snapshot.strip_prefix(&WITH_HISTORY) {
            let (entries, tracked): (BTreeMap<Key, Entry>, _) =
                codec::decode_state(snapshot).map_err(wrong)?;
            let keys = entries.into_iter().map(|(key, entry)| (key, entry.into())).collect();
            *self = KeyValue::restored(keys, Some(tracked), None);
            return Ok(());
        }
        let values: BTreeMap<Bytes, Bytes> = codec::decode_state(snapshot).map_err(wrong)?;
        let keys = values.into_iter().map(|(key, value): (Bytes, _)| (key.into(), untracked(value).into()));
        let keys = keys.collect();
        *self = KeyValue::restored(keys, None, None);
        Ok(())
    }
}

/// Serializes only a part of each value, for the older snapshot formats.
struct Projected<'a, T>(&'a SharedMap<Key, Stored>, fn(&Stored) -> &T);

impl<T: Serialize> Serialize for Projected<'_, T> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        use serde::ser::SerializeMap as _;
        let mut map = serializer.serialize_map(Some(self.0.len()))?;
        for (key, stored) in self.0.iter() {
            map.serialize_entry(key, (self.1)(stored))?;
        }
        map.end()
    }
}

#[cfg(test)]
mod tests;
