//! Draws the configuration of a member, and checks its validation against the documented limits.

use core::ops::RangeInclusive;
use core::time::Duration;

use rivven_cluster::rng::Stream;
use rivven_cluster::swim::{Caution, Config, IdConflictPolicy, METADATA_MAX, Timing};

use crate::components::swim::world::{address_of, id_of_slot};
use crate::kit::runtime::choice::pick;

// The documented limits of a configuration.
const DATAGRAM_MAX_RANGE: RangeInclusive<usize> = 512..=65_000;
const PERIOD_MIN: Duration = Duration::from_millis(10);
/// Maximum number of members that relay an indirect probe.
const HELPERS_MAX: usize = 64;

/// Draws configurations for the member in slot 0 until one is valid. The values lie on both sides of each limit.
pub(super) fn random_config(rng: &mut Stream) -> Config {
    let boot_number = 1;
    let policies = [IdConflictPolicy::KeepNewest, IdConflictPolicy::KeepOldest, IdConflictPolicy::Report];
    loop {
        let caution = Caution {
            awareness: rng.chance(2, 3),
            confirmation: rng.chance(2, 3),
            buddy: rng.chance(2, 3),
            stall: rng.chance(2, 3),
            stream_ping: rng.chance(2, 3),
            doubt: rng.chance(2, 3),
        };
        let config = Config {
            timing: random_timing(rng),
            caution,
            metadata: vec![1; *pick(rng, &[0, 64, METADATA_MAX, METADATA_MAX + 1])],
            id_conflict: *pick(rng, &policies),
            datagram_max: *pick(rng, &[511, 512, 1160, 65_000, 65_001]),
            members_max: *pick(rng, &[0, 4, 100, usize::MAX, usize::MAX]),
            ..Config::new(id_of_slot(0), "swim".parse().expect("a name"), address_of(0), boot_number)
        };
        let timing = config.timing;
        let has_valid_sizes =
            config.metadata.len() <= METADATA_MAX && DATAGRAM_MAX_RANGE.contains(&config.datagram_max);
        let has_valid_times = timing.period >= PERIOD_MIN
            && !timing.probe_timeout.is_zero()
            && timing.probe_timeout < timing.period;
        let is_valid = has_valid_sizes && has_valid_times && timing.helpers <= HELPERS_MAX;
        assert_eq!(config.validate().is_ok(), is_valid, "validation of {timing:?} and the sizes");
        if is_valid {
            return config;
        }
    }
}

fn random_timing(rng: &mut Stream) -> Timing {
    let period = Duration::from_millis(*pick(rng, &[9, 10, 1000, 1000]));
    // Draws one of the given multiples of the period, or rarely `Duration::MAX`, which stands for "never" or "forever".
    let mut random_duration = |period_counts: &[u32]| {
        if rng.chance(1, 32) { Duration::MAX } else { period * *pick(rng, period_counts) }
    };
    Timing {
        period,
        gossip_interval: random_duration(&[1, 10]) / 5,
        recently_dead: random_duration(&[0, 30]),
        sync_interval: random_duration(&[1, 30]),
        heal_interval: random_duration(&[1, 5]),
        retention: random_duration(&[0, 1, 20]),
        suspicion_min: {
            let timeout = random_duration(&[0, 3]);
            rng.chance(1, 3).then_some(timeout)
        },
        probe_timeout: period * *pick(rng, &[0, 1, 3, 4]) / 4,
        helpers: *pick(rng, &[0, 1, 3, HELPERS_MAX, HELPERS_MAX + 1]),
        suspicion_alpha: *pick(rng, &[0, 4, 8]),
        suspicion_beta: *pick(rng, &[0, 2, 6]),
        retransmit: *pick(rng, &[0, 4, 64]),
        gossip_fanout: *pick(rng, &[0, 1, 3]),
    }
}
