//! `topic trim`: deletes the records of a partition before an offset.

use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::client::{ConsumeFailure, Consumer, StartAt};
use rivven_cluster::id::Offset;
use rivven_cluster::proto::partition::replicas::io::PartitionRequestError;

use crate::access::Access;
use crate::output::Failure;

/// Maximum number of offsets that are tried in search of the end of damaged records.
const PROBES_MAX: usize = 10_000;

pub async fn trim(access: &Access, name: &str, partition: u32, before: u64) -> Result<(), Failure> {
    let (client, manager) = access.partitions().await?;
    let count = manager.partitions(name)?;
    if partition >= count {
        return Err(Failure(format!("topic {name} has no partition {partition}, only 0 to {}", count - 1)));
    }
    let mut consumer = Consumer::new(Arc::new(manager), name, partition, StartAt::Earliest);
    let start = match consumer.delete_before(Offset::new(before)).await {
        Err(ConsumeFailure::Refused(PartitionRequestError::Malformed(_))) => {
            let advice = match after_damage(&mut consumer, before).await? {
                Some(next) => format!("use `--before {next}` to delete that batch, too"),
                None => "the leader's log names the first offset after the damage".to_owned(),
            };
            return Err(Failure(format!(
                "offset {before} is in a damaged batch, and nothing was deleted: {advice}"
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

/// Returns the offset after the damaged records that contain `damaged`, unless they are too many.
async fn after_damage(consumer: &mut Consumer, damaged: u64) -> Result<Option<u64>, Failure> {
    // A search in larger steps could pass intact records, and end at later damage.
    for next in (damaged..).skip(1).take(PROBES_MAX) {
        consumer.seek(StartAt::Offset(Offset::new(next)));
        match consumer.next_batches(Duration::ZERO).await {
            Err(ConsumeFailure::Damaged { .. }) => {}
            read => return Ok(read.map(|_| Some(next))?),
        }
    }
    Ok(None)
}
