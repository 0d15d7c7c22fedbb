//! Herlihy and Wing 1990: transactions are linearizable, with the log as the linearization.
//!
//! The checker applies the transactions in the log to a [`model`]. It compares the model's results with those that the
//! state machines returned and the clients received. Reads and real time are checked by [`Rule::Model`], on the same keys.

mod model;

use bytes::Bytes;
use rivven_cluster::history::Change;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{
    Answer, Command, Entry, Operation, Outcome, Page, Refusal, TRANSACTIONS, Transacted, Transaction,
    decode_answer,
};
use rivven_cluster::sorted_map::SortedMap;

pub use self::model::CommandContext;
pub(crate) use self::model::{Keys, Model};
use super::{Rule, Verdict, violated};
use crate::cluster::app::formats::is_account_key;

/// The results that follow from the log, and those that state machines and clients have seen.
#[derive(Default)]
pub struct Transactions {
    model: Model,
    /// Log indexes at which each transaction of the workload on bank accounts was executed. A transaction is identified by
    /// the unique value of its first put.
    account_transaction_indexes: SortedMap<Bytes, Vec<LogIndex>>,
    /// The model's answer to each transaction, by log index.
    model_answers: SortedMap<LogIndex, Result<Transacted, Refusal>>,
    /// The encoded answer of the first state machine that executed each transaction, by log index.
    /// Another rule checks that all agree.
    machine_answers: SortedMap<LogIndex, Bytes>,
    /// Answers that clients have received.
    client_answers: Vec<Transacted>,
}

/// Returns whether a page is a prefix of `entries`, and its `next` key is the first key that it lacks.
pub(crate) fn is_first_page_of(page: &Page, entries: &[(Bytes, Entry)]) -> bool {
    let first_omitted_key = entries.get(page.entries.len()).map(|(key, _)| key);
    entries.starts_with(&page.entries) && page.next.as_ref() == first_omitted_key
}

/// Returns whether the result of a transaction equals that of the model, apart from paging.
///
/// A [`Transacted`] has the log index (`at`), whether the conditions held (`is_met`), and the outcome of each operation.
pub(crate) fn matches_model(actual: &Transacted, expected: &Transacted) -> bool {
    let mut outcome_pairs = actual.outcomes.iter().zip(&expected.outcomes);
    actual.is_met == expected.is_met
        && actual.at == expected.at
        && actual.outcomes.len() == expected.outcomes.len()
        && outcome_pairs.all(|(actual, expected)| outcome_matches_model(actual, expected))
}

/// Returns whether an outcome equals that of the model, which returns all results of a scan in one page.
fn outcome_matches_model(actual: &Outcome, expected: &Outcome) -> bool {
    match (actual, expected) {
        (Outcome::Scanned(page), Outcome::Scanned(full_page)) => {
            page == full_page || (page.at == full_page.at && is_first_page_of(page, &full_page.entries))
        }
        _ => actual == expected,
    }
}

/// Returns whether an encoded answer is `Malformed`. Release 0.1.0, which has no transactions, answers each one like that.
pub(super) fn is_malformed_answer(answer: &[u8]) -> bool {
    matches!(Answer::decode(answer), Ok(Answer::Malformed))
}

/// Returns whether a transaction was refused because the cluster's feature level does not support transactions yet.
pub(super) fn is_refused_for_feature_level(refusal: &Refusal) -> bool {
    matches!(refusal, Refusal::FeatureLevel { level } if *level < TRANSACTIONS)
}

impl Transactions {
    pub(super) fn keys(&self) -> &Keys {
        &self.model.keys
    }

    /// Executes a committed transaction on the model.
    pub fn execute(&mut self, context: CommandContext, transaction: Transaction) {
        // `then` has the operations that run if the conditions hold.
        let first_operation = transaction.then.first().cloned();
        let answer = self.model.transact(context, transaction);
        // A transaction on accounts must be executed only once. A refused one does not count, since its client may
        // repeat it.
        if answer.is_ok()
            && let Some(Operation::Put { key, value, .. }) = first_operation
            && is_account_key(&key)
        {
            self.account_transaction_indexes.entry(value).or_default().push(context.index);
        }
        self.model_answers.insert(context.index, answer);
    }

    /// Executes a committed put, compare-and-set or get on the model.
    pub fn execute_single_key_command(&mut self, context: CommandContext, command: Command) {
        self.model.execute(context, command);
    }

    /// Deletes the keys of a session that ends at `index`. The ID of a session is a log index, too.
    pub fn on_session_end(&mut self, index: LogIndex, session: LogIndex) {
        self.model.on_session_end(index, session);
    }

    /// Forgets the model's answers, but keeps its keys. After a forced recovery, the earlier transactions are not checked.
    pub fn forget_answers(&mut self) {
        self.model_answers.clear();
    }

    /// Returns the context of the first transaction. From then on, the store records its changes for watches.
    pub fn first_transaction_context(&self) -> Option<CommandContext> {
        self.model.first_transaction
    }

    /// Records the answer of a state machine to the transaction at an index.
    pub fn record_machine_answer(&mut self, index: LogIndex, answer: &Bytes) {
        self.machine_answers.entry(index).or_insert_with(|| answer.clone());
    }

    /// Records the answer that a client got to a transaction.
    pub fn record_client_answer(&mut self, transacted: Transacted) {
        self.client_answers.push(transacted);
    }

    /// Returns all changes of keys, in the order of the log.
    pub fn changes(&self) -> &[Change<Entry>] {
        &self.model.changes
    }

    /// Returns the number of transactions whose conditions did not hold.
    pub fn unmet_count(&self) -> usize {
        self.model_answers
            .values()
            .filter(|answer| matches!(answer, Ok(transacted) if !transacted.is_met))
            .count()
    }

    /// Checks all answers. The checker has read the log up to `last_replayed_index`, and some state machine has applied it
    /// up to `applied_index`.
    pub fn check(&self, last_replayed_index: LogIndex, applied_index: LogIndex) -> Verdict {
        self.check_machine_answers(last_replayed_index)?;
        self.check_all_executed(last_replayed_index.min(applied_index))?;
        self.check_client_answers(last_replayed_index)?;
        self.check_executed_at_most_once()
    }

    fn check_executed_at_most_once(&self) -> Verdict {
        if let Some(indexes) = self.account_transaction_indexes.values().find(|indexes| indexes.len() > 1) {
            return violated(
                Rule::Transactions,
                format!("one transaction was executed at the indexes {indexes:?}"),
            );
        }
        Ok(())
    }

    fn check_machine_answers(&self, last_replayed_index: LogIndex) -> Verdict {
        for (index, encoded_answer) in self.machine_answers.range(..=last_replayed_index) {
            // `None` if the answer is neither a result nor a refusal of a transaction.
            let actual = decode_answer::<Transacted>(encoded_answer).ok();
            let expected = self.model_answers.get(index);
            let is_correct = match (&actual, expected) {
                // A node of release 0.1.0 cannot decode the transaction that newer nodes refuse.
                (None, Some(Err(refusal))) => {
                    is_malformed_answer(encoded_answer) && is_refused_for_feature_level(refusal)
                }
                (Some(Ok(actual)), Some(Ok(expected))) => matches_model(actual, expected),
                _ => actual.as_ref() == expected,
            };
            if !is_correct {
                let description = format!(
                    "the transaction at index {index} was answered {actual:?}, the log says {expected:?}"
                );
                return violated(Rule::Transactions, description);
            }
        }
        Ok(())
    }

    /// Checks that some state machine has answered each transaction up to `last_index`.
    fn check_all_executed(&self, last_index: LogIndex) -> Verdict {
        for (index, _) in self.model_answers.range(..=last_index) {
            if !self.machine_answers.contains_key(index) {
                return violated(
                    Rule::Transactions,
                    format!("the transaction at index {index} was not executed"),
                );
            }
        }
        Ok(())
    }

    fn check_client_answers(&self, last_replayed_index: LogIndex) -> Verdict {
        for transacted in &self.client_answers {
            if transacted.at > last_replayed_index {
                continue;
            }
            let expected = self.model_answers.get(&transacted.at);
            let is_correct = matches!(expected, Some(Ok(expected)) if matches_model(transacted, expected));
            if !is_correct {
                let description = format!("a client was answered {transacted:?}, the log says {expected:?}");
                return violated(Rule::Transactions, description);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rivven_cluster::kv::{KeyValue, Range, Scan, TRANSACTIONS, Test};
    use rivven_cluster::state_machine::{Context, StateMachine};

    const SESSION: LogIndex = LogIndex::new(2);

    fn index(index: u64) -> LogIndex {
        LogIndex::new(index)
    }

    /// Some transactions, from index 3 on. The last one has a condition that does not hold.
    fn some() -> Vec<Transaction> {
        let scan = || Operation::Scan(Scan::of(Range::prefix("a")));
        vec![
            Transaction::new().then(Operation::put("a1", "1")).then(Operation::hold("a2", "2")).then(scan()),
            Transaction::new().when("a1", Test::ModifiedAt(index(3))).then(Operation::put("a1", "3")),
            Transaction::new()
                .when("a1", Test::CreatedAt(index(3)))
                .then(Operation::delete("a1"))
                .then(scan()),
            Transaction::new().when("a2", Test::Absent).otherwise(scan()),
        ]
    }

    /// Executes them in the log and in the real map. `tamper` changes what the state machine gets.
    fn played(tamper: impl Fn(&mut Transaction)) -> Transactions {
        let mut checker = Transactions::default();
        let mut map = KeyValue::default();
        for (at, transaction) in (3..).map(LogIndex::new).zip(some()) {
            let mut context = Context::new(at, TRANSACTIONS);
            context.session = Some(SESSION);
            let mut sent = transaction.clone();
            tamper(&mut sent);
            checker.record_machine_answer(at, &map.apply_in(&context, &sent.encode()));
            checker.execute(
                CommandContext { index: at, session: Some(SESSION), feature_level: TRANSACTIONS },
                transaction,
            );
        }
        checker
    }

    #[test]
    fn key_value_result_that_does_not_follow_from_the_log_is_a_violation() {
        let checker = played(|_| {});
        assert_eq!(checker.check(index(6), index(6)), Ok(()));
        assert_eq!(checker.unmet_count(), 1);
        assert!(played(|sent| sent.conditions.clear()).check(index(6), index(6)).is_err());
        let mut checker = played(|_| {});
        checker.execute(
            CommandContext { index: index(7), session: None, feature_level: TRANSACTIONS },
            Transaction::new(),
        );
        assert_eq!(checker.check(index(7), index(6)), Ok(()), "no node has come that far");
        assert!(checker.check(index(7), index(7)).is_err(), "it was not executed");
    }

    #[test]
    fn wrong_response_to_a_client_is_a_violation() {
        let mut checker = played(|_| {});
        let done = checker.model_answers[&index(4)].clone().unwrap();
        checker.record_client_answer(done.clone());
        assert_eq!(checker.check(index(6), index(6)), Ok(()));
        checker.record_client_answer(Transacted { is_met: false, ..done });
        assert!(checker.check(index(6), index(6)).is_err());
    }
}
