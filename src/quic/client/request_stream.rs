//! One request stream to one node. Requests are numbered and are answered in any order.

use core::time::Duration;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Bytes;
use quinn::Connection;
use tokio::sync::{mpsc, oneshot};

use crate::client::Failure;
use crate::node::{Reply, Request};
use crate::quic::connection::trust::Trusted;
use crate::quic::connection::{
    FrameReader, FrameWriter, GOODBYE_ID, Turns, was_rejected_before_request, was_rejected_for_certificate,
};
use crate::wire::{FRAME_BYTES_MAX, Frame, HEADER_BYTES, REQUEST_BYTES_MAX, WireError};

/// Maximum number of requests that wait to be written to one stream. Beyond it, callers wait.
const FRAMES_QUEUED_MAX: usize = 256;
/// Time limit for receiving the next piece of an answer that has begun.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);

/// One request stream to one node. A separate task writes to it, so a caller that gives up in the middle of a frame
/// does not leave half a frame in the stream.
#[derive(Clone)]
pub(in crate::quic) struct RequestStream {
    connection: Connection,
    turns: Turns,
    frames: mpsc::Sender<Bytes>,
    waiting: Arc<Mutex<PendingRequests>>,
    /// Ends the task that watches the node's certificate, which would keep an unused connection open.
    _held: Option<Arc<oneshot::Sender<()>>>,
}

/// Requests that wait for their answers.
#[derive(Default)]
struct PendingRequests {
    /// Whether the stream is lost, so that no answer will come.
    is_lost: bool,
    /// Whether the node has announced that it has not read the requests that it has not answered.
    has_goodbye: bool,
    last_id: u64,
    answers: BTreeMap<u64, oneshot::Sender<Reply>>,
}

impl RequestStream {
    pub(in crate::quic) async fn open(
        connection: Connection,
        mut node: Trusted,
    ) -> Result<RequestStream, String> {
        let stream = RequestStream::open_with(connection.clone(), Turns::default(), 0).await?;
        let (held, dropped) = oneshot::channel();
        tokio::spawn(async move {
            tokio::select! {
                biased;
                _ = dropped => {}
                _ = connection.closed() => {}
                reason = node.lost() => reason.close(&connection),
            }
        });
        Ok(RequestStream { _held: Some(Arc::new(held)), ..stream })
    }

    async fn open_with(connection: Connection, turns: Turns, priority: i32) -> Result<RequestStream, String> {
        let (stream, replies) = connection.open_bi().await.map_err(|error| error.to_string())?;
        let _ = stream.set_priority(priority);
        let waiting = Arc::new(Mutex::new(PendingRequests::default()));
        let (frames, queue) = mpsc::channel(FRAMES_QUEUED_MAX);
        tokio::spawn(write_frames(FrameWriter::new(stream, turns.clone(), None), queue));
        tokio::spawn(deliver(
            FrameReader::new(replies, ANSWER_TIMEOUT, FRAME_BYTES_MAX),
            Arc::clone(&waiting),
        ));
        Ok(RequestStream { connection, turns, frames, waiting, _held: None })
    }

    /// Opens another stream on the same connection.
    pub(in crate::quic) async fn open_another(&self, priority: i32) -> Result<RequestStream, String> {
        RequestStream::open_with(self.connection.clone(), self.turns.clone(), priority).await
    }

    /// Returns the number of requests that wait for an answer.
    pub(in crate::quic) fn waiting(&self) -> usize {
        lock(&self.waiting).answers.len()
    }

    pub(in crate::quic) fn is_open(&self) -> bool {
        self.connection.close_reason().is_none() && !lock(&self.waiting).is_lost
    }

    pub(in crate::quic) async fn ask(&self, request: Request) -> Result<Reply, Failure> {
        let (answer, answered) = oneshot::channel();
        let pending = {
            let mut waiting = lock(&self.waiting);
            if waiting.is_lost {
                return Err(self.unsent());
            }
            waiting.last_id += 1;
            let id = waiting.last_id;
            waiting.answers.insert(id, answer);
            PendingRequest { waiting: &self.waiting, id }
        };
        // A node closes the connection on a longer request, and all other requests on it would be lost.
        let frame = match (Frame::Request { id: pending.id, request }).encode() {
            Ok(frame) if frame.len() <= HEADER_BYTES + REQUEST_BYTES_MAX => frame,
            Ok(frame) => return Err(Failure::TooLarge(frame.len())),
            Err(WireError::TooLong { length }) => return Err(Failure::TooLarge(length)),
            Err(error) => return Err(Failure::NotSent(error.to_string())),
        };
        let sent = self.frames.send(frame).await;
        sent.map_err(|_| self.unsent())?;
        answered.await.map_err(|_| {
            let closed = self.connection.close_reason();
            let is_unread =
                lock(&self.waiting).has_goodbye || closed.as_ref().is_some_and(was_rejected_before_request);
            if is_unread { self.unsent() } else { Failure::Lost(self.why_lost()) }
        })
    }

    /// Returns the failure of a request that the node has not read.
    fn unsent(&self) -> Failure {
        let is_refused = self.connection.close_reason().as_ref().is_some_and(was_rejected_for_certificate);
        if is_refused { Failure::Refused(self.why_lost()) } else { Failure::NotSent(self.why_lost()) }
    }

    fn why_lost(&self) -> String {
        match self.connection.close_reason() {
            Some(error) => format!("the connection was lost: {error}"),
            None => "the connection was lost".to_owned(),
        }
    }
}

/// Entry of a request in [`Waiting`]. It is removed when the caller stops waiting.
struct PendingRequest<'a> {
    waiting: &'a Mutex<PendingRequests>,
    id: u64,
}

impl Drop for PendingRequest<'_> {
    fn drop(&mut self) {
        lock(self.waiting).answers.remove(&self.id);
    }
}

async fn write_frames(mut stream: FrameWriter, mut queue: mpsc::Receiver<Bytes>) {
    while let Some(frame) = queue.recv().await {
        if stream.write(frame).await != Ok(true) {
            return;
        }
    }
}

fn lock(waiting: &Mutex<PendingRequests>) -> MutexGuard<'_, PendingRequests> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Delivers each reply to its caller. When the stream ends, all waiting calls fail.
async fn deliver(mut replies: FrameReader, waiting: Arc<Mutex<PendingRequests>>) {
    while let Ok(Some(Frame::Reply { id, reply })) = replies.next().await {
        if id == GOODBYE_ID {
            lock(&waiting).has_goodbye = true;
            break;
        }
        let answer = lock(&waiting).answers.remove(&id);
        if let Some(answer) = answer {
            let _ = answer.send(reply);
        }
    }
    let mut waiting = lock(&waiting);
    waiting.is_lost = true;
    waiting.answers.clear();
}
