//! Connects a command to the cluster of a configuration file, with the certificate of the node or of an operator.

use std::path::PathBuf;
use std::time::Duration;

use rivven_cluster::config::RENEWAL_INTERVAL;
use rivven_cluster::id::NodeId;
use rivven_cluster::quic::{Client, ClientConfig, Environment, PartitionManager, PartitionSettings};

use crate::Failure;
use crate::file::{files_of, settings};

/// Maximum time to wait for the cluster.
const TIMEOUT: Duration = Duration::from_secs(30);

/// Options that select the cluster and the certificate.
#[derive(clap::Args)]
pub struct Access {
    /// The YAML file of any node: it names the cluster's addresses and authority.
    #[arg(long, default_value = crate::file::DEFAULT)]
    pub config: PathBuf,
    /// An operator's certificate and key, without file extension: `certs/operator` for `certs/operator.pem` and
    /// `certs/operator.key`. No other key is needed then. By default the node's own certificate, which may list everything,
    /// and create, extend, configure and delete topics.
    #[arg(long)]
    pub operator: Option<PathBuf>,
}

impl Access {
    /// Opens a client that finds the leader by itself.
    pub fn client(&self) -> Result<Client, Failure> {
        let (settings, runnable) = settings(&self.config)?;
        let files = match &self.operator {
            Some(holder) => files_of(holder, &runnable.tls),
            None => runnable.tls.files(),
        };
        let credentials = settings.credentials(&self.config, &files)?;
        let addresses = [runnable.advertise_address].into_iter().chain(settings.peers).collect();
        let environment = Environment::for_client()?;
        let config = ClientConfig { addresses, timeout: TIMEOUT };
        let client = Client::open(&environment, &credentials, config)?;
        // Some commands run for months.
        tokio::spawn(client.certificate_reloader().clone().follow(files, credentials, RENEWAL_INTERVAL));
        Ok(client)
    }

    /// Opens a client, and fetches the metadata.
    pub async fn partitions(&self) -> Result<(Client, PartitionManager), Failure> {
        let (settings, _) = settings(&self.config)?;
        let given = settings.partitioning.ok_or_else(|| {
            Failure(format!(
                "{}: cluster.partitioning: missing; add this section to the file: without it, the node holds no partitions",
                self.config.display()
            ))
        })?;
        let settings = PartitionSettings {
            virtual_nodes: given.virtual_nodes,
            replication_factor: given.replication_factor,
            min_in_sync: given.min_in_sync,
        };
        let client = self.client()?;
        let partitions = PartitionManager::open(client.clone(), settings).await?;
        Ok((client, partitions))
    }
}

/// Checks the ID of a node.
pub fn id(node: u64) -> Result<NodeId, Failure> {
    NodeId::new(node).ok_or_else(|| Failure("0 is not a node id: use 1 or more".to_owned()))
}

/// Joins the IDs of nodes with commas.
pub fn ids(nodes: &[NodeId]) -> String {
    let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    nodes.join(",")
}
