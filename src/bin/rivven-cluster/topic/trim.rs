//! `topic trim`: deletes the records of a partition before an offset.

use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::client::{ConsumeFailure, Consumer, StartAt};
use rivven_cluster::id::Offset;
use rivven_cluster::proto::partition::replicas::io::PartitionRequestError;

use crate::connection::ConnectionOptions;
use crate::output::Failure;
use crate::records::stall::{NeededPartitions, with_stall_notice};

/// The search for an intact batch lengthens its step by one offset for every this many damaged offsets that it has passed.
const STEP_GROWTH_DIVISOR: u64 = 16;

pub async fn trim(
    connection: &ConnectionOptions,
    topic_name: &str,
    partition: u32,
    trim_offset: u64,
) -> Result<(), Failure> {
    let (client, manager) = connection.open_partition_manager().await?;
    let partition_count = manager.partitions(topic_name)?;
    if partition >= partition_count {
        return Err(Failure(format!(
            "topic {topic_name} has no partition {partition}, only 0 to {}",
            partition_count - 1
        )));
    }
    let manager = Arc::new(manager);
    let needed_partitions =
        NeededPartitions { manager: &manager, topic: topic_name, only_partition: Some(partition) };
    let mut consumer = Consumer::new(manager.clone(), topic_name, partition, StartAt::Earliest);
    let deletion = consumer.delete_before(Offset::new(trim_offset));
    let new_start = match with_stall_notice(deletion, || needed_partitions.describe_write_stall()).await {
        // The leader cannot read the batch at `trim_offset` from its disk.
        Err(ConsumeFailure::Refused(PartitionRequestError::Malformed(_))) => {
            let intact_offset = first_offset_after_damage(&mut consumer, trim_offset).await?;
            // Beyond this distance, the search no longer probes every offset.
            let may_have_skipped_batches = intact_offset.saturating_sub(trim_offset) > STEP_GROWTH_DIVISOR;
            let caution = if may_have_skipped_batches {
                "; a few intact batches may lie before it, and the leader's log names the end of each damaged one"
            } else {
                ""
            };
            return Err(Failure(format!(
                "offset {trim_offset} is in a damaged batch, and nothing was deleted: use `--before {intact_offset}` to delete all records before the intact ones at that offset{caution}"
            )));
        }
        Err(ConsumeFailure::TooLate(reason)) => {
            return Err(Failure(format!(
                "the deletion is not committed, and may or may not take effect: repeat it; last reason: {reason}"
            )));
        }
        result => result?,
    };
    println!("partition {partition} of topic {topic_name} starts at offset {new_start}");
    client.close();
    Ok(())
}

/// Returns the first offset of an intact batch after `damaged_offset`, or the high watermark.
async fn first_offset_after_damage(consumer: &mut Consumer, damaged_offset: u64) -> Result<u64, Failure> {
    // `low` is always in a damaged batch, and `high` is in an intact one or at the high watermark.
    let mut low = damaged_offset;
    let mut high = consumer.offsets().await?.high_watermark.value();
    while low + 1 < high {
        // Plain bisection could jump over many intact records into a later damaged range, so the step is limited.
        let step = 1 + (low - damaged_offset) / STEP_GROWTH_DIVISOR;
        let probe_offset = (low + step).min(low.midpoint(high));
        consumer.seek(StartAt::Offset(Offset::new(probe_offset)));
        let fetch_wait = Duration::ZERO;
        match consumer.next_batches(fetch_wait).await {
            Err(ConsumeFailure::Damaged { .. }) => low = probe_offset,
            Err(failure) => return Err(failure.into()),
            Ok(_) => high = probe_offset,
        }
    }
    Ok(high)
}
