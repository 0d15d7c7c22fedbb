//! KIP-429 and the delivery guarantees of the manual: a consumer group processes every record, and as often as promised.
//!
//! At the end of a run, the group must drain its backlog: each committed record that retention has left must be processed.
//! After a restore or an unclean election, that holds for the records of the final log, which are compared by their values.
//! With at-most-once and exactly-once delivery, no record may be processed twice. A partition never has two owners.
//!
//! A group keeps its state in the key-value store. Each member has a key with its assigned partitions, and each partition has
//! a key with its committed *position*, the offset from which the group continues. A member *finishes* records when it marks them
//! as processed, and commits their position later.

use core::ops::Range;
use std::collections::BTreeSet;

use bytes::Bytes;
use rivven_cluster::client::{GroupKeys, RecordPosition};
use rivven_cluster::history::Change;
use rivven_cluster::id::{LogIndex, Offset, PartitionId, TopicId};
use rivven_cluster::kv::Entry;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::sorted_map::SortedMap;

use super::{Records, Rule, Verdict, violated};
use crate::cluster::app::formats::GROUP_NAME;
use crate::cluster::app::names::FIRST_TOPIC;

/// Something that a member of the group reports.
#[derive(Clone, Debug)]
pub enum GroupReport {
    /// The run has a group, so its backlog must be checked.
    Configured {
        /// Whether the group skips the records from before its creation, like Kafka's `auto.offset.reset=latest`.
        begins_at_end: bool,
    },
    /// The member has marked records as processed, so it must commit their position before the partition is revoked.
    Finished {
        /// Name of the member.
        member: String,
        /// Position after the records.
        position: RecordPosition,
        /// Last index of the longest Raft log when the member finished the records.
        at: LogIndex,
    },
    /// The member has processed records with these values, or may have.
    ProcessedValues(Vec<Bytes>),
    /// The member has processed records.
    Processed {
        /// Partition of the records.
        partition: PartitionId,
        /// Their offsets.
        offsets: Range<Offset>,
        /// Whether the records may be delivered again.
        guarantee: ProcessingOutcome,
    },
}

/// Whether records that a member has processed may be delivered again.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum ProcessingOutcome {
    /// They may be delivered again.
    AtLeastOnce,
    /// Their position is committed, so they must not be delivered again.
    Once,
    /// The outcome of their commit is unknown.
    CommitUnknown,
}

/// Remembers the records that the group has processed.
#[derive(Default)]
pub struct Groups {
    /// Whether the run has a group.
    has_group: bool,
    /// Whether the group skips the records from before its creation.
    begins_at_end: bool,
    /// Numbers of the partitions of each topic that had records when the group processed its first record of that topic.
    initially_written_partitions: SortedMap<TopicId, BTreeSet<u32>>,
    /// Whether the cluster may have lost committed positions.
    may_have_lost_commits: bool,
    processed_records: SortedMap<PartitionId, SortedMap<Offset, ProcessedRecord>>,
    /// Values of the records that the group has processed, or may have.
    processed_values: BTreeSet<Bytes>,
    /// The positions up to which members have finished records. The inner key is the last index of the Raft log at that time.
    finished_positions: SortedMap<Assignment, SortedMap<LogIndex, RecordPosition>>,
}

/// A member with one of its partitions.
#[derive(Clone, Eq, Ord, PartialEq, PartialOrd)]
struct Assignment {
    member_name: String,
    partition_number: u32,
}

#[derive(Default)]
struct ProcessedRecord {
    /// Whether a member has processed the record with [`Processed::Once`].
    is_committed: bool,
}

impl Groups {
    /// Records a forced recovery, after which the cluster continues with one node.
    pub fn on_forced_recovery(&mut self) {
        self.may_have_lost_commits = true;
    }

    /// Checks a report of a member.
    pub fn on_report(&mut self, report: GroupReport, record_checker: &Records) -> Verdict {
        match report {
            GroupReport::Processed { partition, offsets, guarantee } => {
                return self.check_processed(partition, offsets, guarantee, record_checker);
            }
            GroupReport::Finished { member, position, at: index } => {
                let assignment =
                    Assignment { member_name: member, partition_number: position.partition().number };
                self.finished_positions.entry(assignment).or_default().insert(index, position);
            }
            GroupReport::ProcessedValues(values) => self.processed_values.extend(values),
            GroupReport::Configured { begins_at_end } => {
                self.has_group = true;
                self.begins_at_end = begins_at_end;
            }
        }
        Ok(())
    }

    /// Remembers processed records, and checks that none of them is committed twice.
    fn check_processed(
        &mut self,
        partition: PartitionId,
        offsets: Range<Offset>,
        guarantee: ProcessingOutcome,
        record_checker: &Records,
    ) -> Verdict {
        self.initially_written_partitions
            .entry(partition.topic)
            .or_insert_with(|| record_checker.written_partitions(partition.topic));
        let are_repeats_allowed =
            self.may_have_lost_commits || record_checker.may_have_lost_records(partition);
        for offset in (offsets.start.value()..offsets.end.value()).map(Offset::new) {
            // Creating the map entry marks the record as processed, whatever the guarantee.
            let record = self.processed_records.entry(partition).or_default().entry(offset).or_default();
            if guarantee != ProcessingOutcome::Once {
                continue;
            }
            if record.is_committed && !are_repeats_allowed {
                return violated(
                    Rule::Groups,
                    format!("the group has committed the record at {offset} of {partition} twice"),
                );
            }
            record.is_committed = true;
        }
        Ok(())
    }

    /// Checks that a member commits what it has finished in a partition before that partition is revoked.
    pub fn check_revocations(&self, changes: &[Change<Entry>], record_checker: &Records) -> Verdict {
        let group_keys = GroupKeys::new(GROUP_NAME, FIRST_TOPIC);
        let member_key_range = group_keys.members();
        let position_key_range = group_keys.positions();
        let mut committed_positions = SortedMap::<&Bytes, RecordPosition>::new();
        // The index at which each partition was last assigned to a member.
        let mut assignment_indexes = SortedMap::new();
        let decode_member = |entry: &Option<Entry>| group_keys.decode_member(&entry.as_ref()?.value).ok();
        for Change { at: index, key, before, after } in changes {
            if position_key_range.contains(key) {
                if let Some(entry) = after
                    && let Ok(Some(position)) = group_keys.decode_position(&entry.value)
                {
                    committed_positions.insert(key, position);
                } else {
                    committed_positions.remove(key);
                }
            }
            if !member_key_range.contains(key) {
                continue;
            }
            let Some(member) = decode_member(after) else { continue };
            let previous_partitions = decode_member(before).unwrap_or_default().partitions;
            for partition_number in member.partitions.difference(&previous_partitions) {
                assignment_indexes.insert(*partition_number, *index);
            }
            let revoked_partitions = previous_partitions.difference(&member.partitions);
            for partition_number in revoked_partitions {
                let Some(assignment_index) = assignment_indexes.get(partition_number) else { continue };
                let Some(finished_position) =
                    self.last_finished_position(&member.name, *partition_number, *assignment_index..*index)
                else {
                    continue;
                };
                let position_key = group_keys.position(*partition_number);
                let Some(committed_position) = committed_positions.get(&position_key) else { continue };
                // The partition IDs differ if the topic was deleted and created again.
                let is_commit_behind = committed_position.partition() == finished_position.partition()
                    && committed_position.offset() < finished_position.offset();
                if is_commit_behind && !record_checker.may_have_lost_records(finished_position.partition()) {
                    let description = format!(
                        "at index {index}, {} gives up {finished_position:?}, and has committed {committed_position:?}",
                        member.name
                    );
                    return violated(Rule::Groups, description);
                }
            }
        }
        Ok(())
    }

    /// Returns the last position that a member has finished in a partition while the Raft log ended within `indexes`.
    fn last_finished_position(
        &self,
        member_name: &str,
        partition_number: u32,
        indexes: Range<LogIndex>,
    ) -> Option<&RecordPosition> {
        let assignment = Assignment { member_name: member_name.to_owned(), partition_number };
        let positions = self.finished_positions.get(&assignment)?;
        let (_, position) = positions.range(indexes).next_back()?;
        Some(position)
    }

    /// Describes a record that the group has yet to process.
    pub fn describe_backlog(
        &self,
        metadata: &Metadata,
        running_nodes: &BTreeSet<u64>,
        record_checker: &Records,
    ) -> Option<String> {
        if !self.has_group {
            return None;
        }
        let (topic, topic_record) = metadata.topic_named(FIRST_TOPIC)?;
        let mut partition_numbers = (0..).take(topic_record.partitions.len());
        partition_numbers.find_map(|number| {
            let id = PartitionId { topic, number };
            self.describe_partition_backlog(id, metadata, running_nodes, record_checker)
        })
    }

    /// Describes the first record of a partition that the group has yet to process.
    fn describe_partition_backlog(
        &self,
        id: PartitionId,
        metadata: &Metadata,
        running_nodes: &BTreeSet<u64>,
        record_checker: &Records,
    ) -> Option<String> {
        // After a loss, offsets may be used again, so the records are compared by their values.
        if let Some(remaining_records) = record_checker.leader_records_after_loss(metadata, running_nodes, id)
            && !self.begins_at_end
        {
            let (missing_offset, _) =
                remaining_records.into_iter().find(|(_, value)| !self.processed_values.contains(value))?;
            return Some(format!(
                "the group has not processed the record at {missing_offset} of {id}, which has lost others"
            ));
        }
        let readable_offsets = record_checker.readable_offsets(metadata, running_nodes, id)?;
        if self.begins_at_end && self.may_have_lost_commits {
            // Without its committed positions, the group may have skipped to the end again.
            return None;
        }
        let empty = SortedMap::new();
        let processed_by_offset = self.processed_records.get(&id).unwrap_or(&empty);
        // A group that begins at the end may skip the start of a partition, unless that was empty when the group started.
        let was_empty_at_group_start = self
            .initially_written_partitions
            .get(&id.topic)
            .is_some_and(|initial| !initial.contains(&id.number));
        let first_required = if self.begins_at_end && !was_empty_at_group_start {
            // If the group has processed no record of the partition, it may have skipped all of them.
            let first_processed = *processed_by_offset.keys().next()?;
            readable_offsets.start.max(first_processed)
        } else {
            readable_offsets.start
        };
        let missing_offset = (first_required.value()..readable_offsets.end.value())
            .find(|offset| !processed_by_offset.contains_key(&Offset::new(*offset)))?;
        Some(format!(
            "the group has not processed the record at {missing_offset} of {id}, which ends at {}",
            readable_offsets.end
        ))
    }
}

/// Checks that no partition is in the keys of two members, after any change of the log.
pub fn check_single_owner(changes: &[Change<Entry>]) -> Verdict {
    let group_keys = GroupKeys::new(GROUP_NAME, FIRST_TOPIC);
    let member_key_range = group_keys.members();
    let mut partitions_by_member = SortedMap::<&Bytes, BTreeSet<u32>>::new();
    for Change { at: index, key, after, .. } in
        changes.iter().filter(|change| member_key_range.contains(&change.key))
    {
        partitions_by_member.remove(key);
        let Some(member) = after.as_ref().and_then(|entry| group_keys.decode_member(&entry.value).ok())
        else {
            continue;
        };
        if let Some(partition_number) = partitions_by_member
            .values()
            .flatten()
            .find(|partition_number| member.partitions.contains(partition_number))
        {
            return violated(
                Rule::Groups,
                format!("at index {index}, partition {partition_number} has two owners"),
            );
        }
        partitions_by_member.insert(key, member.partitions);
    }
    Ok(())
}

/// Checks that only members commit positions (KIP-447).
///
/// `transaction_sessions` maps the log index of each transaction that was sent in a session to the ID of that session. The ID is
/// the log index at which the session was opened.
pub fn check_position_commits(
    changes: &[Change<Entry>],
    transaction_sessions: &SortedMap<LogIndex, LogIndex>,
) -> Verdict {
    let group_keys = GroupKeys::new(GROUP_NAME, FIRST_TOPIC);
    let member_key_range = group_keys.members();
    let position_key_range = group_keys.positions();
    // The session that holds each member key; `None` if the key is deleted or has no session.
    let mut member_sessions = SortedMap::new();
    for Change { at: index, key, after, .. } in changes {
        if member_key_range.contains(key) {
            member_sessions.insert(key, after.as_ref().and_then(|entry| entry.session));
        } else if let Some(session) = transaction_sessions.get(index)
            && position_key_range.contains(key)
            && !member_sessions.values().any(|member_session| *member_session == Some(*session))
        {
            return violated(
                Rule::Groups,
                format!("at index {index}, session {session} commits, and is no member"),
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
                .on_report(GroupReport::Processed { partition, offsets, guarantee }, &Records::default())
                .is_ok()
        };
        assert!(
            passes(0, 5, ProcessingOutcome::CommitUnknown)
                && passes(5, 8, ProcessingOutcome::Once)
                && passes(0, 5, ProcessingOutcome::Once)
        );
        assert!(!passes(7, 9, ProcessingOutcome::Once));
    }
}
