//! Where a node finds a copy of its damaged records, and which copies it accepts.

use core::assert_matches;

use super::*;
use crate::application::kv::KeyValue;
use crate::base::id::{BootId, NodeEpoch};
use crate::cluster_state::session::Proposal;
use crate::node::tests::cluster::{Cluster, id};
use crate::node::{Caller, Config, Input, Limits, Partitioning, Rejection, Reply, Request};
use crate::node::{Message, compat};
use crate::partition::metadata::{Command, Recovery, TopicSpec};
use crate::partition::records::{Record, encode};
use crate::partition::replica::io::Acks;
use crate::partition::replica::io::Answer;
use crate::partition::replicas::io::Message as Records;
use crate::partition::replicas::io::{Consume, PartitionRequest, Produce};
use crate::partition::retention::Retention;
use crate::wire::codec;

/// Three nodes with one partition, which has six batches of one record.
struct World {
    cluster: Cluster<KeyValue>,
    partition: PartitionId,
}

impl World {
    fn new() -> World {
        let mut cluster = Cluster::new(3, Limits::default(), ());
        for node in 1..=3 {
            start(&mut cluster, node);
        }
        cluster.pass(Duration::from_secs(20));
        let name = "orders".to_owned();
        let recovery = Recovery::Manual;
        let retention = Retention::default();
        let spec = TopicSpec { name, replicas: 3, min_in_sync: 2, recovery, retention };
        let create = Command::CreateTopic { spec, assignments: vec![vec![id(1), id(2), id(3)]] };
        cluster.ask(1, Caller::Operator, Request::Propose(Proposal::Metadata(Box::new(create))));
        let (topic, _) = cluster.nodes[&1].metadata().topic_named("orders").unwrap();
        let partition = PartitionId { topic, number: 0 };
        let mut world = World { cluster, partition };
        for _ in 0..6 {
            world.produce(1);
        }
        world.pass(2);
        world
    }

    fn produce(&mut self, leader: u64) {
        let partition = self.partition;
        let records = encode(&[Record { key: None, value: "tea".into() }]);
        let timeout = REQUEST_TIMEOUT;
        let ask =
            PartitionRequest::Produce(Produce { acks: Acks::All, timeout, count: 1, stamp: None, records });
        let reply = self.cluster.ask(leader, Caller::Client, Request::Ask { partition, epoch: None, ask });
        assert_matches!(reply, Reply::Told(Ok(_)));
    }

    /// Damages a batch on a node, and lets a consumer run into it.
    fn reveal_damage(&mut self, node: u64, offset: u64) {
        let partition = self.partition;
        let from = Offset::new(offset);
        self.cluster.disk(node).damaged.push((partition, from));
        let ask =
            PartitionRequest::Consume(Consume { from, bytes: 0, wait: Duration::ZERO, from_anybody: true });
        let reply = self.cluster.ask(node, Caller::Client, Request::Ask { partition, epoch: None, ask });
        assert_matches!(reply, Reply::Told(Err(_)));
    }

    /// Lets time pass. The stores repair records, but do not scrub.
    fn pass(&mut self, seconds: u64) {
        for _ in 0..seconds * 10 {
            self.cluster.pass(Duration::from_millis(100));
            for node in self.cluster.nodes.keys().copied().collect::<Vec<_>>() {
                let result = match self.cluster.nodes.get_mut(&node).unwrap().poll_upkeep() {
                    None => continue,
                    Some(Upkeep::Scrub | Upkeep::Measure { .. }) => UpkeepResult::Declined,
                    Some(Upkeep::Repair { batches, .. }) => {
                        let is_repaired =
                            |(_, at): &mut (_, Offset)| batches.iter().any(|it| it.first == *at);
                        let count = self.cluster.disk(node).damaged.extract_if(.., is_repaired).count();
                        UpkeepResult::Repaired(count.try_into().unwrap())
                    }
                };
                self.cluster.input(node, Input::upkeep_done(id(node), result));
            }
        }
    }

    /// Returns the numbers of damaged and of repaired batches of each running node.
    fn counts(&self) -> Vec<(u64, u64)> {
        let all = self.cluster.nodes.values().map(|node| node.health().integrity);
        all.map(|it| (it.damaged_batches, it.repaired_batches)).collect()
    }
}

/// Starts a node that reads all records from its disk.
fn start(cluster: &mut Cluster<KeyValue>, node: u64) {
    let mut partitioning = Partitioning::default();
    partitioning.replicas.tail_bytes = 0;
    let config = Config { partitioning: Some(partitioning), ..cluster.config(node) };
    cluster.start_with(config, KeyValue::default()).unwrap();
}

#[test]
fn repair_waits_for_the_only_replica_with_a_copy() {
    let mut world = World::new();
    world.cluster.stop(3);
    world.cluster.disk(2).damaged.push((world.partition, Offset::new(2)));
    world.reveal_damage(1, 2);
    world.pass(30);
    assert_eq!(world.counts(), [(1, 0), (1, 0)], "the request has revealed the damage of node 2");
    start(&mut world.cluster, 3);
    world.pass(20);
    assert_eq!(world.counts(), [(0, 1), (0, 1), (0, 0)]);
}

#[test]
fn records_without_any_copy_do_not_delay_the_repair_of_others() {
    let mut world = World::new();
    for node in 1..=3 {
        world.cluster.disk(node).damaged.push((world.partition, Offset::new(1)));
    }
    for offset in [1, 4] {
        world.reveal_damage(1, offset);
    }
    world.pass(5);
    assert_eq!(world.counts(), [(1, 1), (1, 0), (1, 0)]);
}

#[test]
fn transient_read_error_is_forgotten_without_other_replicas() {
    let mut world = World::new();
    for node in [2, 3] {
        drop(world.cluster.stop(node));
    }
    world.reveal_damage(1, 2);
    assert_eq!(world.counts(), [(1, 0)]);
    world.cluster.disk(1).damaged.clear();
    world.pass(10);
    assert_eq!(world.counts(), [(0, 0)]);
}

#[test]
fn copy_of_another_epoch_or_with_a_wrong_checksum_is_not_installed() {
    let mut world = World::new();
    let partition = world.partition;
    let from = Offset::new(2);
    let sound =
        world.cluster.disk(1).records.read(&Read { partition, from, until: from, bytes: 0 }).remove(0);
    for node in [2, 3] {
        drop(world.cluster.stop(node));
    }
    world.reveal_damage(1, 2);
    let copies = [
        (Batch { epoch: sound.epoch.next(), ..sound.clone() }, (1, 0)),
        (Batch { records: sound.records.slice(1..), ..sound.clone() }, (1, 0)),
        (Batch { count: u32::MAX, ..sound.clone() }, (1, 0)),
        (sound, (0, 1)),
    ];
    for (batch, counts) in copies {
        let request = RepairRequest { session: NodeEpoch::new(1), partition, offsets: from..from.next() };
        let message = encoded(RepairMessage::Answer(request, vec![batch]));
        world.cluster.input(1, Input::Message { from: id(2), message });
        world.pass(1);
        assert_eq!(world.counts(), [counts]);
    }
}

fn encoded(message: RepairMessage) -> Message {
    compat::message::encode(PeerMessage::Repair(message), id(2), BootId::new(1))
}

/// Earlier versions pass the request to their replicas.
#[test]
fn replicas_refuse_a_request_for_a_repair_as_a_fetch() {
    let world = World::new();
    for node in [1, 2] {
        let mut replicas = world.cluster.nodes[&node].replicas().unwrap().clone();
        let before = replicas.replica(world.partition).unwrap().followers();
        let offsets = Offset::new(2)..Offset::new(3);
        let request =
            RepairRequest { session: NodeEpoch::new(u64::MAX), partition: world.partition, offsets };
        let Message::Records(fetch) = encoded(RepairMessage::Request(request.clone())) else { panic!() };
        replicas.handle_message(Instant::ORIGIN, id(3), fetch);
        let Some(crate::partition::replicas::io::Output::Send { message, .. }) = replicas.poll() else {
            panic!()
        };
        assert_eq!(
            compat::message::decode(id(node), Message::Records(message.clone())),
            PeerMessage::Repair(RepairMessage::Answer(request, Vec::new())),
            "the asker turns to the next replica at once"
        );
        assert_matches!(message, Records::Fetched(all) if matches!(all[0].fetched.answer, Answer::Refused(_)));
        assert_eq!(replicas.replica(world.partition).unwrap().followers(), before);
    }
}

#[test]
fn only_operators_set_the_rate_of_the_scrub() {
    let mut world = World::new();
    let refused = world.cluster.ask(1, Caller::Client, Request::scrub_rate(0));
    assert_eq!(refused, Reply::Rejected(Rejection::Forbidden));
    world.cluster.ask(1, Caller::Operator, Request::scrub_rate(5));
    assert_eq!(world.cluster.nodes[&1].health().integrity.scrub_rate, 5);
}

#[test]
fn copy_that_reaches_into_the_next_leader_epoch_is_not_part_of_the_log() {
    let mut world = World::new();
    drop(world.cluster.stop(1));
    world.pass(30);
    let partition = world.partition;
    let from = Offset::new(5);
    let (_, record) = world.cluster.nodes[&2].metadata().all_partitions().next().unwrap();
    let leader = record.leader.unwrap().value();
    world.produce(leader);
    let last = world.cluster.disk(2).records.read(&Read { partition, from, until: from, bytes: 0 }).remove(0);
    let replica = world.cluster.nodes[&2].replicas().unwrap().replica(partition).unwrap();
    assert_eq!(replica.log().durable, Offset::new(7));
    assert!(is_in_durable_log(&last, replica));
    assert!(!is_in_durable_log(&Batch { count: 2, ..last }, replica));
}

#[test]
fn image_keeps_a_task_that_the_driver_has_not_taken() {
    let repair = Repair {
        running_task: Some(RunningTask::Scrub),
        task_for_driver: Some(Upkeep::Scrub),
        ..Repair::default()
    };
    let mut image: Repair = codec::decode_state(&codec::encode(&repair)).unwrap();
    assert_eq!(image.take_task(None), Some(Upkeep::Scrub));
}
