//! Replication over links that are slow or lose messages.

use super::*;
use crate::base::features::EXCHANGES;
use crate::base::primitives::to_usize;

const RECORD_BYTES: usize = 10_000;
const TICK: Duration = Duration::from_millis(50);

/// The link to node 3, which delivers messages in order, and a limited number of bytes of records in each tick.
#[derive(Default)]
struct SlowLink {
    queue: VecDeque<(NodeId, NodeId, Message)>,
    /// Bytes of the first message that are transmitted.
    transmitted: usize,
    /// Bytes of records that were queued so far.
    sent: usize,
    /// Bytes of records in the longest message so far.
    longest: usize,
}

impl SlowLink {
    fn tick(&mut self, world: &mut World, bytes: usize) {
        self.transmitted += bytes;
        loop {
            while let Some((from, to, message)) =
                self.queue.pop_front_if(|(_, _, message)| record_bytes(message) <= self.transmitted)
            {
                self.transmitted -= record_bytes(&message);
                self.longest = self.longest.max(record_bytes(&message));
                world.hosts.get_mut(&to).unwrap().replicas.handle_message(world.now, from, message);
            }
            let is_busy = NODES.map(|node| world.drain(id(node))).contains(&true);
            let (slow, fast): (VecDeque<_>, _) =
                world.messages.drain(..).partition(|(_, to, _)| *to == id(3));
            self.sent += slow.iter().map(|(_, _, message)| record_bytes(message)).sum::<usize>();
            self.queue.extend(slow);
            world.messages = fast;
            if !world.deliver() && !is_busy {
                break;
            }
        }
        if self.queue.is_empty() {
            self.transmitted = 0;
        }
        world.now = world.now + TICK;
        for host in world.hosts.values_mut() {
            host.replicas.handle_timeout(world.now);
        }
    }
}

fn record_bytes(message: &Message) -> usize {
    let Message::Fetched(deliveries) = message else { return 0 };
    deliveries.iter().flat_map(|delivery| &delivery.records).map(|batch| batch.records.len()).sum()
}

/// Returns a world in which node 3 has just restarted and lacks 120 batches, and their size in bytes.
fn behind(partitions: u32, tail_bytes: usize) -> (World, usize) {
    let answer_bytes = 5 * RECORD_BYTES;
    let message_bytes = 20 * RECORD_BYTES;
    let settings = Settings { tail_bytes, answer_bytes, message_bytes, ..Settings::default() };
    let mut world = World::new(to_usize(partitions), settings);
    world.run();
    world.crash(3);
    let records = records::encode(&[Record { key: None, value: vec![7; RECORD_BYTES].into() }]);
    for number in (0..partitions).cycle().take(120) {
        let leader = world.metadata.partition(world.partition(number)).unwrap().leader.unwrap();
        let batch = Produce { records: records.clone(), ..produce(&["a"], None) };
        world.ask(leader.value(), number, PartitionRequest::Produce(batch));
    }
    world.run();
    world.restart(3);
    (world, 120 * records.len())
}

/// One answer takes from a quarter of a second to 25 s, from memory and from the disk.
#[test]
fn a_follower_catches_up_at_the_speed_of_a_slow_link() {
    for (partitions, bytes_per_tick) in [(1, 1000), (3, 100), (3, 10_000), (60, 1000)] {
        for tail_bytes in [0, usize::MAX] {
            let case =
                format!("{partitions} partitions, {bytes_per_tick} bytes a tick, tail of {tail_bytes}");
            let (mut world, missing) = behind(partitions, tail_bytes);
            let mut link = SlowLink::default();
            for _ in 0..missing / bytes_per_tick * 11 / 10 {
                link.tick(&mut world, bytes_per_tick);
            }
            assert_eq!(link.sent, missing, "{case}");
            assert!(link.longest <= world.settings.answer_bytes, "{case}: a message of {}", link.longest);
            assert!((0..partitions).all(|number| world.in_sync(number) == 3), "{case}");
        }
    }
}

/// Returns a world whose leader has sent a record to its followers in vain, and the producer's request.
fn after_lost_records() -> (World, RequestId) {
    let mut world = World::new(1, Settings::default());
    world.run();
    let request_id = world.produce(1, 0, &["a"]);
    world.drain(id(1));
    world.messages.clear();
    (world, request_id)
}

#[test]
fn lost_records_are_resent_on_first_fetch_retry() {
    let (mut world, request_id) = after_lost_records();
    world.sleep(500);
    assert_eq!(world.replies[&request_id], first(0));
}

/// Each step carries one kind of message: repeated fetch, probe, echo, empty answer, fetch, records.
#[test]
fn message_lost_during_recovery_costs_one_more_fetch_retry() {
    for steps in 0..6 {
        let (mut world, request_id) = after_lost_records();
        world.run();
        world.now = world.now + world.settings.wait_max;
        for host in world.hosts.values_mut() {
            host.replicas.handle_timeout(world.now);
        }
        for _ in 0..steps {
            world.step();
        }
        for node in NODES {
            world.drain(id(node));
        }
        assert_eq!(world.messages.drain(..).count(), 2, "after {steps} steps");
        world.run();
        assert!(!world.replies.contains_key(&request_id), "after {steps} steps");
        world.sleep(500);
        assert_eq!(world.replies[&request_id], first(0), "after {steps} steps");
    }
}

#[test]
fn records_that_arrive_just_before_their_fetch_is_repeated_are_appended() {
    let mut world = World::new(1, Settings::default());
    world.run();
    world.produce(1, 0, &["a"]);
    world.drain(id(1));
    world.now = world.now + world.settings.wait_max;
    for host in world.hosts.values_mut() {
        host.replicas.handle_timeout(world.now);
    }
    world.deliver();
    let follower = world.hosts[&id(2)].replicas.replica(world.partition(0)).unwrap();
    assert_eq!(follower.log().end, Offset::new(1));
}

#[test]
fn overtaken_fetch_does_not_resend_records() {
    let mut world = World::new(1, Settings::default());
    world.run();
    world.now = world.now + world.settings.wait_max;
    world.hosts.get_mut(&id(2)).unwrap().replicas.handle_timeout(world.now);
    world.drain(id(2));
    let late = world.messages.pop_front().expect("the follower retries its fetch");
    let request_id = world.produce(1, 0, &["a"]);
    world.run();
    assert_eq!(world.replies[&request_id], first(0));
    world.messages.push_back(late);
    world.deliver();
    world.drain(id(1));
    assert_eq!(world.messages.pop_front(), None);
}

#[test]
fn process_that_may_run_an_earlier_release_gets_one_response_to_a_fetch() {
    let responses = |is_registered: bool| {
        let mut world = World::new(1, Settings { answer_bytes: 64, ..Settings::default() });
        world.crash(3);
        for _ in 0..20 {
            world.produce(1, 0, &["0123456789"]);
            world.run();
        }
        world.features = EXCHANGES;
        world.restart(3);
        let partition = world.partition(0);
        let known = world.metadata.node(id(3)).unwrap().epoch;
        let session = NodeEpoch::new(known.value() + u64::from(!is_registered));
        let leader_epoch = world.metadata.partition(partition).unwrap().leader_epoch;
        let at = Offset::default();
        let fetch = Fetch { session, leader_epoch, at, last_epoch: None, knows: (at, at) };
        let leader = &mut world.hosts.get_mut(&id(1)).unwrap().replicas;
        leader.handle_message(world.now, id(3), Message::Fetch(vec![(partition, fetch)]));
        while world.drain(id(1)) {}
        let with_records = |(_, to, message): &(NodeId, NodeId, Message)| match message {
            Message::Fetched(deliveries) if *to == id(3) => {
                deliveries.iter().filter(|delivery| !delivery.records.is_empty()).count()
            }
            Message::Fetched(_) | Message::Fetch(_) => 0,
        };
        world.messages.iter().map(with_records).sum::<usize>()
    };
    assert_eq!(responses(false), 1);
    assert!(responses(true) > 1);
}
