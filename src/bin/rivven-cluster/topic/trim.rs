//! `topic trim`: deletes the records of a partition before an offset.

use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::client::{ConsumeFailure, Consumer, StartAt};
use rivven_cluster::id::Offset;
use rivven_cluster::proto::partition::replicas::io::PartitionRequestError;

use crate::access::Access;
use crate::output::Failure;

pub async fn trim(access: &Access, name: &str, partition: u32, before: u64) -> Result<(), Failure> {
    let (client, manager) = access.partitions().await?;
    let count = manager.partitions(name)?;
    if partition >= count {
        return Err(Failure(format!("topic {name} has no partition {partition}, only 0 to {}", count - 1)));
    }
    let mut consumer = Consumer::new(Arc::new(manager), name, partition, StartAt::Earliest);
    let start = match consumer.delete_before(Offset::new(before)).await {
        Err(ConsumeFailure::Refused(PartitionRequestError::Malformed(_))) => {
            let next = after_damage(&mut consumer, before).await?;
            return Err(Failure(format!(
                "offset {before} is in a damaged batch, and nothing was deleted: use `--before {next}` to delete that batch, too"
            )));
        }
        Err(ConsumeFailure::TooLate(reason)) => {
            return Err(Failure(format!(
                "the deletion is not committed, and may or may not take effect: repeat it; last reason: {reason}"
            )));
        }
        deleted => deleted?,
    };
    println!("partition {partition} of topic {name} starts at offset {start}");
    client.close();
    Ok(())
}

/// Returns the offset after the damaged records that contain `damaged`.
async fn after_damage(consumer: &mut Consumer, mut damaged: u64) -> Result<u64, Failure> {
    let (mut intact, mut step) = (consumer.offsets().await?.high_watermark.value(), 1_u64);
    // The steps grow from the damage on, so that the search does not end at a later one.
    while damaged + 1 < intact {
        let next = damaged.saturating_add(step).min(damaged.midpoint(intact));
        consumer.seek(StartAt::Offset(Offset::new(next)));
        match consumer.next_batches(Duration::ZERO).await {
            Err(ConsumeFailure::Damaged { .. }) => damaged = next,
            read => intact = read.map(|_| next)?,
        }
        step = step.saturating_mul(2);
    }
    Ok(intact)
}
