//! Requests with which an operator lists and ends the sessions of other callers.

use core::time::Duration;

use bytes::Bytes;
use tokio::time::sleep;

use super::Client;
use super::access::AccessError;
use crate::application::access::Principal;
use crate::application::kv::{Query, system};
use crate::base::features::ACCESS_CHANGES;
use crate::base::id::LogIndex;
use crate::base::sorted_map::SortedMap;
use crate::client::{ClientError, Queue, is_shared_entry};
use crate::cluster_state::session::{Release, SESSIONS_PER_PAGE, SessionSelector};
use crate::node::Request;
use crate::node::protocol::request::{AccessAnswer, AccessQuery};

/// Delay before the leader is asked again whether sessions have left its table.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A session and what it holds, returned by [`Client::sessions`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct SessionStatus {
    /// ID of the session.
    pub id: LogIndex,
    /// The caller that it belongs to. One from before feature level 5 may have none.
    pub owner: Option<Principal>,
    /// Its lifetime (TTL).
    pub lifetime: Duration,
    /// Time until it expires, unless it is renewed.
    pub remaining: Duration,
    /// Whether an operator has ended it, so that it only waits for its expiry.
    pub is_ended: bool,
    /// The text from [`Lease::set_description`](crate::Lease::set_description).
    pub description: Option<Bytes>,
    /// Its entries in locks, elections, semaphores, barriers and services.
    pub places: Vec<SessionPlace>,
    /// Its other ephemeral keys, including those of a member of a consumer group.
    pub keys: Vec<Bytes>,
}

/// The entry of a session in a lock or another queue.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct SessionPlace {
    /// The kind of the queue.
    pub queue: Queue,
    /// Its name.
    pub name: String,
    /// Whether the entry waits behind the holder of a lock, or the leader of an election.
    pub is_waiting: bool,
}

/// The keys of the holders of each lock or election that was read, by the prefix of its queue.
type HolderKeysByQueue = SortedMap<String, Vec<Bytes>>;

/// A position in the ephemeral keys, which are ordered by their sessions.
#[derive(Default, Eq, Ord, PartialEq, PartialOrd)]
struct KeyCursor {
    session: LogIndex,
    key: Bytes,
}

/// # The sessions of others
///
/// These methods need an operator certificate, and ignore the client's prefix. See `docs/operate/access.md#sessions`.
impl Client {
    /// Lists sessions in the order of their IDs, with their locks and keys. It takes several reads, and is no snapshot.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::NotUpgraded`] if a node runs a release before 0.1.4. Otherwise fails like [`Client::query`].
    pub async fn sessions(&self, selector: SessionSelector) -> Result<Vec<SessionStatus>, ClientError> {
        let mut sessions = self.read_session_table(selector).await?;
        match self.require_store().await {
            Ok(()) => self.without_prefix().read_ephemeral_keys(&mut sessions).await?,
            Err(ClientError::NoMap) => {}
            Err(error) => return Err(error),
        }
        Ok(sessions)
    }

    /// Ends the selected sessions that are open now, and returns their IDs.
    ///
    /// From then on, the cluster refuses their renewals and commands, and they count against no limit. Their owner can open
    /// new ones, unless you [revoke](Self::revoke) it first.
    ///
    /// # Errors
    ///
    /// Fails below feature level 6, or like [`Client::sessions`]. Some sessions may have been ended; it is safe to retry.
    pub async fn end_sessions(
        &self,
        selector: SessionSelector,
        release: Release,
    ) -> Result<Vec<LogIndex>, AccessError> {
        let client = self.begin_compound_operation().await?;
        let ids: Vec<LogIndex> =
            client.read_session_table(selector).await?.iter().map(|session| session.id).collect();
        for chunk in ids.chunks(SESSIONS_PER_PAGE) {
            client.send_access_change(ACCESS_CHANGES, Request::end_sessions(chunk.to_vec(), release)).await?;
            if matches!(release, Release::UnsafeImmediate)
                && let Some(last_id) = chunk.last()
            {
                client.wait_for_release(*last_id).await?;
            }
        }
        Ok(ids)
    }

    /// Waits until an ended session has left the table. Sessions that were ended together leave in the order of their IDs.
    async fn wait_for_release(&self, session_id: LogIndex) -> Result<(), ClientError> {
        let deadline = self.now() + self.request_timeout();
        while !self.read_session_table(SessionSelector::Id(session_id)).await?.is_empty() {
            if self.now() >= deadline {
                return Err(ClientError::Unknown(format!(
                    "session {session_id} is ended, but still has its keys"
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn read_session_table(&self, selector: SessionSelector) -> Result<Vec<SessionStatus>, ClientError> {
        let mut sessions = Vec::new();
        let mut next_id = Some(LogIndex::default());
        let mut first_applied_index = None;
        while let Some(page_start_id) = next_id {
            let (applied_index, answer) =
                self.query_access(AccessQuery::Sessions(selector, page_start_id)).await?;
            let AccessAnswer::Sessions(page) = answer else { return Err(ClientError::unexpected(&answer)) };
            // A session's ID is a log index. Paging stops at the index of the first answer, so that it ends even if a client
            // keeps opening sessions.
            let id_max = *first_applied_index.get_or_insert(applied_index);
            next_id = match page.next {
                Some(id) if id <= id_max => Some(id),
                Some(_) | None => None,
            };
            sessions.extend(page.rows.into_iter().map(|row| SessionStatus {
                id: row.id,
                owner: row.owner,
                lifetime: row.lifetime,
                remaining: row.remaining,
                is_ended: row.is_ended,
                description: None,
                places: Vec::new(),
                keys: Vec::new(),
            }));
        }
        Ok(sessions)
    }

    /// Reads the ephemeral keys page by page, and adds them to `sessions`, which must be sorted by ID.
    async fn read_ephemeral_keys(&self, mut sessions: &mut [SessionStatus]) -> Result<(), ClientError> {
        let mut cursor = KeyCursor::default();
        let mut holder_cache = HolderKeysByQueue::new();
        while let Some(first_session) = sessions.first()
            && let Some(last_session) = sessions.last()
        {
            // Skip the keys of the sessions before the first one that is left.
            let start = cursor.max(KeyCursor { session: first_session.id, key: Bytes::new() });
            let page: Vec<(LogIndex, Bytes)> = self
                .query_store(&Query::Held { sessions: start.session..=last_session.id, from: start.key })
                .await?;
            let Some((last_id, last_key)) = page.last() else { break };
            // A key followed by a zero byte is its immediate successor.
            let successor_key = [last_key, &[0][..]].concat();
            cursor = KeyCursor { session: *last_id, key: successor_key.into() };
            for (session_id, key) in page {
                if let Ok(index) = sessions.binary_search_by_key(&session_id, |session| session.id) {
                    self.add_key(&mut sessions[index], key, &mut holder_cache).await?;
                }
            }
            let finished_count = sessions.partition_point(|session| session.id < cursor.session);
            sessions = &mut sessions[finished_count..];
        }
        Ok(())
    }

    /// Adds an ephemeral key to a session: as its description, as a queue entry, or as a plain key.
    async fn add_key(
        &self,
        session: &mut SessionStatus,
        key: Bytes,
        holder_cache: &mut HolderKeysByQueue,
    ) -> Result<(), ClientError> {
        if key == system::description(session.id) {
            session.description = self.get(key).await?;
        } else if let Some((queue, name)) = Queue::of_key(&key) {
            let prefix = queue.prefix(name);
            let has_holders = matches!(queue, Queue::Lock | Queue::Election);
            if has_holders && !holder_cache.contains_key(&prefix) {
                holder_cache.insert(prefix.clone(), self.holder_keys(queue, name).await?);
            }
            let is_waiting = has_holders && !holder_cache[&prefix].contains(&key);
            session.places.push(SessionPlace { queue, name: name.to_owned(), is_waiting });
        } else {
            session.keys.push(key);
        }
        Ok(())
    }

    /// Returns the keys of the entries that hold a lock, or the key of the leader of an election.
    async fn holder_keys(&self, queue: Queue, name: &str) -> Result<Vec<Bytes>, ClientError> {
        let entries = self.read_queue(queue, name).await?;
        let shared_holder_count = if queue == Queue::Lock {
            entries.iter().take_while(|(key, entry)| is_shared_entry(key, entry)).count()
        } else {
            0
        };
        // Without shared holders, the first entry holds the lock or leads.
        let holder_count = shared_holder_count.max(1);
        Ok(entries.into_iter().take(holder_count).map(|(key, _)| key).collect())
    }
}
