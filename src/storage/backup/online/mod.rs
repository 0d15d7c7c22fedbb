//! Backs up a running cluster.
//!
//! ```text
//!   linearizable read ─► state: from one node, up to at least that index ─► records: from the leader of each partition
//! ```
//!
//! The log end offset of each partition is read after the state. So every offset in the state, such as the committed offset of a
//! consumer group, refers to records in the backup.
//!
//! | During the backup | Result |
//! |---|---|
//! | A leader changes, or the log is compacted. | The backup continues. |
//! | The node that supplies the state fails before it has sent all of it. | A backup to a file starts over, twice at most. A backup to a stream fails. |
//! | Retention deletes records before they are copied. | That partition begins at its new start. |
//! | A topic is deleted before it is copied. | The report lists it, and a restored cluster does not have the topic. |
//! | A leader's copy of some records is damaged. | They are read from a follower. |
//! | A partition has no leader, or cannot commit its last records, for `--timeout` (30 s). | The backup fails, unless you accept gaps. |
//!
//! A node keeps the snapshot and the log entries that a backup is reading, even if it compacts its log meanwhile. That
//! can take as much memory again as its snapshot and log, but only while the state is sent. A node serves four backups
//! at a time, and abandons one whose client has not read for two minutes.
//!
//! The code is `async`, but needs no runtime: a [`Cluster`](cluster::Cluster) supplies the requests and the time.

pub(super) mod blocking;
pub(crate) mod cluster;
mod error;
pub(crate) mod log_copy;
mod output;
mod records;
mod state;

use self::log_copy::StepRunner;
use super::format::{BackupFrame, Format, Writer};
use super::{Contents, OnGap, Report};
use crate::node::Owner;

pub use self::error::OnlineBackupError;
use self::output::Output;
pub(crate) use self::output::Sink;

/// Writes a backup of the cluster to `sink`.
pub(crate) async fn write_backup(
    client: &dyn StepRunner,
    sink: &mut dyn Sink,
    on_gap: OnGap,
) -> Result<Report, OnlineBackupError> {
    let (read_index, initial_metadata) = client.metadata().await?;
    let export = state::Export::begin(client, read_index).await?;
    let owner = Owner { cluster: client.cluster_name(), node: export.source.node };
    let last_index = export.source.last;
    let format = Format { has_database: export.source.has_database, is_interleaved: true };
    let mut output = Output { writer: Writer::begin(Vec::new(), format)?, sink };
    // The export is released even if its copy fails.
    let state_result = export.copy_to(&owner, &mut output).await;
    export.release().await;
    state_result?;
    let records::CopiedRecords { topics: copied_topics, partition_count, gaps } =
        records::copy_partitions(client, last_index, on_gap, &mut output).await?;
    let deleted_topics = initial_metadata
        .topics()
        .filter(|(id, _)| !copied_topics.contains(id))
        .map(|(_, topic)| topic.spec.name.clone())
        .collect();
    output.writer.write_frame(&BackupFrame::Copied(copied_topics, gaps.clone()))?;
    output.writer.finish()?;
    output.flush().await?;
    let contents = Contents {
        owner,
        last: last_index,
        partitions: partition_count,
        record_bytes: output.writer.record_bytes,
    };
    Ok(Report { contents, gaps, deleted_topics, partitions_elsewhere: Vec::new() })
}
