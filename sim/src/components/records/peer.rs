//! The other replica, whose fetches and responses need not agree with any log.
//!
//! [`Fetch`] is a fetch request, whose field `at` is the fetch offset. [`Fetched`] is its response, and a [`Delivery`] adds the
//! partition and the batches.

use rivven_cluster::id::{LeaderEpoch, NodeId, Offset};
use rivven_cluster::partition::log::What;
use rivven_cluster::partition::records;
use rivven_cluster::partition::replica::io::{Answer, Batch, Fetch, Fetched};
use rivven_cluster::partition::replicas::io::{Delivery, Message, Output};
use rivven_cluster::time::WallSeconds;

use super::requests::EncodedRecords;
use super::{LARGE_SKEW_SECONDS, Mark, NODE_UNDER_TEST, PEER, World};

/// The offset of a fetch that asks only for the start of the log.
const LOG_START_QUERY_OFFSET: Offset = Offset::new(u64::MAX);
/// A log start after which the offsets soon overflow.
const NEARLY_MAXIMAL_OFFSET: Offset = Offset::new(u64::MAX - 5);
/// The clock skew that replicas tolerate.
const TOLERATED_SKEW_SECONDS: u32 = 60;

impl World {
    /// Draws an offset from `log.start - 1` to `log.end + 1`, inclusive. It may be inside a batch.
    pub(super) fn random_offset_near_log(&mut self) -> Offset {
        let lowest_offset = self.log.start.value().saturating_sub(1);
        let distance_to_highest = self.log.end.value() - lowest_offset + 1;
        let offset_count = distance_to_highest + 1;
        Offset::new(lowest_offset).plus(self.rng.below(offset_count))
    }

    /// Sends a fetch from the peer to the node. Rarely, it claims to come from the node itself.
    pub(super) fn send_fetch_to_node(&mut self) {
        let fetch_offset = if self.rng.chance(1, 3) { self.log.end } else { self.random_offset_near_log() };
        let last_epoch = self.epoch_before(fetch_offset);
        let from = if self.rng.chance(1, 20) { NODE_UNDER_TEST } else { PEER };
        let leader_epoch = self.replica().view().partition.leader_epoch;
        let follower_high_watermark = self.random_offset_near_log();
        let follower_log_start = self.log.start;
        let follower_node_epoch = self.node_epoch(from);
        let fetch = Fetch {
            session: follower_node_epoch,
            leader_epoch,
            at: fetch_offset,
            last_epoch,
            knows: (follower_high_watermark, follower_log_start),
        };
        self.print_event(&fetch);
        self.replicas.handle_message(self.now, from, Message::Fetch(vec![(self.partition, fetch)]));
    }

    /// Returns the leader epoch of the record before `offset`, if the log has that record.
    fn epoch_before(&self, offset: Offset) -> Option<LeaderEpoch> {
        if offset.value() == 0 {
            return None;
        }
        self.log.batch_at(Offset::new(offset.value() - 1)).map(|batch| batch.epoch)
    }

    /// Checks that only the peer gets records, and that they are those of the log from the fetch offset on.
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

    /// Sends a random response to the node's next fetch, if the node is ready to fetch.
    pub(super) fn respond_to_fetch(&mut self) {
        let Some((_leader, fetch)) = self.replica().fetch() else { return };
        // The width of each range is the weight of its answer.
        let answer = match self.rng.below(40) {
            // Any fetch may be rejected with an arbitrary log start.
            0 => Answer::OutOfRange { start: self.random_offset_near_log() },
            1 if self.rng.chance(1, 10) => Answer::OutOfRange { start: NEARLY_MAXIMAL_OFFSET },
            // Otherwise, a query for the log start gets the start that the node already has.
            _ if fetch.at == LOG_START_QUERY_OFFSET => Answer::OutOfRange { start: self.log.start },
            2..7 => Answer::Diverges {
                epoch: fetch.last_epoch.unwrap_or_default(),
                end: self.random_offset_near_log(),
            },
            _ => return self.respond_with_batches(fetch),
        };
        self.respond(Fetched { fetch, answer }, Vec::new());
    }

    /// Responds with random batches, and checks that the node appends exactly the valid ones.
    fn respond_with_batches(&mut self, fetch: Fetch) {
        let mut batches = Vec::new();
        let batch_count = self.rng.below(6);
        for _ in 0..batch_count {
            let first_offset = batches.last().map_or(fetch.at, Batch::end);
            batches.push(self.random_batch(first_offset, fetch.leader_epoch));
        }
        let mut expected_log = self.log.clone();
        // One wrong checksum invalidates the whole response. Otherwise, the batches before the first invalid one count.
        let has_valid_checksums = batches.iter().all(|batch| records::is_sound(&batch.records));
        let mut valid_batch_count = 0;
        if has_valid_checksums {
            for batch in &batches {
                if batch.epoch > fetch.leader_epoch || !expected_log.is_continued_by(batch) {
                    break;
                }
                expected_log.apply(self.now, &What::Append(batch.clone()));
                valid_batch_count += 1;
            }
        }
        let are_all_valid = valid_batch_count == batches.len();
        let high_watermark =
            if self.rng.chance(1, 2) { expected_log.end } else { self.random_offset_near_log() };
        let leader_log_start =
            if self.rng.chance(1, 8) { self.random_offset_near_log() } else { self.log.start };
        let is_wholly_rejected = !batches.is_empty() && valid_batch_count == 0;
        if is_wholly_rejected {
            // Deferred work is done first, so that only this response can cause the next fetch.
            self.run_deferred_work();
        }
        // The follower's log matches the leader's up to the fetch offset.
        let answer = Answer::Matches { high_watermark, start: leader_log_start };
        self.respond(Fetched { fetch, answer }, batches);
        assert_eq!(self.log.end, expected_log.end, "the follower has not appended exactly the valid batches");
        if is_wholly_rejected {
            self.replicas.settle(self.now);
            let fetches_again = self
                .drain_outputs()
                .iter()
                .any(|output| matches!(output, Output::Send { message: Message::Fetch(_), .. }));
            assert!(!fetches_again, "a useless response makes the follower fetch without a pause");
        }
        let coverage_mark = if are_all_valid { Mark::Replicated } else { Mark::Forged };
        self.marks.add(coverage_mark, 1);
    }

    /// Draws a batch that begins at `first_offset`. One in ten has a defect, and one in ten an old timestamp.
    fn random_batch(&mut self, first_offset: Offset, epoch: LeaderEpoch) -> Batch {
        let EncodedRecords { count, records } = self.random_records();
        let producer_stamp = self.random_stamp();
        let mut batch = Batch {
            first: first_offset,
            epoch,
            count,
            stamp: producer_stamp,
            time: self.wall_clock,
            records,
        };
        match self.rng.below(50) {
            0 => batch.first = self.random_offset_near_log(),
            1 => batch.count = 0,
            2 => batch.epoch = epoch.next(),
            3 => batch.epoch = LeaderEpoch::default(),
            4 => batch.records = self.flip_bit(&batch.records),
            5..10 => {
                let age_seconds =
                    self.pick(&[1, TOLERATED_SKEW_SECONDS, TOLERATED_SKEW_SECONDS + 1, LARGE_SKEW_SECONDS]);
                let WallSeconds(now_seconds) = self.wall_clock;
                batch.time = WallSeconds(now_seconds.saturating_sub(age_seconds));
            }
            _ => {}
        }
        batch
    }

    fn respond(&mut self, fetched: Fetched, batches: Vec<Batch>) {
        let delivery = Delivery { partition: self.partition, fetched, records: batches };
        self.print_event(&delivery);
        self.replicas.handle_message(self.now, PEER, Message::Fetched(vec![delivery]));
        self.drain_outputs();
    }
}
