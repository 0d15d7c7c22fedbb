//! What a state machine's thread costs, and how a cluster copes with a slow state machine.
//!
//! `cargo bench --bench own_machine` runs three nodes and their clients in one process, with the data on disk.
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "it measures with the clock, and blocks"
)]

use std::time::{Duration, Instant};

use rivven_cluster::state_machine::Context;
use rivven_cluster::{RaftConfig, RaftNode, Replicated, Typed};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

const TURNS: usize = 5;
const TURN: Duration = Duration::from_secs(1);

/// Counts its commands. A command is the time that it takes.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Counter<const IS_INLINE: bool>(u64);

impl<const IS_INLINE: bool> Replicated for Counter<IS_INLINE> {
    type Command = Duration;
    type Answer = ();
    type Query = ();
    type Reply = u64;

    fn apply(&mut self, _context: &Context, takes: Duration) {
        if !takes.is_zero() {
            std::thread::sleep(takes);
        }
        self.0 += 1;
    }

    fn query(&self, (): ()) -> u64 {
        self.0
    }

    fn runs_inline() -> bool {
        IS_INLINE
    }
}

async fn start<const IS_INLINE: bool>(directory: &tempfile::TempDir, base_port: u16) -> Vec<RaftNode> {
    let mut nodes = Vec::new();
    for node_id in 1..=3 {
        let peers = (1..=3).filter(|peer| *peer != node_id).collect();
        let data_dir = Some(directory.path().join(format!("{base_port}-{node_id}")));
        let config = RaftConfig { node_id, peers, base_port, data_dir, ..RaftConfig::default() };
        nodes.push(
            RaftNode::with_state_machine(config, Typed::new(Counter::<IS_INLINE>(0)))
                .await
                .expect("a free port"),
        );
    }
    nodes[0].wait_ready().await.expect("a cluster");
    nodes
}

/// Sends a command, or else a query, from each client in a closed loop. Returns the rate, and the number of failures.
async fn load(
    nodes: &[RaftNode],
    command: Option<Duration>,
    clients: usize,
    duration: Duration,
) -> (f64, u32) {
    let (began, mut tasks) = (Instant::now(), JoinSet::new());
    for client in nodes.iter().cycle().take(clients).map(|node| node.client().clone()) {
        tasks.spawn(async move {
            let (counter, mut counts) = (client.typed::<Counter<false>>(), [0_u32; 2]);
            while began.elapsed() < duration {
                let has_failed = match &command {
                    Some(takes) => counter.apply(takes).await.is_err(),
                    None => counter.query(&()).await.is_err(),
                };
                counts[usize::from(has_failed)] += 1;
            }
            counts
        });
    }
    let counts = tasks.join_all().await;
    let [done, failed] = [0, 1].map(|place| counts.iter().map(|counts| counts[place]).sum::<u32>());
    (f64::from(done) / began.elapsed().as_secs_f64(), failed)
}

async fn term(node: &RaftNode) -> u64 {
    node.status().await.and_then(|status| status.raft).expect("a member").term.value()
}

#[tokio::main]
async fn main() {
    let directory = tempfile::tempdir().expect("a directory");
    let (inline, offloaded) =
        (start::<true>(&directory, 24_600).await, start::<false>(&directory, 24_700).await);
    println!("throughput on its own thread, as a ratio to `runs_inline`: median (lowest to highest)");
    for (name, command) in [("writes", Some(Duration::ZERO)), ("reads", None)] {
        for clients in [1, 256] {
            let mut ratios = Vec::new();
            for _ in 0..TURNS {
                ratios.push(
                    load(&offloaded, command, clients, TURN).await.0
                        / load(&inline, command, clients, TURN).await.0,
                );
            }
            ratios.sort_by(f64::total_cmp);
            println!(
                "{name}, {clients} clients: {:.2} ({:.2} to {:.2})",
                ratios[TURNS / 2],
                ratios[0],
                ratios[TURNS - 1]
            );
        }
    }
    let before = term(&offloaded[0]).await;
    let (rate, failed) =
        load(&offloaded, Some(Duration::from_millis(2)), 1000, Duration::from_secs(60)).await;
    let elections = term(&offloaded[0]).await - before;
    println!("2 ms per command, 1,000 clients: {rate:.0} per second, {failed} failed, {elections} elections");
}
