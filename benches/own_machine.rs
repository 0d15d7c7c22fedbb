//! What a state machine's thread costs, how fast timers fire, and how a cluster copes with a slow state machine.
//!
//! `cargo bench --bench own_machine` runs three nodes and their clients in one process, with the data on disk. The arguments
//! `thread`, `timers` and `slow` select parts.
#![expect(
    clippy::disallowed_types,
    clippy::disallowed_methods,
    reason = "it measures with the clock, and blocks"
)]

use std::path::Path;
use std::time::{Duration, Instant};

use rivven_cluster::state_machine::Context;
use rivven_cluster::{RaftConfig, RaftNode, Replicated, Typed};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

const TURNS: usize = 5;
const TURN: Duration = Duration::from_secs(1);
const SLICES: u32 = 10;
/// Number of timers that are due together.
const TIMERS: u32 = 100_000;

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

/// Timers that are all due. A command sets their number, and each call handles one.
#[derive(Clone, Default, Deserialize, Serialize)]
struct Timers<const IS_INLINE: bool> {
    due: Duration,
    left: u32,
}

impl<const IS_INLINE: bool> Replicated for Timers<IS_INLINE> {
    type Command = u32;
    type Answer = ();
    type Query = ();
    type Reply = u32;

    fn apply(&mut self, context: &Context, left: u32) {
        *self = Timers { due: context.time, left };
    }

    fn query(&self, (): ()) -> u32 {
        self.left
    }

    fn next_deadline(&self) -> Option<Duration> {
        (self.left > 0).then_some(self.due)
    }

    fn deadline_reached(&mut self, _context: &Context) {
        self.left -= 1;
    }

    fn runs_inline() -> bool {
        IS_INLINE
    }
}

async fn start<R: Replicated + Default>(directory: &Path, base_port: u16) -> Vec<RaftNode> {
    let mut nodes = Vec::new();
    for node_id in 1..=3 {
        let peers = (1..=3).filter(|peer| *peer != node_id).collect();
        let data_dir = Some(directory.join(format!("{base_port}-{node_id}")));
        let config = RaftConfig { node_id, peers, base_port, data_dir, ..RaftConfig::default() };
        nodes
            .push(RaftNode::with_state_machine(config, Typed::new(R::default())).await.expect("a free port"));
    }
    for node in &nodes {
        node.wait_ready().await.expect("a cluster");
    }
    // A single client uses the first node, which must have the same role in all clusters.
    let leader = nodes[0].status().await.and_then(|status| status.raft?.leader).expect("a leader");
    nodes.swap(0, usize::try_from(leader.value() - 1).expect("one of three"));
    nodes
}

/// Sends a command, or else a query, from each client in a closed loop. Returns the rate, and the number of failures.
async fn load(
    nodes: &[RaftNode],
    command: Option<Duration>,
    clients: usize,
    duration: Duration,
) -> (f64, u32) {
    let began = Instant::now();
    let mut tasks = JoinSet::new();
    for client in nodes.iter().cycle().take(clients).map(|node| node.client().clone()) {
        tasks.spawn(async move {
            let counter = client.typed::<Counter<false>>();
            let mut counts = [0_u32; 2];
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

/// Formats the median, the lowest and the highest result.
fn summary(mut results: Vec<f64>, digits: usize) -> String {
    results.sort_by(f64::total_cmp);
    format!("{:.digits$} ({:.digits$} to {:.digits$})", results[TURNS / 2], results[0], results[TURNS - 1])
}

async fn compare_with_inline(directory: &Path) {
    let inline = start::<Counter<true>>(directory, 24_600).await;
    let offloaded = start::<Counter<false>>(directory, 24_700).await;
    println!("throughput on its own thread, as a ratio to `runs_inline`: median (lowest to highest)");
    for (name, command) in [("writes", Some(Duration::ZERO)), ("reads", None)] {
        for clients in [1, 256] {
            let mut ratios = Vec::new();
            for _ in 0..TURNS {
                // Short slices expose both clusters to the same disturbances of the host.
                let mut rates = [0.0; 2];
                for _ in 0..SLICES {
                    rates[0] += load(&offloaded, command, clients, TURN / SLICES).await.0;
                    rates[1] += load(&inline, command, clients, TURN / SLICES).await.0;
                }
                ratios.push(rates[0] / rates[1]);
            }
            println!("{name}, {clients} clients: {}", summary(ratios, 2));
        }
    }
}

async fn fire_timers<const IS_INLINE: bool>(directory: &Path, base_port: u16) {
    let nodes = start::<Timers<IS_INLINE>>(directory, base_port).await;
    let timers = nodes[0].client().typed::<Timers<IS_INLINE>>();
    let mut rates = Vec::new();
    for _ in 0..TURNS {
        let began = Instant::now();
        timers.apply(&TIMERS).await.expect("a leader");
        while timers.query(&()).await.expect("a leader") > 0 {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        rates.push(f64::from(TIMERS) / began.elapsed().as_secs_f64());
    }
    let place = if IS_INLINE { "inline" } else { "on its own thread" };
    println!("{TIMERS} timers that are due together, {place}: {} per second", summary(rates, 0));
}

async fn overload(directory: &Path) {
    let nodes = start::<Counter<false>>(directory, 24_900).await;
    let before = term(&nodes[0]).await;
    let (rate, failed) = load(&nodes, Some(Duration::from_millis(2)), 1000, Duration::from_secs(60)).await;
    let elections = term(&nodes[0]).await - before;
    println!("2 ms per command, 1,000 clients: {rate:.0} per second, {failed} failed, {elections} elections");
}

#[tokio::main]
async fn main() {
    let directory = tempfile::tempdir().expect("a directory");
    let parts: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let is_selected = |part: &str| parts.is_empty() || parts.iter().any(|selected| selected == part);
    if is_selected("thread") {
        compare_with_inline(directory.path()).await;
    }
    if is_selected("timers") {
        fire_timers::<false>(directory.path(), 24_800).await;
        fire_timers::<true>(directory.path(), 24_850).await;
    }
    if is_selected("slow") {
        overload(directory.path()).await;
    }
}
