//! The follower of a partition: it fetches from the leader, truncates divergent records, and appends new ones.

use super::io::{Answer, Batch, Effect, Fetch, Fetched};
use super::{Replica, Role};
use crate::base::id::{LeaderEpoch, NodeId, Offset};

impl Replica {
    /// Makes this replica a follower of the leader in its view, or lets it continue.
    pub(super) fn follow(&mut self, leader: NodeId) {
        let record = &self.view.partition;
        let epoch = record.leader_epoch;
        if matches!(self.role, Role::Follower { epoch: followed, .. } if followed == epoch) {
            return;
        }
        // An unclean election leaves no other replica in sync or eligible.
        let shares_history = record.in_sync.contains(&self.own) || record.eligible.contains(&self.own);
        self.step_down();
        self.role = Role::Follower { leader, epoch, shares_history };
    }

    /// Returns whether this is a follower whose deleted records may differ from the leader's at the same offsets.
    pub(super) fn may_have_other_history(&self) -> bool {
        matches!(self.role, Role::Follower { shares_history: false, .. })
    }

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
        self.log.is_durable().then(|| (leader, self.next_fetch(epoch)))
    }

    /// Returns the leader, and the fetch that its next response must answer. The log need not be durable.
    pub(crate) fn awaited(&self) -> Option<(NodeId, Fetch)> {
        let Role::Follower { leader, epoch, .. } = self.role else { return None };
        Some((leader, self.next_fetch(epoch)))
    }

    fn next_fetch(&self, leader_epoch: LeaderEpoch) -> Fetch {
        let fetch_offset = self.log.end;
        let last_epoch = self.epochs.of_last_record(self.log.end);
        let has_deleted_all_records = last_epoch.is_none() && fetch_offset > Offset::default();
        if has_deleted_all_records && self.may_have_other_history() {
            // The leader would count the records before the fetch offset as copied, and could not compare them.
            return self.fetch_of_start(leader_epoch);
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
    /// records, and stores only the follower's start.
    pub(crate) fn start_query(&self) -> Option<(NodeId, Fetch)> {
        let Role::Follower { leader, epoch, .. } = self.role else { return None };
        Some((leader, self.fetch_of_start(epoch)))
    }

    fn fetch_of_start(&self, leader_epoch: LeaderEpoch) -> Fetch {
        // An offset of 0 claims nothing.
        let high_watermark = Offset::default();
        let log_start =
            if self.may_have_other_history() { Offset::default() } else { self.log.durable_start };
        Fetch {
            session: self.session,
            leader_epoch,
            at: Fetch::BEYOND,
            last_epoch: None,
            knows: (high_watermark, log_start),
        }
    }

    /// Handles the answer to [`start_query`](Replica::start_query): deletes what the leader no longer keeps.
    ///
    /// The logs were not compared. So uncommitted records stay for a later truncation, unless the whole log is deleted.
    pub(crate) fn handle_leader_start(&mut self, start: Offset) {
        let deletes_whole_log = start >= self.log.end;
        let can_trim = start <= self.high_watermark && !self.may_have_other_history();
        if deletes_whole_log && !can_trim {
            self.restart(start);
        } else {
            self.trim(start);
        }
    }

    /// Handles a fetch response and the records that came with it.
    ///
    /// Returns `false` if the response was ignored, for example because it is delayed or duplicated.
    pub fn fetched(&mut self, fetched: &Fetched, records: Vec<Batch>) -> bool {
        let Role::Follower { epoch, .. } = self.role else { return false };
        // Within one leader epoch, logs with the same end and the same last epoch are equal.
        if fetched.fetch != self.next_fetch(epoch) {
            self.stats.answers_stale += 1;
            return false;
        }
        match fetched.answer {
            Answer::Matches { high_watermark, start } => {
                self.append_all(epoch, records, high_watermark, start)
            }
            Answer::Diverges { epoch, end } => return self.truncate_to(epoch, end),
            Answer::OutOfRange { start } => self.restart(start),
            Answer::Refused(_) => {}
        }
        true
    }

    fn append_all(&mut self, epoch: LeaderEpoch, records: Vec<Batch>, high_watermark: Offset, start: Offset) {
        self.mark_history_shared();
        for batch in records {
            if !self.follows(epoch, &batch) {
                self.stats.answers_malformed += 1;
                return;
            }
            self.epochs.begin(batch.epoch, batch.first);
            self.log.end = batch.end();
            self.effects.push_back(Effect::Append(batch));
        }
        // The high watermark may fall, since a new leader learns late which records are committed.
        self.high_watermark = high_watermark.min(self.log.end).max(self.log.start);
        self.trim(start);
    }

    /// Returns whether a batch from the leader of `epoch` continues the log.
    fn follows(&self, epoch: LeaderEpoch, batch: &Batch) -> bool {
        let last = self.epochs.of_last_record(self.log.end);
        let is_next = batch.first == self.log.end && batch.count > 0;
        let fits = batch.first.value().checked_add(batch.count.into()).is_some();
        let is_epoch_valid = batch.epoch <= epoch && last.is_none_or(|last| last <= batch.epoch);
        is_next && fits && is_epoch_valid
    }

    /// Truncates the log to the point where it agrees with the leader's. In the leader's log, `epoch` ends at `end`, and none of the
    /// later epochs in this log exist (KIP-101, KIP-279). Returns whether anything was removed. An answer that removes
    /// nothing changes nothing.
    fn truncate_to(&mut self, epoch: LeaderEpoch, end: Offset) -> bool {
        let to = match self.epochs.end_of(epoch, self.log.end) {
            (Some(own), epoch_end) if own == epoch => epoch_end.min(end),
            // This log has no records of that epoch: all of its later epochs are removed.
            (Some(_), epoch_end) => epoch_end,
            // All epochs in this log are later, and the leader has none of them: nothing is left.
            (None, _) => self.log.start,
        };
        let to = to.clamp(self.log.start, self.log.end);
        if to == self.log.end {
            self.stats.answers_malformed += 1;
            return false;
        }
        self.stats.cut += 1;
        self.epochs.truncate(to);
        self.log.end = to;
        self.log.durable = self.log.durable.min(to);
        self.log.truncations += 1;
        self.high_watermark = self.high_watermark.min(to);
        self.effects.push_back(Effect::Truncate(to));
        true
    }

    /// Starts an empty log, since the leader has nothing to compare this one with (KAFKA-9491).
    fn restart(&mut self, start: Offset) {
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
