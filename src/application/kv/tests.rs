//! Tests of the key-value map: single rules first, then a comparison with a simple model over random commands.

use std::assert_matches;
use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use serde::de::DeserializeOwned;

use super::command::encode_value_answer;
use super::key::Key;
use super::store::{EPHEMERAL_COMMAND_BYTES_MAX, VersionedEntry};
use super::*;
use crate::application::history::{CHANGE_BYTES_MAX, Change, Compacted};
use crate::application::state_machine::{Context, StateMachine};
use crate::base::codec;
use crate::base::features::{EXACT_SCANS, INDEXES, SYSTEM_KEYS, TRANSACTIONS};
use crate::base::id::LogIndex;
use crate::base::primitives::{to_u64, to_usize};

const MEBIBYTE: usize = 1024 * 1024;

/// A map that executes commands at consecutive log indexes, the first one at 1.
#[derive(Default)]
struct Log {
    map: KeyValue,
    last: u64,
    /// Feature level of the cluster, but at least [`TRANSACTIONS`].
    level: u16,
}

impl Log {
    /// Returns the context of the next command.
    fn next(&mut self, session: Option<u64>) -> Context {
        self.last += 1;
        let context = Context::new(LogIndex::new(self.last), self.level.max(TRANSACTIONS));
        Context { session: session.map(LogIndex::new), ..context }
    }

    fn run(&mut self, command: &Command) -> Answer {
        let context = self.next(None);
        Answer::decode(&self.map.apply_in(&context, &command.encode())).unwrap()
    }

    /// Sets a key with a command that earlier versions have as well.
    fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let put = Command::Put { key: key.into(), value: value.into() };
        assert_eq!(self.run(&put), Answer::Stored);
    }

    fn transact(&mut self, transaction: &Transaction) -> Result<Transacted, Refusal> {
        self.transact_in(None, transaction)
    }

    fn transact_in(
        &mut self,
        session: Option<u64>,
        transaction: &Transaction,
    ) -> Result<Transacted, Refusal> {
        let context = self.next(session);
        decode_answer(&self.map.apply_in(&context, &transaction.encode())).unwrap()
    }

    /// Executes a transaction that must be refused, and checks that it has no effect. Returns the reason.
    fn refused(&mut self, session: Option<u64>, transaction: &Transaction) -> Refusal {
        let mut expected = self.map.clone();
        let refusal = self.transact_in(session, transaction).unwrap_err();
        if expected.transaction_state.is_some() {
            expected.record_command_index(LogIndex::new(self.last));
        }
        assert!(self.map == expected, "refused, but with an effect: {refusal}");
        refusal
    }

    fn end(&mut self, session: u64) {
        let context = self.next(None);
        self.map.session_ended(&context, LogIndex::new(session));
    }

    fn ask<T: DeserializeOwned>(&self, query: &Query) -> Result<T, Refusal> {
        decode_answer(&self.map.query(&query.encode())).unwrap()
    }

    /// Returns all keys with their values, as text.
    fn content(&self) -> String {
        let text = |(key, stored): (&Key, &VersionedEntry)| {
            format!("{}={}", key.escape_ascii(), stored.entry.value.escape_ascii())
        };
        self.map.entries.iter().map(text).collect::<Vec<String>>().join(" ")
    }
}

fn put(key: &'static str, value: &'static str) -> Transaction {
    Transaction::new().then(Operation::put(key, value))
}

fn hold(keys: &[&'static str]) -> Transaction {
    keys.iter().fold(Transaction::new(), |transaction, key| transaction.then(Operation::hold(*key, "x")))
}

/// Returns an entry without a session.
fn entry(value: &'static str, created: u64, modified: u64) -> Entry {
    let created = LogIndex::new(created);
    let modified = LogIndex::new(modified);
    Entry { value: value.into(), created, modified, session: None }
}

/// Returns the answer to a scan that found one key.
fn found(at: u64, key: &'static str, entry: Entry) -> Outcome {
    Outcome::Scanned(Page { entries: vec![(key.into(), entry)], at: LogIndex::new(at), next: None })
}

fn set_if(expected: Option<&'static str>, value: &'static str) -> Command {
    let expected = expected.map(Bytes::from);
    Command::CompareAndSet { key: Bytes::from("k"), expected, value: Bytes::from(value) }
}

#[test]
fn deleting_a_missing_key_records_no_change() {
    let mut map = KeyValue::default();
    map.record_command_index(LogIndex::new(1));
    assert_eq!(map.set_or_delete(Bytes::from_static(b"missing"), None), None);
    assert_eq!(map.transaction_state.as_ref().unwrap().history.len(), 0);
}

#[test]
fn compare_and_set_changes_only_the_expected_value() {
    let mut log = Log::default();
    assert_eq!(log.run(&set_if(Some("a"), "b")), Answer::Conflict(None));
    assert_eq!(log.run(&set_if(None, "a")), Answer::Stored);
    assert_eq!(log.run(&set_if(None, "c")), Answer::Conflict(Some(Bytes::from("a"))));
    assert_eq!(log.run(&set_if(Some("a"), "b")), Answer::Stored);
    assert_eq!(log.run(&Command::Get { key: Bytes::from("k") }), Answer::Value(Some(Bytes::from("b"))));
}

#[test]
fn fast_path_encodings_of_answers_match_the_codec() {
    assert_eq!(Answer::Stored.encode(), codec::encode(&Answer::Stored));
    for value in [None, Some(Bytes::new()), Some(vec![7; 300].into())] {
        assert_eq!(encode_value_answer(value.as_ref()), codec::encode(&Answer::Value(value)));
    }
}

#[test]
fn undecodable_command_returns_malformed() {
    let answer = KeyValue::default().apply(LogIndex::new(2), &[0xff; 3]);
    assert_eq!(Answer::decode(&answer), Ok(Answer::Malformed));
}

#[test]
fn a_condition_compares_the_value_or_the_indexes_of_its_key() {
    let mut log = Log::default();
    log.put("old", "x");
    log.transact(&put("a", "1")).unwrap();
    log.transact(&put("a", "2")).unwrap();
    let at = LogIndex::new;
    for (key, test, holds) in [
        ("a", Test::Absent, false),
        ("none", Test::Absent, true),
        ("a", Test::Present, true),
        ("none", Test::Present, false),
        ("a", Test::Value("2".into()), true),
        ("a", Test::Value("1".into()), false),
        ("none", Test::Value("".into()), false),
        ("a", Test::CreatedAt(at(2)), true),
        ("a", Test::CreatedAt(at(3)), false),
        ("none", Test::CreatedAt(at(0)), false),
        ("a", Test::ModifiedAt(at(3)), true),
        ("a", Test::ModifiedAt(at(2)), false),
        ("none", Test::ModifiedAt(at(0)), false),
        ("a", Test::UnchangedAfter(at(3)), true),
        ("a", Test::UnchangedAfter(at(2)), false),
        ("none", Test::UnchangedAfter(at(0)), true),
        ("old", Test::CreatedAt(at(0)), true),
        ("old", Test::UnchangedAfter(at(0)), true),
    ] {
        let done = log.transact(&Transaction::new().when(key, test.clone())).unwrap();
        assert_eq!(done.is_met, holds, "{key}: {test:?}");
    }
}

#[test]
fn operations_are_applied_atomically_and_in_order() {
    let mut log = Log::default();
    log.transact(&put("from", "100")).unwrap();
    let transfer = Transaction::new()
        .when("from", Test::Value("100".into()))
        .when("to", Test::Absent)
        .then(Operation::put("from", "60"))
        .then(Operation::put("to", "40"))
        .then(Operation::get("to"))
        .then(Operation::delete("none"))
        .otherwise(Operation::get("from"));
    let done = log.transact(&transfer).unwrap();
    let outcomes = vec![
        Outcome::Put(Some(entry("100", 1, 1))),
        Outcome::Put(None),
        found(2, "to", entry("40", 2, 2)),
        Outcome::Deleted(0),
    ];
    assert_eq!(done, Transacted { is_met: true, at: LogIndex::new(2), outcomes });
    let again = log.transact(&transfer).unwrap();
    assert_eq!((again.is_met, again.outcomes), (false, vec![found(3, "from", entry("60", 1, 2))]));
    assert_eq!(log.content(), "from=60 to=40");
}

#[test]
fn recreated_key_counts_as_a_new_key() {
    let mut log = Log::default();
    log.transact(&put("k", "1")).unwrap();
    let replace = Transaction::new()
        .then(Operation::Delete(Range::all()))
        .then(Operation::put("k", "2"))
        .then(Operation::get("k"));
    let outcomes = vec![Outcome::Deleted(1), Outcome::Put(None), found(2, "k", entry("2", 2, 2))];
    assert_eq!(log.transact(&replace).unwrap().outcomes, outcomes);
}

#[test]
fn rejected_transaction_changes_nothing() {
    let mut log = Log::default();
    let effect = || put("effect", "x");
    let read_at =
        |at| Operation::Scan(Scan { at: Some(LogIndex::new(at)), ..Scan::of(Range::key("effect")) });
    assert_eq!(log.refused(None, &effect().then(read_at(1))), Refusal::NoHistory);
    log.transact(&Transaction::new()).unwrap();
    let too_old = Compacted { after: LogIndex::new(0), kept: LogIndex::new(1) };
    assert_eq!(log.refused(None, &effect().then(read_at(0))), Refusal::Compacted(too_old));

    assert_eq!(log.refused(None, &effect().then(Operation::hold("lock", "x"))), Refusal::NoSession);
    for first in [0, HELD_MAX / 2] {
        let keys = (first..first + HELD_MAX / 2).map(|number| Operation::hold(format!("held/{number}"), "x"));
        log.transact_in(Some(7), &keys.fold(Transaction::new(), Transaction::then)).unwrap();
    }
    let one_more = effect().then(Operation::hold("lock", "x"));
    assert_eq!(log.refused(Some(7), &one_more), Refusal::SessionFull);
    log.transact_in(Some(8), &one_more).unwrap();
    log.transact(&Transaction::new().then(Operation::Delete(Range::prefix("effect")))).unwrap();

    for number in 0..=DELETED_MAX {
        log.put(format!("many/{number}"), "");
    }
    let delete_all = effect().then(Operation::Delete(Range::prefix("many/")));
    assert_eq!(log.refused(None, &delete_all), Refusal::TooManyKeys);
    log.transact(&Transaction::new().then(Operation::delete("many/0"))).unwrap();
    let deleted = log.transact(&delete_all).unwrap().outcomes.pop();
    assert_eq!(deleted, Some(Outcome::Deleted(to_u64(DELETED_MAX))));
}

#[test]
fn the_length_of_each_part_of_a_transaction_is_limited() {
    let mut log = Log::default();
    let of_length = |length| {
        let conditions = vec![(Bytes::from("none"), Test::Absent); length];
        let operations = vec![Operation::put("k", "x"); length];
        [
            Transaction { conditions, ..put("k", "x") },
            Transaction { then: operations.clone(), ..Transaction::new() },
            // The part that is not executed counts as well.
            Transaction { otherwise: operations, ..put("k", "x") },
        ]
    };
    for transaction in of_length(OPERATIONS_MAX + 1) {
        assert_eq!(log.refused(None, &transaction), Refusal::TooManyOperations);
    }
    for transaction in of_length(OPERATIONS_MAX) {
        assert!(log.transact(&transaction).unwrap().is_met);
    }
}

#[test]
fn transaction_is_rejected_below_its_feature_level_or_if_corrupt() {
    let transaction = put("k", "x").encode();
    let mut map = KeyValue::default();
    let context = Context::new(LogIndex::new(1), TRANSACTIONS - 1);
    let refused = decode_answer::<Transacted>(&map.apply_in(&context, &transaction)).unwrap();
    assert_eq!(refused, Err(Refusal::FeatureLevel { level: TRANSACTIONS - 1 }));
    let context = Context::new(LogIndex::new(2), TRANSACTIONS);
    let damaged = [&transaction[..], b"more"].concat();
    let refused = decode_answer::<Transacted>(&map.apply_in(&context, &damaged)).unwrap();
    assert_eq!(refused, Err(Refusal::Malformed));
    assert_eq!(map, KeyValue::default());
    assert!(codec::decode::<Command>(&transaction).is_err(), "earlier versions do not execute it");
}

/// The changes of a transaction can push older ones out of the history. A scan in the same transaction may need those.
#[test]
fn transaction_larger_than_the_history_is_still_atomic() {
    let mut log = Log::default();
    log.transact(&Transaction::new()).unwrap();
    let mebibyte = Bytes::from(vec![0; MEBIBYTE]);
    for number in 1..CHANGE_BYTES_MAX / MEBIBYTE {
        log.put(format!("large/{number}"), mebibyte.clone());
    }
    let before = Scan { at: Some(LogIndex::new(1)), ..Scan::of(Range::all()) };
    let transaction = Transaction::new().then(Operation::put("last", mebibyte)).then(Operation::Scan(before));
    let done = log.transact(&transaction);
    assert_eq!(log.map.value(b"last").is_some(), done.is_ok(), "{:?}", done.err());
}

/// Returns a log whose entry 3 has ended two sessions. The history has dropped only the deletion of the key `large`.
fn partly_compacted(level: u16) -> Log {
    let mut log = Log { level, ..Log::default() };
    let large = Transaction::new().then(Operation::hold("large", vec![0; 2 * MEBIBYTE]));
    log.transact_in(Some(7), &large).unwrap();
    log.transact_in(Some(8), &hold(&["lock"])).unwrap();
    let context = log.next(None);
    for session in [7, 8] {
        log.map.session_ended(&context, LogIndex::new(session));
    }
    log
}

#[test]
fn watch_sees_the_rest_of_a_partly_compacted_entry() {
    let mut log = partly_compacted(SYSTEM_KEYS);
    let watch = Query::Watch { range: Range::key("lock"), after: LogIndex::new(2) };
    for _ in 0..2 {
        assert_eq!(log.map.waits_for(&watch.encode()), None);
        assert_eq!(log.ask::<Changes>(&watch).unwrap().changes.len(), 1);
        // A restored map has no copy of the oversized change.
        let snapshot = log.map.snapshot();
        log.map.restore(&snapshot).unwrap();
    }
}

#[test]
fn watch_fails_once_the_rest_of_an_oversized_entry_is_compacted() {
    let mut log = partly_compacted(SYSTEM_KEYS);
    log.put("k", vec![0; MEBIBYTE - 1]);
    let watch = Query::Watch { range: Range::key("lock"), after: LogIndex::new(2) };
    let compacted = Compacted { after: LogIndex::new(2), kept: LogIndex::new(3) };
    assert_eq!(log.ask::<Changes>(&watch), Err(compacted.into()));
}

#[test]
fn scan_undoes_the_rest_of_a_partly_compacted_entry_unless_replicas_would_disagree() {
    for (level, count) in [(INDEXES, 0), (EXACT_SCANS, 1)] {
        let mut log = partly_compacted(level);
        let scan = Scan { at: Some(LogIndex::new(2)), ..Scan::of(Range::key("lock")) };
        let mut page: Page = log.ask(&Query::Scan(scan.clone())).unwrap();
        assert_eq!(page.entries.len(), 1);
        page.entries.truncate(count);
        let done = log.transact(&Transaction::new().then(Operation::Scan(scan))).unwrap();
        assert_eq!(done.outcomes, [Outcome::Scanned(page)]);
    }
}

#[test]
fn pages_at_one_index_form_a_consistent_snapshot() {
    let mut log = Log::default();
    let keys = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let fill = keys.iter().fold(Transaction::new(), |fill, key| fill.then(Operation::put(*key, "1")));
    log.transact(&fill).unwrap();
    let all: Page = log.ask(&Query::Scan(Scan::of(Range::all()))).unwrap();
    let mut page: Page = log.ask(&Query::Scan(Scan { limit: 3, ..Scan::of(Range::all()) })).unwrap();
    let mut read = page.entries;
    let changes = Transaction::new()
        .then(Operation::delete("a"))
        .then(Operation::put("d", "2"))
        .then(Operation::put("dd", "2"))
        .then(Operation::Delete(Range::between("e", "g")))
        .then(Operation::delete("h"))
        .then(Operation::put("h", "2"));
    log.transact(&changes).unwrap();
    log.put("z", "3");
    while let Some(next) = page.next {
        let range = Range::all().starting_at(next);
        page = log.ask(&Query::Scan(Scan { range, limit: 3, at: Some(page.at) })).unwrap();
        read.append(&mut page.entries);
    }
    assert_eq!(read, all.entries);
    assert_eq!(log.content(), "b=1 c=1 d=2 dd=2 g=1 h=2 z=3");
}

#[test]
fn a_page_has_a_limited_number_of_keys_and_bytes() {
    let mut log = Log::default();
    for number in 0..=SCANNED_MAX {
        log.put(format!("{number:05}"), "");
    }
    let scan = |limit| Scan { limit, ..Scan::of(Range::all()) };
    let page: Page = log.ask(&Query::Scan(scan(0))).unwrap();
    assert_eq!((page.entries.len(), page.next), (1, Some("00001".into())));
    let page: Page = log.ask(&Query::Scan(scan(usize::MAX))).unwrap();
    assert_eq!((page.entries.len(), page.next), (SCANNED_MAX, Some("10000".into())));

    let mut log = Log::default();
    for key in ["a", "b", "c", "d"] {
        log.put(key, vec![0; SCANNED_BYTES_MAX / 5 * 2]);
    }
    let page: Page = log.ask(&Query::Scan(scan(10))).unwrap();
    assert_eq!((page.entries.len(), page.next), (3, Some("d".into())));
    // All scans of a transaction share the limit on bytes.
    let twice = Transaction::new().then(Operation::Scan(scan(10))).then(Operation::Scan(scan(10)));
    let outcomes = log.transact(&twice).unwrap().outcomes;
    let [Outcome::Scanned(first), Outcome::Scanned(second)] = &outcomes[..] else { panic!("{outcomes:?}") };
    assert_eq!((first.entries.len(), second.entries.len()), (3, 0));
    assert_eq!(second.next, Some("a".into()));
}

#[test]
fn the_keys_of_a_range_are_counted() {
    let mut log = Log::default();
    for key in ["a", "a/1", "a/2", "b"] {
        log.put(key, "x");
    }
    for (range, count) in [
        (Range::all(), 4),
        (Range::prefix("a"), 3),
        (Range::prefix("a/"), 2),
        (Range::key("a"), 1),
        (Range::key("none"), 0),
        (Range::between("a/1", "b"), 2),
        (Range::between("b", "a"), 0),
    ] {
        assert_eq!(log.ask::<u64>(&Query::Count(range.clone())), Ok(count), "{range:?}");
    }
}

#[test]
fn the_keys_of_a_session_are_deleted_when_it_ends() {
    let mut log = Log::default();
    log.transact_in(Some(7), &hold(&["a", "b", "c", "d"])).unwrap();
    log.transact_in(Some(7), &put("free", "x")).unwrap();
    // The last one who sets a key decides whose it is.
    log.transact_in(Some(8), &hold(&["b"])).unwrap();
    log.put("c", "x");
    log.transact(&Transaction::new().then(Operation::delete("d"))).unwrap();
    log.end(7);
    assert_eq!(log.content(), "b=x c=x free=x");
    let query = Query::Watch { range: Range::all(), after: LogIndex::new(log.last - 1) };
    let before = Some(Entry { session: Some(LogIndex::new(7)), ..entry("x", 1, 1) });
    let change = Change { at: LogIndex::new(log.last), key: "a".into(), before, after: None };
    assert_eq!(log.ask::<Changes>(&query).unwrap().changes, [change]);
    for session in [7, 9] {
        log.end(session);
    }
    assert_eq!(log.content(), "b=x c=x free=x");
    log.end(8);
    assert_eq!(log.content(), "c=x free=x");
}

#[test]
fn a_watch_returns_the_later_changes_of_its_range_and_waits_while_there_are_none() {
    let mut log = Log::default();
    log.put("a/1", "0");
    let watch = |after| Query::Watch { range: Range::prefix("a/"), after: LogIndex::new(after) };
    let waits_for = |log: &Log, after| log.map.waits_for(&watch(after).encode());
    assert_eq!(log.ask::<Changes>(&watch(1)), Err(Refusal::NoHistory));
    assert_eq!((waits_for(&log, 1), log.map.changed_keys(LogIndex::new(1))), (None, Some(Vec::new())));

    log.transact(&put("a/1", "1")).unwrap();
    log.put("b", "1");
    log.transact(&Transaction::new().then(Operation::delete("a/1"))).unwrap();
    log.put("b", "2");
    let change = |at, before, after| Change { at: LogIndex::new(at), key: "a/1".into(), before, after };
    let changes = vec![
        change(2, Some(entry("0", 0, 0)), Some(entry("1", 0, 2))),
        change(4, Some(entry("1", 0, 2)), None),
    ];
    let until = LogIndex::new(5);
    assert_eq!(log.ask(&watch(1)), Ok(Changes { changes: changes.clone(), until }));
    assert_eq!(log.ask(&watch(2)), Ok(Changes { changes: changes[1..].to_vec(), until }));
    assert_eq!(log.ask(&watch(4)), Ok(Changes { changes: Vec::new(), until }));
    assert_eq!([1, 3, 4].map(|after| waits_for(&log, after)), [None, None, Some(Bytes::from("a/"))]);
    assert_eq!(log.map.waits_for(b"a/1"), None, "it reads a key");
    let changed = log.map.changed_keys(LogIndex::new(2)).unwrap();
    assert_eq!(changed, ["b", "a/1", "b"].map(Bytes::from));

    let too_old = Compacted { after: LogIndex::new(0), kept: LogIndex::new(1) };
    assert_eq!(log.ask::<Changes>(&watch(0)), Err(Refusal::Compacted(too_old)));
    assert_eq!(waits_for(&log, 0), None);
}

#[test]
fn waiting_query_does_not_need_older_history() {
    let mut log = Log::default();
    log.transact(&Transaction::new()).unwrap();
    for _ in 0..=CHANGE_BYTES_MAX / MEBIBYTE {
        log.put("large", vec![0; MEBIBYTE]);
    }
    let query = Query::Watch { range: Range::key("small"), after: LogIndex::new(1) };
    assert_matches!(log.ask::<Changes>(&query), Err(Refusal::Compacted(_)));
    let until = LogIndex::new(log.last);
    let answer = decode_answer(&log.map.query_again(&query.encode(), until)).unwrap();
    assert_eq!(answer, Ok(Changes { changes: Vec::new(), until }));
}

#[test]
fn single_key_commands_record_indexes_after_the_first_transaction() {
    let mut log = Log::default();
    log.put("a", "1");
    log.put("k", "1");
    log.transact(&put("b", "1")).unwrap();
    log.put("a", "2");
    log.put("c", "1");
    assert_eq!(log.run(&set_if(Some("1"), "2")), Answer::Stored);
    let page: Page = log.ask(&Query::Scan(Scan::of(Range::all()))).unwrap();
    let expected =
        [("a", entry("2", 0, 4)), ("b", entry("1", 3, 3)), ("c", entry("1", 5, 5)), ("k", entry("2", 0, 6))];
    assert_eq!(page.entries, expected.map(|(key, entry)| (Bytes::from(key), entry)));
    assert_eq!(log.map.query(b"a"), Answer::Value(Some("2".into())).encode());
}

#[test]
fn snapshot_without_transactions_uses_the_original_format() {
    let mut log = Log::default();
    assert_eq!(log.map.snapshot(), [0][..]);
    log.put("k", "v");
    assert_eq!(log.map.snapshot(), [1, 1, b'k', 1, b'v'][..]);
    for number in 0..1000 {
        log.put(format!("key {number}"), vec![7; number]);
    }
    let numbered =
        (0..1000).map(|number| (Bytes::from(format!("key {number}")), Bytes::from(vec![7; number])));
    let values: BTreeMap<Bytes, Bytes> = numbered.chain([(Bytes::from("k"), Bytes::from("v"))]).collect();
    let written = codec::encode(&values);
    assert_eq!(log.map.snapshot(), written);
    assert_eq!(restored(&written), log.map);
}

fn restored(snapshot: &[u8]) -> KeyValue {
    let mut map = KeyValue::default();
    map.restore(snapshot).unwrap();
    map
}

#[test]
fn a_snapshot_has_everything_that_later_commands_and_watches_depend_on() {
    let mut log = Log::default();
    log.put("old", "x");
    log.transact_in(Some(7), &hold(&["lock"])).unwrap();
    log.transact(&put("old", "y")).unwrap();
    let snapshot = log.map.snapshot();
    assert_eq!(log.map.freeze().write(), snapshot);
    let mut copy = Log { map: restored(&snapshot), last: log.last, level: log.level };
    assert_eq!(copy.map, log.map);
    for log in [&mut log, &mut copy] {
        log.end(7);
    }
    assert_eq!(copy.content(), "old=y");
    let query = Query::Watch { range: Range::all(), after: LogIndex::new(1) };
    let changes: Changes = copy.ask(&query).unwrap();
    assert_eq!(changes.changes.len(), 3);
    assert_eq!(log.ask(&query), Ok(changes));
}

#[test]
fn corrupt_snapshot_changes_nothing() {
    let mut plain = Log::default();
    let mut with_history = Log::default();
    plain.put("k", "v");
    with_history.transact_in(Some(7), &hold(&["lock"])).unwrap();
    for (log, other) in [(&plain, &with_history), (&with_history, &plain)] {
        let whole = log.map.snapshot();
        let mut map = other.map.clone();
        for length in 0..whole.len() {
            assert!(map.restore(&whole[..length]).is_err(), "cut to {length} bytes");
        }
        assert!(map.restore(&[&whole[..], &[0]].concat()).is_err());
        assert!(map.restore(&[0xff; 9]).is_err());
        assert_eq!(map, other.map);
    }
}

#[test]
fn deleting_all_keys_preserves_locks() {
    let mut log = Log { level: SYSTEM_KEYS, ..Log::default() };
    log.transact_in(Some(7), &hold(&["rivven/lock/1/a/7-0"])).unwrap();
    log.put("a", "1");
    log.put("z", "1");
    assert_eq!(log.ask(&Query::Count(Range::all())), Ok(2_u64));
    let page: Page = log.ask(&Query::Scan(Scan::of(Range::prefix("")))).unwrap();
    assert_eq!(page.entries.len(), 2);
    log.transact(&Transaction::new().then(Operation::Delete(Range::all()))).unwrap();
    assert_eq!(log.content(), "rivven/lock/1/a/7-0=x");
    log.transact(&Transaction::new().then(Operation::Delete(Range::prefix(SYSTEM_PREFIX)))).unwrap();
    assert_eq!(log.content(), "", "they are named");
}

/// Otherwise a full disk would have no room for the state after keys are deleted.
#[test]
fn deleted_values_soon_leave_the_snapshot() {
    let mut log = Log { level: SYSTEM_KEYS, ..Log::default() };
    for number in 0..4 {
        log.put(format!("large/{number}"), vec![7; MEBIBYTE]);
    }
    log.put("small", "1");
    let after = LogIndex::new(log.last);
    log.transact(&Transaction::new().then(Operation::Delete(Range::prefix("large/")))).unwrap();
    assert!(log.map.snapshot().len() < MEBIBYTE);
    assert_eq!(restored(&log.map.snapshot()), log.map);
    let watch = |key| Query::Watch { range: Range::key(key), after };
    assert_eq!(log.ask::<Changes>(&watch("large/1")).unwrap().changes.len(), 1, "it is still in memory");
    log.map = restored(&log.map.snapshot());
    assert_matches!(log.ask::<Changes>(&watch("large/1")), Err(Refusal::Compacted(_)));
    assert!(log.ask::<Changes>(&watch("small")).is_ok());
}

#[test]
fn watch_survives_any_number_of_changes_outside_its_range() {
    let mut log = Log { level: SYSTEM_KEYS, ..Log::default() };
    log.transact(&put("config/limit", "1")).unwrap();
    let after = LogIndex::new(log.last);
    let flood = (0..OPERATIONS_MAX)
        .fold(Transaction::new(), |flood, key| flood.then(Operation::put(format!("load/{key}"), "x")));
    for _ in 0..300 {
        drop(log.transact(&flood).unwrap());
    }
    assert!(log.map.history().unwrap().after(after).is_err(), "the history is full");
    let watch = |range| Query::Watch { range, after };
    let news =
        |log: &Log| log.ask::<Changes>(&watch(Range::prefix("config/"))).map(|news| news.changes.len());
    assert_eq!(news(&log), Ok(0));
    log.put("config/limit", "2");
    assert_eq!(news(&log), Ok(1));
    assert_matches!(log.ask::<Changes>(&watch(Range::prefix("load/"))), Err(Refusal::Compacted(_)));
    let page: Page =
        log.ask(&Query::Scan(Scan { at: Some(after), ..Scan::of(Range::prefix("config/")) })).unwrap();
    assert_eq!(&page.entries[0].1.value[..], b"1");
    for _ in 0..300 {
        drop(log.transact(&flood).unwrap());
    }
    assert_matches!(news(&log), Err(Refusal::Compacted(_)), "the change is not in the history any more");
    assert_eq!(restored(&log.map.snapshot()), log.map);
}

#[test]
fn recovery_invalidates_all_watches() {
    let mut log = Log { level: SYSTEM_KEYS, ..Log::default() };
    log.transact(&put("k", "1")).unwrap();
    let after = LogIndex::new(log.last);
    log.last = 1000;
    let context = log.next(None);
    log.map.recovered(&context);
    let watch = |after| Query::Watch { range: Range::key("k"), after };
    let unknown = Compacted { after, kept: context.index };
    assert_eq!(log.ask::<Changes>(&watch(after)), Err(unknown.into()));
    assert_eq!(log.ask::<Changes>(&watch(context.index)).unwrap().changes, []);
}

#[test]
fn only_commands_that_add_data_count_as_growing() {
    let map = KeyValue::default();
    let get = Command::Get { key: "k".into() }.encode();
    let delete = Transaction::new().then(Operation::delete("k")).encode();
    let long = Transaction::new().then(Operation::hold("k", vec![7; EPHEMERAL_COMMAND_BYTES_MAX])).encode();
    for (command, grows) in [
        (get, false),
        (delete, false),
        (hold(&["lock"]).encode(), false),
        (long, true),
        (put("k", "v").encode(), true),
        (set_if(None, "v").encode(), true),
    ] {
        assert_eq!(map.grows(&command), grows, "{command:?}");
    }
}

/// Checks whether a key is in a range. In a recent cluster, keys of the system must be named.
fn has(is_recent: bool, range: &Range, key: &Bytes) -> bool {
    let is_named = range.start().starts_with(b"rivven/");
    range.contains(key) && (is_named || !is_recent || !key.starts_with(b"rivven/"))
}

/// A map that copies its whole state after each command.
struct Model {
    /// State after each command, by index.
    states: Vec<BTreeMap<Bytes, Entry>>,
    /// State after the operations so far.
    state: BTreeMap<Bytes, Entry>,
    /// Index of the first transaction.
    began: Option<LogIndex>,
    /// Changes since then.
    changes: Vec<Change<Entry>>,
    /// Number of times that each key was set.
    versions: BTreeMap<Bytes, u64>,
    /// Whether the cluster has feature level [`SYSTEM_KEYS`].
    is_recent: bool,
}

impl Model {
    fn new(is_recent: bool) -> Model {
        let state = BTreeMap::new();
        let states = vec![state.clone()];
        let changes = Vec::new();
        let versions = BTreeMap::new();
        Model { states, state, began: None, changes, versions, is_recent }
    }

    /// Returns the index of the next command, or of the one in progress.
    fn index(&self) -> LogIndex {
        LogIndex::new(to_u64(self.states.len()))
    }

    fn end_command(&mut self) {
        self.states.push(self.state.clone());
    }

    fn set(&mut self, key: &Bytes, value: Option<(Bytes, Option<LogIndex>)>) -> Option<Entry> {
        let at = self.began.map_or(LogIndex::default(), |_| self.index());
        let before = self.state.remove(key);
        let created = before.as_ref().map_or(at, |before| before.created);
        let after = value.map(|(value, session)| Entry { value, created, modified: at, session });
        let version = self.versions.remove(key).unwrap_or_default() + 1;
        self.versions.extend(after.iter().map(|_| (key.clone(), version)));
        self.state.extend(after.clone().map(|after| (key.clone(), after)));
        if self.began.is_some() {
            self.changes.push(Change { at, key: key.clone(), before: before.clone(), after });
        }
        before
    }

    /// Deletes the keys for which `is_wanted` is true, and returns their number.
    fn delete(&mut self, is_wanted: impl Fn(&Bytes, &Entry) -> bool) -> u64 {
        let wanted = self.state.iter().filter(|(key, entry)| is_wanted(key, entry));
        let keys: Vec<Bytes> = wanted.map(|(key, _)| key.clone()).collect();
        for key in keys.iter() {
            drop(self.set(key, None));
        }
        to_u64(keys.len())
    }

    fn meets(&self, key: &Bytes, test: &Test) -> bool {
        match (test, self.state.get(key)) {
            (Test::Version(version), _) => self.versions.get(key).copied().unwrap_or_default() == *version,
            (Test::Absent | Test::UnchangedAfter(_), None) | (Test::Present, Some(_)) => true,
            (Test::Value(value), Some(entry)) => entry.value == *value,
            (Test::CreatedAt(at), Some(entry)) => entry.created == *at,
            (Test::ModifiedAt(at), Some(entry)) => entry.modified == *at,
            (Test::UnchangedAfter(at), Some(entry)) => entry.modified <= *at,
            (Test::Absent, Some(_))
            | (Test::Present | Test::Value(_) | Test::CreatedAt(_) | Test::ModifiedAt(_), None) => false,
        }
    }

    fn check(&self, session: Option<LogIndex>, operations: &[Operation]) -> Result<(), Refusal> {
        for operation in operations {
            if matches!(operation, Operation::Put { is_held: true, .. }) {
                session.ok_or(Refusal::NoSession)?;
            }
            if let Operation::Scan(Scan { at: Some(after), .. }) = operation {
                let began = self.began.ok_or(Refusal::NoHistory)?;
                let after = *after;
                let kept = LogIndex::new(began.value() - 1);
                if after < kept {
                    return Err(Compacted { after, kept }.into());
                }
            }
        }
        Ok(())
    }

    fn transact(
        &mut self,
        session: Option<LogIndex>,
        transaction: &Transaction,
    ) -> Result<Transacted, Refusal> {
        let at = self.index();
        if transaction.has_version_condition() && !self.is_recent {
            return Err(Refusal::Malformed);
        }
        let is_met = transaction.conditions.iter().all(|(key, test)| self.meets(key, test));
        let operations = if is_met { &transaction.then } else { &transaction.otherwise };
        self.check(session, operations)?;
        self.began.get_or_insert(at);
        let mut outcomes = Vec::new();
        for operation in operations {
            outcomes.push(match operation {
                Operation::Put { key, value, is_held } => {
                    let holder = if *is_held { session } else { None };
                    Outcome::Put(self.set(key, Some((value.clone(), holder))))
                }
                Operation::Delete(range) => {
                    let is_recent = self.is_recent;
                    Outcome::Deleted(self.delete(|key, _| has(is_recent, range, key)))
                }
                Operation::Scan(scan) => Outcome::Scanned(self.scan(scan)),
            });
        }
        Ok(Transacted { is_met, at, outcomes })
    }

    fn scan(&self, scan: &Scan) -> Page {
        let at = scan.at.unwrap_or(self.index());
        let state = self.states.get(to_usize(at.value())).unwrap_or(&self.state);
        let mut entries: Vec<(Bytes, Entry)> = state.clone().into_iter().collect();
        entries.retain(|(key, _)| has(self.is_recent, &scan.range, key));
        let rest = entries.split_off(scan.limit.max(1).min(entries.len()));
        Page { entries, at, next: rest.into_iter().next().map(|(key, _)| key) }
    }
}

#[derive(Clone, Debug)]
enum Step {
    Put(Bytes, Bytes),
    Transact(Option<u64>, Transaction),
    EndSession(u64),
    /// The map is replaced by one that was restored from its snapshot.
    Restore,
}

/// Draws a key or a value. There are few, so that most commands are about keys that exist.
fn bytes() -> impl Strategy<Value = Bytes> {
    let all: [&[u8]; 8] = [b"", b"a", b"a/1", b"b", b"rivven/", b"rivven/lock", b"\xff", b"\xff\xff"];
    prop::sample::select(all.map(Bytes::from_static).to_vec())
}

fn index() -> impl Strategy<Value = LogIndex> {
    (0..40_u64).prop_map(LogIndex::new)
}

fn range() -> impl Strategy<Value = Range> {
    prop_oneof![
        bytes().prop_map(Range::key),
        bytes().prop_map(Range::prefix),
        (bytes(), bytes()).prop_map(|(start, end)| Range::between(start, end)),
        Just(Range::all()),
    ]
}

fn condition() -> impl Strategy<Value = (Bytes, Test)> {
    let test = prop_oneof![
        Just(Test::Absent),
        Just(Test::Present),
        bytes().prop_map(Test::Value),
        index().prop_map(Test::CreatedAt),
        index().prop_map(Test::ModifiedAt),
        index().prop_map(Test::UnchangedAfter),
        (0..4_u64).prop_map(Test::Version),
    ];
    (bytes(), test)
}

fn operation() -> impl Strategy<Value = Operation> {
    let put = (bytes(), bytes(), any::<bool>());
    let scan = (range(), 0..4_usize, prop::option::of(index()));
    prop_oneof![
        2 => put.prop_map(|(key, value, is_held)| Operation::Put { key, value, is_held }),
        1 => range().prop_map(Operation::Delete),
        1 => scan.prop_map(|(range, limit, at)| Operation::Scan(Scan { range, limit, at })),
    ]
}

fn transaction() -> impl Strategy<Value = Transaction> {
    let conditions = prop::collection::vec(condition(), 0..3);
    let then = prop::collection::vec(operation(), 0..5);
    let otherwise = prop::collection::vec(operation(), 0..3);
    (conditions, then, otherwise).prop_map(|(conditions, then, otherwise)| Transaction {
        conditions,
        then,
        otherwise,
    })
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        2 => (bytes(), bytes()).prop_map(|(key, value)| Step::Put(key, value)),
        8 => (prop::option::of(1..3_u64), transaction())
            .prop_map(|(session, transaction)| Step::Transact(session, transaction)),
        1 => (1..3_u64).prop_map(Step::EndSession),
        1 => Just(Step::Restore),
    ]
}

/// Limits the indexes of scans to `now`: what comes later cannot be read yet.
fn up_to(now: LogIndex, mut transaction: Transaction) -> Transaction {
    for operation in transaction.then.iter_mut().chain(&mut transaction.otherwise) {
        if let Operation::Scan(Scan { at: Some(at), .. }) = operation {
            *at = now.min(*at);
        }
    }
    transaction
}

proptest! {
    #[test]
    fn store_matches_a_reference_model(
        steps in prop::collection::vec(step(), 1..60),
        ranges in prop::collection::vec(range(), 1..5),
        is_recent in any::<bool>(),
    ) {
        let level = if is_recent { SYSTEM_KEYS } else { TRANSACTIONS };
        let mut log = Log { level, ..Log::default() };
        let mut model = Model::new(is_recent);
        let has = |range: &Range, key: &Bytes| has(is_recent, range, key);
        for step in steps {
            match step {
                Step::Put(key, value) => {
                    log.put(key.clone(), value.clone());
                    model.set(&key, Some((value, None)));
                    model.end_command();
                }
                Step::Transact(session, transaction) => {
                    let transaction = up_to(model.index(), transaction);
                    let expected = model.transact(session.map(LogIndex::new), &transaction);
                    model.end_command();
                    prop_assert_eq!(log.transact_in(session, &transaction), expected);
                }
                Step::EndSession(session) => {
                    log.end(session);
                    model.delete(|_, entry| entry.session == Some(LogIndex::new(session)));
                    model.end_command();
                }
                Step::Restore => {
                    let copy = restored(&log.map.snapshot());
                    prop_assert_eq!(&copy, &log.map);
                    log.map = copy;
                }
            }
            let page: Page = log.ask(&Query::Scan(Scan::of(Range::all()))).unwrap();
            let is_recent = log.map.last_changes.is_some();
            let expected = model.state.clone().into_iter();
            let expected = expected.filter(|(key, _)| !is_recent || has(&Range::all(), key));
            prop_assert_eq!(page.entries, expected.collect::<Vec<_>>());
        }
        for range in ranges {
            let count = model.state.keys().filter(|key| has(&range, key)).count();
            let counted: u64 = log.ask(&Query::Count(range.clone())).unwrap();
            prop_assert_eq!(counted, to_u64(count));
            if let Some(began) = model.began {
                let expected = model.changes.iter().filter(|change| has(&range, &change.key));
                let expected: Vec<Change<Entry>> = expected.cloned().collect();
                let query = Query::Watch { range, after: LogIndex::new(began.value() - 1) };
                prop_assert_eq!(log.ask::<Changes>(&query).unwrap().changes, expected);
            }
        }
    }
}

#[test]
fn first_transaction_conflicts_only_with_a_write_since_the_read() {
    for is_changed in [false, true] {
        let tests: [fn(&Page) -> Test; 2] =
            [|page| Test::ModifiedAt(page.entries[0].1.modified), |page| Test::UnchangedAfter(page.at)];
        for test in tests {
            let mut log = Log { level: INDEXES, ..Log::default() };
            log.put("config/limit", "10");
            let page: Page = log.ask(&Query::Scan(Scan::of(Range::prefix("config/")))).unwrap();
            log.put(if is_changed { "config/limit" } else { "other" }, "99");
            let snapshot = log.map.snapshot();
            log.map.restore(&snapshot).unwrap();
            let change = Transaction::new().when("config/limit", test(&page));
            assert_eq!(log.transact(&change).unwrap().is_met, !is_changed, "{change:?}");
        }
    }
}

#[test]
fn a_scan_of_one_key_has_index_0_until_the_first_transaction() {
    let mut log = Log { level: INDEXES, ..Log::default() };
    log.put("", "value");
    let page: Page = log.ask(&Query::Scan(Scan { limit: 1, ..Scan::of(Range::key("")) })).unwrap();
    assert_eq!(page.at, LogIndex::default(), "a client that watches begins the history then");
}

#[test]
fn only_system_keys_keep_their_session_when_overwritten() {
    let mut log = Log { level: INDEXES, ..Log::default() };
    for (key, sessions) in [("rivven/lock", [Some(7); 3]), ("lock", [None, Some(8), None])] {
        log.transact_in(Some(7), &Transaction::new().then(Operation::hold(key, "first"))).unwrap();
        let session = |log: &Log| log.map.entry(key.as_bytes()).unwrap().session.map(LogIndex::value);
        log.put(key, "second");
        let after_put = session(&log);
        log.transact_in(Some(8), &Transaction::new().then(Operation::hold(key, "third"))).unwrap();
        let after_hold = session(&log);
        log.transact(&Transaction::new().then(Operation::put(key, "fourth"))).unwrap();
        assert_eq!([after_put, after_hold, session(&log)], sessions);
    }
    log.end(7);
    assert_eq!(log.content(), "lock=fourth");
}
