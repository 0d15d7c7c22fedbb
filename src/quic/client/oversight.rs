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

/// Delay before the leader is asked again whether an ended session has left the session table.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A session and what it holds, returned by [`Client::sessions`].
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct SessionStatus {
    /// ID of the session.
    pub id: LogIndex,
    /// The caller that it belongs to. A session that was opened below feature level 5 may have no owner.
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

/// The keys of the entries that hold a lock or lead an election, by the key prefix of the queue.
type HolderKeysByQueue = SortedMap<String, Vec<Bytes>>;

/// The inclusive start of a page of ephemeral keys, which are ordered by session ID and then by key.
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
        match self.require_kv_store().await {
            Ok(()) => self.without_prefix().read_ephemeral_keys(&mut sessions).await?,
            // Without a key-value store, sessions have no keys.
            Err(ClientError::NoMap) => {}
            Err(error) => return Err(error),
        }
        Ok(sessions)
    }

    /// Ends the selected sessions that are open now, and returns their IDs.
    ///
    /// From then on, the cluster refuses their renewals and commands, and they count against no limit. Their owner can open
    /// new ones, unless you [revoke](Self::revoke) it first. `release` selects when their locks and keys are released.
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
            let required_feature_level = ACCESS_CHANGES;
            client
                .send_access_change(required_feature_level, Request::end_sessions(chunk.to_vec(), release))
                .await?;
            // Sessions that are ended together leave the table in the order of their IDs, so waiting for the last is enough.
            if matches!(release, Release::UnsafeImmediate)
                && let Some(last_id) = chunk.last()
            {
                client.wait_for_session_removal(*last_id).await?;
            }
        }
        Ok(ids)
    }

    /// Waits until an ended session has left the session table, which releases its keys.
    async fn wait_for_session_removal(&self, session_id: LogIndex) -> Result<(), ClientError> {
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

    /// Reads the selected sessions page by page, without their keys.
    async fn read_session_table(&self, selector: SessionSelector) -> Result<Vec<SessionStatus>, ClientError> {
        let mut sessions = Vec::new();
        // Index 0 is below every session ID.
        let mut page_start_id = LogIndex::default();
        let mut first_applied_index = None;
        loop {
            let (applied_index, answer) =
                self.query_access(AccessQuery::Sessions(selector, page_start_id)).await?;
            let AccessAnswer::Sessions(page) = answer else {
                return Err(ClientError::unexpected_answer(&answer));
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
            // A session's ID is the log index at which it was opened. Paging stops at the applied index of the first answer, so
            // that it ends even if a client keeps opening sessions.
            let id_max = *first_applied_index.get_or_insert(applied_index);
            match page.next {
                Some(next_id) if next_id <= id_max => page_start_id = next_id,
                Some(_) | None => return Ok(sessions),
            }
        }
    }

    /// Reads the ephemeral keys page by page, and adds them to `sessions`, which must be sorted by ID.
    async fn read_ephemeral_keys(&self, sessions: &mut [SessionStatus]) -> Result<(), ClientError> {
        let mut remaining_sessions = sessions;
        let mut cursor = KeyCursor::default();
        let mut holder_cache = HolderKeysByQueue::new();
        while let Some(first_session) = remaining_sessions.first()
            && let Some(last_session) = remaining_sessions.last()
        {
            // Skip ahead to the first remaining session, past the keys of sessions that were not selected.
            let first_session_start = KeyCursor { session: first_session.id, key: Bytes::new() };
            let page_start = cursor.max(first_session_start);
            // `Held` lists the ephemeral keys of a range of sessions.
            let query = Query::Held { sessions: page_start.session..=last_session.id, from: page_start.key };
            let page: Vec<(LogIndex, Bytes)> = self.query_store(&query).await?;
            let Some((page_end_session_id, page_end_key)) = page.last() else { break };
            // A key followed by a zero byte is its immediate successor.
            let mut successor_key = page_end_key.to_vec();
            successor_key.push(0);
            cursor = KeyCursor { session: *page_end_session_id, key: successor_key.into() };
            for (session_id, key) in page {
                if let Ok(index) = remaining_sessions.binary_search_by_key(&session_id, |session| session.id)
                {
                    self.add_key_to_session(&mut remaining_sessions[index], key, &mut holder_cache).await?;
                }
            }
            // The session at the cursor may have more keys on the next page.
            let finished_count = remaining_sessions.partition_point(|session| session.id < cursor.session);
            remaining_sessions = &mut remaining_sessions[finished_count..];
        }
        Ok(())
    }

    /// Adds an ephemeral key to a session: as its description, as a queue entry, or as a plain key.
    async fn add_key_to_session(
        &self,
        session: &mut SessionStatus,
        key: Bytes,
        holder_cache: &mut HolderKeysByQueue,
    ) -> Result<(), ClientError> {
        let description_key = system::description_key(session.id);
        if key == description_key {
            session.description = self.get(key).await?;
        } else if let Some((queue_kind, name)) = Queue::of_key(&key) {
            let queue_prefix = queue_kind.prefix(name);
            // Only locks and elections distinguish between holders and waiters.
            let has_holders = matches!(queue_kind, Queue::Lock | Queue::Election);
            if has_holders && !holder_cache.contains_key(&queue_prefix) {
                holder_cache.insert(queue_prefix.clone(), self.holder_keys(queue_kind, name).await?);
            }
            let is_waiting = has_holders && !holder_cache[&queue_prefix].contains(&key);
            session.places.push(SessionPlace { queue: queue_kind, name: name.to_owned(), is_waiting });
        } else {
            session.keys.push(key);
        }
        Ok(())
    }

    /// Returns the keys of the entries that hold a lock, or the key of the leader of an election.
    async fn holder_keys(&self, queue_kind: Queue, name: &str) -> Result<Vec<Bytes>, ClientError> {
        let entries = self.read_queue(queue_kind, name).await?;
        let shared_holder_count = if queue_kind == Queue::Lock {
            entries.iter().take_while(|(key, entry)| is_shared_entry(key, entry)).count()
        } else {
            0
        };
        // The shared entries at the front of a lock's queue hold it together. If there are none, the first entry is the holder.
        let holder_count = if shared_holder_count > 0 { shared_holder_count } else { 1 };
        Ok(entries.into_iter().take(holder_count).map(|(key, _)| key).collect())
    }
}
