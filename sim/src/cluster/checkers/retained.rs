//! (Ours, not from a paper) A leader drops (deletes) only records that the retention of its topic allows.
//!
//! A leader applies the retention that it knows. It may drop records, and then learn of a longer retention before its
//! next write passes the drop to the disk. So a drop is compared with every retention that the leader has known since the
//! step before its previous write. Each change of a topic's settings raises the topic's *version*.
//!
//! A *step* is the handling of one input by a node. Its drops are checked at the end of each step.

use core::ops::RangeInclusive;
use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::id::TopicId;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::sorted_map::SortedMap;

/// Tolerance for the time between appending records and writing them, and for clocks with a resolution of one second.
const AGE_TOLERANCE: Duration = Duration::from_secs(6);

/// The retention of the topics over time.
#[derive(Default)]
pub(super) struct RetentionHistory {
    /// Retention of each topic, by the version of the topic.
    retentions: SortedMap<TopicId, SortedMap<u32, Retention>>,
    /// Version of each topic that each node knew at the end of its last step, by node and topic.
    known_versions: SortedMap<(u64, TopicId), u32>,
    /// What `known_versions` held when each node last wrote. An older version cannot explain a drop of that node.
    versions_at_last_write: SortedMap<(u64, TopicId), u32>,
    /// Nodes that have written to their disks in their current step.
    nodes_with_new_write: BTreeSet<u64>,
    /// Topics that have changed on each node in its current step.
    changed_topics: BTreeSet<(u64, TopicId)>,
}

impl RetentionHistory {
    /// Records that a process of `node` started. It may know older versions than its previous process.
    pub(super) fn on_start(&mut self, node: u64) {
        self.known_versions.retain(|(owner, _), _| *owner != node);
        self.versions_at_last_write.retain(|(owner, _), _| *owner != node);
        self.changed_topics.retain(|(owner, _)| *owner != node);
        self.nodes_with_new_write.remove(&node);
    }

    /// Records that `node` writes to its disk.
    pub(super) fn on_write(&mut self, node: u64) {
        self.nodes_with_new_write.insert(node);
    }

    /// Records that the metadata of a topic has changed on `node`.
    pub(super) fn on_topic_change(&mut self, node: u64, topic_id: TopicId) {
        self.changed_topics.insert((node, topic_id));
    }

    /// Records the retentions that `node` knows, before its drops are checked.
    pub(super) fn record_changed_topics(&mut self, node: u64, metadata: &Metadata) {
        for topic_id in self.changed_topics_of(node) {
            if let Some(topic) = metadata.topic(topic_id) {
                self.record_retention(topic_id, topic.version, topic.spec.retention);
            }
        }
    }

    /// Records the retention of a topic in a version. A restarted node replays its log without reporting the changes,
    /// so [`Self::on_topic_change`] does not see every version.
    pub(super) fn record_retention(&mut self, topic_id: TopicId, version: u32, retention: Retention) {
        self.retentions.entry(topic_id).or_default().insert(version, retention);
    }

    /// Records the topic versions that `node` knows at the end of a step, after its drops were checked.
    pub(super) fn on_outputs_drained(&mut self, node: u64, metadata: &Metadata) {
        let has_new_write = self.nodes_with_new_write.remove(&node);
        if has_new_write {
            let known_versions = self.known_versions.range(all_topic_keys(node));
            self.versions_at_last_write.extend(known_versions.map(|(key, version)| (*key, *version)));
        }
        for topic_id in self.changed_topics_of(node) {
            self.changed_topics.remove(&(node, topic_id));
            if let Some(topic) = metadata.topic(topic_id) {
                self.known_versions.insert((node, topic_id), topic.version);
            }
        }
    }

    fn changed_topics_of(&self, node: u64) -> Vec<TopicId> {
        self.changed_topics.range(all_topic_keys(node)).map(|(_, topic_id)| *topic_id).collect()
    }

    /// Checks whether a retention that `node` has recently known allows a drop that leaves `remaining_bytes`.
    ///
    /// `current_version` is the topic's version on that node. `youngest_age` is the age of the youngest dropped record; if it is
    /// `None`, the records count as old enough.
    pub(super) fn allows_drop(
        &self,
        node: u64,
        topic_id: TopicId,
        current_version: u32,
        remaining_bytes: u64,
        youngest_age: Option<Duration>,
    ) -> bool {
        let Some(retentions) = self.retentions.get(&topic_id) else { return false };
        let oldest_version = match self.versions_at_last_write.get(&(node, topic_id)) {
            Some(version) => current_version.min(*version),
            // Without a version from the last write, all earlier versions count.
            None => u32::MIN,
        };
        let is_old_enough = |retention_seconds: u32| {
            youngest_age
                .is_none_or(|age| age + AGE_TOLERANCE >= Duration::from_secs(retention_seconds.into()))
        };
        let is_enough_left = |retention_bytes: u64| remaining_bytes >= retention_bytes;
        retentions.range(oldest_version..=current_version).any(|(_, retention)| {
            retention.seconds.is_some_and(is_old_enough) || retention.bytes.is_some_and(is_enough_left)
        })
    }
}

/// Returns the range of map keys that covers all topics of a node.
fn all_topic_keys(node: u64) -> RangeInclusive<(u64, TopicId)> {
    (node, TopicId::new(0))..=(node, TopicId::new(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC: TopicId = TopicId::new(1);

    fn retentions(versions: &[(u32, Option<u64>)]) -> RetentionHistory {
        let row =
            versions.iter().map(|(version, bytes)| (*version, Retention { bytes: *bytes, seconds: None }));
        RetentionHistory { retentions: [(TOPIC, row.collect())].into(), ..RetentionHistory::default() }
    }

    #[test]
    fn remaining_records_must_satisfy_the_retention_policy() {
        let retained = retentions(&[(1, Some(500))]);
        assert!(retained.allows_drop(1, TOPIC, 1, 500, None));
        assert!(!retained.allows_drop(1, TOPIC, 1, 499, None));
        assert!(!retentions(&[(1, None)]).allows_drop(1, TOPIC, 1, 500, None));
    }

    #[test]
    fn records_deleted_by_age_must_be_old_enough() {
        let limit = Retention { bytes: None, seconds: Some(60) };
        let retentions = SortedMap::from([(TOPIC, SortedMap::from([(1, limit)]))]);
        let retained = RetentionHistory { retentions, ..RetentionHistory::default() };
        let allows = |age| retained.allows_drop(1, TOPIC, 1, 0, Some(Duration::from_secs(age)));
        assert!(allows(60) && !allows(50));
    }

    #[test]
    fn deletion_is_a_violation_only_if_decided_after_retention_was_extended() {
        let mut retained = retentions(&[(1, Some(300)), (2, None)]);
        let settle = |retained: &mut RetentionHistory, writes: bool, version| {
            if writes {
                retained.on_write(1);
            }
            retained.on_outputs_drained(1, &Metadata::default());
            retained.known_versions.insert((1, TOPIC), version);
        };
        settle(&mut retained, true, 1);
        assert!(retained.allows_drop(1, TOPIC, 2, 392, None), "heard of in the same step: seed 7970");
        assert!(!retained.allows_drop(1, TOPIC, 2, 299, None));
        settle(&mut retained, false, 2);
        assert!(
            retained.allows_drop(1, TOPIC, 2, 392, None),
            "decided in the step before, and written now: seed 10435"
        );
        settle(&mut retained, true, 2);
        settle(&mut retained, true, 2);
        assert!(!retained.allows_drop(1, TOPIC, 2, 392, None));
    }
}
