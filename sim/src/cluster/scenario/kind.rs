//! Kinds of runs, and how a *sweep*, which runs many seeds, divides its CPU time among them.
//!
//! Most bugs need three nodes and a few events (Yuan et al., OSDI 2014), and many small runs find them soonest. Other bugs
//! need lasting faults, a cluster operation, redb, or an unusually large cluster. The seed determines the kind.
//!
//! | Kind | Description | Per 1,000 pure seeds | Per 1,000 turmoil seeds |
//! |---|---|---|---|
//! | short | about 8 s of faults; one in twelve then idles for 17 s, and restarts all nodes | 620 | 330 |
//! | lasting | a short run after which a minority stays slow, full, hung, replaying, cut off or down, often as the leader | 110 | 100 |
//! | graceful | a rolling restart, an upgrade or a change of size, and some leadership transfers, without any fault | 55 | 140 |
//! | long | about 41 s of faults, and recovery phases of full length | 5 | 20 |
//! | operation | about 20 s of faults, with a cluster operation | 75 | 110 |
//! | maintenance | a short run with one kind of maintenance | 100 | 200 |
//! | everything | a short run with all workloads, constant reassignments and three kinds of maintenance | 6 | 30 |
//! | redb | a short run on redb | 28 | 70 |
//! | large | 20 to 30 nodes, 1,500 to 3,000 partitions, or 100,000 to 300,000 log entries | 1 | 0 |
//!
//! The *pure world* drives sans-IO nodes, and the *turmoil world* runs them over QUIC. In the pure world, seeds below 4 are
//! always long. Besides its kind, a run has a [`Scale`].

use rivven_cluster::rng::Stream;

use super::WorldKind;

/// Kind of a run.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub enum Kind {
    /// A few seconds of faults.
    Short,
    /// A short run, after which the faults of a minority last while the other nodes must serve.
    Lasting,
    /// A procedure of the operations manual without any fault.
    Graceful,
    /// Many faults, and long quiet phases after them.
    Long,
    /// An operation on the whole cluster, among other faults.
    Operation,
    /// A short run whose log is stored in redb.
    Redb,
    /// A cluster with many nodes, many partitions or a long log.
    Large,
    /// A short run with one procedure of the operations manual, or with a fault that only a repair or an operator ends.
    Maintenance,
    /// A short run with all features and several cluster operations.
    Everything,
}

/// How much a run does at once.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Scale {
    /// Mostly three or four nodes, one workload beside a few clients, and a light load after the faults.
    Small,
    /// A small run that resembles production: the default timings and limits, a state machine with only the required
    /// methods, and often a node at a distant site under a steady load. Only short, lasting and graceful runs have this
    /// scale.
    Ordinary,
    /// Up to eight nodes, and any mix of workloads at full load. It costs five times as much, and gets 4 % of the seeds.
    Full,
}

impl Scale {
    pub(super) fn draw(kind: Kind, rng: &mut Stream) -> Scale {
        let full_percent = 4;
        let ordinary_percent = match kind {
            Kind::Short => 8,
            Kind::Lasting => 10,
            Kind::Graceful => 30,
            Kind::Long
            | Kind::Operation
            | Kind::Redb
            | Kind::Large
            | Kind::Maintenance
            | Kind::Everything => 0,
        };
        let percentile = rng.below(100);
        if kind == Kind::Large || percentile < full_percent {
            Scale::Full
        } else if percentile < full_percent + ordinary_percent {
            Scale::Ordinary
        } else {
            Scale::Small
        }
    }
}

/// Sum of the weights of each world.
const TOTAL_WEIGHT: u64 = 1000;

/// Number of runs of each kind in a thousand seeds of the pure world.
const PURE_WEIGHTS: [(Kind, u64); 9] = [
    (Kind::Short, 620),
    (Kind::Lasting, 110),
    (Kind::Graceful, 55),
    (Kind::Long, 5),
    (Kind::Operation, 75),
    (Kind::Redb, 28),
    (Kind::Large, 1),
    (Kind::Maintenance, 100),
    (Kind::Everything, 6),
];
/// Number of runs of each kind in a thousand seeds of the turmoil world, which has no large clusters.
const TURMOIL_WEIGHTS: [(Kind, u64); 8] = [
    (Kind::Short, 330),
    (Kind::Lasting, 100),
    (Kind::Graceful, 140),
    (Kind::Long, 20),
    (Kind::Operation, 110),
    (Kind::Redb, 70),
    (Kind::Maintenance, 200),
    (Kind::Everything, 30),
];

/// In the pure world, this many seeds from 0 on are long runs, so that an example that runs the first seeds does real work.
pub const LONG_SEED_COUNT: u64 = 4;

/// Number of variants of each kind of run. A *variant* is a number that selects a case of the kind, such as which operation runs.
pub const VARIANT_COUNT: u64 = 1000;
const FIRST_VARIANT: u64 = 0;

/// The fractional part of the golden ratio, as a fixed-point number with 64 bits.
const GOLDEN_RATIO_FRACTION: u64 = 0x9E37_79B9_7F4A_7C15;

impl Kind {
    /// Returns `(kind, variant)` for a seed. The variant is below [`VARIANT_COUNT`], and all variants are equally frequent.
    #[must_use]
    pub fn with_variant_for_seed(seed: u64, world: WorldKind) -> (Kind, u64) {
        if world == WorldKind::Pure && seed < LONG_SEED_COUNT {
            return (Kind::Long, FIRST_VARIANT);
        }
        // Fibonacci hashing spreads each kind evenly over any range of seeds, and over the shards of a sweep. The upper
        // 32 bits of the hash are a fixed-point fraction, which is scaled to a position below `position_count`.
        let position_count = TOTAL_WEIGHT * VARIANT_COUNT;
        let fraction = seed.wrapping_mul(GOLDEN_RATIO_FRACTION) >> 32;
        let mut position = (fraction * position_count) >> 32;
        let weights: &[(Kind, u64)] = if world == WorldKind::Pure { &PURE_WEIGHTS } else { &TURMOIL_WEIGHTS };
        // The kinds occupy consecutive ranges of positions, in which each variant has `weight` positions.
        for (kind, weight) in weights {
            let range_length = weight * VARIANT_COUNT;
            if position < range_length {
                let variant = position / weight;
                return (*kind, variant);
            }
            position -= range_length;
        }
        // Not reached, because the weights add up to `TOTAL_WEIGHT`.
        (Kind::Short, FIRST_VARIANT)
    }

    /// Returns `true` if the faults of this kind of run end after a few seconds.
    #[must_use]
    pub fn has_short_fault_phase(self) -> bool {
        !matches!(self, Kind::Long | Kind::Operation | Kind::Large)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn the_runs_of_a_kind_are_spread_over_its_variants() {
        let operations = (0..1000).map(|seed| Kind::with_variant_for_seed(seed, WorldKind::Pure));
        let operations = operations.filter(|(kind, _)| *kind == Kind::Operation);
        let tenths: Vec<u64> = operations.map(|(_, variant)| variant * 10 / VARIANT_COUNT).collect();
        assert!(
            (0..10).all(|tenth| tenths.iter().filter(|found| **found == tenth).count() >= 3),
            "{tenths:?}"
        );
    }

    #[test]
    fn each_kind_is_spread_over_the_seeds_and_over_the_shards() {
        for (from, step) in [(0, 1), (1_797_952_789_522, 1), (3, 4), (7, 10), (1, 64)] {
            let mut counts: BTreeMap<Kind, u64> = BTreeMap::new();
            for number in 0..1000 {
                *counts
                    .entry(Kind::with_variant_for_seed(from + number * step, WorldKind::Pure).0)
                    .or_default() += 1;
            }
            for (kind, count) in PURE_WEIGHTS {
                let found = counts.get(&kind).copied().unwrap_or_default();
                assert!(found.abs_diff(count) <= 12, "{found} of {kind:?}, from {from} in steps of {step}");
            }
        }
        assert!(PURE_WEIGHTS.iter().chain(&TURMOIL_WEIGHTS).map(|(_, count)| count).sum::<u64>() == 2000);
    }
}
