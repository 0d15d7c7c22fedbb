//! The position at which `consume` starts, or to which `group reset` moves a group.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use rivven_cluster::client::{
    ConsumeFailure, Consumer, GroupPositions, PartitionManager, RecordPosition, StartAt,
};
use rivven_cluster::id::Offset;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

/// A position as given on the command line. It resolves to an offset in each partition.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Start {
    /// At the start of the log, at its end, or at an offset.
    At(StartAt),
    /// At the first record since this time.
    Time(SystemTime),
    /// This many records before the end.
    Last(u64),
}

impl Start {
    pub(super) fn parse(text: &str) -> Result<Start, String> {
        match text {
            "earliest" | "beginning" => return Ok(Start::At(StartAt::Earliest)),
            "latest" | "end" => return Ok(Start::At(StartAt::Latest)),
            _ => {}
        }
        if let Ok(offset) = text.parse() {
            return Ok(Start::At(StartAt::Offset(Offset::new(offset))));
        }
        if let Ok(time) = OffsetDateTime::parse(text, &Rfc3339) {
            return Ok(Start::Time(time.into()));
        }
        // A number without a unit, such as `1.5`, is more likely a mistyped offset than an age in seconds.
        let has_unit = text.ends_with(char::is_alphabetic);
        match crate::values::duration(text) {
            Ok(age) if has_unit => Ok(Start::from_age(age)),
            Ok(_) | Err(_) => Err(format!(
                "{text:?} is not a position: use `earliest`, `latest`, an offset, a time such as `2026-05-01T12:00:00Z`, or an age such as `15min`"
            )),
        }
    }

    fn from_age(age: Duration) -> Start {
        Start::Time(SystemTime::now().checked_sub(age).unwrap_or(SystemTime::UNIX_EPOCH))
    }

    /// Resolves this start to a position in one partition, which a group or a position file can store.
    pub(super) async fn position(
        self,
        manager: &Arc<PartitionManager>,
        topic: &str,
        partition_number: u32,
    ) -> Result<RecordPosition, ConsumeFailure> {
        let mut consumer = Consumer::new(manager.clone(), topic, partition_number, StartAt::Earliest);
        let start_at = self.resolve(&mut consumer).await?;
        // `find` only reads the partition, so it needs no group.
        let unused_group_name = "";
        GroupPositions::new(manager.clone(), unused_group_name, topic).find(partition_number, start_at).await
    }

    /// Converts a time or a record count to an offset in the consumer's partition. The consumer keeps its position.
    pub(super) async fn resolve(self, consumer: &mut Consumer) -> Result<StartAt, ConsumeFailure> {
        match self {
            Start::At(start_at) => Ok(start_at),
            Start::Time(time) => consumer.offset_at_time(time).await.map(StartAt::Offset),
            Start::Last(record_count) => {
                let offsets = consumer.offsets().await?;
                let first_offset = Offset::new(offsets.high_watermark.value().saturating_sub(record_count));
                Ok(StartAt::Offset(first_offset.max(offsets.start)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_is_an_offset_and_a_time_needs_a_zone_or_a_unit() {
        assert_eq!(Start::parse("15"), Ok(Start::At(StartAt::Offset(Offset::new(15)))));
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(86_400);
        assert_eq!(Start::parse("1970-01-02T02:00:00+02:00"), Ok(Start::Time(time)));
        let Ok(Start::Time(time)) = Start::parse("2h") else { panic!("an age is a time") };
        assert_eq!(time.elapsed().unwrap().as_secs() / 3600, 2);
        for wrong in ["1_000", "-5", "2026-05-01", "2026-05-01T12:00:00", "first", ""] {
            assert!(Start::parse(wrong).is_err(), "{wrong}");
        }
    }
}
