//! Transfers between two databases, without a node.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use xxhash_rust::xxh3::xxh3_64;

use bytes::Bytes;

use super::directory::Directory;
use super::journal::{Call, CallKind, encode_checksummed};
use super::journal::{Phase, len_u64};
use super::machine::NOT_FORWARDED_MESSAGE;
use super::messages::{Chunk, FileChunk, FileInfo, Fragment, ReceiverState, Request, RowsChunk};
use super::source::ReadPlan;
use super::spool::{COPY_FILE, Spool, SpoolContent};
use super::transaction::SyncMode;
use super::*;
use crate::application::state_machine::{Context, QueryContext, RestoreError, StateMachine};
use crate::base::id::NodeId;
use crate::base::primitives::to_usize;
use crate::base::time::Instant;

/// Keeps each command as a row, with the version that has applied it, or 0 if the binary lacks that.
#[derive(Clone)]
struct Table {
    versions: RangeInclusive<u16>,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    journal: BTreeMap<u64, Vec<u8>>,
    /// Bytes in pages that it can use again.
    unused: u64,
    syncs: Arc<AtomicU64>,
}

impl Table {
    fn new(versions: RangeInclusive<u16>) -> Table {
        Table { versions, rows: BTreeMap::new(), journal: BTreeMap::new(), unused: 0, syncs: Arc::default() }
    }
}

impl Database for Table {
    fn rules(&self) -> Rules {
        Rules::new("table", self.versions.clone())
    }

    fn apply(&mut self, context: &Context, command: &[u8]) -> DatabaseResult<Bytes> {
        let version = if self.versions.contains(&context.version) { context.version } else { 0 };
        self.insert(command, &version.to_le_bytes()).map(|()| Bytes::new())
    }

    fn insert(&mut self, key: &[u8], value: &[u8]) -> DatabaseResult<()> {
        self.rows.insert(key.to_vec(), value.to_vec());
        Ok(())
    }

    fn clear(&mut self) -> DatabaseResult<()> {
        self.rows = Default::default();
        self.journal = Default::default();
        Ok(())
    }

    fn commit(&mut self, journal: &[JournalChange], sync: bool) -> DatabaseResult<()> {
        self.syncs.fetch_add(sync.into(), Relaxed);
        for (number, record) in journal.iter().cloned() {
            self.journal.remove(&number);
            self.journal.extend(record.map(|record| (number, record)));
        }
        Ok(())
    }

    fn reusable_bytes(&mut self) -> DatabaseResult<u64> {
        Ok(self.unused)
    }

    fn view(&self) -> DatabaseResult<Box<dyn View>> {
        Ok(Box::new(self.clone()))
    }
}

impl View for Table {
    fn query(&self, _context: &QueryContext, key: &[u8]) -> DatabaseResult<Bytes> {
        Ok(self.rows.get(key).cloned().unwrap_or_default().into())
    }

    fn rows(&self, after: Option<&[u8]>, visit: &mut dyn FnMut(&[u8], &[u8]) -> bool) -> DatabaseResult<()> {
        self.rows.iter().filter(|(key, _)| Some(&key[..]) > after).all(|(key, value)| visit(key, value));
        Ok(())
    }

    fn journal(&self, from: u64) -> DatabaseResult<Option<(u64, Vec<u8>)>> {
        Ok(self.journal.range(from..).next().map(|(number, record)| (*number, record.clone())))
    }

    fn file_length(&self) -> DatabaseResult<u64> {
        Ok(FILE.length)
    }
}

const FILE: FileInfo = FileInfo { id: 1, length: 1000, chunk_bytes: 4 };

/// A directory in memory. If its free space is known, that is zero from the second measurement on.
#[derive(Default)]
struct Disk {
    files: RefCell<BTreeMap<String, Vec<u8>>>,
    free: Cell<Option<u64>>,
}

impl Disk {
    fn with_free(bytes: u64) -> Box<Disk> {
        Box::new(Disk { free: Cell::new(Some(bytes)), ..Disk::default() })
    }
}

impl Directory for Disk {
    fn free_bytes(&self) -> Option<u64> {
        self.free.replace(self.free.get().and(Some(0)))
    }

    fn file_length(&self, name: &str) -> io::Result<Option<u64>> {
        Ok(self.files.borrow().get(name).map(|file| len_u64(file)))
    }

    fn create(&self, name: &str) -> io::Result<()> {
        self.files.borrow_mut().insert(name.to_owned(), Vec::new());
        Ok(())
    }

    fn read(&self, name: &str, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        Ok(self.files.borrow()[name][to_usize(offset)..][..length].to_vec())
    }

    fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        assert_eq!(self.file_length(name)?, Some(offset), "files are only appended to");
        self.files.borrow_mut().get_mut(name).unwrap().extend(bytes);
        Ok(())
    }

    fn sync(&self, _name: &str) -> io::Result<()> {
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let file = self.files.borrow_mut().remove(from).unwrap();
        self.files.borrow_mut().insert(to.to_owned(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files.borrow_mut().remove(name);
        Ok(())
    }
}

/// Returns a state machine that has applied these commands under version 1.
fn after(versions: RangeInclusive<u16>, commands: &[&[u8]]) -> Stored {
    let mut stored = Stored::open(Table::new(versions)).unwrap();
    for (index, command) in (2..).zip(commands) {
        drop(stored.apply(LogIndex::new(index), command));
    }
    assert!(stored.stored().is_some());
    stored
}

/// Transfers the state in chunks of 100 bytes. Each message arrives twice, and before that with a flipped bit.
fn transfer(source: &Stored, receiver: &mut Stored) {
    receiver.restore(&source.snapshot()).unwrap();
    let node = NodeId::new(1).unwrap();
    let maintain = |chunk: Option<Bytes>| {
        let maintenance = MaintenanceInput {
            gap_check_last_index: Some(LogIndex::new(100)),
            chunk: chunk.map(|chunk| (node, chunk)),
            ..MaintenanceInput::default()
        };
        receiver.handle.maintain(maintenance).unwrap()
    };
    for _ in 0..100 {
        let MaintenanceResult { report: StateReport { gap: Some(_), .. }, request, .. } = maintain(None)
        else {
            return;
        };
        let chunk = source
            .handle
            .serve(
                ServeOptions { receiver_id: node, target_bytes: 100, has_latest_state: true, copy_id: 1 },
                &request,
            )
            .unwrap();
        assert!(chunk.len() < 250, "a message has {} bytes", chunk.len());
        let mut flipped = chunk.to_vec();
        flipped[chunk.len() / 2] ^= 1;
        assert_eq!(maintain(Some(flipped.into())).report.stored, None);
        maintain(Some(chunk.clone()));
        maintain(Some(chunk));
    }
    panic!("the transfer does not end");
}

#[test]
fn row_or_command_that_is_larger_than_a_message_arrives_in_fragments() {
    let commands: [&[u8]; 3] = [b"first", &[7; 1000], b"last"];
    for known in 0..=1 {
        let mut receiver = after(1..=1, &commands[..known]);
        transfer(&after(1..=1, &commands), &mut receiver);
        assert_eq!(commands.map(|command| receiver.query(command)), [&b"\x01\0"[..]; 3]);
    }
}

#[test]
fn binary_that_has_dropped_a_version_gets_rows_instead_of_its_commands() {
    let commands: [&[u8]; 2] = [b"first", b"second"];
    let mut receiver = after(2..=2, &commands[..1]);
    transfer(&after(1..=2, &commands), &mut receiver);
    assert_eq!(receiver.query(b"second"), &b"\x01\0"[..]);
}

#[test]
fn receiver_of_rows_ignores_a_piece_of_a_file() {
    let file = FileInfo { id: 1, length: 4, chunk_bytes: 4 };
    let chunk = FileChunk {
        revision: Revision::default(),
        version: 1,
        file,
        offset: 0,
        bytes: Bytes::from_static(b"file"),
    };
    let bytes = Bytes::from(encode_checksummed(&Chunk::File(chunk)));
    let message = encode_checksummed(&Fragment { checksum: xxh3_64(&bytes), offset: 0, bytes });
    let receiver = after(1..=1, &[b"first"]);
    assert_eq!(
        receiver.handle.run_guarded(|engine| engine.store_fragment(NodeId::new(1).unwrap(), &message)),
        Ok(false)
    );
}

#[test]
fn wrapper_that_hides_it_cannot_restore_a_snapshot() {
    let table = Table::new(1..=1);
    let restored = Stored::open(table).unwrap().restore(&after(1..=1, &[]).snapshot());
    assert_eq!(restored, Err(RestoreError(NOT_FORWARDED_MESSAGE.to_owned())));
}

/// Returns a state machine with one journal record for each index from 2 to 5, and its snapshot after the first.
fn with_records() -> (Stored, Bytes) {
    let mut stored = after(1..=1, &[b"first"]);
    let snapshot = stored.snapshot();
    for index in 3..=5 {
        stored.handle.sync().unwrap();
        drop(stored.apply(LogIndex::new(index), b"later"));
    }
    stored.handle.sync().unwrap();
    (stored, snapshot)
}

#[test]
#[cfg(feature = "knobs")]
fn long_journal_is_trimmed_in_several_rounds() {
    let mut stored = after(1..=1, &[b"first"]).journal_bytes(0);
    for index in 3..=300 {
        drop(stored.apply(LogIndex::new(index), b"later"));
        stored.handle.sync().unwrap();
    }
    let durable_snapshot_index = LogIndex::new(300);
    for excess in [None, Some(0)] {
        stored
            .handle
            .maintain(MaintenanceInput { durable_snapshot_index, ..MaintenanceInput::default() })
            .unwrap();
        assert_eq!(stored.excess_journal_bytes(), excess);
    }
}

#[test]
fn forced_recovery_keeps_the_journal_until_its_snapshot_is_durable() {
    let (stored, snapshot) = with_records();
    let mut stored = stored.journal_bytes(0);
    let durable_snapshot_index = LogIndex::new(100);
    stored.restore(&snapshot).unwrap();
    assert_eq!(stored.handle.begin_recovery(LogIndex::new(7), durable_snapshot_index), Ok(None));
    for (has_written, gap) in [(false, None), (true, Some(StateGap::Ahead))] {
        stored
            .handle
            .maintain(MaintenanceInput {
                durable_snapshot_index,
                is_first_write_durable: has_written,
                ..MaintenanceInput::default()
            })
            .unwrap();
        assert_eq!(stored.handle.find_survivor_gap(durable_snapshot_index), Ok(gap));
    }
}

#[test]
fn replay_of_another_command_fails_unless_an_anchor_vouches_for_the_rows() {
    for is_anchored in [false, true] {
        let (mut stored, snapshot) = with_records();
        if is_anchored {
            stored.handle.lock().replay_position.mark_trusted();
        } else {
            stored.handle.lock().replay_position.mark_untrusted();
        }
        stored.restore(&snapshot).unwrap();
        assert_eq!(stored.handle.begin_recovery(LogIndex::new(7), LogIndex::new(100)), Ok(None));
        assert_eq!(stored.try_apply(&Context::new(LogIndex::new(3), 1), b"other").is_ok(), is_anchored);
        assert_eq!(stored.last_index(), LogIndex::new(5));
    }
}

#[test]
fn backup_fails_at_a_corrupt_record_only_if_that_may_follow_the_snapshot() {
    let (stored, _) = with_records();
    stored
        .handle
        .run_guarded(|engine| {
            engine.commit_with_journal(vec![(3, Some(b"corrupt".to_vec()))], SyncMode::Force)
        })
        .unwrap();
    assert!(stored.handle.archive_after(LogIndex::new(3)).is_err());
    assert!(stored.handle.archive_after(LogIndex::new(5)).is_ok());
}

#[test]
fn source_that_is_unchecked_or_behind_offers_nothing() {
    let (mut unchecked, _) = with_records();
    let mut receiver = after(1..=1, &[]);
    let snapshot = unchecked.snapshot();
    unchecked.restore(&snapshot).unwrap();
    receiver.restore(&snapshot).unwrap();
    let to = NodeId::new(1).unwrap();
    let checks = Some(LogIndex::new(100));
    let maintain = |chunk| {
        receiver
            .handle
            .maintain(MaintenanceInput { gap_check_last_index: checks, chunk, ..MaintenanceInput::default() })
            .unwrap()
    };
    for source in [unchecked, after(1..=1, &[b"first"])] {
        let options = ServeOptions { receiver_id: to, target_bytes: 100, has_latest_state: true, copy_id: 1 };
        let chunk = source.handle.serve(options, &maintain(None).request).unwrap();
        assert_eq!(maintain(Some((to, chunk))).report.stored, None);
    }
}

#[test]
fn forced_recovery_and_verification_agree_on_the_end_of_the_log() {
    for (last, gap) in [(4, Some(StateGap::Ahead)), (5, None)] {
        let (mut stored, snapshot) = with_records();
        stored.restore(&snapshot).unwrap();
        assert_eq!(stored.handle.find_survivor_gap(LogIndex::new(last)), Ok(gap));
        assert_eq!(stored.handle.begin_recovery(LogIndex::new(last), LogIndex::new(100)), Ok(gap));
    }
}

#[test]
fn anchor_does_not_vouch_for_rows_whose_last_record_is_corrupt() {
    let (mut stored, snapshot) = with_records();
    stored.handle.lock().replay_position.mark_trusted();
    stored.restore(&snapshot).unwrap();
    stored
        .handle
        .run_guarded(|engine| {
            engine.commit_with_journal(vec![(4, Some(b"corrupt".to_vec()))], SyncMode::Force)
        })
        .unwrap();
    stored.handle.run_guarded(Engine::load_progress).unwrap();
    assert_eq!(stored.handle.find_survivor_gap(LogIndex::new(5)), Ok(Some(StateGap::Foreign)));
}

#[test]
fn rows_are_anchored_only_if_their_version_is_known() {
    for version in [None, Some(1)] {
        let (source, snapshot) = with_records();
        let (mut receiver, _) = with_records();
        receiver.restore(&snapshot).unwrap();
        receiver.handle.lock().recorded_version = version;
        let to = NodeId::new(1).unwrap();
        let checks = Some(LogIndex::new(2));
        let maintain = |chunk| {
            receiver
                .handle
                .maintain(MaintenanceInput {
                    gap_check_last_index: checks,
                    chunk,
                    ..MaintenanceInput::default()
                })
                .unwrap()
        };
        let options = ServeOptions { receiver_id: to, target_bytes: 100, has_latest_state: true, copy_id: 1 };
        maintain(Some((to, source.handle.serve(options, &maintain(None).request).unwrap())));
        assert_eq!(receiver.handle.lock().is_anchored(), version.is_some());
    }
}

/// A revision that is ahead of every database in these tests.
const LATER: Revision = Revision { call_count: 9, chain_hash: 9, index: LogIndex::new(10) };

/// Returns a state machine with one command and a directory, whose snapshot is at [`LATER`].
fn behind() -> Stored {
    let stored = after(1..=1, &[b"first"]);
    stored.handle.sync().unwrap();
    stored.handle.lock().space.directory = Some(Box::<Disk>::default());
    stored.handle.lock().move_to_snapshot(LATER, 1);
    stored
}

fn receive(engine: &mut Engine, chunk: &Chunk) -> bool {
    let bytes = Bytes::from(encode_checksummed(chunk));
    let message = encode_checksummed(&Fragment { checksum: xxh3_64(&bytes), offset: 0, bytes });
    engine.store_fragment(NodeId::new(1).unwrap(), &message).unwrap()
}

fn one_row(after: Option<&'static str>, is_last: bool) -> RowsChunk {
    RowsChunk {
        revision: LATER,
        after_key: after.map(Bytes::from),
        rows: vec![("key".into(), "value".into())],
        is_last,
    }
}

#[test]
fn empty_database_cannot_be_a_survivor_even_with_an_anchor() {
    let stored = after(1..=1, &[]);
    stored.handle.lock().move_to_snapshot(LATER, 1);
    stored.handle.run_guarded(Engine::write_anchor).unwrap();
    assert_eq!(stored.handle.find_survivor_gap(LATER.index), Ok(Some(StateGap::Empty)));
}

#[test]
fn survivor_adopts_rows_whose_last_call_is_not_in_the_journal() {
    let stored = after(1..=1, &[]);
    stored.handle.lock().move_to_snapshot(Revision { call_count: 20, ..LATER }, 1);
    assert!(receive(&mut stored.handle.lock(), &Chunk::Rows(one_row(None, true))));
    assert_eq!(stored.handle.begin_recovery(LATER.index, LATER.index), Ok(None));
    assert_eq!(stored.handle.adopt_rows(&Context::new(LATER.index, 1)), Ok(Some(LATER.index)));
    assert_eq!(stored.query(b"key"), "value");
}

#[test]
fn copy_in_place_is_synced_with_its_last_piece() {
    let table = Table::new(1..=1);
    let syncs = Arc::clone(&table.syncs);
    let stored = Stored::open(table).unwrap();
    assert!(receive(&mut stored.handle.lock(), &Chunk::Rows(one_row(None, false))));
    let before = syncs.load(Relaxed);
    for is_last in [false, true] {
        assert!(receive(&mut stored.handle.lock(), &Chunk::Rows(one_row(Some("key"), is_last))));
        assert_eq!(syncs.load(Relaxed), before + u64::from(is_last));
    }
}

#[test]
fn copy_of_rows_keeps_its_cluster_time_across_a_restart() {
    let time = Duration::from_secs(7);
    // The first one stores the rows in place, and the second one in a spool.
    for stored in [after(1..=1, &[]), behind()] {
        let chunk = Chunk::VersionedRows { version: 1, time, rows: one_row(None, true) };
        let mut engine = stored.handle.lock();
        assert!(receive(&mut engine, &chunk));
        while engine.install_next_chunk().unwrap() {}
        engine.head_time = Duration::ZERO;
        engine.load_progress().unwrap();
        assert_eq!(engine.head_time, time);
    }
}

#[test]
fn journal_of_an_incomplete_copy_does_not_lead_to_its_head() {
    for is_last in [false, true] {
        let stored = after(1..=1, &[]);
        let mut engine = stored.handle.lock();
        assert!(receive(&mut engine, &Chunk::Rows(one_row(None, is_last))));
        let view = engine.commit_and_view().unwrap();
        assert_eq!(journal::leads_to_head(&view, &engine.header, LATER).unwrap(), is_last);
    }
}

#[test]
fn receiver_stops_within_a_piece_of_calls_when_its_disk_fills() {
    let stored = behind().reserve_bytes(1024);
    let mut engine = stored.handle.lock();
    engine.space.directory = Some(Disk::with_free(2048));
    let call =
        |index| Call::new(&Context::new(LogIndex::new(index), 1), CallKind::Command(vec![7; 100].into()));
    let chunk = Chunk::Calls { start: engine.header.head, calls: (3..=5).map(call).collect() };
    assert!(receive(&mut engine, &chunk));
    assert_eq!(engine.header.head.index, LogIndex::new(3));
}

/// Returns the space of a node that has just started.
fn space_with_free(mib: u64) -> space::Space {
    let mut space = space::Space::new();
    space.directory = Some(Disk::with_free(mib << 20));
    space.measure();
    space.update_is_full();
    space
}

#[test]
fn readers_leave_the_last_quarter_of_the_reserve() {
    assert_eq!(
        [200, 64, 20, 16].map(|mib| space_with_free(mib).space_decrease_bytes_max() >> 20),
        [72, 16, 4, 0]
    );
}

#[test]
fn restarts_do_not_let_inserts_take_the_space_of_shorter_deletions() {
    let limit_after_start = |mib| space_with_free(mib).command_limit().unwrap();
    assert_eq!([32, 27, 16, 9, 8].map(limit_after_start), [1 << 20, 608, 256, 32, 0]);
}

#[test]
fn shortage_of_space_ends_when_a_smaller_copy_is_complete() {
    for (is_last, missing_bytes) in [(false, Some(1)), (true, None)] {
        let stored = behind();
        let mut engine = stored.handle.lock();
        engine.incoming_transfer.missing_bytes = Some(1);
        engine.incoming_transfer.failed_attempt_bytes = 1000;
        assert!(receive(&mut engine, &Chunk::Rows(one_row(None, is_last))));
        assert_eq!(engine.incoming_transfer.missing_bytes, missing_bytes);
    }
}

#[test]
fn file_that_fits_only_in_place_of_the_database_waits_for_a_reader() {
    let stored = behind().reserve_bytes(0);
    let mut engine = stored.handle.lock();
    engine.space.directory = Some(Disk::with_free(0));
    let _reader = engine.commit_and_view().unwrap();
    let chunk = FileChunk { revision: LATER, version: 1, file: FILE, offset: 0, bytes: "file".into() };
    assert!(!engine.receive_file(NodeId::new(1), &chunk).unwrap());
    assert!(engine.incoming_transfer.spool.is_none());
    assert_eq!((engine.header.head.call_count, engine.incoming_transfer.missing_bytes), (1, None));
}

#[test]
fn spool_that_lacks_its_first_rows_is_discarded_and_the_state_stays() {
    let stored = behind();
    let mut engine = stored.handle.lock();
    let directory = engine.space.directory().unwrap();
    let mut spool = Spool::create(directory, LATER, 1, None, SpoolContent::Rows(None)).unwrap();
    spool.append_rows(directory, &one_row(Some("earlier"), false)).unwrap();
    spool.verify_next_chunk(directory).unwrap();
    spool.completed_for_snapshot = Some(LATER);
    engine.incoming_transfer.spool = Some(spool);
    assert!(engine.install_next_chunk().unwrap());
    assert!(!engine.has_complete_spool());
    assert_eq!((engine.header.head.call_count, &engine.header.phase), (1, &Phase::Complete));
}

#[test]
fn restart_resumes_only_a_spool_of_its_own_history_and_copy_method() {
    let earlier = Revision { call_count: 8, ..LATER };
    for (content, snapshot, is_anchored, is_resumed) in [
        (SpoolContent::Rows(None), earlier, true, true),
        (SpoolContent::Rows(None), earlier, false, false),
        (SpoolContent::File(FILE), LATER, false, false),
    ] {
        let stored = behind();
        let mut engine = stored.handle.lock();
        if is_anchored {
            engine.write_anchor().unwrap();
        }
        let directory = engine.space.directory().unwrap();
        let mut spool = Spool::create(directory, snapshot, 2, None, content).unwrap();
        spool.completed_for_snapshot = Some(snapshot);
        spool.save_progress_if_due(directory).unwrap();
        engine.resume_spool().unwrap();
        assert_eq!(engine.has_complete_spool(), is_resumed, "{spool:?}");
        assert_eq!(engine.space.directory().unwrap().file_length(COPY_FILE).unwrap().is_some(), is_resumed);
        assert_eq!(
            (engine.is_anchored(), engine.recorded_version),
            (is_anchored, Some(1)),
            "nothing was installed"
        );
    }
}

/// Returns whether a source answers with rows.
fn offers_rows(
    source: &Stored,
    receiver_state: ReceiverState,
    needed_call_count: u64,
    is_latest: bool,
) -> bool {
    let options = ServeOptions {
        receiver_id: NodeId::new(1).unwrap(),
        target_bytes: 100,
        has_latest_state: is_latest,
        copy_id: 1,
    };
    let request = Request { receiver_state, needed_call_count, lowest_version: 1, offset: 0, method: None };
    matches!(
        source.handle.commit_and_read(|engine| engine.plan_read(options, &request)).unwrap(),
        ReadPlan::Rows { .. }
    )
}

#[test]
fn only_the_latest_source_replaces_a_state_that_is_ahead_of_it() {
    for is_latest in [false, true] {
        assert_eq!(
            offers_rows(&after(1..=1, &[b"first"]), ReceiverState::Complete(LATER), 1, is_latest),
            is_latest
        );
    }
}

#[test]
fn source_that_is_behind_continues_only_a_copy_of_its_own_revision() {
    let source = after(1..=1, &[b"first"]);
    let head = source.handle.lock().header.head;
    let continues =
        |of| offers_rows(&source, ReceiverState::Rows(of, Some("a".into())), LATER.call_count, false);
    assert_eq!([LATER, head].map(continues), [false, true]);
}

#[test]
fn source_keeps_no_fragments_for_a_receiver_that_it_does_not_serve() {
    let source = behind();
    let options = ServeOptions {
        receiver_id: NodeId::new(1).unwrap(),
        target_bytes: 1,
        has_latest_state: true,
        copy_id: 1,
    };
    let request = after(1..=1, &[]).handle.lock().encode_next_request(Some(StateGap::Empty), 1);
    source.handle.serve(options, &request).unwrap();
    assert!(source.handle.lock().transfer_source.receivers.is_empty());
}

#[test]
#[cfg(feature = "storage")]
fn data_directory_does_not_replace_the_directory_that_the_application_has_named() {
    let stored = after(1..=1, &[]);
    stored.handle.set_directory(Disk::with_free(1), true);
    stored.handle.set_directory(Disk::with_free(2), false);
    assert_eq!(stored.handle.lock().space.directory().unwrap().free_bytes(), Some(1));
}

#[test]
#[cfg(feature = "knobs")]
fn closed_database_can_neither_keep_its_state_nor_be_tampered_with() {
    let stored = after(1..=1, &[b"first"]);
    stored.handle.lock().space.directory = Some(Box::<Disk>::default());
    stored.handle.lock().replay_position.mark_trusted();
    let inspect = || [stored.can_keep_state(), stored.tamper(&Context::new(LATER.index, 1), b"other")];
    assert_eq!(inspect(), [true; 2]);
    stored.handle.lock().close();
    assert_eq!(inspect(), [false; 2]);
}

#[test]
fn survey_measures_the_old_rows_piece_by_piece() {
    let stored = behind().reserve_bytes(4);
    let mut engine = stored.handle.lock();
    for key in [b"a", b"b", b"c"] {
        engine.database().unwrap().insert(key, &[1; 999]).unwrap();
    }
    engine.commit_with_journal(Vec::new(), SyncMode::IfDue).unwrap();
    engine.space.directory = Some(Disk::with_free(0));
    let chunk = |after, key: &'static str, is_last| {
        let rows = vec![(Bytes::from(key), Bytes::from(vec![1_u8; 400]))];
        Chunk::Rows(RowsChunk { rows, ..one_row(after, is_last) })
    };
    for (after, key, measured) in [(None, "a", 1000), (Some("a"), "b", 2000)] {
        assert!(receive(&mut engine, &chunk(after, key, false)));
        let old_rows = &engine.incoming_transfer.estimate.as_ref().unwrap().old_rows;
        assert_eq!(old_rows.bytes, measured);
        assert_eq!(old_rows.after_key, Some(Bytes::from(key)));
    }
    assert!(receive(&mut engine, &chunk(Some("b"), "c", true)));
    assert_eq!(engine.incoming_transfer.in_place_revision, Some(LATER));
}

#[test]
fn unused_pages_count_as_room_for_a_copy() {
    for (unused, in_place) in [(0, None), (3000, Some(LATER))] {
        let stored = behind().reserve_bytes(4);
        let mut engine = stored.handle.lock();
        let table = Table { unused, ..Table::new(1..=1) };
        engine.database = Some(Box::new(table));
        engine.space.directory = Some(Disk::with_free(0));
        let rows = vec![(Bytes::from("key"), Bytes::from(vec![1_u8; 1000]))];
        receive(&mut engine, &Chunk::Rows(RowsChunk { rows, ..one_row(None, true) }));
        assert_eq!(engine.incoming_transfer.in_place_revision, in_place);
    }
}

#[test]
fn backlog_is_synced_in_parts_while_space_is_short() {
    let table = Table::new(1..=1);
    let mut stored = Stored::open(table.clone()).unwrap();
    stored.handle.lock().space = space_with_free(60);
    for index in 2..34 {
        drop(stored.apply(LogIndex::new(index), b"change"));
    }
    assert_eq!(table.syncs.load(Relaxed), 4);
}

#[test]
fn full_database_is_synced_once_after_a_view_has_closed() {
    let table = Table::new(1..=1);
    let mut stored = Stored::open(table.clone()).unwrap();
    let view = stored.handle.lock().commit_and_view().unwrap();
    drop(stored.apply(LogIndex::new(2), b"change"));
    stored.handle.lock().space.directory = Some(Disk::with_free(0));
    let syncs_of_round = || {
        stored.handle.maintain(MaintenanceInput::default()).unwrap();
        table.syncs.swap(0, Relaxed)
    };
    assert!(syncs_of_round() > 0);
    assert_eq!(syncs_of_round(), 0);
    drop(view);
    assert_eq!([syncs_of_round(), syncs_of_round()], [1, 0]);
}

#[test]
fn command_on_a_full_disk_revokes_a_transfer_and_doubles_the_time_of_the_next() {
    let mut stored = after(1..=1, &[b"row"]);
    stored.handle.lock().space = space_with_free(60);
    let mut indexes = (3..).map(LogIndex::new);
    let mut now = Instant::ORIGIN;
    // Returns in which of eight rounds a new reader is revoked, if a command precedes the round with this number.
    let mut round_of_revocation = |purpose, command_round| {
        let reader = stored.handle.commit_and_read(|engine| engine.open_reader(purpose)).unwrap();
        (0..8).find(|round| {
            if *round == command_round {
                drop(stored.apply(indexes.next().unwrap(), b"deletion"));
            }
            now = now + Duration::from_secs(1);
            stored.handle.maintain(MaintenanceInput { now, ..MaintenanceInput::default() }).unwrap();
            reader.is_revoked()
        })
    };
    let transfer = DatabaseReader::Transfer(NodeId::new(1).unwrap());
    assert_eq!(round_of_revocation(DatabaseReader::Backup, 0), None);
    assert_eq!(round_of_revocation(transfer, 8), None);
    assert_eq!(round_of_revocation(transfer, 2), Some(2));
    assert_eq!(round_of_revocation(transfer, 0), Some(4));
    assert_eq!(round_of_revocation(transfer, 0), None);
}

#[test]
#[cfg(feature = "knobs")]
fn failed_database_does_not_count_as_a_kept_state() {
    let stored = behind();
    stored.handle.lock().replay_position.mark_trusted();
    assert!(stored.can_keep_state());
    stored.handle.run_guarded(|_| Err::<(), _>("the sync has failed".into())).unwrap_err();
    assert!(!stored.can_keep_state());
}
