//! What the ring keeps in memory, and that its recordings replay.

use core::assert_matches;
use core::time::Duration;

use super::*;
use crate::application::kv::{Command, KeyValue};
use crate::base::rng::Seed;
use crate::cluster_state::session::Proposal;
use crate::flight::Flight;
use crate::node::tests::cluster::{Cluster, Observer};
use crate::node::{Caller, Limits, Reply, Request};

#[test]
fn steps_span_blocks_in_order_and_blocks_are_reused() {
    let step = |place: usize| Input::SnapshotBuilt(vec![7; place * 20_011 % (3 * BLOCK_BYTES)].into());
    let written = |mut blocks: Blocks| {
        for place in 0..40 {
            blocks.push(&StoredStep::Input(Instant::ORIGIN, Cow::Owned(step(place))));
        }
        blocks
    };
    let older = written(Blocks::default());
    let newer = written(Blocks::default().into_recycled());
    let free = written(Blocks::default()).into_recycled().spare;
    assert!(!free.is_empty() && free.iter().all(|block| block.capacity() <= BLOCK_BYTES * 2));
    let blocks = older.into_blocks().chain(newer.into_blocks());
    let steps = Steps { blocks, block: Vec::new(), offset: 0, built_snapshots: Vec::new().into_iter() };
    let expected = (0..40).chain(0..40).map(|place| Step::Input(Instant::ORIGIN, step(place)));
    assert!(steps.eq(expected));
}

const RING_BYTES: usize = 512 * 1024;

/// Records node 3, and keeps a handle of each state that it saves.
struct Recording {
    ring: Ring,
    input: Option<Input>,
    saved: Vec<Bytes>,
}

impl Observer<KeyValue> for Recording {
    fn begins(&mut self, _: u64, input: Option<&Input>) {
        self.input = input.cloned();
    }

    fn ended(&mut self, number: u64, node: &Node<KeyValue>, outputs: &[Output]) {
        let input = self.input.take();
        if number != 3 {
            return;
        }
        let now = node.image().unwrap().taken_at();
        match input {
            Some(input) => self.ring.input(now, &input),
            None => self.ring.timeout(now),
        }
        for output in outputs {
            self.ring.output(output);
            if let Output::SaveSnapshot(snapshot) = output {
                self.saved.push(snapshot.state.clone());
            }
        }
        self.ring.settled(node);
        drop(self.ring.take_discarded());
    }
}

/// Returns three nodes that take a snapshot after every other entry.
fn cluster(payloads: Payloads) -> Cluster<KeyValue, Recording> {
    let ring = Ring::new(RING_BYTES, payloads, Key::draw(&mut Seed::new(1).stream("key", 0)));
    let limits = Limits { snapshot_entries: 2, retained_entries: 2, ..Limits::default() };
    let mut cluster = Cluster::new(3, limits, Recording { ring, input: None, saved: Vec::new() });
    for node in 1..=3 {
        cluster.start(node, KeyValue::default()).unwrap();
    }
    cluster.pass(Duration::from_secs(10));
    cluster
}

fn put(cluster: &mut Cluster<KeyValue, Recording>, key: usize, length: usize) {
    let command = Command::Put { key: key.to_string().into(), value: vec![7; length].into() }.encode();
    let reply = cluster.ask(cluster.leader(), Caller::Client, Request::Propose(Proposal::Command(command)));
    assert_matches!(reply, Reply::Done { .. });
}

/// Takes the recording, and checks that it replays. Returns the length of its file.
fn replayed(ring: &mut Ring) -> usize {
    let file: Vec<u8> = ring.take(Reason::Asked).unwrap().into_chunks().flatten().collect();
    let flight = Flight::decode(&file).unwrap();
    let mut player = flight.player();
    assert!(flight.steps.iter().filter_map(|step| player.step(step).unwrap()).count() > 0);
    file.len()
}

/// The ring keeps a few states that are small beside it, and none that is larger than the ring.
#[test]
fn old_snapshots_count_towards_the_size_of_the_ring() {
    for payloads in [Payloads::Hashed, Payloads::Whole] {
        for (length, expected) in [(RING_BYTES / 10, 5..=10), (RING_BYTES * 3 / 2, 0..=0)] {
            let mut cluster = cluster(payloads);
            put(&mut cluster, 0, length);
            let mut most = 0;
            for _ in 0..60 {
                put(&mut cluster, 1, 1);
                let old = cluster.observer.saved.iter().rev().skip(1);
                let kept = old.filter(|state| state.len() > length && !state.is_unique());
                most = most.max(kept.count());
            }
            assert!(cluster.observer.saved.len() >= 30);
            assert!(expected.contains(&most), "{most} old states of {length} bytes");
            // The last step may have saved a snapshot, after which the ring is empty.
            cluster.pass(Duration::from_millis(300));
            replayed(&mut cluster.observer.ring);
        }
    }
}

#[test]
fn the_parts_of_a_received_snapshot_are_not_kept_beside_it() {
    let mut cluster = cluster(Payloads::Whole);
    cluster.stop(3);
    cluster.observer.ring.take(Reason::Asked);
    cluster.pass(Duration::from_secs(10));
    for key in 0..8 {
        put(&mut cluster, key, RING_BYTES / 2);
    }
    for _ in 0..8 {
        put(&mut cluster, 8, 1);
    }
    cluster.start(3, KeyValue::default()).unwrap();
    cluster.pass(Duration::from_secs(10));
    assert_eq!(cluster.nodes[&3].status().stats.snapshots_installed, 1);
    let length = replayed(&mut cluster.observer.ring);
    assert!((4 * RING_BYTES..5 * RING_BYTES).contains(&length), "a flight of {length} bytes");
}

#[test]
fn hashed_recording_that_ends_with_a_received_snapshot_is_discarded() {
    for (payloads, is_kept) in [(Payloads::Hashed, false), (Payloads::Whole, true)] {
        let mut cluster = cluster(payloads);
        let mut snapshot = cluster.disk(1).durable.snapshot.clone().unwrap();
        snapshot.state = "from the leader".into();
        cluster.observer.ring.output(&Output::SaveSnapshot(snapshot));
        assert_eq!(cluster.observer.ring.take(Reason::Asked).is_some(), is_kept);
    }
}
