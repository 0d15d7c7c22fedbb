//! What is read from the disk, for consumers that are behind.

use core::time::Duration;

use super::*;
use crate::base::flow;
use crate::partition::log::{BATCHES_PER_READ_MAX, Read};

/// A partition with three batches that only the disk has, and so many consumers that begin at the start.
fn behind(consumers: u64) -> World {
    let mut world = World::new(1, Settings { tail_bytes: 0, ..Settings::default() });
    for value in ["a", "b", "c"] {
        world.produce(1, 0, &[value]);
        world.run();
    }
    for _ in 0..consumers {
        let from = Offset::new(0);
        let wait = Duration::from_secs(1);
        world.ask(
            1,
            0,
            PartitionRequest::Consume(Consume { from, bytes: 1 << 20, wait, from_anybody: false }),
        );
    }
    world
}

/// What node 1 wants read now.
fn reads(world: &mut World) -> Vec<(ReadId, Read)> {
    let now = world.now;
    let host = world.hosts.get_mut(&id(1)).unwrap();
    host.replicas.settle(now);
    let outputs = std::iter::from_fn(|| host.replicas.poll());
    let read = |output| match output {
        Output::Read { id, read } => Some((id, read)),
        Output::Change(_) | Output::Send { .. } | Output::Propose(_) => None,
        Output::Reply { .. } => panic!("nothing was read: {output:?}"),
    };
    outputs.filter_map(read).collect()
}

#[test]
fn concurrent_disk_reads_are_limited() {
    let mut world = behind(100);
    let first = reads(&mut world);
    assert_eq!(first.len(), 32);
    let mut under_way = VecDeque::from(first);
    let mut answered = 0;
    while let Some((read, what)) = under_way.pop_front() {
        let host = world.hosts.get_mut(&id(1)).unwrap();
        let batches = host.disk.read(&what);
        host.replicas.handle_read(read, batches);
        while let Some(output) = host.replicas.poll() {
            match output {
                Output::Read { id, read } => under_way.push_back((id, read)),
                Output::Reply { answer: Ok(Answer::Consumed { batches, .. }), .. } if batches.len() == 3 => {
                    answered += 1;
                }
                other @ (Output::Reply { .. }
                | Output::Change(_)
                | Output::Send { .. }
                | Output::Propose(_)) => panic!("{other:?}"),
            }
        }
        assert!(under_way.len() <= 32, "{} reads are under way", under_way.len());
    }
    assert_eq!(answered, 100);
}

/// A write may overtake a read, and trim what it was to find.
#[test]
fn consumer_never_gets_records_starting_after_requested_offset() {
    let mut world = behind(1);
    let [(read, what)] = reads(&mut world)[..] else { panic!("one read") };
    let host = world.hosts.get_mut(&id(1)).unwrap();
    let later = host.disk.read(&Read { from: Offset::new(1), ..what });
    assert_eq!(later.len(), 2);
    host.replicas.handle_read(read, later);
    assert_eq!(reads(&mut world).len(), 1, "it is read for again");
}

#[test]
fn new_leader_below_min_isr_serves_committed_records_but_reports_no_end() {
    let mut world = World::new(1, Settings::default());
    world.produce(1, 0, &["a"]);
    world.sleep(2_000);
    // Another record is on its way when two of three nodes die, the leader among them.
    world.produce(1, 0, &["b"]);
    while world.hosts[&id(2)].disk.get(world.partition(0)).unwrap().end() < Offset::new(2) {
        assert!(world.step());
    }
    world.crash(1);
    world.crash(3);
    world.sleep(600_000);
    assert_eq!(world.values(2, 0, 0), ["a"]);
    // The dead leader may have acknowledged the second record.
    let next = Consume { from: Offset::new(1), bytes: 1 << 20, wait: Duration::ZERO, from_anybody: false };
    for ask in [PartitionRequest::Offsets, PartitionRequest::Consume(next)] {
        let request_id = world.ask(2, 0, ask);
        world.sleep(100);
        assert_eq!(world.replies[&request_id], Err(PartitionRequestError::NotAvailable));
    }
    world.restart(3);
    world.sleep(10_000);
    assert_eq!(world.values(2, 0, 0), ["a", "b"]);
}

#[test]
fn lagging_follower_catches_up_in_bounded_responses() {
    let mut world = World::new(60, Settings { message_bytes: 100, ..Settings::default() });
    world.run();
    world.crash(3);
    let led_by_first = || (0..60).step_by(3);
    for number in led_by_first() {
        world.produce(1, number, &["a record of some forty bytes, more or less"]);
    }
    world.run();
    world.restart(3);
    let mut in_flight_max = 0;
    loop {
        for node in NODES.map(id) {
            world.drain(node);
        }
        let records = |(_, to, message): &(NodeId, NodeId, Message)| match message {
            Message::Fetched(deliveries) if *to == id(3) => {
                deliveries.iter().flat_map(|one| &one.records).count()
            }
            Message::Fetched(_) | Message::Fetch(_) => 0,
        };
        in_flight_max = in_flight_max.max(world.messages.iter().map(records).sum());
        if !world.step() {
            break;
        }
    }
    assert!((1..6).contains(&in_flight_max), "{in_flight_max} batches are in flight at a time");
    world.sleep(2_000);
    assert!(led_by_first().all(|number| world.in_sync(number) == 3));
}

#[test]
fn empty_disk_read_is_retried() {
    let mut world = behind(1);
    let [(read, _)] = reads(&mut world)[..] else { panic!("one read") };
    world.hosts.get_mut(&id(1)).unwrap().replicas.handle_read(read, Vec::new());
    assert_eq!(reads(&mut world).len(), 1);
}

#[test]
fn deletion_reaches_the_start_of_an_unreadable_batch() {
    let mut world = behind(0);
    let partition = world.partition(0);
    let request_id = RequestId::new(100);
    let leader = &mut world.hosts.get_mut(&id(1)).unwrap().replicas;
    leader.handle_delete_request(world.now, partition, request_id, Offset::new(2)).unwrap();
    let [(read, _)] = reads(&mut world)[..] else { panic!("one read") };
    world.hosts.get_mut(&id(1)).unwrap().replicas.handle_read_failure(read);
    world.sleep(1000);
    assert_eq!(world.starts(), [2; 3]);
    assert!(world.replies[&request_id].is_ok());
}

#[test]
fn leader_gathers_a_limited_number_of_batches_for_a_follower_without_exchanges() {
    let limit = BATCHES_PER_READ_MAX / 2;
    for (count, further_reads) in [(limit - 1, 1), (limit, 0)] {
        let mut world = World::new(1, Settings { tail_bytes: 0, ..Settings::default() });
        world.set_followers_up(false);
        for _ in 0..=limit {
            world.ask(1, 0, PartitionRequest::Produce(Produce { acks: Acks::None, ..produce(&[""], None) }));
        }
        world.run();
        world.set_followers_up(true);
        world.drain(id(2));
        world.deliver();
        // With the largest window, the limit in bytes is not reached first.
        let partition = world.partition(0);
        let leader = &mut world.hosts.get_mut(&id(1)).unwrap().replicas;
        let fetch = leader.hosted[&partition].parked[&id(2)].fetch;
        leader.windows.on_chunk_sent(id(2), partition, fetch, fetch.at, flow::WINDOW_BYTES_MAX);
        leader.windows.on_fetch(world.now, id(2), partition, fetch, true);
        let [(read, what)] = reads(&mut world)[..] else { panic!("one read") };
        let host = world.hosts.get_mut(&id(1)).unwrap();
        host.replicas.handle_read(read, host.disk.read(&what)[..count].to_vec());
        assert_eq!(reads(&mut world).len(), further_reads, "after {count} batches");
    }
}
