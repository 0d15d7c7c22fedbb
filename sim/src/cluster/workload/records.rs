//! The producers and consumers of a simulated cluster.
//!
//! Every record has a unique value. So each record that a producer or consumer reports can be compared with the record
//! that is committed at its offset, and a record that is reported as not written must be nowhere.

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use rivven_cluster::client::{
    ConsumeFailure, Consumed, Discontinuity, PartitionSettings, ProduceFailure, ProducerSettings,
    RecordPosition, StartAt,
};
use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::node::Caller;
use rivven_cluster::partition::records::{self, OpaqueBatch, Record};
use rivven_cluster::partition::replica::io::Acks;
use rivven_cluster::partition::replicas::exchange::FENCING;
use rivven_cluster::primitives::{lock, to_usize};
use rivven_cluster::time::WallSeconds;
use rivven_cluster::{Client, Consumer, PartitionManager, Producer};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::formats::{FORMAT, ordered_value};
use super::stage::{Actor, Phase, WorkloadEvent};
use crate::cluster::checkers::{ClientResponse, Needs, Rule};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::conditions::Traffic;

/// Three producers and two consumers, in one process.
pub struct Workload {
    producers: [Actor; 3],
    consumers: [Actor; 2],
}

impl Workload {
    pub(super) fn new(actor: impl Fn() -> Actor) -> Workload {
        Workload { producers: [(); 3].map(|()| actor()), consumers: [(); 2].map(|()| actor()) }
    }

    pub(super) async fn run(self) {
        let first = &self.producers[0];
        let Some(manager) = open_manager(first, &first.open(Caller::Client), Phase::Over).await else {
            return;
        };
        let mut all = JoinSet::new();
        for (place, actor) in self.producers.into_iter().enumerate() {
            let acks = actor.pick([Acks::All, Acks::Leader, Acks::None]).filter(|_| place == 0);
            let is_hasty = place == 2 && actor.shape().has_hasty_producer && actor.shape().trial.is_none();
            let timeout = if is_hasty { actor.millis(2, 30) } else { actor.timeout() };
            all.spawn(produce(actor, Arc::clone(&manager), acks.unwrap_or(Acks::All), timeout));
        }
        for actor in self.consumers {
            all.spawn(consume(actor, Arc::clone(&manager)));
        }
        all.join_all().await;
    }
}

/// Opens a partition manager as soon as the cluster answers. Gives up at the start of a phase.
pub(super) async fn open_manager(
    actor: &Actor,
    client: &Client,
    until: Phase,
) -> Option<Arc<PartitionManager>> {
    let opened = async {
        loop {
            match actor.call(PartitionManager::open(client.clone(), PartitionSettings::default())).await {
                Ok(manager) => {
                    manager.register_format(FORMAT, |batch| records::decode(&batch.bytes, batch.count));
                    return Arc::new(manager);
                }
                Err(_) => tokio::time::sleep(actor.millis(50, 200)).await,
            }
        }
    };
    actor.before(until, opened).await
}

/// Draws a partition, and returns the name of its topic and its number.
pub(super) fn choose(actor: &Actor, manager: &PartitionManager) -> Option<(String, u32)> {
    manager.with_metadata(|metadata| {
        let (_, topic) = actor.pick(metadata.topics())?;
        let count = u64::try_from(topic.partitions.len()).ok()?.max(1);
        // The last partition may be new, and get records before its readers know it.
        let number = if actor.one_in(4) { count - 1 } else { actor.below(count) };
        Some((topic.spec.name.clone(), u32::try_from(number).ok()?))
    })
}

/// Writes a few records at a time: to one partition, by key, or round-robin.
async fn produce(actor: Actor, manager: Arc<PartitionManager>, acks: Acks, timeout: Duration) {
    let patience = if actor.one_in(3) { actor.millis(1, 1000) } else { Duration::ZERO };
    let batch_bytes = actor.pick([1, 500, 20_000]).unwrap_or_default();
    let settings = ProducerSettings { acks, timeout, patience, batch_bytes, batch_records: 3 };
    let (mut producers, mut sent, mut pending) = (BTreeMap::new(), 0, JoinSet::new());
    let order = LastCommitted::default();
    while !actor.is_over() {
        if let Some((topic, partition)) = choose(&actor, &manager) {
            let open = |topic: &String| Arc::new(Producer::new(Arc::clone(&manager), topic, settings));
            let producer = producers.entry(topic.clone()).or_insert_with_key(open);
            let is_spread = actor.one_in(4);
            for _ in 0..=actor.below(4) {
                sent += 1;
                let mut value = ordered_value(actor.number, sent);
                let padding = actor.below(actor.shape().record_bytes_max + 1);
                value.resize(value.len() + to_usize(padding), b'-');
                let key = actor.one_in(2).then(|| Bytes::from(format!("key {}", actor.below(8))));
                let (record, partition) =
                    (Record { key, value: value.into() }, Some(partition).filter(|_| !is_spread));
                let sending =
                    send(actor.clone(), Arc::clone(producer), topic.clone(), acks, partition, record);
                pending.spawn(order.clone().check(actor.clone(), sent, sending));
            }
        }
        // A partition without a leader does not stop the records of the others at once.
        while pending.len() > 6 {
            pending.join_next().await.transpose().expect("sending does not panic");
        }
        actor.pause(1, 240).await;
        actor.rest(Traffic::Records).await;
    }
    pending.join_all().await;
}

/// The number and the offset of a producer's last committed record in each partition.
#[derive(Clone, Default)]
struct LastCommitted(Arc<Mutex<BTreeMap<PartitionId, (u64, Offset)>>>);

impl LastCommitted {
    /// Sends the record with this number, and compares its offset with that of the last one.
    async fn check(
        self,
        actor: Actor,
        number: u64,
        sending: impl Future<Output = Option<(PartitionId, Offset)>>,
    ) {
        let Some((partition, offset)) = sending.await else { return };
        let last = lock(&self.0).insert(partition, (number, offset));
        if last.is_some_and(|last| (last.0 < number) != (last.1 < offset)) {
            actor.report(WorkloadEvent::Told(ClientResponse::Reordered(partition)));
        }
    }
}

/// Sends a record, and returns its place if it is committed.
pub(super) async fn send(
    actor: Actor,
    producer: Arc<Producer>,
    topic: String,
    acks: Acks,
    partition: Option<u32>,
    record: Record,
) -> Option<(PartitionId, Offset)> {
    let value = record.value.clone();
    let sending = async {
        match partition {
            Some(partition) if actor.one_in(8) => {
                let written = producer
                    .send_batch(partition, OpaqueBatch::new(FORMAT, 1, records::encode(&[record])))
                    .await;
                written.inspect(|_| actor.reach(Mark::OpaqueWritten))
            }
            Some(partition) => producer.send_to(partition, record).await,
            None => producer.send(record).await,
        }
    };
    let (began, clock) = (actor.moment().now, Instant::now());
    let sending = async {
        match sending.await {
            // The single attempt has failed, which only a change of the leader excuses.
            Err(error @ ProduceFailure::Unknown(_))
                if acks != Acks::All && clock.elapsed() < actor.timeout() =>
            {
                Ok(Err(error))
            }
            sent => sent.map(Ok),
        }
    };
    match actor.call_with(Needs::Commit(topic.clone()), sending).await {
        Ok(Err(error)) => {
            let (needs, failure) =
                (Needs::SteadyLeaders(topic), Some(format!("a record has failed: {error}")));
            actor.report_call(began, needs, failure);
        }
        Ok(Ok(written)) => match written.offset.filter(|_| acks == Acks::All) {
            Some(offset) => {
                actor.report(WorkloadEvent::Told(ClientResponse::Record {
                    partition: written.partition,
                    offset,
                    value,
                }));
                return Some((written.partition, offset));
            }
            None => actor.reach(Mark::WrittenWithoutAll),
        },
        Err(ProduceFailure::Unknown(_) | ProduceFailure::Ended) => {}
        Err(_) => actor.report(WorkloadEvent::Told(ClientResponse::Unwritten(value))),
    }
    None
}

/// A consumer, with the offset of the record that it must return next.
struct CheckedConsumer {
    consumer: Consumer,
    needs: Needs,
    due: Option<Offset>,
    /// Partition of the offset to which it has last moved. The topic may have been replaced since.
    sought_in: Option<PartitionId>,
    /// An offset that was committed at this time.
    seen: Option<(Instant, Offset)>,
    /// The first record of a recent read, by its partition, offset and timestamp.
    sample: Option<(PartitionId, Offset, WallSeconds)>,
}

/// Reads the next records of a random partition, again and again.
async fn consume(actor: Actor, manager: Arc<PartitionManager>) {
    let mut readings = BTreeMap::new();
    while !actor.is_over() {
        if let Some((topic, number)) = choose(&actor, &manager) {
            let open = || {
                let start = actor.pick([StartAt::Earliest, StartAt::Earliest, StartAt::Latest]);
                let consumer =
                    Consumer::new(Arc::clone(&manager), &topic, number, start.unwrap_or(StartAt::Earliest));
                CheckedConsumer {
                    consumer,
                    needs: Needs::Topic(topic.clone()),
                    due: None,
                    sought_in: None,
                    seen: None,
                    sample: None,
                }
            };
            let reading = readings.entry((topic.clone(), number)).or_insert_with(open);
            match (actor.below(20), reading.consumer.position().cloned()) {
                (0, Some(position)) => {
                    reading.consumer = Consumer::resume(Arc::clone(&manager), &topic, position)
                }
                (1, Some(position)) => {
                    let offset = Offset::new(actor.below(position.offset().value() + 1));
                    reading.consumer.seek(StartAt::Offset(offset));
                    reading.due = Some(offset);
                    reading.sought_in = Some(position.partition());
                }
                (2, _) => {
                    if actor.call_with(reading.needs.clone(), reading.consumer.offsets()).await.is_ok() {
                        reading.check_topic(&actor);
                    }
                }
                (3, Some(position)) => reading.search(&actor, &manager, position.offset()).await,
                (4, Some(position)) => reading.delete(&actor, &manager, &topic, &position).await,
                (_, _) => reading.read(&actor).await,
            }
        }
        actor.pause(1, 120).await;
        actor.rest(Traffic::Records).await;
    }
}

/// Checks whether all records of the run are written at the feature level of fencing and tombstones.
fn has_fencing(actor: &Actor, manager: &PartitionManager) -> bool {
    actor.shape().upgrade_at == 0 && manager.with_metadata(|metadata| metadata.feature_level()) >= FENCING
}

impl CheckedConsumer {
    /// Deletes records that were read. Without tombstones, it waits until their producers have stopped retrying.
    async fn delete(
        &mut self,
        actor: &Actor,
        manager: &Arc<PartitionManager>,
        topic: &str,
        position: &RecordPosition,
    ) {
        let (seen_at, old) = *self.seen.get_or_insert((Instant::now(), position.offset()));
        let read = match has_fencing(actor, manager) {
            true => position.offset(),
            false if seen_at.elapsed() > actor.shape().retries_within() => old.min(position.offset()),
            false => return,
        };
        self.seen = None;
        let before = if actor.one_in(2) { read } else { Offset::new(actor.below(read.value() + 1)) };
        actor.report(WorkloadEvent::Told(ClientResponse::MayDelete {
            partition: position.partition(),
            before,
        }));
        let deleted = if actor.one_in(2) {
            let deleted = actor.call_with(self.needs.clone(), self.consumer.delete_before(before)).await;
            deleted.inspect(|_| self.check_topic(actor))
        } else {
            actor.call_with(self.needs.clone(), manager.delete_records(topic, &position.before(before))).await
        };
        if deleted.is_ok() {
            actor.reach(Mark::RecordsDeleted);
        }
    }

    /// Searches for the timestamp of a record that was read, or for an offset before `end`.
    async fn search(&mut self, actor: &Actor, manager: &PartitionManager, end: Offset) {
        if let Some((partition, offset, time)) =
            self.sample.filter(|_| has_fencing(actor, manager) && actor.one_in(2))
        {
            let found = actor.call_with(self.needs.clone(), self.consumer.offset_at(time)).await;
            if let Some(found) =
                found.ok().filter(|found| offset < *found && self.consumer.partition() == Some(partition))
            {
                actor.report(WorkloadEvent::Told(ClientResponse::Skipped { partition, found }));
            }
            return;
        }
        let old = Offset::new(actor.below(end.value() + 1));
        let mut wanted = None;
        let found = self.consumer.find_offset(|batch| {
            wanted = wanted.or((batch.first..batch.end()).contains(&old).then_some(batch.first));
            old < batch.end()
        });
        let found = actor.call_with(self.needs.clone(), found).await;
        if let Some((found, wanted)) = found.ok().zip(wanted).filter(|(found, wanted)| found < wanted) {
            let what = format!("a search for the batch at {wanted} has found offset {found}");
            actor.report(WorkloadEvent::Violated(Rule::Records, what));
        }
    }

    /// Checks that the call which has just succeeded was about the topic of the consumer's position.
    fn check_topic(&self, actor: &Actor) {
        let own = self.consumer.position().map(RecordPosition::partition);
        if let Some((own, asked)) = own.zip(self.consumer.partition()).filter(|(own, asked)| own != asked) {
            let what = format!("a consumer with a position in {own} has used the log of {asked}");
            actor.report(WorkloadEvent::Violated(Rule::Records, what));
        }
    }

    async fn read(&mut self, actor: &Actor) {
        let read = actor.call_with(self.needs.clone(), self.consumer.next_within(actor.millis(0, 200))).await;
        let Some(partition) = self.consumer.partition() else { return };
        match read {
            Ok(records) => {
                if let Some((first, due)) =
                    records.first().zip(self.due).filter(|(first, due)| first.offset != *due)
                {
                    let what = format!("a consumer of {partition} got offset {} for {due}", first.offset);
                    actor.report(WorkloadEvent::Violated(Rule::Records, what));
                }
                self.due = records.last().map(|last| last.offset.next()).or(self.due);
                if let Some(first) = records.first().filter(|_| self.sample.is_none() || actor.one_in(4)) {
                    self.sample = Some((partition, first.offset, first.time));
                }
                report_records(actor, partition, &records);
            }
            Err(failure) if failure.denial().is_some() => {}
            Err(ConsumeFailure::TooLate(_) | ConsumeFailure::Damaged { .. }) => {}
            Err(_) => {
                self.due = None;
                let skipped = self.consumer.skip_to_valid();
                if !matches!(skipped, Some(Discontinuity::Deleted { .. })) {
                    // The offset may belong to a newer record now.
                    self.seen = None;
                }
                match skipped {
                    Some(Discontinuity::Deleted { start, .. }) => {
                        actor.report(WorkloadEvent::Told(ClientResponse::Trimmed { partition, start }))
                    }
                    Some(Discontinuity::Differs { .. })
                        if self.sought_in.take().is_none_or(|sought| sought == partition) =>
                    {
                        actor.report(WorkloadEvent::Told(ClientResponse::Diverged(partition)))
                    }
                    Some(_) => {}
                    None => self.consumer.seek(StartAt::Earliest),
                }
            }
        }
    }
}

/// Checks that records are consecutive, and reports them.
pub(super) fn report_records(actor: &Actor, partition: PartitionId, records: &[Consumed]) {
    if let Some([before, after]) =
        records.array_windows().find(|[before, after]| before.offset.next() != after.offset)
    {
        let what = format!("a consumer of {partition} got offset {} after {}", after.offset, before.offset);
        actor.report(WorkloadEvent::Violated(Rule::Records, what));
    }
    for Consumed { offset, record, .. } in records.first().into_iter().chain(records.last()) {
        actor.report(WorkloadEvent::Told(ClientResponse::Record {
            partition,
            offset: *offset,
            value: record.value.clone(),
        }));
    }
}
