//! `node` and `explain`: the nodes that host partitions, and the controller's decisions about them.

use rivven_cluster::id::NodeId;
use rivven_cluster::partition::controller::{Explanation, Life};
use rivven_cluster::partition::metadata::{FEATURE_LEVEL, Metadata, NodeRecord, NodeState};
use serde::Serialize;

use crate::connection::{ConnectionOptions, to_node_id};
use crate::output::{Failure, print_json};
use crate::plural::counted;
use crate::waiting::with_wait_notice;

/// List and drain the nodes that host partitions; show the feature level.
#[derive(clap::Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// List the nodes with state, rack, weight, and the number of replicas and leaderships.
    List {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Move all replicas off a node, and assign it no new ones. Needs an operator certificate.
    ///
    /// Returns when the drain has begun. `plan show` shows its progress.
    Drain {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// ID of the node.
        node: u64,
    },
    /// Show the cluster's feature level, and the level that each node supports.
    Features {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Irreversibly raise the level to the highest that all nodes support. Above 3, needs an operator certificate.
        #[arg(long)]
        raise: bool,
    },
    /// Allow replicas on a node again; a running plan continues. Needs an operator certificate.
    Undrain {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// ID of the node.
        node: u64,
    },
}

/// Explain the controller's decisions about a node.
#[derive(clap::Args)]
pub struct ExplainOptions {
    #[command(subcommand)]
    target: ExplainTarget,
}

#[derive(clap::Subcommand)]
enum ExplainTarget {
    /// Show a node's state, heartbeats and gossip status, and what the controller will do next.
    Node {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// ID of the node.
        node: u64,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
}

/// Entry of a node in the output of `list --json`.
#[derive(Serialize)]
struct NodeRow<'a> {
    node: NodeId,
    replicas: usize,
    /// Number of partitions that the node leads.
    leads: usize,
    #[serde(flatten)]
    record: &'a NodeRecord,
}

pub async fn nodes(options: &Options) -> Result<(), Failure> {
    match &options.action {
        Action::List { connection, json } => {
            let (client, manager) = connection.open_partition_manager().await?;
            manager.with_metadata(|metadata| list(metadata, *json))?;
            client.close();
        }
        Action::Drain { connection, node } => {
            let (client, manager) = connection.for_administration().open_partition_manager().await?;
            let is_draining = true;
            manager.set_draining(to_node_id(*node)?, is_draining).await?;
            println!("node {node} is draining; `rivven-cluster plan show` shows the progress");
            client.close();
        }
        Action::Features { connection, raise } => features(&connection.for_administration(), *raise).await?,
        Action::Undrain { connection, node } => {
            let (client, manager) = connection.for_administration().open_partition_manager().await?;
            let is_draining = false;
            manager.set_draining(to_node_id(*node)?, is_draining).await?;
            println!("node {node} accepts replicas again");
            client.close();
        }
    }
    Ok(())
}

async fn features(connection: &ConnectionOptions, should_raise: bool) -> Result<(), Failure> {
    let client = connection.client()?;
    let (_, metadata) = client.metadata().await?;
    let current_level = metadata.feature_level();
    println!("the cluster is at feature level {current_level}");
    for (node, record) in metadata.nodes() {
        println!("node {node} supports level {}", record.features);
    }
    // Without partitions, the metadata need not list the levels of the nodes, so the target is the level of this binary.
    let has_partitions =
        connection.read_cluster_config()?.node_file.is_some_and(|file| file.settings.partitioning.is_some());
    let common_level = metadata.nodes().map(|(_, record)| record.features).min();
    let target_level = match common_level {
        Some(level) if has_partitions => level,
        _ => FEATURE_LEVEL,
    };
    if should_raise && target_level > current_level {
        with_wait_notice(
            "all nodes to report the level that they support",
            client.raise_feature_level_to(target_level),
        )
        .await?;
        println!(
            "the cluster is now at feature level {target_level}; nodes that support only a lower level can no longer start"
        );
    } else if should_raise && current_level >= FEATURE_LEVEL {
        println!("the level stays the same: it is the highest that this version supports");
    } else if should_raise {
        println!("the level stays the same: not every node supports a higher one");
    }
    client.close();
    Ok(())
}

fn list(metadata: &Metadata, json: bool) -> Result<(), Failure> {
    let partitions =
        |node| metadata.partitions_of(node).filter_map(|partition| metadata.partition(partition));
    let to_row = |(node, record)| NodeRow {
        node,
        replicas: partitions(node).count(),
        leads: partitions(node).filter(|partition| partition.leader == Some(node)).count(),
        record,
    };
    let nodes: Vec<NodeRow> = metadata.nodes().map(to_row).collect();
    if json {
        print_json(&nodes)?;
        return Ok(());
    }
    println!(
        "{:>6}  {:<24} {:<12} {:>6} {:>8} {:>6}  state",
        "node", "address", "rack", "weight", "replicas", "leads"
    );
    for NodeRow { node, replicas, leads, record } in nodes {
        let rack = record.rack.as_deref().unwrap_or("-");
        let address = record.address.as_str();
        let state = describe_state(record);
        println!(
            "{node:>6}  {address:<24} {rack:<12} {:>6} {replicas:>8} {leads:>6}  {state}",
            record.weight
        );
    }
    Ok(())
}

fn describe_state(record: &NodeRecord) -> String {
    let state = match record.state {
        NodeState::Active => "active".to_owned(),
        NodeState::ShuttingDown => "shutting down".to_owned(),
        NodeState::Fenced => format!("fenced: {}", record.reason),
    };
    if record.is_draining { format!("{state}, draining") } else { state }
}

pub async fn explain(options: &ExplainOptions) -> Result<(), Failure> {
    let ExplainTarget::Node { connection, node, json } = &options.target;
    let client = connection.client()?;
    let explanation = client.explain(to_node_id(*node)?).await?;
    client.close();
    if *json {
        print_json(&explanation)?;
    } else {
        print_explanation(&explanation);
    }
    Ok(())
}

fn print_explanation(explanation: &Explanation) {
    let Explanation { node, verdict, .. } = explanation;
    println!("node {node}   {verdict}");
    match &explanation.record {
        Some(record) => {
            println!("state      {}", describe_state(record));
            println!("session    {}, process {}, at {}", record.epoch, record.boot, record.address);
            let Explanation { replicas, in_sync, leads, .. } = explanation;
            println!(
                "holds      {}, {in_sync} in sync, and leads {}",
                counted(replicas, "replica"),
                counted(leads, "partition")
            );
        }
        None => println!("state      unknown: it has never registered, or its record was removed"),
    }
    if !explanation.is_member {
        println!("member     no: it is not a member of the cluster");
    }
    match explanation.heard {
        Some(heartbeat_age) => println!("heartbeat  {} ms ago", heartbeat_age.as_millis()),
        None => println!("heartbeat  none since this leader was elected"),
    }
    match explanation.hint {
        Some(gossip_view) => {
            let liveness = match gossip_view.life {
                Life::Alive => "alive",
                Life::Suspect => "suspect",
                Life::Dead => "dead",
                Life::Left => "left",
            };
            println!("gossip     {liveness}, as process {}", gossip_view.boot);
        }
        None => println!("gossip     no information"),
    }
    if let Some(duration) = explanation.fenced_for {
        println!("fenced     for at least {} s, as seen by this leader", duration.as_secs());
        println!(
            "hold       it must send heartbeats for {} ms before it is unfenced",
            explanation.hold.as_millis()
        );
    }
    if explanation.flaps > 0 {
        println!("flaps      it was fenced {} recently", counted(explanation.flaps, "time"));
    }
    if explanation.is_given_up {
        println!("replicas   move to other nodes, if any can host them");
    } else if explanation.fenced_for.is_some() && !explanation.replace_after.is_zero() {
        println!(
            "replicas   stay until the node has been fenced for {} s",
            explanation.replace_after.as_secs()
        );
    }
    if explanation.is_braking {
        println!("brake      many nodes seem to have failed at once: they are fenced one at a time");
    }
}
