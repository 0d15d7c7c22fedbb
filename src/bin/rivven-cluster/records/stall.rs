//! Says why a command waits for the partitions of a topic.

use core::convert::Infallible;
use std::collections::BTreeMap;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::client::{Consumer, PartitionManager, StartAt};
use rivven_cluster::partition::metadata::Partition;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Time after which a command says what it waits for.
pub const NOTICE_DELAY: Duration = Duration::from_millis(1250);
/// Time after which a command that reads checks that the leaders answer. Most commands have ended by then.
const PROBE_DELAY: Duration = Duration::from_millis(250);

/// Runs `work`, and says once what it waits for if it is slow.
pub async fn with_stall_notice<T>(work: impl Future<Output = T>, awaited: impl FnOnce() -> String) -> T {
    let notice = async {
        sleep(NOTICE_DELAY).await;
        awaited()
    };
    run_with_notice(work, notice).await
}

/// Runs `work`, and prints the notice if that completes first.
async fn run_with_notice<T>(work: impl Future<Output = T>, notice: impl Future<Output = String>) -> T {
    let report = async {
        let awaited = notice.await;
        eprintln!("waiting for {awaited}");
        pending::<Infallible>().await
    };
    tokio::select! {
        biased;
        result = work => result,
        never = report => match never {},
    }
}

/// The partitions that a command needs.
#[derive(Clone, Copy)]
pub struct NeededPartitions<'a> {
    pub manager: &'a Arc<PartitionManager>,
    pub topic: &'a str,
    /// `None` for all partitions of the topic.
    pub only_partition: Option<u32>,
}

/// A partition through which its leader can be probed. The one with the smallest ISR sorts first.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
struct ProbeCandidate {
    in_sync_count: usize,
    number: u32,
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

    /// Runs `read`, and says once if a partition cannot be read.
    ///
    /// The duration of a read shows nothing, because it also waits for new records and for the reader of the output.
    pub async fn with_read_notice<T>(&self, read: impl Future<Output = T>) -> T {
        let notice = async {
            sleep(PROBE_DELAY).await;
            let mut silent_leader_notice = self.describe_silent_leader().await;
            loop {
                match self.describe_missing_leader().or(silent_leader_notice.take()) {
                    Some(awaited) => return awaited,
                    None => sleep(NOTICE_DELAY).await,
                }
            }
        };
        run_with_notice(read, notice).await
    }

    fn describe_missing_leader(&self) -> Option<String> {
        let topic = self.topic;
        let number =
            self.find_map_needed(|number, partition, _| partition.leader.is_none().then_some(number))?;
        Some(format!(
            "partition {number} of topic {topic}, which has no leader; see `topic describe {topic}`"
        ))
    }

    fn describe_missing_replicas(&self) -> Option<String> {
        let topic = self.topic;
        self.find_map_needed(|number, partition, min_in_sync| {
            let in_sync_count = partition.in_sync.len();
            (in_sync_count < min_in_sync).then(|| {
                format!(
                    "{min_in_sync} in-sync replicas of partition {number} of topic {topic}, which has {in_sync_count}; see `topic describe {topic}`"
                )
            })
        })
    }

    /// Asks each leader for the offsets of its partition with the smallest ISR, and names one that does not tell them.
    async fn describe_silent_leader(&self) -> Option<String> {
        // For each leader, the partition with the smallest ISR.
        let mut candidates_by_leader = BTreeMap::new();
        self.manager.with_metadata(|metadata| {
            let Some((_, topic)) = metadata.topic_named(self.topic) else { return };
            for (number, partition) in (0..).zip(&topic.partitions) {
                if self.includes(number)
                    && let Some(leader) = partition.leader
                {
                    let candidate = ProbeCandidate { in_sync_count: partition.in_sync.len(), number };
                    let best_candidate = candidates_by_leader.entry(leader).or_insert(candidate);
                    *best_candidate = candidate.min(*best_candidate);
                }
            }
        });
        let mut probes = JoinSet::new();
        for (leader, ProbeCandidate { number, .. }) in candidates_by_leader {
            let mut consumer = Consumer::new(self.manager.clone(), self.topic, number, StartAt::Earliest);
            probes.spawn(async move {
                let is_silent = timeout(NOTICE_DELAY, consumer.offsets()).await.is_err();
                is_silent.then_some((number, leader))
            });
        }
        let (number, leader) = probes.join_all().await.into_iter().flatten().min()?;
        // A new leader does not know the high watermark until enough replicas are in sync.
        let awaited = NeededPartitions { only_partition: Some(number), ..*self }.describe_missing_replicas();
        Some(awaited.unwrap_or_else(|| {
            format!("an answer from node {leader}, which leads partition {number} of topic {}", self.topic)
        }))
    }

    fn includes(&self, number: u32) -> bool {
        self.only_partition.is_none_or(|only_partition| only_partition == number)
    }

    /// Returns the first result of `visit`, which gets each partition with its number and its minimum ISR size.
    fn find_map_needed<T>(&self, mut visit: impl FnMut(u32, &Partition, usize) -> Option<T>) -> Option<T> {
        self.manager.with_metadata(|metadata| {
            let (_, topic) = metadata.topic_named(self.topic)?;
            let mut needed_partitions =
                (0..).zip(&topic.partitions).filter(|(number, _)| self.includes(*number));
            needed_partitions.find_map(|(number, partition)| {
                visit(number, partition, partition.min_in_sync(topic.spec.min_in_sync))
            })
        })
    }
}
