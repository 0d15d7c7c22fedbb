//! Copies the records of all partitions, a few reads at a time.
//!
//! A node stores the batches of all its partitions in the order in which they were written. So the partition whose copy is
//! furthest behind in time is read next, and each node passes through its segments once.

use core::time::Duration;
use std::collections::BTreeSet;
use std::io;

use super::cluster::BoxFuture;
use super::error::OnlineBackupError;
use super::log_copy::{Copier, CopyError, LogCopy, Replicas, StepResult};
use super::output::Output;
use crate::base::first::first_of;
use crate::base::id::{LogIndex, PartitionId, TopicId};
use crate::base::primitives::saturating_u32;
use crate::base::sorted_map::SortedMap;
use crate::base::time::WallSeconds;
use crate::partition::log::{Change, What};
use crate::partition::metadata::Metadata;
use crate::storage::backup::{BackupError, Gap, OnGap};

/// Maximum number of reads in flight.
const READS_MAX: usize = 8;
/// Bytes that one read of every partition may span. A node must cache the positions of their batches.
const ROUND_BYTES: u32 = 8 * 1024 * 1024;
/// Minimum size of a read, in bytes.
const READ_BYTES_MIN: u32 = 32 * 1024;
/// Maximum size of a read, in bytes.
const READ_BYTES_MAX: u32 = 1024 * 1024;
/// Minimum time between two fetches of the metadata.
const REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// What a backup has of the partitions.
pub(super) struct Copied {
    /// Topics that were not deleted before their records were copied.
    pub(super) topics: BTreeSet<TopicId>,
    pub(super) partitions: usize,
    pub(super) gaps: Vec<Gap>,
}

/// The order in which copies continue. The lowest comes first.
#[derive(Eq, Ord, PartialEq, PartialOrd)]
struct Priority {
    last_batch_time: WallSeconds,
    steps: u64,
    partition: PartitionId,
}

struct RecordCopier<'a> {
    client: &'a dyn Copier,
    on_gap: OnGap,
    metadata: Metadata,
    read_bytes: u32,
    /// Copies that can continue.
    ready: SortedMap<Priority, LogCopy>,
    running: Vec<BoxFuture<'a, io::Result<StepResult>>>,
    /// Copies that wait for newer metadata.
    stalled: Vec<LogCopy>,
    deleted: BTreeSet<TopicId>,
    gaps: Vec<Gap>,
}

/// Copies the topics that a log with this last index can have created.
pub(super) async fn copy(
    client: &dyn Copier,
    last: LogIndex,
    on_gap: OnGap,
    output: &mut Output<'_>,
) -> Result<Copied, OnlineBackupError> {
    let (_, metadata) = client.metadata().await?;
    let is_in_state = |topic: &TopicId| topic.value() <= last.value();
    let mut topics: BTreeSet<TopicId> = metadata.topics().map(|(id, _)| id).filter(is_in_state).collect();
    let all: Vec<PartitionId> =
        metadata.all_partitions().map(|(id, _)| id).filter(|id| is_in_state(&id.topic)).collect();
    let read_bytes = (ROUND_BYTES / saturating_u32(all.len().max(1))).clamp(READ_BYTES_MIN, READ_BYTES_MAX);
    let mut copier = RecordCopier {
        client,
        on_gap,
        metadata,
        read_bytes,
        ready: SortedMap::new(),
        running: Vec::new(),
        stalled: Vec::new(),
        deleted: BTreeSet::new(),
        gaps: Vec::new(),
    };
    for partition in all.iter() {
        copier.queue(LogCopy::new(*partition));
    }
    copier.run(output).await?;
    let RecordCopier { deleted, mut gaps, .. } = copier;
    topics.retain(|topic| !deleted.contains(topic));
    gaps.retain(|gap| topics.contains(&gap.partition.topic));
    let (kept, removed): (Vec<PartitionId>, Vec<PartitionId>) =
        all.into_iter().partition(|id| topics.contains(&id.topic));
    for partition in removed {
        output.writer.change(Change { partition, what: What::Remove })?;
    }
    let partitions = kept.len() - gaps.iter().filter(|gap| gap.first.is_none()).count();
    Ok(Copied { topics, partitions, gaps })
}

impl RecordCopier<'_> {
    async fn run(&mut self, output: &mut Output<'_>) -> Result<(), OnlineBackupError> {
        let mut next_refresh_at = self.client.now();
        loop {
            while self.running.len() < READS_MAX
                && let Some((_, copy)) = self.ready.pop_first()
            {
                self.begin_step(copy)?;
            }
            if !self.stalled.is_empty() && (self.running.is_empty() || next_refresh_at <= self.client.now()) {
                self.client.sleep(next_refresh_at.saturating_since(self.client.now())).await;
                let (_, metadata) = self.client.metadata().await?;
                self.metadata = metadata;
                next_refresh_at = self.client.now() + REFRESH_INTERVAL;
                for copy in core::mem::take(&mut self.stalled) {
                    self.queue(copy);
                }
                continue;
            }
            if self.running.is_empty() {
                return Ok(());
            }
            match first_of(&mut self.running).await? {
                (copy, Ok(changes)) => {
                    let partition = copy.partition;
                    self.on_progress(copy)?;
                    for what in changes {
                        output.writer.change(Change { partition, what })?;
                    }
                    output.flush().await?;
                }
                (copy, Err(error)) => self.stall(copy, &error)?,
            }
        }
    }

    fn queue(&mut self, copy: LogCopy) {
        let priority = Priority { last_batch_time: copy.time, steps: copy.steps, partition: copy.partition };
        self.ready.insert(priority, copy);
    }

    fn begin_step(&mut self, copy: LogCopy) -> Result<(), BackupError> {
        let Some(partition) = self.metadata.partition(copy.partition) else {
            self.deleted.insert(copy.partition.topic);
            return Ok(());
        };
        let address = |node: &_| Some(self.metadata.node(*node)?.address.clone());
        let Some(leader) = partition.leader.as_ref().and_then(address) else {
            return self.stall(copy, &CopyError::NoLeader);
        };
        let followers = partition
            .in_sync
            .iter()
            .filter(|node| Some(**node) != partition.leader)
            .filter_map(address)
            .collect();
        let epoch = partition.leader_epoch;
        let bytes = self.read_bytes;
        let replicas = Replicas { partition: copy.partition, epoch, leader, followers, bytes };
        self.running.push(self.client.step(copy, replicas));
        Ok(())
    }

    fn on_progress(&mut self, mut copy: LogCopy) -> Result<(), BackupError> {
        copy.failing_since = None;
        if copy.is_complete() || (self.on_gap == OnGap::Fail && !copy.lost.is_empty()) {
            return self.record_damage(copy);
        }
        self.queue(copy);
        Ok(())
    }

    /// Retries a copy with newer metadata, or gives it up after the client's timeout.
    fn stall(&mut self, mut copy: LogCopy, error: &CopyError) -> Result<(), BackupError> {
        let now = self.client.now();
        let failing_since = *copy.failing_since.get_or_insert(now);
        if now.saturating_since(failing_since) < self.client.request_timeout() {
            self.stalled.push(copy);
            return Ok(());
        }
        let gap = Gap::to_end(&self.metadata, copy.partition, copy.next(), error.to_string());
        self.record_damage(copy)?;
        self.on_gap.record(&mut self.gaps, gap)
    }

    fn record_damage(&mut self, copy: LogCopy) -> Result<(), BackupError> {
        for offsets in copy.lost {
            self.on_gap.record(&mut self.gaps, Gap::damaged(&self.metadata, copy.partition, offsets))?;
        }
        Ok(())
    }
}
