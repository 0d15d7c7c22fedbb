//! The number of nodes, and the limits that they share in one run.

use std::num::NonZeroU16;
use std::time::Duration;

use rivven_cluster::id::NodeId;
use rivven_cluster::knobs::{Knob, Knobs};
use rivven_cluster::node::{Config, Limits, Partitioning};
use rivven_cluster::raft::Timing;
use rivven_cluster::rng::Stream;

use super::application::Behavior;
use crate::components::driver;
use crate::kit::runtime::choice::pick;

/// Number of nodes. Their IDs begin at 1.
pub(super) const NODE_COUNT: u64 = 3;
/// The ID of a node that is never a member.
pub(super) const NON_MEMBER: u64 = 9;

/// The configuration of all nodes. The fuzzer uses the default.
#[derive(Debug)]
pub(super) struct Settings {
    pub(super) limits: Limits,
    /// The optional methods that the state machine implements.
    pub(super) behavior: Behavior,
    /// The settings for replicated partitions, or `None` if the nodes host none.
    partitioning: Option<Partitioning>,
}

impl Default for Settings {
    fn default() -> Settings {
        let limits = Limits {
            snapshot_entries: 20,
            retained_entries: 4,
            snapshot_part_bytes: 200,
            // Bootstrap at once, without listening for an existing cluster.
            founding_delay: Duration::ZERO,
            ..Limits::default()
        };
        Settings { limits, behavior: Behavior::default(), partitioning: Some(Partitioning::default()) }
    }
}

impl Settings {
    /// Draws limits that are often small enough for a short run to exceed. A value that is listed twice is drawn more often.
    pub(super) fn random(rng: &mut Stream) -> Settings {
        let defaults = Settings::default().limits;
        let limits = Limits {
            command_bytes_max: *pick(rng, &[500, defaults.command_bytes_max]),
            proposals_max: *pick(rng, &[2, 30, 200]),
            reads_max: *pick(rng, &[2, 10, 200]),
            reads_bytes_max: *pick(rng, &[100, defaults.reads_bytes_max]),
            answer_bytes_per_turn: *pick(rng, &[50, defaults.answer_bytes_per_turn]),
            snapshot_entries: *pick(rng, &[5, 5, 20, 200]),
            snapshot_part_bytes: *pick(rng, &[8, 30, 2000]),
            snapshot_state_bytes_max: *pick(rng, &[300, 1000, 1 << 30, 1 << 30]),
            lease_reads: rng.chance(1, 2),
            feature_level_max: if rng.chance(1, 4) {
                *pick(rng, &[1, 3, 5])
            } else {
                defaults.feature_level_max
            },
            retained_entries: rng.below(5),
            ..defaults
        };
        let behavior = Behavior {
            is_offloaded: rng.chance(1, 2),
            freezes_queries: rng.chance(1, 2),
            declines_decoded_state: rng.chance(1, 2),
        };
        let mut partitioning = Partitioning::default();
        // Without a cache of recent records, reads go to the disk.
        partitioning.replicas.tail_bytes = 0;
        partitioning.settings.beat_interval = Duration::from_millis(200);
        let hosts_partitions = rng.chance(3, 4);
        Settings { limits, behavior, partitioning: hosts_partitions.then_some(partitioning) }
    }

    pub(super) fn config(&self, node: NodeId) -> Config {
        let election_timeout = Duration::from_millis(150)..Duration::from_millis(300);
        Config {
            timing: Timing { election_timeout, ..Timing::default() },
            partitioning: self.partitioning.clone(),
            ..driver::node_config(node, self.limits)
        }
    }
}

/// Lowers a random subset of the library's internal batch and history sizes to 1.
pub(super) fn random_knobs(rng: &mut Stream) -> Knobs {
    let mut knobs =
        vec![Knob::ComparedBytes, Knob::PartitionsPerStep, Knob::MetadataHistory, Knob::WatchesPerStep];
    knobs.retain(|_| rng.chance(1, 2));
    knobs.into_iter().map(|knob| (knob, NonZeroU16::MIN)).collect()
}
