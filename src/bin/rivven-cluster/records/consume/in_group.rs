//! `consume --group`: prints the records of the partitions that are assigned to this member.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::client::{
    ConsumeFailure, GroupConsumer, GroupFailure, GroupOptions, GroupRecords, GroupSettings, PartitionManager,
    StartAt,
};
use rivven_cluster::proto::partition::replicas::io::PartitionRequestError;
use tokio::signal::unix::SignalKind;
use tokio::time::{Instant, sleep, sleep_until};

use super::options::{ConsumeOptions, OnDeletion, OnDivergence};
use super::printing::{Printer, PrinterState};
use super::retries::{FailureCause, RetryPolicy};
use crate::output::Failure;
use crate::plural::counted_with_verb;
use crate::records::group::fetch_group_description;
use crate::records::stall::STALL_NOTICE_DELAY;
use crate::records::start::Start;
use crate::signals::Signals;

/// Interval at which the member records how far it has printed, and checks that it still owns the partition.
const PRINTER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Time after a stop signal to finish printing the current record. If it takes longer, the partition's next owner repeats it.
const LAST_RECORD_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which a member at the end of its partitions checks the lag of the other members.
const LAG_POLL_INTERVAL: Duration = Duration::from_millis(500);

pub async fn consume(
    options: &ConsumeOptions,
    group: &str,
    manager: Arc<PartitionManager>,
    retry_policy: RetryPolicy,
) -> Result<(), Failure> {
    let begins_at_end = match options.requested_start() {
        Start::At(StartAt::Earliest) => false,
        Start::At(StartAt::Latest) => true,
        Start::At(StartAt::Offset(_)) | Start::Time(_) | Start::Last(_) => {
            return Err(Failure(
                "a group starts at `earliest` or `latest`: pass any other position to `group reset --to` first".to_owned(),
            ));
        }
    };
    let settings = GroupSettings {
        member: format!("{}:{}", rustix::system::uname().nodename().to_string_lossy(), std::process::id()),
        begins_at_end,
        // A *difference* is a log that has diverged from the records that the group has read.
        stops_at_difference: options.on_difference == OnDivergence::Stop,
        ..GroupSettings::default()
    };
    let printer = Printer::start(options.format(), options.count)?;
    let lease_ttl = settings.lifetime;
    let mut group_options = GroupOptions::from(settings);
    group_options.stops_at_deletion = options.on_deletion == OnDeletion::Stop;
    let consumer =
        GroupConsumer::join_with(Arc::clone(&manager), group, &options.topic, group_options).await?;
    let stop_signals =
        Signals::listen(&[SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()])?;
    let mut takeover_wait = lease_ttl + LAST_RECORD_TIMEOUT;
    if let Some(timeout) = options.connection.timeout {
        takeover_wait = takeover_wait.min(timeout);
    }
    let takeover_deadline = Instant::now() + takeover_wait;
    let mut member = Member {
        options,
        group,
        manager,
        consumer,
        printer,
        stop_signals,
        retry_policy,
        takeover_deadline,
        has_reported_wait: false,
    };
    let print_result = member.print_all().await;
    // The member commits its positions and leaves the group even after a failure.
    let close_result = member.consumer.close().await;
    print_result?;
    Ok(close_result?)
}

/// This process as a member of a consumer group.
struct Member<'a> {
    options: &'a ConsumeOptions,
    group: &'a str,
    manager: Arc<PartitionManager>,
    consumer: GroupConsumer,
    printer: Printer,
    stop_signals: Signals,
    retry_policy: RetryPolicy,
    /// End of the wait for the partitions of other members. If one of them crashed before this member joined, its lease
    /// has expired by then, unless `--timeout` is shorter.
    takeover_deadline: Instant,
    /// Whether the member has printed the notice that it waits for partitions.
    has_reported_wait: bool,
}

/// What ends a member's wait for records.
enum Event {
    Records(GroupRecords),
    /// Without `--follow`, the member has read its partitions to their end.
    EndOfPartitions,
    ReadFailed(GroupFailure),
    StopSignal,
}

impl Member<'_> {
    /// Prints records until a stop signal, a fatal error, the end of the output, or without `--follow` the end of the topic.
    async fn print_all(&mut self) -> Result<(), Failure> {
        let has_follow_flag = self.options.follow;
        let mut last_printed_at = Instant::now();
        loop {
            let flow = match self.next_event(last_printed_at).await? {
                Event::StopSignal => return Ok(()),
                Event::Records(batch) => {
                    self.retry_policy.record_success();
                    let flow = self.print_batch(batch).await?;
                    last_printed_at = Instant::now();
                    flow
                }
                Event::EndOfPartitions => self.wait_for_takeover().await?,
                Event::ReadFailed(failure)
                    if let Some(denial) = failure.denial()
                        && self.retry_policy.should_retry(denial) =>
                {
                    let is_new_failure = self.retry_policy.record_failure(FailureCause::Denial(denial));
                    if is_new_failure {
                        eprintln!("cannot read, retrying: {failure}");
                    }
                    ControlFlow::Continue(())
                }
                Event::ReadFailed(failure) if has_follow_flag && failure.is_temporary() => {
                    eprintln!("cannot read, retrying: {failure}");
                    ControlFlow::Continue(())
                }
                Event::ReadFailed(GroupFailure::Partition {
                    number,
                    failure:
                        ConsumeFailure::Refused(PartitionRequestError::OutOfRange { start: log_start, .. }),
                }) if self.options.on_deletion == OnDeletion::Stop => {
                    return Err(Failure(format!(
                        "partition {number}: the unread records before offset {log_start} were deleted; use `group reset` or `--on-deletion continue` to skip them"
                    )));
                }
                Event::ReadFailed(failure) => return Err(failure.into()),
            };
            if flow.is_break() {
                return Ok(());
            }
        }
    }

    /// Waits for records, or without `--follow` for the end of the member's partitions.
    async fn next_event(&mut self, last_printed_at: Instant) -> Result<Event, Failure> {
        let has_follow_flag = self.options.follow;
        let timeout = if has_follow_flag { None } else { self.options.connection.timeout };
        // Without a timeout, the branch that waits for this deadline is disabled.
        let deadline = Instant::now() + timeout.unwrap_or_default();
        // Each call checks once whether to print the notice about waiting for partitions, until it has been printed.
        let mut may_report_wait = !self.has_reported_wait;
        loop {
            let consumer = &mut self.consumer;
            let read = async {
                if has_follow_flag {
                    return match consumer.next().await {
                        Ok(batch) => Event::Records(batch),
                        Err(failure) => Event::ReadFailed(failure),
                    };
                }
                match consumer.next_before_end().await {
                    Ok(Some(batch)) => Event::Records(batch),
                    Ok(None) => Event::EndOfPartitions,
                    Err(failure) => Event::ReadFailed(failure),
                }
            };
            tokio::select! {
                biased;
                _ = self.stop_signals.next() => return Ok(Event::StopSignal),
                () = sleep_until(last_printed_at + STALL_NOTICE_DELAY), if may_report_wait => {
                    may_report_wait = false;
                    self.report_wait_for_partitions();
                }
                event = read => return Ok(event),
                () = sleep_until(deadline), if timeout.is_some() => {
                    return Err(Failure(format!(
                        "no records arrived within --timeout: see `group describe {} {}`",
                        self.group.escape_debug(),
                        self.options.topic
                    )));
                }
            }
        }
    }

    /// Prints a notice if the member waits for partitions: if it owns none, or without `--follow` if it does not own all.
    fn report_wait_for_partitions(&mut self) {
        let has_no_partition = self.consumer.partitions().is_empty();
        if has_no_partition || (!self.options.follow && !self.owns_all_partitions()) {
            self.has_reported_wait = true;
            eprintln!(
                "waiting for group {:?} to assign partitions; other members keep theirs until they hand them over or their leases expire",
                self.group
            );
        }
    }

    fn owns_all_partitions(&self) -> bool {
        let owned_count = self.consumer.partitions().len();
        let Ok(partition_count) = self.manager.partitions(&self.options.topic) else { return false };
        u32::try_from(owned_count) == Ok(partition_count)
    }

    /// Prints records while the member owns their partition, and marks the printed ones as processed.
    ///
    /// Breaks after a stop signal, or if the printer accepts no more records.
    async fn print_batch(&mut self, mut batch: GroupRecords) -> Result<ControlFlow<()>, Failure> {
        // The printer takes the records. The rest of the batch still identifies the assignment, for `owns`.
        let records = core::mem::take(&mut batch.records);
        self.printer.begin_batch(batch.position.partition().number, records);
        loop {
            let wait_result = tokio::select! {
                biased;
                _ = self.stop_signals.next() => {
                    self.printer.stop_batch();
                    // After a signal, no batch follows, whatever state the printer reports.
                    let wait_result = self.printer.wait_for_batch(LAST_RECORD_TIMEOUT).await;
                    wait_result.map(|_printer_state| PrinterState::Finished)
                }
                wait_result = self.printer.wait_for_batch(PRINTER_POLL_INTERVAL) => wait_result,
            };
            // The printed records count as processed even if the printer has failed afterward.
            self.consumer.finish_before(self.printer.printed_end_offset());
            match wait_result? {
                PrinterState::Ready => return Ok(ControlFlow::Continue(())),
                PrinterState::Finished => return Ok(ControlFlow::Break(())),
                // The partition was revoked, so its next owner prints the rest.
                PrinterState::Printing if !self.consumer.owns(&batch) => self.printer.stop_batch(),
                PrinterState::Printing => {}
            }
        }
    }

    /// Waits for one poll interval if other members own partitions with unread records, since those members may have crashed.
    ///
    /// Breaks after a stop signal, or if nothing is left for this member to read.
    async fn wait_for_takeover(&mut self) -> Result<ControlFlow<()>, Failure> {
        let owned_partitions = self.consumer.partitions();
        if self.owns_all_partitions() {
            return Ok(ControlFlow::Break(()));
        }
        // There is one row for each partition, as in the output of `group describe`.
        let rows = fetch_group_description(&self.manager, self.group, &self.options.topic).await?.rows;
        let is_owned = |partition: u32| owned_partitions.binary_search(&partition).is_ok();
        let rows_of_others = rows.iter().filter(|row| !is_owned(row.partition));
        let lag_of_others: u64 = rows_of_others.filter_map(|row| row.lag).sum();
        if lag_of_others > 0 && Instant::now() < self.takeover_deadline {
            return Ok(tokio::select! {
                _ = self.stop_signals.next() => ControlFlow::Break(()),
                () = sleep(LAG_POLL_INTERVAL) => ControlFlow::Continue(()),
            });
        }
        if lag_of_others > 0 {
            eprintln!("{} left to other members of the group", counted_with_verb(lag_of_others, "record"));
        }
        // This member may have been assigned more partitions meanwhile.
        let is_reassigned = self.consumer.partitions() != owned_partitions;
        Ok(if is_reassigned { ControlFlow::Continue(()) } else { ControlFlow::Break(()) })
    }
}
