//! Simulates three nodes under load, and checks deadlines.
//!
//! The cluster worlds inject too many faults at once to enforce tight deadlines. Here, each seed runs one scenario
//! of random size and timing. In a *turn*, a node processes its pending inputs as a batch, and each input costs simulated
//! time. No turn may take longer than 20 ms.

mod world;

use core::ops::Range;
use core::time::Duration;

use rivven_cluster::id::NodeId;
use rivven_cluster::kv::Command;
use rivven_cluster::node::{Limits, Request};
use rivven_cluster::primitives::to_usize;
use rivven_cluster::raft::SoftState;
use rivven_cluster::rng::Seed;
use rivven_cluster::session::Proposal;

use self::world::{SYNC_TIME, World};
use super::driver::Driver as _;
use super::{MarkCounts, Outcome};
use crate::kit::runtime::panics::catch_panic;

const SECOND: Duration = Duration::from_secs(1);

/// Size of the values that a flood writes.
const FLOOD_VALUE_BYTES: usize = 50;
/// Number of requests of a flood that must succeed.
const FLOOD_SUCCESSES_MIN: u64 = 4096;

/// Size of a value in the scenarios in which it does not matter.
const SMALL_VALUE_BYTES: usize = 10;
const MIB: u64 = 1024 * 1024;

/// Disturbs the cluster, and checks the deadlines that apply.
type Scenario = fn(&mut World);

/// The scenarios, each with its coverage mark.
const SCENARIOS: [(&str, Scenario); 7] = [
    ("callers in the process flooded the leader", flood_leader),
    ("a follower came back during constant reads", reconnect_during_reads),
    ("a quiet cluster committed a command", commit_when_idle),
    ("a writer never rested", commit_continuously),
    ("the leader was paused", pause_leader),
    ("a follower restarted while it received a large state", restart_snapshot_receiver),
    ("the leader was lost while it sent a large state", isolate_snapshot_sender),
];

/// Runs one seed. With `verbose`, it prints the events of the run.
#[must_use]
pub fn run_seed(seed: u64, verbose: bool) -> Outcome {
    let (mark, scenario) = SCENARIOS[to_usize(seed) % SCENARIOS.len()];
    let mut rng = Seed::new(seed).stream("load", 0);
    // Without retained entries, a follower that lags behind a compaction needs the snapshot.
    let limits = Limits { lease_reads: rng.chance(1, 2), retained_entries: 0, ..Limits::default() };
    if verbose {
        println!("{mark}");
    }
    // Reset the thread's counter of effort (simulated CPU time), because an earlier run may have ended in the middle of a turn.
    _ = rivven_cluster::effort::take();
    let violation = catch_panic(|| scenario(&mut World::start(rng, limits))).err();
    let mut marks = MarkCounts::default();
    marks.add(mark, 1);
    Outcome { marks, violation, ..Outcome::default() }
}

fn write_request(key: u64, value_bytes: usize) -> Request {
    let filler_byte = 7;
    let command = Command::Put { key: key.to_string().into(), value: vec![filler_byte; value_bytes].into() };
    Request::Propose(Proposal::Command(command.encode()))
}

/// Returns a linearizable read of key 0. The query of a plain read is just its key.
fn read_request() -> Request {
    Request::Query { query: "0".into() }
}

impl World {
    /// Returns whether a follower applies in time what the leader has applied so far.
    fn run_until_caught_up(&mut self, follower: NodeId, leader: NodeId, timeout: Duration) -> bool {
        let leader_applied_index = self.processes.applied_index(leader);
        self.run_until(timeout, |world| world.processes.applied_index(follower) >= leader_applied_index)
    }

    /// Returns the role, the term and the leader that a node knows, if it runs Raft.
    fn soft_state(&self, node: NodeId) -> Option<SoftState> {
        self.processes.node(node).standing()
    }

    /// Returns the longest time of two round trips between nodes and one sync.
    fn time_of_two_round_trips_and_sync(&self) -> Duration {
        self.latency_max * 4 + SYNC_TIME
    }

    /// Returns whether the request succeeds in time.
    fn send_and_await_success(&mut self, node: NodeId, request: Request, timeout: Duration) -> bool {
        let successes_before = self.success_count;
        self.send_request(node, request);
        self.run_until(timeout, |world| world.success_count > successes_before)
    }

    fn write_and_await(&mut self, node: NodeId, key: u64, value_bytes: usize) {
        assert!(
            self.send_and_await_success(node, write_request(key, value_bytes), SECOND),
            "a write at node {node} has failed"
        );
    }

    /// Lets a random number of microseconds pass without requests.
    fn idle_for_random_micros(&mut self, range: Range<u64>) {
        let duration = Duration::from_micros(self.rng.between(range.start, range.end));
        self.run_for(duration);
    }
}

/// Thousands of simultaneous requests do not cause an election.
fn flood_leader(world: &mut World) {
    let [leader, ..] = world.leader_and_followers();
    let soft_state_before = world.soft_state(leader);
    for key in 0..world.rng.between(5000, 30_000) {
        let request = if key % 2 == 0 { write_request(key, FLOOD_VALUE_BYTES) } else { read_request() };
        world.send_request(leader, request);
    }
    world.run_for(SECOND * 2);
    assert_eq!(world.soft_state(leader), soft_state_before, "its own callers have deposed the leader");
    assert!(world.success_count >= FLOOD_SUCCESSES_MIN, "only {} callers were served", world.success_count);
}

/// A follower that was isolated catches up within a second, although the leader constantly serves reads.
fn reconnect_during_reads(world: &mut World) {
    let [leader, follower, _] = world.leader_and_followers();
    world.isolated_nodes.insert(follower);
    for key in 0..4 {
        world.write_and_await(leader, key, SMALL_VALUE_BYTES);
    }
    let reconnect_at = world.processes.now + Duration::from_millis(100);
    let leader_applied_index = world.processes.applied_index(leader);
    while world.processes.applied_index(follower) < leader_applied_index {
        assert!(world.processes.now < reconnect_at + SECOND, "reads keep a follower from its log");
        if world.processes.now >= reconnect_at {
            world.isolated_nodes.clear();
        }
        world.send_request(leader, read_request());
        world.idle_for_random_micros(1..200);
    }
}

/// In an idle cluster, a follower learns of a commit without waiting for the next periodic heartbeat.
fn commit_when_idle(world: &mut World) {
    let [leader, follower, _] = world.leader_and_followers();
    let timeout = world.time_of_two_round_trips_and_sync();
    for key in 0..10 {
        world.idle_for_random_micros(20_000..100_000);
        world.write_and_await(leader, key, SMALL_VALUE_BYTES);
        assert!(world.run_until_caught_up(follower, leader, timeout), "a follower learns of a commit late");
        for _ in 0..2 {
            world.write_and_await(leader, key, SMALL_VALUE_BYTES);
        }
        assert!(
            world.send_and_await_success(follower, read_request(), timeout),
            "a read after a write takes long at a follower"
        );
    }
}

/// Consecutive writes cause no extra heartbeats, and a follower still learns of the last commit promptly.
fn commit_continuously(world: &mut World) {
    let [leader, follower, _] = world.leader_and_followers();
    let writes_end_at = world.processes.now + SECOND;
    let heartbeats_before = world.heartbeat_count;
    while world.processes.now < writes_end_at {
        let key = 0;
        world.write_and_await(leader, key, SMALL_VALUE_BYTES);
    }
    // Each of the two followers gets twenty periodic heartbeats, and one for the first commit. One more is tolerated.
    let heartbeat_count_max = 2 * (20 + 1 + 1);
    let heartbeat_count = world.heartbeat_count - heartbeats_before;
    assert!(
        heartbeat_count <= heartbeat_count_max,
        "the leader sends {heartbeat_count} heartbeats in a second of writes"
    );
    let timeout = world.time_of_two_round_trips_and_sync() + Duration::from_millis(1);
    assert!(
        world.run_until_caught_up(follower, leader, timeout),
        "a follower learns of the last commit late"
    );
}

/// A paused leader stays leader unless an election has begun.
fn pause_leader(world: &mut World) {
    for _ in 0..10 {
        world.idle_for_random_micros(3_000_000..4_000_000);
        let [leader, followers @ ..] = world.leader_and_followers();
        let soft_state_before = world.soft_state(leader);
        let pause = Duration::from_millis(world.rng.between(100, 900));
        world.processes.process_mut(leader).busy_until = world.processes.now + pause;
        let round_trip_max = world.latency_max * 2;
        world.run_for(pause + round_trip_max);
        let follows_leader =
            |follower: &NodeId| world.soft_state(*follower).is_some_and(|state| state.leader == Some(leader));
        if followers.iter().all(follows_leader) {
            world.run_for(SECOND);
            assert_eq!(
                world.soft_state(leader),
                soft_state_before,
                "a pause of {pause:?} has deposed a leader that had its followers"
            );
        }
    }
}

/// Lets a follower miss a state of 8 to 15 MiB, and receive a part of its snapshot. Only the leader has compacted its log.
///
/// Returns the leader, the follower that receives the snapshot, and the other follower.
fn begin_snapshot_transfer(world: &mut World) -> [NodeId; 3] {
    let [leader, follower, other_follower] = world.leader_and_followers();
    world.isolated_nodes.insert(follower);
    let value_bytes = 512 * 1024;
    for key in 0..world.rng.between(16, 30) {
        world.write_and_await(leader, key, value_bytes);
    }
    world.run_for(SECOND * 2);
    world.send_request(leader, Request::snapshot());
    world.run_for(SECOND);
    world.isolated_nodes.clear();
    let partial_bytes = world.rng.between(2 * MIB, 6 * MIB);
    let has_received_part =
        |world: &mut World| world.processes.node(follower).snapshot_bytes_received() >= partial_bytes;
    assert!(world.run_until(SECOND * 3, has_received_part), "no snapshot is sent");
    [leader, follower, other_follower]
}

/// A follower that restarts in the middle of a snapshot transfer catches up within a second.
fn restart_snapshot_receiver(world: &mut World) {
    let [leader, follower, _] = begin_snapshot_transfer(world);
    world.restart(follower);
    assert!(
        world.run_until_caught_up(follower, leader, SECOND),
        "a follower waits long for its snapshot after a restart"
    );
    assert!(
        world.processes.node(follower).state_machine() == world.processes.node(leader).state_machine(),
        "the states differ"
    );
}

/// A follower that loses the sender of its snapshot catches up from the new leader's log, and discards the partial snapshot.
fn isolate_snapshot_sender(world: &mut World) {
    let [leader, follower, other_follower] = begin_snapshot_transfer(world);
    world.isolated_nodes.insert(leader);
    world.run_for(SECOND * 8);
    assert_eq!(
        world.processes.applied_index(follower),
        world.processes.applied_index(other_follower),
        "the follower has not caught up"
    );
    assert_eq!(
        world.processes.node(follower).snapshot_bytes_received(),
        0,
        "a follower keeps parts that it does not need"
    );
}
