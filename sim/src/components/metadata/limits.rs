//! Checks the limits on the controller's settings and on the size of the metadata.

use core::time::Duration;

use rivven_cluster::id::PartitionId;
use rivven_cluster::partition::controller::Settings;
use rivven_cluster::partition::metadata::{Command, PARTITIONS_ACCEPTED, PARTITIONS_MAX, PlanPart, Refusal};
use rivven_cluster::partition::planner::Change;
use rivven_cluster::partition::planner::steps::Limits;
use rivven_cluster::partition::planning::{self, AssignError};
use rivven_cluster::rng::Stream;

use super::commands::random_below;
use super::log::Log;

/// Draws settings, which must pass the validation exactly if they are valid.
pub(super) fn check_settings(rng: &mut Stream) {
    // The limits on concurrent reassignments.
    let limits = Limits { per_node: random_below(rng, 3), total: random_below(rng, 3) };
    let heartbeat_interval = random_duration(rng, 3);
    let fence_delay = random_duration(rng, 6);
    let silence_max = random_duration(rng, 9);
    let settings = Settings {
        beat_interval: heartbeat_interval,
        fence_delay,
        silence_max,
        limits,
        ..Settings::default()
    };
    // The comparison is in nanoseconds, because doubling `Duration::MAX` would overflow.
    let has_valid_times = !heartbeat_interval.is_zero()
        && 2 * heartbeat_interval.as_nanos() <= fence_delay.as_nanos()
        && fence_delay <= silence_max;
    let is_valid = has_valid_times && limits.per_node > 0 && limits.total > 0;
    assert_eq!(settings.validate().is_ok(), is_valid, "{settings:?}");
}

/// Draws a number of seconds below `seconds_bound`, or rarely the longest duration.
fn random_duration(rng: &mut Stream, seconds_bound: u64) -> Duration {
    if rng.chance(1, 32) { Duration::MAX } else { Duration::from_secs(rng.below(seconds_bound)) }
}

/// Requests a number of partitions at or just above a limit. The assignments are empty, so no request succeeds.
pub(super) fn check_partition_count_limits(rng: &mut Stream, log: &Log) {
    let Some((topic, topic_record)) = log.metadata.topics().next() else { return };
    let mut metadata = log.metadata.clone();
    // A leader accepts new commands up to `PARTITIONS_ACCEPTED`. A command in the log is applied up to `PARTITIONS_MAX`.
    let partition_limit = if rng.chance(1, 4) { PARTITIONS_ACCEPTED } else { PARTITIONS_MAX };
    let total_count = partition_limit + random_below::<usize>(rng, 2);
    let added_count = total_count - metadata.partitions();
    let exceeds_max = total_count > PARTITIONS_MAX;

    // Add the partitions to a topic. `judge` is the leader's check before it proposes a command, and `replay` applies one.
    let first_new_partition = u32::try_from(topic_record.partitions.len()).expect("a few");
    let command = Command::AddPartitions {
        topic,
        from: first_new_partition,
        assignments: vec![Vec::new(); added_count],
    };
    assert_eq!(metadata.judge(&command).is_err(), total_count > PARTITIONS_ACCEPTED);
    let (result, _deltas) = metadata.replay(log.last_index.next(), &command);
    assert_eq!(matches!(result, Err(Refusal::TooManyPartitions(_))), exceeds_max);

    // Assign the partitions of a new topic. No cluster has enough nodes for this factor, so nothing is ever planned.
    let first_partition = 0;
    let partition_count = added_count.try_into().expect("near the limit");
    let replication_factor = u16::MAX;
    let result = planning::assign(&metadata, "large", (first_partition, partition_count), replication_factor);
    assert_eq!(matches!(result, Err(AssignError::TooMany(_))), exceeds_max);

    // Submit a reassignment plan with as many changes as there would be partitions.
    let change = Change { partition: PartitionId { topic, number: 0 }, from: Vec::new(), to: Vec::new() };
    let part = PlanPart::First { last: metadata.last_plan() };
    let command = Command::SubmitPlan { part, changes: vec![change; total_count], is_last: true };
    let (result, _deltas) = metadata.replay(log.last_index.next(), &command);
    assert_eq!(result == Err(Refusal::PlanTooLarge), exceeds_max);
    assert_eq!(metadata, log.metadata, "a rejected command changed the metadata");
}
