//! Rates of a cluster that is used for coordination: from inside of a node, beside many watches, and with many leases.
//!
//! `cargo bench --bench coordination`, or some tables of it: `clients`, `reads`, `watches`, `leases` or `leader`, as in
//! `cargo bench --bench coordination -- leader`. Three nodes run in this process, with their data in cargo's target
//! folder. Callers run in a closed loop: each sends its next request after the answer.
//!
//! The first table compares a client that reaches the nodes over QUIC with the leader's own client, which reaches its
//! node through a queue. The second one compares reads of this client with those of a cluster whose leader answers under
//! a lease. The third one shows how watches of some keys slow down the writes of others. Rates that are compared are
//! measured in turns; the tables have the median of each rate, and of the ratios. The fourth table shows the cost of many
//! leases of clients, measured once. The last one shows whether the leader keeps its role while other threads use
//! all processors. It counts the terms in which writes were committed: more than one means that the leader lost it.

use std::collections::BTreeSet;
use std::hint::spin_loop;
use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::client::{Client, ClientConfig, ClientSession};
use rivven_cluster::id::Term;
use rivven_cluster::kv::{Range, Transaction};
use rivven_cluster::node::Caller;
use rivven_cluster::quic::{Environment, Identity, RaftConfig, RaftNode, development_authority};
use tokio::sync::mpsc;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::Instant;

/// The allocator that the binary uses.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const BASE_PORT: u16 = 24_300;
/// Base port of the cluster whose leader answers reads under a lease.
const LEASE_READS_PORT: u16 = 24_310;
/// Number of turns in which two rates are compared.
const TURNS: usize = 5;
/// Duration of a measurement.
const PERIOD: Duration = Duration::from_secs(2);
/// Duration of a measurement beside watches. A node answers a watch without changes after this time, so each watch asks
/// again once.
const WATCH_PERIOD: Duration = Duration::from_secs(5);
/// Number of callers that write beside watches and leases.
const WRITERS: u32 = 64;
const WATCHES: u32 = 10_000;
const LEASES: u32 = 100_000;
/// Lifetime of the leases. None ends during the benchmark.
const LIFETIME: Duration = Duration::from_secs(3600);
/// Number of runs in which the leader must keep its role.
const RUNS: usize = 20;
/// Duration of each of these runs.
const RUN_PERIOD: Duration = Duration::from_secs(5);
/// Number of callers that write in these runs.
const RUN_WRITERS: u32 = 256;
/// Number of threads that compete with the nodes in these runs: one for each processor of a small machine.
const BUSY_THREADS: u32 = 2;
/// Number of requests in flight when many are sent once.
const AT_ONCE: usize = 1000;
const VALUE: &[u8] = &[7; 256];

#[derive(Clone, Copy, Debug)]
enum Operation {
    Write,
    Read,
}

struct Bench {
    nodes: Vec<RaftNode>,
    /// Index of the leader in `nodes`.
    leader: usize,
    /// Client that reaches all nodes over QUIC.
    remote: Client,
    _folder: tempfile::TempDir,
}

impl Bench {
    async fn start(base_port: u16, lease_reads: bool) -> Bench {
        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a folder");
        let mut nodes = Vec::new();
        for node_id in 1..=3_u64 {
            let peers = (1..=3).filter(|peer| *peer != node_id).collect();
            let data_dir = Some(folder.path().join(node_id.to_string()));
            let config =
                RaftConfig { node_id, peers, data_dir, base_port, lease_reads, ..RaftConfig::default() };
            nodes.push(RaftNode::new(config).await.expect("a free port"));
        }
        let address = |node: u16| format!("127.0.0.1:{}", base_port + node).parse().expect("an address");
        let config =
            ClientConfig { addresses: (1..=3).map(address).collect(), timeout: Duration::from_secs(60) };
        let identity = Identity { caller: Caller::Client, cluster: "development".parse().expect("a name") };
        let credentials = development_authority().issue(identity).expect("entropy");
        let environment = Environment::for_client().expect("a free port");
        let remote = Client::open(&environment, &credentials, config).expect("an endpoint");
        // The map keeps its changes from the first transaction on. All measurements include that.
        remote.transact(&Transaction::new()).await.expect("a leader");
        let mut leadership = nodes[0].watched().leadership;
        let leader = leadership.wait_for(|now| now.leader.is_some()).await.expect("it runs").leader;
        let leader = usize::try_from(leader.expect("it was waited for").value() - 1).expect("one of three");
        Bench { nodes, leader, remote, _folder: folder }
    }

    /// Returns the client of the leader's node.
    fn own(&self) -> &Client {
        self.nodes[self.leader].client()
    }

    async fn compare_clients(&self) {
        println!("| operation | callers | over QUIC | inside of the leader | ratio |\n|---|---|---|---|---|");
        for operation in [Operation::Write, Operation::Read] {
            for callers in [1, 64, 256] {
                let remote = async || rate(&self.remote, operation, callers, PERIOD).await;
                let own = async || rate(self.own(), operation, callers, PERIOD).await;
                let (remote, own, ratio) = in_turns(&remote, &own).await;
                println!("| {operation:?} | {callers} | {remote:.0}/s | {own:.0}/s | {ratio:.2} |");
            }
        }
    }

    async fn compare_reads(&self) {
        let leased = Bench::start(LEASE_READS_PORT, true).await;
        println!("\n| callers that read | with a majority | under a lease | ratio |\n|---|---|---|---|");
        for callers in [1, 64, 256] {
            let confirmed = async || rate(self.own(), Operation::Read, callers, PERIOD).await;
            let under_lease = async || rate(leased.own(), Operation::Read, callers, PERIOD).await;
            let (confirmed, under_lease, ratio) = in_turns(&confirmed, &under_lease).await;
            println!("| {callers} | {confirmed:.0}/s | {under_lease:.0}/s | {ratio:.2} |");
        }
        leased.stop().await;
    }

    async fn stop(self) {
        for node in self.nodes {
            node.shutdown().await.expect("it ran until now");
        }
    }

    async fn compare_watches(&self) {
        let write = async || rate(&self.remote, Operation::Write, WRITERS, WATCH_PERIOD).await;
        let write_beside = async || {
            let watches = open_watches(self.own()).await;
            let rate = write().await;
            // Each watch ends when its key changes.
            let client = &self.remote;
            let change = |number| {
                let client = client.clone();
                async move { client.put(watched(number), VALUE).await.expect("a leader") }
            };
            for_all(0..WATCHES, change).await;
            watches.join_all().await;
            rate
        };
        let (without, beside, ratio) = in_turns(&write, &write_beside).await;
        println!("\n| watches at the leader | writes | ratio |\n|---|---|---|");
        println!("| 0 | {without:.0}/s | |\n| {WATCHES} | {beside:.0}/s | {ratio:.2} |");
    }

    async fn measure_leases(&self) {
        let write = async || rate(&self.remote, Operation::Write, WRITERS, PERIOD).await;
        println!("\n| leases | time for each | writes beside |\n|---|---|---|");
        println!("| none | | {:.0}/s |", write().await);

        let open = |client: Client| async move { client.open_session(LIFETIME).await.expect("a leader") };
        let began = Instant::now();
        let sessions = for_all((0..LEASES).map(|_| self.remote.clone()), open).await;
        println!("| {LEASES} are opened | {:.1?} | |", began.elapsed() / LEASES);
        println!("| {LEASES} are open | | {:.0}/s |", write().await);

        let began = Instant::now();
        for_all(sessions.iter().cloned(), renew).await;
        println!("| all are renewed | {:.1?} | |", began.elapsed() / LEASES);

        tokio::select! {
            rate = write() => println!("| all are renewed, again and again | | {rate:.0}/s |"),
            () = renew_always(&sessions) => {}
        }
    }

    async fn measure_leader(&self) {
        let running = Arc::new(());
        for _ in 0..BUSY_THREADS {
            let running = Arc::downgrade(&running);
            // A panic drops `running` as well. Otherwise the runtime would wait for these threads forever.
            spawn_blocking(move || {
                while running.strong_count() > 0 {
                    spin_loop();
                }
            });
        }
        let mut rates = Vec::new();
        let mut terms = BTreeSet::new();
        for _ in 0..RUNS {
            let (rate, seen) = write_in_terms(self.own()).await;
            rates.push(rate);
            terms.extend(seen);
        }
        drop(running);
        println!("\n| runs beside {BUSY_THREADS} busy threads | writes | terms |\n|---|---|---|");
        println!("| {RUNS} | {:.0}/s | {} |", median(rates), terms.len());
    }
}

async fn renew(session: ClientSession) {
    session.renew().await.expect("the session lasts");
}

async fn renew_always(sessions: &[ClientSession]) {
    loop {
        for_all(sessions.iter().cloned(), renew).await;
    }
}

/// Opens the watches through the client of a node, and waits until they are open.
async fn open_watches(client: &Client) -> JoinSet<()> {
    let mut watches = JoinSet::new();
    let (opened, mut are_open) = mpsc::channel::<()>(1);
    for number in 0..WATCHES {
        let client = client.clone();
        let opened = opened.clone();
        watches.spawn(async move {
            let mut watch = client.watch(Range::key(watched(number)), None).await.expect("the node runs");
            drop(opened);
            while watch.next().await.expect("it keeps up with the writes").changes.is_empty() {}
        });
    }
    drop(opened);
    // The channel ends when all senders are dropped.
    are_open.recv().await;
    watches
}

fn watched(number: u32) -> String {
    format!("watched {number}")
}

/// Returns the number of operations per second that so many callers complete.
async fn rate(client: &Client, operation: Operation, callers: u32, period: Duration) -> f64 {
    let began = Instant::now();
    let mut running = JoinSet::new();
    for caller in 0..callers {
        let client = client.clone();
        let key = format!("key {caller}");
        running.spawn(async move {
            let mut done: u32 = 0;
            while began.elapsed() < period {
                match operation {
                    Operation::Write => _ = client.put(key.clone(), VALUE).await.expect("a leader"),
                    Operation::Read => _ = client.get(key.clone()).await.expect("a leader"),
                }
                done += 1;
            }
            done
        });
    }
    let done: u32 = running.join_all().await.into_iter().sum();
    f64::from(done) / began.elapsed().as_secs_f64()
}

/// Returns the number of writes per second, and the terms in which they were committed.
async fn write_in_terms(client: &Client) -> (f64, BTreeSet<Term>) {
    let began = Instant::now();
    let mut running = JoinSet::new();
    for writer in 0..RUN_WRITERS {
        let client = client.clone();
        let key = format!("key {writer}");
        running.spawn(async move {
            let mut done = 0_u32;
            let mut terms = BTreeSet::new();
            while began.elapsed() < RUN_PERIOD {
                // Writes may fail when the leader loses its role. The next term shows that.
                if let Ok(at) = client.put(key.clone(), VALUE).await {
                    done += 1;
                    terms.insert(at.term);
                }
            }
            (done, terms)
        });
    }
    let (done, terms): (Vec<u32>, Vec<BTreeSet<Term>>) = running.join_all().await.into_iter().unzip();
    let rate = f64::from(done.iter().sum::<u32>()) / began.elapsed().as_secs_f64();
    (rate, terms.into_iter().flatten().collect())
}

/// Runs a request for each item, [`AT_ONCE`] at a time, and returns the answers.
async fn for_all<T, F>(items: impl Iterator<Item = T>, request: impl Fn(T) -> F) -> Vec<F::Output>
where
    F: Future<Output: Send + 'static> + Send + 'static,
{
    let mut running = JoinSet::new();
    let mut answers = Vec::new();
    for item in items {
        if running.len() == AT_ONCE {
            answers.extend(running.join_next().await.map(|answer| answer.expect("no panic")));
        }
        running.spawn(request(item));
    }
    answers.extend(running.join_all().await);
    answers
}

/// Measures two rates in turns. Returns the median of each, and of the ratio of the second one to the first one.
async fn in_turns(first: &impl AsyncFn() -> f64, second: &impl AsyncFn() -> f64) -> (f64, f64, f64) {
    let mut firsts = Vec::new();
    let mut seconds = Vec::new();
    let mut ratios = Vec::new();
    for _ in 0..TURNS {
        let first = first().await;
        let second = second().await;
        firsts.push(first);
        seconds.push(second);
        ratios.push(second / first);
    }
    (median(firsts), median(seconds), median(ratios))
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

#[tokio::main]
async fn main() {
    let wanted: Vec<String> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    let is_wanted = |table: &str| wanted.is_empty() || wanted.iter().any(|wanted| wanted == table);
    let bench = Bench::start(BASE_PORT, false).await;
    if is_wanted("clients") {
        bench.compare_clients().await;
    }
    if is_wanted("reads") {
        bench.compare_reads().await;
    }
    if is_wanted("watches") {
        bench.compare_watches().await;
    }
    if is_wanted("leases") {
        bench.measure_leases().await;
    }
    // The tables above are about one leader. The last one may find that it changes.
    let leadership = bench.nodes[bench.leader].watched().leadership;
    assert!(leadership.borrow().fencing_token().is_some(), "the leader has changed; measure again");
    if is_wanted("leader") {
        bench.measure_leader().await;
    }
    bench.stop().await;
}
