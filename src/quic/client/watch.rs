//! [`Watch`]: returns each change of a range once and in order, across reconnects and leader changes.
//!
//! The client remembers the log index up to which it has all changes, and asks any node for later ones. A lagging node
//! simply answers later. While nothing changes, the node holds the request open, and returns an empty answer every few
//! seconds to advance that index.

use core::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::application::kv::{Changes, Query, Range, Scan, Transaction};
use crate::base::id::LogIndex;
use crate::client::{Answered, WatchPosition};
use crate::quic::{Client, ClientError};

/// Minimum time from the start of a long poll that returns no changes to the start of the next. Only an overloaded node answers sooner.
pub(super) const POLL_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// A stream of the changes in a range of keys, created by [`Client::watch`].
///
/// [`next`](Self::next) returns each change exactly once, in log order. The changes of one transaction arrive together.
/// The watch resumes from the last index that it has seen, so it misses nothing when a connection breaks or the leader
/// changes.
///
/// The cluster keeps a limited history. A watch that falls too far behind fails with
/// [`Refusal::Compacted`](crate::kv::Refusal::Compacted). Read the range again, and start a new watch.
/// `docs/develop/keys-and-watches.md#watches` shows how to maintain a local copy this way.
///
/// Each pending call of `next` is a long poll, so watch one prefix instead of many keys. With the default limits, a
/// client can have 3,072 of them on a remote node, and 65,536 on a node in its own process.
///
/// # Examples
///
/// ```
/// use rivven_cluster::kv::Range;
/// use rivven_cluster::{Client, ClientError};
///
/// async fn print_changes(client: &Client) -> Result<(), ClientError> {
///     let mut watch = client.watch(Range::prefix("config/"), None).await?;
///     loop {
///         for change in watch.next().await?.changes {
///             match change.after {
///                 Some(entry) => {
///                     println!("{:?} was set to {:?}", change.key, entry.value)
///                 }
///                 None => println!("{:?} was deleted", change.key),
///             }
///         }
///     }
/// }
/// ```
#[derive(Clone)]
#[must_use]
pub struct Watch {
    client: Client,
    /// The range, and the log index up to which all changes have been returned.
    position: WatchPosition,
}

/// The result of the `on_answer` callback of [`Client::query_or_watch_store`].
pub(super) struct HandledAnswer<T> {
    /// The value to return to the caller.
    pub(super) value: T,
    /// Whether the answer had changes. After a long poll without any, the next one is delayed.
    pub(super) has_changes: bool,
}

/// # Watches
impl Client {
    /// Watches a range of keys for changes after the log index `after`, or from now on if that is `None`.
    ///
    /// To maintain a local copy, read the range with [`Client::scan`], and pass [`Page::at`](crate::kv::Page::at) as
    /// `after`.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::Compacted`](crate::kv::Refusal::Compacted) in [`ClientError::Refused`] if `after` is beyond
    /// the end of the cluster's log. Otherwise fails like [`Client::transact`], because the first watch may send an
    /// empty transaction to start the store's history.
    pub async fn watch(&self, range: Range, after: Option<LogIndex>) -> Result<Watch, ClientError> {
        // The *revision* is the log index of the store's last command. Any scan returns it, so the key is arbitrary.
        let any_key = Range::key("");
        let mut revision = self.scan(Scan { limit: 1, ..Scan::of(any_key.clone()) }).await?.at;
        // The history starts with the first transaction, even an empty one. Until then, the revision is zero.
        let has_history = revision != LogIndex::default();
        if !has_history {
            revision = self.transact(&Transaction::new()).await?.at;
        }
        let start_index = after.unwrap_or(revision);
        // The namespace is the prefix that this client adds to all keys.
        let prefixed_range = self.namespace.range(range);
        let position = WatchPosition::new(prefixed_range, start_index);
        if start_index > revision {
            // The log may have other entries after the revision, so fail only if `start_index` is beyond the applied index.
            // Any query returns that index.
            let applied_index = self.query(Query::Count(any_key).encode()).await?.applied;
            position.check_not_ahead_of(applied_index)?;
        }
        Ok(Watch { client: self.clone(), position })
    }

    /// Queries the key-value store, passes the answer to `on_answer`, and returns its value.
    ///
    /// A [`Query::Watch`] is sent as a long poll.
    pub(super) async fn query_or_watch_store<T>(
        &self,
        query: &Query,
        on_answer: impl FnOnce(&Answered) -> Result<HandledAnswer<T>, ClientError>,
    ) -> Result<T, ClientError> {
        if !matches!(query, Query::Watch { .. }) {
            let response = self.query(query.encode()).await?;
            return Ok(on_answer(&response)?.value);
        }
        let next_poll_at = Instant::now() + POLL_INTERVAL_MIN;
        let HandledAnswer { value, has_changes } = on_answer(&self.watch_query(query.encode()).await?)?;
        if !has_changes {
            sleep_until(next_poll_at).await;
        }
        Ok(value)
    }

    /// Sends one long poll for the changes after a position, and advances the position.
    pub(super) async fn poll_changes(&self, position: &mut WatchPosition) -> Result<Changes, ClientError> {
        let query = position.query();
        let on_answer = |response: &Answered| {
            // Decodes the changes, and moves the position past them.
            let batch = position.answered(response.applied, &response.answer)?;
            let has_changes = !batch.changes.is_empty();
            Ok(HandledAnswer { value: batch, has_changes })
        };
        self.query_or_watch_store(&query, on_answer).await
    }
}

impl Watch {
    /// Waits for the next changes, and returns them in log order.
    ///
    /// If nothing changes for a few seconds, this returns an empty list, and [`Changes::until`] reports the progress.
    ///
    /// This method is cancel safe: if the future is dropped, no change is lost.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::Compacted`](crate::kv::Refusal::Compacted) in [`ClientError::Refused`] if the changes have
    /// left the history, or if an operator has run `recover` or `restore`. Read the range again, and start a new watch.
    ///
    /// Otherwise fails like [`Client::query`], and the next call resumes the watch.
    pub async fn next(&mut self) -> Result<Changes, ClientError> {
        let prefixed_changes = self.client.poll_changes(&mut self.position).await?;
        // This removes the client's prefix from the keys.
        Ok(self.client.namespace.changes(prefixed_changes))
    }

    /// Returns the log index up to which all changes have been returned.
    ///
    /// Pass it to [`Client::watch`] to resume later.
    #[must_use]
    pub fn after(&self) -> LogIndex {
        self.position.after()
    }
}
