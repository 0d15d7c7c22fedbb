//! Copies the records of all partitions, a few reads at a time.
//!
//! A node stores the batches of all its partitions in the order in which they were written. So the partition whose copy is
//! furthest behind in time is read next, and each node passes through its segments once.
//!
//! A [`LogCopy`] copies one partition in *steps*. A [`Gap`] is a range of records that the backup lacks.

use core::time::Duration;
use std::collections::BTreeSet;
use std::io;

use super::cluster::BoxFuture;
use super::error::OnlineBackupError;
use super::log_copy::{CopyError, LogCopy, ReplicaSet, StepResult, StepRunner};
use super::output::Output;
use crate::base::first::take_first_ready;
use crate::base::id::{LogIndex, NodeId, PartitionId, TopicId};
use crate::base::primitives::saturating_u32;
use crate::base::sorted_map::SortedMap;
use crate::base::time::WallSeconds;
use crate::partition::log::{Change, What};
use crate::partition::metadata::Metadata;
use crate::storage::backup::{BackupError, Gap, OnGap};

/// Maximum number of partitions that are read at a time.
const CONCURRENT_STEPS_MAX: usize = 8;
/// Total size of a *round*, which is one read of every partition. It bounds how much of its index a node must cache.
const ROUND_BYTES: u32 = 8 * 1024 * 1024;
/// Minimum size of a read, in bytes.
const READ_BYTES_MIN: u32 = 32 * 1024;
/// Maximum size of a read, in bytes.
const READ_BYTES_MAX: u32 = 1024 * 1024;
/// Minimum time between two fetches of the metadata.
const METADATA_REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// Summary of the records in a backup.
pub(super) struct CopiedRecords {
    /// Topics that were not deleted before their records were copied.
    pub(super) topics: BTreeSet<TopicId>,
    /// Number of partitions that the backup has, completely or in part.
    pub(super) partition_count: usize,
    pub(super) gaps: Vec<Gap>,
}

/// The order in which copies continue. The fields are compared in order, and the lowest value comes first.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Priority {
    latest_batch_time: WallSeconds,
    step_count: u64,
    partition: PartitionId,
}

/// Schedules the steps of all [`LogCopy`]s.
struct RecordCopier<'a> {
    client: &'a dyn StepRunner,
    /// Whether a gap fails the backup, or is only reported.
    on_gap: OnGap,
    metadata: Metadata,
    /// Maximum size of one read.
    read_bytes_max: u32,
    /// Copies that can continue.
    ready_copies: SortedMap<Priority, LogCopy>,
    running_steps: Vec<BoxFuture<'a, io::Result<StepResult>>>,
    /// Copies whose last step has failed. They are retried after the next refresh of the metadata.
    stalled_copies: Vec<LogCopy>,
    deleted_topics: BTreeSet<TopicId>,
    gaps: Vec<Gap>,
}

/// Copies the records of the topics that were created up to `last_index`, the last Raft entry in the backup.
pub(super) async fn copy_partitions(
    client: &dyn StepRunner,
    last_index: LogIndex,
    on_gap: OnGap,
    output: &mut Output<'_>,
) -> Result<CopiedRecords, OnlineBackupError> {
    let (_read_index, metadata) = client.metadata().await?;
    // The ID of a topic is the index of the entry that created it.
    let is_in_backup = |topic: &TopicId| topic.value() <= last_index.value();
    let mut topics: BTreeSet<TopicId> = metadata.topics().map(|(id, _)| id).filter(is_in_backup).collect();
    let partitions: Vec<PartitionId> =
        metadata.all_partitions().map(|(id, _)| id).filter(|id| is_in_backup(&id.topic)).collect();
    let reads_per_round = saturating_u32(partitions.len().max(1));
    let read_bytes_max = (ROUND_BYTES / reads_per_round).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
    let mut copier = RecordCopier {
        client,
        on_gap,
        metadata,
        read_bytes_max,
        ready_copies: SortedMap::new(),
        running_steps: Vec::new(),
        stalled_copies: Vec::new(),
        deleted_topics: BTreeSet::new(),
        gaps: Vec::new(),
    };
    for partition in &partitions {
        copier.enqueue(LogCopy::new(*partition));
    }
    copier.run(output).await?;
    let RecordCopier { deleted_topics, mut gaps, .. } = copier;
    topics.retain(|topic| !deleted_topics.contains(topic));
    gaps.retain(|gap| topics.contains(&gap.partition.topic));
    let (kept_partitions, deleted_partitions): (Vec<PartitionId>, Vec<PartitionId>) =
        partitions.into_iter().partition(|id| topics.contains(&id.topic));
    // The backup may already contain records of these partitions.
    for partition in deleted_partitions {
        output.writer.write_change(Change { partition, what: What::Remove })?;
    }
    // A gap without a first offset covers its whole log.
    let missing_partition_count = gaps.iter().filter(|gap| gap.first.is_none()).count();
    let partition_count = kept_partitions.len() - missing_partition_count;
    Ok(CopiedRecords { topics, partition_count, gaps })
}

impl RecordCopier<'_> {
    async fn run(&mut self, output: &mut Output<'_>) -> Result<(), OnlineBackupError> {
        let mut next_refresh_at = self.client.now();
        loop {
            while self.running_steps.len() < CONCURRENT_STEPS_MAX
                && let Some((_priority, copy)) = self.ready_copies.pop_first()
            {
                self.begin_step(copy)?;
            }
            // The stalled copies are retried with new metadata when a refresh is due, or nothing else is left to wait for.
            if !self.stalled_copies.is_empty()
                && (self.running_steps.is_empty() || next_refresh_at <= self.client.now())
            {
                self.client.sleep(next_refresh_at.saturating_since(self.client.now())).await;
                let (_read_index, metadata) = self.client.metadata().await?;
                self.metadata = metadata;
                next_refresh_at = self.client.now() + METADATA_REFRESH_INTERVAL;
                for copy in core::mem::take(&mut self.stalled_copies) {
                    self.enqueue(copy);
                }
                continue;
            }
            if self.running_steps.is_empty() {
                return Ok(());
            }
            let StepResult { copy, changes } = take_first_ready(&mut self.running_steps).await?;
            match changes {
                Ok(changes) => {
                    let partition = copy.partition;
                    self.on_step_succeeded(copy)?;
                    for change in changes {
                        output.writer.write_change(Change { partition, what: change })?;
                    }
                    output.flush().await?;
                }
                Err(error) => self.retry_or_give_up(copy, &error)?,
            }
        }
    }

    fn enqueue(&mut self, copy: LogCopy) {
        let priority = Priority {
            latest_batch_time: copy.latest_batch_time,
            step_count: copy.step_count,
            partition: copy.partition,
        };
        self.ready_copies.insert(priority, copy);
    }

    fn begin_step(&mut self, copy: LogCopy) -> Result<(), BackupError> {
        let Some(partition_state) = self.metadata.partition(copy.partition) else {
            self.deleted_topics.insert(copy.partition.topic);
            return Ok(());
        };
        let address_of = |id: NodeId| self.metadata.node(id).map(|node| node.address.clone());
        let Some(leader_address) = partition_state.leader.and_then(address_of) else {
            return self.retry_or_give_up(copy, &CopyError::NoLeader);
        };
        let follower_ids =
            partition_state.in_sync.iter().copied().filter(|id| Some(*id) != partition_state.leader);
        let replicas = ReplicaSet {
            partition: copy.partition,
            epoch: partition_state.leader_epoch,
            leader: leader_address,
            followers: follower_ids.filter_map(address_of).collect(),
            read_bytes_max: self.read_bytes_max,
        };
        self.running_steps.push(self.client.start_step(copy, replicas));
        Ok(())
    }

    /// Queues the next step of a copy, unless the copy is complete or its damage fails the backup.
    fn on_step_succeeded(&mut self, mut copy: LogCopy) -> Result<(), BackupError> {
        copy.failing_since = None;
        let has_fatal_damage = self.on_gap == OnGap::Fail && !copy.damaged_ranges.is_empty();
        if copy.is_complete() || has_fatal_damage {
            return self.report_damaged_ranges(copy);
        }
        self.enqueue(copy);
        Ok(())
    }

    /// Retries a copy with newer metadata, or reports the rest of its log as a gap after the request timeout.
    fn retry_or_give_up(&mut self, mut copy: LogCopy, error: &CopyError) -> Result<(), BackupError> {
        let now = self.client.now();
        let failing_since = *copy.failing_since.get_or_insert(now);
        if now.saturating_since(failing_since) < self.client.request_timeout() {
            self.stalled_copies.push(copy);
            return Ok(());
        }
        let gap = Gap::open_ended(&self.metadata, copy.partition, copy.next_offset(), error.to_string());
        self.report_damaged_ranges(copy)?;
        self.on_gap.add_or_fail(&mut self.gaps, gap)
    }

    /// Reports each damaged range of a copy as a gap. Fails if the backup must have no gaps.
    fn report_damaged_ranges(&mut self, copy: LogCopy) -> Result<(), BackupError> {
        for offsets in copy.damaged_ranges {
            self.on_gap.add_or_fail(&mut self.gaps, Gap::damaged(&self.metadata, copy.partition, offsets))?;
        }
        Ok(())
    }
}
