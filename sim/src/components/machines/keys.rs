//! A model of the key-value store that never forgets a change.

use bytes::Bytes;
use rivven_cluster::StateMachine;
use rivven_cluster::id::LogIndex;
use rivven_cluster::knobs::Knob;
use rivven_cluster::kv::{
    self, Answer, Changes, Command, Operation, Outcome, Page, Query, Range, Refusal, Scan, Test, Transacted,
    Transaction,
};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::state_machine::Context;
use rivven_cluster::wire::codec;

use super::marks::Mark;
use crate::components::Counts;
use crate::kit::runtime::choice::{below, pick};

const NAMES: [&str; 8] =
    ["a", "a/1", "a/2", "b/a key that is longer than most", "rivven/a", "rivven/b", "s", "z"];
/// Number of `Query::Held` in the wire format. Only the library can construct that variant.
const HELD: u8 = 4;
/// Below this feature level, a scan in a transaction may fail to undo an entry that ended a session, as in earlier releases.
const EXACT_SCANS: u16 = 6;

#[derive(Default)]
pub(super) struct Keys {
    names: Vec<Bytes>,
    values: Vec<Bytes>,
    current: SortedMap<Bytes, Bytes>,
    holders: SortedMap<Bytes, LogIndex>,
    writes: Vec<Write>,
    /// Index of the first transaction.
    history_start: Option<LogIndex>,
    /// Index at which a session last ended.
    last_end: LogIndex,
    hides_system: bool,
}

#[derive(PartialEq)]
struct Write {
    at: LogIndex,
    key: Bytes,
    value: Option<Bytes>,
}

impl Keys {
    pub(super) fn new(draws: &mut Stream) -> Keys {
        let mut names = Vec::from(NAMES.map(Bytes::from));
        let mut values = Vec::from(["", "1", "2"].map(Bytes::from));
        match draws.below(64) {
            0 => names.push(vec![b'A'; kv::SCANNED_BYTES_MAX].into()),
            1 => values.push(vec![0; 4_200_000].into()),
            2..=5 => values.push(vec![0; 600_000].into()),
            _ => values.push(vec![0; 1100].into()),
        }
        Keys { names, values, ..Keys::default() }
    }

    pub(super) fn draw_command(&self, draws: &mut Stream) -> Bytes {
        let (key, value) = (pick(draws, &self.names).clone(), pick(draws, &self.values).clone());
        let mut transaction = match draws.below(40) {
            0..=7 => return Command::Put { key, value }.encode(),
            8..=15 => Transaction::new().when(key, Test::Value(value)).otherwise(self.draw_operation(draws)),
            16 => Transaction {
                then: vec![Operation::delete("z"); kv::OPERATIONS_MAX - 1],
                ..Transaction::new()
            },
            _ => Transaction::new(),
        };
        for _ in 0..draws.below(4) {
            transaction = transaction.then(self.draw_operation(draws));
        }
        transaction.encode()
    }

    fn draw_operation(&self, draws: &mut Stream) -> Operation {
        let (key, value) = (pick(draws, &self.names).clone(), pick(draws, &self.values).clone());
        match draws.below(8) {
            0 => Operation::Delete(draw_range(draws)),
            1 => Operation::Scan(self.draw_scan(draws)),
            2 | 3 => Operation::put(key, value),
            _ => Operation::hold(key, value),
        }
    }

    fn draw_scan(&self, draws: &mut Stream) -> Scan {
        Scan { range: draw_range(draws), limit: below(draws, 6), at: self.draw_index(draws) }
    }

    /// Draws the index of a recent write since the history began.
    fn draw_index(&self, draws: &mut Stream) -> Option<LogIndex> {
        Some(self.writes.iter().nth_back(below(draws, 10))?.at.max(self.history_start?))
    }

    pub(super) fn check_command(&mut self, context: &Context, command: &[u8], answer: &[u8]) {
        self.hides_system |= context.feature_level >= kv::SYSTEM_KEYS;
        if let Ok(Command::Put { key, value }) = codec::decode(command) {
            assert_eq!(Answer::decode(answer), Ok(Answer::Stored));
            return self.put(context, &key, &value, false);
        }
        let Transaction { conditions, then, otherwise } =
            codec::decode(&command[1..]).expect("a transaction");
        let is_met = conditions
            .iter()
            .all(|(key, test)| self.current.get(key).cloned().map(Test::Value).as_ref() == Some(test));
        let operations = if is_met { &then } else { &otherwise };
        let holds = operations.iter().any(|it| matches!(it, Operation::Put { is_held: true, .. }));
        let refusal = if context.feature_level < kv::TRANSACTIONS {
            Some(Refusal::FeatureLevel { level: context.feature_level })
        } else if then.len() > kv::OPERATIONS_MAX {
            Some(Refusal::TooManyOperations)
        } else {
            (holds && context.session.is_none()).then_some(Refusal::NoSession)
        };
        let result = kv::decode_answer::<Transacted>(answer).expect("the answer to a transaction");
        let reads_history =
            operations.iter().any(|it| matches!(it, Operation::Scan(Scan { at: Some(_), .. })));
        if reads_history && matches!(result, Err(Refusal::Compacted(_))) {
            return;
        }
        assert_eq!(result.as_ref().err(), refusal.as_ref(), "wrong refusal of a transaction");
        let Ok(done) = result else { return };
        assert_eq!((done.is_met, done.outcomes.len()), (is_met, operations.len()), "the wrong branch ran");
        self.history_start.get_or_insert(context.index);
        for step in operations.iter().zip(done.outcomes) {
            match step {
                (Operation::Put { key, value, is_held }, Outcome::Put(before)) => {
                    assert!(
                        before.map(|it| it.value).as_ref() == self.current.get(key),
                        "wrong previous value"
                    );
                    self.put(context, key, value, *is_held);
                }
                (Operation::Delete(range), Outcome::Deleted(count)) => {
                    let before = self.current.len();
                    self.delete(context.index, |keys, key| keys.covers(range, key));
                    assert_eq!(count, to_u64(before - self.current.len()), "wrong number of deleted keys");
                }
                (Operation::Scan(Scan { at: Some(at), .. }), Outcome::Scanned(_))
                    if context.feature_level < EXACT_SCANS && *at < self.last_end => {}
                (Operation::Scan(scan), Outcome::Scanned(page)) => self.check_page(scan, &page),
                _ => panic!("an outcome does not match its operation"),
            }
        }
    }

    pub(super) fn end_session(&mut self, at: LogIndex, session: LogIndex) {
        self.last_end = at;
        self.delete(at, |keys, key| keys.holders.get(key) == Some(&session));
    }

    fn put(&mut self, context: &Context, key: &Bytes, value: &Bytes, is_held: bool) {
        // Sharing the drawn value keeps the memory of the model small.
        let value = self.values.iter().find(|drawn| *drawn == value).expect("the value was drawn");
        let lasting =
            self.holders.remove(key).filter(|_| context.feature_level >= kv::INDEXES && is_system(key));
        if let Some(holder) = lasting.or(context.session.filter(|_| is_held)) {
            self.holders.insert(key.clone(), holder);
        }
        self.current.insert(key.clone(), value.clone());
        self.writes.push(Write { at: context.index, key: key.clone(), value: Some(value.clone()) });
    }

    fn delete(&mut self, at: LogIndex, selects: impl Fn(&Keys, &Bytes) -> bool) {
        let selected: Vec<Bytes> = self.current.keys().filter(|key| selects(self, key)).cloned().collect();
        for key in selected {
            self.current.remove(&key);
            self.holders.remove(&key);
            self.writes.push(Write { at, key, value: None });
        }
    }

    fn covers(&self, range: &Range, key: &[u8]) -> bool {
        let start =
            || codec::decode_prefix::<Bytes>(&codec::encode(range)).expect("a range begins with a key").0;
        range.contains(key) && (!self.hides_system || !is_system(key) || is_system(&start()))
    }

    pub(super) fn check_query(&self, draws: &mut Stream, machine: &dyn StateMachine, marks: &mut Counts) {
        let scan = self.draw_scan(draws);
        if let Some(after) = scan.at {
            self.check_watch(&scan.range, after, machine, marks);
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
        let count = Query::Count(scan.range.clone()).encode();
        let expected = self.current.keys().filter(|key| self.covers(&scan.range, key)).count();
        assert_eq!(kv::decode_answer(&machine.query(&count)), Ok(Ok(expected)), "wrong count of {scan:?}");

        let mut held: Vec<_> = self.holders.iter().map(|(key, session)| (*session, key.clone())).collect();
        held.sort();
        held.truncate(Knob::ScanKeys.or(kv::SCANNED_MAX));
        if let Some(last) = held.iter().position(|(_, key)| key.len() >= kv::SCANNED_BYTES_MAX) {
            held.truncate(last + 1);
        }
        let query = [&count[..16], &codec::encode(&(HELD, 0..=u64::MAX, ""))].concat();
        assert!(kv::decode_answer(&machine.query(&query)) == Ok(Ok(held)), "wrong keys of the sessions");
    }

    /// Checks a watch of each key.
    pub(super) fn check_watches(&self, after: LogIndex, machine: &dyn StateMachine, marks: &mut Counts) {
        if self.history_start.is_some_and(|start| start <= after) {
            for name in NAMES {
                self.check_watch(&Range::key(name), after, machine, marks);
            }
        }
    }

    fn check_watch(&self, range: &Range, after: LogIndex, machine: &dyn StateMachine, marks: &mut Counts) {
        let watch = Query::Watch { range: range.clone(), after };
        let expected: Vec<_> =
            self.writes.iter().filter(|it| it.at > after && self.covers(range, &it.key)).collect();
        assert!(
            expected.is_empty() || machine.waits_for(&watch.encode()).is_none(),
            "{watch:?} waits despite a change"
        );
        let Changes { changes, until } =
            match kv::decode_answer(&machine.query(&watch.encode())).expect("changes") {
                Ok(changes) => changes,
                Err(Refusal::Compacted(compacted)) if after < compacted.kept => {
                    return marks.add(Mark::Compacted, 1);
                }
                Err(refusal) => panic!("{watch:?} was refused: {refusal}"),
            };
        let found: Vec<_> = changes
            .into_iter()
            .map(|it| Write { at: it.at, key: it.key, value: it.after.map(|entry| entry.value) })
            .collect();
        assert_eq!(found.is_empty(), expected.is_empty(), "whether {watch:?} returns no change");
        assert!(
            expected.into_iter().filter(|it| it.at <= until).eq(&found),
            "{watch:?} misses or invents a change"
        );
        marks.add(Mark::Watched, u64::from(!found.is_empty()));
    }

    fn check_page(&self, scan: &Scan, page: &Page) {
        assert!(page.entries.len() <= scan.limit.max(1), "a page exceeds the limit of {scan:?}");
        let is_in_page =
            |key: &&Bytes| self.covers(&scan.range, key) && page.next.as_ref().is_none_or(|next| *key < next);
        let entry = |key: &Bytes| {
            let write =
                self.writes.iter().rfind(|it| it.key == key && scan.at.is_none_or(|at| it.at <= at))?;
            Some((&write.key, write.value.as_ref()?))
        };
        let expected: SortedMap<_, _> = self.names.iter().filter(is_in_page).filter_map(entry).collect();
        assert!(
            page.entries.iter().map(|(key, entry)| (key, &entry.value)).eq(expected),
            "wrong page for {scan:?}"
        );
    }
}

/// Checks that a node with a full disk refuses every transaction that stores a lasting key, or a large ephemeral one.
pub(super) fn check_growth(command: &[u8], machine: &dyn StateMachine) {
    let Ok(Transaction { then, .. }) = codec::decode(&command[1..]) else { return };
    let grows = then
        .iter()
        .any(|it| matches!(it, Operation::Put { value, is_held, .. } if !is_held || value.len() > 1024));
    assert!(!grows || machine.grows(command), "a transaction grows the state unnoticed");
}

pub(super) fn draw_range(draws: &mut Stream) -> Range {
    let start = *pick(draws, &NAMES);
    match draws.below(4) {
        0 => Range::key(start),
        1 => Range::prefix(start),
        2 => Range::between(start, *pick(draws, &NAMES)),
        _ => Range::all(),
    }
}

fn is_system(key: &[u8]) -> bool {
    key.starts_with(kv::SYSTEM_PREFIX.as_bytes())
}
