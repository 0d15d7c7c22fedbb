//! A cluster that keeps real metadata, and answers all other requests from a script.

use core::future::{pending, ready};
use core::time::Duration;
use std::collections::VecDeque;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use crate::base::codec;
use crate::base::id::{BootId, ClusterId, LeaderEpoch, LogIndex, NodeId, Offset, PeerName, Token};
use crate::base::primitives::{lock, to_usize};
use crate::base::rng::Seed;
use crate::base::time::WallSeconds;
use crate::client::Failure;
use crate::node::{Caller, Reply, Request};
use crate::partition::metadata::command::Registration;
use crate::partition::metadata::{Command, Metadata, Outcome, TopicSpec};
use crate::partition::records::{self, Record};
use crate::partition::replica::io::Batch;
use crate::partition::replicas::exchange::Exchanged;
use crate::partition::replicas::io::{Answer, PartitionRequestError};
use crate::quic::client::partition_manager::PartitionSettings;
use crate::quic::client::simulated::SimulatedTransport;
use crate::quic::client::{Client, ClientConfig, DEFAULT_TIMEOUT};
use crate::quic::{Authority, BoxFuture, Identity, PartitionManager};

pub(crate) const SECOND: Duration = Duration::from_secs(1);

pub(crate) type Told = Result<Answer, PartitionRequestError>;

/// Three nodes with the topic `t`, whose only partition node 1 leads. A client sees changes only when it fetches the metadata.
#[derive(Clone, Default)]
pub(crate) struct Cluster(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    metadata: Metadata,
    applied: LogIndex,
    replies: VecDeque<Reply>,
    answers: VecDeque<Told>,
}

impl Cluster {
    pub(crate) fn at_level(level: u16) -> Cluster {
        let cluster = Cluster::default();
        let nodes = [1, 2, 3].map(id);
        for node in nodes {
            let registration = Registration::new(node, Token::new(0), BootId::new(1), address(node));
            let outcome =
                cluster.apply(&Command::RegisterNode(Registration { features: level, ..registration }));
            let Outcome::Registered(epoch) = outcome else { panic!("{outcome:?}") };
            let seen = LogIndex::new(epoch.value());
            cluster.apply(&Command::UnfenceNode { node, epoch, seen, applied: seen });
        }
        cluster.apply(&Command::SetFeatureLevel { from: 1, to: level });
        cluster.create_topic();
        cluster
    }

    pub(crate) fn create_topic(&self) {
        let (recovery, retention) = Default::default();
        let spec = TopicSpec { name: "t".to_owned(), replicas: 3, min_in_sync: 2, recovery, retention };
        self.apply(&Command::CreateTopic { spec, assignments: vec![[1, 2, 3].map(id).to_vec()] });
    }

    pub(crate) fn apply(&self, command: &Command) -> Outcome {
        let state = &mut *lock(&self.0);
        state.applied = state.applied.next();
        state.metadata.apply(state.applied, command).0.unwrap()
    }

    /// Sets the replies to the next requests. The last one repeats.
    pub(crate) fn replies(&self, replies: impl IntoIterator<Item = Reply>) -> &Cluster {
        lock(&self.0).replies = replies.into_iter().collect();
        self
    }

    /// Sets the answers to the next questions about records. Later questions get none.
    pub(crate) fn answers(&self, answers: impl IntoIterator<Item = Told>) -> &Cluster {
        lock(&self.0).answers = answers.into_iter().collect();
        self
    }

    /// Returns a client that asks neither for the members nor for the key-value store on its own.
    pub(crate) fn client(&self) -> Client {
        let identity = Identity { caller: Caller::Client, cluster: "demo".parse().unwrap() };
        let credentials = Authority::generate("demo").unwrap().issue(identity).unwrap();
        let config = ClientConfig { addresses: vec![address(id(1))], timeout: DEFAULT_TIMEOUT };
        let client = Client::simulated(Box::new(self.clone()), credentials, config, Seed::new(1));
        client.shared.next_discovery_at_ns.store(u64::MAX, Ordering::Relaxed);
        client.shared.has_kv_store.store(true, Ordering::Relaxed);
        client
    }

    pub(crate) async fn manager(&self) -> Arc<PartitionManager> {
        Arc::new(PartitionManager::open(self.client(), PartitionSettings::default()).await.unwrap())
    }
}

impl SimulatedTransport for Cluster {
    fn ask(&self, _: &PeerName, request: Request, _: Instant) -> BoxFuture<Result<Reply, Failure>> {
        match lock(&self.0).reply(&request) {
            Some(reply) => Box::pin(ready(Ok(reply))),
            None => Box::pin(pending()),
        }
    }

    fn close(&self) {}
}

impl State {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the script answers all other requests")]
    fn reply(&mut self, request: &Request) -> Option<Reply> {
        if let Some(exchange) = request.exchange() {
            let answers = vec![(exchange.questions.first()?.0, self.answers.pop_front()?)];
            return Some(Reply::from_exchange_reply(&Exchanged {
                cluster: ClusterId::new(1),
                mailbox: (None, 0),
                answers,
            }));
        }
        match request {
            Request::Metadata => {
                Some(Reply::Metadata { applied: self.applied, state: codec::encode(&self.metadata).into() })
            }
            Request::FollowMetadata { .. } => None,
            Request::Ask { .. } => self.answers.pop_front().map(Reply::Told),
            _ if self.replies.len() > 1 => self.replies.pop_front(),
            _ => self.replies.front().cloned(),
        }
    }
}

pub(crate) fn id(number: u64) -> NodeId {
    NodeId::new(number).unwrap()
}

pub(crate) fn address(node: NodeId) -> PeerName {
    format!("node{node}:9093").parse().unwrap()
}

pub(crate) fn record() -> Record {
    Record { key: None, value: "value".into() }
}

/// Returns a batch of the first leader epoch.
pub(crate) fn batch(first: u64, count: u32) -> Batch {
    let epoch = LeaderEpoch::new(1);
    let records = records::encode(&vec![record(); to_usize(count)]);
    Batch { first: Offset::new(first), epoch, count, stamp: None, time: WallSeconds(1), records }
}

pub(crate) fn consumed(batches: &[Batch]) -> Told {
    let high_watermark = batches.last().map(Batch::end).unwrap_or_default();
    Ok(Answer::Consumed { batches: batches.to_vec(), high_watermark })
}

pub(crate) fn offsets(start: u64, end: u64) -> Told {
    let end = Offset::new(end);
    Ok(Answer::Offsets { start: Offset::new(start), high_watermark: end, end, followers: Vec::new() })
}

pub(crate) fn damaged() -> Told {
    Err(records::RecordsError::Checksum.into())
}
