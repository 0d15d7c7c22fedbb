//! The resources of a batch, from its admission to its last reply.

use std::net::Ipv4Addr;
use std::sync::Arc;

use tokio::sync::Semaphore;

use super::*;
use crate::base::id::{ClusterId, LogIndex};
use crate::node::{Caller, Request};
use crate::partition::replicas::exchange::Exchanged;
use crate::quic::connection::quota::{Quota, quota_holder_of};
use crate::raft::{Entry, Position};

const RESERVED_BYTES: usize = SHORT_REPLY_BYTES + 20;

fn reservation_of(capacity: usize) -> Reservation {
    Quota::new(capacity, metrics::Gauge::noop())
        .reservation_for(quota_holder_of(Caller::Client, Ipv4Addr::LOCALHOST.into()))
}

/// Returns the headers of four requests with the IDs 1 to 4, and their permits before the admission.
fn four_requests(bytes_max: usize, requests_max: usize) -> (Vec<RequestHeader>, Permits) {
    let headers = (1..=4).map(|id| RequestHeader { id, reserved_bytes: RESERVED_BYTES }).collect();
    let slots = Arc::new(Semaphore::new(4)).try_acquire_many_owned(4).unwrap();
    (headers, Permits::new(reservation_of(bytes_max), reservation_of(requests_max), slots))
}

/// Returns the bytes, the requests and the slots of the stream that are held.
fn held(permits: &Permits) -> (usize, usize, usize) {
    (permits.memory.amount(), permits.request_count.amount(), permits.stream_slots.num_permits())
}

#[test]
fn batch_is_admitted_up_to_half_of_a_quota() {
    for (bytes_max, requests_max) in [(4 * RESERVED_BYTES, 100), (100 * RESERVED_BYTES, 4)] {
        let (mut headers, mut permits) = four_requests(bytes_max, requests_max);
        let rejections = permits.admit(&mut headers).unwrap();
        assert_eq!((headers.len(), held(&permits)), (2, (2 * RESERVED_BYTES, 2, 2)));
        assert_eq!(rejections.replies, [3, 4].map(|id| (id, Reply::Rejected(Rejection::Busy))));
        assert_eq!(held(&rejections.permits), (0, 0, 2));
    }
}

#[test]
fn replies_return_together_and_take_only_their_own_permits() {
    let (mut headers, mut permits) = four_requests(FRAME_BYTES_MAX, 100);
    assert!(permits.admit(&mut headers).is_none());
    let source = crate::driver::inbox().0.audit_source(Caller::Client.into(), None);
    let audits = headers.iter().map(|_| Some(source.begin_audit(&Request::Status))).collect();
    let (sender, mut receiver) = mpsc::unbounded_channel();
    let mut replier = StreamReplier::new(headers, audits, permits, sender);
    let long = Reply::Answer { applied: LogIndex::default(), answer: vec![0; 5000].into() };

    replier.reply(2, long.clone());
    replier.reply(0, Reply::Expired);
    assert!(receiver.is_empty());
    replier.flush();
    let first = receiver.try_recv().unwrap();
    assert_eq!(held(&first.permits), (long.bulk() + RESERVED_BYTES, 2, 2));
    assert_eq!(first.replies, [(3, long), (1, Reply::Expired)]);

    replier.reply(3, Reply::Expired);
    drop(replier);
    let last = receiver.try_recv().unwrap();
    assert_eq!(last.replies, [(4, Reply::Expired), (2, Reply::Unknown)]);
    assert_eq!(held(&last.permits), (2 * RESERVED_BYTES, 2, 2));
}

#[test]
fn buffer_of_a_long_reply_has_no_capacity_that_the_quota_does_not_count() {
    let entries = vec![Entry::of_command(Position::default(), vec![0; 100_000]); 5];
    let frames = encode_replies(vec![(1, Reply::Entries(entries)), (2, Reply::Expired)]);
    assert!(frames.len() > 500_000);
    assert_eq!(frames.capacity(), frames.len());
}

#[test]
fn reply_that_exceeds_a_frame_only_when_encoded_is_replaced() {
    let longest = Reply::Done { at: Position::default(), answer: vec![0; FRAME_BYTES_MAX].into() };
    let mut frames = encode_replies(vec![(1, longest)])[..].into();
    let replacement = wire::Frame::Reply { id: 1, reply: Reply::Unknown };
    assert_eq!(wire::decode(&mut frames), Ok(wire::Decoded::Frame(replacement)));
}

#[test]
fn dropped_reply_is_a_rejection_only_if_its_request_had_no_effect() {
    let mut memory = reservation_of(0);
    let exchanged = Exchanged { cluster: ClusterId::new(1), mailbox: (None, 1), answers: Vec::new() };
    let done = |length| Reply::Done { at: Position::default(), answer: vec![0; length].into() };
    for write in [done(1), done(FRAME_BYTES_MAX + 1), Reply::from_exchange_reply(&exchanged)] {
        assert_eq!(reserve_or_replace(write, &mut memory, &mut 0), Reply::Unknown);
    }
    let read = Reply::Answer { applied: LogIndex::default(), answer: "value".into() };
    assert_eq!(reserve_or_replace(read, &mut memory, &mut 0), Reply::Rejected(Rejection::Busy));
}
