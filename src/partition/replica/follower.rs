//! The follower of a partition: it fetches from the leader, truncates divergent records, and appends new ones.
//!
//! `own` is the ID of the local node, and `session` is the node epoch of its process (Kafka's broker epoch). `log.durable` is
//! the end of the durable records. Records before `log.start` are *deleted*, and can no longer be compared with the leader's.

use super::io::{Answer, Batch, Effect, Fetch, Fetched};
use super::{Replica, Role};
use crate::base::id::{LeaderEpoch, NodeId, Offset};

impl Replica {
    /// Makes this replica a follower of `leader`, unless it already follows in the current leader epoch.
    pub(super) fn follow(&mut self, leader: NodeId) {
        let partition = &self.view.partition;
        let epoch = partition.leader_epoch;
        if matches!(self.role, Role::Follower { epoch: followed_epoch, .. } if followed_epoch == epoch) {
            return;
        }
        // A replica that is in the ISR or eligible for election (KIP-966) has the same committed records as the leader. After an
        // unclean election, no follower is either.
        let shares_history = partition.in_sync.contains(&self.own) || partition.eligible.contains(&self.own);
        self.step_down();
        self.role = Role::Follower { leader, epoch, shares_history };
    }

    /// Returns whether this is a follower whose deleted records may differ from the leader's at the same offsets.
    pub(super) fn may_have_diverged(&self) -> bool {
        matches!(self.role, Role::Follower { shares_history: false, .. })
    }

    /// Records that this follower's deleted records are known not to differ from the leader's.
    fn mark_history_shared(&mut self) {
        if let Role::Follower { shares_history, .. } = &mut self.role {
            *shares_history = true;
        }
    }

    /// Returns the leader and the next fetch to send to it.
    ///
    /// Returns `None` if this replica is not a follower. It also does so while part of the log is not yet durable,
    /// because a fetch may report only durable records.
    #[must_use]
    pub fn fetch(&self) -> Option<(NodeId, Fetch)> {
        let Role::Follower { leader, epoch, .. } = self.role else { return None };
        if !self.log.is_durable() {
            return None;
        }
        Some((leader, self.build_fetch(epoch)))
    }

    /// Returns the leader, and the fetch that its next response must answer. The log need not be durable.
    pub(crate) fn awaited_fetch(&self) -> Option<(NodeId, Fetch)> {
        let Role::Follower { leader, epoch, .. } = self.role else { return None };
        Some((leader, self.build_fetch(epoch)))
    }

    fn build_fetch(&self, leader_epoch: LeaderEpoch) -> Fetch {
        let fetch_offset = self.log.end;
        let last_epoch = self.epochs.of_last_record(self.log.end);
        let is_log_empty = last_epoch.is_none();
        let has_deleted_all_records = is_log_empty && fetch_offset > Offset::new(0);
        if has_deleted_all_records && self.may_have_diverged() {
            // Without a last epoch, the leader cannot detect a divergence. It would count all earlier records as replicated.
            return self.build_log_start_query(leader_epoch);
        }
        Fetch {
            session: self.session,
            leader_epoch,
            at: fetch_offset,
            last_epoch,
            knows: (self.high_watermark, self.log.start),
        }
    }

    /// Returns the leader and a fetch that only asks where the leader's log starts.
    ///
    /// Its offset is beyond the end of any log. So the leader answers [`Answer::OutOfRange`] with its start, sends no
    /// records, and notes only the start of the follower's log.
    pub(crate) fn log_start_query(&self) -> Option<(NodeId, Fetch)> {
        let Role::Follower { leader, epoch, .. } = self.role else { return None };
        Some((leader, self.build_log_start_query(epoch)))
    }

    fn build_log_start_query(&self, leader_epoch: LeaderEpoch) -> Fetch {
        // The leader ignores the high watermark of this fetch.
        let high_watermark = Offset::new(0);
        // A follower that may have diverged reports a log start of 0, so that none of its deletions count as replicated.
        let log_start = if self.may_have_diverged() { Offset::new(0) } else { self.log.durable_start };
        Fetch {
            session: self.session,
            leader_epoch,
            at: Fetch::LOG_START_QUERY_OFFSET,
            last_epoch: None,
            knows: (high_watermark, log_start),
        }
    }

    /// Handles the answer to [`log_start_query`](Replica::log_start_query): deletes what the leader no longer keeps.
    ///
    /// The query does not compare the logs. So uncommitted records stay for a later truncation, unless the whole log is deleted.
    pub(crate) fn handle_leader_log_start(&mut self, leader_start: Offset) {
        let deletes_whole_log = leader_start >= self.log.end;
        let deletes_only_committed = leader_start <= self.high_watermark && !self.may_have_diverged();
        if deletes_whole_log && !deletes_only_committed {
            self.restart_log(leader_start);
        } else {
            self.trim(leader_start);
        }
    }

    /// Handles a fetch response and the records that came with it.
    ///
    /// Returns `false` if the response was ignored, for example because it is delayed or duplicated.
    pub fn fetched(&mut self, fetched: &Fetched, batches: Vec<Batch>) -> bool {
        let Role::Follower { epoch: leader_epoch, .. } = self.role else { return false };
        // A response applies only to the log that its fetch describes. Comparing the fetches is enough: within one leader epoch,
        // logs with the same end and the same last epoch are equal.
        if fetched.fetch != self.build_fetch(leader_epoch) {
            self.stats.answers_stale += 1;
            return false;
        }
        match fetched.answer {
            Answer::Matches { high_watermark, start: leader_start } => {
                self.append_batches(leader_epoch, batches, high_watermark, leader_start)
            }
            Answer::Diverges { epoch, end: leader_end } => return self.truncate_diverged(epoch, leader_end),
            Answer::OutOfRange { start: leader_start } => self.restart_log(leader_start),
            Answer::Refused(_) => {}
        }
        true
    }

    /// Appends the batches of a matching response, and adopts the leader's high watermark and log start.
    fn append_batches(
        &mut self,
        leader_epoch: LeaderEpoch,
        batches: Vec<Batch>,
        high_watermark: Offset,
        leader_start: Offset,
    ) {
        self.mark_history_shared();
        for batch in batches {
            if !self.continues_log(leader_epoch, &batch) {
                self.stats.answers_malformed += 1;
                return;
            }
            self.epochs.begin(batch.epoch, batch.first);
            self.log.end = batch.end();
            self.effects.push_back(Effect::Append(batch));
        }
        // The high watermark stays within the log. It may fall, since a new leader learns late which records are committed.
        self.high_watermark = high_watermark.min(self.log.end).max(self.log.start);
        self.trim(leader_start);
    }

    /// Returns whether a batch from the leader of `leader_epoch` continues the log.
    fn continues_log(&self, leader_epoch: LeaderEpoch, batch: &Batch) -> bool {
        let last_epoch = self.epochs.of_last_record(self.log.end);
        let is_contiguous = batch.first == self.log.end;
        let overflows_offsets = batch.first.value().checked_add(batch.count.into()).is_none();
        let is_epoch_valid =
            batch.epoch <= leader_epoch && last_epoch.is_none_or(|last_epoch| last_epoch <= batch.epoch);
        is_contiguous && batch.count > 0 && !overflows_offsets && is_epoch_valid
    }

    /// Truncates the log to the point where it agrees with the leader's (KIP-101, KIP-279). Returns whether anything was removed.
    ///
    /// In the leader's log, `diverging_epoch` ends at `leader_end`. The leader has none of the later epochs of this log.
    fn truncate_diverged(&mut self, diverging_epoch: LeaderEpoch, leader_end: Offset) -> bool {
        // The latest epoch of this log that is not after `diverging_epoch`, and where it ends.
        let (local_epoch, local_end) = self.epochs.end_of(diverging_epoch, self.log.end);
        let divergence_offset = match local_epoch {
            Some(local_epoch) if local_epoch == diverging_epoch => local_end.min(leader_end),
            // This log has no records of `diverging_epoch`, so all of its later epochs are removed.
            Some(_) => local_end,
            // All epochs in this log are later, so nothing is left.
            None => self.log.start,
        };
        let new_end = divergence_offset.clamp(self.log.start, self.log.end);
        if new_end == self.log.end {
            // A divergence that removes nothing contradicts the fetch.
            self.stats.answers_malformed += 1;
            return false;
        }
        self.stats.cut += 1;
        self.epochs.truncate(new_end);
        self.log.end = new_end;
        self.log.durable = self.log.durable.min(new_end);
        self.log.truncations += 1;
        self.high_watermark = self.high_watermark.min(new_end);
        self.effects.push_back(Effect::Truncate(new_end));
        true
    }

    /// Discards the log and starts an empty one at `start`, because the leader has no records to compare it with (KAFKA-9491).
    fn restart_log(&mut self, start: Offset) {
        self.mark_history_shared();
        let is_already_empty_at_start = self.log.start == start && self.log.end == start;
        if is_already_empty_at_start {
            return;
        }
        self.stats.restarted += 1;
        self.epochs.clear();
        self.log.start = start;
        self.log.end = start;
        self.log.durable = start;
        self.log.durable_start = self.log.durable_start.min(start);
        self.log.truncations += 1;
        self.log.is_restarted = true;
        self.high_watermark = start;
        self.effects.push_back(Effect::Restart(start));
    }
}
