//! Real processes of the bank, and clients that move money. The test and the benchmark share this.

use std::collections::BTreeMap;
use std::fs;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::node::{Caller, Health};
use rivven_cluster::quic::{Authority, Environment, Identity};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::state_machine::DatabaseResult as Result;
use rivven_cluster::{Client, ClientConfig};
use rivven_sqlite::api::{Sql, Transaction, Value};
use rivven_sqlite::bank::{self, ACCOUNTS, TOTAL};
use tempfile::TempDir;
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};

/// Maximum time to wait for anything.
const PATIENCE: Duration = Duration::from_secs(600);

/// Nodes 1 to 3, and the files of node 4. Dropping it kills the processes.
pub struct Cluster {
    pub processes: BTreeMap<u64, Child>,
    folder: TempDir,
    addresses: BTreeMap<u64, PeerName>,
    authority: Authority,
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for process in self.processes.values_mut() {
            let _ = process.kill().and_then(|()| process.wait());
        }
    }
}

fn identity(caller: Caller) -> Result<Identity> {
    Ok(Identity { caller, cluster: "bank".parse()? })
}

impl Cluster {
    pub async fn start(schema: u16) -> Result<Cluster> {
        // The system assigns no port of this range to a client while its node is down.
        let ports = (26_000 + std::process::id() % 600 * 10..).map(|port| format!("127.0.0.1:{port}"));
        let free = ports.filter(|address| UdpSocket::bind(address).is_ok());
        let addresses =
            (1..=4).zip(free).map(|(node, address)| Ok((node, address.parse()?))).collect::<Result<_>>()?;
        let authority = Authority::generate("bank")?;
        let mut cluster =
            Cluster { processes: BTreeMap::new(), folder: TempDir::new()?, addresses, authority };
        cluster.authority.write(cluster.folder.path())?;
        (1..=4).try_for_each(|node| cluster.configure(node))?;
        (1..=3).try_for_each(|node| cluster.run(node, schema))?;
        for node in 1..=3 {
            cluster.wait_until(node, |health| health.ready.is_ok()).await?;
        }
        Ok(cluster)
    }

    pub fn directory(&self, node: u64) -> PathBuf {
        self.folder.path().join(node.to_string())
    }

    fn configure(&self, node: u64) -> Result<()> {
        let directory = self.directory(node);
        let address = &self.addresses[&node];
        fs::create_dir(&directory)?;
        self.authority.issue_files(
            &identity(Caller::Node(NodeId::new(node).ok_or("no ID")?))?,
            &directory,
            "node",
        )?;
        let peers: Vec<String> =
            (1..=3).filter(|peer| *peer != node).map(|peer| self.addresses[&peer].to_string()).collect();
        let text = format!(
            "cluster:\n  node_id: {node}\n  bind_address: \"{address}\"\n  data_dir: data\n  \
             tls: {{ ca: ../ca.pem, cert: node.pem, key: node.key }}\n  raft: {{ peers: {peers:?} }}\n"
        );
        Ok(fs::write(directory.join("node.yaml"), text)?)
    }

    pub fn run(&mut self, node: u64, schema: u16) -> Result<()> {
        let log = fs::File::options().create(true).append(true).open(self.directory(node).join("log"))?;
        let mut command = Command::new(env!("CARGO_BIN_EXE_rivven-sqlite"));
        command.arg(self.directory(node)).args(["run", &schema.to_string()]).stderr(log);
        self.processes.insert(node, command.spawn()?);
        Ok(())
    }

    /// Sends SIGKILL.
    pub fn kill(&mut self, node: u64) -> Result<()> {
        self.check_running(node)?;
        let mut process = self.processes.remove(&node).ok_or("it does not run")?;
        Ok(process.kill().and_then(|()| process.wait()).map(drop)?)
    }

    fn check_running(&mut self, node: u64) -> Result<()> {
        let Some(status) = self.processes.get_mut(&node).ok_or("it does not run")?.try_wait()? else {
            return Ok(());
        };
        Err(format!(
            "node {node} has ended, {status}:\n{}",
            fs::read_to_string(self.directory(node).join("log"))?
        )
        .into())
    }

    pub fn client(&self, nodes: &[u64]) -> Result<Client> {
        let addresses = nodes.iter().map(|node| self.addresses[node].clone()).collect();
        let credentials = self.authority.issue(identity(Caller::Operator)?)?;
        Ok(Client::open(
            &Environment::for_client()?,
            &credentials,
            ClientConfig { addresses, timeout: PATIENCE },
        )?)
    }

    pub async fn wait_until(&mut self, node: u64, holds: impl Fn(&Health) -> bool) -> Result<Health> {
        let client = self.client(&[node])?;
        let began = Instant::now();
        let mut polls = interval(Duration::from_millis(20));
        loop {
            self.check_running(node)?;
            match timeout(Duration::from_millis(500), client.health(&self.addresses[&node])).await {
                Ok(Ok(Some(health))) if holds(&health) => return Ok(health),
                other if began.elapsed() > PATIENCE => return Err(format!("node {node}: {other:?}").into()),
                _ => polls.tick().await,
            };
        }
    }

    /// Checks that a node has all the money, and exactly this many transfers.
    pub async fn audit(&self, node: u64, transfers: u64) -> Result<()> {
        let rows = self.client(&[node])?.database::<Sql>().query(&bank::audit()).await??;
        assert_eq!(rows, [[TOTAL, 0, transfers.try_into()?].map(Value::Integer)], "on node {node}");
        Ok(())
    }
}

/// Adds documents of 64 KiB.
pub async fn fill(client: &Client, mebibytes: u64) -> Result<()> {
    let mut writers = JoinSet::new();
    for account in 1..=16 {
        let session = client.open_session(PATIENCE).await?;
        writers.spawn(async move {
            let document = bank::attach(account, vec![7; 64 * 1024]);
            for _ in 0..mebibytes {
                session.database::<Sql>().apply(&document).await??;
            }
            Ok(())
        });
    }
    writers.join_all().await.into_iter().collect()
}

pub fn draw_transfer(choices: &mut Stream) -> Transaction {
    bank::transfer(1 + choices.below(ACCOUNTS), 1 + choices.below(ACCOUNTS), 1)
}

/// Clients that move money, each in its own session.
pub struct Tellers {
    tasks: JoinSet<Result<Tally>>,
    stops: Arc<AtomicBool>,
}

/// The transfers that have succeeded, and the longest time that one took.
#[derive(Debug, Default)]
pub struct Tally {
    pub transfers: u64,
    pub slowest: Duration,
}

impl Tellers {
    /// Starts clients that each send a command in every `period`, or as fast as they can.
    pub async fn start(client: &Client, count: u64, period: Option<Duration>) -> Result<Tellers> {
        let mut tellers = Tellers { tasks: JoinSet::new(), stops: Arc::default() };
        let mut sessions = Vec::new();
        for _ in 0..count {
            sessions.push(client.open_session(PATIENCE).await?);
        }
        for (number, session) in (0..).zip(sessions) {
            let stops = Arc::clone(&tellers.stops);
            let mut choices = Seed::new(number).stream("transfers", 0);
            tellers.tasks.spawn(async move {
                let mut tally = Tally::default();
                let mut ticks = period.map(interval);
                while !stops.load(Ordering::Relaxed) {
                    let began = Instant::now();
                    let outcome = session.database::<Sql>().apply(&draw_transfer(&mut choices)).await?;
                    tally.transfers += u64::from(outcome.is_ok());
                    tally.slowest = tally.slowest.max(began.elapsed());
                    if let Some(ticks) = &mut ticks {
                        ticks.tick().await;
                    }
                }
                Ok(tally)
            });
        }
        Ok(tellers)
    }

    /// Waits for the last commands. Fails if any has had no answer.
    pub async fn stop(self) -> Result<Tally> {
        self.stops.store(true, Ordering::Relaxed);
        let mut sum = Tally::default();
        for tally in self.tasks.join_all().await {
            let tally = tally?;
            sum.transfers += tally.transfers;
            sum.slowest = sum.slowest.max(tally.slowest);
        }
        Ok(sum)
    }
}
