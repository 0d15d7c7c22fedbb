//! Non-blocking output for a node: dedicated threads write it, so that a stalled reader cannot stall the node.
//!
//! A write blocks on a terminal after Ctrl-S, and on a pipe whose reader has stalled, such as a log collector that is
//! down. Lines are queued in the meantime. When the queue is full, new lines are dropped, and their number is logged
//! later.

use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::time::Duration;

/// Maximum number of lines that wait for a reader.
const QUEUED_LINES_MAX: usize = 8192;
/// Maximum time that the exiting process waits until the queued lines are written.
const FLUSH_TIMEOUT: Duration = Duration::from_millis(500);

/// Events of a node, on the standard output.
pub static EVENT_QUEUE: LineQueue = LineQueue {
    thread_name: "rivven events",
    report_dropped: |dropped_count| {
        tracing::warn!("standard output was blocked: {dropped_count} events are missing from it");
        // Scripts parse this output, so it gets no notice.
        None
    },
    sender: OnceLock::new(),
    dropped_count: AtomicU64::new(0),
};
/// Log of the program, on the standard error.
pub static LOG_QUEUE: LineQueue = LineQueue {
    thread_name: "rivven log",
    report_dropped: |dropped_count| {
        Some(format!("standard error was blocked: {dropped_count} lines are missing here\n"))
    },
    sender: OnceLock::new(),
    dropped_count: AtomicU64::new(0),
};

/// An output that never blocks its writers.
pub struct LineQueue {
    /// Name of the thread that writes.
    thread_name: &'static str,
    /// Called with the number of dropped lines. Either logs the number, or returns a notice to write in place of the lines.
    report_dropped: fn(u64) -> Option<String>,
    /// The channel to the writing thread. Unset before [`LineQueue::start`].
    sender: OnceLock<SyncSender<Message>>,
    /// Number of lines that were dropped since the last report.
    dropped_count: AtomicU64,
}

enum Message {
    Text(Vec<u8>),
    /// Asks the thread to confirm on this channel that all earlier messages are written.
    Flush(SyncSender<()>),
}

impl LineQueue {
    /// Starts the thread that writes to `output`.
    pub fn start(&'static self, output: &impl AsFd) -> io::Result<()> {
        // The descriptor is duplicated, because a blocked write through `Stdout` or `Stderr` would hold their global lock.
        let file = File::from(output.as_fd().try_clone_to_owned()?);
        let (sender, messages) = sync_channel(QUEUED_LINES_MAX);
        std::thread::Builder::new()
            .name(self.thread_name.to_owned())
            .spawn(move || self.write_messages(file, &messages))?;
        self.sender.get_or_init(|| sender);
        Ok(())
    }

    fn write_messages(&self, mut file: File, messages: &Receiver<Message>) {
        // Write errors are ignored: a node keeps running when its output is closed or goes to a full disk.
        for message in messages {
            match message {
                Message::Text(text) => {
                    let _ = file.write_all(&text);
                }
                Message::Flush(confirmation_sender) => {
                    let _ = confirmation_sender.try_send(());
                }
            }
            let dropped_count = self.dropped_count.swap(0, Ordering::Relaxed);
            if dropped_count > 0
                && let Some(notice) = (self.report_dropped)(dropped_count)
            {
                let _ = file.write_all(notice.as_bytes());
            }
        }
    }

    /// Queues a text of whole lines, or drops it if the queue is full.
    ///
    /// Before [`LineQueue::start`], this writes directly to standard error.
    pub fn send(&self, text: Vec<u8>) {
        let Some(sender) = self.sender.get() else {
            let _ = io::stderr().write_all(&text);
            return;
        };
        if sender.try_send(Message::Text(text)).is_err() {
            self.dropped_count.fetch_add(1, Ordering::Relaxed);
            metrics::counter!("rivven_lines_dropped_total").increment(1);
        }
    }

    /// Waits until all queued lines are written, for at most [`FLUSH_TIMEOUT`]. Does not wait if the queue is full.
    pub fn flush(&self) {
        let Some(sender) = self.sender.get() else { return };
        let (confirmation_sender, confirmation) = sync_channel(1);
        if sender.try_send(Message::Flush(confirmation_sender)).is_ok() {
            let _ = confirmation.recv_timeout(FLUSH_TIMEOUT);
        }
    }
}

/// Adapts a [`LineQueue`] to [`Write`] for `tracing`, which writes each event with one call, so texts are whole lines.
pub struct Writer(pub &'static LineQueue);

impl Write for Writer {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let Writer(queue) = self;
        queue.send(text.to_vec());
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
