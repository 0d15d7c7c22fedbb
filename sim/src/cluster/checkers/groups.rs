//! KIP-429 and the delivery guarantees of the manual: a consumer group processes every record, and as often as promised.
//!
//! At the end of a run, the group must drain its backlog: each committed record that retention has left must be processed.
//! After a restore or an unclean election, that holds for the records of the final log, which are compared by their values.
//! With at-most-once and exactly-once delivery, no record may be processed twice. A partition never has two owners.

use core::ops::Range;
use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::client::{GroupKeys, RecordPosition};
use rivven_cluster::history::Change;
use rivven_cluster::id::{LogIndex, Offset, PartitionId, TopicId};
use rivven_cluster::kv::Entry;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::sorted_map::SortedMap;

use super::{Records, Rule, Verdict, broken};
use crate::cluster::app::formats::GROUP_NAME;
use crate::cluster::app::names::FIRST_TOPIC;

/// Something that a member of the group reports.
#[derive(Clone, Debug)]
pub enum Delivery {
    /// The run has a group.
    Expected {
        /// Whether it skips the records from before its creation.
        begins_at_end: bool,
    },
    /// The member has marked records as processed, so it must commit their position before it gives up the partition.
    Finished {
        /// Name of the member.
        member: String,
        /// Position after the records.
        position: RecordPosition,
        /// Last index of the longest log by then.
        at: LogIndex,
    },
    /// The member has processed records with these values, or may have.
    Values(Vec<Bytes>),
    /// The member has processed records.
    Processed {
        /// Partition of the records.
        partition: PartitionId,
        /// Their offsets.
        offsets: Range<Offset>,
        /// What the member can rely on.
        guarantee: Processed,
    },
}

/// What a member knows about records that it has processed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Processed {
    /// They may come again.
    AtLeastOnce,
    /// Their position is committed, so they must not come again.
    Once,
    /// The outcome of their commit is unknown.
    CommitUnknown,
}

/// Remembers the records that the group has processed.
#[derive(Default)]
pub struct Groups {
    /// Whether the group skips the records from before its creation; `None` if there is no group.
    begins_at_end: Option<bool>,
    /// Numbers of the partitions of each topic that had records when the group processed its first record of that topic.
    initial_partitions: SortedMap<TopicId, BTreeSet<u32>>,
    /// Whether the cluster may have lost committed positions.
    may_have_lost_commits: bool,
    /// The processed records, each with whether its position was committed.
    processed: SortedMap<PartitionId, SortedMap<Offset, bool>>,
    /// Values of the records that the group has processed, or may have.
    processed_values: BTreeSet<Bytes>,
    /// The finished positions by member name and partition number, and then by the last index of the log at that time.
    finished_positions: SortedMap<(String, u32), SortedMap<LogIndex, RecordPosition>>,
}

impl Groups {
    /// Records that the cluster continues with one node.
    pub fn on_recovery(&mut self) {
        self.may_have_lost_commits = true;
    }

    /// Checks a report of a member.
    pub fn on_delivery(&mut self, delivery: Delivery, records: &Records) -> Verdict {
        let (partition, offsets, guarantee) = match delivery {
            Delivery::Processed { partition, offsets, guarantee } => (partition, offsets, guarantee),
            Delivery::Finished { member, position, at } => {
                self.finished_positions
                    .entry((member, position.partition().number))
                    .or_default()
                    .insert(at, position);
                return Ok(());
            }
            Delivery::Values(values) => {
                self.processed_values.extend(values);
                return Ok(());
            }
            Delivery::Expected { begins_at_end } => {
                self.begins_at_end = Some(begins_at_end);
                return Ok(());
            }
        };
        self.initial_partitions
            .entry(partition.topic)
            .or_insert_with(|| records.written_partitions(partition.topic));
        let are_repeats_allowed = self.may_have_lost_commits || records.may_have_lost(partition);
        for offset in (offsets.start.value()..offsets.end.value()).map(Offset::new) {
            // Records the offset as processed, in any case.
            let is_committed = self.processed.entry(partition).or_default().entry(offset).or_insert(false);
            if guarantee != Processed::Once {
                continue;
            }
            let was_committed = core::mem::replace(is_committed, true);
            if was_committed && !are_repeats_allowed {
                return broken(
                    Rule::Groups,
                    format!("the group has committed the record at {offset} of {partition} twice"),
                );
            }
        }
        Ok(())
    }

    /// Checks that a member commits what it has finished in a partition before that partition is revoked.
    pub fn check_revocations(&self, changes: &[Change<Entry>], records: &Records) -> Verdict {
        let keys = GroupKeys::new(GROUP_NAME, FIRST_TOPIC);
        let member_keys = keys.members();
        let position_keys = keys.positions();
        // The value of each position key; `None` if the key is deleted or has no position.
        let mut committed_positions = SortedMap::new();
        // The index at which each partition was last assigned to a member.
        let mut assignment_indexes = SortedMap::new();
        let decode_member = |entry: &Option<Entry>| keys.decode_member(&entry.as_ref()?.value).ok();
        for Change { at, key, before, after } in changes {
            if position_keys.contains(key) {
                let position = after.as_ref().and_then(|entry| keys.decode_position(&entry.value).ok());
                committed_positions.insert(key, position.flatten());
            }
            if !member_keys.contains(key) {
                continue;
            }
            let Some(member) = decode_member(after) else { continue };
            let previous_partitions = decode_member(before).unwrap_or_default().partitions;
            assignment_indexes.extend(
                member
                    .partitions
                    .difference(&previous_partitions)
                    .map(|partition_number| (*partition_number, *at)),
            );
            let revoked_partitions = previous_partitions.difference(&member.partitions);
            for partition_number in revoked_partitions {
                let Some(finished_positions) =
                    self.finished_positions.get(&(member.name.clone(), *partition_number))
                else {
                    continue;
                };
                let Some(assigned_at) = assignment_indexes.get(partition_number) else { continue };
                // The last position that the member has finished between the assignment and this revocation.
                let Some((_, finished_position)) = finished_positions.range(assigned_at..at).next_back()
                else {
                    continue;
                };
                let position_key = keys.position(*partition_number);
                let Some(committed_position) =
                    committed_positions.get(&position_key).and_then(Option::as_ref)
                else {
                    continue;
                };
                if committed_position.partition() == finished_position.partition()
                    && committed_position.offset() < finished_position.offset()
                    && !records.may_have_lost(finished_position.partition())
                {
                    let description = format!(
                        "at index {at}, {} gives up {finished_position:?}, and has committed {committed_position:?}",
                        member.name
                    );
                    return broken(Rule::Groups, description);
                }
            }
        }
        Ok(())
    }

    /// Describes a record that the group has yet to process. `running_nodes` are the running nodes.
    pub fn describe_backlog(
        &self,
        metadata: &Metadata,
        running_nodes: &BTreeSet<u64>,
        records: &Records,
    ) -> Option<String> {
        let begins_at_end = self.begins_at_end?;
        let (topic, topic_record) = metadata.topic_named(FIRST_TOPIC)?;
        (0..).take(topic_record.partitions.len()).find_map(|number| {
            self.describe_partition_backlog(
                PartitionId { topic, number },
                begins_at_end,
                metadata,
                running_nodes,
                records,
            )
        })
    }

    /// Describes the first record of a partition that the group has yet to process.
    fn describe_partition_backlog(
        &self,
        id: PartitionId,
        begins_at_end: bool,
        metadata: &Metadata,
        running_nodes: &BTreeSet<u64>,
        records: &Records,
    ) -> Option<String> {
        if let Some(remaining_records) = records.records_after_loss(metadata, running_nodes, id)
            && !begins_at_end
        {
            let (missing_offset, _) =
                remaining_records.into_iter().find(|(_, value)| !self.processed_values.contains(value))?;
            return Some(format!(
                "the group has not processed the record at {missing_offset} of {id}, which has lost others"
            ));
        }
        let readable_offsets = records.readable(metadata, running_nodes, id)?;
        if begins_at_end && self.may_have_lost_commits {
            // The group may have begun at the end a second time.
            return None;
        }
        let empty = SortedMap::new();
        let processed = self.processed.get(&id).unwrap_or(&empty);
        // A group that begins at the end may skip the records before its first one, but only in partitions that had records then.
        let is_newer_than_group =
            self.initial_partitions.get(&id.topic).is_some_and(|initial| !initial.contains(&id.number));
        let first_required = if begins_at_end && !is_newer_than_group {
            let first_processed = *processed.keys().next()?;
            readable_offsets.start.max(first_processed)
        } else {
            readable_offsets.start
        };
        let missing_offset = (first_required.value()..readable_offsets.end.value())
            .find(|offset| !processed.contains_key(&Offset::new(*offset)))?;
        Some(format!(
            "the group has not processed the record at {missing_offset} of {id}, which ends at {}",
            readable_offsets.end
        ))
    }
}

/// Checks that no partition is in the keys of two members, after any change of the log.
pub fn check_owners(changes: &[Change<Entry>]) -> Verdict {
    let keys = GroupKeys::new(GROUP_NAME, FIRST_TOPIC);
    let member_keys = keys.members();
    let mut partitions_by_member = SortedMap::<&Bytes, BTreeSet<u32>>::new();
    for Change { at, key, after, .. } in changes.iter().filter(|change| member_keys.contains(&change.key)) {
        partitions_by_member.remove(key);
        let Some(member) = after.as_ref().and_then(|entry| keys.decode_member(&entry.value).ok()) else {
            continue;
        };
        if let Some(partition_number) = partitions_by_member
            .values()
            .flatten()
            .find(|partition_number| member.partitions.contains(partition_number))
        {
            return broken(
                Rule::Groups,
                format!("at index {at}, partition {partition_number} has two owners"),
            );
        }
        partitions_by_member.insert(key, member.partitions);
    }
    Ok(())
}

/// Checks that only members commit positions (KIP-447). `transaction_sessions` has the session of each transaction that has one.
pub fn check_commits(
    changes: &[Change<Entry>],
    transaction_sessions: &SortedMap<LogIndex, LogIndex>,
) -> Verdict {
    let keys = GroupKeys::new(GROUP_NAME, FIRST_TOPIC);
    let member_keys = keys.members();
    let position_keys = keys.positions();
    let mut member_sessions = SortedMap::new();
    for Change { at, key, after, .. } in changes {
        if member_keys.contains(key) {
            member_sessions.insert(key, after.as_ref().and_then(|entry| entry.session));
        } else if let Some(session) = transaction_sessions.get(at)
            && position_keys.contains(key)
            && !member_sessions.values().any(|member_session| *member_session == Some(*session))
        {
            return broken(
                Rule::Groups,
                format!("at index {at}, session {session} commits, and is no member"),
            );
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn committing_a_record_twice_is_a_violation() {
        let mut groups = Groups::default();
        let partition = PartitionId { topic: TopicId::new(1), number: 0 };
        let mut passes = |start, end, guarantee| {
            let offsets = Offset::new(start)..Offset::new(end);
            groups
                .on_delivery(Delivery::Processed { partition, offsets, guarantee }, &Records::default())
                .is_ok()
        };
        assert!(
            passes(0, 5, Processed::CommitUnknown)
                && passes(5, 8, Processed::Once)
                && passes(0, 5, Processed::Once)
        );
        assert!(!passes(7, 9, Processed::Once));
    }
}
