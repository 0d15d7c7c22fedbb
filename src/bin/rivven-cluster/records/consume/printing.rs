//! Prints records on another thread, so that a slow reader of the output holds up neither commits nor signals.
//!
//! The thread writes only when the output has room, and only as much as a pipe takes at once. So it can stop between two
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
use crate::records::format::{OutputFormat, add_line};

/// Bytes that a pipe with room takes without blocking (`PIPE_BUF` on Linux).
const CHUNK_BYTES: usize = 4096;
/// Time for which the thread waits for room before it checks whether it is to stop.
const POLL_TIMEOUT: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };

type Job = (u32, Vec<Consumed>, oneshot::Sender<Result<bool, Failure>>);

/// Prints one batch of records at a time, up to a total number.
pub struct Printer {
    jobs: std::sync::mpsc::Sender<Job>,
    shared: Arc<Shared>,
    /// Result of the batch in progress, and the offset of its first record.
    running: Option<(oneshot::Receiver<Result<bool, Failure>>, Offset)>,
    /// Number of records that may still be printed.
    remaining: u64,
}

#[derive(Default)]
struct Shared {
    /// Offset after the last record that was written completely.
    written: AtomicU64,
    should_stop: AtomicBool,
}

impl Printer {
    pub fn start(format: OutputFormat, count: Option<u64>) -> Result<Printer, Failure> {
        let (jobs, queue) = std::sync::mpsc::channel::<Job>();
        let shared = Arc::new(Shared::default());
        let own = Arc::clone(&shared);
        // The process does not wait for this thread, which a terminal can block.
        std::thread::Builder::new().name("rivven output".to_owned()).spawn(move || {
            for (partition, records, done) in queue {
                let _ = done.send(own.print(partition, &records, format));
            }
        })?;
        Ok(Printer { jobs, shared, running: None, remaining: count.unwrap_or(u64::MAX) })
    }

    /// Begins to print records. There must be at least one.
    pub fn begin(&mut self, partition: u32, mut records: Vec<Consumed>) {
        let first = records[0].offset;
        let (done, result) = oneshot::channel();
        records.truncate(to_usize(self.remaining));
        self.shared.written.store(first.value(), Ordering::Release);
        self.shared.should_stop.store(false, Ordering::Release);
        let _ = self.jobs.send((partition, records, done));
        self.running = Some((result, first));
    }

    /// Returns the offset after the last record that was written.
    pub fn written(&self) -> Offset {
        Offset::new(self.shared.written.load(Ordering::Acquire))
    }

    /// Makes the thread stop after the record that it is writing.
    pub fn stop(&self) {
        self.shared.should_stop.store(true, Ordering::Release);
    }

    /// Waits up to `wait_limit` until the batch has ended. Then returns whether more records may follow: the pipe is open, and the
    /// total is not reached. This is cancel safe.
    pub async fn ended(&mut self, wait_limit: Duration) -> Result<Option<bool>, Failure> {
        let Some((result, first)) = &mut self.running else { return Ok(Some(self.remaining > 0)) };
        let first = *first;
        let Ok(result) = timeout(wait_limit, result).await else { return Ok(None) };
        self.running = None;
        self.remaining -= self.written().value() - first.value();
        Ok(Some(result?? && self.remaining > 0))
    }
}

impl Shared {
    /// Returns `false` if the output is closed.
    fn print(&self, partition: u32, records: &[Consumed], format: OutputFormat) -> Result<bool, Failure> {
        let mut chunk = Vec::new();
        let mut end = 0;
        for record in records {
            let before = chunk.len();
            add_line(&mut chunk, partition, record, format)?;
            if before > 0 && chunk.len() > CHUNK_BYTES {
                match self.write(&chunk[..before], end) {
                    Ok(true) => chunk.drain(..before),
                    stopped => return Ok(output::check_write(stopped.map(drop))),
                };
            }
            end = record.offset.next().value();
        }
        Ok(output::check_write(self.write(&chunk, end).map(drop)))
    }

    /// Writes the lines before the offset `end`. Returns `false` if it was stopped before the first byte.
    fn write(&self, lines: &[u8], end: u64) -> io::Result<bool> {
        let out = io::stdout();
        let mut rest = lines;
        while !rest.is_empty() {
            let writable = poll(&mut [PollFd::new(&out, PollFlags::OUT)], Some(&POLL_TIMEOUT));
            if rest.len() == lines.len() && self.should_stop.load(Ordering::Acquire) {
                return Ok(false);
            }
            let written = match writable {
                Ok(0) => continue,
                Ok(_) => write(&out, &rest[..rest.len().min(CHUNK_BYTES)]),
                Err(error) => Err(error),
            };
            match written {
                Ok(length) => rest = &rest[length..],
                Err(Errno::INTR | Errno::AGAIN) => {}
                Err(error) => return Err(error.into()),
            }
        }
        self.written.store(end, Ordering::Release);
        Ok(true)
    }
}
