//! Sessions and long answers over real QUIC: commands are executed once, and answers that are too long are rejected.

use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rivven_cluster::id::LogIndex;
use rivven_cluster::node::Limits;
use rivven_cluster::quic::{Client, ClientError};
use rivven_cluster::state_machine::{RestoreError, StateMachine};
use rivven_cluster::testing::TestCluster;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::quic::harness::{builder, external};

const MIB: usize = 1024 * 1024;
/// Length of an answer that exceeds the limit, and the number of queries that have asked for it.
const OVERSIZED: usize = 17 * MIB;
static OVERSIZED_QUERIES: AtomicUsize = AtomicUsize::new(0);

/// A state machine that counts how often each command was applied, and answers each with one mebibyte.
#[derive(Default)]
struct Counter(BTreeMap<Bytes, usize>);

impl StateMachine for Counter {
    fn apply(&mut self, _: LogIndex, command: &[u8]) -> Bytes {
        *self.0.entry(Bytes::copy_from_slice(command)).or_default() += 1;
        Bytes::from(vec![0; MIB])
    }

    /// Returns as many bytes as the number in the query, or the counts if the query is too short for a number.
    fn query(&self, query: &[u8]) -> Bytes {
        if query == OVERSIZED.to_le_bytes() {
            OVERSIZED_QUERIES.fetch_add(1, Ordering::Relaxed);
        }
        match query.first_chunk::<8>() {
            Some(length) => Bytes::from(vec![0; usize::from_le_bytes(*length)]),
            None => format!("{:?}", self.0.values().collect::<Vec<_>>()).into(),
        }
    }

    fn snapshot(&self) -> Bytes {
        Bytes::new()
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), RestoreError> {
        Ok(())
    }
}

/// Starts a cluster of one node, and a client.
async fn start(limits: Limits) -> (TestCluster, Client) {
    let cluster =
        builder(1).configure(move |config| config.limits = limits).start(|_| Counter::default()).await;
    let cluster = cluster.expect("it starts");
    let client = external(&cluster);
    (cluster, client)
}

/// The node accepts one proposal at a time and rejects the others, so their retries arrive in any order. Most of them
/// arrive after later commands, whose answers are longer than what a session remembers.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn command_overtaken_by_large_responses_is_still_applied_exactly_once() {
    let (_cluster, client) = start(Limits { proposals_max: 1, ..Limits::default() }).await;
    let session = client.open_session(Duration::from_secs(60)).await.expect("a leader of one");
    let mut commands = JoinSet::new();
    for number in 0..24_u8 {
        let session = session.clone();
        commands.spawn(async move { session.propose(Bytes::from(vec![number])).await });
    }
    while let Some(answered) = commands.join_next().await {
        let committed = answered.expect("no panic").expect("the session lives, and the node is up");
        assert_eq!(committed.answer.len(), MIB);
    }
    let counts = client.query("counts".into()).await.expect("a leader of one").answer;
    assert_eq!(counts, format!("{:?}", [1; 24]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_session_expires_for_all_its_commands() {
    let (_cluster, client) = start(Limits::default()).await;
    let session = client.open_session(Duration::from_secs(1)).await.expect("a leader of one");
    session.propose("a".into()).await.expect("the session lives");
    sleep(Duration::from_millis(1500)).await;
    client.propose("b".into()).await.expect("a leader of one");
    for command in ["c", "d"] {
        assert_eq!(session.propose(command.into()).await, Err(ClientError::SessionExpired));
    }
    let counts = client.query("counts".into()).await.expect("a leader of one").answer;
    assert_eq!(counts, "[1, 1]", "neither c nor d");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_response_fails_immediately_with_its_length_and_the_limit() {
    let (_cluster, client) = start(Limits::default()).await;
    let ask = async |length: usize| client.query(Bytes::copy_from_slice(&length.to_le_bytes())).await;
    assert_eq!(ask(15 * MIB).await.expect("a leader of one").answer.len(), 15 * MIB);
    // The second answer is longer than the memory limit for all clients together.
    for (length, expected) in [(OVERSIZED, 17 << 20), (300 * MIB, 300 << 20)] {
        let refused = ask(length).await.expect_err("it is too long");
        let ClientError::AnswerTooLarge { length: found, limit } = refused else { panic!("{refused}") };
        assert_eq!((found, limit), (expected, 16 << 20));
    }
    assert_eq!(OVERSIZED_QUERIES.load(Ordering::Relaxed), 1, "the client does not ask again");
    let too_long = client.query(Bytes::from(vec![0; 5 * MIB])).await.expect_err("no node takes it");
    assert_matches!(too_long, ClientError::Rejected(_), "{too_long}");
    ask(1).await.expect("and it goes on");
}
