//! `group`: lists, describes, resets and deletes consumer groups.

use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::client::{Consumer, GroupMember, GroupPositions, PartitionManager, StartAt};
use rivven_cluster::id::Offset;
use serde::Serialize;
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::stall::NeededPartitions;
use super::start::Start;
use crate::connection::ConnectionOptions;
use crate::output::{Failure, print_json};

/// Time after which a partition is described without its end.
const END_OFFSET_TIMEOUT: Duration = Duration::from_secs(3);

/// List, describe, reset and delete consumer groups.
#[derive(clap::Args)]
pub struct GroupOptions {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// List the groups that you may read, each with its topic.
    List {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show the owner, the committed position and the lag of each partition.
    Describe {
        #[command(flatten)]
        selector: GroupSelector,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Set the committed positions, even while members run. Creates the group if it does not exist.
    Reset {
        #[command(flatten)]
        selector: GroupSelector,
        /// New position: `earliest`, `latest`, an offset, a time such as `2026-05-01T12:00:00Z`, or an age such as `15min`.
        #[arg(long, value_name = "POSITION", value_parser = Start::parse)]
        to: Start,
        /// Reset only this partition [default: all].
        #[arg(long)]
        partition: Option<u32>,
    },
    /// Delete the positions of a group that has no members.
    Delete(GroupSelector),
}

#[derive(clap::Args)]
struct GroupSelector {
    #[command(flatten)]
    connection: ConnectionOptions,
    /// Name of the group.
    group: String,
    /// Name of the topic.
    topic: String,
}

impl GroupSelector {
    fn group_positions(&self, manager: &Arc<PartitionManager>) -> GroupPositions {
        GroupPositions::new(manager.clone(), &self.group, &self.topic)
    }

    fn needed_partitions<'a>(
        &'a self,
        manager: &'a Arc<PartitionManager>,
        only_partition: Option<u32>,
    ) -> NeededPartitions<'a> {
        NeededPartitions { manager, topic: &self.topic, only_partition }
    }

    fn unknown_group_failure(&self) -> Failure {
        Failure(format!("there is no group {:?} for topic {:?}: see `group list`", self.group, self.topic))
    }
}

/// One partition in the description of a group. The end and the lag are unknown without a leader.
#[derive(Serialize)]
pub(super) struct PartitionRow {
    pub(super) partition: u32,
    /// The committed offset, if there is one.
    position: Option<u64>,
    /// The high watermark.
    end: Option<u64>,
    pub(super) lag: Option<u64>,
    /// Name of the member to which the partition is assigned.
    owner: Option<String>,
}

pub async fn group(options: &GroupOptions) -> Result<(), Failure> {
    let connection = match &options.action {
        Action::List { connection, .. } => connection,
        Action::Describe { selector, .. } | Action::Reset { selector, .. } | Action::Delete(selector) => {
            &selector.connection
        }
    };
    let (client, manager) = connection.open_partition_manager().await?;
    let manager = Arc::new(manager);
    let result = match &options.action {
        Action::List { json, .. } => list(&GroupPositions::list(&client).await?, *json),
        Action::Describe { selector, json } => describe(&manager, selector, *json).await,
        Action::Reset { selector, to, partition } => {
            selector
                .needed_partitions(&manager, *partition)
                .with_read_notice(reset(&manager, selector, *to, *partition))
                .await
        }
        Action::Delete(selector) => delete(&selector.group_positions(&manager), selector).await,
    };
    client.close();
    result
}

fn list(groups: &[(String, String)], as_json: bool) -> Result<(), Failure> {
    if as_json {
        print_json(&Vec::from_iter(
            groups.iter().map(|(group, topic)| json!({ "group": group, "topic": topic })),
        ))?;
    } else {
        println!("{:<24} topic", "group");
        for (group, topic) in groups.iter() {
            println!("{:<24} {}", group.escape_debug().to_string(), topic.escape_debug());
        }
    }
    Ok(())
}

/// Returns the members of a group and a row for each partition, or no rows if the group does not exist.
pub(super) async fn fetch_members_and_rows(
    manager: &Arc<PartitionManager>,
    group: &str,
    topic: &str,
) -> Result<(Vec<GroupMember>, Vec<PartitionRow>), Failure> {
    let group_positions = GroupPositions::new(manager.clone(), group, topic);
    let mut committed_positions = group_positions.committed().await?;
    let members = group_positions.members().await?;
    if committed_positions.is_empty() && members.is_empty() {
        return Ok((members, Vec::new()));
    }
    let mut row_tasks = JoinSet::new();
    for partition in 0..manager.partitions(topic)? {
        let owns_partition = |member: &&GroupMember| member.partitions.contains(&partition);
        let owner = members.iter().find(owns_partition).map(|member| member.name.clone());
        let stored_position = committed_positions.remove(&partition).flatten();
        let mut consumer = Consumer::new(manager.clone(), topic, partition, StartAt::Earliest);
        row_tasks.spawn(async move {
            let offsets = timeout(END_OFFSET_TIMEOUT, consumer.offsets()).await.ok().and_then(Result::ok);
            // A position in an earlier topic of this name does not count.
            let position = match stored_position {
                Some(stored_position)
                    if consumer.partition().is_none_or(|id| id == stored_position.partition()) =>
                {
                    Some(stored_position.offset())
                }
                Some(_) | None => None,
            };
            let end = offsets.as_ref().map(|offsets| offsets.high_watermark.value());
            let lag = offsets.map(|offsets| {
                let next_offset = offsets.start.max(position.unwrap_or_default());
                offsets.high_watermark.value().saturating_sub(next_offset.value())
            });
            PartitionRow { partition, position: position.map(Offset::value), end, lag, owner }
        });
    }
    let mut rows = row_tasks.join_all().await;
    rows.sort_by_key(|row| row.partition);
    Ok((members, rows))
}

async fn describe(
    manager: &Arc<PartitionManager>,
    selector: &GroupSelector,
    as_json: bool,
) -> Result<(), Failure> {
    let (members, rows) = selector
        .needed_partitions(manager, None)
        .with_read_notice(fetch_members_and_rows(manager, &selector.group, &selector.topic))
        .await?;
    if rows.is_empty() {
        return Err(selector.unknown_group_failure());
    }
    if as_json {
        print_json(&json!({ "members": members, "partitions": rows }))?;
        return Ok(());
    }
    println!("{:>9} {:>12} {:>12} {:>12}  owner", "partition", "position", "end", "lag");
    for PartitionRow { partition, position, end, lag, owner } in rows {
        let format_cell = |number: Option<u64>| number.map_or("-".to_owned(), |number| number.to_string());
        println!(
            "{partition:>9} {:>12} {:>12} {:>12}  {}",
            format_cell(position),
            format_cell(end),
            format_cell(lag),
            owner.as_deref().unwrap_or("-").escape_debug()
        );
    }
    Ok(())
}

async fn reset(
    manager: &Arc<PartitionManager>,
    selector: &GroupSelector,
    new_start: Start,
    only_partition: Option<u32>,
) -> Result<(), Failure> {
    let group_positions = selector.group_positions(manager);
    let partition_count = manager.partitions(&selector.topic)?;
    let mut new_positions = Vec::new();
    let partition_numbers = match only_partition {
        Some(number) => vec![number],
        None => (0..partition_count).collect(),
    };
    for number in partition_numbers {
        let position = new_start.position(manager, &selector.topic, number).await;
        new_positions.push(
            position.map_err(|error| Failure(format!("partition {number}: {error}; nothing was changed")))?,
        );
    }
    group_positions.store(&new_positions).await?;
    for position in new_positions {
        println!("partition {} continues at offset {}", position.partition().number, position.offset());
    }
    Ok(())
}

async fn delete(group_positions: &GroupPositions, selector: &GroupSelector) -> Result<(), Failure> {
    if let Some(member) = group_positions.members().await?.first() {
        return Err(Failure(format!("the group has members, such as {:?}: stop them first", member.name)));
    }
    let was_found = group_positions.delete().await?;
    if !was_found {
        return Err(selector.unknown_group_failure());
    }
    println!("deleted group {:?} of topic {:?}", selector.group, selector.topic);
    Ok(())
}
