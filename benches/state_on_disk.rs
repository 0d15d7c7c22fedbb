//! The store of `examples/disk_store` as three processes: its write rate, and its behavior with a large state.
//!
//! ```text
//! cargo bench --bench state_on_disk -- write --clients 256 --seconds 8
//! cargo bench --bench state_on_disk -- large --mib 8192
//! ```
//!
//! `large` fills the store, and then writes 2,000 small values a second. Meanwhile it restarts a follower after SIGKILL, and
//! replaces it by a new node, which it kills in the middle of the transfer. It needs four times the size in `TMPDIR`.
#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "a benchmark measures real processes"
)]

#[expect(dead_code, reason = "it starts other programs than the stock binary")]
#[path = "../tests/support/processes.rs"]
mod processes;
#[path = "../examples/disk_store/store.rs"]
mod store;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use clap::Parser;
use rivven_cluster::config::NodeFile;
use rivven_cluster::driver::{Observer, redb};
use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::node::{Health, Input, Node};
use rivven_cluster::quic::{Credentials, Environment};
use rivven_cluster::raft::Step;
use rivven_cluster::rng::Seed;
use rivven_cluster::state_machine::{DatabaseResult as Result, Stored};
use rivven_cluster::wire::codec;
use rivven_cluster::{Client, ClientConfig, time};
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::processes::Nodes;
use self::store::{Command, Store};

/// Number of the small values, and their size in bytes.
const SMALL: (u64, usize) = (100_000, 256);
/// Size of the values that fill the store, in bytes.
const LARGE_BYTES: u64 = 16_000;
const POLL: Duration = Duration::from_millis(20);

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

#[derive(Parser)]
enum Mode {
    /// Prints the rate of writes as JSON.
    Write {
        #[arg(long, default_value_t = 256)]
        clients: u64,
        #[arg(long, default_value_t = 8)]
        seconds: u64,
    },
    /// Restarts and replaces a node of a large store.
    Large {
        #[arg(long, default_value_t = 819)]
        mib: u64,
    },
    /// Runs a node.
    Node { config: PathBuf },
}

/// Writes the processor time of the node's longest step to a file, in microseconds.
struct Steps {
    began: Option<Duration>,
    longest: Duration,
    file: PathBuf,
}

fn thread_time() -> Duration {
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

impl Observer<Stored> for Steps {
    fn input(&mut self, now: time::Instant, _: &Input) {
        self.timeout(now);
    }

    fn timeout(&mut self, _: time::Instant) {
        self.began.get_or_insert_with(thread_time);
    }

    fn settled(&mut self, _: time::Instant, _: &Node<Stored>) {
        let took = self.began.take().map(|began| thread_time().saturating_sub(began));
        if let Some(took) = took.filter(|took| *took > self.longest) {
            self.longest = took;
            std::fs::write(&self.file, took.as_micros().to_string()).expect("a writable directory");
        }
    }
}

async fn run_node(config: &Path) -> Result<()> {
    let database = redb::Builder::new().set_cache_size(64 << 20).create(config.with_extension("redb"))?;
    let steps = Steps { began: None, longest: Duration::ZERO, file: config.with_extension("step") };
    let node = NodeFile::read(config)?.start(Stored::open(Store::new(database)?)?, steps).await?;
    Ok(node.stopped().await?)
}

struct Cluster {
    nodes: Nodes,
    /// One client for the load, and one that asks single nodes.
    writer: Client,
    client: Client,
}

impl Cluster {
    async fn start() -> Result<Cluster> {
        let nodes = Nodes::prepare("");
        let client = connect(&nodes, &[1, 2, 3])?;
        let mut cluster = Cluster { writer: connect(&nodes, &[1, 2, 3])?, nodes, client };
        for node in 1..=3 {
            cluster.nodes.configure(node, &(1..=3).filter(|peer| *peer != node).collect::<Vec<u64>>());
            cluster.run(node)?;
        }
        for node in 1..=3 {
            cluster.wait_until(node, |health| health.ready.is_ok()).await?;
        }
        Ok(cluster)
    }

    fn run(&mut self, node: u64) -> Result<()> {
        let process = std::process::Command::new(std::env::current_exe()?)
            .args(["node", &self.nodes.config(node)])
            .spawn()?;
        self.nodes.processes.insert(node, process);
        Ok(())
    }

    fn address(&self, node: u64) -> Result<PeerName> {
        Ok(format!("127.0.0.1:{}", self.nodes.ports[&node]).parse()?)
    }

    async fn wait_until(&self, node: u64, holds: impl Fn(&Health) -> bool) -> Result<Health> {
        loop {
            match timeout(POLL * 10, self.client.health(&self.address(node)?)).await {
                Ok(Ok(Some(health))) if holds(&health) => return Ok(health),
                _ => sleep(POLL).await,
            }
        }
    }

    /// Prints the peak memory and the longest step of a node, and kills it.
    fn kill(&mut self, node: u64) -> Result<()> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.nodes.processes[&node].id()))?;
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.split_whitespace().next());
        let config = PathBuf::from(self.nodes.config(node));
        let step = std::fs::read_to_string(config.with_extension("step"))?;
        let peak = peak.ok_or("no peak")?.parse::<u64>()? >> 10;
        println!("node {node} is killed: peak RSS {peak} MiB, longest step {step} us");
        self.nodes.kill(node);
        Ok(())
    }

    /// Starts clients that write small values, each with this pause. Returns the numbers of successes and failures.
    fn write(&self, clients: u64, pause: Duration) -> (JoinSet<()>, Arc<[AtomicU64; 2]>) {
        let mut tasks = JoinSet::new();
        let counts = Arc::<[AtomicU64; 2]>::default();
        for number in 0..clients {
            let client = self.writer.clone();
            let counts = Arc::clone(&counts);
            tasks.spawn(async move {
                let mut choices = Seed::new(number).stream("writes", 0);
                let mut value = vec![0; SMALL.1];
                let mut next = tokio::time::Instant::now();
                loop {
                    choices.fill(&mut value);
                    let put = put(format!("small {:06}", choices.below(SMALL.0)), value.clone().into());
                    counts[usize::from(
                        client.propose(put).await.inspect_err(|error| eprintln!("{error}")).is_err(),
                    )]
                    .fetch_add(1, Relaxed);
                    if !pause.is_zero() {
                        next += pause;
                        tokio::time::sleep_until(next).await;
                    }
                }
            });
        }
        (tasks, counts)
    }

    async fn fill(&self, keys: u64, value_bytes: usize, prefix: &'static str) -> Result<()> {
        let mut tasks = JoinSet::new();
        let next = Arc::new(AtomicU64::new(0));
        for _ in 0..64 {
            let client = self.writer.clone();
            let next = Arc::clone(&next);
            let mut value = vec![0; value_bytes];
            tasks.spawn(async move {
                while let Some(key) = Some(next.fetch_add(1, Relaxed)).filter(|key| *key < keys) {
                    Seed::new(key).stream("values", 0).fill(&mut value[..SMALL.1]);
                    client.propose(put(format!("{prefix} {key:06}"), value.clone().into())).await?;
                }
                Ok(())
            });
        }
        tasks.join_all().await.into_iter().collect()
    }
}

fn put(key: String, value: Bytes) -> Bytes {
    codec::encode(&Command::Put(key.into(), value)).into()
}

async fn write(clients: u64, seconds: u64) -> Result<()> {
    let cluster = Cluster::start().await?;
    cluster.fill(SMALL.0, SMALL.1, "small").await?;
    let (_tasks, counts) = cluster.write(clients, Duration::ZERO);
    sleep(Duration::from_secs(seconds)).await;
    let [done, failed] = [0, 1].map(|place| counts[place].load(Relaxed));
    println!("{}", serde_json::json!({ "clients": clients, "ops_s": done / seconds, "failed": failed }));
    Ok(())
}

async fn large(mib: u64) -> Result<()> {
    let mut cluster = Cluster::start().await?;
    let began = Instant::now();
    let standing = async |cluster: &Cluster, node| -> Result<_> {
        Ok(cluster.client.status(&cluster.address(node)?).await?.raft.ok_or("no member")?)
    };
    let first = standing(&cluster, 1).await?;
    cluster.fill((mib << 20) / LARGE_BYTES, usize::try_from(LARGE_BYTES)?, "large").await?;
    let filled = standing(&cluster, 1).await?;
    println!(
        "{mib} MiB are written after {:.0?}, in terms {} to {}",
        began.elapsed(),
        first.term,
        filled.term
    );
    let leader = filled.leader.ok_or("no leader")?.value();
    let follower = leader % 3 + 1;
    let (_tasks, counts) = cluster.write(100, Duration::from_millis(50));
    sleep(Duration::from_secs(10)).await;

    cluster.kill(follower)?;
    let began = Instant::now();
    cluster.run(follower)?;
    cluster.wait_until(follower, |health| health.ready.is_ok()).await?;
    println!("node {follower} is ready {:.2?} after its restart", began.elapsed());

    cluster.kill(follower)?;
    std::fs::remove_file(Path::new(&cluster.nodes.config(follower)).with_extension("redb"))?;
    cluster.client.change_members(vec![Step::Remove(NodeId::new(follower).ok_or("no node")?)]).await?;
    let began = Instant::now();
    cluster.nodes.configure(4, &[leader]);
    cluster.run(4)?;
    let half = cluster.wait_until(4, |health| health.state_bytes_fetched > Some(mib << 19)).await?;
    cluster.kill(4)?;
    cluster.run(4)?;
    println!("node 4 is restarted after {} MiB", half.state_bytes_fetched.unwrap_or_default() >> 20);
    cluster.wait_until(4, |health| health.ready.is_ok()).await?;
    let sent = cluster.wait_until(leader, |_| true).await?.state_bytes_sent >> 20;
    println!("node 4 is a voter after {:.0?}, and the leader has sent {sent} MiB", began.elapsed());

    let only = connect(&cluster.nodes, &[4])?;
    let last = only.query(format!("large {:06}", (mib << 20) / LARGE_BYTES - 1).into()).await?;
    assert_eq!(u64::try_from(last.answer.len()), Ok(LARGE_BYTES));
    let [done, failed] = [0, 1].map(|place| counts[place].load(Relaxed));
    println!(
        "{done} writes, {failed} failed, in terms {} to {}",
        filled.term,
        standing(&cluster, leader).await?.term
    );
    (1..=4).filter(|node| *node != follower).try_for_each(|node| cluster.kill(node))
}

fn connect(nodes: &Nodes, to: &[u64]) -> Result<Client> {
    let file = |name: &str| nodes.folder.path().join(name);
    let credentials = Credentials::read(&file("ca.pem"), &file("operator.pem"), &file("operator.key"))?;
    let addresses = to.iter().map(|node| Ok(format!("127.0.0.1:{}", nodes.ports[node]).parse()?));
    let config =
        ClientConfig { addresses: addresses.collect::<Result<_>>()?, timeout: Duration::from_secs(30) };
    Ok(Client::open(&Environment::for_client()?, &credentials, config)?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<()> {
    let mut arguments: Vec<String> = std::env::args().filter(|argument| argument != "--bench").collect();
    arguments.extend((arguments.len() == 1).then(|| "large".to_owned()));
    match Mode::parse_from(arguments) {
        Mode::Write { clients, seconds } => write(clients, seconds).await,
        Mode::Large { mib } => large(mib).await,
        Mode::Node { config } => run_node(&config).await,
    }
}
