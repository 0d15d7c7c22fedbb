//! The accountant: uses every read and write of the key-value store on a few accounts.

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

/// Keys before and after those of the recipes (locks, elections and so on). A deletion of the range between them must spare the recipes.
const BEFORE_RECIPES: &str = "p";
const AFTER_RECIPES: &str = "s";

struct Accountant<'a> {
    actor: &'a Actor,
    keyspace: Keyspace,
    /// The accounts as the program last saw them, and the index of that state.
    last_seen_accounts: SortedMap<Bytes, Entry>,
    last_seen_index: LogIndex,
    /// Whether the cluster leaves the recipes alone when a range around them is deleted.
    spares_recipes: bool,
    /// Whether a transaction has succeeded, so that the history of the store has begun.
    has_transacted: bool,
}

/// Works until its session expires. Sends no transaction before `first_transaction_at_ms`, in milliseconds.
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
        spares_recipes: false,
        has_transacted: false,
    };
    let mut values = (0..).map(|count| Bytes::from(format!("{instance_id:x}.{count}")));
    let mut next_value = || values.next().expect("the range is endless");
    while actor.millis_elapsed() < first_transaction_at_ms && !actor.is_work_over() {
        accountant.write_without_transaction(next_value()).await;
        accountant.read_without_index().await;
        actor.sleep_random_millis(5, 150).await;
    }
    let Ok((_, metadata)) = actor.call(client.metadata()).await else { return };
    accountant.spares_recipes =
        metadata.feature_level() >= SYSTEM_KEYS && !accountant.keyspace.has_client_prefix();
    let Ok(session) =
        actor.call(accountant.keyspace.client.open_session(random_session_lifetime(actor))).await
    else {
        return;
    };
    while actor.is_active(Traffic::Log) {
        match actor.below(13) {
            0 | 1 => accountant.scan().await,
            2 | 3 => _ = accountant.read_without_index().await,
            4 => accountant.write_without_transaction(next_value()).await,
            5 if actor.one_in(8) => return actor.call_ignoring_result(session.end()).await,
            5 => actor.call_ignoring_result(session.renew()).await,
            12 => accountant.write_then_scan_history(next_value()).await,
            // The rolls 6 to 11.
            _ => {
                // Several commands of the session are in flight at once.
                let transact = |value| accountant.transact(&session, value);
                let (first, second, third) = tokio::join!(biased; transact(next_value()), transact(next_value()), transact(next_value()));
                for result in [first, second, third] {
                    match result {
                        Ok(Some(page)) => {
                            accountant.has_transacted = true;
                            accountant.remember_accounts(page);
                        }
                        Err(ClientError::SessionExpired) => return,
                        Ok(None) | Err(_) => {}
                    }
                }
            }
        }
        actor.sleep_random_millis(5, 250).await;
    }
}

impl Accountant<'_> {
    fn remember_accounts(&mut self, page: Page) {
        self.last_seen_accounts = page.entries.into_iter().collect();
        self.last_seen_index = page.at;
    }

    /// Draws a condition on an account. It mostly holds, unless another program has changed the account.
    fn random_condition(&self, key: &Bytes) -> Test {
        let roll = self.actor.below(9);
        if roll == 8 {
            return Test::Version(self.actor.below(3));
        }
        let is_meant_to_fail = roll == 0;
        let Some(entry) = self.last_seen_accounts.get(key) else {
            return if is_meant_to_fail { Test::Present } else { Test::Absent };
        };
        if is_meant_to_fail {
            return Test::Absent;
        }
        match roll {
            1 => Test::Present,
            2 => Test::Value(entry.value.clone()),
            3 => Test::CreatedAt(entry.created),
            4 => Test::UnchangedAfter(entry.modified),
            _ => Test::ModifiedAt(entry.modified),
        }
    }

    /// Checks whether the program has seen the store after its first transaction. Earlier reads have the index 0.
    fn has_seen_history(&self) -> bool {
        self.last_seen_index > LogIndex::default()
    }

    /// Draws a transaction that changes two accounts and scans all. With `is_session_owned`, its keys belong to the session.
    fn random_transaction(&self, value: Bytes, is_session_owned: bool) -> Transaction {
        let actor = self.actor;
        let keyspace = &self.keyspace;
        let source_key = keyspace.random_account(actor);
        let target_key = keyspace.random_account(actor);
        let condition = self.random_condition(&source_key);
        let put = |key: Bytes| Operation::Put { key, value: value.clone(), is_held: is_session_owned };
        let change = match actor.below(12) {
            0 if self.spares_recipes => Operation::Delete(Range::between(BEFORE_RECIPES, AFTER_RECIPES)),
            1 => Operation::Delete(keyspace.accounts_range()),
            2 | 3 => Operation::delete(target_key),
            _ => put(target_key),
        };
        let scan = || Operation::Scan(Scan::of(keyspace.accounts_range()));
        let mut transaction =
            Transaction::new().when(source_key.clone(), condition).then(put(source_key.clone())).then(change);
        match actor.below(8) {
            0 => {
                transaction = transaction
                    .when(keyspace.random_account(actor), Test::UnchangedAfter(self.last_seen_index))
            }
            1 => transaction = transaction.otherwise(put(source_key)),
            // Writes one key of the system's range several times.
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

    /// Sends a transaction, or none in a third of the cases. Returns the accounts after it, or `None` if it has no result.
    async fn transact(&self, session: &ClientSession, value: Bytes) -> Result<Option<Page>, ClientError> {
        let actor = self.actor;
        if actor.one_in(3) {
            return Ok(None);
        }
        let is_in_session = !actor.one_in(3);
        // Outside a session, asking for session-owned keys is a mistake, so it is rare there.
        let is_session_owned = actor.one_in(if is_in_session { 3 } else { 30 });
        let transaction = self.random_transaction(value, is_session_owned);
        let commit_index_before = actor.progress().commit_index;
        let request = async {
            if is_in_session {
                actor.call(ClientSession::transact(session, &transaction)).await
            } else {
                actor.call(Client::transact(&self.keyspace.client, &transaction)).await
            }
        };
        let transacted = if actor.injects_fault_one_in(20) {
            // The call is abandoned, and may still take effect.
            let Ok(result) = timeout(actor.random_millis(1, 50), request).await else { return Ok(None) };
            result?
        } else {
            request.await?
        };
        let page = if let Some(Outcome::Scanned(page)) = transacted.outcomes.last() {
            Some(page.clone())
        } else {
            None
        };
        if is_in_session {
            actor.observe(Observation::Executed { session: session.id(), at: transacted.at });
        }
        actor.require(transacted.at > commit_index_before, &transacted);
        actor.observe(Observation::Transacted(self.keyspace.transacted_in_store(transacted)));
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
        if let Err(refusal @ ClientError::Refused(_)) = self.actor.call(client.transact(&transaction)).await
            && self.actor.call(client.get(UNMODELLED_KEY)).await == Ok(Some(value))
        {
            let description = format!("a transaction has written a key, and then failed: {refusal}");
            self.actor.report_violation(Rule::Transactions, description);
        }
    }

    /// Reads a page of the accounts, as they are or as they were.
    async fn scan(&mut self) {
        let actor = self.actor;
        let window = actor.linearization_window();
        let reads_past = self.has_seen_history() && actor.one_in(3);
        let at = reads_past.then_some(self.last_seen_index);
        let limit = if actor.one_in(3) { 2 } else { 100 };
        let Ok(page) = actor
            .call(self.keyspace.client.scan(Scan { range: self.keyspace.accounts_range(), limit, at }))
            .await
        else {
            return;
        };
        let range = self.keyspace.range_in_store(self.keyspace.accounts_range());
        let range_and_page = (range, self.keyspace.page_in_store(page.clone()));
        if !reads_past {
            actor.claim(window, range_and_page.clone(), |(range, page), state| {
                Some(is_first_page_of(page, &state.entries(range)?))
            });
        }
        // Before the first transaction, a page has no index.
        actor.claim(When::At(page.at), range_and_page, |(range, page), state| {
            Some(!state.has_history || is_first_page_of(page, &state.entries(range)?))
        });
        self.remember_accounts(page);
    }

    /// Sends one of the reads whose results have no index.
    async fn read_without_index(&self) -> Option<()> {
        let Accountant { actor, keyspace, .. } = self;
        let window = actor.linearization_window();
        let key = keyspace.random_account(actor);
        let stored_key = keyspace.key_in_store(&key);
        let range = keyspace.range_in_store(keyspace.accounts_range());
        // Only runs with deliberate mistakes have stale reads.
        if actor.shape().blunders && actor.one_in(3) {
            return self.read_stale(stored_key).await;
        }
        match actor.below(4) {
            0 => {
                let value = actor.call(keyspace.client.get(key)).await.ok()?;
                actor.claim(window, value, move |value, state| state.has_value(&stored_key, value.as_ref()));
            }
            1 => {
                let version = actor.call(keyspace.client.version(key)).await.ok()?;
                actor.claim(window, version, move |version, state| {
                    Some(state.version(&stored_key)? == *version)
                });
            }
            2 => {
                let count =
                    actor.call(Client::count(&keyspace.client, keyspace.accounts_range())).await.ok()?;
                actor.claim(window, count, move |count, state| {
                    Some(to_u64(state.entries(&range)?.len()) == *count)
                });
            }
            _ => {
                let entries = actor.call(keyspace.client.range(keyspace.accounts_range())).await.ok()?;
                let entries: Vec<_> =
                    entries.into_iter().map(|(key, entry)| (keyspace.key_in_store(&key), entry)).collect();
                // `or` returns the value of a knob, or its argument if the run has not lowered the knob.
                let exceeds_key_limit = entries.len() > Knob::ScanKeys.or(usize::MAX);
                let has_byte_limit = Knob::ScanBytes.or(usize::MAX) < usize::MAX;
                let has_pages = exceeds_key_limit || has_byte_limit;
                // Before the first transaction, the pages of one read may show different states.
                actor.claim(window, entries, move |entries, state| {
                    Some(state.entries(&range)? == *entries || (has_pages && !state.has_history))
                });
            }
        }
        Some(())
    }

    /// Reads a key from any node, which answers with the state at the index that it has applied.
    async fn read_stale(&self, key: Bytes) -> Option<()> {
        let host = 1 + self.actor.below(self.actor.shape().nodes);
        let address = Names::default().own(host).name();
        let request = Request::QueryStale { query: key.clone() };
        if let Reply::Answer { applied, answer } =
            self.keyspace.client.request(&address, request).await.ok()?
            && let Ok(Answer::Value(value)) = Answer::decode(&answer)
        {
            self.actor
                .claim(When::At(applied), value, move |value, state| state.has_value(&key, value.as_ref()));
        }
        Some(())
    }

    /// Sends one of the writes that need no transaction of the program. Later reads show their effects.
    async fn write_without_transaction(&self, value: Bytes) {
        let client = &self.keyspace.client;
        let key = self.keyspace.random_account(self.actor);
        let expected = self.last_seen_accounts.get(&key).map(|entry| entry.value.clone());
        match self.actor.below(4) {
            0 => self.actor.call_ignoring_result(client.compare_and_set(key, expected, value)).await,
            // A deletion is a transaction.
            1 if self.has_seen_history() => self.actor.call_ignoring_result(client.delete(key)).await,
            _ => self.actor.call_ignoring_result(client.put(key, value)).await,
        }
    }
}
