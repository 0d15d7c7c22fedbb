//! `member`, `transfer` and `leave`: Raft membership changes and leadership transfer.

use std::path::PathBuf;

use rivven_cluster::id::{NodeId, PeerName};
use rivven_cluster::node::{MemberStatus, Members, Part};
use rivven_cluster::raft::Step;

use crate::Failure;
use crate::access::{Access, id};
use crate::file::settings;
use crate::output::print_json;

/// List, add, promote, demote and remove Raft members.
#[derive(clap::Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// List the members with role, address, log position and time since the last message.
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
    Remove {
        #[command(flatten)]
        access: Access,
        /// IDs of the members.
        #[arg(required = true)]
        nodes: Vec<u64>,
    },
}

/// Transfer Raft leadership to another voter.
///
/// Needs an operator certificate.
#[derive(clap::Args)]
pub struct TransferOptions {
    #[command(flatten)]
    access: Access,
    /// ID of the new leader [default: the voter with the longest log].
    #[arg(long)]
    to: Option<u64>,
}

/// Remove a node from its cluster permanently, using its own certificate.
///
/// Removes the node that the configuration file describes. Its process then exits by itself.
#[derive(clap::Args)]
pub struct LeaveOptions {
    /// Configuration file of the node that leaves.
    #[arg(long, value_name = "FILE", default_value = crate::file::DEFAULT)]
    config: PathBuf,
}

pub async fn members(options: &Options) -> Result<(), Failure> {
    let (access, steps) = match &options.action {
        Action::List { access, json } => {
            let client = access.client()?;
            let members = client.members().await?;
            client.close();
            if *json {
                print_json(&members)?;
            } else {
                print(&members);
            }
            return Ok(());
        }
        Action::Add { access, node, address, learner } => {
            let client = access.client()?;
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
    let client = access.client()?;
    let members = client.change_members(steps).await?;
    client.close();
    print(&members);
    Ok(())
}

pub async fn transfer(options: &TransferOptions) -> Result<(), Failure> {
    let client = options.access.client()?;
    let leader = client.transfer_leadership(options.to.map(id).transpose()?).await?;
    client.close();
    match leader {
        Some(leader) => println!("node {leader} leads"),
        None => println!("another node leads"),
    }
    Ok(())
}

pub async fn leave(options: &LeaveOptions) -> Result<(), Failure> {
    let access = Access { config: options.config.clone(), operator: None };
    let (settings, _) = settings(&options.config)?;
    let client = access.client()?;
    let members = client.change_members(vec![Step::Remove(settings.node_id)]).await?;
    client.close();
    println!("node {} has left the cluster; its id must not be used again", settings.node_id);
    print(&members);
    Ok(())
}

fn steps(nodes: &[u64], step: impl Fn(NodeId) -> Step) -> Result<Vec<Step>, Failure> {
    nodes.iter().map(|node| Ok(step(id(*node)?))).collect()
}

fn print(members: &Members) {
    println!("{:>6}  {:<9} {:<24} {:>12} {:>14}", "node", "role", "address", "log index", "last heard");
    for MemberStatus { node, part, address, matched, silent } in &members.members {
        let part = match part {
            Part::Voter if members.leader == Some(*node) => "leader",
            Part::Voter => "voter",
            Part::Learner => "learner",
            Part::Outgoing => "outgoing",
        };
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
