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
use self::retries::{FailureCause, RetryPolicy};
use super::stall::NeededPartitions;
use super::start::Start;
use crate::output::Failure;

/// A run without `--follow` fails after this many empty responses in a row, if it has not reached the end offset.
const EMPTY_RESPONSES_MAX: u32 = 30;
/// The pause before `--follow` reads again after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The pause before `--follow` reads again after access was denied.
const RETRY_DELAY_AFTER_DENIAL: Duration = Duration::from_secs(2);
/// Time for which the leader holds a fetch that finds no new records, like `fetch.max.wait.ms` in Kafka.
const FETCH_WAIT_SHORT: Duration = Duration::from_millis(500);
/// The same for `--follow`, once the position has been validated.
const FETCH_WAIT_LONG: Duration = Duration::from_secs(20);
/// Interval at which the file of `--position` is written, and at which `--follow` looks for new partitions.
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
    let retry_policy =
        RetryPolicy::new(&client, options.follow, &options.topic, options.group.as_deref()).await;
    let manager = Arc::new(manager);
    let consumption = async {
        match &options.group {
            Some(group) => in_group::consume(options, group, manager.clone(), retry_policy).await,
            None => consume_without_group(options, manager.clone(), retry_policy).await,
        }
    };
    let needed_partitions =
        NeededPartitions { manager: &manager, topic: &options.topic, only_partition: options.partition };
    // Tells the user if the command stalls because a partition cannot be read.
    let result = needed_partitions.with_read_stall_notice(consumption).await;
    client.close();
    result
}

/// Runs one reader task for each partition, and prints the batches that the readers send, up to `--count` records.
///
/// The readers have a common share of the client's memory budget, which depends on the number of partitions.
async fn consume_without_group(
    options: &ConsumeOptions,
    manager: Arc<PartitionManager>,
    retry_policy: RetryPolicy,
) -> Result<(), Failure> {
    let topic = &options.topic;
    let partition_numbers = selected_partitions(options, &manager)?;
    let mut position_file = open_position_file(options, &manager, partition_numbers.clone()).await?;
    let (sender, mut receiver) = mpsc::channel(QUEUED_BATCHES_MAX);
    let memory_share = manager.memory_share(partition_numbers.end - partition_numbers.start);
    let fallback_start = options.on_deletion.fallback_start();
    let read_partition =
        |partition_number: u32, requested_start: Option<Start>, position_file: &PositionFile| {
            let stored_position =
                partition_id(&manager, topic, partition_number).and_then(|id| position_file.position(id));
            // A stored position takes precedence over `--from`.
            let requested_start = if stored_position.is_some() { None } else { requested_start };
            let consumer = match stored_position {
                Some(position) => Consumer::resume(manager.clone(), topic, position),
                None => Consumer::new(manager.clone(), topic, partition_number, fallback_start),
            };
            let reader = PartitionReader {
                consumer,
                partition_number,
                requested_start,
                is_following: options.follow,
                on_divergence: options.on_difference,
                on_deletion: options.on_deletion,
                retry_policy,
            };
            reader.read(memory_share.clone(), sender.clone())
        };
    // If the file has positions, a partition without one was added after the last run, so all its records are unread.
    let uses_requested_start = position_file.is_empty() || options.partition.is_some();
    let requested_start = uses_requested_start.then_some(options.requested_start());
    let mut readers = JoinSet::new();
    for partition_number in partition_numbers.clone() {
        readers.spawn(read_partition(partition_number, requested_start, &position_file));
    }
    let reads_new_partitions = options.follow && options.partition.is_none();
    let mut first_partition_without_reader = partition_numbers.end;
    let mut printer = Printer::start(options.format(), options.count)?;
    let mut position_write_ticks = tokio::time::interval(POSITION_WRITE_INTERVAL);
    let result = loop {
        tokio::select! {
            biased;
            _ = position_write_ticks.tick() => {
                position_file.write_if_dirty()?;
                if reads_new_partitions && let Ok(partition_count) = manager.partitions(topic) {
                    // `--from` does not apply to partitions that are added during the run.
                    let requested_start = None;
                    for partition_number in first_partition_without_reader..partition_count {
                        readers.spawn(read_partition(partition_number, requested_start, &position_file));
                    }
                    first_partition_without_reader = first_partition_without_reader.max(partition_count);
                }
            }
            Some(batch) = receiver.recv() => match print_batch(&mut printer, &mut position_file, batch).await {
                Ok(ControlFlow::Continue(())) => {}
                Ok(ControlFlow::Break(())) => break Ok(()),
                Err(failure) => break Err(failure),
            },
            // The end of a reader counts only after all queued batches have been printed.
            join_result = readers.join_next(), if receiver.is_empty() => {
                // `None` means that all readers have finished.
                let Some(join_result) = join_result else { break Ok(()) };
                let read_result = join_result?;
                if let Err(failure) = read_result {
                    break Err(failure);
                }
            }
        }
    };
    position_file.write_if_dirty()?;
    result
}

/// Reads the file of `--position`. Without stored positions, checks the requested start, and records it if necessary.
async fn open_position_file(
    options: &ConsumeOptions,
    manager: &Arc<PartitionManager>,
    partition_numbers: Range<u32>,
) -> Result<PositionFile, Failure> {
    let topic = &options.topic;
    let mut position_file = PositionFile::read_or_create(options.position.as_deref(), topic)?;
    if !position_file.is_empty() {
        return Ok(position_file);
    }
    let partition_numbers: Vec<u32> = partition_numbers.collect();
    check_start_offset(manager, topic, &partition_numbers, options.requested_start()).await?;
    if must_store_start_positions(options) {
        for partition_number in partition_numbers {
            let position =
                find_start_position(manager, topic, partition_number, options.requested_start()).await?;
            position_file.set_position(position);
        }
    }
    Ok(position_file)
}

fn partition_id(manager: &PartitionManager, topic: &str, number: u32) -> Option<PartitionId> {
    manager.with_metadata(|metadata| {
        let (topic_id, _) = metadata.topic_named(topic)?;
        Some(PartitionId { topic: topic_id, number })
    })
}

/// Returns the numbers of the partitions to read.
fn selected_partitions(
    options: &ConsumeOptions,
    manager: &Arc<PartitionManager>,
) -> Result<Range<u32>, Failure> {
    let topic = &options.topic;
    let Some(number) = options.partition else {
        let partition_count = manager.partitions(topic)?;
        return Ok(0..partition_count);
    };
    // Fails if the partition does not exist.
    manager.partition_for(topic, RouteBy::Partition(number))?;
    Ok(number..number + 1)
}

/// Returns whether a new position file needs the start of every partition before the first read.
///
/// The run may end before it has read each partition. The next run would then treat a partition without a stored position
/// as newly added, and read it from the [fallback start](OnDeletion::fallback_start) instead of the requested one.
fn must_store_start_positions(options: &ConsumeOptions) -> bool {
    let may_end_early = options.count.is_some() || options.on_deletion == OnDeletion::Stop;
    let fallback_start = Start::At(options.on_deletion.fallback_start());
    options.position.is_some() && may_end_early && options.requested_start() != fallback_start
}

/// Prints a batch, and records the position after the printed records. Breaks if the printer accepts no more.
async fn print_batch(
    printer: &mut Printer,
    position_file: &mut PositionFile,
    batch: FetchedBatch,
) -> Result<ControlFlow<()>, Failure> {
    // The reservation lasts until this function returns.
    let FetchedBatch { position, records, _memory_reservation } = batch;
    if records.is_empty() {
        position_file.set_position(position);
        return Ok(ControlFlow::Continue(()));
    }
    printer.begin_batch(position.partition().number, records);
    loop {
        let wait_result = printer.wait_for_batch(POSITION_WRITE_INTERVAL).await;
        // Moves the position back from the end of the batch to the first record that has not been printed.
        let printed_position = position.before(printer.printed_end_offset());
        position_file.set_position(printed_position);
        match wait_result? {
            PrinterState::Printing => position_file.write_if_dirty()?,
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
    let subject_and_verb = if let [partition_number] = partition_numbers {
        format!("partition {partition_number} ends")
    } else {
        "all partitions end".to_owned()
    };
    Err(Failure(format!(
        "{subject_and_verb} at offset {end_offset_max}, before the requested offset {start_offset}"
    )))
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
    is_following: bool,
    retry_policy: RetryPolicy,
}

impl PartitionReader {
    /// Fetches batches and sends them to the printer: up to the current high watermark, or with `--follow` forever.
    async fn read(
        mut self,
        memory_share: MemoryShare,
        sender: mpsc::Sender<FetchedBatch>,
    ) -> Result<(), Failure> {
        self.seek_start().await?;
        // `None` with `--follow`, which never stops.
        let mut stop_offset = self.fetch_stop_offset().await?;
        if let Some(Start::At(StartAt::Offset(requested_offset))) = self.requested_start
            && let Some(stop_offset) = stop_offset
            && stop_offset < requested_offset
        {
            // This partition ends before the requested offset, so it has nothing to print.
            self.consumer.seek(StartAt::Latest);
        }
        // The first fetch returns at once, even without records.
        let mut fetch_wait = Duration::ZERO;
        let mut empty_response_count = 0;
        while self.is_following || empty_response_count < EMPTY_RESPONSES_MAX {
            // Fetches the next records, and reserves their memory in the share.
            let (records, reservation) = match self.consumer.next_in(&memory_share, fetch_wait).await {
                Ok(fetched) => fetched,
                Err(failure) => {
                    fetch_wait = fetch_wait.min(FETCH_WAIT_SHORT);
                    self.recover_from(failure).await?;
                    // The log may have become shorter.
                    if let Some(old_stop_offset) = stop_offset
                        && let Some(new_stop_offset) = self.fetch_stop_offset().await?
                    {
                        stop_offset = Some(old_stop_offset.min(new_stop_offset));
                    }
                    continue;
                }
            };
            self.retry_policy.record_success();
            // The position counts only once the consumer has checked that the leader's log has not diverged from it.
            let is_position_validated = self.consumer.is_checked();
            fetch_wait =
                if self.is_following && is_position_validated { FETCH_WAIT_LONG } else { FETCH_WAIT_SHORT };
            empty_response_count =
                if records.is_empty() { empty_response_count.saturating_add(1) } else { 0 };
            if !is_position_validated {
                continue;
            }
            let Some(position) = self.consumer.position() else { continue };
            self.requested_start = None;
            let is_at_end = stop_offset.is_some_and(|stop_offset| stop_offset <= position.offset());
            let batch =
                FetchedBatch { position: position.clone(), records, _memory_reservation: reservation };
            let is_receiver_closed = sender.send(batch).await.is_err();
            if is_receiver_closed || is_at_end {
                return Ok(());
            }
        }
        // `EMPTY_RESPONSES_MAX` responses in a row were empty.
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

    /// Returns the high watermark, before which this run stops. Returns `None` with `--follow`.
    async fn fetch_stop_offset(&mut self) -> Result<Option<Offset>, Failure> {
        if self.is_following {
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
        // If the read has failed at a gap or a divergence in the log, this moves the consumer to the next valid offset.
        match self.consumer.skip_to_valid() {
            // The failure has another cause.
            None => return self.back_off_or_fail(failure).await,
            // The user has asked for an exact offset, which no longer exists.
            Some(Discontinuity::Deleted { .. })
                if matches!(self.requested_start, Some(Start::At(StartAt::Offset(_)))) =>
            {
                return Err(failure.into());
            }
            Some(Discontinuity::Deleted { had: next_offset, start: log_start })
                if self.on_deletion == OnDeletion::Stop =>
            {
                return Err(Failure(format!(
                    "partition {partition_number}: the unread records from offset {next_offset} to {log_start} were deleted; use `--on-deletion continue` to skip them"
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
                // The topic was recreated, or is in another cluster, so all its records are unread.
                if divergence == Discontinuity::Replaced {
                    self.consumer.seek(self.on_deletion.fallback_start());
                }
            }
        }
        Ok(())
    }

    /// With `--follow`, waits before the next attempt after a denial of access or a timeout. Otherwise returns the failure.
    async fn back_off_or_fail(&mut self, failure: ConsumeFailure) -> Result<(), Failure> {
        let partition_number = self.partition_number;
        if let Some(denial) = failure.denial()
            && self.retry_policy.should_retry(denial)
        {
            let is_new_failure = self.retry_policy.record_failure(FailureCause::Denial(denial));
            if is_new_failure {
                eprintln!("cannot read partition {partition_number}, retrying: {failure}");
            }
            sleep(RETRY_DELAY_AFTER_DENIAL).await;
            return Ok(());
        }
        let ConsumeFailure::TooLate(timeout_reason) = &failure else {
            let offset_text = match self.consumer.position() {
                Some(position) => format!(" at offset {}", position.offset()),
                None => String::new(),
            };
            return Err(Failure(format!("partition {partition_number}{offset_text}: {failure}")));
        };
        if !self.is_following {
            return Err(Failure(format!("partition {partition_number}: {failure}")));
        }
        let is_new_failure = self.retry_policy.record_failure(FailureCause::Outage);
        if is_new_failure {
            eprintln!("cannot read partition {partition_number}, retrying: {timeout_reason}");
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }
}
