//! The client's methods for the built-in key-value store, which some released names call the *map*.
//!
//! A client's `namespace` is its key prefix. Its methods `key`, `range`, `scan` and `transaction` add the prefix to a request,
//! and `page` and `transacted` remove it from a result.

use bytes::Bytes;
use serde::de::DeserializeOwned;

use super::decode_kv_command_answer;
use crate::application::kv::{
    self, Answer, Command, Entry, Operation, Outcome, Page, Query, Range, Refusal, Scan, Transacted,
    Transaction,
};
use crate::base::id::LogIndex;
use crate::client::decode_kv_answer;
use crate::quic::{Client, ClientError, ClientSession, Committed};
use crate::raft::Position;

/// # Keys
///
/// These methods use the built-in [key-value store](crate::kv). Keys and values are byte strings, and all reads are
/// linearizable.
#[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
impl Client {
    /// Returns the value of a key, or `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::query`].
    pub async fn get(&self, key: impl Into<Bytes>) -> Result<Option<Bytes>, ClientError> {
        let key = self.namespace.key(key.into());
        // The query for a key is just the key's bytes. If the store would decode those as another kind of query, the key is read
        // with a command in the Raft log instead.
        let answer = if kv::looks_like_a_query(&key) {
            self.require_kv_store().await?;
            self.propose(Command::Get { key }.encode()).await?.answer
        } else {
            self.query(key).await?.answer
        };
        match decode_kv_command_answer(&answer)? {
            Answer::Value(value) => Ok(value),
            other => Err(ClientError::unexpected_answer(&other)),
        }
    }

    /// Sets the value of a key, and returns the position of the write in the Raft log.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::NoMap`] if the cluster has no key-value store. Otherwise fails like [`Client::propose`].
    pub async fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Result<Position, ClientError> {
        self.require_kv_store().await?;
        let command = Command::Put { key: self.namespace.key(key.into()), value: value.into() };
        let committed = self.propose(command.encode()).await?;
        match decode_kv_command_answer(&committed.answer)? {
            Answer::Stored => Ok(committed.at),
            other => Err(ClientError::unexpected_answer(&other)),
        }
    }

    /// Sets a key if its current value is `expected`. Pass `None` to require that the key does not exist.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Conflict`] with the current value if that differs. Otherwise fails like [`Client::put`].
    #[doc(alias("cas", "compare_and_swap"))]
    pub async fn compare_and_set(
        &self,
        key: impl Into<Bytes>,
        expected: Option<Bytes>,
        value: impl Into<Bytes>,
    ) -> Result<Position, ClientError> {
        self.require_kv_store().await?;
        let key = self.namespace.key(key.into());
        let command = Command::CompareAndSet { key, expected, value: value.into() };
        let committed = self.propose(command.encode()).await?;
        match decode_kv_command_answer(&committed.answer)? {
            Answer::Stored => Ok(committed.at),
            Answer::Conflict(value) => Err(ClientError::Conflict(value)),
            other => Err(ClientError::unexpected_answer(&other)),
        }
    }

    /// Deletes a key, and returns whether it existed.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::transact`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, ClientError> {
        let transacted = self.transact(&Transaction::new().then(Operation::delete(key))).await?;
        Ok(matches!(transacted.outcomes[..], [Outcome::Deleted(deleted_count)] if deleted_count > 0))
    }

    /// Reads all keys of a range with their entries, in key order.
    ///
    /// The client reads page by page, and all pages come from the same revision of the store. Below feature level 5,
    /// that holds only after the cluster's first transaction.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::scan`], which includes the case that the revision leaves the history before the last page
    /// is read.
    pub async fn range(&self, range: Range) -> Result<Vec<(Bytes, Entry)>, ClientError> {
        let mut page = self.scan(Scan::of(range.clone())).await?;
        let mut entries = page.entries;
        while let Some(next_key) = page.next {
            // `page.at` is the revision that the page was read at. It is 0 while the store has no history, which below feature
            // level 5 lasts until the first transaction. The next page is then read at the latest revision.
            let has_history = page.at > LogIndex::new(0);
            let revision = if has_history { Some(page.at) } else { None };
            let scan = Scan { at: revision, ..Scan::of(range.clone().starting_at(next_key)) };
            page = self.scan(scan).await?;
            entries.append(&mut page.entries);
        }
        Ok(entries)
    }

    /// Reads one page of a range of keys. [`Page::next`] is the key at which the next page starts.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Refused`] if [`Scan::at`] is no longer in the store's history. Otherwise fails like
    /// [`Client::query`].
    pub async fn scan(&self, scan: Scan) -> Result<Page, ClientError> {
        let prefixed_scan = self.namespace.scan(scan);
        let prefixed_page = self.query_store(&Query::Scan(prefixed_scan)).await?;
        Ok(self.namespace.page(prefixed_page))
    }

    /// Returns the number of keys in a range.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::query`].
    pub async fn count(&self, range: Range) -> Result<u64, ClientError> {
        self.query_store(&Query::Count(self.namespace.range(range))).await
    }

    /// Returns how often a key has been written since it was created, or 0 if it does not exist.
    ///
    /// The cluster counts writes from feature level 4 ([`SYSTEM_KEYS`](kv::SYSTEM_KEYS)). Use
    /// [`Test::Version`](kv::Test::Version) to make the version a condition of a transaction.
    ///
    /// # Errors
    ///
    /// Fails like [`Client::query`].
    pub async fn version(&self, key: impl Into<Bytes>) -> Result<u64, ClientError> {
        self.query_store(&Query::Version(self.namespace.key(key.into()))).await
    }

    /// Applies a transaction atomically.
    ///
    /// Check [`Transacted::is_met`] to see whether its conditions held. The client does not retry a transaction whose
    /// outcome is unknown; [`ClientSession::transact`] does.
    ///
    /// On a cluster below feature level 3, the first transaction [raises the level](Client::raise_feature_level), which
    /// prevents a rollback to 0.1.0.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Refused`] if the store rejects the transaction, and [`ClientError::NotUpgraded`] if the
    /// cluster does not support transactions. Otherwise fails like [`Client::put`].
    ///
    /// # Examples
    ///
    /// ```
    /// use rivven_cluster::kv::{Operation, Test, Transaction};
    /// use rivven_cluster::{Client, ClientError};
    ///
    /// /// Creates both keys, unless the user exists.
    /// async fn create_user(client: &Client) -> Result<bool, ClientError> {
    ///     let create = Transaction::new()
    ///         .when("users/7", Test::Absent)
    ///         .then(Operation::put("users/7", "active"))
    ///         .then(Operation::put("quotas/7", "100"));
    ///     Ok(client.transact(&create).await?.is_met)
    /// }
    /// ```
    pub async fn transact(&self, transaction: &Transaction) -> Result<Transacted, ClientError> {
        self.require_kv_store().await?;
        let command = self.namespace.transaction(transaction.clone()).encode();
        let prefixed_result = match decode_if_supported(self.propose(command.clone()).await?)? {
            Some(prefixed_result) => prefixed_result,
            None => {
                // The cluster does not support transactions yet. Raise its feature level, and retry once.
                self.raise_feature_level_uncached().await?;
                decode_if_supported(self.propose(command).await?)?.ok_or_else(not_upgraded_error)?
            }
        };
        Ok(self.namespace.transacted(prefixed_result))
    }

    /// Sends a query to the store, and decodes its answer. This neither adds nor removes the client's prefix.
    pub(super) async fn query_store<T: DeserializeOwned>(&self, query: &Query) -> Result<T, ClientError> {
        decode_kv_answer(&self.query(query.encode()).await?.answer)
    }
}

impl ClientSession {
    /// Applies a transaction exactly once.
    ///
    /// Keys that it writes with [`Operation::hold`] are ephemeral: the cluster deletes them when the session ends.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::Refused`] if the store rejects the transaction, [`ClientError::NoMap`] if the cluster has
    /// no key-value store, and [`ClientError::NotUpgraded`] if it does not support transactions. Otherwise fails like
    /// [`ClientSession::propose`].
    pub async fn transact(&self, transaction: &Transaction) -> Result<Transacted, ClientError> {
        let namespace = &self.client().namespace;
        let prefixed_transaction = namespace.transaction(transaction.clone());
        let prefixed_result = self.transact_with_full_keys(&prefixed_transaction).await?;
        Ok(namespace.transacted(prefixed_result))
    }

    /// Applies a transaction exactly once. Its keys must already have the client's prefix.
    pub(super) async fn transact_with_full_keys(
        &self,
        transaction: &Transaction,
    ) -> Result<Transacted, ClientError> {
        self.client().require_kv_store().await?;
        let command = transaction.encode();
        if let Some(result) = decode_if_supported(self.propose(command.clone()).await?)? {
            return Ok(result);
        }
        self.client().raise_feature_level_uncached().await?;
        decode_if_supported(self.propose(command).await?)?.ok_or_else(not_upgraded_error)
    }
}

/// Decodes the result of a transaction. Returns `None` if the cluster does not support transactions yet.
fn decode_if_supported(committed: Committed) -> Result<Option<Transacted>, ClientError> {
    // The outer result is that of the decoding, and the inner one is that of the store.
    match kv::decode_answer(&committed.answer) {
        Ok(Ok(result)) => Ok(Some(result)),
        Ok(Err(Refusal::FeatureLevel { .. })) => Ok(None),
        Ok(Err(refusal)) => Err(refusal.into()),
        // A leader of a release without transactions considers the command malformed.
        Err(_) if Answer::decode(&committed.answer) == Ok(Answer::Malformed) => Ok(None),
        Err(error) => Err(ClientError::Answer(error.to_string())),
    }
}

fn not_upgraded_error() -> ClientError {
    ClientError::NotUpgraded("the leader runs a release without transactions; upgrade all nodes".to_owned())
}
