//! `consume`: prints the records of a topic as lines, and can store the position for the next run.

mod in_group;
mod options;
mod position_file;
mod printing;
mod retries;

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::time::Duration;

use rivven_cluster::client::{Discontinuity, RecordPosition};
use rivven_cluster::id::{Offset, PartitionId};
use rivven_cluster::quic::{
    ConsumeFailure, Consumed, Consumer, MemoryShare, PartitionManager, Reservation, RouteBy, StartAt,
};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

pub use self::options::ConsumeOptions;
use self::options::{OnDeletion, OnDivergence};
use self::position_file::PositionFile;
use self::printing::{Printer, PrinterState};
use self::retries::Retries;
use super::stall::NeededPartitions;
use super::start::Start;
use crate::output::Failure;

/// A run without `--follow` fails after this many empty responses in a row, if it has not reached the end offset.
const EMPTY_RESPONSES_MAX: u32 = 30;
/// The pause before `--follow` reads again after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The pause before `--follow` reads again after access was denied.
const RETRY_DELAY_AFTER_DENIAL: Duration = Duration::from_secs(2);
/// Time for which a node holds a read of `--follow` while the partition has no new records.
const FETCH_WAIT_LONG: Duration = Duration::from_secs(20);
/// How often a position is stored.
const POSITION_WRITE_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of batches that wait for the printer.
const QUEUED_BATCHES_MAX: usize = 64;

/// Records that were read from one partition.
struct FetchedBatch {
    /// The position after the records.
    position: RecordPosition,
    records: Vec<Consumed>,
    /// Counts the records against the client's memory budget until they are printed.
    _memory_reservation: Reservation,
}

pub async fn consume(options: &ConsumeOptions) -> Result<(), Failure> {
    let (client, manager) = options.connection.open_partition_manager().await?;
    let retries = Retries::begin(&client, options.follow, &options.topic, options.group.as_deref()).await;
    let manager = Arc::new(manager);
    let consumption = async {
        match &options.group {
            Some(group) => in_group::consume(options, group, manager.clone(), retries).await,
            None => consume_without_group(options, manager.clone(), retries).await,
        }
    };
    let needed_partitions =
        NeededPartitions { manager: &manager, topic: &options.topic, only_partition: options.partition };
    let result = needed_partitions.with_read_notice(consumption).await;
    client.close();
    result
}

async fn consume_without_group(
    options: &ConsumeOptions,
    manager: Arc<PartitionManager>,
    retries: Retries,
) -> Result<(), Failure> {
    let topic = &options.topic;
    let mut partition_numbers = selected_partitions(options, &manager)?;
    let mut position_file = PositionFile::read(options.position.as_deref(), topic)?;
    if position_file.is_empty() {
        check_start_offset(&manager, topic, &Vec::from_iter(partition_numbers.clone()), options.start())
            .await?;
    }
    let fallback_start = options.on_deletion.fallback_start();
    if position_file.is_empty() && must_store_start_positions(options) {
        for partition_number in partition_numbers.clone() {
            position_file
                .record(find_start_position(&manager, topic, partition_number, options.start()).await?);
        }
    }
    let (sender, mut receiver) = mpsc::channel(QUEUED_BATCHES_MAX);
    let memory_share = manager.memory_share(partition_numbers.end - partition_numbers.start);
    let read_partition = |number: u32, requested_start: Option<Start>, position_file: &PositionFile| {
        let id = partition_id(&manager, topic, number);
        let (consumer, requested_start) = match id.and_then(|id| position_file.position(id)) {
            Some(position) => (Consumer::resume(manager.clone(), topic, position), None),
            None => (Consumer::new(manager.clone(), topic, number, fallback_start), requested_start),
        };
        let ConsumeOptions { follow: follows, on_difference, on_deletion, .. } = *options;
        let reader = PartitionReader {
            consumer,
            partition_number: number,
            requested_start,
            follows,
            on_divergence: on_difference,
            on_deletion,
            retries,
        };
        reader.read(memory_share.clone(), sender.clone())
    };
    // If the file has positions, a partition without one was added after the last run, so all its records are unread.
    let uses_requested_start = position_file.is_empty() || options.partition.is_some();
    let requested_start = uses_requested_start.then_some(options.start());
    let mut readers: JoinSet<_> = partition_numbers
        .clone()
        .map(|partition_number| read_partition(partition_number, requested_start, &position_file))
        .collect();
    let mut printer = Printer::start(options.format(), options.count)?;
    let mut position_write_ticks = tokio::time::interval(POSITION_WRITE_INTERVAL);
    let result = loop {
        tokio::select! {
            biased;
            _ = position_write_ticks.tick() => {
                position_file.write()?;
                if options.follow && options.partition.is_none() {
                    // Starts readers for the partitions that were added since the last tick.
                    let partition_count = manager.partitions(topic).unwrap_or(partition_numbers.end);
                    partition_numbers = partition_numbers.end..partition_count.max(partition_numbers.end);
                    for partition_number in partition_numbers.clone() {
                        readers.spawn(read_partition(partition_number, None, &position_file));
                    }
                }
            }
            Some(batch) = receiver.recv() => match print_batch(&mut printer, &mut position_file, batch).await {
                Ok(ControlFlow::Continue(())) => {}
                Ok(ControlFlow::Break(())) => break Ok(()),
                Err(failure) => break Err(failure),
            },
            joined_reader = readers.join_next(), if receiver.is_empty() => match joined_reader.transpose()? {
                Some(Ok(())) => {}
                Some(Err(failure)) => break Err(failure),
                None => break Ok(()),
            }
        }
    };
    position_file.write()?;
    result
}

fn partition_id(manager: &PartitionManager, topic: &str, number: u32) -> Option<PartitionId> {
    manager
        .with_metadata(|metadata| metadata.topic_named(topic).map(|(topic, _)| PartitionId { topic, number }))
}

/// Returns the numbers of the partitions to read.
fn selected_partitions(
    options: &ConsumeOptions,
    manager: &Arc<PartitionManager>,
) -> Result<Range<u32>, Failure> {
    let topic = &options.topic;
    Ok(match options.partition {
        Some(number) => manager.partition_for(topic, RouteBy::Partition(number))?..number + 1,
        None => 0..manager.partitions(topic)?,
    })
}

/// Returns whether a new position file needs the start of every partition before the first read.
///
/// The run may end before it has read each partition. The next run would then treat a partition without a stored position
/// as newly added, and ignore the requested start.
fn must_store_start_positions(options: &ConsumeOptions) -> bool {
    let may_end_early = options.count.is_some() || options.on_deletion == OnDeletion::Stop;
    let fallback_start = Start::At(options.on_deletion.fallback_start());
    options.position.is_some() && may_end_early && options.start() != fallback_start
}

/// Prints a batch, and records the position after the printed records. Breaks if the printer accepts no more.
async fn print_batch(
    printer: &mut Printer,
    position_file: &mut PositionFile,
    batch: FetchedBatch,
) -> Result<ControlFlow<()>, Failure> {
    let FetchedBatch { position, records, _memory_reservation } = batch;
    if records.is_empty() {
        position_file.record(position);
        return Ok(ControlFlow::Continue(()));
    }
    printer.begin_batch(position.partition().number, records);
    loop {
        let printer_state = printer.wait_for_batch(POSITION_WRITE_INTERVAL).await;
        position_file.record(position.before(printer.printed_end_offset()));
        match printer_state? {
            PrinterState::Printing => position_file.write()?,
            PrinterState::Ready => return Ok(ControlFlow::Continue(())),
            PrinterState::Finished => return Ok(ControlFlow::Break(())),
        }
    }
}

/// Returns the position at `requested_start`, or at the end of a partition that is shorter.
async fn find_start_position(
    manager: &Arc<PartitionManager>,
    topic: &str,
    partition_number: u32,
    mut requested_start: Start,
) -> Result<RecordPosition, Failure> {
    if let Start::At(StartAt::Offset(offset)) = requested_start {
        let mut consumer = Consumer::new(manager.clone(), topic, partition_number, StartAt::Offset(offset));
        if consumer.offsets().await?.high_watermark < offset {
            requested_start = Start::At(StartAt::Latest);
        }
    }
    Ok(requested_start.position(manager, topic, partition_number).await?)
}

/// Rejects a start offset beyond the end of all partitions. Accepts any offset if the end of a partition is unavailable.
async fn check_start_offset(
    manager: &Arc<PartitionManager>,
    topic: &str,
    partition_numbers: &[u32],
    requested_start: Start,
) -> Result<(), Failure> {
    let Start::At(StartAt::Offset(start_offset)) = requested_start else { return Ok(()) };
    let mut end_offset_max = Offset::default();
    for partition_number in partition_numbers {
        let mut consumer = Consumer::new(manager.clone(), topic, *partition_number, StartAt::Earliest);
        let Ok(offsets) = consumer.offsets().await else { return Ok(()) };
        end_offset_max = end_offset_max.max(offsets.high_watermark);
        if end_offset_max >= start_offset {
            return Ok(());
        }
    }
    let subject = if let [partition_number] = partition_numbers {
        format!("partition {partition_number} ends")
    } else {
        "all partitions end".to_owned()
    };
    Err(Failure(format!("{subject} at offset {end_offset_max}, before the requested offset {start_offset}")))
}

/// Reads one partition.
struct PartitionReader {
    consumer: Consumer,
    partition_number: u32,
    /// Where the user wants to start. `None` after the first read, with a stored position, and for a partition that was added.
    requested_start: Option<Start>,
    on_divergence: OnDivergence,
    on_deletion: OnDeletion,
    /// Whether `--follow` is set, so that the reader waits for new records at the end of the partition.
    follows: bool,
    retries: Retries,
}

impl PartitionReader {
    /// Reads until the end of what was committed at the start, or forever.
    /// Sends the records, each time with the position after them.
    async fn read(
        mut self,
        memory_share: MemoryShare,
        sender: mpsc::Sender<FetchedBatch>,
    ) -> Result<(), Failure> {
        self.seek_start().await?;
        // `None` with `--follow`, which never stops.
        let mut stop_offset = self.fetch_stop_offset().await?;
        if let Some(Start::At(StartAt::Offset(requested_offset))) = self.requested_start
            && stop_offset.is_some_and(|stop_offset| stop_offset < requested_offset)
        {
            self.consumer.seek(StartAt::Latest);
        }
        let mut fetch_wait = Duration::ZERO;
        let mut empty_response_count = 0;
        while self.follows || empty_response_count < EMPTY_RESPONSES_MAX {
            let (records, reservation) = match self.consumer.next_in(&memory_share, fetch_wait).await {
                Ok(fetched) => fetched,
                Err(failure) => {
                    fetch_wait = fetch_wait.min(RETRY_DELAY);
                    self.recover_from(failure).await?;
                    // The log may have become shorter.
                    stop_offset = stop_offset.min(self.fetch_stop_offset().await?);
                    continue;
                }
            };
            self.retries.record_success();
            fetch_wait =
                if self.follows && self.consumer.is_checked() { FETCH_WAIT_LONG } else { RETRY_DELAY };
            empty_response_count =
                if records.is_empty() { empty_response_count.saturating_add(1) } else { 0 };
            // The position counts only once it has been checked against the leader's log.
            if !self.consumer.is_checked() {
                continue;
            }
            let Some(position) = self.consumer.position() else { continue };
            self.requested_start = None;
            let is_at_end = stop_offset.is_some_and(|stop_offset| stop_offset <= position.offset());
            let send_result = sender
                .send(FetchedBatch { position: position.clone(), records, _memory_reservation: reservation })
                .await;
            if send_result.is_err() || is_at_end {
                return Ok(());
            }
        }
        let partition_number = self.partition_number;
        Err(Failure(format!(
            "the leader of partition {partition_number} does not know yet which records are committed: try again later"
        )))
    }

    async fn seek_start(&mut self) -> Result<(), Failure> {
        let Some(requested_start) = self.requested_start else { return Ok(()) };
        loop {
            match requested_start.resolve(&mut self.consumer).await {
                Ok(start_at) => {
                    self.consumer.seek(start_at);
                    return Ok(());
                }
                Err(failure) => self.recover_from(failure).await?,
            }
        }
    }

    /// Returns the offset at which this run stops, if it does.
    async fn fetch_stop_offset(&mut self) -> Result<Option<Offset>, Failure> {
        if self.follows {
            return Ok(None);
        }
        loop {
            match self.consumer.offsets().await {
                Ok(offsets) => return Ok(Some(offsets.high_watermark)),
                Err(failure) => self.recover_from(failure).await?,
            }
        }
    }

    /// Prepares the next attempt after a failure, or returns the failure.
    async fn recover_from(&mut self, failure: ConsumeFailure) -> Result<(), Failure> {
        let partition_number = self.partition_number;
        match self.consumer.skip_to_valid() {
            // The failure is no gap or divergence in the log.
            None => return self.back_off_or_fail(failure).await,
            // The user has asked for an exact offset, which no longer exists.
            Some(Discontinuity::Deleted { .. })
                if matches!(self.requested_start, Some(Start::At(StartAt::Offset(_)))) =>
            {
                return Err(failure.into());
            }
            Some(Discontinuity::Deleted { had: next_offset, start })
                if self.on_deletion == OnDeletion::Stop =>
            {
                return Err(Failure(format!(
                    "partition {partition_number}: the unread records from offset {next_offset} to {start} were deleted; use `--on-deletion continue` to skip them"
                )));
            }
            Some(deletion @ Discontinuity::Deleted { .. }) => {
                eprintln!("partition {partition_number}: {deletion}")
            }
            Some(divergence) if self.on_divergence == OnDivergence::Stop => {
                return Err(Failure(format!(
                    "partition {partition_number}: {divergence}; use `--on-difference continue` to resume"
                )));
            }
            Some(divergence) => {
                eprintln!("partition {partition_number}: {divergence}; continuing with the first new record");
                if divergence == Discontinuity::Replaced {
                    self.consumer.seek(self.on_deletion.fallback_start());
                }
            }
        }
        Ok(())
    }

    /// With `--follow`, waits before the next attempt. Otherwise returns the failure.
    async fn back_off_or_fail(&mut self, failure: ConsumeFailure) -> Result<(), Failure> {
        if let Some(denial) = failure.denial()
            && self.retries.should_retry(denial)
        {
            let is_new_failure = self.retries.record_failure(Some(denial));
            if is_new_failure {
                eprintln!("cannot read partition {}, retrying: {failure}", self.partition_number);
            }
            sleep(RETRY_DELAY_AFTER_DENIAL).await;
            return Ok(());
        }
        let ConsumeFailure::TooLate(reason) = &failure else {
            let offset_text =
                self.consumer.position().map(|position| format!(" at offset {}", position.offset()));
            return Err(Failure(format!(
                "partition {}{}: {failure}",
                self.partition_number,
                offset_text.unwrap_or_default()
            )));
        };
        if !self.follows {
            return Err(Failure(format!("partition {}: {failure}", self.partition_number)));
        }
        let denial = None;
        let is_new_failure = self.retries.record_failure(denial);
        if is_new_failure {
            eprintln!("cannot read partition {}, retrying: {reason}", self.partition_number);
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }
}
