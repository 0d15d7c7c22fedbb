//! Writes frames to a stream, so that a long frame does not hold up the other streams of its connection.
//!
//! All streams of a connection share its flow control window, and quinn gives the credit to whichever writer runs first. So the
//! writers take turns, one chunk at a time. Priorities then decide which of the written chunks is sent first.

use core::pin::pin;
use core::time::Duration;
use std::sync::Arc;

use bytes::Bytes;
use quinn::SendStream;
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::close_reason::CloseReason;

/// Maximum number of bytes that are read or written at once. A timeout applies to each such chunk of a frame.
pub(super) const CHUNK_BYTES: usize = 64 * 1024;

/// Priority of a client's streams of records. It is below quinn's default of 0, so all other streams are sent first.
pub(in crate::quic) const BULK_PRIORITY: i32 = -1;

/// Maximum capacity in bytes of a buffer that is kept for the next batch of frames.
const KEPT_BUFFER_BYTES_MAX: usize = 8 * 1024;

/// The FIFO queue in which the writers of one connection wait for their turn.
#[derive(Clone, Default)]
pub(in crate::quic) struct WriterQueue {
    /// tokio's mutex is fair, so it is granted in the order of arrival.
    turn: Arc<Mutex<()>>,
}

/// The sending side of a stream.
pub(in crate::quic) struct FrameWriter {
    pub(in crate::quic) stream: SendStream,
    writer_queue: WriterQueue,
    /// Time within which the peer must grant flow control credit for each chunk. `None` means no limit.
    chunk_timeout: Option<Duration>,
}

impl FrameWriter {
    pub(in crate::quic) fn new(
        stream: SendStream,
        writer_queue: WriterQueue,
        chunk_timeout: Option<Duration>,
    ) -> FrameWriter {
        FrameWriter { stream, writer_queue, chunk_timeout }
    }

    /// Writes encoded frames. Returns `false` if the stream is closed.
    pub(in crate::quic) async fn write(&mut self, frame: Bytes) -> Result<bool, CloseReason> {
        if frame.len() <= CHUNK_BYTES {
            return self.write_chunk(frame).await;
        }
        // Each chunk is copied. An unacknowledged slice would keep the whole frame in memory after the frame's reservation in
        // the memory quota is released.
        for chunk in frame.chunks(CHUNK_BYTES) {
            let is_open = self.write_chunk(Bytes::copy_from_slice(chunk)).await?;
            if !is_open {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Writes a batch of encoded frames, and empties its buffer for the next batch. Returns `false` if the stream is closed.
    pub(in crate::quic) async fn write_batch(&mut self, batch: &mut Vec<u8>) -> Result<bool, CloseReason> {
        // An oversized buffer is given away to free its memory. Any other is kept for the next batch.
        let is_buffer_oversized = batch.capacity() > KEPT_BUFFER_BYTES_MAX;
        let frames =
            if is_buffer_oversized { core::mem::take(batch).into() } else { Bytes::copy_from_slice(batch) };
        batch.clear();
        self.write(frames).await
    }

    /// Waits for this writer's turn, and writes one chunk. Returns `false` if the stream is closed.
    async fn write_chunk(&mut self, chunk: Bytes) -> Result<bool, CloseReason> {
        let _turn = self.writer_queue.turn.lock().await;
        let mut write = pin!(self.stream.write_chunk(chunk));
        let Some(chunk_timeout) = self.chunk_timeout else { return Ok(write.await.is_ok()) };
        // Poll the write once before starting a timer, because most chunks are written at once.
        tokio::select! {
            biased;
            result = &mut write => return Ok(result.is_ok()),
            () = core::future::ready(()) => {}
        }
        match timeout(chunk_timeout, write).await {
            Ok(result) => Ok(result.is_ok()),
            Err(_elapsed) => Err(CloseReason::Unread(chunk_timeout)),
        }
    }
}
