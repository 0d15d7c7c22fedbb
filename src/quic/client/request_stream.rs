//! One request stream to one node. Requests are numbered and are answered in any order.
//!
//! Callers encode their requests into a shared buffer, which one task writes to the stream. Another task reads the replies in
//! batches, and keeps the [deadlines](super::pending_replies).

use core::future::poll_fn;
use core::task::{Poll, Waker};
use core::time::Duration;
use std::sync::{Arc, Mutex};

use quinn::{Connection, ConnectionError};
use tokio::runtime::{self, Handle};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::pending_replies::{NoReply, PendingReplies};
use crate::base::primitives::lock;
use crate::client::Failure;
use crate::node::{Reply, Request};
use crate::quic::connection::dial::DialError;
use crate::quic::connection::trust::TrustedPeer;
use crate::quic::connection::{
    FrameReader, FrameWriter, GOODBYE_ID, WriterQueue, is_certificate_rejected_after_handshake,
    was_rejected_before_request,
};
use crate::quic::signal::{SetOnDrop, Signal};
use crate::quic::task::spawn;
use crate::wire::{self, FRAME_BYTES_MAX, Frame, HEADER_BYTES, WireError};

/// QUIC priority of the streams that carry no records.
pub(super) const DEFAULT_PRIORITY: i32 = 0;
/// Reason for the failure of a request whose deadline has passed.
pub(super) const TIMEOUT_REASON: &str = "no answer in time";
/// Number of bytes that may wait to be written to one stream. Beyond it, callers wait.
const QUEUED_BYTES_MAX: usize = 256 * 1024;
/// Time limit for receiving the next chunk of a reply that has begun.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);

/// One request stream to one node. A separate task writes to it, so a caller that gives up in the middle of a frame
/// does not leave half a frame in the stream.
#[derive(Clone)]
pub(in crate::quic) struct RequestStream {
    inner: Arc<Inner>,
}

/// Shared by the clones of a stream, but not by its tasks. Dropping it ends the stream.
struct Inner {
    connection_state: Arc<ConnectionState>,
    stream_state: Arc<StreamState>,
    /// The runtime on which the tasks of the stream run.
    runtime_id: runtime::Id,
}

/// What the streams of one connection share.
struct ConnectionState {
    connection: Connection,
    /// Makes the writers of the streams take turns.
    writer_queue: WriterQueue,
    /// Generation of the client's certificate in the handshake. Each renewal begins a new generation.
    certificate_generation: u64,
    /// Sets its signal to `true` when the last stream is dropped, which ends the tasks that would keep the connection open.
    unused_guard: SetOnDrop<bool>,
}

/// What the callers share with the tasks of the stream.
#[derive(Default)]
struct StreamState {
    pending: Mutex<PendingRequests>,
    /// Wakes the task that writes the frames.
    frames_queued: Notify,
    /// Wakes the task that keeps the deadlines.
    timer_changed: Notify,
    /// A fair lock, which serves as the FIFO queue of the callers that wait for space in the buffer.
    space_waiters: tokio::sync::Mutex<()>,
    /// Wakes the caller that holds `space_waiters`.
    space_freed: Notify,
    /// Time at which the latest chunk of a long reply arrived.
    last_progress_at: Arc<Mutex<Option<Instant>>>,
}

/// Requests that wait for their replies.
#[derive(Default)]
struct PendingRequests {
    /// Whether the stream accepts no more requests.
    is_closed: bool,
    /// Whether the node has ended the stream with a *goodbye*, like HTTP/2's GOAWAY. It has then not read the requests
    /// that are still pending.
    has_received_goodbye: bool,
    last_request_id: u64,
    /// Encoded requests that wait for the writer.
    unwritten_frames: Vec<u8>,
    /// Number of callers that wait for space in `unwritten_frames`.
    space_waiter_count: usize,
    replies: PendingReplies,
}

impl PendingRequests {
    fn is_buffer_full(&self) -> bool {
        self.unwritten_frames.len() >= QUEUED_BYTES_MAX && !self.is_closed
    }

    /// Checks whether a new caller has to wait for [space](StreamState::wait_for_space).
    fn must_wait_for_space(&self) -> bool {
        self.is_buffer_full() || self.space_waiter_count > 0
    }
}

impl RequestStream {
    /// Opens the first stream of a connection. The connection is closed as soon as its node is no longer trusted.
    pub(super) async fn open(
        connection: Connection,
        mut trusted_peer: TrustedPeer,
        certificate_generation: u64,
    ) -> Result<RequestStream, DialError> {
        let writer_queue = WriterQueue::default();
        // The signal says whether the connection is unused.
        let unused_guard = Signal::new(false).set_on_drop(true);
        let connection_state = ConnectionState {
            connection: connection.clone(),
            writer_queue,
            certificate_generation,
            unused_guard,
        };
        let stream = RequestStream::open_on(Arc::new(connection_state), DEFAULT_PRIORITY).await?;
        stream.spawn_for_connection(async move {
            let close_reason = trusted_peer.wait_until_untrusted().await;
            close_reason.close(&connection);
        });
        Ok(stream)
    }

    /// Runs a task until the connection is closed or has no streams.
    pub(super) fn spawn_for_connection(&self, task: impl Future<Output = ()> + Send + 'static) {
        let connection = self.connection().clone();
        let unused_signal = self.inner.connection_state.unused_guard.signal.clone();
        spawn(async move {
            tokio::select! {
                biased;
                () = unused_signal.wait_until_raised() => {}
                _ = connection.closed() => {}
                () = task => {}
            }
        });
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.inner.connection_state.connection
    }

    pub(super) fn certificate_generation(&self) -> u64 {
        self.inner.connection_state.certificate_generation
    }

    /// Returns the reason if the node has rejected the client's certificate after the handshake.
    pub(super) fn certificate_refusal(&self) -> Option<DialError> {
        let error = self.connection().close_reason()?;
        if is_certificate_rejected_after_handshake(&error) { Some(dial_error(&error)) } else { None }
    }

    async fn open_on(
        connection_state: Arc<ConnectionState>,
        priority: i32,
    ) -> Result<RequestStream, DialError> {
        let (send_stream, receive_stream) =
            connection_state.connection.open_bi().await.map_err(|error| dial_error(&error))?;
        // This fails only for a closed stream, which the first write detects.
        let _ = send_stream.set_priority(priority);
        let state = Arc::new(StreamState::default());
        let write_timeout = None;
        let frame_writer =
            FrameWriter::new(send_stream, connection_state.writer_queue.clone(), write_timeout);
        spawn(Arc::clone(&state).write_frames(frame_writer));
        let frame_reader = FrameReader::new(receive_stream, CHUNK_TIMEOUT, FRAME_BYTES_MAX)
            .with_progress_tracking(Arc::clone(&state.last_progress_at));
        spawn(ReplyReader { state: Arc::clone(&state) }.run(frame_reader));
        Ok(RequestStream {
            inner: Arc::new(Inner {
                connection_state,
                stream_state: state,
                runtime_id: Handle::current().id(),
            }),
        })
    }

    /// Opens another stream on the same connection.
    pub(in crate::quic) async fn open_another(&self, priority: i32) -> Result<RequestStream, DialError> {
        RequestStream::open_on(Arc::clone(&self.inner.connection_state), priority).await
    }

    /// Returns the number of requests whose callers have yet to take their outcomes.
    pub(in crate::quic) fn pending_request_count(&self) -> usize {
        lock(&self.inner.stream_state.pending).replies.len()
    }

    /// Returns the time at which the latest chunk of a long reply arrived.
    pub(super) fn last_progress_at(&self) -> Option<Instant> {
        *lock(&self.inner.stream_state.last_progress_at)
    }

    pub(in crate::quic) fn is_open(&self) -> bool {
        self.connection().close_reason().is_none() && !lock(&self.inner.stream_state.pending).is_closed
    }

    /// Sends a request, and waits for its reply until `deadline`.
    pub(in crate::quic) async fn request(
        &self,
        request: &Request,
        deadline: Instant,
    ) -> Result<Reply, Failure> {
        let state = &*self.inner.stream_state;
        if lock(&state.pending).must_wait_for_space() {
            // Boxing the rare wait keeps the future of each request small.
            Box::pin(timeout_at(deadline, state.wait_for_space()))
                .await
                .map_err(|_elapsed| timeout_failure())?;
        }
        if Handle::current().id() == self.inner.runtime_id {
            return self.send_and_wait(request, Some(deadline)).await;
        }
        // The runtime of the stream may be blocked, or have another clock. So a caller on another one needs its own timer.
        let no_deadline = None;
        Box::pin(timeout_at(deadline, self.send_and_wait(request, no_deadline)))
            .await
            .map_err(|_elapsed| timeout_failure())?
    }

    /// Sends a request, and waits for its reply. The timer of the stream ends the wait at `deadline`.
    async fn send_and_wait(&self, request: &Request, deadline: Option<Instant>) -> Result<Reply, Failure> {
        let state = &*self.inner.stream_state;
        let waker = poll_fn(|context| Poll::Ready(context.waker().clone())).await;
        let id = self.enqueue(request, deadline, waker)?;
        let guard = PendingRequestGuard { state, id };
        // `enqueue` has stored the waker, so the first poll has nothing to do.
        let mut is_first_poll = true;
        let outcome = poll_fn(|context| {
            if core::mem::take(&mut is_first_poll) {
                Poll::Pending
            } else {
                lock(&state.pending).replies.poll(id, context.waker())
            }
        })
        .await;
        // The last poll has removed the request, so the guard has nothing to do.
        core::mem::forget(guard);
        outcome.map_err(|no_reply| match no_reply {
            NoReply::TimedOut => timeout_failure(),
            NoReply::StreamEnded => self.unanswered_failure(),
        })
    }

    /// Returns the failure of a queued request whose stream has ended.
    fn unanswered_failure(&self) -> Failure {
        let close_reason = self.connection().close_reason();
        let has_received_goodbye = lock(&self.inner.stream_state.pending).has_received_goodbye;
        // A node that has rejected the connection has read none of its requests.
        let is_unread_by_node =
            has_received_goodbye || close_reason.as_ref().is_some_and(was_rejected_before_request);
        if is_unread_by_node { self.unread_failure() } else { Failure::Lost(self.loss_reason()) }
    }

    /// Passes a request to the writer, and returns its ID.
    fn enqueue(&self, request: &Request, deadline: Option<Instant>, waker: Waker) -> Result<u64, Failure> {
        let state = &self.inner.stream_state;
        let mut pending = lock(&state.pending);
        if pending.is_closed {
            drop(pending);
            return Err(self.unread_failure());
        }
        pending.last_request_id += 1;
        let id = pending.last_request_id;
        let was_buffer_empty = pending.unwritten_frames.is_empty();
        // A request that exceeds `REQUEST_BYTES_MAX` would make the node close the connection, and so fail all other requests.
        let encode_result = wire::encode_request(id, request, &mut pending.unwritten_frames);
        if let Err(error) = encode_result {
            // Free the memory by which the rejected request has grown the buffer.
            pending.unwritten_frames.shrink_to_fit();
            let WireError::TooLong { length } = error else {
                return Err(Failure::NotSent(error.to_string()));
            };
            return Err(Failure::TooLarge(HEADER_BYTES + length));
        }
        let has_timer_changed = pending.replies.insert(id, deadline, waker);
        drop(pending);
        if has_timer_changed {
            state.timer_changed.notify_one();
        }
        if was_buffer_empty {
            state.frames_queued.notify_one();
        }
        Ok(id)
    }

    /// Returns the failure of a request that the node has not read.
    fn unread_failure(&self) -> Failure {
        match self.certificate_refusal() {
            Some(refusal) => Failure::Refused(refusal.reason),
            None => Failure::NotSent(self.loss_reason()),
        }
    }

    fn loss_reason(&self) -> String {
        match self.connection().close_reason() {
            Some(error) => format!("the connection was lost: {error}"),
            None => "the connection was lost".to_owned(),
        }
    }
}

fn timeout_failure() -> Failure {
    Failure::Lost(TIMEOUT_REASON.to_owned())
}

fn dial_error(error: &ConnectionError) -> DialError {
    DialError { reason: error.to_string(), is_rejected: is_certificate_rejected_after_handshake(error) }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stream_state.close();
    }
}

/// Removes a request from the pending ones if its caller stops waiting.
struct PendingRequestGuard<'a> {
    state: &'a StreamState,
    id: u64,
}

impl Drop for PendingRequestGuard<'_> {
    fn drop(&mut self) {
        lock(&self.state.pending).replies.cancel(self.id);
    }
}

/// Counts a caller as waiting for space until it is dropped.
struct SpaceWaiterGuard<'a>(&'a StreamState);

impl Drop for SpaceWaiterGuard<'_> {
    fn drop(&mut self) {
        lock(&self.0.pending).space_waiter_count -= 1;
    }
}

impl StreamState {
    /// Waits until the buffer has space, behind the callers that wait already.
    async fn wait_for_space(&self) {
        lock(&self.pending).space_waiter_count += 1;
        let _waiter_guard = SpaceWaiterGuard(self);
        let _queue_position = self.space_waiters.lock().await;
        while lock(&self.pending).is_buffer_full() {
            self.space_freed.notified().await;
        }
    }

    /// Refuses further requests, and wakes the writer and the callers that wait for space.
    fn close(&self) {
        lock(&self.pending).is_closed = true;
        self.frames_queued.notify_one();
        self.space_freed.notify_one();
    }

    /// Writes the queued frames in batches, until the stream is closed.
    async fn write_frames(self: Arc<StreamState>, mut writer: FrameWriter) {
        let mut batch = Vec::new();
        let mut is_closed = false;
        while !is_closed {
            self.frames_queued.notified().await;
            {
                let mut pending = lock(&self.pending);
                core::mem::swap(&mut batch, &mut pending.unwritten_frames);
                is_closed = pending.is_closed;
            }
            self.space_freed.notify_one();
            let is_still_open = matches!(writer.write_batch(&mut batch).await, Ok(true));
            if !is_still_open {
                self.close();
                return;
            }
        }
    }
}

/// The task that completes requests. When it ends or is dropped, all waiting calls fail.
struct ReplyReader {
    state: Arc<StreamState>,
}

impl ReplyReader {
    async fn run(self, frame_reader: FrameReader) {
        tokio::select! {
            biased;
            () = self.deliver_replies(frame_reader) => {}
            () = self.expire_requests() => {}
        }
    }

    /// Delivers each reply to its caller, until the stream ends. The replies of one read are delivered together.
    async fn deliver_replies(&self, mut frame_reader: FrameReader) {
        let mut wakers = Vec::new();
        while let Ok(Some(first)) = frame_reader.next().await {
            let is_open = self.deliver_buffered(first, &mut frame_reader, &mut wakers);
            wakers.drain(..).for_each(Waker::wake);
            if !is_open {
                break;
            }
        }
    }

    /// Delivers `first`, and the frames that are already in the reader's buffer. Returns whether more replies may follow.
    fn deliver_buffered(
        &self,
        first: Frame,
        frame_reader: &mut FrameReader,
        wakers: &mut Vec<Waker>,
    ) -> bool {
        let mut pending = lock(&self.state.pending);
        let mut frame = first;
        loop {
            let Frame::Reply { id, reply } = frame else { return false };
            if id == GOODBYE_ID {
                pending.has_received_goodbye = true;
                return false;
            }
            pending.replies.complete(id, reply, wakers);
            match frame_reader.next_buffered() {
                Ok(Some(next_frame)) => frame = next_frame,
                Ok(None) => return true,
                Err(_) => return false,
            }
        }
    }

    /// Ends each request at its deadline. This never returns.
    async fn expire_requests(&self) {
        loop {
            let timer_at = lock(&self.state.pending).replies.timer_at();
            let Some(timer_at) = timer_at else {
                self.state.timer_changed.notified().await;
                continue;
            };
            tokio::select! {
                biased;
                () = self.state.timer_changed.notified() => {}
                () = sleep_until(timer_at) => self.end_requests(|replies, wakers| replies.expire(Instant::now(), wakers)),
            }
        }
    }

    /// Calls `end` with the lock held, and then wakes the callers whose wakers it has collected.
    fn end_requests(&self, end: impl FnOnce(&mut PendingReplies, &mut Vec<Waker>)) {
        let mut wakers = Vec::new();
        end(&mut lock(&self.state.pending).replies, &mut wakers);
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl Drop for ReplyReader {
    fn drop(&mut self) {
        self.state.close();
        self.end_requests(PendingReplies::fail_all);
    }
}

#[cfg(test)]
mod tests {
    use core::task::Context;

    use super::*;

    #[test]
    fn new_caller_does_not_overtake_those_that_wait_for_room() {
        let state = StreamState::default();
        let mut context = Context::from_waker(Waker::noop());
        lock(&state.pending).unwritten_frames.resize(QUEUED_BYTES_MAX, 0);
        let mut callers = [(); 3].map(|()| Box::pin(state.wait_for_space()));
        assert!(callers.iter_mut().all(|caller| caller.as_mut().poll(&mut context).is_pending()));
        lock(&state.pending).unwritten_frames.clear();
        state.space_freed.notify_one();
        let [canceled, others @ ..] = callers;
        drop(canceled);
        for mut caller in others {
            assert!(lock(&state.pending).must_wait_for_space());
            assert!(caller.as_mut().poll(&mut context).is_ready());
        }
        assert!(!lock(&state.pending).must_wait_for_space());
    }
}
