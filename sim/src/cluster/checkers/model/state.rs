//! (Ours) The state of a cluster at one index of its log. Consecutive states share the parts that are equal.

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

/// A part is `None` if an entry that it depends on is missing, or if the run does not use it.
#[derive(Clone)]
pub(crate) struct State {
    /// The entry that has led to it.
    pub(crate) entry: Entry,
    /// That entry's command and result, if it is about the metadata.
    pub(crate) ordered: Option<Arc<Ordered>>,
    /// Cluster time.
    pub(crate) time: Duration,
    pub(crate) members: Arc<Membership>,
    pub(crate) metadata: Arc<Metadata>,
    pub(crate) policy: Arc<Policy>,
    pub(crate) topics: Arc<Topics>,
    pub(crate) tokens: Option<Arc<Enrollment>>,
    pub(crate) accounts: Option<Arc<Accounts>>,
    /// Lifetime of each open session.
    pub(crate) sessions: Option<Arc<SortedMap<LogIndex, Duration>>>,
    /// The keys, which include locks and consumer groups.
    keys: Option<Arc<Keys>>,
    /// Whether a transaction has begun the history of the keys.
    pub(crate) has_history: bool,
}

impl State {
    /// Creates a state whose predecessor is unknown.
    pub(super) fn first(
        entry: Entry,
        cluster_state: &ClusterState,
        metadata_command: Option<&Ordered>,
    ) -> State {
        State {
            entry,
            ordered: metadata_command.cloned().map(Arc::new),
            time: cluster_state.time().elapsed(),
            members: Arc::default(),
            metadata: Arc::new(cluster_state.metadata().clone()),
            policy: Arc::new(cluster_state.policy().clone()),
            topics: Arc::new(Topics::of(cluster_state.metadata())),
            tokens: None,
            accounts: None,
            sessions: None,
            keys: None,
            has_history: false,
        }
    }

    /// Returns the next state, and whether the library agrees with its topics.
    pub(super) fn successor(
        &self,
        entry: Entry,
        cluster_state: &ClusterState,
        metadata_command: Option<&Ordered>,
    ) -> (State, Verdict) {
        let time = cluster_state.time().elapsed();
        let mut next =
            State { entry, ordered: metadata_command.cloned().map(Arc::new), time, ..self.clone() };
        if *next.policy != *cluster_state.policy() {
            next.policy = Arc::new(cluster_state.policy().clone());
        }
        let metadata = cluster_state.metadata();
        let verdict = if let Some(metadata_command) = metadata_command {
            Arc::make_mut(&mut next.topics).apply_command(metadata_command, metadata)
        } else if let Some((topic, replication_factor)) = next.topics.factor_change(metadata) {
            Arc::make_mut(&mut next.topics).apply_factor_change(topic, replication_factor, metadata)
        } else {
            return (next, Ok(()));
        };
        next.metadata = Arc::new(metadata.clone());
        (next, verdict)
    }

    /// Takes over the parts that other checkers derive from the log.
    pub(super) fn copy_derived_parts(&mut self, members: &Membership, coordination: Option<&Coordination>) {
        if *self.members != *members {
            self.members = Arc::new(members.clone());
        }
        let coordination = coordination.filter(|coordination| coordination.is_complete());
        self.sessions =
            coordination.map(|part| reuse_if_equal(self.sessions.take(), part.session_lifetimes()));
        let transactions = coordination.map(Coordination::transactions);
        self.keys = transactions.map(|part| reuse_if_equal(self.keys.take(), part.keys().iter()));
        self.has_history = transactions.is_some_and(|part| part.first_transaction().is_some());
    }

    /// Returns the entries in a range of keys. This method and the next two return `None` if the keys are unknown.
    pub(crate) fn entries(&self, range: &Range) -> Option<Vec<(Bytes, kv::Entry)>> {
        let entries = self.keys.as_ref()?.iter().filter(|(key, _)| range.contains(key));
        Some(entries.map(|(key, (entry, _))| (key.clone(), entry.clone())).collect())
    }

    pub(crate) fn has_value(&self, key: &[u8], value: Option<&Bytes>) -> Option<bool> {
        Some(self.keys.as_ref()?.get(key).map(|(entry, _)| &entry.value) == value)
    }

    pub(crate) fn version(&self, key: &[u8]) -> Option<u64> {
        Some(self.keys.as_ref()?.get(key).map_or(0, |(_, version)| *version))
    }
}

/// Returns a map with these entries, which is the previous one if they have not changed.
fn reuse_if_equal<'a, K: Clone + Ord + 'a, V: Clone + PartialEq + 'a>(
    previous: Option<Arc<SortedMap<K, V>>>,
    entries: impl Iterator<Item = (&'a K, &'a V)> + Clone,
) -> Arc<SortedMap<K, V>> {
    let is_same = |map: &Arc<SortedMap<K, V>>| {
        map.len() == entries.clone().count() && map.iter().zip(entries.clone()).all(|(old, new)| old == new)
    };
    previous
        .filter(is_same)
        .unwrap_or_else(|| Arc::new(entries.map(|(key, value)| (key.clone(), value.clone())).collect()))
}
