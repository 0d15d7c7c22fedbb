//! The producers of a simulated cluster.
//!
//! Every record has a unique value. So each record that a producer or consumer reports can be compared with the record
//! that is committed at its offset, and a record that is reported as not written must be nowhere.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rivven_cluster::client::{Consumed, PartitionSettings, ProduceFailure, ProducerSettings};
use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::partition::records::{self, OpaqueBatch, Record};
use rivven_cluster::partition::replica::io::Acks;
use rivven_cluster::primitives::{lock, to_usize};
use rivven_cluster::sorted_map::SortedMap;
use rivven_cluster::{Client, PartitionManager, Producer};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::actor::{Actor, Phase};
use crate::cluster::app::formats::{OPAQUE_FORMAT, value_with_origin};
use crate::cluster::app::names::FIRST_TOPIC;
use crate::cluster::checkers::{ClientResponse, Needs, Rule};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::conditions::Traffic;

/// Index of the producer that may wait for fewer acknowledgments than `Acks::All`.
const ANY_ACKS_PRODUCER: usize = 0;
/// Index of the producer that writes steadily if one node is at a distant site.
const STEADY_PRODUCER: usize = 1;
/// Index of the producer that may have a timeout of a few milliseconds.
const SHORT_TIMEOUT_PRODUCER: usize = 2;
/// Number of unacknowledged records above which a producer waits.
const PENDING_RECORDS_MAX: usize = 6;

/// Three producers in one process.
pub struct Workload {
    producer_actors: [Actor; 3],
}

impl Workload {
    pub(super) fn new(new_actor: impl Fn() -> Actor) -> Workload {
        Workload { producer_actors: [new_actor(), new_actor(), new_actor()] }
    }

    pub(super) fn spawn(self, manager: &Arc<PartitionManager>) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for (index, actor) in self.producer_actors.into_iter().enumerate() {
            let random_acks = actor.pick([Acks::All, Acks::Leader, Acks::None]).expect("there are three");
            let acks = if index == ANY_ACKS_PRODUCER { random_acks } else { Acks::All };
            let shape = actor.shape();
            let calls_may_fail = shape.trial.is_none();
            let has_short_timeout =
                index == SHORT_TIMEOUT_PRODUCER && shape.has_hasty_producer && calls_may_fail;
            let uses_production_defaults = shape.has_defaults;
            let timeout = if uses_production_defaults {
                ProducerSettings::default().timeout
            } else if has_short_timeout {
                actor.random_millis(2, 30)
            } else {
                actor.call_timeout()
            };
            let has_distant_node = shape.distance > 0;
            if index == STEADY_PRODUCER && has_distant_node {
                tasks.spawn(produce_steadily(actor, Arc::clone(manager)));
            } else {
                tasks.spawn(produce(actor, Arc::clone(manager), acks, timeout));
            }
        }
        tasks
    }
}

/// Registers the decoder for the opaque batches of these producers, and makes the manager shareable.
pub(super) fn into_shared_manager(manager: PartitionManager) -> Arc<PartitionManager> {
    manager.register_format(OPAQUE_FORMAT, |batch| records::decode(&batch.bytes, batch.count));
    Arc::new(manager)
}

/// Opens a partition manager as soon as the cluster answers. Returns `None` if the run reaches `give_up_phase` first.
pub(super) async fn open_manager(
    actor: &Actor,
    client: &Client,
    give_up_phase: Phase,
) -> Option<Arc<PartitionManager>> {
    let open_loop = async {
        loop {
            match actor.call(PartitionManager::open(client.clone(), PartitionSettings::default())).await {
                Ok(manager) => return into_shared_manager(manager),
                Err(_) => tokio::time::sleep(actor.random_millis(50, 200)).await,
            }
        }
    };
    actor.until_phase(give_up_phase, open_loop).await
}

/// Draws a partition, and returns the name of its topic and its number.
pub(super) fn random_partition(actor: &Actor, manager: &PartitionManager) -> Option<(String, u32)> {
    manager.with_metadata(|metadata| {
        let (_, topic) = actor.pick(metadata.topics())?;
        let partition_count = u64::try_from(topic.partitions.len()).ok()?.max(1);
        // The last partition is favored: it may be new, and get records before its readers know it.
        let partition_number =
            if actor.one_in(4) { partition_count - 1 } else { actor.below(partition_count) };
        Some((topic.spec.name.clone(), u32::try_from(partition_number).ok()?))
    })
}

/// Writes a few records at a time: to one partition, or routed by the producer (by key or round-robin).
async fn produce(actor: Actor, manager: Arc<PartitionManager>, acks: Acks, timeout: Duration) {
    let extra_timeout = if actor.one_in(3) { actor.random_millis(1, 1000) } else { Duration::ZERO };
    let batch_bytes = actor.pick([1, 500, 20_000]).expect("there are three");
    let settings = ProducerSettings { acks, timeout, patience: extra_timeout, batch_bytes, batch_records: 3 };
    let mut producers_by_topic = SortedMap::new();
    let mut sequence = 0;
    let mut pending_sends = JoinSet::new();
    let last_committed = LastCommitted::default();
    while !actor.is_work_over() {
        if let Some((topic, partition_number)) = random_partition(&actor, &manager) {
            let new_producer = || Arc::new(Producer::new(Arc::clone(&manager), &topic, settings));
            let producer = producers_by_topic.entry(topic.clone()).or_insert_with(new_producer);
            let lets_producer_route = actor.one_in(4);
            let target_partition = if lets_producer_route { None } else { Some(partition_number) };
            let record_count = 1 + actor.below(4);
            for _ in 0..record_count {
                sequence += 1;
                let record = random_record(&actor, sequence);
                let sending =
                    send(actor.clone(), Arc::clone(producer), topic.clone(), acks, target_partition, record);
                pending_sends.spawn(last_committed.clone().send_and_check_order(
                    actor.clone(),
                    sequence,
                    sending,
                ));
            }
        }
        // A few sends may be pending, so that a leaderless partition does not block the other partitions at once.
        while pending_sends.len() > PENDING_RECORDS_MAX {
            if let Some(result) = pending_sends.join_next().await {
                result.expect("sending does not panic");
            }
        }
        actor.sleep_random_millis(1, 240).await;
        actor.wait_while_idle(Traffic::Records).await;
    }
    pending_sends.join_all().await;
}

/// Draws a record whose unique value names its program and its sequence number.
fn random_record(actor: &Actor, sequence: u64) -> Record {
    let mut value = value_with_origin(actor.program_id, sequence);
    let padding_bytes_max = actor.shape().record_bytes_max;
    let padding_bytes = actor.below(padding_bytes_max + 1);
    value.resize(value.len() + to_usize(padding_bytes), b'-');
    let key = actor.one_in(2).then(|| Bytes::from(format!("key {}", actor.below(8))));
    Record { key, value: value.into() }
}

/// Writes to one partition so often that its commits never pause for the round trip to a distant node.
async fn produce_steadily(actor: Actor, manager: Arc<PartitionManager>) {
    let producer = Arc::new(Producer::new(Arc::clone(&manager), FIRST_TOPIC, ProducerSettings::default()));
    let mut sequence = 0;
    let mut pending_sends = JoinSet::new();
    while !actor.is_work_over() {
        if manager.with_metadata(|metadata| metadata.topic_named(FIRST_TOPIC).is_some()) {
            sequence += 1;
            let record = Record { key: None, value: value_with_origin(actor.program_id, sequence).into() };
            let partition_number = Some(0);
            pending_sends.spawn(send(
                actor.clone(),
                Arc::clone(&producer),
                FIRST_TOPIC.to_owned(),
                Acks::All,
                partition_number,
                record,
            ));
        }
        tokio::time::sleep(actor.random_millis(20, 40)).await;
    }
    pending_sends.join_all().await;
}

/// A producer's last committed record in each partition.
#[derive(Clone, Default)]
struct LastCommitted {
    by_partition: Arc<Mutex<SortedMap<PartitionId, CommittedRecord>>>,
}

struct CommittedRecord {
    /// Position of the record in the order in which the producer has sent its records.
    sequence: u64,
    offset: Offset,
}

impl LastCommitted {
    /// Awaits the send of a record. Checks that it and the partition's last committed record are stored in the order in
    /// which they were sent.
    async fn send_and_check_order(
        self,
        actor: Actor,
        sequence: u64,
        sending: impl Future<Output = Option<(PartitionId, Offset)>>,
    ) {
        let Some((partition, offset)) = sending.await else { return };
        let record = CommittedRecord { sequence, offset };
        let Some(previous) = lock(&self.by_partition).insert(partition, record) else { return };
        let is_sent_later = previous.sequence < sequence;
        let is_stored_later = previous.offset < offset;
        if is_sent_later != is_stored_later {
            actor.report_response(ClientResponse::Reordered(partition));
        }
    }
}

/// Sends a record to a partition, or lets the producer choose one. Returns its partition and offset if it is committed.
pub(super) async fn send(
    actor: Actor,
    producer: Arc<Producer>,
    topic: String,
    acks: Acks,
    partition_number: Option<u32>,
    record: Record,
) -> Option<(PartitionId, Offset)> {
    let value = record.value.clone();
    let sending = async {
        match partition_number {
            // Sometimes the program encodes the batch itself.
            Some(partition_number) if actor.one_in(8) => {
                let record_count = 1;
                let batch = OpaqueBatch::new(OPAQUE_FORMAT, record_count, records::encode(&[record]));
                let result = producer.send_batch(partition_number, batch).await;
                if result.is_ok() {
                    actor.record_coverage(Mark::OpaqueWritten);
                }
                result
            }
            Some(partition_number) => producer.send_to(partition_number, record).await,
            None => producer.send(record).await,
        }
    };
    // The checkers use the time of the world, and the producer's timeout uses the clock of its process.
    let world_started_at_ns = actor.progress().now_ns;
    let started_at = Instant::now();
    // The result is nested. `call_needing` reports the outer error, which is a violation whenever the topic can commit. The
    // inner error is reported below, and is a violation only if no leader has changed.
    let call = async {
        match sending.await {
            // Without `Acks::All`, the producer does not retry, so a change of the leader can fail the record early.
            Err(error @ ProduceFailure::Unknown(_))
                if acks != Acks::All && started_at.elapsed() < actor.call_timeout() =>
            {
                Ok(Err(error))
            }
            Err(error) => Err(error),
            Ok(written) => Ok(Ok(written)),
        }
    };
    match actor.call_needing(Needs::Commit(topic.clone()), call).await {
        Ok(Err(error)) => {
            let needs = Needs::SteadyLeaders(topic);
            let failure = Some(format!("a record has failed: {error}"));
            actor.report_call(world_started_at_ns, needs, failure);
        }
        Ok(Ok(written)) => match written.offset {
            Some(offset) if acks == Acks::All => {
                actor.report_response(ClientResponse::Record { partition: written.partition, offset, value });
                return Some((written.partition, offset));
            }
            // Without `Acks::All`, an acknowledged record may still be lost.
            Some(_) | None => actor.record_coverage(Mark::WrittenWithoutAll),
        },
        // The record may or may not have been written.
        Err(ProduceFailure::Unknown(_) | ProduceFailure::Ended) => {}
        // Any other error promises that the record was not written.
        Err(_) => actor.report_response(ClientResponse::Unwritten(value)),
    }
    None
}

/// Checks that records are consecutive. Reports the first, a random one and the last.
pub(super) fn report_records(actor: &Actor, partition: PartitionId, consumed_records: &[Consumed]) {
    if let Some([previous, next]) =
        consumed_records.array_windows().find(|[previous, next]| previous.offset.next() != next.offset)
    {
        let description =
            format!("a consumer of {partition} got offset {} after {}", next.offset, previous.offset);
        actor.report_violation(Rule::Records, description);
    }
    let samples = [consumed_records.first(), actor.pick(consumed_records), consumed_records.last()];
    for Consumed { offset, record, .. } in samples.into_iter().flatten() {
        actor.report_response(ClientResponse::Record {
            partition,
            offset: *offset,
            value: record.value.clone(),
        });
    }
}
