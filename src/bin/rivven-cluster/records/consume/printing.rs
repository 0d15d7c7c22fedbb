//! Prints records on another thread, so that a slow reader of the output holds up neither commits nor signals.
//!
//! The thread writes only when the output has free space, and only as much as a pipe takes at once. So it can stop between two
//! records, and knows exactly which ones it has written.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use rivven_cluster::client::Consumed;
use rivven_cluster::id::Offset;
use rivven_cluster::primitives::to_usize;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{Errno, write};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::output;
use crate::output::Failure;
use crate::records::format::{OutputFormat, append_line};

/// Bytes that a pipe with free space takes without blocking (`PIPE_BUF` on Linux).
const PIPE_BUF_BYTES: usize = 4096;
/// Time for which the thread waits for free space before it checks whether it is to stop.
const POLL_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

/// Prints one batch of records at a time, up to the limit of `--count`.
pub struct Printer {
    job_sender: std::sync::mpsc::Sender<Job>,
    shared: Arc<Shared>,
    current_batch: Option<PendingBatch>,
    /// Number of records that may still be printed. `None` without `--count`.
    remaining_record_count: Option<u64>,
}

/// What a [`Printer`] is doing.
pub enum PrinterState {
    /// The current batch has not ended yet.
    Printing,
    /// The printer accepts another batch.
    Ready,
    /// No more records may follow, because the output is closed or the limit of `--count` is reached.
    Finished,
}

/// A batch for the thread to print.
struct Job {
    partition: u32,
    records: Vec<Consumed>,
    result_sender: oneshot::Sender<Result<OutputState, Failure>>,
}

/// A batch whose result has not been received yet.
struct PendingBatch {
    first_offset: Offset,
    result_receiver: oneshot::Receiver<Result<OutputState, Failure>>,
}

/// Whether the standard output still accepts records after a batch.
enum OutputState {
    Open,
    /// A write has failed, for example because the reader has closed the pipe.
    Closed,
}

/// How the write of a chunk has ended. A chunk consists of whole lines, and is never abandoned halfway.
enum ChunkOutcome {
    Written,
    /// [`Printer::stop_batch`] was called before the first byte.
    Stopped,
}

/// The state that the printer shares with its thread.
#[derive(Default)]
struct Shared {
    /// Offset after the last record that was written completely.
    printed_end_offset: AtomicU64,
    should_stop: AtomicBool,
}

impl Printer {
    pub fn start(format: OutputFormat, record_limit: Option<u64>) -> Result<Printer, Failure> {
        let (job_sender, job_receiver) = std::sync::mpsc::channel::<Job>();
        let shared = Arc::new(Shared::default());
        let thread_shared = Arc::clone(&shared);
        // The process does not wait for this thread, which a terminal can block.
        std::thread::Builder::new().name("rivven output".to_owned()).spawn(move || {
            for Job { partition, records, result_sender } in job_receiver {
                let _ = result_sender.send(thread_shared.print_batch(partition, &records, format));
            }
        })?;
        Ok(Printer { job_sender, shared, current_batch: None, remaining_record_count: record_limit })
    }

    /// Hands a batch to the thread. `records` must not be empty.
    pub fn begin_batch(&mut self, partition: u32, mut records: Vec<Consumed>) {
        let first_offset = records[0].offset;
        let (result_sender, result_receiver) = oneshot::channel();
        if let Some(remaining_count) = self.remaining_record_count {
            records.truncate(to_usize(remaining_count));
        }
        self.shared.printed_end_offset.store(first_offset.value(), Ordering::Release);
        self.shared.should_stop.store(false, Ordering::Release);
        // If the thread has died, `wait_for_batch` reports it.
        let _ = self.job_sender.send(Job { partition, records, result_sender });
        self.current_batch = Some(PendingBatch { first_offset, result_receiver });
    }

    /// Returns the offset after the last record that was written.
    pub fn printed_end_offset(&self) -> Offset {
        Offset::new(self.shared.printed_end_offset.load(Ordering::Acquire))
    }

    /// Ends the current batch early, after the chunk that the thread is writing.
    pub fn stop_batch(&self) {
        self.shared.should_stop.store(true, Ordering::Release);
    }

    /// Waits up to `wait_limit` for the current batch to end. This is cancel safe.
    pub async fn wait_for_batch(&mut self, wait_limit: Duration) -> Result<PrinterState, Failure> {
        let Some(batch) = &mut self.current_batch else { return Ok(self.idle_state()) };
        let first_offset = batch.first_offset;
        let Ok(receive_result) = timeout(wait_limit, &mut batch.result_receiver).await else {
            return Ok(PrinterState::Printing);
        };
        self.current_batch = None;
        let printed_count = self.printed_end_offset().value() - first_offset.value();
        if let Some(remaining_count) = &mut self.remaining_record_count {
            *remaining_count -= printed_count;
        }
        let print_result = receive_result?;
        match print_result? {
            OutputState::Open => Ok(self.idle_state()),
            OutputState::Closed => Ok(PrinterState::Finished),
        }
    }

    /// Returns the state between two batches.
    fn idle_state(&self) -> PrinterState {
        if self.remaining_record_count == Some(0) { PrinterState::Finished } else { PrinterState::Ready }
    }
}

impl Shared {
    /// Prints records in chunks of whole lines, until all are written or the printer is stopped.
    fn print_batch(
        &self,
        partition: u32,
        records: &[Consumed],
        format: OutputFormat,
    ) -> Result<OutputState, Failure> {
        let mut buffer = Vec::new();
        // The offset after the last record of the chunk that is being collected in `buffer`.
        let mut chunk_end_offset = Offset::default();
        for record in records {
            let line_start = buffer.len();
            append_line(&mut buffer, partition, record, format)?;
            // If the new line does not fit into the chunk, write the chunk without it. The line begins the next chunk.
            let has_earlier_lines = line_start > 0;
            if has_earlier_lines && buffer.len() > PIPE_BUF_BYTES {
                match self.write_chunk(&buffer[..line_start], chunk_end_offset) {
                    Ok(ChunkOutcome::Written) => {}
                    Ok(ChunkOutcome::Stopped) => return Ok(OutputState::Open),
                    Err(error) => return Ok(close_output_after(error)),
                }
                buffer.drain(..line_start);
            }
            chunk_end_offset = record.offset.next();
        }
        match self.write_chunk(&buffer, chunk_end_offset) {
            Ok(ChunkOutcome::Written | ChunkOutcome::Stopped) => Ok(OutputState::Open),
            Err(error) => Ok(close_output_after(error)),
        }
    }

    /// Writes a chunk, and then publishes `end_offset`, the offset after its last record.
    fn write_chunk(&self, chunk: &[u8], end_offset: Offset) -> io::Result<ChunkOutcome> {
        let stdout = io::stdout();
        let mut written_bytes = 0;
        while written_bytes < chunk.len() {
            let poll_result = poll(&mut [PollFd::new(&stdout, PollFlags::OUT)], Some(&POLL_TIMEOUT));
            let has_begun = written_bytes > 0;
            if !has_begun && self.should_stop.load(Ordering::Acquire) {
                return Ok(ChunkOutcome::Stopped);
            }
            // A chunk with a single long line needs several writes.
            let write_end = chunk.len().min(written_bytes + PIPE_BUF_BYTES);
            let write_result = match poll_result {
                // The poll has timed out.
                Ok(0) => continue,
                Ok(_) => write(&stdout, &chunk[written_bytes..write_end]),
                Err(error) => Err(error),
            };
            match write_result {
                Ok(length) => written_bytes += length,
                Err(Errno::INTR | Errno::AGAIN) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.printed_end_offset.store(end_offset.value(), Ordering::Release);
        Ok(ChunkOutcome::Written)
    }
}

/// Records a write error so that the command reports it on exit, and treats the output as closed.
fn close_output_after(error: io::Error) -> OutputState {
    output::record_write_result(Err(error));
    OutputState::Closed
}
