//! `consume --group`: prints the records of the partitions that are assigned to this member.

use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::client::{GroupConsumer, GroupRecords, GroupSettings, PartitionManager, StartAt};
use tokio::signal::unix::SignalKind;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::{ConsumeOptions, OnDifference};
use crate::Failure;
use crate::records::print;
use crate::signals::Signals;

pub async fn consume(
    options: &ConsumeOptions,
    group: &str,
    partitions: Arc<PartitionManager>,
) -> Result<(), Failure> {
    if let StartAt::Offset(offset) = options.from {
        return Err(Failure(format!(
            "a group starts at `earliest` or `latest`: use `group reset --to {offset}` first"
        )));
    }
    let settings = GroupSettings {
        member: format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), std::process::id()),
        begins_at_end: options.from == StartAt::Latest,
        stops_at_difference: options.on_difference == OnDifference::Stop,
        ..GroupSettings::default()
    };
    let mut consumer = GroupConsumer::join(partitions, group, &options.topic, settings).await?;
    let mut stops =
        Signals::listen(&[SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()])?;
    let printed = print_all(options, &mut consumer, &mut stops).await;
    let closed = consumer.close().await;
    printed.and(closed.map_err(Failure::from))
}

async fn print_all(
    options: &ConsumeOptions,
    consumer: &mut GroupConsumer,
    stops: &mut Signals,
) -> Result<(), Failure> {
    let form = options.form();
    loop {
        let next = async {
            if options.follow { consumer.next().await.map(Some) } else { consumer.next_before_end().await }
        };
        let next = tokio::select! {
            biased;
            _ = stops.next() => return Ok(()),
            next = next => next,
        };
        let GroupRecords { records, position, .. } = match next {
            Ok(Some(records)) => records,
            Ok(None) => return Ok(()),
            Err(failure) if options.follow && failure.is_temporary() => {
                eprintln!("cannot read, retrying: {failure}");
                continue;
            }
            Err(failure) => return Err(failure.into()),
        };
        // The lease is renewed on this thread, also while the pipe is full.
        let mut printing = spawn_blocking(move || print(position.partition().number, &records, form));
        let (printed, is_stopped) = tokio::select! {
            printed = &mut printing => (printed, false),
            _ = stops.next() => (timeout(LAST_RECORDS_TIMEOUT, printing).await.unwrap_or(Ok(Ok(false))), true),
        };
        if !printed?? {
            return Ok(());
        }
        consumer.finish();
        if is_stopped {
            return Ok(());
        }
    }
}

/// Time after a signal in which the records that are being printed must be complete. Otherwise the next owner gets them, too.
const LAST_RECORDS_TIMEOUT: Duration = Duration::from_secs(2);
