//! hiqlite, a replicated SQLite on openraft that applications embed. The keys are the rows of one table.
//!
//! It is a library, so this binary runs its nodes, one in each of three processes. Its remote client connects to the leader.
//! With `LogSync::Immediate`, a write is synced on a quorum. By default, it would be acknowledged first, and synced within
//! 200 ms. A read is `query_consistent`, which is linearizable. The cache of hiqlite has no such read, and is not measured.
//!
//! The nodes have the same allocator as those of rivven-cluster, but are built without link-time optimization.

use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use hiqlite::{LogSync, NodeConfig, Params};
use tokio::process::Command;

use crate::cluster::{Cluster, NODE_COUNT, Node};
use crate::load::{self, Connection};
use crate::workload::{key_name, random_value};

/// hiqlite requires a secret, even on the loopback interface.
const SECRET: &str = "only for the benchmark";
const CREATE_TABLE: &str = "CREATE TABLE kv (key TEXT PRIMARY KEY, value BLOB) WITHOUT ROWID";
const UPSERT: &str = "INSERT INTO kv VALUES ($1, $2) ON CONFLICT DO UPDATE SET value = excluded.value";
const SELECT: &str = "SELECT value FROM kv WHERE key = $1";

/// The command line of a node process.
#[derive(clap::Args)]
pub struct NodeOptions {
    #[arg(long)]
    id: u64,
    #[arg(long)]
    directory: PathBuf,
    /// One for each node, in the order of their IDs.
    #[arg(long)]
    client_address: Vec<SocketAddr>,
    /// One for each node, in the order of their IDs.
    #[arg(long)]
    replication_address: Vec<SocketAddr>,
}

impl NodeOptions {
    /// Runs the node until the process is killed.
    pub async fn run(self) -> Result<()> {
        let addresses = self.client_address.iter().zip(&self.replication_address);
        let nodes = (1..).zip(addresses).map(|(id, (client, replication))| hiqlite::Node {
            id,
            addr_api: client.to_string(),
            addr_raft: replication.to_string(),
        });
        let config = NodeConfig {
            node_id: self.id,
            nodes: nodes.collect(),
            listen_addr_api: "127.0.0.1".into(),
            listen_addr_raft: "127.0.0.1".into(),
            data_dir: self.directory.display().to_string().into(),
            wal_sync: LogSync::Immediate,
            secret_api: SECRET.to_owned(),
            secret_raft: SECRET.to_owned(),
            ..NodeConfig::default()
        };
        let _node = hiqlite::start_node(config).await?;
        std::future::pending().await
    }
}

pub fn command(launcher: &Path, node: &Node, nodes: &[Node]) -> Command {
    let mut command = Command::new(launcher);
    command.args(["hiqlite-node", &format!("--id={}", node.id), "--directory"]).arg(&node.directory);
    for node in nodes {
        command.arg(format!("--client-address={}", node.client_address));
        command.arg(format!("--replication-address={}", node.replication_address));
    }
    command
}

/// Waits until all nodes are voters, creates the keys, and returns the version.
pub async fn prepare(cluster: &mut Cluster) -> Result<String> {
    // The HTTP client of hiqlite panics without a default provider, even if it uses no TLS.
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    let client = cluster.wait_until(Client::connect).await?;
    // The first node forms a cluster alone, and the others join it.
    cluster.wait_until(async |_| client.check_all_nodes_vote().await).await?;
    client.0.execute(CREATE_TABLE, Params::new()).await?;
    load::preload(async |keys| client.create(keys).await).await?;
    Ok(locked_version().context("Cargo.lock does not list hiqlite")?.to_owned())
}

/// Opens connections that follow the leader. hiqlite cannot close them, so all measurements share one set.
pub async fn connect(nodes: &[Node], count: usize) -> Result<Vec<Arc<Client>>> {
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(Arc::new(Client::connect(nodes).await?));
    }
    Ok(clients)
}

fn locked_version() -> Option<&'static str> {
    let mut lines = include_str!("../../Cargo.lock").lines();
    lines.find(|line| *line == r#"name = "hiqlite""#)?;
    lines.next()?.split('"').nth(1)
}

pub struct Client(hiqlite::Client);

impl Client {
    async fn connect(nodes: &[Node]) -> Result<Client> {
        let addresses = nodes.iter().map(|node| node.client_address.to_string()).collect();
        // Without TLS, a proxy or a rate limit.
        Ok(Client(hiqlite::Client::remote(addresses, false, false, SECRET.to_owned(), false, None).await?))
    }

    async fn check_all_nodes_vote(&self) -> Result<()> {
        let voter_count = self.0.metrics_db().await?.membership_config.voter_ids().count();
        ensure!(voter_count == NODE_COUNT, "only {voter_count} of the nodes are voters");
        Ok(())
    }

    async fn create(&self, keys: Range<u32>) -> Result<()> {
        let statements = keys.map(|key| (UPSERT, vec![key_name(key).into(), random_value().into()]));
        for result in self.0.txn(statements).await? {
            result?;
        }
        Ok(())
    }
}

impl Connection for Client {
    async fn write(&self, key: u32, value: Vec<u8>) -> Result<()> {
        self.0.execute(UPSERT, vec![key_name(key).into(), value.into()]).await?;
        Ok(())
    }

    async fn read(&self, key: u32) -> Result<Vec<u8>> {
        let mut rows = self.0.query_consistent(SELECT, vec![key_name(key).into()]).await?;
        Ok(rows.first_mut().context("a key is missing")?.try_get("value")?)
    }
}
