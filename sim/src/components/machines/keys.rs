//! Draws commands and queries of the key-value store, and compares their results with its model.

use bytes::Bytes;
use rivven_cluster::StateMachine;
use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::knobs::Knob;
use rivven_cluster::kv::{
    self, Answer, Changes, Command, Entry, Operation, Outcome, Page, Query, Range, Refusal, Scan, Test,
    Transacted, Transaction,
};
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::Context;
use rivven_cluster::wire::codec;

use super::marks::Mark;
use crate::cluster::checkers::transactions::{Applied, Model, matches_model};
use crate::components::MarkCounts;
use crate::kit::runtime::choice::{below, pick};

/// The keys that every run uses. Those that begin with `rivven/` are system keys.
const FIXED_KEYS: [&str; 8] =
    ["a", "a/1", "a/2", "b/a key that is longer than most", "rivven/a", "rivven/b", "s", "z"];
/// Number of `Query::Held` in the wire format. Only the library can construct that variant.
const HELD_QUERY_TAG: u8 = 4;
/// Length of the prefix that all encoded queries share.
const QUERY_PREFIX_BYTES: usize = 16;
/// Size of the largest ephemeral value that a node with a full disk still stores.
const SMALL_VALUE_BYTES_MAX: usize = 1024;
/// Below this feature level, a transaction's scan at a past index may fail to undo a later entry that ended a session.
const EXACT_SCANS_LEVEL: u16 = 6;

#[derive(Default)]
pub(super) struct KeyValueChecker {
    /// The keys and values from which commands are drawn.
    keys: Vec<Bytes>,
    values: Vec<Bytes>,
    model: Model,
    /// Index at which a session last ended.
    last_session_end_index: LogIndex,
}

impl KeyValueChecker {
    pub(super) fn new(rng: &mut Stream) -> KeyValueChecker {
        let mut keys = Vec::from(FIXED_KEYS.map(Bytes::from));
        let mut values = Vec::from(["", "1", "2"].map(Bytes::from));
        // One very long key or one large value reaches the limits on the size of a page. In the other runs, one value is just
        // above `SMALL_VALUE_BYTES_MAX`.
        match rng.below(64) {
            0 => keys.push(vec![b'A'; kv::SCANNED_BYTES_MAX].into()),
            1 => values.push(vec![0; 4_200_000].into()),
            2..=5 => values.push(vec![0; 600_000].into()),
            _ => values.push(vec![0; 1100].into()),
        }
        KeyValueChecker { keys, values, ..KeyValueChecker::default() }
    }

    pub(super) fn random_command(&self, rng: &mut Stream) -> Bytes {
        let key = pick(rng, &self.keys).clone();
        let value = pick(rng, &self.values).clone();
        let mut transaction = match rng.below(40) {
            0..=7 => return Command::Put { key, value }.encode(),
            8..=15 => Transaction::new().when(key, Test::Value(value)).otherwise(self.random_operation(rng)),
            // Two more operations make this transaction exceed the limit.
            16 => Transaction {
                then: vec![Operation::delete("z"); kv::OPERATIONS_MAX - 1],
                ..Transaction::new()
            },
            _ => Transaction::new(),
        };
        for _ in 0..rng.below(4) {
            transaction = transaction.then(self.random_operation(rng));
        }
        transaction.encode()
    }

    fn random_operation(&self, rng: &mut Stream) -> Operation {
        let key = pick(rng, &self.keys).clone();
        let value = pick(rng, &self.values).clone();
        match rng.below(8) {
            0 => Operation::Delete(random_range(rng)),
            1 => Operation::Scan(self.random_scan(rng)),
            2 | 3 => Operation::put(key, value),
            _ => Operation::hold(key, value),
        }
    }

    fn random_scan(&self, rng: &mut Stream) -> Scan {
        Scan { range: random_range(rng), limit: below(rng, 6), at: self.random_past_index(rng) }
    }

    /// Draws the index of one of the last ten changes, but none before the start of the history. `None` if there is no such change.
    fn random_past_index(&self, rng: &mut Stream) -> Option<LogIndex> {
        let recent_change = self.model.changes.iter().nth_back(below(rng, 10))?;
        let history_start = self.model.first?;
        Some(recent_change.at.max(history_start.at))
    }

    pub(super) fn check_command(&mut self, context: &Context, command: &[u8], answer: &[u8]) {
        let log_entry = Applied { at: context.index, session: context.session, level: context.feature_level };
        if let Ok(put @ Command::Put { .. }) = codec::decode(command) {
            assert_eq!(Answer::decode(answer), Ok(Answer::Stored));
            return self.model.execute(log_entry, put);
        }
        let transaction = decode_transaction(command).expect("a transaction");
        let result = kv::decode_answer::<Transacted>(answer).expect("the answer to a transaction");
        let operations = self.model.branch(&transaction).to_vec();
        let reads_history =
            operations.iter().any(|operation| matches!(operation, Operation::Scan(Scan { at: Some(_), .. })));
        if reads_history && matches!(result, Err(Refusal::Compacted(_))) {
            // The model never compacts its history, so it skips the transaction and only records the feature level.
            self.model.level = log_entry.level;
            return;
        }
        let expected = self.model.transact(log_entry, transaction);
        assert_eq!(result.as_ref().err(), expected.as_ref().err(), "wrong refusal of a transaction");
        let Ok(transacted) = result else { return };
        let Ok(mut expected) = expected else { return };
        for ((operation, actual_outcome), expected_outcome) in
            operations.iter().zip(&transacted.outcomes).zip(&mut expected.outcomes)
        {
            if let Operation::Scan(scan) = operation
                && let Some(at) = &scan.at
                && let Outcome::Scanned(page) = actual_outcome
            {
                let is_exact =
                    context.feature_level >= EXACT_SCANS_LEVEL || *at >= self.last_session_end_index;
                if is_exact {
                    self.check_page(scan, page);
                }
                // Scans of the past are left to `check_page`, so `matches_model` must not compare this outcome.
                *expected_outcome = actual_outcome.clone();
            }
        }
        assert!(
            matches_model(&transacted, &expected),
            "wrong outcomes of the transaction at {}",
            context.index
        );
    }

    pub(super) fn end_session(&mut self, at: LogIndex, session: LogIndex) {
        self.last_session_end_index = at;
        self.model.on_session_end(at, session);
    }

    pub(super) fn check_query(&self, rng: &mut Stream, machine: &dyn StateMachine, marks: &mut MarkCounts) {
        let scan = self.random_scan(rng);
        if let Some(after_index) = scan.at {
            self.check_watch(&scan.range, after_index, machine, marks);
        }
        match kv::decode_answer(&machine.query(&Query::Scan(scan.clone()).encode())).expect("a page") {
            Ok(page) => {
                self.check_page(&scan, &page);
                assert!(page.next.is_none() || !page.entries.is_empty(), "{scan:?} makes no progress");
            }
            Err(refusal) => {
                assert!(scan.at.is_some() && matches!(refusal, Refusal::Compacted(_)), "{refusal}")
            }
        }
        let count_query = Query::Count(scan.range.clone()).encode();
        let expected = self.model.keys_in(&scan.range).count();
        assert_eq!(
            kv::decode_answer(&machine.query(&count_query)),
            Ok(Ok(expected)),
            "wrong count of {scan:?}"
        );

        self.check_ephemeral_keys(&count_query[..QUERY_PREFIX_BYTES], machine);
    }

    /// Checks the first page of the keys that sessions hold.
    fn check_ephemeral_keys(&self, query_prefix: &[u8], machine: &dyn StateMachine) {
        let mut expected = Vec::new();
        for (key, (entry, _version)) in &self.model.keys {
            if let Some(session) = entry.session {
                expected.push((session, key.clone()));
            }
        }
        expected.sort();
        expected.truncate(Knob::ScanKeys.or(kv::SCANNED_MAX));
        // A page ends with the key that reaches its limit of bytes.
        if let Some(long_key_position) =
            expected.iter().position(|(_, key)| key.len() >= kv::SCANNED_BYTES_MAX)
        {
            expected.truncate(long_key_position + 1);
        }
        let all_sessions = 0..=u64::MAX;
        let start_key = "";
        let query = [query_prefix, &codec::encode(&(HELD_QUERY_TAG, all_sessions, start_key))].concat();
        assert!(kv::decode_answer(&machine.query(&query)) == Ok(Ok(expected)), "wrong keys of the sessions");
    }

    /// Checks a watch of each key.
    pub(super) fn check_watch_of_each_key(
        &self,
        after_index: LogIndex,
        machine: &dyn StateMachine,
        marks: &mut MarkCounts,
    ) {
        if self.model.first.is_some_and(|history_start| history_start.at <= after_index) {
            for key in FIXED_KEYS {
                self.check_watch(&Range::key(key), after_index, machine, marks);
            }
        }
    }

    fn check_watch(
        &self,
        range: &Range,
        after_index: LogIndex,
        machine: &dyn StateMachine,
        marks: &mut MarkCounts,
    ) {
        let watch = Query::Watch { range: range.clone(), after: after_index };
        let expected_changes: Vec<_> = self
            .model
            .changes
            .iter()
            .filter(|change| change.at > after_index && self.model.covers(range, &change.key))
            .collect();
        assert!(
            expected_changes.is_empty() || machine.waits_for(&watch.encode()).is_none(),
            "{watch:?} waits despite a change"
        );
        let Changes { changes: actual_changes, until } =
            match kv::decode_answer(&machine.query(&watch.encode())).expect("changes") {
                Ok(changes) => changes,
                Err(Refusal::Compacted(compacted)) if after_index < compacted.kept => {
                    return marks.add(Mark::Compacted, 1);
                }
                Err(refusal) => panic!("{watch:?} was refused: {refusal}"),
            };
        assert_eq!(
            actual_changes.is_empty(),
            expected_changes.is_empty(),
            "whether {watch:?} returns no change"
        );
        // A large answer omits the value that each key had before its change, so only the rest is compared.
        let without_previous_value =
            |change: &Change<Entry>| (change.at, change.key.clone(), change.after.clone());
        let covered_changes =
            expected_changes.into_iter().filter(|change| change.at <= until).map(without_previous_value);
        assert!(
            covered_changes.eq(actual_changes.iter().map(without_previous_value)),
            "{watch:?} misses or invents a change"
        );
        marks.add(Mark::Watched, u64::from(!actual_changes.is_empty()));
    }

    fn check_page(&self, scan: &Scan, page: &Page) {
        assert!(page.entries.len() <= scan.limit.max(1), "a page exceeds the limit of {scan:?}");
        let is_in_page = |key: &&Bytes| {
            self.model.covers(&scan.range, key) && page.next.as_ref().is_none_or(|next| *key < next)
        };
        let mut expected = SortedMap::new();
        for key in self.keys.iter().filter(is_in_page) {
            let is_visible =
                |change: &&Change<Entry>| change.key == key && scan.at.is_none_or(|at| change.at <= at);
            if let Some(last_change) = self.model.changes.iter().rfind(is_visible)
                && let Some(entry) = &last_change.after
            {
                expected.insert(key, &entry.value);
            }
        }
        assert!(
            page.entries.iter().map(|(key, entry)| (key, &entry.value)).eq(expected),
            "wrong page for {scan:?}"
        );
    }
}

/// Checks that a node with a full disk refuses every transaction that stores a persistent key, or a large ephemeral one.
pub(super) fn check_growth(command: &[u8], machine: &dyn StateMachine) {
    let Some(Transaction { then, .. }) = decode_transaction(command) else { return };
    let needs_space = |operation: &Operation| {
        let Operation::Put { value, is_held: is_ephemeral, .. } = operation else { return false };
        !is_ephemeral || value.len() > SMALL_VALUE_BYTES_MAX
    };
    let must_report_growth = then.iter().any(needs_space);
    assert!(!must_report_growth || machine.grows(command), "a transaction grows the state unnoticed");
}

/// Decodes the transaction that follows the tag of a command.
fn decode_transaction(command: &[u8]) -> Option<Transaction> {
    codec::decode(&command[1..]).ok()
}

pub(super) fn random_range(rng: &mut Stream) -> Range {
    let start = *pick(rng, &FIXED_KEYS);
    match rng.below(4) {
        0 => Range::key(start),
        1 => Range::prefix(start),
        2 => Range::between(start, *pick(rng, &FIXED_KEYS)),
        _ => Range::all(),
    }
}
