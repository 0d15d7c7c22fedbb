//! Transfers between two databases, without a node.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use xxhash_rust::xxh3::xxh3_64;

use super::messages::{FileId, FilePiece, Fragment, Piece};
use super::*;
use crate::base::id::NodeId;

/// Keeps each command as a row, with the version that has applied it, or 0 if the binary lacks that.
#[derive(Clone)]
struct Table {
    versions: RangeInclusive<u16>,
    rows: BTreeMap<Vec<u8>, Vec<u8>>,
    journal: BTreeMap<u64, Vec<u8>>,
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

    fn commit(&mut self, journal: &[JournalChange], _sync: bool) -> DatabaseResult<()> {
        for (number, record) in journal.iter().cloned() {
            self.journal.remove(&number);
            self.journal.extend(record.map(|record| (number, record)));
        }
        Ok(())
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
}

/// Returns a state machine that has applied these commands under version 1.
fn after(versions: RangeInclusive<u16>, commands: &[&[u8]]) -> Stored {
    let mut stored =
        Stored::open(Table { versions, rows: BTreeMap::new(), journal: BTreeMap::new() }).unwrap();
    for (index, command) in (2..).zip(commands) {
        drop(stored.apply(LogIndex::new(index), command));
    }
    assert!(stored.stored().is_some());
    stored
}

/// Transfers the state in pieces of 100 bytes. Each message arrives twice, and before that with a flipped bit.
fn transfer(source: &Stored, receiver: &mut Stored) {
    receiver.restore(&source.snapshot()).unwrap();
    let node = NodeId::new(1).unwrap();
    let maintain = |piece: Option<Bytes>| {
        let maintenance = Maintenance {
            checks: Some(LogIndex::new(100)),
            piece: piece.map(|piece| (node, piece)),
            ..Maintenance::default()
        };
        receiver.handle.maintain(maintenance).unwrap()
    };
    for _ in 0..100 {
        let Round { report: Report { gap: Some(_), .. }, request, .. } = maintain(None) else { return };
        let piece = source
            .handle
            .serve(Service { to: node, bytes: 100, is_latest: true, copy_id: 1 }, &request)
            .unwrap();
        assert!(piece.len() < 250, "a message has {} bytes", piece.len());
        let mut flipped = piece.to_vec();
        flipped[piece.len() / 2] ^= 1;
        assert_eq!(maintain(Some(flipped.into())).report.stored, None);
        maintain(Some(piece.clone()));
        maintain(Some(piece));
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
    let file = FileId { id: 1, length: 4, piece_bytes: 4 };
    let piece = FilePiece {
        of: Revision::default(),
        version: 1,
        file,
        offset: 0,
        bytes: Bytes::from_static(b"file"),
    };
    let bytes = Bytes::from(seal(&Piece::File(piece)));
    let message = seal(&Fragment { checksum: xxh3_64(&bytes), offset: 0, bytes });
    let receiver = after(1..=1, &[b"first"]);
    assert_eq!(receiver.handle.with(|engine| engine.receive(NodeId::new(1).unwrap(), &message)), Ok(false));
}

#[test]
fn wrapper_that_hides_it_cannot_restore_a_snapshot() {
    let table = Table { versions: 1..=1, rows: BTreeMap::new(), journal: BTreeMap::new() };
    let restored = Stored::open(table).unwrap().restore(&after(1..=1, &[]).snapshot());
    assert_eq!(restored, Err(RestoreError(NOT_FORWARDED.to_owned())));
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
fn forced_recovery_keeps_the_journal_until_its_snapshot_is_durable() {
    let (stored, snapshot) = with_records();
    let (mut stored, checkpoint) = (stored.journal_bytes(0), LogIndex::new(100));
    stored.restore(&snapshot).unwrap();
    assert_eq!(stored.handle.begin_recovery(LogIndex::new(7), checkpoint), Ok(None));
    for (has_written, gap) in [(false, None), (true, Some(StateGap::Ahead))] {
        stored.handle.maintain(Maintenance { checkpoint, has_written, ..Maintenance::default() }).unwrap();
        assert_eq!(stored.handle.gap_of_survivor(checkpoint), Ok(gap));
    }
}

#[test]
fn replay_of_another_command_fails_unless_an_anchor_vouches_for_the_rows() {
    for is_anchored in [false, true] {
        let (mut stored, snapshot) = with_records();
        stored.handle.lock().is_trusted = is_anchored;
        stored.restore(&snapshot).unwrap();
        assert_eq!(stored.handle.begin_recovery(LogIndex::new(7), LogIndex::new(100)), Ok(None));
        assert_eq!(stored.try_apply(&Context::new(LogIndex::new(3), 1), b"other").is_ok(), is_anchored);
        assert_eq!(stored.last_index(), LogIndex::new(5));
    }
}

#[test]
fn backup_fails_at_a_corrupt_record_only_if_that_may_follow_the_snapshot() {
    let (stored, _) = with_records();
    stored.handle.with(|engine| engine.write(vec![(3, Some(b"corrupt".to_vec()))], true)).unwrap();
    assert!(stored.handle.archive_after(LogIndex::new(3)).is_err());
    assert!(stored.handle.archive_after(LogIndex::new(5)).is_ok());
}

#[test]
fn source_that_is_unchecked_or_behind_offers_nothing() {
    let (mut unchecked, _) = with_records();
    let (mut receiver, snapshot) = (after(1..=1, &[]), unchecked.snapshot());
    unchecked.restore(&snapshot).unwrap();
    receiver.restore(&snapshot).unwrap();
    let (to, checks) = (NodeId::new(1).unwrap(), Some(LogIndex::new(100)));
    let maintain =
        |piece| receiver.handle.maintain(Maintenance { checks, piece, ..Maintenance::default() }).unwrap();
    for source in [unchecked, after(1..=1, &[b"first"])] {
        let service = Service { to, bytes: 100, is_latest: true, copy_id: 1 };
        let piece = source.handle.serve(service, &maintain(None).request).unwrap();
        assert_eq!(maintain(Some((to, piece))).report.stored, None);
    }
}

#[test]
fn forced_recovery_and_verification_agree_on_the_end_of_the_log() {
    for (last, gap) in [(4, Some(StateGap::Ahead)), (5, None)] {
        let (mut stored, snapshot) = with_records();
        stored.restore(&snapshot).unwrap();
        assert_eq!(stored.handle.gap_of_survivor(LogIndex::new(last)), Ok(gap));
        assert_eq!(stored.handle.begin_recovery(LogIndex::new(last), LogIndex::new(100)), Ok(gap));
    }
}

#[test]
fn anchor_does_not_vouch_for_rows_whose_last_record_is_corrupt() {
    let (mut stored, snapshot) = with_records();
    stored.handle.lock().is_trusted = true;
    stored.restore(&snapshot).unwrap();
    stored.handle.with(|engine| engine.write(vec![(4, Some(b"corrupt".to_vec()))], true)).unwrap();
    stored.handle.with(Engine::load).unwrap();
    assert_eq!(stored.handle.gap_of_survivor(LogIndex::new(5)), Ok(Some(StateGap::Foreign)));
}

#[test]
fn rows_are_anchored_only_if_their_version_is_known() {
    for version in [None, Some(1)] {
        let ((source, snapshot), (mut receiver, _)) = (with_records(), with_records());
        receiver.restore(&snapshot).unwrap();
        receiver.handle.lock().version = version;
        let (to, checks) = (NodeId::new(1).unwrap(), Some(LogIndex::new(2)));
        let maintain = |piece| {
            receiver.handle.maintain(Maintenance { checks, piece, ..Maintenance::default() }).unwrap()
        };
        let service = Service { to, bytes: 100, is_latest: true, copy_id: 1 };
        maintain(Some((to, source.handle.serve(service, &maintain(None).request).unwrap())));
        assert_eq!(receiver.handle.lock().is_anchored(), version.is_some());
    }
}
