//! `topic`: creates, configures, lists, describes, extends, trims and deletes topics, and elects leaders.

mod elect;
mod trim;

use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::id::{NodeId, Offset, TopicId};
use rivven_cluster::partition::metadata::{Metadata, NodeState, Partition, Recovery, Topic, TopicSpec};
use rivven_cluster::partition::planning::AssignError;
use rivven_cluster::partition::retention::Retention;
use rivven_cluster::quic::{
    Consumer, NewTopic, Offsets, PartitionError, PartitionManager, StartAt, TopicChanges,
};
use rivven_cluster::sorted_map::SortedMap;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::access::{Access, ids};
use crate::output::{Failure, print_json};

/// Create, configure, list, describe, extend, trim and delete topics.
#[derive(clap::Args)]
pub struct Options {
    #[command(subcommand)]
    action: Action,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Create a topic on the active nodes. Succeeds if an identical topic exists.
    Create {
        #[command(flatten)]
        access: Access,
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
        access: Access,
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
        access: Access,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Show the leader, replicas, ISR, offsets and follower lag of each partition.
    Describe {
        #[command(flatten)]
        access: Access,
        /// Name of the topic.
        name: String,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Add partitions. This changes the partition to which a key maps.
    Extend {
        #[command(flatten)]
        access: Access,
        /// Name of the topic.
        name: String,
        /// Number of partitions to add.
        #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
        by: u32,
    },
    /// Delete the records of a partition before an offset, in whole batches.
    Trim {
        #[command(flatten)]
        access: Access,
        /// Name of the topic.
        name: String,
        /// Number of the partition.
        #[arg(long)]
        partition: u32,
        /// Offset of the first record to keep.
        #[arg(long, value_name = "OFFSET")]
        before: u64,
    },
    /// Delete a topic.
    Delete {
        #[command(flatten)]
        access: Access,
        /// Name of the topic.
        name: String,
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
    #[arg(long, visible_alias = "retention-seconds", value_parser = crate::values::long_time::<u32, 0, 0xffff_ffff>)]
    keep_seconds: Option<u32>,
}

impl RetentionOptions {
    /// Warns of a limit of 0, which elsewhere disables a feature, and of a size that has lost its unit.
    fn note_slips(&self) {
        if self.keep_bytes == Some(0) || self.keep_seconds == Some(0) {
            eprintln!(
                "note: a retention of 0 deletes all records after 90 s; `topic configure --keep-all` keeps them"
            );
        } else if let Some(bytes @ ..=1024) = self.keep_bytes {
            eprintln!("note: each partition keeps only {bytes} bytes; write `{bytes}MiB` if you mean that");
        }
    }
}

/// Output of `describe --json`.
#[derive(Serialize)]
struct Description<'a> {
    id: TopicId,
    fenced: Vec<NodeId>,
    #[serde(flatten)]
    topic: &'a Topic,
    /// Offsets of each partition whose leader answers.
    offsets: Vec<Option<Extent>>,
}

/// Offsets of a partition.
#[derive(Clone, Serialize)]
struct Extent {
    start: Offset,
    high_watermark: Offset,
    end: Offset,
    /// Number of records that each follower lacks, as far as the leader knows.
    lag: SortedMap<NodeId, u64>,
}

/// Maximum time to wait for the offsets of a partition.
const PATIENCE: Duration = Duration::from_secs(2);
/// Maximum time that the creation of a topic waits for enough active nodes.
pub const NODES_COME_WITHIN: Duration = Duration::from_secs(10);

/// Asks the leaders of all partitions for their offsets, in parallel.
async fn offsets(
    manager: Arc<PartitionManager>,
    name: &str,
) -> Result<(Arc<PartitionManager>, Vec<Option<Extent>>), Failure> {
    let count = manager.partitions(name)?;
    let mut asked = JoinSet::new();
    for number in 0..count {
        let mut consumer = Consumer::new(manager.clone(), name, number, StartAt::Earliest);
        asked.spawn(async move { (number, timeout(PATIENCE, consumer.offsets()).await) });
    }
    let mut all = vec![None; usize::try_from(count)?];
    while let Some(answered) = asked.join_next().await {
        let (number, answer) = answered?;
        let Ok(Ok(Offsets { start, high_watermark, end, followers })) = answer else { continue };
        let behind = |(node, has): (NodeId, Offset)| (node, end.value().saturating_sub(has.value()));
        let lag = followers.into_iter().map(behind).collect();
        all[usize::try_from(number)?] = Some(Extent { start, high_watermark, end, lag });
    }
    Ok((manager, all))
}

async fn create(manager: &PartitionManager, new: NewTopic) -> Result<TopicId, PartitionError> {
    match manager.create_topic(new.clone()).await {
        // Nodes that have just been started are active in a moment.
        Err(PartitionError::Assign(AssignError::TooFewNodes { replicas, .. }))
            if timeout(NODES_COME_WITHIN, manager.wait_for_nodes(replicas.into())).await.is_ok() =>
        {
            manager.create_topic(new).await
        }
        done => done,
    }
}

/// Changes the settings of a topic in an order that never puts its minimum ISR size above its replication factor.
async fn configure(manager: &PartitionManager, before: &TopicSpec, after: &TopicSpec) -> Result<(), Failure> {
    let TopicSpec { name, replicas, min_in_sync, retention, .. } = after;
    if replicas < min_in_sync && *replicas != before.replicas {
        return Err(Failure(format!(
            "a replication factor of {replicas} is below the minimum of {min_in_sync} in-sync replicas; add `--min-in-sync {replicas}` or less"
        )));
    }
    if *replicas > before.replicas {
        manager.set_replication_factor(name, *replicas).await?;
    }
    let min_in_sync = (*min_in_sync != before.min_in_sync).then_some(*min_in_sync);
    manager
        .configure_topic(name, TopicChanges { min_in_sync, retention: Some(*retention), recovery: None })
        .await?;
    if *replicas < before.replicas {
        manager.set_replication_factor(name, *replicas).await?;
    }
    println!("topic {name} is configured");
    if *replicas != before.replicas {
        let minimum = after.min_in_sync;
        eprintln!(
            "note: `plan show` lists the moves to a factor of {replicas}; writes need {minimum} in sync (`--min-in-sync`)"
        );
    }
    Ok(())
}

pub async fn topic(options: &Options) -> Result<(), Failure> {
    match &options.action {
        Action::Create { access, name, partitions, replicas, min_in_sync, unclean, keep } => {
            keep.note_slips();
            let (client, manager) = access.partitions().await?;
            let recovery = if *unclean { Recovery::Unclean } else { Recovery::Manual };
            let new = NewTopic {
                replicas: *replicas,
                min_in_sync: *min_in_sync,
                recovery,
                retention: Retention { bytes: keep.keep_bytes, seconds: keep.keep_seconds },
                ..NewTopic::new(name, *partitions)
            };
            let id = create(&manager, new).await?;
            println!("topic {name} exists, with the id {id}");
            client.close();
        }
        Action::Configure { access, name, replicas, min_in_sync, keep, keep_all } => {
            keep.note_slips();
            let (client, manager) = access.partitions().await?;
            let unknown = || Failure(format!("topic {name:?} does not exist"));
            let spec = manager
                .with_metadata(|metadata| metadata.topic_named(name).map(|(_, topic)| topic.spec.clone()));
            let before = spec.ok_or_else(unknown)?;
            let kept = if *keep_all { Retention::default() } else { before.retention };
            let after = TopicSpec {
                replicas: replicas.unwrap_or(before.replicas),
                min_in_sync: min_in_sync.unwrap_or(before.min_in_sync),
                retention: Retention {
                    bytes: keep.keep_bytes.or(kept.bytes),
                    seconds: keep.keep_seconds.or(kept.seconds),
                },
                ..before.clone()
            };
            configure(&manager, &before, &after).await?;
            client.close();
        }
        Action::List { access, json } => {
            let (client, manager) = access.partitions().await?;
            manager.with_metadata(|metadata| list(metadata, *json))?;
            client.close();
        }
        Action::Describe { access, name, json } => {
            let (client, manager) = access.partitions().await?;
            let (manager, offsets) = offsets(Arc::new(manager), name).await?;
            manager.with_metadata(|metadata| describe(metadata, name, &offsets, *json))?;
            client.close();
        }
        Action::Extend { access, name, by } => {
            let (client, manager) = access.partitions().await?;
            manager.add_partitions(name, *by).await?;
            println!("topic {name} has {by} more partitions");
            client.close();
        }
        Action::Trim { access, name, partition, before } => {
            trim::trim(access, name, *partition, *before).await?
        }
        Action::Delete { access, name } => {
            let (client, manager) = access.partitions().await?;
            manager.delete_topic(name).await?;
            println!("topic {name} is deleted");
            client.close();
        }
        Action::Elect(options) => elect::elect(options).await?,
    }
    Ok(())
}

fn list(metadata: &Metadata, json: bool) -> Result<(), Failure> {
    if json {
        let topics: Vec<Description> =
            metadata.topics().map(|(id, topic)| describe_as(metadata, id, topic, &[])).collect();
        print_json(&topics)?;
        return Ok(());
    }
    println!(
        "{:<32} {:>10} {:>9} {:>11} {:>10}",
        "topic", "partitions", "replicas", "min in sync", "leaderless"
    );
    for (_, topic) in metadata.topics() {
        let leaderless = topic.partitions.iter().filter(|partition| partition.leader.is_none()).count();
        let spec = &topic.spec;
        println!(
            "{:<32} {:>10} {:>9} {:>11} {leaderless:>10}",
            spec.name,
            topic.partitions.len(),
            spec.replicas,
            spec.min_in_sync
        );
    }
    Ok(())
}

fn describe_as<'a>(
    metadata: &Metadata,
    id: TopicId,
    topic: &'a Topic,
    offsets: &[Option<Extent>],
) -> Description<'a> {
    let fenced = metadata.nodes().filter(|(_, record)| record.state == NodeState::Fenced);
    Description { id, fenced: fenced.map(|(node, _)| node).collect(), topic, offsets: offsets.to_vec() }
}

fn describe(metadata: &Metadata, name: &str, offsets: &[Option<Extent>], json: bool) -> Result<(), Failure> {
    let (id, topic) =
        metadata.topic_named(name).ok_or_else(|| Failure(format!("topic {name:?} does not exist")))?;
    if json {
        print_json(&describe_as(metadata, id, topic, offsets))?;
        return Ok(());
    }
    let spec = &topic.spec;
    println!(
        "topic {name}, id {id}: {} partitions of {} replicas, of which {} must be in sync",
        topic.partitions.len(),
        spec.replicas,
        spec.min_in_sync
    );
    println!("kept: {}", spec.retention);
    for (node, record) in metadata.nodes().filter(|(_, record)| record.state != NodeState::Active) {
        let what = match record.state {
            NodeState::Fenced => format!("fenced: {}", record.reason),
            NodeState::ShuttingDown | NodeState::Active => "shutting down".to_owned(),
        };
        println!("node {node} at {} is {what}", record.address);
    }
    println!(
        "{:>9}  {:>6}  {:<16} {:<16} {:>5} {:>10} {:>10} {:>8}  leader",
        "partition", "leader", "replicas", "in sync", "epoch", "start", "committed", "lag"
    );
    for (number, partition) in topic.partitions.iter().enumerate() {
        let extent = offsets.get(number).and_then(Option::as_ref);
        let shown = |of: fn(&Extent) -> u64| extent.map_or("?".to_owned(), |extent| of(extent).to_string());
        println!(
            "{number:>9}  {:>6}  {:<16} {:<16} {:>5} {:>10} {:>10} {:>8}  {}{}",
            partition.leader.map_or("none".to_owned(), |leader| leader.to_string()),
            ids(&partition.replicas),
            ids(&partition.in_sync),
            partition.leader_epoch,
            shown(|extent| extent.start.value()),
            shown(|extent| extent.high_watermark.value()),
            shown(|extent| extent.lag.values().max().copied().unwrap_or_default()),
            partition.why,
            more(partition)
        );
    }
    Ok(())
}

/// Describes the exceptional state of a partition, if there is any.
fn more(partition: &Partition) -> String {
    let mut more = String::new();
    if let Some(moves) = &partition.reassignment {
        more += &format!("; moves to {}", ids(&moves.target));
    }
    if !partition.eligible.is_empty() {
        more += &format!("; eligible: {}", ids(&partition.eligible));
    }
    if !partition.doubted.is_empty() {
        more += &format!("; may lack acknowledged records: {}", ids(&partition.doubted));
    }
    if partition.is_recovering {
        more += "; may have lost acknowledged records";
    }
    more
}
