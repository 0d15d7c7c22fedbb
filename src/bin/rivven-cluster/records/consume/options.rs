//! The command line of `consume`.

use std::path::PathBuf;

use rivven_cluster::id::Offset;
use rivven_cluster::quic::StartAt;

use crate::connection::ConnectionOptions;
use crate::records::format::OutputFormat;
use crate::records::start::Start;

/// Print the committed records of a topic, one per line.
#[derive(clap::Args)]
pub struct ConsumeOptions {
    #[command(flatten)]
    pub(super) connection: ConnectionOptions,
    /// Name of the topic.
    pub(super) topic: String,
    /// Read only this partition [default: all].
    #[arg(long)]
    pub(super) partition: Option<u32>,
    /// Where to start: `earliest`, `latest`, an offset, a time such as `2026-05-01T12:00:00Z`, or an age such as `15min`.
    ///
    /// A stored position takes precedence. A time can include records from up to two seconds before it.
    #[arg(long, value_name = "POSITION", default_value = "earliest", value_parser = Start::parse)]
    pub(super) from: Start,
    /// Start with the last N records of each partition.
    #[arg(long, value_name = "N", conflicts_with_all = ["from", "group"])]
    last: Option<u64>,
    /// Wait for new records until interrupted, and retry while the cluster is unavailable or access is withdrawn.
    ///
    /// Once the command has started, --timeout limits only each attempt.
    #[arg(long)]
    pub(super) follow: bool,
    /// Stop after this many records. The stored position is then the one after the last of them.
    ///
    /// A pipe into `head` would also skip the records in its buffer.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(super) count: Option<u64>,
    /// Resume from the position in this file, and update it.
    ///
    /// Delivery is at least once: after a crash, some records may be printed again, but none is skipped.
    #[arg(long, value_name = "FILE", value_parser = crate::values::new_path())]
    pub(super) position: Option<PathBuf>,
    /// Join this consumer group, which stores its positions in the cluster.
    ///
    /// The members of a group share the partitions, and take over from a member that fails. Without --follow, the
    /// command waits up to 12 s for partitions whose owner may have crashed.
    #[arg(long, value_name = "NAME", conflicts_with_all = ["position", "partition"], value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub(super) group: Option<String>,
    /// What to do if the log has diverged from the records already printed.
    ///
    /// A log can diverge after a restore or an unclean election, when the topic is recreated, or when the position
    /// belongs to another cluster.
    #[arg(long, value_name = "ACTION", default_value = "continue")]
    pub(super) on_difference: OnDivergence,
    /// What to do if records were deleted before they were read, by retention or by a client.
    ///
    /// Unread records begin at --from. With `stop`, a new group needs `group reset` if its log does not start at 0.
    #[arg(long, value_name = "ACTION", default_value = "continue")]
    pub(super) on_deletion: OnDeletion,
    /// Print one JSON object per line: partition, offset, time (Unix seconds, 0 if unknown), key and value.
    #[arg(long)]
    json: bool,
    /// Print lossless JSON with the key and value in Base64, for `produce --base64`.
    #[arg(long, conflicts_with = "json")]
    base64: bool,
}

impl ConsumeOptions {
    /// Returns whether the command has its own signal handlers. A group member needs them to commit its positions on exit.
    pub fn handles_signals(&self) -> bool {
        self.group.is_some()
    }

    /// Returns the start that `--last` or `--from` requests.
    pub(super) fn requested_start(&self) -> Start {
        self.last.map_or(self.from, Start::Last)
    }

    pub(super) fn format(&self) -> OutputFormat {
        if self.json {
            OutputFormat::Json
        } else if self.base64 {
            OutputFormat::Lossless
        } else {
            OutputFormat::Value
        }
    }
}

#[derive(Clone, Copy, Eq, PartialEq, clap::ValueEnum)]
pub(super) enum OnDivergence {
    /// Report the divergence, and continue at the first record that differs.
    Continue,
    /// Fail, and keep the stored position.
    Stop,
}

#[derive(Clone, Copy, Eq, PartialEq, clap::ValueEnum)]
pub(super) enum OnDeletion {
    /// Report the gap, and continue at the start of the log.
    Continue,
    /// Fail, and keep the stored position.
    Stop,
}

impl OnDeletion {
    /// Returns where to start in a partition of which no record was read.
    pub(super) fn fallback_start(self) -> StartAt {
        match self {
            OnDeletion::Continue => StartAt::Earliest,
            // A read at offset 0 fails if the log has lost its first records.
            OnDeletion::Stop => StartAt::Offset(Offset::new(0)),
        }
    }
}
