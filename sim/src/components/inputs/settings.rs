//! Extreme settings of a node, and the versions of a binary. Validation must predict whether a node starts.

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

pub(super) fn check(rng: &mut Stream, marks: &mut MarkCounts) {
    let mut partitioning =
        Partitioning { weight: *pick(rng, &[0, 1, 1, u32::MAX]), ..Partitioning::default() };
    let default_interval = partitioning.settings.beat_interval;
    let heartbeat_interval = *pick(
        rng,
        &[default_interval, default_interval, default_interval, Duration::from_nanos(1), Duration::MAX],
    );
    partitioning.settings.beat_interval = heartbeat_interval;
    let mut config = single_node_config();
    config.limits.proposals_max = *pick(rng, &[0, 1, 100, usize::MAX]);
    config.gossip = rng.chance(1, 2).then(|| Gossip {
        cluster: "inputs".parse().expect("a name"),
        address: ([10, 0, 0, 1], 1).into(),
        seeds: BTreeSet::new(),
        zone: 0,
        timing: Timing::LAN,
        datagram_max: *pick(rng, &[511, 512, 65_000, 65_001]),
    });
    let is_partitioning_valid = partitioning.weight > 0 && heartbeat_interval == default_interval;
    let is_gossip_valid =
        config.gossip.as_ref().is_none_or(|gossip| (512..=65_000).contains(&gossip.datagram_max));
    let is_valid = is_partitioning_valid && is_gossip_valid && config.limits.proposals_max > 0;
    config.partitioning = Some(partitioning);
    assert_eq!(config.validate().is_ok(), is_valid, "validating {config:?}");
    let start_result =
        Node::start(config.clone(), Seed::new(1), Durable::default(), KeyValue::default(), Instant::ORIGIN);
    assert_eq!(start_result.is_ok(), is_valid, "starting with {config:?}");
    marks.add(Mark::SettingsAccepted, u64::from(is_valid));
    check_version_support(rng);
}

/// A binary runs the versions that it supports of its own state machine. Otherwise the error says what it supports.
fn check_version_support(rng: &mut Stream) {
    let machine_name = *pick(rng, &["", "shop", "store"]);
    let version_max = *pick(rng, &[2, 3]);
    let active_version = *pick(rng, &[1, 2, 3, 4]);
    let is_supported = machine_name == "store" && (2..=version_max).contains(&active_version);
    let Err(error) =
        Rules::new(machine_name, 2..=version_max).check(&RulesInForce::new("store", active_version))
    else {
        assert!(is_supported, "{machine_name:?} runs version {active_version}");
        return;
    };
    assert!(!is_supported, "{error}");
    let expected_text = match machine_name {
        "" => "without a name".to_owned(),
        "store" => format!(" {version_max}:"),
        other_name => format!("{other_name:?}"),
    };
    assert!(error.to_string().contains(&expected_text), "{error}");
}
