//! Serves one stream of requests: reads them in batches, admits them within the quotas, and passes them to the node.
//!
//! A batch has the requests that one read of the stream has completed, so no request waits for another.

use std::sync::Arc;

use quinn::{RecvStream, SendStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::goodbye::GoodbyeSignal;
use super::replies::{Permits, ReplyBatch, RequestHeader, SHORT_REPLY_BYTES, StreamReplier, write_replies};
use super::windows::ConnectionWindows;
use crate::base::primitives::{saturating_u32, to_u64};
use crate::driver::Handle;
use crate::driver::audit::RequestSource;
use crate::driver::batch::{Replier, RequestBatch};
use crate::driver::recorder::{Trigger, Written};
use crate::node::protocol::request::Direction;
use crate::node::{Rejection, Reply, Request};
use crate::quic::ConnectionLimits;
use crate::quic::connection::quota::{Quota, QuotaHolder, Reservation};
use crate::quic::connection::{CloseReason, FrameReader, FrameWriter, GOODBYE_ID, WriterQueue};
use crate::quic::task::spawn;
use crate::wire::{Frame, REQUEST_BYTES_MAX};

/// Maximum number of requests in a batch. It is low, because one long poll keeps the bookkeeping of its whole batch in memory.
const BATCH_LENGTH_MAX: usize = 64;

/// Serves the requests that arrive over one connection.
#[derive(Clone)]
pub(super) struct RequestServer {
    pub(super) node: Handle,
    /// The caller and its address, as the audit log names them.
    pub(super) audit_source: Arc<RequestSource>,
    /// The key under which the quotas count this caller.
    pub(super) quota_holder: QuotaHolder,
    pub(super) limits: ConnectionLimits,
    /// Flight recorder, if this caller may request a recording.
    pub(super) recorder: Option<Trigger>,
    pub(super) memory_quota: Arc<Quota>,
    pub(super) consumer_quota: Arc<Quota>,
    pub(super) request_quota: Arc<Quota>,
    pub(super) shutdown_signal: GoodbyeSignal,
    /// Ends the streams when the peer is no longer trusted.
    pub(super) access_lost: GoodbyeSignal,
    /// Makes the reply streams of this connection take turns.
    pub(super) writer_queue: WriterQueue,
    /// The connection's flow control windows. `None` for a node, whose windows are always wide.
    pub(super) windows: Option<ConnectionWindows>,
}

/// Who serves a request, and which quota counts it. All requests of a batch have the same class.
#[derive(Clone, Copy, Eq, PartialEq)]
enum Class {
    /// A request of a consumer, which has a separate quota.
    Consumer,
    /// A request for a flight recording, which does not go to the node. It is alone in its batch.
    Recording,
    Other,
}

/// Requests that were read, and are yet to be admitted.
struct Received {
    class: Class,
    headers: Vec<RequestHeader>,
    requests: Vec<Request>,
    /// The memory that was reserved to read the first request. The others are too short to need any.
    memory: Reservation,
}

impl RequestServer {
    /// Serves the requests of one stream until the stream ends and all of them have their replies.
    pub(super) async fn serve_stream(
        self,
        reply_stream: SendStream,
        request_stream: RecvStream,
    ) -> Result<(), CloseReason> {
        let (reply_sender, mut reply_receiver) = mpsc::unbounded_channel();
        let frame_timeout = self.limits.frame_timeout;
        let frame_reader = FrameReader::new(request_stream, frame_timeout, REQUEST_BYTES_MAX);
        let mut writer = FrameWriter::new(reply_stream, self.writer_queue.clone(), Some(frame_timeout));
        // Both futures below borrow the signals, so they are cloned before `self` moves into the first.
        let shutdown_signal = &self.shutdown_signal.clone();
        let access_lost = &self.access_lost.clone();
        // Each signal waits for this stream as long as its permit is held.
        let _goodbye_permits = [shutdown_signal.register_stream(), access_lost.register_stream()];
        let read_half = async move {
            tokio::select! {
                biased;
                () = access_lost.raised() => Ok(()),
                result = self.read_requests(frame_reader, reply_sender) => result,
                () = shutdown_signal.raised() => Ok(()),
            }
        };
        let write_half = async move {
            let is_stream_open = write_replies(&mut writer, &mut reply_receiver).await?;
            if !is_stream_open {
                return Ok(());
            }
            let reply_stream = &mut writer.stream;
            if shutdown_signal.is_raised() || access_lost.is_raised() {
                // Tell the caller that its requests without a reply were never read.
                let goodbye = Frame::Reply { id: GOODBYE_ID, reply: Reply::Rejected(Rejection::Halted) };
                let _ = reply_stream.write_chunk(goodbye.encode().expect("it is short")).await;
                let _ = reply_stream.finish();
                // This returns when the caller has acknowledged the whole stream.
                let _ = reply_stream.stopped().await;
            }
            let _ = reply_stream.finish();
            Ok(())
        };
        tokio::try_join!(read_half, write_half)?;
        Ok(())
    }

    /// Reads and dispatches requests until either direction of the stream ends. Pauses at the stream's limit of requests.
    ///
    /// Replies in `reply_sender` hold their permits, so that queue is bounded as well.
    async fn read_requests(
        self,
        frame_reader: FrameReader,
        reply_sender: mpsc::UnboundedSender<ReplyBatch>,
    ) -> Result<(), CloseReason> {
        let mut frame_reader =
            frame_reader.with_reservation(self.memory_quota.reservation_for(self.quota_holder));
        let stream_slots = Arc::new(Semaphore::new(self.limits.requests_per_stream_max));
        // A request that was decoded, but did not belong to the previous batch.
        let mut left_over = None;
        loop {
            // At the stream's limit, this waits until a reply is written. It also yields to other tasks now and then.
            let mut slots = tokio::select! {
                biased;
                slot = Arc::clone(&stream_slots).acquire_owned() => slot.expect("the semaphore is never closed"),
                () = reply_sender.closed() => return Ok(()),
            };
            if reply_sender.is_closed() {
                return Ok(());
            }
            let first = match left_over.take() {
                Some(first) => first,
                None => match frame_reader.next().await? {
                    Some(frame) => expect_request(frame, &frame_reader)?,
                    None => return Ok(()),
                },
            };
            let length_max =
                BATCH_LENGTH_MAX.min(self.node.batch_length_max()).min(1 + stream_slots.available_permits());
            let received = self.collect_batch(first, &mut frame_reader, length_max, &mut left_over)?;
            let further_slots =
                Arc::clone(&stream_slots).try_acquire_many_owned(saturating_u32(received.requests.len() - 1));
            slots.merge(further_slots.expect("only this task acquires slots"));
            self.dispatch(received, slots, &reply_sender).await;
        }
    }

    /// Returns `first` and the requests of its class that are already in the reader's buffer. One of another class becomes `left_over`.
    fn collect_batch(
        &self,
        (header, request): (RequestHeader, Request),
        frame_reader: &mut FrameReader,
        length_max: usize,
        left_over: &mut Option<(RequestHeader, Request)>,
    ) -> Result<Received, CloseReason> {
        let class = self.class_of(&request);
        let memory = frame_reader.take_last_reservation().expect("the reader was given a reservation");
        // The requests of a stream usually have similar lengths.
        let expected_length =
            length_max.min(1 + frame_reader.buffered_bytes() / frame_reader.last_frame_bytes());
        let mut headers = Vec::with_capacity(expected_length);
        let mut requests = Vec::with_capacity(expected_length);
        headers.push(header);
        requests.push(request);
        while class != Class::Recording
            && requests.len() < length_max
            && let Some(frame) = frame_reader.next_buffered()?
        {
            let (header, request) = expect_request(frame, frame_reader)?;
            if self.class_of(&request) != class {
                *left_over = Some((header, request));
                break;
            }
            headers.push(header);
            requests.push(request);
        }
        Ok(Received { class, headers, requests, memory })
    }

    fn class_of(&self, request: &Request) -> Class {
        if request.direction() == Some(Direction::Read) {
            Class::Consumer
        } else if matches!(request, Request::Record) && self.recorder.is_some() {
            Class::Recording
        } else {
            Class::Other
        }
    }

    /// Passes on the requests that fit into the quotas, and rejects the rest as busy.
    async fn dispatch(
        &self,
        received: Received,
        stream_slots: OwnedSemaphorePermit,
        reply_sender: &mpsc::UnboundedSender<ReplyBatch>,
    ) {
        let Received { class, mut headers, mut requests, memory } = received;
        if let Some(windows) = &self.windows
            && requests.iter().any(Request::is_of_records)
        {
            windows.widen_if_needed();
        }
        let quota = if class == Class::Consumer { &self.consumer_quota } else { &self.request_quota };
        let mut permits = Permits::new(memory, quota.reservation_for(self.quota_holder), stream_slots);
        if let Some(rejections) = permits.admit(&mut headers) {
            let _ = reply_sender.send(rejections);
            requests.truncate(headers.len());
        }
        if requests.is_empty() {
            return;
        }
        let mut audits = Vec::with_capacity(requests.len());
        for request in &requests {
            let mut audit = self.audit_source.begin_audit(request);
            self.node.look_up_topics(&mut audit, request).await;
            audits.push(Some(audit));
        }
        let make_replier = || Box::new(StreamReplier::new(headers, audits, permits, reply_sender.clone()));
        if class == Class::Recording
            && let Some(recorder) = &self.recorder
        {
            spawn(write_recording(recorder.clone(), make_replier()));
            return;
        }
        let sender = self.audit_source.sender;
        self.node
            .submit_batch(requests.len(), || RequestBatch { sender, requests, replier: make_replier() })
            .await;
    }
}

/// Unpacks the frame that `frame_reader` has just returned.
fn expect_request(frame: Frame, frame_reader: &FrameReader) -> Result<(RequestHeader, Request), CloseReason> {
    match frame {
        Frame::Request { id, request } => Ok((
            RequestHeader { id, reserved_bytes: frame_reader.last_frame_bytes() + SHORT_REPLY_BYTES },
            request,
        )),
        Frame::Message(_) => Err(CloseReason::Misplaced("message")),
        Frame::Reply { .. } => Err(CloseReason::Misplaced("reply")),
    }
}

/// Writes the recording to a file, and replies with the path.
async fn write_recording(recorder: Trigger, mut replier: Box<StreamReplier>) {
    let reply = match recorder.write().await {
        Ok(Written { path, steps, bytes }) => {
            Reply::Recorded { path: path.display().to_string(), steps: to_u64(steps), bytes }
        }
        Err(error) => Reply::Rejected(Rejection::NotRecorded(error.to_string())),
    };
    replier.reply(0, reply);
}
