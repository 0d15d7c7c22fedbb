//! Producers and consumers of a simulated cluster.
//!
//! A producer sends numbered batches to one partition, one at a time. Like the production client, it retries a batch
//! at the presumed leader until the outcome is known. A consumer continues from its last offset.

use core::time::Duration;
use std::collections::BTreeMap;

use bytes::Bytes;
use rivven_cluster::client::{Failure, PartitionCall, Stamps};
use rivven_cluster::id::{LeaderEpoch, NodeId, Offset, PartitionId, PeerName, ProducerId};
use rivven_cluster::node::Reply;
use rivven_cluster::partition::metadata::Metadata;
use rivven_cluster::partition::records::{self, Record};
use rivven_cluster::partition::replica::io::Acks;
use rivven_cluster::partition::replicas::io::{
    Answer, Consume, PartitionRequest, PartitionRequestError, Produce,
};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::time::Instant;

use crate::checkers::Told;

/// Number of producers.
const PRODUCERS: usize = 4;
/// Time for which a producer repeats a batch.
pub const RETRIES: Duration = Duration::from_millis(1500);
/// Number of consumers.
const CONSUMERS: usize = 2;

/// All producers and consumers.
#[derive(Clone, Debug)]
pub struct Workload {
    producers: Vec<Producer>,
    consumers: Vec<Consumer>,
}

#[derive(Clone, Debug)]
struct Producer {
    /// Source of the producer's IDs.
    ids: Stream,
    partition: Option<PartitionId>,
    stamps: Stamps,
    /// The batch in progress.
    batch: Option<(Produce, PartitionCall)>,
    /// Number of batches so far.
    batches: u64,
    is_waiting: bool,
}

#[derive(Clone, Debug, Default)]
struct Consumer {
    positions: BTreeMap<PartitionId, Offset>,
    is_waiting: bool,
}

/// ID of a producer or consumer.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Asker(usize);

/// A request of a producer or consumer to a node.
#[derive(Clone, Debug)]
pub struct Question {
    /// The producer or consumer.
    pub asker: Asker,
    /// Node that gets the request.
    pub node: NodeId,
    /// Partition of the request.
    pub partition: PartitionId,
    /// Leader epoch that the client expects, if it believes the node to be the leader.
    pub epoch: Option<LeaderEpoch>,
    /// The request itself.
    pub ask: PartitionRequest,
}

impl Workload {
    /// Creates the producers and consumers.
    pub fn new(seed: Seed) -> Workload {
        let producer = |number: usize| {
            let mut ids = seed.stream("producer", u64::try_from(number).unwrap_or_default());
            let (stamps, partition, batch) = (new_stamps(&mut ids), None, None);
            Producer { ids, partition, stamps, batch, batches: 0, is_waiting: false }
        };
        Workload {
            producers: (0..PRODUCERS).map(producer).collect(),
            consumers: vec![Consumer::default(); CONSUMERS],
        }
    }

    /// Returns the next request of a random producer or consumer.
    ///
    /// Returns `None` if that one still waits for an answer, or there is no partition to ask.
    pub fn next(&mut self, now: Instant, metadata: &Metadata, choices: &mut Stream) -> Option<Question> {
        let clients = u64::try_from(PRODUCERS + CONSUMERS).unwrap_or_default();
        let place = usize::try_from(choices.below(clients)).unwrap_or_default();
        let (partition, ask) = match self.producers.get_mut(place) {
            Some(producer) => producer.next(now, metadata, choices)?,
            None => self.consumers.get_mut(place - PRODUCERS)?.next(metadata, choices)?,
        };
        let record = metadata.partition(partition)?;
        let anybody = usize::try_from(choices.below(4)).unwrap_or_default();
        let is_lost = choices.chance(1, 12);
        let node = record.leader.filter(|_| !is_lost).or_else(|| record.replicas.get(anybody).copied())?;
        let epoch = (record.leader == Some(node)).then_some(record.leader_epoch);
        self.set_waiting(Asker(place), true);
        Some(Question { asker: Asker(place), node, partition, epoch, ask })
    }

    fn set_waiting(&mut self, Asker(place): Asker, is_waiting: bool) {
        match self.producers.get_mut(place) {
            Some(producer) => producer.is_waiting = is_waiting,
            None => {
                if let Some(consumer) = self.consumers.get_mut(place - PRODUCERS) {
                    consumer.is_waiting = is_waiting;
                }
            }
        }
    }

    /// Handles the outcome of a request: the reply of a node, or the reason why there is none. Returns what it shows about the
    /// records.
    pub fn told(
        &mut self,
        asker: Asker,
        partition: PartitionId,
        outcome: Result<Reply, Failure>,
    ) -> Vec<Told> {
        self.set_waiting(asker, false);
        let Asker(place) = asker;
        match self.producers.get_mut(place) {
            Some(producer) => producer.told(partition, outcome),
            None => match (self.consumers.get_mut(place - PRODUCERS), outcome) {
                (Some(consumer), Ok(Reply::Told(answer))) => {
                    consumer.told(partition, &answer).into_iter().collect()
                }
                _ => Vec::new(),
            },
        }
    }

    /// Checks that no producer or consumer waits for an answer.
    pub fn is_idle(&self) -> bool {
        let is_waiting = self.producers.iter().any(|producer| producer.is_waiting);
        !is_waiting && !self.consumers.iter().any(|consumer| consumer.is_waiting)
    }
}

fn new_stamps(ids: &mut Stream) -> Stamps {
    Stamps::new(ProducerId::new(ids.draw()), Seed::new(ids.draw()).stream("ids", 0))
}

impl Producer {
    fn next(
        &mut self,
        now: Instant,
        metadata: &Metadata,
        choices: &mut Stream,
    ) -> Option<(PartitionId, PartitionRequest)> {
        if self.is_waiting {
            return None;
        }
        if let Some((batch, call)) = &mut self.batch
            && let Err(unanswered) = call.begin(now)
        {
            self.stamps.ended(&Err(unanswered), batch.count);
            self.batch = None;
        }
        let is_gone = self.partition.is_none_or(|id| metadata.partition(id).is_none());
        if is_gone || (self.batch.is_none() && choices.chance(1, 20)) {
            // Sequence numbers belong to one partition, so a new partition needs a new producer ID.
            (self.stamps, self.batch) = (new_stamps(&mut self.ids), None);
            let place = choices.below(u64::try_from(metadata.partitions()).unwrap_or_default().max(1));
            let found = metadata.all_partitions().nth(usize::try_from(place).unwrap_or_default());
            self.partition = found.map(|(id, _)| id);
        }
        let partition = self.partition?;
        if self.batch.is_none() {
            self.batches += 1;
            let batch = self.new_batch(choices);
            let mut call =
                PartitionCall::new(&PartitionRequest::Produce(batch.clone()), now + RETRIES, RETRIES);
            call.begin(now).ok()?;
            self.batch = Some((batch, call));
        }
        let (batch, _) = self.batch.as_ref()?;
        Some((partition, PartitionRequest::Produce(batch.clone())))
    }

    fn new_batch(&self, choices: &mut Stream) -> Produce {
        let (stamp, count) = (self.stamps.next(), choices.between(1, 4));
        let value = |number: u64| Bytes::from(format!("{}/{}/{number}", stamp.producer, self.batches));
        let all: Vec<Record> = (0..count).map(|number| Record { key: None, value: value(number) }).collect();
        Produce {
            acks: Acks::All,
            timeout: Duration::from_millis(choices.between(20, 2000)),
            count: u32::try_from(count).unwrap_or(1),
            stamp: Some(stamp),
            records: records::encode(&all),
        }
    }

    fn told(&mut self, partition: PartitionId, outcome: Result<Reply, Failure>) -> Vec<Told> {
        let Some((batch, call)) = &mut self.batch else { return Vec::new() };
        let leader: PeerName = "leader:9093".parse().expect("a host and a port");
        let Some(outcome) = call.answered(&leader, outcome) else { return Vec::new() };
        self.stamps.ended(&outcome, batch.count);
        let Some((Produce { stamp: Some(stamp), count, records, .. }, _)) = self.batch.take() else {
            return Vec::new();
        };
        let Ok(Answer::Produced { first: Some(first) }) = outcome else { return Vec::new() };
        let written = records::decode(&records, count).expect("they were encoded here");
        let record = |(record, index): (Record, u64)| Told::Record {
            partition,
            offset: first.plus(index),
            value: record.value,
        };
        let acknowledged = Told::Acknowledged { partition, first, stamp };
        [acknowledged].into_iter().chain(written.into_iter().zip(0..).map(record)).collect()
    }
}

impl Consumer {
    fn next(&mut self, metadata: &Metadata, choices: &mut Stream) -> Option<(PartitionId, PartitionRequest)> {
        if self.is_waiting {
            return None;
        }
        let place = choices.below(u64::try_from(metadata.partitions()).unwrap_or_default().max(1));
        let (partition, _) = metadata.all_partitions().nth(usize::try_from(place).unwrap_or_default())?;
        let from = self.positions.get(&partition).copied().unwrap_or_default();
        let wait = Duration::from_millis(choices.below(200));
        Some((
            partition,
            PartitionRequest::Consume(Consume { from, bytes: 200, wait, from_anybody: choices.chance(1, 3) }),
        ))
    }

    fn told(
        &mut self,
        partition: PartitionId,
        answer: &Result<Answer, PartitionRequestError>,
    ) -> Option<Told> {
        match answer {
            Ok(Answer::Consumed { batches, .. }) => {
                let from = self.positions.get(&partition).copied().unwrap_or_default();
                if let Some(last) = batches.last() {
                    self.positions.insert(partition, last.end());
                }
                Some(Told::Read { partition, from, batches: batches.clone() })
            }
            Err(PartitionRequestError::OutOfRange { start, .. }) => {
                self.positions.insert(partition, *start);
                None
            }
            Ok(_) | Err(_) => None,
        }
    }
}
