//! Draws commands and queries of the key-value store, and compares their results with its model.
//!
//! In the store's types, `at` is a log index: the one at which a change was made, or the past one at which a scan reads.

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
use crate::cluster::checkers::transactions::{CommandContext, Model, matches_model};
use crate::components::MarkCounts;
use crate::kit::runtime::choice::{below, pick};

/// The keys that every run uses. Those that begin with `rivven/` are system keys.
const FIXED_KEYS: [&str; 8] =
    ["a", "a/1", "a/2", "b/a key that is longer than most", "rivven/a", "rivven/b", "s", "z"];
/// Tag of `Query::Held`, which lists the ephemeral keys, in the wire format. Only the library can construct that variant.
const HELD_QUERY_TAG: u8 = 4;
/// Length of the prefix that all encoded queries share.
const QUERY_PREFIX_BYTES: usize = 16;
/// Size of the largest ephemeral value that a node with a full disk still stores.
const SMALL_VALUE_BYTES_MAX: usize = 1024;
/// Below this feature level, a transaction's scan at a past index may miss the keys of a session that has ended since.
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
        match rng.below(64) {
            // This key fills a page alone.
            0 => keys.push(vec![b'A'; kv::SCANNED_BYTES_MAX].into()),
            // One or a few of these values reach the size limits of an answer.
            1 => values.push(vec![0; 4_200_000].into()),
            2..=5 => values.push(vec![0; 600_000].into()),
            // This value is just above `SMALL_VALUE_BYTES_MAX`.
            _ => values.push(vec![0; 1100].into()),
        }
        KeyValueChecker { keys, values, ..KeyValueChecker::default() }
    }

    pub(super) fn random_command(&self, rng: &mut Stream) -> Bytes {
        let key = pick(rng, &self.keys).clone();
        let value = pick(rng, &self.values).clone();
        let mut transaction = match rng.below(40) {
            // A plain command instead of a transaction.
            0..=7 => return Command::Put { key, value }.encode(),
            // A transaction with a condition and an else branch.
            8..=15 => Transaction::new().when(key, Test::Value(value)).otherwise(self.random_operation(rng)),
            // This transaction exceeds the limit if the loop below adds two or more operations.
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
            // Puts an ephemeral key, which is deleted when its session ends.
            _ => Operation::hold(key, value),
        }
    }

    fn random_scan(&self, rng: &mut Stream) -> Scan {
        Scan { range: random_range(rng), limit: below(rng, 6), at: self.random_past_index(rng) }
    }

    /// Draws the index of one of the last ten changes, but none before the start of the history. `None` if there is no such change.
    fn random_past_index(&self, rng: &mut Stream) -> Option<LogIndex> {
        let recent_change = self.model.changes.iter().nth_back(below(rng, 10))?;
        let history_start = self.history_start()?;
        Some(recent_change.at.max(history_start))
    }

    /// Returns the index of the first transaction, with which the store's history begins.
    fn history_start(&self) -> Option<LogIndex> {
        self.model.first_transaction.map(|first_transaction| first_transaction.index)
    }

    /// Applies a command to the model, and compares the result with the store's answer.
    pub(super) fn check_command(&mut self, context: &Context, command: &[u8], answer: &[u8]) {
        let command_context = CommandContext {
            index: context.index,
            session: context.session,
            feature_level: context.feature_level,
        };
        if let Ok(put @ Command::Put { .. }) = codec::decode(command) {
            assert_eq!(Answer::decode(answer), Ok(Answer::Stored));
            self.model.execute(command_context, put);
            return;
        }
        let transaction = decode_transaction(command).expect("a transaction");
        let actual = kv::decode_answer::<Transacted>(answer).expect("the answer to a transaction");
        // The operations of the branch that the transaction's condition selects.
        let operations = self.model.selected_branch(&transaction).to_vec();
        let reads_history =
            operations.iter().any(|operation| matches!(operation, Operation::Scan(Scan { at: Some(_), .. })));
        if reads_history && matches!(actual, Err(Refusal::Compacted(_))) {
            // The model never compacts its history, so it skips the transaction and only records the feature level.
            self.model.feature_level = command_context.feature_level;
            return;
        }
        let expected = self.model.transact(command_context, transaction);
        assert_eq!(actual.as_ref().err(), expected.as_ref().err(), "wrong refusal of a transaction");
        let Ok(actual) = actual else { return };
        let Ok(mut expected) = expected else { return };
        let outcome_pairs = actual.outcomes.iter().zip(&mut expected.outcomes);
        for (operation, (actual_outcome, expected_outcome)) in operations.iter().zip(outcome_pairs) {
            if let Operation::Scan(scan) = operation
                && let Some(scan_index) = scan.at
                && let Outcome::Scanned(page) = actual_outcome
            {
                let is_exact =
                    context.feature_level >= EXACT_SCANS_LEVEL || scan_index >= self.last_session_end_index;
                if is_exact {
                    self.check_page(scan, page);
                }
                // Only `check_page` models scans of the past. Copying the outcome exempts it from the comparison below.
                *expected_outcome = actual_outcome.clone();
            }
        }
        assert!(matches_model(&actual, &expected), "wrong outcomes of the transaction at {}", context.index);
    }

    pub(super) fn end_session(&mut self, entry_index: LogIndex, session_id: LogIndex) {
        self.last_session_end_index = entry_index;
        self.model.on_session_end(entry_index, session_id);
    }

    /// Draws a range, and checks a watch, a scan and a count of it. Also checks the list of ephemeral keys.
    pub(super) fn check_query(
        &self,
        rng: &mut Stream,
        state_machine: &dyn StateMachine,
        marks: &mut MarkCounts,
    ) {
        let scan = self.random_scan(rng);
        if let Some(after_index) = scan.at {
            self.check_watch(&scan.range, after_index, state_machine, marks);
        }
        let scan_answer = state_machine.query(&Query::Scan(scan.clone()).encode());
        match kv::decode_answer(&scan_answer).expect("a page") {
            Ok(page) => {
                self.check_page(&scan, &page);
                assert!(page.next.is_none() || !page.entries.is_empty(), "{scan:?} makes no progress");
            }
            Err(refusal) => {
                assert!(scan.at.is_some() && matches!(refusal, Refusal::Compacted(_)), "{refusal}")
            }
        }
        let count_query = Query::Count(scan.range.clone()).encode();
        let expected_count = self.model.entries_in(&scan.range).count();
        assert_eq!(
            kv::decode_answer(&state_machine.query(&count_query)),
            Ok(Ok(expected_count)),
            "wrong count of {scan:?}"
        );

        self.check_ephemeral_keys(state_machine);
    }

    /// Checks the first page of the ephemeral keys, which is ordered by session and then by key.
    fn check_ephemeral_keys(&self, state_machine: &dyn StateMachine) {
        let mut expected = Vec::new();
        for (key, (entry, _version)) in &self.model.keys {
            if let Some(session) = entry.session {
                expected.push((session, key.clone()));
            }
        }
        expected.sort();
        // This run may have lowered the limit with a knob.
        let keys_per_page_max = Knob::ScanKeys.or(kv::SCANNED_MAX);
        expected.truncate(keys_per_page_max);
        // A page ends with the key that reaches its limit of bytes.
        if let Some(long_key_position) =
            expected.iter().position(|(_, key)| key.len() >= kv::SCANNED_BYTES_MAX)
        {
            expected.truncate(long_key_position + 1);
        }
        let actual = kv::decode_answer(&state_machine.query(&ephemeral_keys_query()));
        assert!(actual == Ok(Ok(expected)), "wrong keys of the sessions");
    }

    /// Checks a watch of each fixed key, if the history reaches back to `after_index`.
    pub(super) fn check_watch_of_each_key(
        &self,
        after_index: LogIndex,
        state_machine: &dyn StateMachine,
        marks: &mut MarkCounts,
    ) {
        if self.history_start().is_some_and(|start_index| start_index <= after_index) {
            for key in FIXED_KEYS {
                self.check_watch(&Range::key(key), after_index, state_machine, marks);
            }
        }
    }

    fn check_watch(
        &self,
        range: &Range,
        after_index: LogIndex,
        state_machine: &dyn StateMachine,
        marks: &mut MarkCounts,
    ) {
        let watch = Query::Watch { range: range.clone(), after: after_index };
        let expected_changes: Vec<_> = self
            .model
            .changes
            .iter()
            .filter(|change| change.at > after_index && self.model.range_includes(range, &change.key))
            .collect();
        // `waits_for` returns a key prefix if the node should hold the watch back until such a key changes.
        if !expected_changes.is_empty() {
            assert!(state_machine.waits_for(&watch.encode()).is_none(), "{watch:?} waits despite a change");
        }
        let result = kv::decode_answer(&state_machine.query(&watch.encode())).expect("changes");
        let Changes { changes: actual_changes, until: last_covered_index } = match result {
            Ok(changes) => changes,
            // The store has kept only the changes after the index `kept`.
            Err(Refusal::Compacted(compacted)) if after_index < compacted.kept => {
                marks.add(Mark::Compacted, 1);
                return;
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
        let covered_changes = expected_changes
            .into_iter()
            .filter(|change| change.at <= last_covered_index)
            .map(without_previous_value);
        assert!(
            covered_changes.eq(actual_changes.iter().map(without_previous_value)),
            "{watch:?} misses or invents a change"
        );
        marks.add_if(Mark::Watched, !actual_changes.is_empty());
    }

    fn check_page(&self, scan: &Scan, page: &Page) {
        // The store treats a limit of 0 as 1.
        assert!(page.entries.len() <= scan.limit.max(1), "a page exceeds the limit of {scan:?}");
        let mut expected = SortedMap::new();
        for key in &self.keys {
            let precedes_next_page = page.next.as_ref().is_none_or(|next_page_start| key < next_page_start);
            if self.model.range_includes(&scan.range, key)
                && precedes_next_page
                && let Some(entry) = self.expected_entry(key, scan.at)
            {
                expected.insert(key, &entry.value);
            }
        }
        assert!(
            page.entries.iter().map(|(key, entry)| (key, &entry.value)).eq(expected),
            "wrong page for {scan:?}"
        );
    }

    /// Returns the model's entry for a key at a past index, or the current entry if there is no index.
    fn expected_entry(&self, key: &Bytes, past_index: Option<LogIndex>) -> Option<&Entry> {
        let last_change = self
            .model
            .changes
            .iter()
            .rfind(|change| change.key == key && past_index.is_none_or(|index| change.at <= index))?;
        last_change.after.as_ref()
    }
}

/// Encodes the `Query::Held` for the first page of the ephemeral keys of all sessions.
fn ephemeral_keys_query() -> Vec<u8> {
    let any_query = Query::Count(Range::all()).encode();
    let all_sessions = 0..=u64::MAX;
    let start_key = "";
    [&any_query[..QUERY_PREFIX_BYTES], &codec::encode(&(HELD_QUERY_TAG, all_sessions, start_key))].concat()
}

/// Checks that storing a persistent key, or a large ephemeral one, counts as growth, which a node with a full disk refuses.
pub(super) fn check_growth(command: &[u8], state_machine: &dyn StateMachine) {
    let Some(transaction) = decode_transaction(command) else { return };
    let needs_space = |operation: &Operation| {
        let Operation::Put { value, is_held: is_ephemeral, .. } = operation else { return false };
        !is_ephemeral || value.len() > SMALL_VALUE_BYTES_MAX
    };
    if transaction.then.iter().any(needs_space) {
        assert!(state_machine.grows(command), "a transaction grows the state unnoticed");
    }
}

/// Decodes the transaction that follows the one-byte tag of a command.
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
