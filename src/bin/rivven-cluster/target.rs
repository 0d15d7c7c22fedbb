//! Selects the node to which the commands `status`, `snapshot` and `record` send their request. This needs no quorum.

use std::path::PathBuf;
use std::time::Duration;

use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::quic::Client;

use crate::connection::{ClusterConfig, ConnectionOptions, format_ids, to_node_id};
use crate::output::Failure;
use crate::waiting::with_wait_notice;

/// Options that select a node and the certificate.
#[derive(clap::Args)]
pub struct TargetOptions {
    #[command(flatten)]
    pub connection: ConnectionOptions,
    /// Node to ask, by ID or as host:port [default: the node of the configuration file].
    #[arg(long, value_name = "ID|ADDRESS", value_parser = parse_node_selector)]
    node: Option<NodeSelector>,
}

#[derive(Clone)]
enum NodeSelector {
    Id(NodeId),
    Address(PeerName),
}

fn parse_node_selector(text: &str) -> Result<NodeSelector, String> {
    if let Ok(number) = text.parse() {
        return to_node_id(number).map(NodeSelector::Id).map_err(|Failure(message)| message);
    }
    text.parse().map(NodeSelector::Address).map_err(|error| format!("{error}; or the ID of a node"))
}

/// The selected node, and a client for requests to it.
pub struct Target {
    pub client: Client,
    pub address: PeerName,
    /// The node's data directory, if the local configuration file belongs to that node.
    pub data_dir: Option<PathBuf>,
}

impl TargetOptions {
    /// Opens a client with this timeout, and finds the address of the node.
    pub async fn open(&self, timeout: Duration) -> Result<Target, Failure> {
        let cluster_config = self.connection.read_cluster_config()?;
        let client = cluster_config.open_client(&cluster_config.credentials, timeout)?;
        let address = self.resolve_address(&cluster_config, &client).await?;
        let data_dir = match cluster_config.node_file {
            Some(node_file) if node_file.runnable.advertise_address == address => {
                Some(node_file.runnable.data_dir)
            }
            Some(_) | None => None,
        };
        Ok(Target { client, address, data_dir })
    }

    async fn resolve_address(
        &self,
        cluster_config: &ClusterConfig,
        client: &Client,
    ) -> Result<PeerName, Failure> {
        // `node_file` is `None` if the configuration file is that of a client.
        match (&self.node, &cluster_config.node_file) {
            (Some(NodeSelector::Address(address)), _) => Ok(address.clone()),
            (Some(NodeSelector::Id(node)), Some(node_file)) if *node == node_file.settings.node_id => {
                Ok(node_file.runnable.advertise_address.clone())
            }
            (Some(NodeSelector::Id(node)), _) => look_up_address(client, *node).await,
            (None, Some(node_file)) => Ok(node_file.runnable.advertise_address.clone()),
            (None, None) => {
                let addresses: Vec<&str> = cluster_config.addresses.iter().map(PeerName::as_str).collect();
                Err(Failure(format!(
                    "a client's file belongs to no node: pass --node with an ID, or with an address such as {}",
                    addresses.join(", ")
                )))
            }
        }
    }
}

/// Asks any member for the address of a node.
async fn look_up_address(client: &Client, node: NodeId) -> Result<PeerName, Failure> {
    let awaited = format!("a member that knows the address of node {node}");
    let members = with_wait_notice(&awaited, client.members_of_any_node())
        .await
        .map_err(|error| Failure(format!("cannot find the address of node {node}: {error}")))?
        .members;
    if let Some(member) = members.iter().find(|member| member.node == node)
        && let Some(address) = &member.address
    {
        return Ok(address.clone());
    }
    let member_ids: Vec<NodeId> = members.iter().map(|member| member.node).collect();
    Err(Failure(format!(
        "the address of node {node} is unknown, and the members are {}: pass its address as --node",
        format_ids(&member_ids)
    )))
}
