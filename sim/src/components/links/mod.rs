//! Moves records over one slow or long link, with the production nodes, clients and QUIC.
//!
//! ```text
//!   node 1 ─┐                                   ┌─ node 3
//!           ├───── bandwidth, delay, queue ─────┤
//!   node 2 ─┘                                   └─ client
//! ```
//!
//! Nodes 1 and 2 lead the partitions. The client produces or consumes, or node 3 catches up. Raft and the client's other requests
//! share the link with the records. The first 36 seeds are the corners of the matrix, with records of 1 KB and a queue of
//! 50 ms. Later seeds also draw the round trip, the size of the records, a queue of 10 ms to 5 s, and a neighbor in the client.
//! Before some catch-ups, node 3 has led, has deleted its records, and has been replaced in an unclean election.
//!
//! | Invariant | Limit |
//! |---|---|
//! | The values of the records fill the link. A catch-up counts from the time when each leader has sent records. | at least 70%, or 50% behind a queue of 20 ms or less |
//! | A node that catches up gets all records of its leaders. | |
//! | After another restart, it returns to the ISR while records are written and deleted. | three times the next limit |
//! | Each leader sends records to a node that has restarted. | within 2 s, 15 round trips and the time of 512 KiB |
//! | All bytes sent over the link, including headers and dropped packets. | at most 1.2 times the values |
//! | A partial batch reaches its leader while the full one before it cannot commit. | within a third of its timeout |
//! | Raft holds no election. | |
//! | A write to the key-value store succeeds meanwhile. | within 3 s |
//! | A record of a quiet topic, small or large, is written and read. A record of a backlog is deleted. | each within 350 ms, 3 round trips, and the time of these bytes: twice its own and 768 KiB, plus 10%, and those of the other connection |
//! | Partitions that accept no records cost next to nothing. | within the limits above |
//! | The records that a stalled member of a group receives. | less than the manager's budget |

mod case;
pub(super) mod cluster;
mod disk;
mod neighbors;
mod quiet;
mod rejoin;

use core::fmt;
use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;
use rivven_cluster::client::{ProducerSettings, StartAt};
use rivven_cluster::partition::records::Record;
use rivven_cluster::primitives::{saturating_u64, to_usize};
use rivven_cluster::rng::Seed;
use rivven_cluster::{Client, Consumer, PartitionManager, Producer};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

pub use self::case::{CORNERS, Case};
use self::case::{Neighbor, Transfer};
use self::cluster::{Cluster, FAR_NODE, NEIGHBOR_TOPIC, OVERLOADED_NODE, TOPIC, manager, propagate_panics};
use super::Outcome;
use super::wire::{Wire, run_paused};
use crate::kit::runtime::panics::caught;

/// Bytes of the records that a producer has in flight.
const IN_FLIGHT_BYTES: u64 = 24 * 1024 * 1024;
/// Number of records that a node has written and deleted before an unclean election.
const DIVERGED_RECORDS: u64 = 20;
/// Time limit for a write to the key-value store.
const WRITE_TIMEOUT: Duration = Duration::from_secs(3);

/// Upper bound of [`Measured::sent`].
const SENT_PERCENT_MAX: u64 = 120;

/// What a transfer has achieved.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Measured {
    /// Share of the link's bandwidth that the values have filled, in percent.
    pub used: u64,
    /// Bytes sent over the link in the direction of the records, in percent of the values.
    pub sent: u64,
    /// Time of the slowest write to the key-value store.
    pub slowest_write: Duration,
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Measured { used, sent, slowest_write } = self;
        write!(f, "{used}% of the link used, {sent}% of the payload sent, slowest write {slowest_write:?}")
    }
}

/// Runs one seed. With `narrates`, it prints the events of the run.
#[must_use]
pub fn play(seed: u64, narrates: bool) -> Outcome {
    let case = Case::of(seed);
    let seed = Seed::new(seed);
    let limit = case.time_of(case.payload()) * 5 + Duration::from_secs(300);
    let measured = caught(|| run_paused(seed, async { timeout(limit, run(case, seed)).await }));
    let (is_ok, result) = match measured {
        Ok(Ok(measured)) => {
            let is_efficient = measured.used >= case.used_percent_min() && measured.sent <= SENT_PERCENT_MAX;
            (is_efficient, measured.to_string())
        }
        Ok(Err(_elapsed)) => (false, "the transfer does not end".to_owned()),
        Err(panic) => (false, panic),
    };
    if narrates {
        println!("{case}: {result}");
    }
    let violation = if is_ok { None } else { Some(format!("{case}: {result}")) };
    Outcome { violation, ..Outcome::default() }
}

async fn run(case: Case, seed: Seed) -> Measured {
    let overloaded = (case.neighbor == Some(Neighbor::Overloaded)).then_some(OVERLOADED_NODE);
    let mut cluster =
        Cluster::start(Wire::new(case.mbits, case.round_trip, case.queue, seed), overloaded).await;
    cluster.create_topic(case.partitions, case.transfer == Transfer::CatchUp).await;
    if case.has_diverged {
        diverge(&mut cluster).await;
    } else if case.transfer == Transfer::CatchUp {
        cluster.stop(FAR_NODE).await;
    }
    if let Some(neighbor) = case.neighbor {
        neighbor.prepare(&mut cluster).await;
    }
    if case.transfer != Transfer::Produce {
        produce(manager(cluster.near_client()).await, case).await;
    }
    let client = cluster.far_client();
    let partitions = manager(client.clone()).await;
    client.put("key", "value").await.expect("an idle cluster takes a write");
    let mut neighbors = match case.neighbor {
        Some(neighbor) => neighbor.start(&cluster, &partitions, case).await,
        None => JoinSet::new(),
    };
    let term = cluster.term().await;
    let to_far = case.transfer != Transfer::Produce;
    let before = cluster.wire.sent(to_far);
    let mut missing = case.payload();
    if case.transfer == Transfer::CatchUp {
        cluster.start_node(FAR_NODE).await;
        let received =
            timeout(case.start_limit(), cluster.wait_for_all_leaders(FAR_NODE, case.partitions)).await;
        missing -= received.expect("each leader sends records soon after the restart") * case.record_bytes;
    }
    let started_at = Instant::now();
    let transfer = async {
        match case.transfer {
            Transfer::Produce => produce(partitions, case).await,
            Transfer::Consume => consume(partitions, case).await,
            Transfer::CatchUp => {
                cluster.wait_for_records(FAR_NODE, case.records() * u64::from(case.partitions)).await
            }
        }
    };
    let mut slowest_write = Duration::ZERO;
    tokio::select! {
        biased;
        () = transfer => {}
        () = keep_writing(&client, &mut slowest_write) => {}
        () = propagate_panics(&mut neighbors) => {}
    }
    let elapsed = started_at.elapsed();
    let sent_bytes = cluster.wire.sent(to_far) - before;
    assert_eq!(cluster.term().await, term, "Raft has held an election");
    if case.transfer == Transfer::CatchUp {
        rejoin::check(&mut cluster, case, &mut seed.stream("rejoin", 0)).await;
        stall_commits(&mut cluster).await;
    }
    let used = saturating_u64(case.time_of(missing).as_micros() * 100 / elapsed.as_micros());
    Measured { used, sent: (sent_bytes * 100).div_ceil(case.payload()), slowest_write }
}

/// Lets the far node write and delete some records alone. Then it stops, and node 1 leads without them.
async fn diverge(cluster: &mut Cluster) {
    cluster.stop(1).await;
    let partitions = manager(cluster.far_client()).await;
    let producer = Producer::new(Arc::clone(&partitions), TOPIC, ProducerSettings::default());
    for _ in 0..DIVERGED_RECORDS {
        producer.send(Record::default()).await.expect("the far node takes a record");
    }
    let mut consumer = Consumer::new(partitions, TOPIC, 0, StartAt::Earliest);
    let end = consumer.offsets().await.expect("the far node leads").high_watermark;
    consumer.delete_before(end).await.expect("the records are deleted");
    cluster.stop(FAR_NODE).await;
    cluster.start_node(1).await;
    cluster.elect_uncleanly(1).await;
}

/// Kills the follower, and checks that a partial batch follows a full one that cannot commit.
async fn stall_commits(cluster: &mut Cluster) {
    let settings =
        ProducerSettings { timeout: Duration::from_secs(4), batch_bytes: 100, ..ProducerSettings::default() };
    let producer = Producer::new(manager(cluster.near_client()).await, NEIGHBOR_TOPIC, settings);
    producer.send(Record::default()).await.expect("a record is written");
    // The records and deletions of the previous check may still be on their way.
    let mut before = 0;
    while cluster.records(1) != before {
        before = cluster.records(1);
        sleep(Duration::from_secs(1)).await;
    }
    cluster.kill(FAR_NODE);
    let second = async {
        sleep(Duration::from_millis(100)).await;
        producer.send(Record::default()).await
    };
    let full = Record { key: None, value: vec![7; settings.batch_bytes].into() };
    let both = async { tokio::join!(producer.send(full), second) };
    timeout(settings.timeout / 3, both).await.expect_err("nothing commits without the follower");
    assert_eq!(cluster.records(1) - before, 2, "a partial batch waits for the commit of the one before it");
}

async fn keep_writing(client: &Client, slowest: &mut Duration) {
    loop {
        let started_at = Instant::now();
        let written = timeout(WRITE_TIMEOUT, client.put("key", "value")).await;
        assert!(matches!(written, Ok(Ok(_))), "a write beside the records has failed: {written:?}");
        *slowest = started_at.elapsed().max(*slowest);
        sleep(Duration::from_millis(500)).await;
    }
}

async fn produce(partitions: Arc<PartitionManager>, case: Case) {
    let settings = ProducerSettings { patience: Duration::MAX, ..ProducerSettings::default() };
    let producer = Arc::new(Producer::new(partitions, TOPIC, settings));
    let mut sends = JoinSet::new();
    let value = Bytes::from(vec![7; to_usize(case.record_bytes)]);
    let callers = (IN_FLIGHT_BYTES / case.record_bytes / u64::from(case.partitions)).clamp(1, case.records());
    for (caller, partition) in
        (0..callers).flat_map(|caller| (0..case.partitions).map(move |number| (caller, number)))
    {
        let producer = Arc::clone(&producer);
        let record = Record { key: None, value: value.clone() };
        sends.spawn(async move {
            for _ in 0..(case.records() - caller).div_ceil(callers) {
                producer.send_to(partition, record.clone()).await.expect("a record is written");
            }
        });
    }
    sends.join_all().await;
}

async fn consume(partitions: Arc<PartitionManager>, case: Case) {
    let read = |number| {
        let mut consumer = Consumer::new(Arc::clone(&partitions), TOPIC, number, StartAt::Earliest);
        async move {
            let mut next = 0;
            while next < case.records() {
                for record in consumer.next().await.expect("records are read") {
                    assert_eq!(record.offset.value(), next, "a consumer gets each record once, in order");
                    next += 1;
                }
            }
        }
    };
    (0..case.partitions).map(read).collect::<JoinSet<()>>().join_all().await;
}
