//! Says why a command waits for the partitions of a topic.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::client::{Consumer, PartitionManager, StartAt};
use rivven_cluster::id::NodeId;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Time after which a command says what it waits for.
pub const STALL_NOTICE_DELAY: Duration = Duration::from_millis(1250);
/// Time after which a reading command probes the partition leaders. Most commands have ended by then.
const PROBE_DELAY: Duration = Duration::from_millis(250);
/// Time after which a leader that has not answered its probe counts as unresponsive.
const PROBE_TIMEOUT: Duration = STALL_NOTICE_DELAY;
/// Time between two checks for a partition without a leader.
const LEADER_CHECK_INTERVAL: Duration = STALL_NOTICE_DELAY;

/// Runs `work`. If it takes longer than [`STALL_NOTICE_DELAY`], prints once what it waits for.
pub async fn with_stall_notice<T>(
    work: impl Future<Output = T>,
    describe_stall: impl FnOnce() -> String,
) -> T {
    let detect_stall = async {
        sleep(STALL_NOTICE_DELAY).await;
        describe_stall()
    };
    run_with_notice(work, detect_stall).await
}

/// Runs `work` to its end. If `detect_stall` completes first, prints its result as what the command waits for.
async fn run_with_notice<T>(work: impl Future<Output = T>, detect_stall: impl Future<Output = String>) -> T {
    let mut work = pin!(work);
    tokio::select! {
        biased;
        result = &mut work => return result,
        awaited = detect_stall => eprintln!("waiting for {awaited}"),
    }
    work.await
}

/// The partitions that a command needs.
#[derive(Clone, Copy)]
pub struct NeededPartitions<'a> {
    pub manager: &'a Arc<PartitionManager>,
    pub topic: &'a str,
    /// `None` for all partitions of the topic.
    pub only_partition: Option<u32>,
}

/// What the metadata says about the availability of a partition.
struct PartitionSummary {
    number: u32,
    leader: Option<NodeId>,
    in_sync_count: usize,
    min_in_sync: usize,
}

/// A request to a leader for the offsets of one partition, which shows whether the leader answers.
struct Probe {
    leader: NodeId,
    partition_number: u32,
}

impl NeededPartitions<'_> {
    /// Returns what a slow write waits for.
    pub fn describe_write_stall(&self) -> String {
        let topic = self.topic;
        self.describe_missing_leader().or_else(|| self.describe_missing_replicas()).unwrap_or_else(|| {
            format!(
                "the in-sync replicas of topic {topic} to acknowledge the write; see `topic describe {topic}`"
            )
        })
    }

    /// Runs `read`, and prints a notice once if a partition cannot be read.
    ///
    /// A slow read is no sign of a stall, because it also waits for new records, and for whatever consumes the command's
    /// output. So this method probes the leaders once, and then watches the metadata.
    pub async fn with_read_stall_notice<T>(&self, read: impl Future<Output = T>) -> T {
        let detect_stall = async {
            sleep(PROBE_DELAY).await;
            let unresponsive_leader = self.describe_unresponsive_leader().await;
            if let Some(stall_cause) = self.describe_missing_leader().or(unresponsive_leader) {
                return stall_cause;
            }
            loop {
                sleep(LEADER_CHECK_INTERVAL).await;
                if let Some(stall_cause) = self.describe_missing_leader() {
                    return stall_cause;
                }
            }
        };
        run_with_notice(read, detect_stall).await
    }

    fn describe_missing_leader(&self) -> Option<String> {
        let topic = self.topic;
        let number =
            self.partition_summaries().into_iter().find(|partition| partition.leader.is_none())?.number;
        Some(format!(
            "partition {number} of topic {topic}, which has no leader; see `topic describe {topic}`"
        ))
    }

    /// Describes the first partition whose ISR is smaller than its `min_in_sync`.
    fn describe_missing_replicas(&self) -> Option<String> {
        let topic = self.topic;
        let PartitionSummary { number, in_sync_count, min_in_sync, .. } = self
            .partition_summaries()
            .into_iter()
            .find(|partition| partition.in_sync_count < partition.min_in_sync)?;
        Some(format!(
            "{min_in_sync} in-sync replicas of partition {number} of topic {topic}, which has {in_sync_count}; see `topic describe {topic}`"
        ))
    }

    /// Probes each leader, and describes one that does not answer in time.
    async fn describe_unresponsive_leader(&self) -> Option<String> {
        // Each leader is asked about its partition with the smallest ISR, which is the most likely to be unavailable.
        let mut partitions = self.partition_summaries();
        partitions.sort_by_key(|partition| partition.in_sync_count);
        let mut partition_by_leader = BTreeMap::new();
        for partition in partitions {
            if let Some(leader) = partition.leader {
                partition_by_leader.entry(leader).or_insert(partition.number);
            }
        }
        let mut probe_tasks = JoinSet::new();
        for (leader, partition_number) in partition_by_leader {
            let mut consumer =
                Consumer::new(self.manager.clone(), self.topic, partition_number, StartAt::Earliest);
            probe_tasks.spawn(async move {
                let has_timed_out = timeout(PROBE_TIMEOUT, consumer.offsets()).await.is_err();
                has_timed_out.then_some(Probe { leader, partition_number })
            });
        }
        let unanswered_probes = probe_tasks.join_all().await.into_iter().flatten();
        let Probe { leader, partition_number } =
            unanswered_probes.min_by_key(|probe| probe.partition_number)?;
        // A new leader cannot answer until enough replicas are in sync, because it does not know the high watermark.
        let stalled_partition = NeededPartitions { only_partition: Some(partition_number), ..*self };
        Some(stalled_partition.describe_missing_replicas().unwrap_or_else(|| {
            format!(
                "an answer from node {leader}, which leads partition {partition_number} of topic {}",
                self.topic
            )
        }))
    }

    /// Returns the needed partitions in the order of their numbers, or none if the topic does not exist.
    fn partition_summaries(&self) -> Vec<PartitionSummary> {
        self.manager.with_metadata(|metadata| {
            let Some((_, topic)) = metadata.topic_named(self.topic) else { return Vec::new() };
            let mut summaries = Vec::new();
            for (number, partition) in (0..).zip(&topic.partitions) {
                if self.only_partition.is_none_or(|only_partition| only_partition == number) {
                    summaries.push(PartitionSummary {
                        number,
                        leader: partition.leader,
                        in_sync_count: partition.in_sync.len(),
                        min_in_sync: partition.min_in_sync(topic.spec.min_in_sync),
                    });
                }
            }
            summaries
        })
    }
}
