//! When a node with damaged records gives up its store, and that no record is lost by it.

use super::*;
use crate::formation::FormationState;
use crate::kv::KeyValue;
use crate::node::tests::cluster::{Cluster, Disk, id};
use crate::node::{Caller, Config, Limits, NotReady, Partitioning, Reply, Request};
use crate::partition::metadata::{Recovery, TopicSpec};
use crate::partition::records::{Record, encode};
use crate::partition::replica::io::Acks;
use crate::partition::replicas::io::{Answer, Consume, PartitionRequest, Produce};
use crate::partition::retention::Retention;

/// Number of batches in each partition, each with one record.
const BATCHES: u64 = 6;
const MINUTE: Duration = Duration::from_secs(60);

/// A cluster with one topic. Node N is the preferred leader of partition N - 1.
struct World {
    cluster: Cluster<KeyValue>,
    size: u64,
}

impl World {
    fn new(size: u64, replicas: u16) -> World {
        let mut world = World { cluster: Cluster::new(size, Limits::default(), ()), size };
        (1..=size).for_each(|node| world.start(node));
        world.cluster.pass(Duration::from_secs(20));
        let (name, recovery, retention) = ("orders".to_owned(), Recovery::Manual, Retention::default());
        let spec = TopicSpec { name, replicas, min_in_sync: 2, recovery, retention };
        let holders = |first: u64| (first..).take(replicas.into()).map(|node| id(node % size + 1)).collect();
        let create = Command::CreateTopic { spec, assignments: (0..size).map(holders).collect() };
        world.cluster.ask(1, Caller::Operator, Request::Propose(Proposal::Metadata(Box::new(create))));
        for (node, _) in (1..=size).flat_map(|node| (0..BATCHES).map(move |batch| (node, batch))) {
            let records = encode(&[Record { key: None, value: "tea".into() }]);
            let produce = Produce { acks: Acks::All, timeout: MINUTE, count: 1, stamp: None, records };
            let ask = PartitionRequest::Produce(produce);
            let request = Request::Ask { partition: world.partition_of(node), epoch: None, ask };
            let reply = world.cluster.ask(node, Caller::Client, request);
            assert!(matches!(reply, Reply::Told(Ok(_))), "{reply:?}");
        }
        world
    }

    /// Starts a node that reads all records from its disk.
    fn start(&mut self, node: u64) {
        let mut partitioning = Partitioning::default();
        partitioning.replicas.tail_bytes = 0;
        let config = Config { partitioning: Some(partitioning), ..self.cluster.config(node) };
        self.cluster.start_with(config, KeyValue::default()).unwrap();
    }

    fn partition_of(&self, node: u64) -> PartitionId {
        let (topic, _) = self.cluster.nodes[&1].metadata().topic_named("orders").unwrap();
        PartitionId { topic, number: u32::try_from(node - 1).unwrap() }
    }

    /// Damages a batch on a node, and sends it a consumer's request for that batch. No time passes.
    fn reveal_damage(&mut self, node: u64, partition: PartitionId, offset: u64) {
        self.cluster.disk(node).damaged.push((partition, Offset::new(offset)));
        let request = self.cluster.request(Caller::Client, consume(partition, offset));
        self.cluster.input(node, request);
    }

    fn halted(&self) -> Vec<u64> {
        self.cluster
            .nodes
            .iter()
            .filter(|(_, node)| node.halted().is_some())
            .map(|(number, _)| *number)
            .collect()
    }

    /// Restarts each node that halts, with a quarantined store, after `delay`. Returns these nodes.
    fn supervise(&mut self, delay: Duration) -> Vec<u64> {
        let mut rebuilt = Vec::new();
        for _ in 0..1500 {
            self.cluster.pass(Duration::from_millis(100));
            let Some(node) = self.halted().pop() else { continue };
            assert!(matches!(self.cluster.stop(node).halted(), Some(Halt::ReadFailed { .. })));
            self.cluster.pass(delay);
            assert_eq!(self.halted(), [0; 0], "beside node {node}");
            for other in self.cluster.nodes.values() {
                assert!(other.membership().is_some_and(|members| members.is_voter(other.cx.config.id)));
            }
            *self.cluster.disk(node) = Disk::default();
            self.cluster.disk(node).durable.standing = FormationState::Damaged;
            self.start(node);
            rebuilt.push(node);
        }
        rebuilt.sort_unstable();
        rebuilt
    }

    /// Checks that all nodes vote, and that each replica is in sync and returns all records.
    fn assert_whole(&mut self) {
        assert_eq!(self.cluster.nodes[&1].membership().unwrap().voters().len(), self.cluster.nodes.len());
        for partition in (1..=self.size).map(|node| self.partition_of(node)).collect::<Vec<_>>() {
            let record = self.cluster.nodes[&1].metadata().partition(partition).unwrap().clone();
            assert_eq!(record.in_sync.len(), record.replicas.len(), "{record:?}");
            for node in record.replicas {
                let reply = self.cluster.ask(node.value(), Caller::Client, consume(partition, 0));
                let Reply::Told(Ok(Answer::Consumed { batches, .. })) = reply else { panic!("{reply:?}") };
                assert_eq!(u64::try_from(batches.len()), Ok(BATCHES), "{partition} on node {node}");
            }
        }
    }
}

fn consume(partition: PartitionId, from: u64) -> Request {
    let consume =
        Consume { from: Offset::new(from), bytes: u32::MAX, wait: Duration::ZERO, from_anybody: true };
    Request::Ask { partition, epoch: None, ask: PartitionRequest::Consume(consume) }
}

#[test]
fn nodes_detecting_damage_simultaneously_are_rebuilt_one_at_a_time() {
    for (size, damaged, delay) in [(3, 1, 0), (3, 2, 0), (3, 3, 0), (3, 3, 30), (5, 5, 0), (5, 3, 30)] {
        let mut world = World::new(size, 3);
        (1..=damaged).for_each(|node| world.reveal_damage(node, world.partition_of(node), 2));
        assert_eq!(world.supervise(Duration::from_secs(delay)), Vec::from_iter(1..=damaged), "of {size}");
        world.assert_whole();
    }
}

#[test]
fn a_rebuilt_replica_fetches_each_record_from_a_replica_that_can_read_it() {
    let mut world = World::new(3, 3);
    let partition = world.partition_of(2);
    (1..=3).for_each(|node| world.reveal_damage(node, partition, node));
    assert_eq!(world.supervise(Duration::ZERO), [1, 2, 3]);
    world.assert_whole();
}

#[test]
fn a_damaged_node_is_ready_only_while_the_cluster_cannot_spare_it() {
    let mut world = World::new(3, 3);
    world.cluster.stop(3);
    world.cluster.pass(MINUTE);
    world.reveal_damage(1, world.partition_of(1), 2);
    world.cluster.pass(MINUTE);
    assert_eq!(world.cluster.nodes[&1].health().ready, Ok(()));
    world.start(3);
    let mut reasons = Vec::new();
    while world.halted().is_empty() {
        let all: Result<(), _> = world.cluster.nodes.values().try_for_each(|node| node.health().ready);
        reasons.push(all.expect_err("an operator would stop another node"));
        assert!(reasons.len() < 6000);
        world.cluster.pass(Duration::from_millis(10));
    }
    assert!(reasons.contains(&NotReady::AwaitsRebuild));
}

#[test]
fn a_node_keeps_its_store_until_a_failed_node_is_back() {
    for damaged in [1, 2] {
        let mut world = World::new(3, 3);
        world.cluster.ask(world.cluster.leader(), Caller::Operator, Request::HandOver { to: Some(id(1)) });
        world.cluster.pass(Duration::from_secs(5));
        world.cluster.stop(3);
        world.reveal_damage(damaged, world.partition_of(damaged), 2);
        world.cluster.pass(MINUTE);
        assert_eq!(world.halted(), [0; 0]);
        assert_eq!(world.cluster.nodes[&1].metadata().node(id(damaged)).unwrap().state, NodeState::Active);
        world.start(3);
        assert_eq!(world.supervise(Duration::ZERO), [damaged]);
        world.assert_whole();
    }
}

#[test]
fn a_node_keeps_its_store_if_a_partition_has_only_one_other_replica() {
    let mut world = World::new(3, 2);
    world.reveal_damage(1, world.partition_of(1), 2);
    world.cluster.pass(MINUTE);
    assert_eq!(world.halted(), [0; 0]);
    assert!(world.cluster.events.iter().any(|event| matches!(event, (1, Event::RecordsUnreadable { .. }))));
}

#[test]
fn damage_found_at_startup_is_repaired_without_a_read() {
    let mut world = World::new(3, 3);
    world.cluster.stop(2);
    let logs = &mut world.cluster.disk(2).durable.logs;
    *logs = logs.clone().with_damage(Some("a batch is damaged".to_owned()));
    world.start(2);
    assert_eq!(world.supervise(Duration::ZERO), [2]);
    world.assert_whole();
}
