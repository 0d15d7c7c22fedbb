//! The other replica, whose fetches and responses need not agree with any log.

use rivven_cluster::id::{LeaderEpoch, NodeId, Offset};
use rivven_cluster::partition::log::What;
use rivven_cluster::partition::records;
use rivven_cluster::partition::replica::io::{Answer, Batch, Fetch, Fetched};
use rivven_cluster::partition::replicas::io::{Delivery, Message, Output};

use super::{Mark, NODE_UNDER_TEST, PEER, World};

/// The offset of a fetch that asks only for the start of the log.
const LOG_START_QUERY_OFFSET: Offset = Offset::new(u64::MAX);

impl World {
    /// Draws an offset in or next to the log, which may be inside a batch.
    pub(super) fn random_offset_near_log(&mut self) -> Offset {
        let lowest_offset = self.log.start.value().saturating_sub(1);
        Offset::new(lowest_offset).plus(self.rng.below(self.log.end.value() - lowest_offset + 2))
    }

    /// Sends a fetch to the node, rarely in the node's own name.
    pub(super) fn send_fetch_to_node(&mut self) {
        let fetch_offset = if self.rng.chance(1, 3) { self.log.end } else { self.random_offset_near_log() };
        let previous_offset = fetch_offset.value().checked_sub(1).map(Offset::new);
        let previous_batch = previous_offset.and_then(|offset| self.log.batch_at(offset));
        let last_epoch = previous_batch.map(|batch| batch.epoch);
        let from = if self.rng.chance(1, 20) { NODE_UNDER_TEST } else { PEER };
        let leader_epoch = self.replica().view().partition.leader_epoch;
        let known_high_watermark = self.random_offset_near_log();
        let knows = (known_high_watermark, self.log.start);
        let fetch =
            Fetch { session: self.node_epoch(from), leader_epoch, at: fetch_offset, last_epoch, knows };
        self.print_event(&fetch);
        self.replicas.handle_message(self.now, from, Message::Fetch(vec![(self.partition, fetch)]));
    }

    /// Checks that only the peer gets records, and that they are those of the log from its offset on.
    pub(super) fn check_message(&self, to: NodeId, message: &Message) {
        let Message::Fetched(deliveries) = message else { return };
        for delivery in deliveries {
            let mut next_offset = delivery.fetched.fetch.at;
            for batch in &delivery.records {
                assert_eq!((to, batch.first), (PEER, next_offset), "a response does not fit its fetch");
                assert_eq!(
                    Some(batch),
                    self.log.batch_at(next_offset),
                    "a follower got a batch that is not in the log"
                );
                next_offset = batch.end();
            }
        }
    }

    /// Responds to the node's fetch, if it has one.
    pub(super) fn respond_to_fetch(&mut self) {
        let Some((_, fetch)) = self.replica().fetch() else { return };
        let answer = match self.rng.below(40) {
            0 => Answer::OutOfRange { start: self.random_offset_near_log() },
            // The offsets of a log that starts here would soon overflow.
            1 if self.rng.chance(1, 10) => Answer::OutOfRange { start: Offset::new(u64::MAX - 5) },
            _ if fetch.at == LOG_START_QUERY_OFFSET => Answer::OutOfRange { start: self.log.start },
            2..7 => Answer::Diverges {
                epoch: fetch.last_epoch.unwrap_or_default(),
                end: self.random_offset_near_log(),
            },
            _ => return self.respond_with_batches(fetch),
        };
        self.respond(Fetched { fetch, answer }, Vec::new());
    }

    fn respond_with_batches(&mut self, fetch: Fetch) {
        let mut batches = Vec::new();
        for _ in 0..self.rng.below(6) {
            let first_offset = batches.last().map_or(fetch.at, Batch::end);
            batches.push(self.random_batch(first_offset, fetch.leader_epoch));
        }
        let mut expected_log = self.log.clone();
        // One wrong checksum invalidates the whole response. Otherwise, the batches before the first invalid one count.
        let mut is_valid = batches.iter().all(|batch| records::is_sound(&batch.records));
        for batch in &batches {
            let continues_log = batch.epoch <= fetch.leader_epoch && expected_log.is_continued_by(batch);
            if !is_valid || !continues_log {
                is_valid = false;
                break;
            }
            expected_log.apply(self.now, &What::Append(batch.clone()));
        }
        let high_watermark =
            if self.rng.chance(1, 2) { expected_log.end } else { self.random_offset_near_log() };
        let leader_log_start =
            if self.rng.chance(1, 8) { self.random_offset_near_log() } else { self.log.start };
        let is_wholly_rejected = !is_valid && expected_log.end == self.log.end;
        if is_wholly_rejected {
            self.settle();
        }
        self.respond(
            Fetched { fetch, answer: Answer::Matches { high_watermark, start: leader_log_start } },
            batches,
        );
        assert_eq!(self.log.end, expected_log.end, "the follower has not appended exactly the valid batches");
        if is_wholly_rejected {
            self.replicas.settle(self.now);
            let fetches_again = self
                .drain()
                .iter()
                .any(|output| matches!(output, Output::Send { message: Message::Fetch(_), .. }));
            assert!(!fetches_again, "a useless response makes the follower fetch without a pause");
        }
        self.marks.add(if is_valid { Mark::Replicated } else { Mark::Forged }, 1);
    }

    fn random_batch(&mut self, first: Offset, epoch: LeaderEpoch) -> Batch {
        let (count, records) = self.random_records();
        let mut batch =
            Batch { first, epoch, count, stamp: self.random_stamp(), time: self.wall_clock, records };
        match self.rng.below(50) {
            0 => batch.first = self.random_offset_near_log(),
            1 => batch.count = 0,
            2 => batch.epoch = epoch.next(),
            3 => batch.epoch = LeaderEpoch::default(),
            4 => batch.records = self.flip_bit(&batch.records),
            // The batch is from the past, by amounts around the allowed clock skew of 60 s.
            5..10 => batch.time.0 = batch.time.0.saturating_sub(self.pick(&[1, 60, 61, 5000])),
            _ => {}
        }
        batch
    }

    fn respond(&mut self, fetched: Fetched, records: Vec<Batch>) {
        let delivery = Delivery { partition: self.partition, fetched, records };
        self.print_event(&delivery);
        self.replicas.handle_message(self.now, PEER, Message::Fetched(vec![delivery]));
        self.drain();
    }
}
