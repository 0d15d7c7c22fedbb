//! NATS JetStream, with a stream of three replicas in files for each partition.
//!
//! It keeps its default of acknowledging a record before the sync. The streams have different leaders, so the connections are
//! spread over the nodes, which forward each record.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail};
use async_nats::jetstream::stream::{Config, StorageType};
use async_nats::{Subject, jetstream};
use tokio::process::Command;

use crate::cluster::{Cluster, NODE_COUNT, Node};
use crate::load::Connection;
use crate::workload::{PARTITION_COUNT, random_value};

/// Debian's is in a directory that only root has in PATH.
pub const LAUNCHERS: &[&str] = &["nats-server", "/usr/sbin/nats-server"];
pub const HOW_TO_INSTALL: &str = "`apt install nats-server`, `brew install nats-server`, \
    or put `nats-server` from https://github.com/nats-io/nats-server/releases in PATH";
/// The same as that of the clients of `rivven-cluster bench`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

pub fn command(launcher: &Path, node: &Node, nodes: &[Node]) -> Result<Command> {
    let routes: Vec<String> =
        nodes.iter().map(|node| format!("nats://{}", node.replication_address)).collect();
    let config = serde_json::json!({
        "server_name": format!("node-{}", node.id),
        "listen": node.client_address,
        "jetstream": { "store_dir": node.directory },
        "cluster": { "name": "peers", "listen": node.replication_address, "routes": routes },
    });
    let config_path = node.directory.join("nats.conf");
    fs::write(&config_path, format!("{config:#}"))?;
    let mut command = Command::new(launcher);
    command.arg("--config").arg(config_path);
    Ok(command)
}

/// Creates the streams, waits until each takes a record, and returns the version.
pub async fn prepare(cluster: &mut Cluster) -> Result<String> {
    let client = cluster.wait_until(async |nodes| Client::connect(&nodes[0]).await).await?;
    for partition in 0..PARTITION_COUNT {
        cluster.wait_until(async |_| client.create_stream(partition).await).await?;
        cluster.wait_until(async |_| client.write(partition, random_value()).await).await?;
    }
    Ok(client.context.client().server_info().version)
}

pub async fn connect(nodes: &[Node], count: usize) -> Result<Vec<Arc<Client>>> {
    let mut clients = Vec::new();
    for node in nodes.iter().cycle().take(count) {
        clients.push(Arc::new(Client::connect(node).await?));
    }
    Ok(clients)
}

pub struct Client {
    context: jetstream::Context,
    /// The subject of each partition.
    subjects: Vec<Subject>,
}

impl Client {
    async fn connect(node: &Node) -> Result<Client> {
        let mut context = jetstream::new(async_nats::connect(node.client_address.to_string()).await?);
        context.set_timeout(REQUEST_TIMEOUT);
        let subjects = (0..PARTITION_COUNT).map(|partition| stream_name(partition).into()).collect();
        Ok(Client { context, subjects })
    }

    /// Creates a stream, whose name is also its subject. This is idempotent.
    async fn create_stream(&self, partition: u32) -> Result<()> {
        let config = Config {
            name: stream_name(partition),
            num_replicas: NODE_COUNT,
            storage: StorageType::File,
            ..Config::default()
        };
        self.context.create_stream(config).await?;
        Ok(())
    }
}

impl Connection for Client {
    async fn write(&self, key: u32, value: Vec<u8>) -> Result<()> {
        let subject = self.subjects[usize::try_from(key % PARTITION_COUNT)?].clone();
        let acknowledgement = self.context.publish(subject, value.into()).await?;
        acknowledgement.await?;
        Ok(())
    }

    async fn read(&self, _key: u32) -> Result<Vec<u8>> {
        bail!("a stream has no keys to read")
    }
}

fn stream_name(partition: u32) -> String {
    format!("partition-{partition}")
}
