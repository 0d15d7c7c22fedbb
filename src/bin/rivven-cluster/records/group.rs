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

/// Time to wait for the high watermark of a partition. After that, its end and its lag are shown as unknown.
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

    fn unknown_group_failure(&self) -> Failure {
        Failure(format!("there is no group {:?} for topic {:?}: see `group list`", self.group, self.topic))
    }
}

/// The members and the progress of a group.
pub(super) struct GroupDescription {
    members: Vec<GroupMember>,
    /// One row for each partition of the topic, in order. Empty if the group does not exist.
    pub(super) rows: Vec<PartitionRow>,
}

/// The progress of a group in one partition.
#[derive(Serialize)]
pub(super) struct PartitionRow {
    pub(super) partition: u32,
    /// The committed offset, if there is one.
    position: Option<u64>,
    /// The high watermark. `None` if no leader has answered.
    end: Option<u64>,
    /// Number of records from `position`, or from the start of the log if that is later, to `end`.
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
        Action::List { json, .. } => print_groups(&GroupPositions::list(&client).await?, *json),
        Action::Describe { selector, json } => describe(&manager, selector, *json).await,
        Action::Reset { selector, to, partition } => {
            let needed_partitions =
                NeededPartitions { manager: &manager, topic: &selector.topic, only_partition: *partition };
            needed_partitions.with_read_stall_notice(reset(&manager, selector, *to, *partition)).await
        }
        Action::Delete(selector) => delete(&selector.group_positions(&manager), selector).await,
    };
    client.close();
    result
}

/// Prints pairs of a group name and a topic name.
fn print_groups(groups: &[(String, String)], as_json: bool) -> Result<(), Failure> {
    if as_json {
        let objects: Vec<_> =
            groups.iter().map(|(group, topic)| json!({ "group": group, "topic": topic })).collect();
        print_json(&objects)?;
    } else {
        println!("{:<24} topic", "group");
        for (group, topic) in groups {
            // `escape_debug` ignores the column width, so it needs `to_string`.
            println!("{:<24} {}", group.escape_debug().to_string(), topic.escape_debug());
        }
    }
    Ok(())
}

pub(super) async fn fetch_group_description(
    manager: &Arc<PartitionManager>,
    group: &str,
    topic: &str,
) -> Result<GroupDescription, Failure> {
    let group_positions = GroupPositions::new(manager.clone(), group, topic);
    let mut committed_positions = group_positions.committed().await?;
    let members = group_positions.members().await?;
    if committed_positions.is_empty() && members.is_empty() {
        return Ok(GroupDescription { members, rows: Vec::new() });
    }
    let mut row_tasks = JoinSet::new();
    let partition_count = manager.partitions(topic)?;
    for partition in 0..partition_count {
        let owns_partition = |member: &&GroupMember| member.partitions.contains(&partition);
        let owner = members.iter().find(owns_partition).map(|member| member.name.clone());
        // The entry of a partition is `None` if it has had an owner, but no commit.
        let committed_position = committed_positions.remove(&partition).flatten();
        let mut consumer = Consumer::new(manager.clone(), topic, partition, StartAt::Earliest);
        row_tasks.spawn(async move {
            let offsets = match timeout(END_OFFSET_TIMEOUT, consumer.offsets()).await {
                Ok(Ok(offsets)) => Some(offsets),
                Ok(Err(_)) | Err(_) => None,
            };
            // A position in a deleted topic of the same name has another partition ID, and is ignored. If the current ID is
            // unknown, the position is shown.
            let committed_offset = if let Some(position) = committed_position
                && consumer.partition().is_none_or(|current_id| current_id == position.partition())
            {
                Some(position.offset())
            } else {
                None
            };
            let end = offsets.as_ref().map(|offsets| offsets.high_watermark.value());
            let lag = offsets.map(|offsets| {
                // Records before the start of the log are deleted, so they do not count as lag.
                let next_offset = match committed_offset {
                    Some(committed_offset) => committed_offset.max(offsets.start),
                    None => offsets.start,
                };
                offsets.high_watermark.value().saturating_sub(next_offset.value())
            });
            PartitionRow { partition, position: committed_offset.map(Offset::value), end, lag, owner }
        });
    }
    let mut rows = row_tasks.join_all().await;
    rows.sort_by_key(|row| row.partition);
    Ok(GroupDescription { members, rows })
}

async fn describe(
    manager: &Arc<PartitionManager>,
    selector: &GroupSelector,
    as_json: bool,
) -> Result<(), Failure> {
    let fetch = fetch_group_description(manager, &selector.group, &selector.topic);
    let needed_partitions = NeededPartitions { manager, topic: &selector.topic, only_partition: None };
    let GroupDescription { members, rows } = needed_partitions.with_read_stall_notice(fetch).await?;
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
        Some(partition_number) => vec![partition_number],
        None => (0..partition_count).collect(),
    };
    for partition_number in partition_numbers {
        let position =
            new_start.position(manager, &selector.topic, partition_number).await.map_err(|error| {
                Failure(format!("partition {partition_number}: {error}; nothing was changed"))
            })?;
        new_positions.push(position);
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
