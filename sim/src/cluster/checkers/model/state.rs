//! (Ours, not from a paper) The state of a cluster at one index of its log.
//!
//! Consecutive states share the parts that are equal.

use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;
use rivven_cluster::access::Policy;
use rivven_cluster::id::LogIndex;
use rivven_cluster::kv::{self, Range};
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::raft::{Entry, Membership};
use rivven_cluster::session::Ordered;
use rivven_cluster::sorted_map::SortedMap;

use super::accounts::Accounts;
use super::tokens::Enrollment;
use super::topics::Topics;
use crate::cluster::checkers::Verdict;
use crate::cluster::checkers::coordination::Coordination;
use crate::cluster::checkers::transactions::Keys;

/// The state after a committed entry. A part is `None` if an entry that it depends on is missing, or if the run does not use it.
#[derive(Clone)]
pub(crate) struct State {
    /// The last applied log entry.
    pub(crate) entry: Entry,
    /// The metadata command in `entry` and its result, if there is one.
    pub(crate) metadata_command: Option<Arc<Ordered>>,
    /// Cluster time.
    pub(crate) cluster_time: Duration,
    pub(crate) members: Arc<Membership>,
    pub(crate) metadata: Arc<Metadata>,
    /// The access policy.
    pub(crate) policy: Arc<Policy>,
    pub(crate) topics: Arc<Topics>,
    /// The join tokens.
    pub(crate) join_tokens: Option<Arc<Enrollment>>,
    /// The state of the ledger application.
    pub(crate) accounts: Option<Arc<Accounts>>,
    /// Lifetime of each open session, by its ID.
    pub(crate) session_lifetimes: Option<Arc<SortedMap<LogIndex, Duration>>>,
    /// The key-value store, which includes locks and consumer groups.
    keys: Option<Arc<Keys>>,
    /// Whether the key-value store records its changes for watches, which it does from the first transaction on.
    pub(crate) keeps_history: bool,
}

impl State {
    /// Creates a state whose predecessor is unknown. It has no members until [`Self::copy_derived_parts`] is called.
    pub(super) fn without_predecessor(
        entry: Entry,
        cluster_state: &ClusterState,
        metadata_command: Option<&Ordered>,
    ) -> State {
        State {
            entry,
            metadata_command: metadata_command.cloned().map(Arc::new),
            cluster_time: cluster_state.time().elapsed(),
            members: Arc::default(),
            metadata: Arc::new(cluster_state.metadata().clone()),
            policy: Arc::new(cluster_state.policy().clone()),
            topics: Arc::new(Topics::of(cluster_state.metadata())),
            join_tokens: None,
            accounts: None,
            session_lifetimes: None,
            keys: None,
            keeps_history: false,
        }
    }

    /// Returns the state after `entry`, and the verdict on whether the library's metadata matches the model's topics.
    pub(super) fn successor(
        &self,
        entry: Entry,
        cluster_state: &ClusterState,
        metadata_command: Option<&Ordered>,
    ) -> (State, Verdict) {
        let time = cluster_state.time().elapsed();
        let mut next = State {
            entry,
            metadata_command: metadata_command.cloned().map(Arc::new),
            cluster_time: time,
            ..self.clone()
        };
        if *next.policy != *cluster_state.policy() {
            next.policy = Arc::new(cluster_state.policy().clone());
        }
        let metadata = cluster_state.metadata();
        // The topics change through a metadata command, or through a new replication factor, which has none.
        let verdict = if let Some(metadata_command) = metadata_command {
            Arc::make_mut(&mut next.topics).apply_command(metadata_command, metadata)
        } else if let Some((topic, replication_factor)) = next.topics.find_replication_change(metadata) {
            Arc::make_mut(&mut next.topics).apply_replication_change(topic, replication_factor, metadata)
        } else {
            return (next, Ok(()));
        };
        next.metadata = Arc::new(metadata.clone());
        (next, verdict)
    }

    /// Copies the parts that other checkers derive from the log. `coordination` is the checker of sessions and transactions.
    pub(super) fn copy_derived_parts(&mut self, members: &Membership, coordination: Option<&Coordination>) {
        if *self.members != *members {
            self.members = Arc::new(members.clone());
        }
        if let Some(coordination) = coordination
            && coordination.has_seen_whole_log()
        {
            let transactions = coordination.transactions();
            self.session_lifetimes =
                Some(reuse_if_equal(self.session_lifetimes.take(), coordination.session_lifetimes()));
            self.keys = Some(reuse_if_equal(self.keys.take(), transactions.keys().iter()));
            self.keeps_history = transactions.first_transaction_context().is_some();
        } else {
            self.session_lifetimes = None;
            self.keys = None;
            self.keeps_history = false;
        }
    }

    /// Returns the key-value pairs in a range, or `None` if the keys are unknown.
    pub(crate) fn key_values(&self, range: &Range) -> Option<Vec<(Bytes, kv::Entry)>> {
        let keys = self.keys.as_ref()?;
        let in_range = keys.iter().filter(|(key, _)| range.contains(key));
        Some(in_range.map(|(key, (kv_entry, _version))| (key.clone(), kv_entry.clone())).collect())
    }

    /// Returns whether a key has this value, or is absent if `value` is `None`. Returns `None` if the keys are unknown.
    pub(crate) fn has_value(&self, key: &[u8], value: Option<&Bytes>) -> Option<bool> {
        let keys = self.keys.as_ref()?;
        let current_value = keys.get(key).map(|(kv_entry, _version)| &kv_entry.value);
        Some(current_value == value)
    }

    /// Returns the version counter of a key, which is 0 for an absent key. Returns `None` if the keys are unknown.
    pub(crate) fn key_version(&self, key: &[u8]) -> Option<u64> {
        let keys = self.keys.as_ref()?;
        Some(keys.get(key).map_or(0, |(_kv_entry, version)| *version))
    }
}

/// Returns a map with these pairs. Reuses the `previous` map if it has the same ones.
fn reuse_if_equal<'a, K: Clone + Ord + 'a, V: Clone + PartialEq + 'a>(
    previous: Option<Arc<SortedMap<K, V>>>,
    pairs: impl Iterator<Item = (&'a K, &'a V)> + Clone,
) -> Arc<SortedMap<K, V>> {
    if let Some(previous) = previous
        && previous.len() == pairs.clone().count()
        && previous.iter().zip(pairs.clone()).all(|(old, new)| old == new)
    {
        return previous;
    }
    Arc::new(pairs.map(|(key, value)| (key.clone(), value.clone())).collect())
}
