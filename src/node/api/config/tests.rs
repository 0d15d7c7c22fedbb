//! Settings with which no node could work, and those that are larger than a message.

use super::*;
use crate::application::kv::KeyValue;
use crate::base::primitives::to_u64;
use crate::base::rng::Seed;
use crate::base::time::Instant;
use crate::node::Node;
use crate::node::tests::{config, elected, formed, propose, replies, settle};
use crate::node::{Rejection, Reply};
use crate::partition::replica;
use crate::wire::FRAME_BYTES_MAX;

fn start(config: Config) -> Result<Node<KeyValue>, StartError> {
    Node::start(config, Seed::new(1), formed(), KeyValue::default(), Instant::ORIGIN)
}

fn assert_refused(config: Config, name: &str) {
    let refused = start(config).err().unwrap_or_else(|| panic!("it starts, although {name} makes no sense"));
    assert!(refused.to_string().contains(name), "{refused}");
}

#[test]
fn invalid_flow_or_limit_is_rejected_without_panic() {
    let flow = Flow::default();
    let limits = config().limits;
    for (flow, name) in [
        (Flow { uncommitted_bytes_max: 100_000, ..flow }, "100000 bytes uncommitted"),
        (Flow { appends_in_flight_max: usize::MAX, ..flow }, "at most 1048576"),
    ] {
        assert_refused(Config { flow, ..config() }, name);
    }
    for (limits, name) in [
        (Limits { proposals_max: 0, ..limits }, "proposals_max"),
        (Limits { reads_max: 0, ..limits }, "reads_max"),
        (Limits { reads_bytes_max: 0, ..limits }, "reads_bytes_max"),
    ] {
        assert_refused(Config { limits, ..config() }, name);
    }
    let timing = Timing { heartbeat_interval: Duration::MAX, ..Timing::default() };
    assert_refused(Config { timing, ..config() }, "two heartbeats");
}

#[test]
fn invalid_partitioning_setting_is_rejected_without_panic() {
    let settings = controller::Settings::default();
    let replicas = replicas::Settings::default();
    let longest = Duration::MAX;
    let zero = Duration::ZERO;
    let beats = |beat_interval| controller::Settings {
        beat_interval,
        fence_delay: longest,
        silence_max: longest,
        ..settings
    };
    let patience = |lag_max, proposal_timeout| replicas::Settings {
        replica: replica::Settings { lag_max, proposal_timeout },
        ..replicas
    };
    for (settings, name) in
        [(beats(longest), "one lost heartbeat"), (beats(Duration::from_nanos(3)), "beat_interval")]
    {
        let partitioning = Some(Partitioning { settings, ..Partitioning::default() });
        assert_refused(Config { partitioning, ..config() }, name);
    }
    for (replicas, name) in [
        (patience(zero, Duration::from_secs(1)), "lag_max"),
        (patience(Duration::from_secs(1), zero), "proposal_timeout"),
        (replicas::Settings { wait_max: zero, ..replicas }, "wait_max"),
        (replicas::Settings { waiting_max: 0, ..replicas }, "waiting_max"),
        (replicas::Settings { unwritten_bytes_max: 0, ..replicas }, "unwritten_bytes_max"),
    ] {
        let partitioning = Some(Partitioning { replicas, ..Partitioning::default() });
        assert_refused(Config { partitioning, ..config() }, name);
    }
}

#[test]
fn payload_exceeding_message_size_is_too_large_regardless_of_limits() {
    const { assert!(2 * MESSAGE_BYTES_MAX <= FRAME_BYTES_MAX) };
    let limits = Limits { command_bytes_max: usize::MAX, snapshot_part_bytes: u64::MAX, ..config().limits };
    let flow = Flow { append_bytes_max: u64::MAX, uncommitted_bytes_max: u64::MAX, ..Flow::default() };
    let mut node = elected(start(Config { limits, flow, ..config() }).unwrap());
    propose(&mut node, 1, MESSAGE_BYTES_MAX + 1);
    let limit = to_u64(MESSAGE_BYTES_MAX);
    let too_large = Reply::Rejected(Rejection::TooLarge { length: limit + 1, limit });
    assert_eq!(
        replies(settle(&mut node)),
        [(1, too_large)],
        "no follower could be sent it, nor what comes after it"
    );
}

#[test]
fn rack_that_no_leader_would_register_is_rejected() {
    let validate =
        |length| Partitioning { rack: Some("r".repeat(length)), ..Partitioning::default() }.validate();
    assert_eq!(validate(255), Ok(()));
    assert_eq!(validate(256), Err(LimitError::LongRack(256).into()));
}

#[test]
#[cfg(feature = "quic-base")]
fn only_a_dns_name_has_a_cache_time() {
    let times = ["node1:9093", "10.0.0.1:9093", "[::1]:9093"]
        .map(|address| Limits::address_cache_time_for(&address.parse().unwrap()));
    assert_eq!(times, [NAME_CACHE_TIME, Duration::ZERO, Duration::ZERO]);
}
