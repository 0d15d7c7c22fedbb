//! Draws the configuration of a member, and checks its validation against the documented limits.

use core::time::Duration;

use rivven_cluster::rng::Stream;
use rivven_cluster::swim::{Caution, Config, IdConflictPolicy, METADATA_MAX, Timing};

use crate::components::swim::world::{address_of, id_of};
use crate::kit::runtime::choice::pick;

/// Draws a valid configuration for the first slot.
pub(super) fn draw(draws: &mut Stream) -> Config {
    let policies = [IdConflictPolicy::KeepNewest, IdConflictPolicy::KeepOldest, IdConflictPolicy::Report];
    loop {
        let caution = Caution {
            awareness: draws.chance(2, 3),
            confirmation: draws.chance(2, 3),
            buddy: draws.chance(2, 3),
            stall: draws.chance(2, 3),
            stream_ping: draws.chance(2, 3),
            doubt: draws.chance(2, 3),
        };
        let config = Config {
            timing: draw_timing(draws),
            caution,
            metadata: vec![1; *pick(draws, &[0, 64, METADATA_MAX, METADATA_MAX + 1])],
            id_conflict: *pick(draws, &policies),
            datagram_max: *pick(draws, &[511, 512, 1160, 65_000, 65_001]),
            members_max: *pick(draws, &[0, 4, 100, usize::MAX, usize::MAX]),
            ..Config::new(id_of(0), "swim".parse().expect("a name"), address_of(0), 1)
        };
        let timing = config.timing;
        let has_valid_sizes =
            config.metadata.len() <= METADATA_MAX && (512..=65_000).contains(&config.datagram_max);
        let has_valid_times = timing.period >= Duration::from_millis(10)
            && (Duration::from_nanos(1)..timing.period).contains(&timing.probe_timeout);
        let is_valid = has_valid_sizes && has_valid_times && timing.helpers <= 64;
        assert_eq!(config.validate().is_ok(), is_valid, "validation of {timing:?} and the sizes");
        if is_valid {
            return config;
        }
    }
}

fn draw_timing(draws: &mut Stream) -> Timing {
    let period = Duration::from_millis(*pick(draws, &[9, 10, 1000, 1000]));
    // An application writes `Duration::MAX` for "never" or "forever".
    let mut periods =
        |counts: &[u32]| if draws.chance(1, 32) { Duration::MAX } else { period * *pick(draws, counts) };
    Timing {
        period,
        gossip_interval: periods(&[1, 10]) / 5,
        recently_dead: periods(&[0, 30]),
        sync_interval: periods(&[1, 30]),
        heal_interval: periods(&[1, 5]),
        retention: periods(&[0, 1, 20]),
        suspicion_min: {
            let least = periods(&[0, 3]);
            draws.chance(1, 3).then_some(least)
        },
        probe_timeout: period * *pick(draws, &[0, 1, 3, 4]) / 4,
        helpers: *pick(draws, &[0, 1, 3, 64, 65]),
        suspicion_alpha: *pick(draws, &[0, 4, 8]),
        suspicion_beta: *pick(draws, &[0, 2, 6]),
        retransmit: *pick(draws, &[0, 4, 64]),
        gossip_fanout: *pick(draws, &[0, 1, 3]),
    }
}
