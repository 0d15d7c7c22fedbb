//! Herlihy and Wing 1990: transactions are linearizable, with the log as the linearization.
//!
//! The checker applies the transactions in the log to a simple model without limits, structural sharing or indexes. It
//! compares the model's results with those that the state machines returned and the clients received. Every read must
//! return the keys as they were at its index.

use std::collections::BTreeMap;

use bytes::Bytes;
use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{
    Entry, Operation, Outcome, Page, Range, Refusal, SYSTEM_KEYS, SYSTEM_PREFIX, TRANSACTIONS, Test,
    Transacted, Transaction, decode_answer,
};

use super::{Rule, Verdict, broken};

/// The keys that transactions have set, as they follow from the log.
#[derive(Clone, Default)]
pub struct Transactions {
    keys: BTreeMap<Bytes, Entry>,
    /// Whether the keys of locks are apart from the others.
    skips_system: bool,
    /// All changes, in the order of the log.
    changes: Vec<Change<Entry>>,
    /// Answer to each transaction.
    answers: BTreeMap<LogIndex, Result<Transacted, Refusal>>,
    /// Answers of the first state machine that executed each transaction. The others have the same ones.
    machine_answers: BTreeMap<LogIndex, Bytes>,
    transacted: Vec<(Transacted, Times)>,
    scanned: Vec<(Range, Page, Times)>,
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
    /// Executes the transaction at an index, in this session if there is one.
    pub fn execute(&mut self, at: LogIndex, session: Option<LogIndex>, level: u16, transaction: Transaction) {
        self.skips_system = level >= SYSTEM_KEYS;
        let answer = if level < TRANSACTIONS {
            Err(Refusal::FeatureLevel { level })
        } else {
            self.transact(at, session, transaction)
        };
        self.answers.insert(at, answer);
    }

    fn transact(
        &mut self,
        at: LogIndex,
        session: Option<LogIndex>,
        transaction: Transaction,
    ) -> Result<Transacted, Refusal> {
        let is_met = transaction.conditions.iter().all(|(key, test)| self.meets(key, test));
        let operations = if is_met { transaction.then } else { transaction.otherwise };
        let is_holding = |operation: &Operation| matches!(operation, Operation::Put { is_held: true, .. });
        if session.is_none() && operations.iter().any(is_holding) {
            return Err(Refusal::NoSession);
        }
        let outcomes = operations.into_iter().map(|operation| self.operate(at, session, operation));
        let outcomes = outcomes.collect();
        Ok(Transacted { is_met, at, outcomes })
    }

    fn meets(&self, key: &Bytes, test: &Test) -> bool {
        let entry = self.keys.get(key);
        match test {
            Test::Absent => entry.is_none(),
            Test::Present => entry.is_some(),
            Test::Value(value) => entry.is_some_and(|entry| entry.value == *value),
            Test::CreatedAt(at) => entry.is_some_and(|entry| entry.created == *at),
            Test::ModifiedAt(at) => entry.is_some_and(|entry| entry.modified == *at),
            Test::UnchangedAfter(at) => entry.is_none_or(|entry| entry.modified <= *at),
            Test::Version(_) | _ => unreachable!("no simulated client uses another condition"),
        }
    }

    fn operate(&mut self, at: LogIndex, session: Option<LogIndex>, operation: Operation) -> Outcome {
        match operation {
            Operation::Put { key, value, is_held } => {
                let created = self.keys.get(&key).map_or(at, |entry| entry.created);
                let entry = Entry { value, created, modified: at, session: session.filter(|_| is_held) };
                Outcome::Put(self.set(at, key, Some(entry)))
            }
            Operation::Delete(range) => {
                // Locks are deleted only by their own names.
                let is_meant = |key: &&Bytes| {
                    let is_system = key.starts_with(SYSTEM_PREFIX.as_bytes()) && self.skips_system;
                    range.contains(key) && (!is_system || range == Range::key((*key).clone()))
                };
                let keys: Vec<Bytes> = self.keys.keys().filter(is_meant).cloned().collect();
                let count = keys.len();
                keys.into_iter().for_each(|key| _ = self.set(at, key, None));
                Outcome::Deleted(u64::try_from(count).unwrap_or(u64::MAX))
            }
            Operation::Scan(scan) => {
                let found = self.keys.iter().filter(|(key, _)| scan.range.contains(key));
                let entries = found.map(|(key, entry)| (key.clone(), entry.clone())).collect();
                Outcome::Scanned(Page { entries, at, next: None })
            }
            _ => unreachable!("no simulated client uses another operation"),
        }
    }

    fn set(&mut self, at: LogIndex, key: Bytes, after: Option<Entry>) -> Option<Entry> {
        let before = match &after {
            Some(entry) => self.keys.insert(key.clone(), entry.clone()),
            None => self.keys.remove(&key),
        };
        self.changes.push(Change { at, key, before: before.clone(), after });
        before
    }

    /// Deletes the keys of a session that ends at an index.
    pub fn session_ended(&mut self, at: LogIndex, session: LogIndex) {
        let held = self.keys.iter().filter(|(_, entry)| entry.session == Some(session));
        let held: Vec<Bytes> = held.map(|(key, _)| key.clone()).collect();
        held.into_iter().for_each(|key| _ = self.set(at, key, None));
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
        &self.changes
    }

    /// Returns the number of transactions whose conditions did not hold.
    pub fn unmet(&self) -> usize {
        self.answers.values().flatten().filter(|done| !done.is_met).count()
    }

    /// Checks all answers. The log was read up to `read`, and some state machine has applied it up to `applied`.
    pub fn judge(&self, read: LogIndex, applied: LogIndex) -> Verdict {
        self.judge_answers(read, applied)?;
        self.judge_reads(read)?;
        self.judge_order()
    }

    fn judge_answers(&self, read: LogIndex, applied: LogIndex) -> Verdict {
        for (at, answer) in self.machine_answers.range(..=read) {
            let (answer, expected) = (decode_answer::<Transacted>(answer).ok(), self.answers.get(at));
            if answer.as_ref() != expected {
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
            if !expected.is_some_and(|expected| expected.as_ref() == Ok(done)) {
                let what = format!("a client was answered {done:?}, the log says {expected:?}");
                return broken(Rule::Transactions, what);
            }
        }
        Ok(())
    }

    /// Compares each read with the keys at its index.
    fn judge_reads(&self, read: LogIndex) -> Verdict {
        let mut reads: Vec<&(Range, Page, Times)> = self.scanned.iter().collect();
        reads.retain(|(_, page, _)| page.at <= read);
        reads.sort_by_key(|(_, page, _)| page.at);
        let (mut keys, mut changes) = (BTreeMap::new(), self.changes.iter().peekable());
        for (range, page, _) in reads {
            while let Some(change) = changes.next_if(|change| change.at <= page.at) {
                match &change.after {
                    Some(entry) => _ = keys.insert(&change.key, entry),
                    None => _ = keys.remove(&change.key),
                }
            }
            let expected =
                keys.iter().filter(|(key, _)| range.contains(key)).map(|(key, entry)| (*key, *entry));
            if !expected.eq(page.entries.iter().map(|(key, entry)| (key, entry))) {
                let what = format!("a client read {page:?}, which is not what {range:?} had at that index");
                return broken(Rule::Transactions, what);
            }
        }
        Ok(())
    }

    /// Checks that no client was answered before another one called that comes earlier in the log. Reads at the same
    /// index commute.
    fn judge_order(&self) -> Verdict {
        let transacted =
            self.transacted.iter().map(|(done, times)| (done.at, false, times.called, times.returned));
        let scanned =
            self.scanned.iter().map(|(_, page, times)| (page.at, true, times.called, times.returned));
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
    use rivven_cluster::kv::{KeyValue, Scan};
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
            checker.execute(at, Some(SESSION), TRANSACTIONS, transaction);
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
        checker.execute(index(7), None, TRANSACTIONS, Transaction::new());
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
    fn read_that_contradicts_the_state_or_real_time_is_a_violation() {
        let mut checker = played(|_| {});
        checker.session_ended(index(7), SESSION);
        let read = |at: u64, keys: &[&'static str], called: u64| {
            let mut checker = checker.clone();
            let changes = checker.changes.iter().filter(|change| change.at <= index(at));
            let last: BTreeMap<Bytes, Option<Entry>> =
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
