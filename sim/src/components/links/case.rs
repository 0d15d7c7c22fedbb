//! Derives the parameters of a run from its seed: the link, the transfer, and other traffic of the client.
//!
//! Nodes 1 and 2, which lead the partitions, are on the *near* side of the link. Node 3 and the client are on the *far* side.

use core::fmt;
use core::time::Duration;

use rivven_cluster::primitives::{saturating_u64, to_usize};
use rivven_cluster::rng::Seed;

use crate::components::wire::Direction;

/// Number of cases without random draws: all combinations of a transfer, a partition count, a round trip and a bandwidth.
pub const FIXED_CASE_COUNT: u64 = 36;
/// Minimum size of a transfer.
const PAYLOAD_BYTES_MIN: u64 = 6_000_000;
/// Number of round trips that a transfer lasts at least, plus one second, so that its slow start hardly affects the throughput.
const ROUND_TRIPS_MIN: u32 = 45;
/// Bytes of a producer's full batch.
pub(super) const BATCH_BYTES: u64 = 256 * 1024;

/// The traffic whose throughput is measured.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Transfer {
    /// The far client writes to the near nodes.
    Produce,
    /// The far client reads from the near nodes.
    Consume,
    /// The far node replicates from the near nodes after a restart.
    CatchUp,
}

/// Another user of the client's `PartitionManager`. The transfer must not delay the quiet one, and the noisy others must not
/// slow the transfer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Neighbor {
    /// Writes and reads single records, one of which is large.
    Quiet,
    /// Writes to partitions with too few in-sync replicas.
    OutOfSync,
    /// Writes to partitions on node 2, whose disk is full.
    Overloaded,
    /// Joins a consumer group with a backlog in this many partitions, and never asks for records.
    Stalled(u32),
}

/// The parameters of one run.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub(super) transfer: Transfer,
    pub(super) partition_count: u32,
    /// Bandwidth of the link in Mbit/s.
    pub(super) bandwidth_mbps: u64,
    pub(super) round_trip: Duration,
    pub(super) record_bytes: u64,
    /// Longest time for which a packet waits in the link's queue.
    pub(super) queue_delay_max: Duration,
    pub(super) neighbor: Option<Neighbor>,
    /// Whether the node that catches up has had other records at the same offsets.
    pub(super) has_far_node_diverged: bool,
}

impl Case {
    /// Returns the case of a seed.
    #[must_use]
    pub fn from_seed(seed: u64) -> Case {
        let fixed_case = Case::fixed(seed % FIXED_CASE_COUNT);
        // Seeds are counted from 1, so the first `FIXED_CASE_COUNT` of them cover each fixed case once.
        if seed <= FIXED_CASE_COUNT { fixed_case } else { fixed_case.randomized(Seed::new(seed)) }
    }

    fn fixed(case_number: u64) -> Case {
        // Each digit of the number, in a mixed radix, selects the value of one dimension.
        let mut remaining_digits = to_usize(case_number);
        let mut next_digit = |base| {
            let digit = remaining_digits % base;
            remaining_digits /= base;
            digit
        };
        Case {
            transfer: [Transfer::Produce, Transfer::Consume, Transfer::CatchUp][next_digit(3)],
            partition_count: [1, 64][next_digit(2)],
            round_trip: Duration::from_millis([200, 2][next_digit(2)]),
            bandwidth_mbps: [2, 20, 200][next_digit(3)],
            record_bytes: 1000,
            queue_delay_max: Duration::from_millis(50),
            neighbor: None,
            has_far_node_diverged: false,
        }
    }

    /// Keeps the transfer, the partition count and the bandwidth, and draws the other parameters.
    fn randomized(self, seed: Seed) -> Case {
        let mut rng = seed.stream("link", 0);
        let round_trip = Duration::from_millis(rng.between(2, 201));
        // Each value is its minimum times a power of two: records have 1 to 64 KB, and the queue holds 10 ms to about 5 s.
        let record_bytes = 1000 << rng.below(7);
        let queue_delay_max = Duration::from_millis(10 << rng.below(10));
        let prefers_noisy_neighbor = rng.chance(1, 2);
        let neighbor = match (self.transfer, prefers_noisy_neighbor) {
            (Transfer::CatchUp, _) => None,
            // Node 2 leads no partition of this transfer, so its disk may be full.
            (Transfer::Produce, true) if self.partition_count == 1 => Some(Neighbor::Overloaded),
            (Transfer::Produce, true) => Some(Neighbor::OutOfSync),
            // On the fastest link, the stalled member's backlog is spread over 400 partitions.
            (Transfer::Consume, true) if self.bandwidth_mbps == 200 => Some(Neighbor::Stalled(400)),
            // Fewer partitions share the same backlog, so a batch is larger, and takes seconds on the slowest link.
            (Transfer::Consume, true) if self.bandwidth_mbps == 2 => Some(Neighbor::Stalled(80)),
            (Transfer::Produce | Transfer::Consume, _) => Some(Neighbor::Quiet),
        };
        let has_diverged =
            self.transfer == Transfer::CatchUp && self.partition_count == 1 && rng.chance(2, 3);
        Case {
            round_trip,
            record_bytes,
            queue_delay_max,
            neighbor,
            has_far_node_diverged: has_diverged,
            ..self
        }
    }

    /// Returns the direction in which the records of the transfer cross the link.
    pub(super) fn record_direction(&self) -> Direction {
        if self.transfer == Transfer::Produce { Direction::ToNear } else { Direction::ToFar }
    }

    /// Returns the number of records in each partition.
    pub(super) fn records_per_partition(&self) -> u64 {
        let duration_min = Duration::from_secs(1) + self.round_trip * ROUND_TRIPS_MIN;
        let bytes_in_duration = self.bytes_per_milli() * saturating_u64(duration_min.as_millis());
        let mut payload_bytes = bytes_in_duration.max(PAYLOAD_BYTES_MIN);
        // The quiet neighbor begins some of its calls only after one batch per partition. Three batches leave it time for them.
        if self.neighbor == Some(Neighbor::Quiet) {
            payload_bytes = payload_bytes.max(3 * self.one_batch_per_partition_bytes());
        }
        payload_bytes.div_ceil(self.record_bytes * u64::from(self.partition_count))
    }

    /// Returns the number of records in all partitions.
    pub(super) fn record_count(&self) -> u64 {
        self.records_per_partition() * u64::from(self.partition_count)
    }

    /// Returns the bandwidth of the link in bytes per millisecond.
    pub(super) fn bytes_per_milli(&self) -> u64 {
        self.bandwidth_mbps * 1000 / 8
    }

    /// Returns the bytes of one full batch for each partition.
    pub(super) fn one_batch_per_partition_bytes(&self) -> u64 {
        BATCH_BYTES * u64::from(self.partition_count)
    }

    /// Returns the total size of the values of all records.
    pub(super) fn payload_bytes(&self) -> u64 {
        self.record_count() * self.record_bytes
    }

    /// Returns the percentage of the link that a transfer must fill. If its queue is very short, each loss leaves the link idle.
    pub(super) fn utilization_percent_min(&self) -> u64 {
        if self.queue_delay_max <= Duration::from_millis(20) { 50 } else { 70 }
    }

    /// Returns the time in which a restarted node is dialled again, registers, and receives its first batches.
    pub(super) fn restart_timeout(&self) -> Duration {
        Duration::from_secs(2) + self.round_trip * 15 + self.transmission_time(2 * BATCH_BYTES)
    }

    /// Returns the time that this many bytes take on the link.
    pub(super) fn transmission_time(&self, bytes: u64) -> Duration {
        // 1 Mbit/s is one bit per microsecond.
        Duration::from_micros(bytes * 8 / self.bandwidth_mbps)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Case {
            transfer,
            partition_count,
            bandwidth_mbps,
            round_trip,
            record_bytes,
            queue_delay_max,
            neighbor,
            has_far_node_diverged: has_diverged,
        } = self;
        write!(
            f,
            "{transfer:?}, {partition_count} partitions, {bandwidth_mbps} Mbit/s, round trip {round_trip:?}, queue {queue_delay_max:?}, records of {record_bytes} bytes"
        )?;
        if *has_diverged {
            f.write_str(", after an unclean election")?;
        }
        if let Some(neighbor) = neighbor {
            write!(f, ", neighbor {neighbor:?}")?;
        }
        Ok(())
    }
}
