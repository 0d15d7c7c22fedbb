//! The accountant: a simulated client that uses every read and write of the key-value store on a few keys, its accounts.
//!
//! The store keeps a history (MVCC) from its first transaction on. Before that, its results have the log index 0. A client may
//! add a prefix to all its keys. The checkers need each key as it is *in the store*, with that prefix.
//!
//! In a [check against the model](Actor::check_against_model), the closure says whether a state explains the result; `None` if it cannot tell.
//! Some calls are spelled `Type::method(…)`, because `tests/smoke/callers.rs` looks for that spelling.

use bytes::Bytes;
use rivven_cluster::Client;
use rivven_cluster::client::{ClientError, ClientSession};
use rivven_cluster::id::LogIndex;
use rivven_cluster::knobs::Knob;
use rivven_cluster::kv::{
    Answer, Entry, Operation, Outcome, Page, Range, SYSTEM_KEYS, SYSTEM_PREFIX, Scan, Test, Transaction,
};
use rivven_cluster::node::{Reply, Request};
use rivven_cluster::primitives::to_u64;
use rivven_cluster::sorted_map::SortedMap;
use tokio::time::timeout;

use super::keys::Keyspace;
use crate::cluster::app::formats::UNMODELLED_KEY;
use crate::cluster::checkers::transactions::is_first_page_of;
use crate::cluster::checkers::{Observation, Rule, When};
use crate::cluster::scenario::conditions::Traffic;
use crate::cluster::workload::actor::{Actor, random_session_lifetime};
use crate::cluster::world::names::Names;

/// A key that sorts before those of the recipes: the library's locks, elections and so on.
const BEFORE_RECIPES: &str = "p";
/// A key that sorts after those of the recipes.
const AFTER_RECIPES: &str = "s";

/// The accountant's session has expired, so it has to start again.
struct SessionExpired;

struct Accountant<'a> {
    actor: &'a Actor,
    keyspace: Keyspace,
    last_seen_accounts: SortedMap<Bytes, Entry>,
    /// Log index of the state that `last_seen_accounts` shows.
    last_seen_index: LogIndex,
    /// Whether the store is known to keep the keys of the recipes when a range around them is deleted.
    range_delete_skips_recipe_keys: bool,
    /// Whether one of this accountant's transactions has succeeded.
    has_transacted: bool,
}

/// Runs an accountant until its session ends. It sends no transaction before `first_transaction_at_ms`.
///
/// `instance_id` is unique in the run, and makes the written values unique.
pub(super) async fn run_accountant(
    actor: &Actor,
    client: &Client,
    instance_id: u64,
    first_transaction_at_ms: u64,
) {
    let keyspace = Keyspace::draw(actor, client);
    let mut accountant = Accountant {
        actor,
        keyspace,
        last_seen_accounts: SortedMap::new(),
        last_seen_index: LogIndex::default(),
        range_delete_skips_recipe_keys: false,
        has_transacted: false,
    };
    let mut value_count = 0;
    let mut next_value = || {
        let value = Bytes::from(format!("{instance_id:x}.{value_count}"));
        value_count += 1;
        value
    };
    while actor.now_ms() < first_transaction_at_ms && !actor.is_work_over() {
        accountant.write_without_transaction(next_value()).await;
        accountant.read_at_unknown_log_index().await;
        actor.sleep_random_millis(5, 150).await;
    }
    let Ok((_, metadata)) = actor.call(client.metadata()).await else { return };
    accountant.range_delete_skips_recipe_keys =
        metadata.feature_level() >= SYSTEM_KEYS && !accountant.keyspace.has_client_prefix();
    let lifetime = random_session_lifetime(actor);
    let Ok(session) = actor.call(accountant.keyspace.client.open_session(lifetime)).await else { return };
    while actor.may_send(Traffic::Log) {
        match actor.below(13) {
            0 | 1 => accountant.scan().await,
            2 | 3 => accountant.read_at_unknown_log_index().await,
            4 => accountant.write_without_transaction(next_value()).await,
            5 if actor.one_in(8) => {
                actor.call_ignoring_result(session.end()).await;
                return;
            }
            5 => actor.call_ignoring_result(session.renew()).await,
            6..=11 => {
                let values = [next_value(), next_value(), next_value()];
                let result = accountant.transact_concurrently(&session, values).await;
                if let Err(SessionExpired) = result {
                    return;
                }
            }
            _ => accountant.write_then_scan_history(next_value()).await,
        }
        actor.sleep_random_millis(5, 250).await;
    }
}

impl Accountant<'_> {
    fn remember_accounts(&mut self, page: Page) {
        self.last_seen_accounts = page.entries.into_iter().collect();
        self.last_seen_index = page.at;
    }

    /// Draws a condition on an account. It mostly holds, unless another client has changed the account.
    fn random_condition(&self, key: &Bytes) -> Test {
        match (self.actor.below(9), self.last_seen_accounts.get(key)) {
            // A guess.
            (8, _) => Test::Version(self.actor.below(3)),
            // These two are meant to fail.
            (0, None) => Test::Present,
            (0, Some(_)) => Test::Absent,
            // The others hold for the account as it was last seen.
            (_, None) => Test::Absent,
            (1, Some(_)) => Test::Present,
            (2, Some(entry)) => Test::Value(entry.value.clone()),
            (3, Some(entry)) => Test::CreatedAt(entry.created),
            (4, Some(entry)) => Test::UnchangedAfter(entry.modified),
            (_, Some(entry)) => Test::ModifiedAt(entry.modified),
        }
    }

    /// Returns whether the accountant has seen the store after the first transaction of any client.
    fn has_seen_history(&self) -> bool {
        self.last_seen_index > LogIndex::default()
    }

    /// Draws a transaction that changes two accounts and scans all. Ephemeral keys are deleted when their session ends.
    fn random_transaction(&self, value: Bytes, is_ephemeral: bool) -> Transaction {
        let actor = self.actor;
        let keyspace = &self.keyspace;
        let source_key = keyspace.random_account(actor);
        let target_key = keyspace.random_account(actor);
        let condition = self.random_condition(&source_key);
        let put = |key: Bytes| Operation::Put { key, value: value.clone(), is_held: is_ephemeral };
        let second_change = match actor.below(12) {
            0 if self.range_delete_skips_recipe_keys => {
                Operation::Delete(Range::between(BEFORE_RECIPES, AFTER_RECIPES))
            }
            1 => Operation::Delete(keyspace.accounts_range()),
            2 | 3 => Operation::delete(target_key),
            _ => put(target_key),
        };
        let scan = || Operation::Scan(Scan::of(keyspace.accounts_range()));
        let mut transaction = Transaction::new()
            .when(source_key.clone(), condition)
            .then(put(source_key.clone()))
            .then(second_change);
        match actor.below(8) {
            // Adds a second condition.
            0 => {
                let is_unchanged = Test::UnchangedAfter(self.last_seen_index);
                transaction = transaction.when(keyspace.random_account(actor), is_unchanged);
            }
            // Writes even if the condition fails.
            1 => transaction = transaction.otherwise(put(source_key)),
            // Writes one system key several times.
            2 | 3 if !keyspace.has_client_prefix() => {
                let note_key = format!("{SYSTEM_PREFIX}note");
                transaction = transaction
                    .then(put(note_key.clone().into()))
                    .then(Operation::put(note_key.clone(), ""))
                    .then(Operation::put(note_key, ""));
            }
            _ => {}
        }
        transaction.then(scan()).otherwise(scan())
    }

    /// Has up to three transactions in flight at once, and remembers the accounts that they return.
    async fn transact_concurrently(
        &mut self,
        session: &ClientSession,
        values: [Bytes; 3],
    ) -> Result<(), SessionExpired> {
        let [first, second, third] = values.map(|value| self.transact(session, value));
        let (first_result, second_result, third_result) = tokio::join!(biased; first, second, third);
        for result in [first_result, second_result, third_result] {
            match result {
                Ok(Some(page)) => {
                    self.has_transacted = true;
                    self.remember_accounts(page);
                }
                Err(ClientError::SessionExpired) => return Err(SessionExpired),
                Ok(None) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Sends a transaction in two of three cases. Returns the accounts after it, or `None` if it was skipped or abandoned.
    async fn transact(&self, session: &ClientSession, value: Bytes) -> Result<Option<Page>, ClientError> {
        let actor = self.actor;
        if actor.one_in(3) {
            return Ok(None);
        }
        let is_in_session = !actor.one_in(3);
        // Outside a session, asking for ephemeral keys is a mistake, so it is rare there.
        let is_ephemeral = if is_in_session { actor.one_in(3) } else { actor.one_in(30) };
        let transaction = self.random_transaction(value, is_ephemeral);
        let commit_index_before = actor.progress().commit_index;
        let request = async {
            if is_in_session {
                actor.call(ClientSession::transact(session, &transaction)).await
            } else {
                actor.call(Client::transact(&self.keyspace.client, &transaction)).await
            }
        };
        let transaction_result = if actor.injects_fault_one_in(20) {
            // The call is abandoned, and may still take effect.
            let Ok(result) = timeout(actor.random_millis(1, 50), request).await else { return Ok(None) };
            result?
        } else {
            request.await?
        };
        // Both branches of the transaction end with a scan of the accounts.
        let page = if let Some(Outcome::Scanned(page)) = transaction_result.outcomes.last() {
            Some(page.clone())
        } else {
            None
        };
        if is_in_session {
            actor.observe(Observation::Executed { session: session.id(), at: transaction_result.at });
        }
        let follows_earlier_commits = transaction_result.at > commit_index_before;
        actor.check_result(follows_earlier_commits, &transaction_result);
        actor.observe(Observation::Transacted(self.keyspace.result_in_store(transaction_result)));
        Ok(page)
    }

    /// Sends a transaction that writes a key and then scans at index 1. The scan fails if the history is compacted, and then
    /// the write must have no effect.
    async fn write_then_scan_history(&self, value: Bytes) {
        if !self.has_transacted || self.keyspace.has_client_prefix() {
            return;
        }
        let client = &self.keyspace.client;
        let scan_of_past =
            Scan { range: self.keyspace.accounts_range(), limit: 1, at: Some(LogIndex::new(1)) };
        let transaction = Transaction::new()
            .then(Operation::put(UNMODELLED_KEY, value.clone()))
            .then(Operation::Scan(scan_of_past));
        let result = self.actor.call(client.transact(&transaction)).await;
        let Err(refusal @ ClientError::Refused(_)) = result else { return };
        let was_written = self.actor.call(client.get(UNMODELLED_KEY)).await == Ok(Some(value));
        if was_written {
            let description = format!("a transaction has written a key, and then failed: {refusal}");
            self.actor.report_violation(Rule::Transactions, description);
        }
    }

    /// Reads a page of the accounts, as they are or as they were.
    async fn scan(&mut self) {
        let actor = self.actor;
        let window = actor.linearization_window();
        let reads_past = self.has_seen_history() && actor.one_in(3);
        let past_index = reads_past.then_some(self.last_seen_index);
        // A limit of two keys splits the accounts into several pages.
        let limit = if actor.one_in(3) { 2 } else { 100 };
        let scan = Scan { range: self.keyspace.accounts_range(), limit, at: past_index };
        let Ok(page) = actor.call(self.keyspace.client.scan(scan)).await else { return };
        let range = self.keyspace.range_in_store(self.keyspace.accounts_range());
        let range_and_page = (range, self.keyspace.page_in_store(page.clone()));
        if !reads_past {
            actor.check_against_model(window, range_and_page.clone(), |(range, page), state| {
                Some(is_first_page_of(page, &state.key_values(range)?))
            });
        }
        // The page must match the state at `page.at`. That index is 0 until the store keeps a history.
        actor.check_against_model(When::At(page.at), range_and_page, |(range, page), state| {
            Some(!state.keeps_history || is_first_page_of(page, &state.key_values(range)?))
        });
        self.remember_accounts(page);
    }

    /// Sends one of the reads whose results do not say which log index they reflect.
    async fn read_at_unknown_log_index(&self) {
        let Accountant { actor, keyspace, .. } = self;
        let window = actor.linearization_window();
        let key = keyspace.random_account(actor);
        let key_in_store = keyspace.key_in_store(&key);
        let range_in_store = keyspace.range_in_store(keyspace.accounts_range());
        // Stale reads occur only in the runs in which clients also send invalid requests.
        let sends_invalid_requests = actor.shape().blunders;
        if sends_invalid_requests && actor.one_in(3) {
            self.read_stale(key_in_store).await;
            return;
        }
        match actor.below(4) {
            0 => {
                let Ok(value) = actor.call(keyspace.client.get(key)).await else { return };
                actor.check_against_model(window, value, move |value, state| {
                    state.has_value(&key_in_store, value.as_ref())
                });
            }
            1 => {
                let Ok(version) = actor.call(keyspace.client.version(key)).await else { return };
                actor.check_against_model(window, version, move |version, state| {
                    Some(state.key_version(&key_in_store)? == *version)
                });
            }
            2 => {
                let request = Client::count(&keyspace.client, keyspace.accounts_range());
                let Ok(count) = actor.call(request).await else { return };
                actor.check_against_model(window, count, move |count, state| {
                    Some(to_u64(state.key_values(&range_in_store)?.len()) == *count)
                });
            }
            _ => {
                let Ok(entries) = actor.call(keyspace.client.range(keyspace.accounts_range())).await else {
                    return;
                };
                let entries: Vec<_> =
                    entries.into_iter().map(|(key, entry)| (keyspace.key_in_store(&key), entry)).collect();
                let may_span_pages = may_need_several_pages(entries.len());
                actor.check_against_model(window, entries, move |entries, state| {
                    // Without a history, the pages of one read may show different states.
                    let may_mix_states = may_span_pages && !state.keeps_history;
                    Some(state.key_values(&range_in_store)? == *entries || may_mix_states)
                });
            }
        }
    }

    /// Reads a key from a random node, which answers with the state at the index that it has applied.
    async fn read_stale(&self, key: Bytes) {
        let node_count = self.actor.shape().nodes;
        let node = 1 + self.actor.below(node_count);
        let address = Names::default().address_advertised_by(node).to_peer_name();
        let request = Request::QueryStale { query: key.clone() };
        if let Ok(Reply::Answer { applied, answer }) = self.keyspace.client.request(&address, request).await
            && let Ok(Answer::Value(value)) = Answer::decode(&answer)
        {
            self.actor.check_against_model(When::At(applied), value, move |value, state| {
                state.has_value(&key, value.as_ref())
            });
        }
    }

    /// Sends a single write instead of an explicit transaction. Later reads show its effect.
    async fn write_without_transaction(&self, value: Bytes) {
        let client = &self.keyspace.client;
        let key = self.keyspace.random_account(self.actor);
        let expected = self.last_seen_accounts.get(&key).map(|entry| entry.value.clone());
        match self.actor.below(4) {
            0 => self.actor.call_ignoring_result(client.compare_and_set(key, expected, value)).await,
            // The client sends a deletion as a transaction, which would begin the history too early.
            1 if self.has_seen_history() => self.actor.call_ignoring_result(client.delete(key)).await,
            _ => self.actor.call_ignoring_result(client.put(key, value)).await,
        }
    }
}

/// Returns whether the run has lowered the limits of a scan so far that this many accounts may not fit into one page.
fn may_need_several_pages(account_count: usize) -> bool {
    // `Knob::or` returns the lowered limit, or its argument if the run has not lowered it.
    const UNLIMITED: usize = usize::MAX;
    let page_keys_max = Knob::ScanKeys.or(UNLIMITED);
    let page_bytes_max = Knob::ScanBytes.or(UNLIMITED);
    let is_page_size_lowered = page_bytes_max != UNLIMITED;
    account_count > page_keys_max || is_page_size_lowered
}
