//! Connects a command to the cluster that a configuration file describes, with a node or operator certificate.
//!
//! That file is either a [`NodeFile`], the YAML of a node, or a [`ClientFile`]: a PEM file from `access issue`, which has a
//! certificate, its key, the CAs and the addresses. [`ClientFile::is_at`] tells them apart.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::time::Duration;

use rivven_cluster::config::{ClientFile, NodeFile, RENEWAL_INTERVAL};
use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::node::Lineage;
use rivven_cluster::quic::{
    Client, ClientConfig, CredentialFiles, Credentials, Environment, PartitionManager, PartitionSettings,
};

use crate::file::credential_files;
use crate::output::Failure;
use crate::waiting::spawn_no_quorum_notice;

/// Default of `--timeout`.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);

/// Options that select the cluster and the certificate.
#[derive(Clone, clap::Args)]
pub struct ConnectionOptions {
    /// Configuration file of any node, or a file from `access issue` [default: $RIVVEN_CONFIG, or rivven/node.yaml].
    #[arg(long, value_name = "FILE", default_value = crate::file::default_path(), hide_default_value = true)]
    pub config: PathBuf,
    /// Operator certificate and key, as a path without extension.
    ///
    /// For example, `certs/operator` selects `certs/operator.pem` and `certs/operator.key`, and the node's key is then
    /// not needed. A client certificate also works, and so does a file from `access issue`, with its extension.
    ///
    /// By default, administrative commands use `operator.pem` next to the
    /// configuration file if it exists. Otherwise the node's own certificate is used, which can use keys, locks and
    /// topics, but cannot administer the cluster.
    #[arg(long, value_name = "PATH")]
    pub operator: Option<PathBuf>,
    /// Time to wait for the cluster to answer, such as `5s` [default: 30s].
    #[arg(long, value_name = "TIME", value_parser = crate::values::duration)]
    pub timeout: Option<Duration>,
}

/// What is needed to connect to a cluster.
pub struct ClusterConfig {
    pub addresses: Vec<PeerName>,
    pub credentials: Credentials,
    /// The files from which `credentials` are reloaded.
    credential_files: CredentialFiles,
    /// The ID and generation of the cluster, if a file records them. The client refuses nodes of another lineage.
    pub lineage: Option<Lineage>,
    /// `None` if the configuration came from a [`ClientFile`].
    pub node_file: Option<NodeFile>,
}

impl ClusterConfig {
    /// Opens a client. `credentials` can differ from the configured ones, to try out a new certificate.
    pub fn open_client(&self, credentials: &Credentials, timeout: Duration) -> Result<Client, Failure> {
        let config = ClientConfig { addresses: self.addresses.clone(), timeout };
        let client = Client::open(&Environment::for_client()?, credentials, config)?;
        if let Some(lineage) = self.lineage {
            client.expect_lineage(lineage);
        }
        if let Some(node_file) = &self.node_file {
            // On the node's own host, this directs the client to the node's bind address instead of its advertised address.
            node_file.direct(&client);
        }
        Ok(client)
    }
}

impl ConnectionOptions {
    /// Returns the options for an administrative command, which by default uses the operator certificate next to the
    /// configuration file.
    pub fn for_administration(&self) -> ConnectionOptions {
        let mut options = self.clone();
        if options.operator.is_none() && !ClientFile::is_at(&self.config) {
            // The path of the certificate and the key, without `.pem` and `.key`.
            let key_stem = crate::file::operator_key_stem(&self.config);
            let is_readable = |extension| File::open(key_stem.with_extension(extension)).is_ok();
            if is_readable("pem") && is_readable("key") {
                options.operator = Some(key_stem);
            }
        }
        options
    }

    /// Reads the files that the options name.
    pub fn read_cluster_config(&self) -> Result<ClusterConfig, Failure> {
        // `--operator` names either a client file, or a certificate and key without their extensions.
        let operator_client_file = match &self.operator {
            Some(path) if ClientFile::is_at(path) => Some(path),
            Some(_) | None => None,
        };
        // A client file from `--operator` needs no configuration file.
        if ClientFile::is_at(&self.config) || (operator_client_file.is_some() && !self.config.exists()) {
            return self.config_from_client_file(operator_client_file);
        }
        let node_file = crate::file::read_node_file(&self.config)?;
        // `runnable` has the node's settings with their defaults filled in.
        let node_tls_paths = &node_file.runnable.tls;
        let files = match &self.operator {
            Some(operator_path) => credential_files(operator_path, node_tls_paths),
            None => node_tls_paths.files(),
        };
        let credentials = match self.operator {
            Some(_) => node_file.settings.credentials(&self.config, &files)?,
            None => node_file.credentials()?,
        };
        Ok(ClusterConfig {
            addresses: node_file.addresses(),
            credentials,
            credential_files: files,
            lineage: node_file.lineage(),
            node_file: Some(node_file),
        })
    }

    /// Reads the client file that `--operator` names, or else the one that `--config` names.
    fn config_from_client_file(
        &self,
        operator_client_file: Option<&PathBuf>,
    ) -> Result<ClusterConfig, Failure> {
        let path = operator_client_file.unwrap_or(&self.config);
        let is_config_explicit = self.config != Path::new(crate::file::default_path());
        let is_config_ignored = *path != self.config;
        if is_config_explicit && is_config_ignored {
            static WARNED: Once = Once::new();
            WARNED.call_once(|| {
                eprintln!("warning: --config is ignored, because --operator names a client's file")
            });
        }
        // The client file has the CAs, the certificate and the key, but a key pair from `--operator` replaces the last two.
        let mut files = CredentialFiles::single(path);
        if operator_client_file.is_none()
            && let Some(key_stem) = &self.operator
        {
            files.certificate = key_stem.with_added_extension("pem");
            files.key = key_stem.with_added_extension("key");
        }
        let ClientFile { addresses, lineage, .. } = crate::file::read_client_file(path)?;
        Ok(ClusterConfig {
            addresses,
            credentials: files.read()?,
            credential_files: files,
            lineage,
            node_file: None,
        })
    }

    /// Opens a client that discovers the leader. Prints a notice to standard error if no quorum answers soon.
    pub fn connect(&self) -> Result<Client, Failure> {
        self.connect_with_default_timeout(DEFAULT_TIMEOUT)
    }

    /// Opens a client for a command whose default for `--timeout` need not be [`DEFAULT_TIMEOUT`].
    pub fn connect_with_default_timeout(&self, default_timeout: Duration) -> Result<Client, Failure> {
        let cluster_config = self.read_cluster_config()?;
        let timeout = self.timeout.unwrap_or(default_timeout);
        if timeout.is_zero() {
            return Err(Failure(
                "--timeout 0 leaves the cluster no time to answer: use a time such as `5s`".to_owned(),
            ));
        }
        let client = cluster_config.open_client(&cluster_config.credentials, timeout)?;
        spawn_no_quorum_notice(&client, &cluster_config.addresses, timeout);
        let ClusterConfig { credentials, credential_files: files, node_file, .. } = cluster_config;
        // Some commands run for months, so the client reloads its certificate when the files change.
        let reload_on_change =
            client.certificate_reloader().clone().follow(files, credentials, RENEWAL_INTERVAL);
        tokio::spawn(reload_on_change);
        let Some(node_file) = node_file else { return Ok(client) };
        let background_client = client.clone();
        tokio::spawn(async move {
            // Caches the addresses of the members for the next command. That fails if the directory is read-only, and the
            // next command then uses the addresses in the configuration file.
            if let Ok(members) = background_client.members_of_any_node().await {
                let _ = node_file.remember_members(&members);
            }
        });
        Ok(client)
    }

    /// Opens a client, and a partition manager that uses it.
    pub async fn open_partition_manager(&self) -> Result<(Client, PartitionManager), Failure> {
        let settings = match self.read_cluster_config()?.node_file {
            Some(node_file) => self.partition_settings(node_file)?,
            None => PartitionSettings::default(),
        };
        let client = self.connect()?;
        let manager = PartitionManager::open(client.clone(), settings).await?;
        Ok((client, manager))
    }

    fn partition_settings(&self, node_file: NodeFile) -> Result<PartitionSettings, Failure> {
        let partitioning = node_file.settings.partitioning.ok_or_else(|| {
            Failure(format!(
                "{}: cluster.partitioning: missing; add this section to the file, because the node hosts no partitions without it",
                self.config.display()
            ))
        })?;
        Ok(PartitionSettings {
            virtual_nodes: partitioning.virtual_nodes,
            replication_factor: partitioning.replication_factor,
            min_in_sync: partitioning.min_in_sync,
        })
    }
}

/// Converts a number from the command line to a node ID.
pub fn to_node_id(node: u64) -> Result<NodeId, Failure> {
    NodeId::new(node).ok_or_else(|| Failure("0 is not a node id: use 1 or more".to_owned()))
}

/// Joins the IDs of nodes with commas.
pub fn format_ids(nodes: &[NodeId]) -> String {
    let ids: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    ids.join(",")
}
