//! The way of replies from the node to a stream, and the resources that a request holds until its reply is written.
//!
//! The node's task collects the replies to a batch of requests in a [`StreamReplier`]. Those that are ready together go to the
//! stream's task as one [`ReplyBatch`], which is encoded into one buffer and written at once.

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc};

use crate::base::primitives::to_u64;
use crate::driver::audit::AuditedRequest;
use crate::driver::batch::Replier;
use crate::node::{Rejection, Reply};
use crate::partition::replicas::io::Answer as PartitionResponse;
use crate::quic::connection::quota::Reservation;
use crate::quic::connection::{BULK_PRIORITY, CloseReason, FrameWriter};
use crate::wire::{self, FRAME_BYTES_MAX, HEADER_BYTES};

/// Memory that is reserved for the reply while its request is in progress, in bytes. It guarantees room for the reply
/// to a write.
pub(super) const SHORT_REPLY_BYTES: usize = 1024;
/// Reserved memory at which replies go to the stream without waiting for others. Their permits are released only together.
const REPLY_BATCH_BYTES: usize = 64 * 1024;

/// What a stream remembers of a request until it has the reply.
#[derive(Clone, Copy)]
pub(super) struct RequestHeader {
    /// ID of the request on its stream.
    pub(super) id: u64,
    /// Memory for the request and a short reply.
    pub(super) reserved_bytes: usize,
}

/// The resources of some requests in progress on one stream. Dropping this releases them.
pub(super) struct Permits {
    /// Memory for the requests, and then for their replies.
    memory: Reservation,
    /// Counts the requests against a quota for the whole node.
    request_count: Reservation,
    /// Counts the requests against the limit of their stream.
    stream_slots: OwnedSemaphorePermit,
}

impl Permits {
    /// `memory` has what was reserved to read the first request, and `request_count` is empty.
    pub(super) fn new(
        memory: Reservation,
        request_count: Reservation,
        stream_slots: OwnedSemaphorePermit,
    ) -> Permits {
        Permits { memory, request_count, stream_slots }
    }

    /// Reserves the resources of one request after the other. Removes the first that does not fit and all after it from `headers`,
    /// and returns their rejections.
    pub(super) fn admit(&mut self, headers: &mut Vec<RequestHeader>) -> Option<ReplyBatch> {
        let counted = self.request_count.try_grow_each(headers.iter().map(|_| 1));
        let mut bytes_of_first = self.memory.amount();
        let missing_bytes =
            |header: &RequestHeader| header.reserved_bytes - core::mem::take(&mut bytes_of_first);
        let admitted = self.memory.try_grow_each(headers[..counted].iter().map(missing_bytes));
        if admitted == headers.len() {
            return None;
        }
        drop(self.request_count.split(counted - admitted));
        let replies: Vec<_> =
            headers.drain(admitted..).map(|header| (header.id, Reply::Rejected(Rejection::Busy))).collect();
        // A rejection is short, and holds only its slot of the stream.
        let permits =
            Permits::new(self.memory.split(0), self.request_count.split(0), self.split_slots(replies.len()));
        Some(ReplyBatch { replies, permits })
    }

    /// Moves the resources of `request_count` requests, which have `bytes` of memory, into separate permits.
    fn split(&mut self, request_count: usize, bytes: usize) -> Permits {
        Permits::new(
            self.memory.split(bytes),
            self.request_count.split(request_count),
            self.split_slots(request_count),
        )
    }

    fn split_slots(&mut self, count: usize) -> OwnedSemaphorePermit {
        self.stream_slots.split(count).expect("each request has a slot")
    }
}

/// Replies that are written together, and the resources that they hold until then.
pub(super) struct ReplyBatch {
    /// Each reply, with the ID of its request.
    replies: Vec<(u64, Reply)>,
    permits: Permits,
}

/// Collects the replies to a batch of requests. When it is dropped, each request without one gets [`Reply::Unknown`].
pub(super) struct StreamReplier {
    headers: Vec<RequestHeader>,
    /// The audit of each request. It is `None` once the request has its reply.
    audits: Vec<Option<AuditedRequest>>,
    /// The resources of the requests whose replies have not gone to the stream.
    permits: Permits,
    ready_replies: Vec<(u64, Reply)>,
    /// The part of the reserved memory that belongs to `ready_replies`.
    ready_bytes: usize,
    reply_sender: mpsc::UnboundedSender<ReplyBatch>,
}

impl StreamReplier {
    pub(super) fn new(
        headers: Vec<RequestHeader>,
        audits: Vec<Option<AuditedRequest>>,
        permits: Permits,
        reply_sender: mpsc::UnboundedSender<ReplyBatch>,
    ) -> StreamReplier {
        StreamReplier { headers, audits, permits, ready_replies: Vec::new(), ready_bytes: 0, reply_sender }
    }

    fn push(&mut self, index: usize, reply: Reply) {
        let RequestHeader { id, mut reserved_bytes } = self.headers[index];
        let reply = reserve_or_replace(reply, &mut self.permits.memory, &mut reserved_bytes);
        if self.ready_replies.is_empty() {
            self.ready_replies.reserve_exact(self.permits.stream_slots.num_permits());
        }
        self.ready_replies.push((id, reply));
        self.ready_bytes += reserved_bytes;
    }
}

impl Replier for StreamReplier {
    fn reply(&mut self, index: usize, reply: Reply) {
        let Some(audit) = self.audits[index].take() else { return };
        audit.log_reply(&reply);
        self.push(index, reply);
        if self.ready_bytes >= REPLY_BATCH_BYTES {
            self.flush();
        }
    }

    fn flush(&mut self) {
        if self.ready_replies.is_empty() {
            return;
        }
        let replies = core::mem::take(&mut self.ready_replies);
        let permits = self.permits.split(replies.len(), core::mem::take(&mut self.ready_bytes));
        // This fails if the stream has ended.
        let _ = self.reply_sender.send(ReplyBatch { replies, permits });
    }
}

impl Drop for StreamReplier {
    fn drop(&mut self) {
        for index in 0..self.audits.len() {
            // Dropping the audit of a privileged request logs an unknown result.
            if self.audits[index].take().is_some() {
                self.push(index, Reply::Unknown);
            }
        }
        self.flush();
    }
}

/// Writes replies until the reader has ended and every request has its reply.
///
/// Returns whether the stream is still open. If it is closed earlier, the remaining replies are not written.
pub(super) async fn write_replies(
    writer: &mut FrameWriter,
    reply_receiver: &mut mpsc::UnboundedReceiver<ReplyBatch>,
) -> Result<bool, CloseReason> {
    let mut has_bulk_priority = false;
    // Replies hold their permits until they are written. Only then may further requests be read.
    while let Some(ReplyBatch { replies, mut permits }) = reply_receiver.recv().await {
        // An *exchange* bundles the partition requests of a producer or consumer, which are bulk traffic. Once a stream has
        // carried the reply to an exchange, it yields to all other streams.
        if !has_bulk_priority && replies.iter().any(|(_id, reply)| reply.is_exchange_reply()) {
            has_bulk_priority = true;
            let _ = writer.stream.set_priority(BULK_PRIORITY);
        }
        // Replies are encoded here, because encoding a long one in the node's task would delay its heartbeats.
        let frames = Bytes::from(encode_replies(replies));
        // The frames are slightly longer than their payloads. They are sent even if the quota cannot cover the difference.
        if let Some(excess_bytes) = frames.len().checked_sub(permits.memory.amount()) {
            permits.memory.try_grow(excess_bytes);
        }
        let is_stream_open = writer.write(frames).await?;
        if !is_stream_open {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Changes the part of `memory` that a request holds, `reserved_bytes`, to the size of its reply. Returns the reply, or a short
/// replacement if it does not fit.
fn reserve_or_replace(reply: Reply, memory: &mut Reservation, reserved_bytes: &mut usize) -> Reply {
    // `bulk` estimates the size of the payload.
    let payload_bytes = reply.bulk();
    if payload_bytes > FRAME_BYTES_MAX {
        return replacement_for_oversized(&reply, payload_bytes);
    }
    if memory.try_resize_part(reserved_bytes, payload_bytes.max(SHORT_REPLY_BYTES)) {
        return reply;
    }
    metrics::counter!("rivven_answers_dropped_total").increment(1);
    // A rejection is short, and tells the caller that its request had no effect. So it is sent even without a reservation.
    if matches!(reply, Reply::Rejected(_)) {
        return reply;
    }
    if is_reply_to_read(&reply) { Reply::Rejected(Rejection::Busy) } else { Reply::Unknown }
}

/// Returns the replacement for a reply that exceeds the size of a frame.
fn replacement_for_oversized(reply: &Reply, reply_bytes: usize) -> Reply {
    if is_reply_to_read(reply) {
        // A retry would fail in the same way, so the caller gets the reason.
        return Reply::Rejected(Rejection::TooLarge {
            length: to_u64(reply_bytes),
            limit: to_u64(FRAME_BYTES_MAX),
        });
    }
    // The command was executed, and `Rejected` would mean that it was not.
    Reply::Unknown
}

/// Encodes replies as frames. One that exceeds the size of a frame is replaced.
fn encode_replies(mut replies: Vec<(u64, Reply)>) -> Vec<u8> {
    let mut total_bytes = 0;
    for (id, reply) in &mut replies {
        let mut body_bytes = wire::reply_body_bytes(*id, reply);
        if body_bytes > FRAME_BYTES_MAX {
            *reply = replacement_for_oversized(reply, body_bytes);
            body_bytes = wire::reply_body_bytes(*id, reply);
        }
        total_bytes += HEADER_BYTES + body_bytes;
    }
    // A buffer that doubles would take more memory than the quota counts.
    let mut frames = Vec::with_capacity(total_bytes);
    for (id, reply) in &replies {
        wire::encode_reply(*id, reply, &mut frames).expect("its length is checked");
    }
    frames
}

/// Returns whether a reply belongs to a request without side effects, which the caller can safely retry.
///
/// `Answer` is the reply to a query, `Told` to a partition request, `Followed` to a metadata watch, and `Ordered` to a
/// metadata command.
fn is_reply_to_read(reply: &Reply) -> bool {
    match reply {
        // The reply to an exchange, which bundles partition requests, may also carry the responses to writes.
        Reply::Answer { .. } if reply.is_exchange_reply() => false,
        Reply::Answer { .. }
        | Reply::Metadata { .. }
        | Reply::Followed { .. }
        | Reply::Entries(_)
        | Reply::Status(_)
        | Reply::Members(_)
        | Reply::Explained(_)
        | Reply::Told(Ok(PartitionResponse::Consumed { .. } | PartitionResponse::Offsets { .. })) => true,
        Reply::Done { .. }
        | Reply::Rejected(_)
        | Reply::Unknown
        | Reply::Opened { .. }
        | Reply::Expired
        | Reply::HandedOver { .. }
        | Reply::Ordered { .. }
        | Reply::Told(Ok(PartitionResponse::Produced { .. }) | Err(_))
        | Reply::Recorded { .. } => false,
    }
}

#[cfg(test)]
mod tests;
