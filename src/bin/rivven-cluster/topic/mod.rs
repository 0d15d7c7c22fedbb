//! `topic`: creates, configures, lists, describes, extends, trims and deletes topics, and elects leaders.

mod elect;
mod offsets;
mod show;
mod trim;

use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::partition::metadata::{Recovery, TopicSpec};
use rivven_cluster::partition::planning::AssignError;
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::quic::{NewTopic, PartitionError, PartitionManager, TopicChanges};
use tokio::time::timeout;

use crate::confirm::Confirmation;
use crate::connection::ConnectionOptions;
use crate::output::Failure;
use crate::plural::counted;
use crate::records::stall::with_stall_notice;

/// Create, configure, list, describe, extend, trim and delete topics.
#[derive(clap::Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Create a topic on the active nodes. Succeeds if an identical topic exists.
    ///
    /// If too few nodes are active, the command waits for them: 10 s, or as long as --timeout says.
    Create {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Name of the topic: 1 to 249 characters from a-z, A-Z, 0-9, '.', '_' and '-'.
        name: String,
        /// Number of partitions.
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        partitions: u32,
        /// Replicas per partition [default: `replication_factor` in the configuration file].
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
        replicas: Option<u16>,
        /// Minimum ISR size for writes [default: `min_in_sync` in the configuration file, or else a majority].
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
        min_in_sync: Option<u16>,
        /// Allow unclean leader election, which can lose acknowledged records.
        ///
        /// If no replica, running or not, is known to be complete, any running replica can become leader. Records that
        /// the new leader lacks are lost.
        #[arg(long)]
        unclean: bool,
        #[command(flatten)]
        keep: RetentionOptions,
    },
    /// Change the replication factor, the minimum ISR size or the retention. Other settings are kept.
    Configure {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Name of the topic.
        name: String,
        /// Replicas per partition. The cluster adds or removes them in the background.
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
        replicas: Option<u16>,
        /// Minimum ISR size for writes.
        #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
        min_in_sync: Option<u16>,
        #[command(flatten)]
        keep: RetentionOptions,
        /// Remove the retention limits, and keep all records.
        #[arg(long, conflicts_with_all = ["keep_bytes", "keep_seconds"])]
        keep_all: bool,
    },
    /// List the topics.
    List {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show the leader, replicas, ISR, offsets and follower lag of each partition.
    Describe {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Name of the topic [default: all topics, which JSON has as an array].
        name: Option<String>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Add partitions. This changes the partition to which a key maps.
    Extend {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Name of the topic.
        name: String,
        /// Number of partitions to add.
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        by: u32,
    },
    /// Delete the records of a partition before an offset, in whole batches.
    Trim {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Name of the topic.
        name: String,
        /// Number of the partition.
        #[arg(long)]
        partition: u32,
        /// Offset of the first record to keep.
        #[arg(long, value_name = "OFFSET")]
        before: u64,
    },
    /// Delete a topic with its records. On a terminal, the command asks first.
    Delete {
        #[command(flatten)]
        connection: ConnectionOptions,
        /// Name of the topic.
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
    /// Force an unclean leader election. Needs an operator certificate.
    ///
    /// Elects a replica that may lack acknowledged records, for partitions whose complete replicas are all permanently
    /// lost. The command lists what may be lost, and asks for confirmation.
    Elect(elect::Options),
}

/// Retention of each partition. By default all records are kept.
#[derive(clap::Args)]
struct RetentionOptions {
    /// Retention by size for each partition, such as `500MB` or `2GiB`. Records stay for at least 90 seconds.
    #[arg(long, visible_alias = "retention-bytes", value_parser = crate::values::size)]
    keep_bytes: Option<u64>,
    /// Retention by age, in seconds or such as `12h` or `7d`. Records stay for 90 seconds beyond it.
    #[arg(long, visible_alias = "retention-seconds", value_parser = crate::values::long_seconds::<u32, 0, 0xffff_ffff>)]
    keep_seconds: Option<u32>,
}

/// A retention size up to this many bytes probably lacks its unit.
const SUSPICIOUS_RETENTION_BYTES_MAX: u64 = 1024;

impl RetentionOptions {
    /// Returns `base` with the limits that these options set.
    fn overriding(&self, base: Retention) -> Retention {
        Retention { bytes: self.keep_bytes.or(base.bytes), seconds: self.keep_seconds.or(base.seconds) }
    }

    fn has_any_limit(&self) -> bool {
        self.keep_bytes.is_some() || self.keep_seconds.is_some()
    }

    /// Warns of a limit of 0, which a user may take for "unlimited", and of a size so small that its unit seems missing.
    fn warn_of_mistakes(&self) {
        if self.keep_bytes == Some(0) || self.keep_seconds == Some(0) {
            eprintln!(
                "note: a retention of 0 deletes all records after 90 s; `topic configure --keep-all` keeps them"
            );
        } else if let Some(bytes) = self.keep_bytes
            && bytes <= SUSPICIOUS_RETENTION_BYTES_MAX
        {
            eprintln!(
                "note: each partition keeps only {}; write `{bytes}MiB` if you mean that",
                counted(bytes, "byte")
            );
        }
    }
}

/// Default time that the creation of a topic waits for enough active nodes.
pub const NODE_STARTUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a topic. If too few nodes are active, it waits for more, and tries once again.
async fn create(
    manager: &PartitionManager,
    new_topic: NewTopic,
    node_wait_timeout: Duration,
) -> Result<(), Failure> {
    let name = new_topic.name.clone();
    let existing_id = manager.with_metadata(|metadata| metadata.topic_named(&name).map(|(id, _)| id));
    let id = match manager.create_topic(new_topic.clone()).await {
        // The nodes may still be starting.
        Err(PartitionError::Assign(AssignError::TooFewNodes { replicas, nodes: active_count })) => {
            // This completes the notice about what the command is waiting for.
            let describe_stall = || {
                format!(
                    "{}, one for each replica; available: {active_count}",
                    counted(replicas, "active node")
                )
            };
            let wait_for_nodes = timeout(node_wait_timeout, manager.wait_for_nodes(replicas.into()));
            // If the wait fails, the second attempt reports the missing nodes.
            let _ = with_stall_notice(wait_for_nodes, describe_stall).await;
            manager.create_topic(new_topic).await?
        }
        result => result?,
    };
    let outcome = if existing_id == Some(id) { "exists" } else { "is created" };
    println!("topic {name} {outcome}, with the id {id}");
    Ok(())
}

async fn delete(
    manager: Arc<PartitionManager>,
    name: &str,
    confirmation: &Confirmation,
) -> Result<(), Failure> {
    if confirmation.will_ask() {
        let offsets_by_partition = offsets::fetch_offsets(manager.clone(), name.to_owned()).await?;
        // The entry of a partition whose leader has not answered is `None`.
        let record_count: u64 =
            offsets_by_partition.iter().flatten().map(offsets::PartitionOffsets::record_count).sum();
        let unanswered_count = offsets_by_partition.iter().filter(|offsets| offsets.is_none()).count();
        let records_text = if unanswered_count == 0 {
            counted(record_count, "record")
        } else {
            format!(
                "at least {} (no answer from {})",
                counted(record_count, "record"),
                counted(unanswered_count, "partition")
            )
        };
        let partitions_text = counted(offsets_by_partition.len(), "partition");
        confirmation.ask(&format!(
            "This permanently deletes topic {name}, with {partitions_text} and {records_text}."
        ))?;
    }
    manager.delete_topic(name).await?;
    println!("topic {name} is deleted");
    Ok(())
}

fn current_spec(manager: &PartitionManager, name: &str) -> Result<TopicSpec, Failure> {
    let spec =
        manager.with_metadata(|metadata| metadata.topic_named(name).map(|(_, topic)| topic.spec.clone()));
    spec.ok_or_else(|| Failure(format!("topic {name:?} does not exist")))
}

/// Changes the settings of a topic in an order that never puts its minimum ISR size above its replication factor.
async fn configure(
    manager: &PartitionManager,
    old_spec: &TopicSpec,
    new_spec: &TopicSpec,
) -> Result<(), Failure> {
    let TopicSpec { name, replicas, min_in_sync, retention, .. } = new_spec;
    let changes_replication_factor = *replicas != old_spec.replicas;
    if changes_replication_factor && replicas < min_in_sync {
        return Err(Failure(format!(
            "a replication factor of {replicas} is below the minimum of {min_in_sync} in-sync replicas; add `--min-in-sync {replicas}` or less"
        )));
    }
    if *replicas > old_spec.replicas {
        manager.set_replication_factor(name, *replicas).await?;
    }
    let changed_min_in_sync = (*min_in_sync != old_spec.min_in_sync).then_some(*min_in_sync);
    let changes =
        TopicChanges { min_in_sync: changed_min_in_sync, retention: Some(*retention), recovery: None };
    manager.configure_topic(name, changes).await?;
    if *replicas < old_spec.replicas {
        manager.set_replication_factor(name, *replicas).await?;
    }
    println!("topic {name} is configured");
    if changes_replication_factor {
        eprintln!(
            "note: `plan show` lists the moves to a factor of {replicas}; writes need {min_in_sync} in sync (`--min-in-sync`)"
        );
    }
    Ok(())
}

/// Runs the `topic` command.
pub async fn topic(options: &Options) -> Result<(), Failure> {
    match &options.action {
        Action::Create { connection, name, partitions, replicas, min_in_sync, unclean, keep: retention } => {
            retention.warn_of_mistakes();
            let (client, manager) = connection.open_partition_manager().await?;
            let recovery = if *unclean { Recovery::Unclean } else { Recovery::Manual };
            let new_topic = NewTopic {
                replicas: *replicas,
                min_in_sync: *min_in_sync,
                recovery,
                retention: retention.overriding(Retention::default()),
                ..NewTopic::new(name, *partitions)
            };
            create(&manager, new_topic, connection.timeout.unwrap_or(NODE_STARTUP_TIMEOUT)).await?;
            client.close();
        }
        Action::Configure { connection, name, replicas, min_in_sync, keep: retention, keep_all } => {
            retention.warn_of_mistakes();
            let (client, manager) = connection.open_partition_manager().await?;
            let old_spec = current_spec(&manager, name)?;
            // The default retention has no limits.
            let base_retention = if *keep_all { Retention::default() } else { old_spec.retention };
            let new_spec = TopicSpec {
                replicas: replicas.unwrap_or(old_spec.replicas),
                min_in_sync: min_in_sync.unwrap_or(old_spec.min_in_sync),
                retention: retention.overriding(base_retention),
                ..old_spec.clone()
            };
            let sets_retention = retention.has_any_limit() || *keep_all;
            let has_any_setting = replicas.is_some() || min_in_sync.is_some() || sets_retention;
            if has_any_setting {
                configure(&manager, &old_spec, &new_spec).await?;
            } else {
                println!(
                    "topic {name} is unchanged, because no setting was given: see `topic configure --help`"
                );
            }
            client.close();
        }
        Action::List { connection, json } => {
            let (client, manager) = connection.open_partition_manager().await?;
            manager.with_metadata(|metadata| show::list(metadata, *json))?;
            client.close();
        }
        Action::Describe { connection, name, json } => {
            let (client, manager) = connection.open_partition_manager().await?;
            show::describe(&Arc::new(manager), name.as_deref(), *json).await?;
            client.close();
        }
        Action::Extend { connection, name, by: added_count } => {
            let (client, manager) = connection.open_partition_manager().await?;
            manager.add_partitions(name, *added_count).await?;
            println!("topic {name} has {}", counted(*added_count, "more partition"));
            client.close();
        }
        Action::Trim { connection, name, partition, before } => {
            trim::trim(connection, name, *partition, *before).await?
        }
        Action::Delete { connection, name, confirmation } => {
            let (client, manager) = connection.open_partition_manager().await?;
            delete(Arc::new(manager), name, confirmation).await?;
            client.close();
        }
        Action::Elect(options) => elect::elect(options).await?,
    }
    Ok(())
}
