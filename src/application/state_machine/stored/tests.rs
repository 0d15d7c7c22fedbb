//! Transfers between two databases, without a node.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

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
fn wrapper_that_hides_it_cannot_restore_a_snapshot() {
    let table = Table { versions: 1..=1, rows: BTreeMap::new(), journal: BTreeMap::new() };
    let restored = Stored::open(table).unwrap().restore(&after(1..=1, &[]).snapshot());
    assert_eq!(restored, Err(RestoreError(NOT_FORWARDED.to_owned())));
}
