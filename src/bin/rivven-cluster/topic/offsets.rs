//! Asks the leaders of a topic's partitions for their offsets.

use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::id::{NodeId, Offset};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::quic::{Consumer, Offsets, PartitionError, PartitionManager, StartAt};
use rivven_cluster::sorted_map::SortedMap;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Maximum time to wait for the offsets of a partition.
const OFFSETS_TIMEOUT: Duration = Duration::from_secs(2);

/// Offsets of a partition.
#[derive(Clone, Serialize)]
pub(super) struct PartitionOffsets {
    /// The log start offset.
    pub(super) start: Offset,
    pub(super) high_watermark: Offset,
    /// The leader's log end offset, which includes uncommitted records.
    end: Offset,
    /// Number of records that each follower lacks, as far as the leader knows.
    pub(super) lag: SortedMap<NodeId, u64>,
}

impl PartitionOffsets {
    /// Returns the number of committed records.
    pub(super) fn record_count(&self) -> u64 {
        self.high_watermark.value().saturating_sub(self.start.value())
    }
}

/// Asks all leaders in parallel. The result is indexed by partition number, and has `None` if a request has failed.
pub(super) async fn fetch_offsets(
    manager: Arc<PartitionManager>,
    topic_name: String,
) -> Result<Vec<Option<PartitionOffsets>>, PartitionError> {
    let partition_count = manager.partitions(&topic_name)?;
    let mut requests = JoinSet::new();
    for partition_number in 0..partition_count {
        let mut consumer = Consumer::new(manager.clone(), &topic_name, partition_number, StartAt::Earliest);
        requests.spawn(async move { (partition_number, timeout(OFFSETS_TIMEOUT, consumer.offsets()).await) });
    }
    let mut offsets_by_partition = vec![None; to_usize(partition_count)];
    for (partition_number, response) in requests.join_all().await {
        let Ok(Ok(Offsets { start, high_watermark, end, followers })) = response else { continue };
        let lag = followers
            .into_iter()
            .map(|(follower, follower_end)| (follower, end.value().saturating_sub(follower_end.value())))
            .collect();
        offsets_by_partition[to_usize(partition_number)] =
            Some(PartitionOffsets { start, high_watermark, end, lag });
    }
    Ok(offsets_by_partition)
}
