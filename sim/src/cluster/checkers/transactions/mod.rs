//! Herlihy and Wing 1990: transactions are linearizable, with the log as the linearization.
//!
//! The checker applies the transactions in the log to a [`model`]. It compares the model's results with those that the
//! state machines returned and the clients received. Every read must return the keys as they were at its index, or, if
//! its result has no index, at some index while it was in flight.

mod model;

use bytes::Bytes;
use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::knobs::Knob;
use rivven_cluster::kv::{
    Answer, Command, Entry, Operation, Outcome, Page, Range, Refusal, TRANSACTIONS, Transacted, Transaction,
    decode_answer,
};
use rivven_cluster::sorted_map::SortedMap;

pub use self::model::Applied;
use self::model::{Model, Replay};
use super::{Rule, Verdict, broken};
use crate::cluster::app::formats::is_account;

/// The results that follow from the log, and those that state machines and clients have seen.
#[derive(Clone, Default)]
pub struct Transactions {
    model: Model,
    /// Indexes of the transactions on accounts, by the unique value that each one writes.
    executions: SortedMap<Bytes, Vec<LogIndex>>,
    /// Answer to each transaction.
    answers: SortedMap<LogIndex, Result<Transacted, Refusal>>,
    /// Answers of the first state machine that executed each transaction. The others have the same ones.
    machine_answers: SortedMap<LogIndex, Bytes>,
    transacted: Vec<(Transacted, Times)>,
    scanned: Vec<(Range, Page, Times)>,
    /// Reads without an index, each with the lowest and the highest index at which it can have run.
    reads: Vec<(LogIndex, LogIndex, Range, Found)>,
}

/// The result of a read that has no index.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Found {
    /// The value of a key.
    Value(Option<Bytes>),
    /// The version of a key.
    Version(u64),
    /// The number of keys in a range.
    Count(u64),
    /// All entries of a range.
    Entries(Vec<(Bytes, Entry)>),
}

impl Found {
    fn is_in(&self, state: &Replay<'_>, range: &Range) -> bool {
        let entries = state.entries(range);
        match self {
            Found::Value(value) => entries.first().map(|(_, entry)| &entry.value) == value.as_ref(),
            Found::Version(version) => entries.first().map_or(0, |(key, _)| state.keys[key].1) == *version,
            Found::Count(count) => u64::try_from(entries.len()) == Ok(*count),
            Found::Entries(found) => entries == *found,
        }
    }
}

/// Checks that a page is the beginning of these entries, and names the next key unless it has all of them.
fn begins(page: &Page, entries: &[(Bytes, Entry)]) -> bool {
    entries.starts_with(&page.entries)
        && entries.get(page.entries.len()).map(|(key, _)| key) == page.next.as_ref()
}

/// Checks that an answer equals that of the model, apart from paging.
fn agrees(found: &Transacted, expected: &Transacted) -> bool {
    let is_same = |pair| match pair {
        (Outcome::Scanned(found), Outcome::Scanned(all)) => {
            found.at == all.at && begins(&found, &all.entries)
        }
        (found, expected) => found == expected,
    };
    (found.is_met, found.at, found.outcomes.len()) == (expected.is_met, expected.at, expected.outcomes.len())
        && found.outcomes.iter().cloned().zip(expected.outcomes.iter().cloned()).all(is_same)
}

/// Returns whether a node has called a transaction malformed, as release 0.1.0 does, which knows none.
pub(super) fn is_answer_of_first_release(answer: &[u8]) -> bool {
    matches!(Answer::decode(answer), Ok(Answer::Malformed))
}

/// Returns whether a transaction was rejected at a feature level at which that release can still run.
pub(super) fn is_too_early(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::FeatureLevel { level } if *level < TRANSACTIONS)
}

/// Times when a client called, and when it was answered, in nanoseconds.
#[derive(Clone, Copy, Debug)]
pub struct Times {
    /// Time when the client first sent its request.
    pub called: u64,
    /// Time when it got the answer.
    pub returned: u64,
}

impl Transactions {
    pub(super) fn keys(&self) -> impl Iterator<Item = (&Bytes, &Entry)> + Clone {
        self.model.keys.iter().map(|(key, (entry, _))| (key, entry))
    }

    /// Executes a transaction.
    pub fn execute(&mut self, applied: Applied, transaction: Transaction) {
        let first = transaction.then.first().cloned();
        let answer = self.model.transact(applied, transaction);
        // A client may repeat a transaction that was refused.
        if let Some(Operation::Put { key, value, .. }) = first.filter(|_| answer.is_ok())
            && is_account(&key)
        {
            self.executions.entry(value).or_default().push(applied.at);
        }
        self.answers.insert(applied.at, answer);
    }

    /// Executes a plain command.
    pub fn execute_plain(&mut self, applied: Applied, command: Command) {
        self.model.execute(applied, command);
    }

    /// Deletes the keys of a session that ends at an index.
    pub fn session_ended(&mut self, at: LogIndex, session: LogIndex) {
        self.model.session_ended(at, session);
    }

    /// Keeps the keys, but expects no answer to the transactions so far.
    pub fn forget_answers(&mut self) {
        self.answers.clear();
    }

    /// Returns the first transaction, with which the history of the store begins.
    pub fn first(&self) -> Option<Applied> {
        self.model.first
    }

    /// Records the result of a read that ran at an index from `from` to `until`.
    pub fn read(&mut self, range: Range, found: Found, (from, until): (LogIndex, LogIndex)) {
        self.reads.push((from, until, range, found));
    }

    /// Records the answer of a state machine to the transaction at an index.
    pub fn record_answer(&mut self, at: LogIndex, answer: &Bytes) {
        self.machine_answers.entry(at).or_insert_with(|| answer.clone());
    }

    /// Records the answer that a client got to a transaction.
    pub fn transacted(&mut self, done: Transacted, times: Times) {
        self.transacted.push((done, times));
    }

    /// Records the keys that a client read.
    pub fn scanned(&mut self, range: Range, page: Page, times: Times) {
        self.scanned.push((range, page, times));
    }

    /// Returns all changes, in the order of the log.
    pub fn changes(&self) -> &[Change<Entry>] {
        &self.model.changes
    }

    /// Returns the number of transactions whose conditions did not hold.
    pub fn unmet(&self) -> usize {
        self.answers.values().flatten().filter(|done| !done.is_met).count()
    }

    /// Checks all answers. The log was read up to `read`, and some state machine has applied it up to `applied`.
    pub fn judge(&self, read: LogIndex, applied: LogIndex) -> Verdict {
        self.judge_answers(read, applied)?;
        if let Some(indexes) = self.executions.values().find(|indexes| indexes.len() > 1) {
            return broken(
                Rule::Transactions,
                format!("one transaction was executed at the indexes {indexes:?}"),
            );
        }
        self.judge_scans(read)?;
        self.judge_reads(read)?;
        self.judge_order()
    }

    fn judge_answers(&self, read: LogIndex, applied: LogIndex) -> Verdict {
        for (at, answer) in self.machine_answers.range(..=read) {
            let is_unknown = is_answer_of_first_release(answer);
            let (answer, expected) = (decode_answer::<Transacted>(answer).ok(), self.answers.get(at));
            let is_right = match (&answer, expected) {
                (None, Some(Err(refusal))) => is_unknown && is_too_early(refusal),
                (Some(Ok(found)), Some(Ok(expected))) => agrees(found, expected),
                (found, expected) => found.as_ref() == expected,
            };
            if !is_right {
                let what = format!(
                    "the transaction at index {at} was answered {answer:?}, the log says {expected:?}"
                );
                return broken(Rule::Transactions, what);
            }
        }
        let mut all = self.answers.range(..=read.min(applied));
        if let Some((at, _)) = all.find(|(at, _)| !self.machine_answers.contains_key(*at)) {
            return broken(Rule::Transactions, format!("the transaction at index {at} was not executed"));
        }
        for (done, _) in self.transacted.iter().filter(|(done, _)| done.at <= read) {
            let expected = self.answers.get(&done.at);
            if !expected
                .is_some_and(|expected| expected.as_ref().is_ok_and(|expected| agrees(done, expected)))
            {
                let what = format!("a client was answered {done:?}, the log says {expected:?}");
                return broken(Rule::Transactions, what);
            }
        }
        Ok(())
    }

    /// Iterates over the pages that have an index. Those from before the first transaction have none.
    fn scans(&self) -> impl Iterator<Item = &(Range, Page, Times)> {
        self.scanned.iter().filter(|(_, page, _)| self.first().is_some_and(|first| first.at <= page.at))
    }

    /// Compares each page with the keys at its index.
    fn judge_scans(&self, read: LogIndex) -> Verdict {
        let mut scans: Vec<&(Range, Page, Times)> =
            self.scans().filter(|(_, page, _)| page.at <= read).collect();
        scans.sort_by_key(|(_, page, _)| page.at);
        let mut state = Replay::of(&self.model);
        for (range, page, _) in scans {
            state.advance(page.at);
            if !begins(page, &state.entries(range)) {
                let what = format!("a client read {page:?}, which is not what {range:?} had at that index");
                return broken(Rule::Transactions, what);
            }
        }
        Ok(())
    }

    /// Compares each read without an index with all states that it can have seen.
    fn judge_reads(&self, read: LogIndex) -> Verdict {
        let mut reads: Vec<_> = self.reads.iter().filter(|(_, until, ..)| *until <= read).collect();
        reads.sort_by_key(|(from, ..)| *from);
        let mut earliest = Replay::of(&self.model);
        for (from, until, range, found) in reads {
            // Before the first transaction, the pages of one read may show different states.
            let is_torn = matches!(found, Found::Entries(entries) if entries.len() > Knob::ScanKeys.or(usize::MAX) || Knob::ScanBytes.or(usize::MAX) < usize::MAX);
            if is_torn && self.first().is_none_or(|first| *from < first.at) {
                continue;
            }
            earliest.advance(*from);
            let mut state = earliest.branch();
            while !found.is_in(&state, range) {
                let Some(next) = state.next_at().filter(|next| next <= until) else {
                    let what = format!(
                        "a client read {found:?}, which {range:?} had at no index from {from} to {until}"
                    );
                    return broken(Rule::Transactions, what);
                };
                state.advance(next);
            }
        }
        Ok(())
    }

    /// Checks that no client was answered before another one called that comes earlier in the log. Reads at the same
    /// index commute.
    fn judge_order(&self) -> Verdict {
        let transacted =
            self.transacted.iter().map(|(done, times)| (done.at, false, times.called, times.returned));
        let scanned = self.scans().map(|(_, page, times)| (page.at, true, times.called, times.returned));
        let mut all: Vec<(LogIndex, bool, u64, u64)> = transacted.chain(scanned).collect();
        all.sort_unstable();
        let mut latest = 0;
        for (at, _, called, returned) in all {
            if returned < latest {
                let what = format!(
                    "the answer for index {at} came at {returned} ns, but an earlier one was called at {latest} ns"
                );
                return broken(Rule::Transactions, what);
            }
            latest = latest.max(called);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rivven_cluster::kv::{KeyValue, Scan, TRANSACTIONS, Test};
    use rivven_cluster::state_machine::{Context, StateMachine};

    const SESSION: LogIndex = LogIndex::new(2);

    fn index(index: u64) -> LogIndex {
        LogIndex::new(index)
    }

    /// Some transactions, from index 3 on. The last one has a condition that does not hold.
    fn some() -> Vec<Transaction> {
        let read = || Operation::Scan(Scan::of(Range::prefix("a")));
        vec![
            Transaction::new().then(Operation::put("a1", "1")).then(Operation::hold("a2", "2")).then(read()),
            Transaction::new().when("a1", Test::ModifiedAt(index(3))).then(Operation::put("a1", "3")),
            Transaction::new()
                .when("a1", Test::CreatedAt(index(3)))
                .then(Operation::delete("a1"))
                .then(read()),
            Transaction::new().when("a2", Test::Absent).otherwise(read()),
        ]
    }

    /// Executes them in the log and in the real map. `tamper` changes what the state machine gets.
    fn played(tamper: impl Fn(&mut Transaction)) -> Transactions {
        let (mut checker, mut map) = (Transactions::default(), KeyValue::default());
        for (at, transaction) in (3..).map(LogIndex::new).zip(some()) {
            let mut context = Context::new(at, TRANSACTIONS);
            context.session = Some(SESSION);
            let mut sent = transaction.clone();
            tamper(&mut sent);
            checker.record_answer(at, &map.apply_in(&context, &sent.encode()));
            checker.execute(Applied { at, session: Some(SESSION), level: TRANSACTIONS }, transaction);
        }
        checker
    }

    #[test]
    fn key_value_result_that_does_not_follow_from_the_log_is_a_violation() {
        let checker = played(|_| {});
        assert_eq!(checker.judge(index(6), index(6)), Ok(()));
        assert_eq!(checker.unmet(), 1);
        assert!(played(|sent| sent.conditions.clear()).judge(index(6), index(6)).is_err());
        let mut checker = played(|_| {});
        checker.execute(Applied { at: index(7), session: None, level: TRANSACTIONS }, Transaction::new());
        assert_eq!(checker.judge(index(7), index(6)), Ok(()), "no node has come that far");
        assert!(checker.judge(index(7), index(7)).is_err(), "it was not executed");
    }

    #[test]
    fn wrong_response_to_a_client_is_a_violation() {
        let times = Times { called: 1, returned: 2 };
        let mut checker = played(|_| {});
        let done = checker.answers[&index(4)].clone().unwrap();
        checker.transacted(done.clone(), times);
        assert_eq!(checker.judge(index(6), index(6)), Ok(()));
        checker.transacted(Transacted { is_met: false, ..done }, times);
        assert!(checker.judge(index(6), index(6)).is_err());
    }

    #[test]
    fn read_without_an_index_must_show_a_state_of_its_own_time() {
        let read = |found: Found, from: u64, until: u64| {
            let mut checker = played(|_| {});
            checker.read(Range::key("a1"), found, (index(from), index(until)));
            checker.judge(index(6), index(6)).is_ok()
        };
        let value = |value: &'static str| Found::Value(Some(Bytes::from(value)));
        assert!(read(value("1"), 2, 6) && read(value("3"), 3, 4) && read(Found::Count(0), 4, 5));
        assert!(!read(value("1"), 4, 6), "it is stale");
        assert!(!read(value("3"), 2, 3), "it is not written yet");
    }

    #[test]
    fn read_that_contradicts_the_state_or_real_time_is_a_violation() {
        let mut checker = played(|_| {});
        checker.session_ended(index(7), SESSION);
        let read = |at: u64, keys: &[&'static str], called: u64| {
            let mut checker = checker.clone();
            let changes = checker.changes().iter().filter(|change| change.at <= index(at));
            let last: SortedMap<Bytes, Option<Entry>> =
                changes.map(|change| (change.key.clone(), change.after.clone())).collect();
            let entry = |key: &&'static str| Some((Bytes::from(*key), last.get(key.as_bytes())?.clone()?));
            let page = Page { entries: keys.iter().filter_map(entry).collect(), at: index(at), next: None };
            checker.scanned(Range::prefix("a"), page, Times { called, returned: called + 1 });
            let done = checker.answers[&index(5)].clone().unwrap();
            checker.transacted(done, Times { called: 10, returned: 20 });
            checker.judge(index(7), index(6))
        };
        assert_eq!(read(4, &["a1", "a2"], 5), Ok(()));
        assert!(read(4, &["a2"], 5).is_err(), "a key is missing");
        assert_eq!(read(6, &["a2"], 30), Ok(()));
        assert_eq!(read(7, &[], 30), Ok(()), "the session has ended");
        assert!(read(4, &["a1", "a2"], 30).is_err(), "a later transaction was acknowledged before");
    }
}
