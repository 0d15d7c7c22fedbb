//! A state machine that blocks or panics, in a cluster whose nodes and clients share one thread.

use std::process::ExitCode;
use std::sync::{Condvar, Mutex};
use std::time::Duration;

use rivven_cluster::id::LogIndex;
use rivven_cluster::state_machine::Context;
use rivven_cluster::testing::{TestCluster, TestClusterBuilder};
use rivven_cluster::{ClientError, Replicated, Typed};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::quic::harness::{builder, poll};

/// The gates that are open. A call of the state machine blocks at a gate until the test opens it.
static OPEN: (Mutex<Vec<u8>>, Condvar) = (Mutex::new(Vec::new()), Condvar::new());

fn pass(gate: u8) {
    drop(OPEN.1.wait_while(OPEN.0.lock().expect("no panic"), |open| !open.contains(&gate)));
}

fn open(gate: u8) {
    OPEN.0.lock().expect("no panic").push(gate);
    OPEN.1.notify_all();
}

/// Counts its commands. The first binary has a bug.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Count<const IS_FIXED: bool = true>(u64);

#[derive(Deserialize, Serialize)]
enum Command {
    Add,
    AddAfter(u8),
    Divide(u64),
}

impl<const IS_FIXED: bool> Replicated for Count<IS_FIXED> {
    type Command = Command;
    type Answer = u64;
    type Query = Option<u8>;
    type Reply = u64;

    fn apply(&mut self, _context: &Context, command: Command) -> u64 {
        match command {
            Command::Add => self.0 += 1,
            Command::AddAfter(gate) => {
                pass(gate);
                self.0 += 1;
            }
            Command::Divide(0) if IS_FIXED => {}
            Command::Divide(divisor) => self.0 /= divisor,
        }
        self.0
    }

    fn query(&self, gate: Option<u8>) -> u64 {
        if let Some(gate) = gate {
            pass(gate);
        }
        self.0
    }

    fn is_long_query(gate: &Option<u8>) -> bool {
        gate.is_some()
    }
}

fn three_nodes() -> TestClusterBuilder {
    builder(3)
        .configure(|config| config.timing.election_timeout = Duration::from_secs(1)..Duration::from_secs(2))
}

async fn formed() -> TestCluster {
    three_nodes().start(|_| Typed::new(Count::<true>(0))).await.expect("it starts")
}

#[tokio::test]
async fn a_command_that_blocks_causes_no_election() {
    let nodes = formed().await;
    let term = async || nodes.node(1).status().await.unwrap().raft.unwrap().term;
    let before = term().await;
    let count = nodes.client(1).typed::<Count>();
    let (answer, ()) = tokio::join!(count.apply(&Command::AddAfter(1)), async {
        // The node answers while its state machine has been blocked for longer than the longest election timeout.
        while nodes.node(1).health().await.unwrap().apply_lag <= Duration::from_secs(2) {}
        open(1);
    });
    assert_eq!((answer, term().await), (Ok(1), before));
}

#[tokio::test]
async fn a_long_query_delays_only_its_caller() {
    let nodes = formed().await;
    let count = nodes.client(1).typed::<Count>();
    let (long, ()) = tokio::join!(count.query(&Some(2)), async {
        // This query is answered after the first one has begun.
        assert_eq!(count.query(&None).await, Ok(0));
        assert_eq!(count.apply(&Command::Add).await, Ok(1));
        open(2);
    });
    assert_eq!(long, Ok(0));
}

#[tokio::test]
async fn a_local_query_sees_the_write_before_it_on_every_node() {
    let nodes = formed().await;
    for (round, id) in (1..=150).zip((1..=3).cycle()) {
        let count = nodes.client(id).typed::<Count>();
        let (index, _) = count.apply_indexed(&Command::Add).await.unwrap();
        assert_eq!(count.query_local(index, &None).await, Ok(round));
    }
    let never = nodes.client(1).wait_applied(LogIndex::new(1_000_000));
    assert!(timeout(Duration::from_millis(200), never).await.is_err());
}

#[tokio::test]
async fn a_graceful_shutdown_leaves_no_write_with_an_unknown_outcome() {
    // A single shutdown can happen while no request is in flight.
    for _ in 0..3 {
        Box::pin(stop_leader_during_writes()).await;
    }
}

async fn stop_leader_during_writes() {
    let mut nodes = formed().await;
    let leader = nodes.leader().await.unwrap();
    let mut writers = JoinSet::new();
    for client in (1..=3).cycle().take(30).map(|id| nodes.client(id).clone()) {
        writers.spawn(async move {
            for done in 0..100 {
                match client.typed::<Count>().apply(&Command::Add).await {
                    Ok(_) => {}
                    Err(ClientError::Unknown(reason)) => panic!("{reason}"),
                    Err(_) => return done,
                }
            }
            100
        });
    }
    while nodes.client(leader).typed::<Count>().query(&None).await.unwrap() < 100 {}
    nodes.stop(leader).await.unwrap();
    let done: u64 = writers.join_all().await.into_iter().sum();
    assert_eq!(nodes.client(leader % 3 + 1).typed::<Count>().query(&None).await, Ok(done));
}

/// The procedure of the manual.
#[tokio::test]
async fn a_cluster_recovers_from_a_poison_command_with_a_corrected_binary() {
    let mut nodes = three_nodes().start(|_| Typed::new(Count::<false>(0))).await.unwrap();
    let client = nodes.client(1).clone();
    assert_eq!(client.typed::<Count>().apply(&Command::Add).await, Ok(1));
    let poison = tokio::spawn(async move { client.typed::<Count>().apply(&Command::Divide(0)).await });
    // If the leader halts before it announces the commit, the second halt needs an election.
    let is_running = |id: &u64| nodes.node(*id).reachability().has_changed().is_ok();
    poll(async || (1..=3).filter(is_running).count(), |running| *running <= 1).await;
    let mut halted = 0;
    for node in (1..=3).map(|id| nodes.node(id)) {
        // The last node may never learn that the command is committed.
        if let Ok(Err(error)) = timeout(Duration::from_secs(5), node.stopped()).await {
            let text = error.to_string();
            assert!(
                text.contains("at index") && text.contains("version 1: attempt to divide by zero"),
                "{text}"
            );
            assert_eq!(error.exit_code(), ExitCode::from(78));
            halted += 1;
        }
    }
    assert!(halted >= 2);
    poison.abort();
    for id in 1..=3 {
        nodes.crash(id).await.unwrap();
    }
    nodes.deploy(|_| Typed::new(Count::<true>(0)));
    for id in 1..=3 {
        nodes.restart(id).await.unwrap();
    }
    assert_eq!(nodes.client(1).typed::<Count>().apply(&Command::Add).await, Ok(2));
}
