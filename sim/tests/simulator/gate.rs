//! The gate under attack: any order of finished writes, crashes and messages, on three whole nodes.
//!
//! The driver here is a hostile one. It delivers messages in any order, twice or never; finishes
//! writes whenever it likes; and crashes nodes at any moment, with the batch in flight kept or lost.
//! After each step the checkers judge what left the nodes: nobody votes, acknowledges or speaks in a
//! term that is not on its disk, and what a client was told stays so.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use rivven_cluster::id::RequestId;
use rivven_cluster::kv::KeyValue;
use rivven_cluster::machine::Machine;
use rivven_cluster::node::{Caller, Input, Limits, Node, Output, Reply, Request};
use rivven_cluster::rng::Seed;
use rivven_cluster::session::Proposal;
use rivven_cluster::time::Instant;
use rivven_sim::checkers::{Acknowledged, Checkers, Violation};
use rivven_sim::scenario::shape::Shape;
use rivven_sim::workload::app::{Call, Recorded, Ticket};
use rivven_sim::workload::default_app::DefaultApp;
use rivven_sim::workload::history::{History, Outcome};

use self::cluster::{Cluster, Observer, id, link_to};

#[path = "../../../tests/support/cluster.rs"]
mod cluster;

const NODES: u64 = 3;
/// The most messages on their way; beyond it the oldest is lost.
const MESSAGES_MAX: usize = 100;

/// One thing that the hostile driver does.
#[derive(Clone, Debug)]
enum Act {
    /// Delivers the message at this place (modulo how many there are); keeps a copy if told to.
    Deliver { place: usize, again: bool },
    /// Loses the message at this place.
    Lose { place: usize },
    /// Finishes the write in flight of a node.
    Finish { node: u64 },
    /// Lets a node's time pass until something is due.
    Wait { node: u64 },
    /// Crashes a node and starts it again; the write in flight is kept or lost.
    Crash { node: u64, keeps: bool },
    /// A client sends a command to a node.
    Propose { node: u64 },
}

fn any_act() -> impl Strategy<Value = Act> {
    let node = 1..=NODES;
    prop_oneof![
        40 => (any::<usize>(), prop::bool::weighted(0.2)).prop_map(|(place, again)| Act::Deliver { place, again }),
        3 => any::<usize>().prop_map(|place| Act::Lose { place }),
        20 => node.clone().prop_map(|node| Act::Finish { node }),
        8 => node.clone().prop_map(|node| Act::Wait { node }),
        3 => (node.clone(), any::<bool>()).prop_map(|(node, keeps)| Act::Crash { node, keeps }),
        6 => node.prop_map(|node| Act::Propose { node }),
    ]
}

struct World {
    seed: u64,
    cluster: Cluster<Recorded<KeyValue>, Checkers>,
    /// Each node has a clock of its own.
    clocks: BTreeMap<u64, Instant>,
    history: History,
    last_request: u64,
}

impl Observer<Recorded<KeyValue>> for Checkers {
    fn begins(&mut self, number: u64, input: Option<&Input>) {
        if let Some(input) = input {
            self.input(number, input);
        }
    }

    fn ended(&mut self, number: u64, node: &Node<Recorded<KeyValue>>, outputs: &[Output]) {
        for output in outputs.iter() {
            self.output(number, output);
        }
        node.assert_invariants();
        self.executed(&DefaultApp::new(&Shape::light(1)), number, &node.state_machine().take_executed());
        self.settled(number, 0, node.standing(), node.indexes());
    }
}

fn ticket(request: RequestId) -> Ticket {
    Ticket { client: 1, operation: request.value() }
}

impl World {
    fn new(seed: u64) -> World {
        // The wait before the bootstrap uses up a part of the acts.
        let founding_delay = Duration::from_secs(2);
        let limits = Limits { snapshot_entries: 4, retained_entries: 1, founding_delay, ..Limits::default() };
        let cluster = Cluster::new(NODES, limits, Checkers::new(NODES, BTreeSet::new()));
        let mut world =
            World { seed, cluster, clocks: BTreeMap::new(), history: History::default(), last_request: 0 };
        for node in 1..=NODES {
            world.start(node);
        }
        world
    }

    fn start(&mut self, node: u64) {
        let cluster = &mut self.cluster;
        let seed = Seed::new(self.seed).child("boot", node * 1000 + cluster.disk(node).durable.boot.value());
        cluster.observer.started(node, &cluster.disks[&node].durable);
        cluster.now = Instant::ORIGIN;
        self.clocks.insert(node, cluster.now);
        cluster
            .boot(cluster.config(node), seed, Recorded::new(KeyValue::default(), true))
            .expect("a sound disk");
        for other in (1..=NODES).filter(|other| *other != node) {
            self.handle(node, link_to(other));
        }
    }

    fn handle(&mut self, node: u64, input: Input) {
        self.cluster.now = self.clocks[&node];
        self.cluster.input(node, input);
        self.after_step(node);
    }

    fn after_step(&mut self, node: u64) {
        while let Some(result) = self.cluster.disk(node).complete_job() {
            self.cluster.input(node, result);
        }
        for (id, reply) in self.cluster.replies.drain(..) {
            if let Reply::Done { at, answer } = reply {
                self.history.end(ticket(id), self.last_request, Outcome::Done { index: at.index, answer });
            } else if let Reply::Rejected(reason) = reply {
                self.history.end(
                    ticket(id),
                    self.last_request,
                    Outcome::Failed { reason: reason.to_string() },
                );
            }
        }
        let excess = self.cluster.wire.len().saturating_sub(MESSAGES_MAX);
        self.cluster.wire.drain(..excess);
    }

    fn act(&mut self, act: &Act) {
        match act {
            Act::Deliver { place, again } if !self.cluster.wire.is_empty() => {
                let place = place % self.cluster.wire.len();
                let (from, to, message) = self.cluster.wire[place].clone();
                if !again {
                    self.cluster.wire.remove(place);
                }
                self.handle(to, Input::Message { from: id(from), message });
            }
            Act::Lose { place } if !self.cluster.wire.is_empty() => {
                let (from, to, _) =
                    self.cluster.wire.remove(place % self.cluster.wire.len()).expect("in range");
                self.handle(from, Input::Unreachable(id(to)));
            }
            Act::Deliver { .. } | Act::Lose { .. } => {}
            Act::Finish { node } => _ = self.finish(*node),
            Act::Wait { node } => self.wait(*node),
            Act::Crash { node, keeps } => {
                self.cluster.disk(*node).crash(*keeps);
                self.start(*node);
            }
            Act::Propose { node } => {
                self.last_request += 1;
                let request = RequestId::new(self.last_request);
                let command = Bytes::from_static(b"nonsense");
                self.history.call(ticket(request), Call::Command(command.clone()), self.last_request);
                let command = ticket(request).wrap(&command);
                let request = Input::Request {
                    id: request,
                    from: Caller::Client,
                    request: Request::Propose(Proposal::Command(command)),
                };
                self.handle(*node, request);
            }
        }
    }

    /// Finishes the write in flight. Returns whether there was one.
    fn finish(&mut self, node: u64) -> bool {
        let Some(written) = self.cluster.disk(node).complete() else { return false };
        self.handle(node, written);
        true
    }

    fn wait(&mut self, node: u64) {
        if let Some(deadline) = self.cluster.nodes[&node].deadline() {
            self.cluster.now = self.clocks[&node].max(deadline) + Duration::from_nanos(1);
            self.clocks.insert(node, self.cluster.now);
            self.cluster.time_out(node);
            self.after_step(node);
        }
    }

    /// The driver turns kind: everything arrives, in order, and all writes finish.
    fn heal(&mut self) {
        for round in 0..200 {
            self.settle();
            // Node 1 wakes up more often, so that somebody wins.
            self.wait(1 + u64::from(round % 5 == 4));
        }
        for node in 1..=NODES {
            self.act(&Act::Propose { node });
        }
        self.settle();
    }

    fn settle(&mut self) {
        while (1..=NODES).filter(|node| self.finish(*node)).count() > 0 || !self.cluster.wire.is_empty() {
            self.act(&Act::Deliver { place: 0, again: false });
        }
    }

    fn violation(&self) -> Option<Violation> {
        let mut checkers = self.cluster.observer.clone();
        checkers.note(Acknowledged::judge(&self.history, checkers.commands()));
        checkers.violation().cloned()
    }
}

/// How many commands were acknowledged in a world that was played so.
fn play(seed: u64, acts: &[Act]) -> (World, u64) {
    let mut world = World::new(seed);
    for act in acts {
        world.act(act);
    }
    world.heal();
    let acknowledged = world.history.counts().done;
    (world, acknowledged)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 300, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_interleaving_violates_the_durability_gate(
        seed: u64,
        acts in prop::collection::vec(any_act(), 0..600),
    ) {
        let (world, _) = play(seed, &acts);
        prop_assert_eq!(world.violation(), None);
    }
}

/// The test above would prove nothing if nobody ever got anywhere.
#[test]
fn the_hostile_driver_still_lets_clusters_commit() {
    let mut runner = proptest::test_runner::TestRunner::deterministic();
    let strategy = prop::collection::vec(any_act(), 600);
    let mut worlds_with_commits = 0;
    for seed in 0..50 {
        let acts = strategy.new_tree(&mut runner).expect("a strategy without filters").current();
        let (world, acknowledged) = play(seed, &acts);
        assert_eq!(world.violation(), None);
        worlds_with_commits += usize::from(acknowledged > 0);
    }
    assert!(worlds_with_commits >= 25, "only {worlds_with_commits} of 50 worlds acknowledged anything");
}
