//! `member`, `transfer` and `leave`: Raft membership changes and leadership transfer.

use std::path::PathBuf;
use std::time::Duration;

use rivven_cluster::Client;
use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::node::{MemberStatus, Members, Part, PendingJoin};
use rivven_cluster::raft::{Change, Step};
use rivven_cluster::sorted_map::SortedMap;
use serde::Serialize;

use crate::access::{Access, id};
use crate::file::settings;
use crate::output::{Failure, print_json};
use crate::waiting::announced;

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
        access: Access,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Add a node, before or after it starts. Needs an operator certificate.
    ///
    /// A node adds itself if its configuration file lists a running member as a peer.
    Add {
        #[command(flatten)]
        access: Access,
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
        access: Access,
        /// IDs of the learners.
        #[arg(required = true)]
        nodes: Vec<u64>,
        /// Voter to remove in the same change. Can be repeated.
        #[arg(long)]
        remove: Vec<u64>,
    },
    /// Demote voters to standby learners. Needs an operator certificate.
    ///
    /// A standby learner stays a learner until an operator promotes it, or until it replaces a voter that has been
    /// silent for `replace_after_s`.
    Demote {
        #[command(flatten)]
        access: Access,
        /// IDs of the voters.
        #[arg(required = true)]
        nodes: Vec<u64>,
    },
    /// Remove members permanently; their IDs cannot be reused. Needs an operator certificate.
    ///
    /// A running node that has the only complete copy of a partition is not removed: drain it first. A node that is down
    /// is removed, with a warning that names such partitions.
    Remove {
        #[command(flatten)]
        access: Access,
        /// IDs of the members.
        #[arg(required = true)]
        nodes: Vec<u64>,
    },
    /// Cancel a pending join or replacement. Needs an operator certificate.
    ///
    /// The ID of the joining node is removed permanently. A member that it was to replace stays.
    Cancel {
        #[command(flatten)]
        access: Access,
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
    access: Access,
    /// ID of the new leader [default: the fittest voter].
    #[arg(long)]
    to: Option<u64>,
}

/// Remove a node from its cluster permanently, using its own certificate.
///
/// Removes the node that the configuration file describes. Its process then exits by itself. Drain it first if it has
/// the only complete copy of a partition.
#[derive(clap::Args)]
pub struct LeaveOptions {
    /// Configuration file of the node that leaves [default: $RIVVEN_CONFIG, or rivven/node.yaml].
    #[arg(long, value_name = "FILE", default_value = crate::file::default(), hide_default_value = true)]
    config: PathBuf,
    /// Time to wait for the cluster to answer, such as `5s` [default: 30s].
    #[arg(long, value_name = "TIME", value_parser = crate::values::duration)]
    timeout: Option<Duration>,
}

pub async fn members(options: &Options) -> Result<(), Failure> {
    let (access, steps) = match &options.action {
        Action::List { access, json } => return list(access, *json).await,
        Action::Cancel { access, node } => return cancel(access, id(*node)?).await,
        Action::Add { access, node, address, learner } => {
            let client = access.as_operator().client()?;
            let address: PeerName = address.parse()?;
            let members = client.add_member(id(*node)?, address, !learner).await?;
            client.close();
            print(&members);
            return Ok(());
        }
        Action::Promote { access, nodes, remove } => {
            let promoted = steps(nodes, Step::Promote)?;
            (access, [promoted, steps(remove, Step::Remove)?].concat())
        }
        Action::Demote { access, nodes } => (access, steps(nodes, Step::Demote)?),
        Action::Remove { access, nodes } => (access, steps(nodes, Step::Remove)?),
    };
    let client = access.as_operator().client()?;
    let members = change(&client, steps).await?;
    client.close();
    print(&members);
    Ok(())
}

/// Changes the members, and warns of the partitions that the removed ones take with them.
async fn change(client: &Client, steps: Vec<Step>) -> Result<Members, Failure> {
    let leavers: Vec<NodeId> = Change::Steps(steps.clone()).leavers().collect();
    // A node that has removed itself may no longer read the metadata. If this read fails, the change reports the reason.
    let before = if leavers.is_empty() { None } else { client.metadata().await.ok() };
    let members = client.change_members(steps).await?;
    let Some((_, metadata)) = before else { return Ok(members) };
    let stays = |node: NodeId| members.members.iter().any(|member| member.node == node);
    for node in leavers {
        let mut topics: SortedMap<&str, Vec<String>> = SortedMap::new();
        for (topic, number) in metadata.partitions_lost_with(node, stays) {
            topics.entry(topic).or_default().push(number.to_string());
        }
        for (topic, numbers) in topics {
            eprintln!(
                "warning: no member but node {node} had a complete copy of these partitions of topic {topic:?}: {}; they have \
                 no leader until you run `topic elect {topic} --unsafe`, which works once node {node} is fenced",
                numbers.join(", ")
            );
        }
    }
    Ok(members)
}

/// The output of `member list --json`.
#[derive(Serialize)]
struct MemberList {
    #[serde(flatten)]
    members: Members,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pending_joins: Vec<PendingJoin>,
}

async fn list(access: &Access, json: bool) -> Result<(), Failure> {
    let client = access.client()?;
    let members = client.members().await?;
    let pending_joins = if members.leader.is_some() { client.pending_joins().await? } else { Vec::new() };
    client.close();
    if json {
        return print_json(&MemberList { members, pending_joins });
    }
    print(&members);
    for join in pending_joins.iter() {
        println!("pending: {join}");
    }
    Ok(())
}

async fn cancel(access: &Access, node: NodeId) -> Result<(), Failure> {
    let client = access.as_operator().client()?;
    let (members, pending) = (client.members().await?, client.pending_joins().await?);
    let part = members.members.iter().find(|member| member.node == node).map(|member| member.part);
    // An interrupted cancellation leaves a learner that has never answered.
    let is_idle =
        |member: &MemberStatus| member.node == node && member.matched.is_some_and(|index| index.value() == 0);
    let is_pending = pending.iter().any(|join| join.node == node) || members.members.iter().any(is_idle);
    if !members.removed.contains(&node) && (!is_pending || part.is_some_and(|part| part != Part::Learner)) {
        let advice = if part.is_some() {
            "has joined already: use `member remove`"
        } else {
            "is no pending join: see `member list`"
        };
        return Err(Failure(format!("node {node} {advice}")));
    }
    let members = client.cancel_join(node).await?;
    client.close();
    println!("cancelled the join of node {node}");
    print(&members);
    Ok(())
}

pub async fn transfer(options: &TransferOptions) -> Result<(), Failure> {
    let client = options.access.as_operator().client()?;
    let leader = client.transfer_leadership(options.to.map(id).transpose()?).await?;
    client.close();
    if let Some(leader) = &leader {
        println!("node {leader} leads");
    }
    Ok(())
}

pub async fn leave(options: &LeaveOptions) -> Result<(), Failure> {
    let access = Access { config: options.config.clone(), operator: None, timeout: options.timeout };
    let (settings, _) = settings(&options.config)?;
    let client = access.client()?;
    let members = change(&client, vec![Step::Remove(settings.node_id)]).await?;
    client.close();
    println!("node {} has left the cluster; its id must not be used again", settings.node_id);
    print(&members);
    Ok(())
}

fn steps(nodes: &[u64], step: impl Fn(NodeId) -> Step) -> Result<Vec<Step>, Failure> {
    nodes.iter().map(|node| Ok(step(id(*node)?))).collect()
}

/// Returns the name of a member's role.
pub fn role(part: Part, leads: bool) -> &'static str {
    match part {
        Part::Voter if leads => "leader",
        Part::Voter => "voter",
        Part::Learner => "learner",
        Part::Outgoing => "outgoing",
    }
}

fn print(members: &Members) {
    println!("{:>6}  {:<9} {:<24} {:>12} {:>14}", "node", "role", "address", "log index", "last heard");
    for MemberStatus { node, part, address, matched, silent } in &members.members {
        let part = role(*part, members.leader == Some(*node));
        let address = address.as_ref().map_or("unknown".to_owned(), ToString::to_string);
        // A leader starts at 0 for each member, until that member has answered.
        let matched = matched.filter(|matched| matched.value() > 0);
        let matched = matched.map_or("-".to_owned(), |matched| matched.to_string());
        let silent = silent.map_or("-".to_owned(), |silent| format!("{} ms ago", silent.as_millis()));
        println!("{node:>6}  {part:<9} {address:<24} {matched:>12} {silent:>14}");
    }
    if members.is_joint {
        println!("a joint membership change is in progress");
    }
    for (what, nodes) in
        [("suspended, recovering from a damaged disk", &members.suspended), ("removed", &members.removed)]
    {
        if !nodes.is_empty() {
            let nodes: Vec<String> = nodes.iter().map(ToString::to_string).collect();
            println!("{what}: {}", nodes.join(", "));
        }
    }
}
