//! Transactions and ranges of the built-in key-value map.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use tokio::time::Instant;

use crate::client::decode;
use crate::id::LogIndex;
use crate::kv::{
    self, Entry, Operation, Outcome, Page, Query, Range, Refusal, Scan, TRANSACTIONS, Transacted, Transaction,
};
use crate::node::{Rejection, Reply, Request};
use crate::partition::metadata::{Command, FEATURE_LEVEL_FIRST, Refusal as MetadataRefusal};
use crate::quic::{Client, ClientError, ClientSession, Committed};
use crate::session::Proposal;

impl Client {
    /// Executes a transaction. The client does not resend it once its outcome is unknown; in a
    /// [session](ClientSession::transact) it does.
    ///
    /// The first transaction raises the cluster's feature level, if all nodes support it. Nodes of an earlier version can
    /// then not start any more.
    ///
    /// # Errors
    ///
    /// [`ClientError::Refused`] with the reason, if the map did not execute it; else as [`Client::propose`].
    pub async fn transact(&self, transaction: &Transaction) -> Result<Transacted, ClientError> {
        self.must_have_map().await?;
        let command = self.namespace.transaction(transaction.clone()).encode();
        let done = match transacted(self.propose(command.clone()).await?)? {
            Some(done) => done,
            None => {
                self.raise_feature_level_again().await?;
                must_be_supported(transacted(self.propose(command).await?)?)?
            }
        };
        Ok(self.namespace.transacted(done))
    }

    /// Deletes a key. Returns whether it existed.
    ///
    /// # Errors
    ///
    /// As [`Client::transact`].
    pub async fn delete(&self, key: impl Into<Bytes>) -> Result<bool, ClientError> {
        let done = self.transact(&Transaction::new().then(Operation::delete(key))).await?;
        Ok(matches!(done.outcomes[..], [Outcome::Deleted(count)] if count > 0))
    }

    /// Reads one page of a range with a linearizable query.
    ///
    /// # Errors
    ///
    /// [`ClientError::Refused`] if the page is to be read at an index that is too old; else as [`Client::query`].
    pub async fn scan(&self, scan: Scan) -> Result<Page, ClientError> {
        Ok(self.namespace.page(self.ask_map(&Query::Scan(self.namespace.scan(scan))).await?))
    }

    /// Reads all keys of a range, in order. All pages show the same moment, if the cluster has executed a transaction.
    ///
    /// # Errors
    ///
    /// As [`Client::scan`]. The range may be too large: then it changes faster than it can be read.
    pub async fn range(&self, range: Range) -> Result<Vec<(Bytes, Entry)>, ClientError> {
        let mut page = self.scan(Scan::of(range.clone())).await?;
        let mut entries = page.entries;
        while let Some(next) = page.next {
            // Before the first transaction, the map keeps only the present state.
            let at = Some(page.at).filter(|at| *at > LogIndex::default());
            let scan = Scan { at, ..Scan::of(range.clone().starting_at(next)) };
            page = self.scan(scan).await?;
            entries.append(&mut page.entries);
        }
        Ok(entries)
    }

    /// Counts the keys of a range with a linearizable query.
    ///
    /// # Errors
    ///
    /// As [`Client::query`].
    pub async fn count(&self, range: Range) -> Result<u64, ClientError> {
        self.ask_map(&Query::Count(self.namespace.range(range))).await
    }

    /// Returns how often a key was set since it was created; 0 if it does not exist. The cluster counts from feature level
    /// [`SYSTEM_KEYS`](kv::SYSTEM_KEYS) on, and [`Test::Version`](kv::Test::Version) makes it a condition.
    ///
    /// # Errors
    ///
    /// As [`Client::query`].
    pub async fn version(&self, key: impl Into<Bytes>) -> Result<u64, ClientError> {
        self.ask_map(&Query::Version(self.namespace.key(key.into()))).await
    }

    async fn ask_map<T: DeserializeOwned>(&self, query: &Query) -> Result<T, ClientError> {
        decode(&self.query(query.encode()).await?.answer)
    }

    /// Raises the cluster's feature level until it can use transactions, leases and watches.
    ///
    /// # Errors
    ///
    /// [`ClientError::NotUpgraded`] if a node does not support them, or did not say so in time.
    pub async fn raise_feature_level(&self) -> Result<(), ClientError> {
        if self.shared.has_transactions.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.raise_feature_level_to(TRANSACTIONS).await?;
        self.shared.has_transactions.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Raises the cluster's feature level to `level`, unless it is as high already. Above
    /// [`TRANSACTIONS`](kv::TRANSACTIONS), that needs an operator's certificate.
    ///
    /// # Errors
    ///
    /// [`ClientError::NotUpgraded`] if a node does not support the level, or did not say so in time.
    pub async fn raise_feature_level_to(&self, level: u16) -> Result<(), ClientError> {
        self.raise_from(FEATURE_LEVEL_FIRST, level).await
    }

    /// Works as [`Client::raise_feature_level`] after the map has refused something. The level can be lower than the client
    /// knows: the cluster was restored from an earlier backup.
    async fn raise_feature_level_again(&self) -> Result<(), ClientError> {
        self.shared.has_transactions.store(false, Ordering::Relaxed);
        self.raise_feature_level().await
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "every other refusal is equally final")]
    async fn raise_from(&self, mut from: u16, to: u16) -> Result<(), ClientError> {
        let deadline = Instant::now() + self.patience();
        loop {
            let command = Box::new(Command::SetFeatureLevel { from, to });
            let request = || Request::Propose(Proposal::Metadata(command.clone()));
            let refusal = match self.carry_out(request).await {
                Ok(Reply::Ordered { answer, .. }) => match *answer {
                    Ok(_) => return Ok(()),
                    Err(refusal) => refusal,
                },
                Ok(other) => return Err(ClientError::unexpected(&other)),
                // A node that has just started may register in a moment.
                Err(ClientError::Rejected(Rejection::Unregistered(_))) if Instant::now() < deadline => {
                    self.shared.back_off(deadline).await;
                    continue;
                }
                Err(ClientError::Rejected(reason @ (Rejection::Forbidden | Rejection::Unregistered(_)))) => {
                    return Err(ClientError::NotUpgraded(reason.to_string()));
                }
                Err(error) => return Err(error),
            };
            match refusal {
                MetadataRefusal::FeatureLevel { current } if current >= to => return Ok(()),
                MetadataRefusal::FeatureLevel { current } if current != from => from = current,
                MetadataRefusal::NodeLacksFeatures { features: 0, .. } if Instant::now() < deadline => {
                    self.shared.back_off(deadline).await;
                }
                refusal => return Err(ClientError::NotUpgraded(refusal.to_string())),
            }
        }
    }
}

impl ClientSession {
    /// Executes a transaction exactly once. Keys that it [holds](Operation::hold) are deleted when the session ends.
    ///
    /// # Errors
    ///
    /// [`ClientError::Refused`] with the reason, if the map did not execute it; else as [`ClientSession::propose`].
    pub async fn transact(&self, transaction: &Transaction) -> Result<Transacted, ClientError> {
        let namespace = &self.client().namespace;
        Ok(namespace.transacted(self.execute(&namespace.transaction(transaction.clone())).await?))
    }

    /// Executes a transaction exactly once, whose keys have the prefix of the client's namespace already.
    pub(super) async fn execute(&self, transaction: &Transaction) -> Result<Transacted, ClientError> {
        self.client().must_have_map().await?;
        let command = transaction.encode();
        if let Some(done) = transacted(self.propose(command.clone()).await?)? {
            return Ok(done);
        }
        self.client().raise_feature_level_again().await?;
        must_be_supported(transacted(self.propose(command).await?)?)
    }
}

/// Returns the result of a transaction; `None` if the feature level is too low, or the leader does not know transactions.
fn transacted(committed: Committed) -> Result<Option<Transacted>, ClientError> {
    match kv::decode_answer(&committed.answer) {
        Ok(Ok(done)) => Ok(Some(done)),
        Ok(Err(Refusal::FeatureLevel { .. })) => Ok(None),
        Ok(Err(refusal)) => Err(refusal.into()),
        Err(_) if kv::Answer::decode(&committed.answer) == Ok(kv::Answer::Malformed) => Ok(None),
        Err(error) => Err(ClientError::Answer(error.to_string())),
    }
}

fn must_be_supported(done: Option<Transacted>) -> Result<Transacted, ClientError> {
    done.ok_or_else(|| ClientError::NotUpgraded("the leader runs an earlier version".to_owned()))
}
