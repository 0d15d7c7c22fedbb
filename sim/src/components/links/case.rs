//! The link, the transfer and the neighbor that a seed stands for.

use core::fmt;
use core::time::Duration;

use rivven_cluster::primitives::{saturating_u64, to_usize};
use rivven_cluster::rng::Seed;

/// Number of cases without random draws: all combinations of a transfer, a partition count, a round trip and a bandwidth.
pub const FIXED_CASE_COUNT: u64 = 36;
/// Bytes of a producer's full batch.
pub(super) const BATCH_BYTES: u64 = 256 * 1024;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Transfer {
    Produce,
    Consume,
    CatchUp,
}

/// A noisy or sensitive neighbor: another user of the client's `PartitionManager`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Neighbor {
    /// Writes and reads single records, one of which is large.
    Quiet,
    /// Writes to partitions with too few in-sync replicas.
    OutOfSync,
    /// Writes to partitions on node 2, whose disk is full.
    Overloaded,
    /// Joins a group with a backlog in this many partitions, and never asks for records.
    Stalled(u32),
}

/// The parameters of one run.
#[derive(Clone, Copy, Debug)]
pub struct Case {
    pub(super) transfer: Transfer,
    pub(super) partition_count: u32,
    pub(super) bandwidth_mbits: u64,
    pub(super) round_trip: Duration,
    pub(super) record_bytes: u64,
    /// Longest time for which a packet waits in the link's queue.
    pub(super) queue_delay_max: Duration,
    pub(super) neighbor: Option<Neighbor>,
    /// Whether the node that catches up has had other records at the same offsets.
    pub(super) has_diverged: bool,
}

impl Case {
    /// Returns the case of a seed.
    #[must_use]
    pub fn from_seed(seed: u64) -> Case {
        // Each digit of the fixed case's number, in a mixed radix, selects the value of one dimension.
        let mut remaining_digits = to_usize(seed % FIXED_CASE_COUNT);
        let mut next_digit = |base| {
            let digit = remaining_digits % base;
            remaining_digits /= base;
            digit
        };
        let fixed_case = Case {
            transfer: [Transfer::Produce, Transfer::Consume, Transfer::CatchUp][next_digit(3)],
            partition_count: [1, 64][next_digit(2)],
            round_trip: Duration::from_millis([200, 2][next_digit(2)]),
            bandwidth_mbits: [2, 20, 200][next_digit(3)],
            record_bytes: 1000,
            queue_delay_max: Duration::from_millis(50),
            neighbor: None,
            has_diverged: false,
        };
        let mut rng = Seed::new(seed).stream("link", 0);
        let round_trip = Duration::from_millis(rng.between(2, 201));
        // Records have 1 to 64 KB, and the queue holds 10 ms to about 5 s.
        let record_bytes = 1000 << rng.below(7);
        let queue_delay_max = Duration::from_millis(10 << rng.below(10));
        let prefers_noisy_neighbor = rng.chance(1, 2);
        let neighbor = match (fixed_case.transfer, prefers_noisy_neighbor) {
            (Transfer::CatchUp, _) => None,
            (Transfer::Produce, true) if fixed_case.partition_count == 1 => Some(Neighbor::Overloaded),
            (Transfer::Produce, true) => Some(Neighbor::OutOfSync),
            (Transfer::Consume, true) if fixed_case.bandwidth_mbits == 200 => Some(Neighbor::Stalled(400)),
            // On the slowest link, one batch of these larger partitions takes several seconds.
            (Transfer::Consume, true) if fixed_case.bandwidth_mbits == 2 => Some(Neighbor::Stalled(80)),
            (Transfer::Produce | Transfer::Consume, _) => Some(Neighbor::Quiet),
        };
        let has_diverged =
            fixed_case.transfer == Transfer::CatchUp && fixed_case.partition_count == 1 && rng.chance(2, 3);
        let random_case =
            Case { round_trip, record_bytes, queue_delay_max, neighbor, has_diverged, ..fixed_case };
        if seed <= FIXED_CASE_COUNT { fixed_case } else { random_case }
    }

    /// Returns the number of records in each partition. A transfer lasts long enough to make up for its slow start.
    pub(super) fn records_per_partition(&self) -> u64 {
        // The transfer lasts at least a second and 45 round trips, and has at least 6 MB.
        let duration_millis = 1000 + 45 * saturating_u64(self.round_trip.as_millis());
        // In a round, each partition transfers one full batch.
        let rounds_min = if self.neighbor == Some(Neighbor::Quiet) { 3 } else { 0 };
        let bytes =
            (self.bytes_per_milli() * duration_millis).max(6_000_000).max(self.round_bytes() * rounds_min);
        bytes.div_ceil(self.record_bytes * u64::from(self.partition_count))
    }

    /// Returns the bandwidth of the link in bytes per millisecond.
    pub(super) fn bytes_per_milli(&self) -> u64 {
        self.bandwidth_mbits * 125
    }

    /// Returns the bytes of one full batch of each partition.
    pub(super) fn round_bytes(&self) -> u64 {
        BATCH_BYTES * u64::from(self.partition_count)
    }

    pub(super) fn payload_bytes(&self) -> u64 {
        self.records_per_partition() * self.record_bytes * u64::from(self.partition_count)
    }

    /// Returns the percentage of the link that a transfer must fill. If its queue is very short, each loss leaves the link idle.
    pub(super) fn utilization_percent_min(&self) -> u64 {
        if self.queue_delay_max <= Duration::from_millis(20) { 50 } else { 70 }
    }

    /// Returns the time in which a restarted node is dialled again, registers, and receives its first batches.
    pub(super) fn restart_timeout(&self) -> Duration {
        Duration::from_secs(2) + self.round_trip * 15 + self.transmission_time(512 * 1024)
    }

    /// Returns the time that this many bytes take on the link.
    pub(super) fn transmission_time(&self, bytes: u64) -> Duration {
        Duration::from_micros(bytes * 8 / self.bandwidth_mbits)
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Case {
            transfer,
            partition_count: partitions,
            bandwidth_mbits: mbits,
            round_trip,
            record_bytes,
            queue_delay_max,
            neighbor,
            has_diverged,
        } = self;
        write!(
            f,
            "{transfer:?}, {partitions} partitions, {mbits} Mbit/s, round trip {round_trip:?}, queue {queue_delay_max:?}, records of {record_bytes} bytes"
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
