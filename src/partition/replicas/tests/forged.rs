//! Responses that no correct leader sends, from node 1 to node 2.

use super::*;
use crate::partition::replica::io::{Answer as FetchAnswer, Fetched};
use crate::partition::replica::producers::Written;
use crate::partition::replicas::io::Delivery;
use crate::partition::replicas::message::OutOfRangeResponse;

impl World {
    fn follower(&mut self) -> &mut Replicas {
        &mut self.hosts.get_mut(&id(2)).unwrap().replicas
    }

    fn forge(&mut self, answer: FetchAnswer) {
        let partition = self.partition(0);
        let (leader, fetch) = self.follower().replica(partition).unwrap().fetch().unwrap();
        let delivery = Delivery { partition, fetched: Fetched { fetch, answer }, records: Vec::new() };
        self.follower().handle_fetch_response(leader, delivery);
    }
}

#[test]
fn read_that_overtakes_a_truncation_returns_no_truncated_records() {
    let mut world = World::new(1, Settings { tail_bytes: 0, ..Settings::default() });
    world.produce(1, 0, &["kept", "truncated"]);
    world.sleep(3000);
    let epoch = world.metadata.partition(world.partition(0)).unwrap().leader_epoch;
    world.forge(FetchAnswer::Diverges { epoch, end: Offset::new(1) });
    let consume = Consume { from: Offset::new(0), bytes: 1000, wait: Duration::ZERO, from_anybody: true };
    let request_id = world.ask(2, 0, PartitionRequest::Consume(consume));
    world.drain(id(2));
    let Ok(Answer::Consumed { batches, .. }) = &world.replies[&request_id] else {
        panic!("the read has failed")
    };
    assert_eq!(Vec::from_iter(batches.iter().map(|batch| batch.count)), [1]);
}

#[test]
fn leader_rejects_a_batch_whose_offsets_overflow() {
    let mut world = World::with_batches();
    let start = Offset::new(u64::MAX - 1);
    world.forge(FetchAnswer::OutOfRange { start });
    world.elect(0, 2);
    let request_id = world.produce(2, 0, &["a", "b"]);
    world.drain(id(2));
    assert_eq!(world.replies[&request_id], Err(PartitionRequestError::OutOfRange { start, end: start }));
}

#[test]
fn empty_or_overlapping_tombstone_is_ignored() {
    for (first, count) in [(4, 0), (1, 2)] {
        let mut world = World::with_batches();
        let partition = world.partition(0);
        let (leader, fetch) = world.follower().replica(partition).unwrap().fetch().unwrap();
        let [valid, invalid] = [7, 8].map(ProducerId::new);
        let deleted = vec![
            (valid, Written { sequence: 0, first: Offset::new(0), count: 2 }),
            (invalid, Written { sequence: 0, first: Offset::new(first), count }),
        ];
        world.follower().handle_out_of_range(
            leader,
            OutOfRangeResponse { partition, fetch, start: Offset::new(10), deleted },
        );
        let is_known = |producer| world.follower().remembers(partition, Stamp { producer, sequence: 0 });
        assert_eq!([valid, invalid].map(is_known), [true, false]);
    }
}
