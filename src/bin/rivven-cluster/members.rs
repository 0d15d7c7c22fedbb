//! `member`, `transfer` and `leave`: Raft membership changes and leadership transfer.

use std::path::PathBuf;
use std::time::Duration;

use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::node::{MemberStatus, Members, Part, PendingJoin};
use rivven_cluster::quic::{Client, ClientError};
use rivven_cluster::raft::{Change, Step};
use serde::Serialize;

use crate::confirm::Confirmation;
use crate::connection::{ConnectionOptions, to_node_id};
use crate::output::{Failure, print_json};
use crate::removal::Consequences;
use crate::waiting::with_wait_notice;

/// List, add, promote, demote and remove Raft members, and cancel pending joins.
#[derive(clap::Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// List the members with role, address, log position and time since the last message, and the pending joins.
    List {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Add a node, before or after it starts. Needs an operator certificate.
    ///
    /// A node adds itself if its configuration file lists a running member as a peer.
    Add {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// ID of the new node. It must never have been used before.
        node: u64,
        /// Address at which other nodes reach it, as host:port.
        address: String,
        /// Add it as a learner, which does not vote until it is promoted.
        #[arg(long)]
        learner: bool,
    },
    /// Promote learners that have caught up to voters. Needs an operator certificate.
    Promote {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// IDs of the learners.
        #[arg(required = true)]
        nodes: Vec<u64>,
        /// Voter to remove in the same change. Can be repeated.
        #[arg(long)]
        remove: Vec<u64>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Demote voters to standby learners. Needs an operator certificate.
    ///
    /// A standby learner stays a learner until an operator promotes it, or until it replaces a voter that has been
    /// silent for `replace_after_s`.
    Demote {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// IDs of the voters.
        #[arg(required = true)]
        nodes: Vec<u64>,
    },
    /// Remove members permanently; their IDs cannot be reused. Needs an operator certificate.
    ///
    /// A running node that has the only complete copy of a partition is not removed: drain it first. A node that is down
    /// is removed after a warning that names such partitions. On a terminal, the command then asks for confirmation.
    Remove {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// IDs of the members.
        #[arg(required = true)]
        nodes: Vec<u64>,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Cancel a pending join or replacement. Needs an operator certificate.
    ///
    /// The ID of the joining node is removed permanently. A member that it was to replace stays.
    Cancel {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// ID of the joining node, from `member list`.
        node: u64,
    },
}

/// Transfer Raft leadership to another voter.
///
/// Needs an operator certificate.
#[derive(clap::Args)]
pub struct TransferOptions {
    #[command(flatten)]
    connection: ConnectionOptions,
    /// ID of the new leader [default: the fittest voter].
    #[arg(long)]
    to: Option<u64>,
}

/// Remove a node from its cluster permanently, using its own certificate.
///
/// Removes the node that the configuration file describes. Its process then exits by itself. Drain it first if it has
/// the only complete copy of a partition. On a terminal, the command asks for confirmation.
#[derive(clap::Args)]
pub struct LeaveOptions {
    /// Configuration file of the node that leaves [default: $RIVVEN_CONFIG, or rivven/node.yaml].
    #[arg(long, value_name = "FILE", default_value = crate::file::default_path(), hide_default_value = true)]
    config: PathBuf,
    /// Time to wait for the cluster to answer, such as `5s` [default: 30s].
    #[arg(long, value_name = "TIME", value_parser = crate::values::duration)]
    timeout: Option<Duration>,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// Runs a subcommand of `member`.
pub async fn members(options: &Options) -> Result<(), Failure> {
    match &options.action {
        Action::List { connection, json } => list(connection, *json).await,
        Action::Cancel { connection, node } => cancel(connection, to_node_id(*node)?).await,
        Action::Add { connection, node, address, learner } => {
            let is_voter = !learner;
            add(connection, to_node_id(*node)?, address.parse()?, is_voter).await
        }
        Action::Promote { connection, nodes, remove, confirmation } => {
            let mut steps = to_steps(nodes, Step::Promote)?;
            steps.extend(to_steps(remove, Step::Remove)?);
            change_members(connection, steps, Some(confirmation)).await
        }
        Action::Demote { connection, nodes } => {
            change_members(connection, to_steps(nodes, Step::Demote)?, None).await
        }
        Action::Remove { connection, nodes, confirmation } => {
            change_members(connection, to_steps(nodes, Step::Remove)?, Some(confirmation)).await
        }
    }
}

/// Applies `steps` as one membership change. `confirmation` is `None` for steps that remove no member.
async fn change_members(
    connection: &ConnectionOptions,
    steps: Vec<Step>,
    confirmation: Option<&Confirmation>,
) -> Result<(), Failure> {
    let (client, members) = connect_to_leader(&connection.for_administration()).await?;
    let consequences = warn_of_removals(&client, &members, &steps).await?;
    if !consequences.losses.is_empty()
        && let Some(confirmation) = confirmation
    {
        confirmation
            .ask("The removal is permanent, and the cluster loses the records that no other member has.")?;
    }
    print_members(&apply_steps(&client, steps).await?);
    Ok(())
}

/// Opens a client, and returns the leader's view of the members.
///
/// Fails at once if no leader answers, because each later request would wait for the whole timeout.
async fn connect_to_leader(connection: &ConnectionOptions) -> Result<(Client, Members), Failure> {
    let client = connection.connect()?;
    let members = client.members().await?;
    if !is_from_leader(&members) {
        return Err(Failure("no leader answers, so nothing was changed".to_owned()));
    }
    Ok((client, members))
}

/// Returns whether the leader itself has answered. `members.leader` is no proof, because a follower may name a dead leader.
fn is_from_leader(members: &Members) -> bool {
    // Only a leader knows the match indexes, which are in `matched`.
    members.members.iter().any(|member| member.matched.is_some())
}

/// Returns whether a member has yet to answer the leader. Its match index is 0 until then.
fn has_never_answered(member: &MemberStatus) -> bool {
    member.matched.is_some_and(|match_index| match_index.value() == 0)
}

/// Prints and returns the data losses and outages that the removals among `steps` would cause.
async fn warn_of_removals(
    client: &Client,
    members: &Members,
    steps: &[Step],
) -> Result<Consequences, Failure> {
    let leaving_nodes: Vec<NodeId> = Change::Steps(steps.to_vec()).leavers().collect();
    let has_nothing_to_remove = leaving_nodes.iter().all(|node| members.removed.contains(node));
    if has_nothing_to_remove {
        return Ok(Consequences::default());
    }
    let consequences = match client.metadata().await {
        Ok((_log_index, metadata)) => Consequences::of(&leaving_nodes, members, &metadata),
        Err(error @ ClientError::Unavailable(_)) => return Err(error.into()),
        // If the cluster refuses this client's certificate, the membership change itself fails and reports why.
        Err(_) => Consequences::default(),
    };
    for warning in consequences.losses.iter().chain(&consequences.outages) {
        eprintln!("warning: {warning}");
    }
    Ok(consequences)
}

/// Commits a membership change, and closes the client. Returns the new members.
async fn apply_steps(client: &Client, steps: Vec<Step>) -> Result<Members, Failure> {
    let wait_reason = if steps.iter().any(|step| matches!(step, Step::Promote(_))) {
        "the learners to catch up, and for the change to be committed"
    } else {
        "the leader to accept and commit the change"
    };
    let members = with_wait_notice(wait_reason, client.change_members(steps)).await?;
    client.close();
    Ok(members)
}

async fn add(
    connection: &ConnectionOptions,
    node: NodeId,
    address: PeerName,
    is_voter: bool,
) -> Result<(), Failure> {
    let (client, _) = connect_to_leader(&connection.for_administration()).await?;
    let addition = client.add_member(node, address, is_voter);
    let members = with_wait_notice("the leader to accept and commit the change", addition).await?;
    client.close();
    print_members(&members);
    Ok(())
}

/// The output of `member list --json`.
#[derive(Serialize)]
struct MemberList {
    #[serde(flatten)]
    members: Members,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pending_joins: Vec<PendingJoin>,
}

async fn list(connection: &ConnectionOptions, json: bool) -> Result<(), Failure> {
    let client = connection.connect()?;
    let members = client.members().await?;
    let pending_joins = if is_from_leader(&members) {
        client.pending_joins().await?
    } else {
        eprintln!("warning: no leader answers, so this list may be out of date; see `rivven-cluster health`");
        Vec::new()
    };
    client.close();
    if json {
        return print_json(&MemberList { members, pending_joins });
    }
    print_members(&members);
    for pending_join in &pending_joins {
        println!("pending: {pending_join}");
    }
    Ok(())
}

async fn cancel(connection: &ConnectionOptions, node: NodeId) -> Result<(), Failure> {
    let (client, members) = connect_to_leader(&connection.for_administration()).await?;
    let pending_joins = client.pending_joins().await?;
    let member = members.members.iter().find(|member| member.node == node);
    let is_joining = pending_joins.iter().any(|pending_join| pending_join.node == node);
    // An interrupted cancellation leaves a learner that has never answered.
    let is_pending = is_joining || member.is_some_and(has_never_answered);
    let is_voter = member.is_some_and(|member| matches!(member.part, Part::Voter | Part::Outgoing));
    let can_cancel = is_pending && !is_voter;
    // Repeating a completed cancellation succeeds.
    let is_removed = members.removed.contains(&node);
    if !can_cancel && !is_removed {
        let advice = if member.is_some() {
            "has joined already: use `member remove`"
        } else {
            "is no pending join: see `member list`"
        };
        return Err(Failure(format!("node {node} {advice}")));
    }
    let members = with_wait_notice("the leader to remove the node", client.cancel_join(node)).await?;
    client.close();
    println!("cancelled the join of node {node}");
    print_members(&members);
    Ok(())
}

pub async fn transfer(options: &TransferOptions) -> Result<(), Failure> {
    let target = options.to.map(to_node_id).transpose()?;
    let (client, _) = connect_to_leader(&options.connection.for_administration()).await?;
    let new_leader =
        with_wait_notice("the new leader to take over", client.transfer_leadership(target)).await?;
    client.close();
    if let Some(new_leader) = new_leader {
        println!("node {new_leader} leads");
    }
    Ok(())
}

pub async fn leave(options: &LeaveOptions) -> Result<(), Failure> {
    let connection =
        ConnectionOptions { config: options.config.clone(), operator: None, timeout: options.timeout };
    let node = crate::file::read_node_file(&options.config)?.settings.node_id;
    let (client, members) = connect_to_leader(&connection).await?;
    let steps = vec![Step::Remove(node)];
    warn_of_removals(&client, &members, &steps).await?;
    options.confirmation.ask(&format!(
        "Node {node} leaves its cluster permanently, and stops. It cannot return with this ID or its data."
    ))?;
    let members = apply_steps(&client, steps).await?;
    println!("node {node} has left the cluster; its id must not be used again");
    print_members(&members);
    Ok(())
}

/// Returns the same kind of step for each of the nodes.
fn to_steps(nodes: &[u64], make_step: impl Fn(NodeId) -> Step) -> Result<Vec<Step>, Failure> {
    nodes.iter().map(|node| Ok(make_step(to_node_id(*node)?))).collect()
}

/// Returns the name of a member's Raft role. An outgoing voter belongs only to the old configuration of a joint consensus.
pub fn describe_role(role: Part, is_leader: bool) -> &'static str {
    match role {
        Part::Voter if is_leader => "leader",
        Part::Voter => "voter",
        Part::Learner => "learner",
        Part::Outgoing => "outgoing",
    }
}

fn print_members(members: &Members) {
    println!("{:>6}  {:<9} {:<24} {:>12} {:>14}", "node", "role", "address", "log index", "last heard");
    for member in &members.members {
        let MemberStatus { node, part: role, address, matched: match_index, silent: silent_for } = member;
        let role_name = describe_role(*role, members.leader == Some(*node));
        let address = address.as_ref().map_or("unknown".to_owned(), ToString::to_string);
        let log_index = match match_index {
            Some(match_index) if !has_never_answered(member) => match_index.to_string(),
            Some(_) | None => "-".to_owned(),
        };
        let last_heard = match silent_for {
            Some(silent_for) => format!("{} ms ago", silent_for.as_millis()),
            None => "-".to_owned(),
        };
        println!("{node:>6}  {role_name:<9} {address:<24} {log_index:>12} {last_heard:>14}");
    }
    if members.is_joint {
        println!("a joint membership change is in progress");
    }
    print_nodes_if_any("suspended, recovering from a damaged disk", &members.suspended);
    print_nodes_if_any("removed", &members.removed);
}

fn print_nodes_if_any(label: &str, nodes: &[NodeId]) {
    if !nodes.is_empty() {
        let ids: Vec<String> = nodes.iter().map(ToString::to_string).collect();
        println!("{label}: {}", ids.join(", "));
    }
}
