//! Extreme settings of a node, and the versions of a binary. Validation must predict whether a node starts.

use core::net::SocketAddr;
use core::time::Duration;
use std::collections::BTreeSet;

use rivven_cluster::KeyValue;
use rivven_cluster::node::{Durable, Gossip, Node, Partitioning};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::state_machine::{Rules, RulesInForce};
use rivven_cluster::swim::Timing;
use rivven_cluster::time::Instant;

use super::marks::Mark;
use super::node::single_node_config;
use crate::components::MarkCounts;
use crate::kit::runtime::choice::pick;

// The valid values of `Gossip::datagram_max`.
const DATAGRAM_BYTES_MIN: usize = 512;
const DATAGRAM_BYTES_MAX: usize = 65_000;
/// The gossip zone of a node without a rack.
const NO_ZONE: u16 = 0;
/// Name of the state machine that the cluster runs.
const ACTIVE_MACHINE: &str = "store";
/// Name of a state machine that declares none.
const UNNAMED_MACHINE: &str = "";

pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    check_config(rng, marks);
    check_version_support(rng);
}

fn check_config(rng: &mut Stream, marks: &mut MarkCounts) {
    let mut partitioning =
        Partitioning { weight: *pick(rng, &[0, 1, 1, u32::MAX]), ..Partitioning::default() };
    let default_interval = partitioning.settings.beat_interval;
    // Of these intervals, only the default is valid.
    let heartbeat_interval = *pick(
        rng,
        &[default_interval, default_interval, default_interval, Duration::from_nanos(1), Duration::MAX],
    );
    partitioning.settings.beat_interval = heartbeat_interval;
    let mut config = single_node_config();
    config.limits.proposals_max = *pick(rng, &[0, 1, 100, usize::MAX]);
    config.gossip = rng.chance(1, 2).then(|| random_gossip(rng));
    let is_partitioning_valid = partitioning.weight > 0 && heartbeat_interval == default_interval;
    let is_gossip_valid = config
        .gossip
        .as_ref()
        .is_none_or(|gossip| (DATAGRAM_BYTES_MIN..=DATAGRAM_BYTES_MAX).contains(&gossip.datagram_max));
    let is_valid = is_partitioning_valid && is_gossip_valid && config.limits.proposals_max > 0;
    config.partitioning = Some(partitioning);
    assert_eq!(config.validate().is_ok(), is_valid, "validating {config:?}");
    let start_result =
        Node::start(config.clone(), Seed::new(1), Durable::default(), KeyValue::default(), Instant::ORIGIN);
    assert_eq!(start_result.is_ok(), is_valid, "starting with {config:?}");
    marks.add_if(Mark::SettingsAccepted, is_valid);
}

/// Draws gossip settings whose datagram size is at a limit or just beyond it.
fn random_gossip(rng: &mut Stream) -> Gossip {
    let datagram_sizes =
        [DATAGRAM_BYTES_MIN - 1, DATAGRAM_BYTES_MIN, DATAGRAM_BYTES_MAX, DATAGRAM_BYTES_MAX + 1];
    Gossip {
        cluster: "inputs".parse().expect("a name"),
        address: SocketAddr::from(([10, 0, 0, 1], 1)),
        seeds: BTreeSet::new(),
        zone: NO_ZONE,
        timing: Timing::LAN,
        datagram_max: *pick(rng, &datagram_sizes),
    }
}

/// A binary must support the cluster's state machine and its active version. Otherwise, the error says what it supports.
fn check_version_support(rng: &mut Stream) {
    let machine_name = *pick(rng, &[UNNAMED_MACHINE, "shop", ACTIVE_MACHINE]);
    let version_max = *pick(rng, &[2, 3]);
    let supported_versions = 2..=version_max;
    let active_version = *pick(rng, &[1, 2, 3, 4]);
    let is_supported = machine_name == ACTIVE_MACHINE && supported_versions.contains(&active_version);
    let binary_rules = Rules::new(machine_name, supported_versions);
    let Err(error) = binary_rules.check(&RulesInForce::new(ACTIVE_MACHINE, active_version)) else {
        assert!(is_supported, "{machine_name:?} runs version {active_version}");
        return;
    };
    assert!(!is_supported, "{error}");
    let expected_text = match machine_name {
        UNNAMED_MACHINE => "without a name".to_owned(),
        // Only the version is wrong, so the error names the highest supported one.
        ACTIVE_MACHINE => format!(" {version_max}:"),
        other_name => format!("{other_name:?}"),
    };
    assert!(error.to_string().contains(&expected_text), "{error}");
}
