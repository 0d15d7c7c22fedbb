//! ZooKeeper with a heap of 1 GiB for each node. A write is synced on a quorum. The clients connect to the leader.
//!
//! A read is a `sync` and a `getData`. The leader answers both without a quorum, so the read is not linearizable.

use std::fs;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;
use zookeeper_client::{Acls, CreateMode};

use crate::cluster::{Cluster, Node};
use crate::load::{self, Connection};
use crate::workload::{key_name, random_value};

/// The launchers of upstream, Homebrew and Debian.
pub const LAUNCHERS: &[&str] = &["zkServer.sh", "zkServer", "/usr/share/zookeeper/bin/zkServer.sh"];
pub const HOW_TO_INSTALL: &str = "`apt install zookeeper`, `brew install zookeeper`, \
    or put the directory `bin` from https://zookeeper.apache.org/releases.html in PATH";
const SESSION_TIMEOUT: Duration = Duration::from_secs(30);

pub fn command(launcher: &Path, node: &Node, nodes: &[Node]) -> Result<Command> {
    let mut config = format!(
        "dataDir={}\nclientPortAddress={}\nclientPort={}\ntickTime=2000\ninitLimit=10\nsyncLimit=5\n\
         forceSync=yes\nmaxClientCnxns=0\nadmin.enableServer=false\n",
        node.directory.display(),
        node.client_address.ip(),
        node.client_address.port()
    );
    for Node { id, replication_address, election_address, .. } in nodes {
        config += &format!("server.{id}={replication_address}:{}\n", election_address.port());
    }
    let config_path = node.directory.join("zoo.cfg");
    fs::write(&config_path, config)?;
    fs::write(node.directory.join("myid"), node.id.to_string())?;
    let mut command = Command::new(launcher);
    command.arg("start-foreground").arg(config_path);
    command.env("ZOO_LOG_DIR", &node.directory).env("JMXDISABLE", "true");
    // A JVM that is killed would leave its performance counters in the temporary directory.
    command.env("JVMFLAGS", "-Xms1g -Xmx1g -XX:-UsePerfData");
    Ok(command)
}

/// Waits until all nodes serve clients, creates the keys, and returns the version.
pub async fn prepare(cluster: &mut Cluster) -> Result<String> {
    let leader = cluster.wait_until(find_leader).await?;
    let client = Client::connect(leader).await?;
    load::preload(async |keys| client.create(keys).await).await?;
    let version = status_field(leader, "Zookeeper version").await?;
    // The commit and the time of the build follow.
    Ok(version.split(['-', ',']).take(1).collect())
}

pub async fn connect(nodes: &[Node], count: usize) -> Result<Vec<Arc<Client>>> {
    let leader = find_leader(nodes).await?;
    let mut clients = Vec::new();
    for _ in 0..count {
        clients.push(Arc::new(Client::connect(leader).await?));
    }
    Ok(clients)
}

/// Returns the address of the leader. Fails unless the other nodes follow it.
async fn find_leader(nodes: &[Node]) -> Result<SocketAddr> {
    let mut leader = None;
    for node in nodes {
        if status_field(node.client_address, "Mode").await? == "leader" {
            leader = Some(node.client_address);
        }
    }
    leader.context("there is no leader")
}

/// Returns a field of the response to the command `srvr`.
async fn status_field(address: SocketAddr, name: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"srvr").await?;
    let mut status = String::new();
    stream.read_to_string(&mut status).await?;
    match status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")) {
        Some(value) => Ok(value.to_owned()),
        None => bail!("{address} answers: {}", status.trim()),
    }
}

pub struct Client(zookeeper_client::Client);

impl Client {
    async fn connect(address: SocketAddr) -> Result<Client> {
        let connector = zookeeper_client::Client::connector().with_session_timeout(SESSION_TIMEOUT);
        Ok(Client(connector.connect(&address.to_string()).await?))
    }

    async fn create(&self, keys: Range<u32>) -> Result<()> {
        let options = CreateMode::Persistent.with_acls(Acls::anyone_all());
        let mut transaction = self.0.new_multi_writer();
        for key in keys {
            transaction.add_create(&path(key), &random_value(), &options)?;
        }
        transaction.commit().await?;
        Ok(())
    }
}

impl Connection for Client {
    async fn write(&self, key: u32, value: Vec<u8>) -> Result<()> {
        self.0.set_data(&path(key), &value, None).await?;
        Ok(())
    }

    async fn read(&self, key: u32) -> Result<Vec<u8>> {
        // Both requests are sent at once. The requests of a session are answered in order.
        let path = path(key);
        let sync = self.0.sync(&path);
        let data = self.0.get_data(&path);
        sync.await?;
        let (value, _stat) = data.await?;
        Ok(value)
    }
}

fn path(key: u32) -> String {
    format!("/{}", key_name(key))
}
