//! Connects a command to the cluster that a configuration file describes, with a node or operator certificate.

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
    /// Configuration file of any node; it supplies the cluster's addresses and CA.
    #[arg(long, value_name = "FILE", default_value = crate::file::DEFAULT)]
    pub config: PathBuf,
    /// Operator certificate and key, as a path without extension.
    ///
    /// For example, `certs/operator` selects `certs/operator.pem` and `certs/operator.key`, and the node's key is then
    /// not needed. A client certificate also works. The default is the node's own certificate, which can use keys,
    /// locks and topics, but cannot administer the cluster.
    #[arg(long, value_name = "PATH")]
    pub operator: Option<PathBuf>,
}

impl Access {
    /// Opens a client that discovers the leader.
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
                "{}: cluster.partitioning: missing; add this section to the file, because the node hosts no partitions without it",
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
