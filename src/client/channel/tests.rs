//! One channel, whose exchanges are answered by hand.

use super::*;
use crate::base::id::{LeaderEpoch, Offset, PartitionId, TopicId};
use crate::base::rng::Seed;
use crate::base::time::WallSeconds;
use crate::partition::records::OpaqueBatch;
use crate::partition::replica::io::{Acks, Batch};
use crate::partition::replicas::exchange::Question;
use crate::partition::replicas::io::{Answer, Consume, PartitionRequest, Produce};

const NOW: Instant = Instant::ORIGIN;

fn channel(direction: Direction, questions: u32, request: &PartitionRequest) -> Channel {
    let mut channel = Channel::new(direction, Seed::new(1).stream("sessions", 0));
    for number in 0..questions {
        let partition = PartitionId { topic: TopicId::new(1), number };
        let epoch = LeaderEpoch::new(1);
        let payload = (direction == Direction::Write)
            .then(|| Payload::Opaque(OpaqueBatch::new(1, 1, vec![0; 100_000])));
        channel.submit(Addressed { partition, epoch, question: Question::Plain(request.clone()) }, payload);
    }
    channel
}

fn idle_read() -> PartitionRequest {
    PartitionRequest::Consume(Consume {
        from: Offset::default(),
        bytes: 1000,
        wait: LONG_POLL_WAIT,
        from_anybody: false,
    })
}

fn sent(channel: &mut Channel) -> Vec<u64> {
    core::iter::from_fn(|| channel.next_exchange(NOW)).map(|(number, _)| number).collect()
}

fn empty(mailbox: u64) -> Reply {
    Reply::from_exchange_reply(&Exchanged {
        cluster: ClusterId::new(1),
        mailbox: (None, mailbox),
        answers: Vec::new(),
    })
}

#[test]
fn idle_reads_of_5000_partitions_hold_one_exchange() {
    let mut channel = channel(Direction::Read, 5000, &idle_read());
    let mut held = VecDeque::from(sent(&mut channel));
    for _ in 0..20 {
        channel.handle_exchange_result(NOW, held.pop_front().unwrap(), Ok(empty(1)));
        held.extend(sent(&mut channel));
    }
    assert_eq!((held.len(), channel.open_questions.len(), channel.pop_outcome()), (1, 5000, None));
}

/// Returns a reply with this many bytes of records for one question.
fn full(tag: u64, bytes: usize) -> Reply {
    let first = Offset::default();
    let epoch = LeaderEpoch::new(1);
    let records = vec![0; bytes].into();
    let batch = Batch { first, epoch, count: 1, stamp: None, time: WallSeconds::UNKNOWN, records };
    let answers = vec![(tag, Ok(Answer::Consumed { high_watermark: batch.end(), batches: vec![batch] }))];
    Reply::from_exchange_reply(&Exchanged { cluster: ClusterId::new(1), mailbox: (None, 1), answers })
}

#[test]
fn full_reply_opens_the_window_until_the_node_has_no_more_records() {
    let mut channel = channel(Direction::Read, 64, &idle_read());
    let first = sent(&mut channel);
    assert_eq!(first.len(), 1);
    channel.handle_exchange_result(NOW, first[0], Ok(full(1, channel.window_bytes() / CHUNKS_PER_WINDOW)));
    let polls = sent(&mut channel);
    assert_eq!(polls.len(), CHUNKS_PER_WINDOW);
    for number in polls {
        channel.handle_exchange_result(NOW, number, Ok(empty(1)));
    }
    assert_eq!(sent(&mut channel).len(), 1);
}

#[test]
fn one_short_reply_after_a_long_one_does_not_add_polls() {
    let mut channel = channel(Direction::Read, 64, &idle_read());
    let first = sent(&mut channel);
    channel.handle_exchange_result(NOW, first[0], Ok(full(1, 1_000_000)));
    let polls = sent(&mut channel);
    assert_eq!(polls.len(), 2);
    channel.handle_exchange_result(NOW, polls[0], Ok(full(2, 200_000)));
    assert_eq!(sent(&mut channel).len(), 1);
}

#[test]
fn batches_of_all_partitions_share_one_window() {
    let produce = Produce {
        acks: Acks::All,
        timeout: LONG_POLL_WAIT,
        count: 1,
        stamp: None,
        records: Default::default(),
    };
    let mut channel = channel(Direction::Write, 64, &PartitionRequest::Produce(produce));
    let first = sent(&mut channel);
    assert_eq!(first.len(), 3);
    assert!(channel.next_exchange(NOW + Duration::from_secs(3600)).is_none(), "time alone sends nothing");
    channel.handle_exchange_result(NOW, first[0], Ok(empty(1)));
    assert_eq!(sent(&mut channel).len(), 2);
    assert!(channel.withdraw(64) && !channel.withdraw(1), "only the last one is certainly unsent");
}

#[test]
fn lost_reply_or_new_mailbox_fails_all_open_questions() {
    for outcome in [Ok(empty(2)), Ok(Reply::Unknown), Err(Failure::NotSent(String::new()))] {
        let mut channel = channel(Direction::Read, 3, &idle_read());
        for outcome in [Ok(empty(1)), Ok(Reply::Rejected(Rejection::Busy)), outcome] {
            assert_eq!(channel.pop_outcome(), None);
            let (number, _) = channel.next_exchange(NOW + LONG_POLL_WAIT).unwrap();
            channel.handle_exchange_result(NOW, number, outcome);
        }
        let lost = core::iter::from_fn(|| channel.pop_outcome())
            .filter(|(_, (_, it))| matches!(it, Err(Failure::Lost(_))));
        assert_eq!(lost.count(), 3);
    }
}

#[test]
fn queued_questions_fail_if_the_node_is_unreachable() {
    let mut channel = channel(Direction::Read, 3, &idle_read());
    let failure = Failure::NotSent("no connection".to_owned());
    channel.fail_queued(&failure);
    let outcomes: Vec<_> =
        core::iter::from_fn(|| channel.pop_outcome()).map(|(_, outcome)| outcome).collect();
    assert_eq!(outcomes, vec![(None, Err(failure)); 3]);
    assert!(sent(&mut channel).is_empty());
}

#[test]
fn small_exchanges_of_a_producer_are_limited_in_number() {
    let mut channel = channel(Direction::Write, 0, &PartitionRequest::Offsets);
    let partition = PartitionId { topic: TopicId::new(1), number: 0 };
    let epoch = LeaderEpoch::new(1);
    let mut in_flight = Vec::new();
    for _ in 0..=WRITE_EXCHANGES_MAX {
        let question = Question::Plain(PartitionRequest::Offsets);
        channel.submit(Addressed { partition, epoch, question }, None);
        in_flight.extend(sent(&mut channel));
    }
    assert_eq!(in_flight.len(), WRITE_EXCHANGES_MAX);
    channel.handle_exchange_result(NOW, in_flight[0], Ok(empty(1)));
    assert_eq!(sent(&mut channel).len(), 1);
}

#[test]
fn opaque_batch_is_never_shortened() {
    let mut payload = Payload::Opaque(OpaqueBatch::new(3, 3, vec![0; 10]));
    payload.keep_last(1);
    assert_eq!((payload.count(), payload.bytes()), (3, 10));
}
