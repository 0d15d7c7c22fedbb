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
    /// Number of partition replicas on the node.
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
            manager.with_metadata(|metadata| print_nodes(metadata, *json))?;
            client.close();
        }
        Action::Drain { connection, node } => {
            let (client, manager) = connection.for_administration().open_partition_manager().await?;
            manager.set_draining(to_node_id(*node)?, true).await?;
            println!("node {node} is draining; `rivven-cluster plan show` shows the progress");
            client.close();
        }
        Action::Features { connection, raise } => {
            show_or_raise_feature_level(&connection.for_administration(), *raise).await?
        }
        Action::Undrain { connection, node } => {
            let (client, manager) = connection.for_administration().open_partition_manager().await?;
            manager.set_draining(to_node_id(*node)?, false).await?;
            println!("node {node} accepts replicas again");
            client.close();
        }
    }
    Ok(())
}

/// Prints the feature level of the cluster, and the highest level that each node supports. Raises the former on request.
async fn show_or_raise_feature_level(
    connection: &ConnectionOptions,
    should_raise: bool,
) -> Result<(), Failure> {
    let client = connection.connect()?;
    let (_log_index, metadata) = client.metadata().await?;
    let current_level = metadata.feature_level();
    println!("the cluster is at feature level {current_level}");
    for (node, record) in metadata.nodes() {
        println!("node {node} supports level {}", record.features);
    }
    // `None` if the configuration file is that of a client.
    let node_file = connection.read_cluster_config()?.node_file;
    let is_partitioning_configured = node_file.is_some_and(|file| file.settings.partitioning.is_some());
    let level_supported_by_all = metadata.nodes().map(|(_, record)| record.features).min();
    let target_level = match level_supported_by_all {
        Some(level) if is_partitioning_configured => level,
        // Without partitioning, the metadata may not list the nodes' levels, so the target is the highest of this binary.
        Some(_) | None => FEATURE_LEVEL,
    };
    if !should_raise {
        client.close();
        return Ok(());
    }
    if target_level > current_level {
        with_wait_notice(
            "all nodes to report the level that they support",
            client.raise_feature_level_to(target_level),
        )
        .await?;
        println!(
            "the cluster is now at feature level {target_level}; nodes that support only a lower level can no longer start"
        );
    } else if current_level >= FEATURE_LEVEL {
        println!("the level stays the same: it is the highest that this version supports");
    } else {
        println!("the level stays the same: not every node supports a higher one");
    }
    client.close();
    Ok(())
}

fn print_nodes(metadata: &Metadata, json: bool) -> Result<(), Failure> {
    let mut rows = Vec::new();
    for (node, record) in metadata.nodes() {
        let hosted_partitions = || metadata.partitions_of(node).filter_map(|id| metadata.partition(id));
        rows.push(NodeRow {
            node,
            replicas: hosted_partitions().count(),
            leads: hosted_partitions().filter(|partition| partition.leader == Some(node)).count(),
            record,
        });
    }
    if json {
        return print_json(&rows);
    }
    println!(
        "{:>6}  {:<24} {:<12} {:>6} {:>8} {:>6}  state",
        "node", "address", "rack", "weight", "replicas", "leads"
    );
    for NodeRow { node, replicas, leads, record } in rows {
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
        // As with a fenced Kafka broker, the controller does not let the node lead partitions.
        NodeState::Fenced => format!("fenced: {}", record.reason),
    };
    if record.is_draining { format!("{state}, draining") } else { state }
}

pub async fn explain(options: &ExplainOptions) -> Result<(), Failure> {
    let ExplainTarget::Node { connection, node, json } = &options.target;
    let client = connection.connect()?;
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
    let Explanation {
        node,
        verdict: decision,
        replicas: replica_count,
        in_sync: in_sync_count,
        leads: leadership_count,
        heard: heartbeat_age,
        hint: gossip_view,
        fenced_for,
        hold: unfence_delay,
        flaps: recent_fencing_count,
        replace_after: evacuation_delay,
        is_given_up: is_being_evacuated,
        is_braking: is_circuit_breaker_open,
        ..
    } = explanation;
    println!("node {node}   {decision}");
    match &explanation.record {
        Some(record) => {
            println!("state      {}", describe_state(record));
            // The epoch identifies the node's registration (its session), and the boot number identifies its process.
            println!("session    {}, process {}, at {}", record.epoch, record.boot, record.address);
            println!(
                "holds      {}, {in_sync_count} in sync, and leads {}",
                counted(replica_count, "replica"),
                counted(leadership_count, "partition")
            );
        }
        None => println!("state      unknown: it has never registered, or its record was removed"),
    }
    if !explanation.is_member {
        println!("member     no: it is not a member of the cluster");
    }
    match heartbeat_age {
        Some(heartbeat_age) => println!("heartbeat  {} ms ago", heartbeat_age.as_millis()),
        None => println!("heartbeat  none since this leader was elected"),
    }
    match gossip_view {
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
    if let Some(fenced_for) = fenced_for {
        println!("fenced     for at least {} s, as seen by this leader", fenced_for.as_secs());
        println!(
            "hold       it must send heartbeats for {} ms before it is unfenced",
            unfence_delay.as_millis()
        );
    }
    if *recent_fencing_count > 0 {
        println!("flaps      it was fenced {} recently", counted(*recent_fencing_count, "time"));
    }
    // The controller evacuates a node that stays fenced: it moves the replicas to other nodes. A delay of zero disables that.
    let is_evacuation_enabled = !evacuation_delay.is_zero();
    if *is_being_evacuated {
        println!("replicas   move to other nodes, if any can host them");
    } else if fenced_for.is_some() && is_evacuation_enabled {
        println!("replicas   stay until the node has been fenced for {} s", evacuation_delay.as_secs());
    }
    if *is_circuit_breaker_open {
        println!("brake      many nodes seem to have failed at once: they are fenced one at a time");
    }
}
