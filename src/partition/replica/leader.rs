//! The leader of a partition: it appends records, serves fetches, commits, and proposes ISR changes.
//!
//! A *session* is a node epoch, which identifies one process of a node. A *joiner* is a follower outside the ISR that is
//! catching up in order to enter it. An *alteration* is the ISR change that a proposal carries. The *view* is the partition's
//! metadata as this replica has applied it, and `own` is the ID of its node.
//!
//! The deletion of records is replicated and committed like their append. So the leader tracks the *start* of each follower's
//! log as well as its *end*.
//!
//! A follower's lag timeout restarts with each leader epoch, so repeated elections could keep a follower in the ISR that never
//! fetches. A replica therefore tracks each follower's *silent time*: the total length of the last epochs that the replica led
//! without a fetch from that follower. The silent time shortens the lag timeout, down to a quarter of `lag_max`.

use std::collections::VecDeque;

use super::io::{Acks, Answer, Batch, Effect, Fetch, FetchRefusal, Fetched, ProduceError};
use super::leadership::{Joiner, Leader, PendingProposal, PendingWrite, Progress, ReportedOffset};
use super::produce::Produce;
use super::producers::Written;
use super::{Replica, Role};
use crate::base::id::{LeaderEpoch, NodeEpoch, NodeId, Offset, PartitionEpoch, RequestId};
use crate::base::time::Instant;
use crate::partition::metadata::{Alteration, Refusal};

/// What an ISR proposal does to earlier ones that may still be in flight.
#[derive(Clone, Copy, Eq, PartialEq)]
enum EarlierProposals {
    /// They stay valid, unless this proposal changes the partition.
    Keep,
    /// The controller increments the partition epoch even if the ISR is unchanged, so that they are rejected.
    Invalidate,
}

impl Replica {
    pub(super) fn leader_deadline(&self, leader: &Leader) -> Option<Instant> {
        // The ISR shrinks only while no proposal is pending.
        let isr_deadline = match &leader.proposal {
            Some(proposal) => Some(proposal.retry_at),
            None => self.isr_followers().filter_map(|node| self.lag_deadline(leader, node)).min(),
        };
        let write_deadline = leader.pending_writes.iter().map(|write| write.deadline).min();
        let joiner_deadline = leader.joiners.values().filter_map(|joiner| joiner.awaited_until).min();
        [isr_deadline, write_deadline, joiner_deadline].into_iter().flatten().min()
    }

    /// Returns the time at which a follower has lagged for too long, or `None` if it is caught up.
    fn lag_deadline(&self, leader: &Leader, node: NodeId) -> Option<Instant> {
        let has_fetched = leader.followers.contains_key(&node);
        let timeout = if has_fetched {
            self.settings.lag_max
        } else {
            // The high watermark is unknown until this follower fetches or leaves the ISR. By default a client's call times
            // out after `lag_max`, so a follower that has not fetched in this epoch gets only half of that.
            let silent_time = self.silent_times.get(&node).copied().unwrap_or_default();
            (self.settings.lag_max / 2).saturating_sub(silent_time)
        };
        // The follower may have kept up under other leaders, so it always gets a chance to fetch.
        let timeout_min = self.settings.lag_max / 4;
        let lags_since = leader.lags_since(node, self.log.offsets())?;
        Some(lags_since + timeout.max(timeout_min))
    }

    /// Updates the silent times after the view has changed.
    ///
    /// If this leader's epoch has ended, its length is added for each ISR member that never fetched in it.
    pub(super) fn update_silent_times(&mut self, now: Instant) {
        let partition = &self.view.partition;
        if let Role::Leader(leader) = &self.role
            && leader.epoch != partition.leader_epoch
        {
            let epoch_duration = now.saturating_since(leader.leading_since);
            for node in partition.in_sync.iter().filter(|node| **node != self.own) {
                *self.silent_times.entry(*node).or_default() += epoch_duration;
            }
            // A follower that has fetched is no longer silent.
            self.silent_times.retain(|node, _| !leader.followers.contains_key(node));
        }
        self.silent_times.retain(|node, _| partition.in_sync.contains(node));
    }

    pub(super) fn assert_leader_invariants(&self, leader: &Leader) {
        assert!(leader.epoch_start <= self.log.end, "a leader's epoch begins in its log");
        let last_epoch = self.epochs.iter().last();
        assert!(
            last_epoch.is_some_and(|(epoch, _)| epoch == leader.epoch),
            "a leader's epoch is the last of its log"
        );
        if let Some(proposal) = &leader.proposal {
            for (node, _session) in &proposal.alteration.in_sync {
                assert!(leader.proposed_replicas.contains(node), "a proposed replica counts");
            }
        }
        let are_writes_ordered = leader.pending_writes.iter().is_sorted_by_key(|write| write.first);
        assert!(are_writes_ordered, "producers wait in the order of their records");
    }

    /// Makes this replica the leader, or applies a new view if it already leads in the current leader epoch.
    pub(super) fn apply_view_as_leader(&mut self, now: Instant, is_partition_epoch_new: bool) {
        let partition = &self.view.partition;
        let epoch = partition.leader_epoch;
        match &mut self.role {
            Role::Leader(leader) if leader.epoch == epoch => {
                if is_partition_epoch_new {
                    // Proposals for an earlier partition epoch cannot be accepted any more.
                    leader.proposed_replicas.clear();
                    leader.proposal = None;
                }
                leader.followers.retain(|node, _| partition.replicas.contains(node));
                leader.joiners.retain(|node, joiner| self.view.may_join_isr(*node, joiner.session));
            }
            Role::Leader(_) | Role::Follower { .. } | Role::Idle => self.begin_epoch(now, epoch),
        }
        if self.view.partition.is_recovering && self.pending_alteration().is_none() {
            // After an unclean election this replica is the only one in sync, so there is no other copy to recover from.
            // It reports its recovery at once by proposing the unchanged ISR, because every proposal sets `is_recovered`.
            self.propose_isr(now, self.view.partition.in_sync.clone(), EarlierProposals::Keep);
        }
        self.fail_writes_under_min_in_sync();
        self.advance_high_watermark();
    }

    fn begin_epoch(&mut self, now: Instant, epoch: LeaderEpoch) {
        // A leader that is elected again without another leader in between has truncated nothing: its producers keep
        // waiting.
        let pending_writes = match core::mem::replace(&mut self.role, Role::Idle) {
            Role::Leader(leader) => leader.pending_writes,
            Role::Follower { .. } | Role::Idle => VecDeque::new(),
        };
        self.stats.led += 1;
        self.epochs.begin(epoch, self.log.end);
        self.role = Role::Leader(Box::new(Leader::new(epoch, self.log.offsets(), now, pending_writes)));
    }

    /// Appends a producer's records to the log.
    ///
    /// The request fails if this replica is not the leader, or if it uses [`Acks::All`] and the ISR is below its
    /// minimum size.
    ///
    /// # Panics
    ///
    /// Panics if `count` is 0.
    pub fn produce(&mut self, produce: Produce) {
        let Produce { request: request_id, acks, until: deadline, count, stamp, time, records } = produce;
        assert!(count > 0, "a producer has something to write");
        if let Err(error) = self.check_can_produce(acks) {
            if acks != Acks::None {
                self.effects.push_back(Effect::Reply { request: request_id, result: Err(error) });
            }
            return;
        }
        let leader = self.role.leader_mut();
        let batch = Batch { first: self.log.end, epoch: leader.epoch, count, stamp, time, records };
        self.log.end = batch.end();
        if acks != Acks::None {
            leader.pending_writes.push_back(PendingWrite {
                request_id,
                first: batch.first,
                end: batch.end(),
                needs_only_leader: acks == Acks::Leader,
                deadline,
            });
        }
        self.effects.push_back(Effect::Append(batch));
    }

    /// Handles a retry of a batch that is already in the log.
    ///
    /// The producer gets its response once the original batch satisfies `acks`.
    pub fn produced_before(
        &mut self,
        request_id: RequestId,
        acks: Acks,
        deadline: Instant,
        original_batch: Written,
    ) {
        let needs_only_leader = acks != Acks::All;
        let acknowledged_end = if needs_only_leader { self.log.durable } else { self.high_watermark };
        let is_acknowledged = original_batch.end() <= acknowledged_end;
        let result = match self.check_can_produce(acks) {
            Err(error @ ProduceError::NotLeader { .. }) => Err(error),
            _ if is_acknowledged => Ok(original_batch.first),
            // The ISR is too small, but the original batch is in the log and may still be committed.
            Err(_) => Err(ProduceError::NotEnoughReplicasAfterAppend),
            Ok(()) => {
                let retry = PendingWrite {
                    request_id,
                    first: original_batch.first,
                    end: original_batch.end(),
                    needs_only_leader,
                    deadline,
                };
                let pending_writes = &mut self.role.leader_mut().pending_writes;
                let position = pending_writes.partition_point(|write| write.first <= retry.first);
                pending_writes.insert(position, retry);
                return;
            }
        };
        self.effects.push_back(Effect::Reply { request: request_id, result });
    }

    /// Checks that this replica leads, and has the in-sync replicas that `acks` needs.
    pub(crate) fn check_can_produce(&self, acks: Acks) -> Result<(), ProduceError> {
        let partition = &self.view.partition;
        if !matches!(self.role, Role::Leader(_)) {
            return Err(ProduceError::NotLeader { leader: partition.leader, epoch: partition.leader_epoch });
        }
        let in_sync_count = partition.in_sync.len();
        let min_in_sync = self.view.min_in_sync;
        if acks == Acks::All && in_sync_count < min_in_sync {
            return Err(ProduceError::NotEnoughReplicas { in_sync: in_sync_count, min_in_sync });
        }
        Ok(())
    }

    /// Handles a fetch: records the follower's progress, and returns the response.
    ///
    /// If the logs match, the caller attaches the records starting at the fetch offset, [`Fetch::at`].
    pub fn serve(&mut self, now: Instant, follower: NodeId, fetch: Fetch) -> Fetched {
        let answer = self.answer_fetch(now, follower, &fetch).unwrap_or_else(Answer::Refused);
        Fetched { fetch, answer }
    }

    fn answer_fetch(
        &mut self,
        now: Instant,
        follower: NodeId,
        fetch: &Fetch,
    ) -> Result<Answer, FetchRefusal> {
        self.check_fetch(follower, fetch)?;
        if fetch.at == Fetch::LOG_START_QUERY_OFFSET {
            self.record_log_start(now, follower, fetch);
        }
        let mismatch = self.find_mismatch(fetch);
        // A follower is catching up if its log matches, and also if it is merely behind the start of this log.
        if mismatch.is_none() || fetch.at < self.log.start {
            self.record_joiner(now, follower, fetch);
        }
        if let Some(answer) = mismatch {
            return Ok(answer);
        }
        self.record_progress(now, follower, fetch);
        self.propose_isr_expansion(now, follower);
        // This follower may be the last one for which a commit waits.
        self.advance_high_watermark();
        Ok(Answer::Matches { high_watermark: self.high_watermark, start: self.log.start })
    }

    /// Returns whether a later fetch of the follower has arrived before this one.
    ///
    /// Once a follower's log matches the leader's, it only grows, so a lower fetch offset identifies an older fetch.
    pub(crate) fn is_superseded(&self, follower: NodeId, fetch: &Fetch) -> bool {
        let Role::Leader(leader) = &self.role else { return false };
        let has_later_fetch =
            |progress: &Progress| progress.session == fetch.session && fetch.at < progress.end.offset;
        fetch.leader_epoch == leader.epoch && leader.followers.get(&follower).is_some_and(has_later_fetch)
    }

    /// Returns the current response to a fetch that was already passed to [`serve`](Replica::serve), and waits for records.
    #[must_use]
    pub fn serve_again(&self, follower: NodeId, fetch: Fetch) -> Fetched {
        let answer = match self.check_fetch(follower, &fetch) {
            Ok(()) => match self.find_mismatch(&fetch) {
                Some(mismatch) => mismatch,
                None => Answer::Matches { high_watermark: self.high_watermark, start: self.log.start },
            },
            Err(refusal) => Answer::Refused(refusal),
        };
        Fetched { fetch, answer }
    }

    /// Checks that this replica can answer a fetch.
    fn check_fetch(&self, follower: NodeId, fetch: &Fetch) -> Result<(), FetchRefusal> {
        let Role::Leader(leader) = &self.role else { return Err(FetchRefusal::NotLeader) };
        if fetch.leader_epoch < leader.epoch {
            return Err(FetchRefusal::EpochFenced { current: leader.epoch });
        }
        if fetch.leader_epoch > leader.epoch {
            return Err(FetchRefusal::EpochUnknown { current: leader.epoch });
        }
        if follower == self.own || !self.view.partition.replicas.contains(&follower) {
            return Err(FetchRefusal::ReplicaUnknown);
        }
        // Records that an earlier process of the follower had may be gone (KIP-903).
        let registered_session = self.view.node_epoch_of(follower);
        let last_fetch_session = leader.followers.get(&follower).map(|progress| progress.session);
        let supersedes_fetch = |session: NodeEpoch| fetch.session < session;
        if registered_session.is_some_and(supersedes_fetch)
            || last_fetch_session.is_some_and(supersedes_fetch)
        {
            return Err(FetchRefusal::SessionEnded);
        }
        Ok(())
    }

    /// Returns the answer for a follower whose log is not a prefix of this one, or `None` if it is.
    fn find_mismatch(&self, fetch: &Fetch) -> Option<Answer> {
        let start = self.log.start;
        if fetch.at < start {
            return Some(Answer::OutOfRange { start });
        }
        if let Some(last_epoch) = fetch.last_epoch {
            // As in KIP-101, look up this log's latest epoch up to the follower's last one, and the offset at which it ends.
            let (found_epoch, epoch_end) = self.epochs.end_of(last_epoch, self.log.end);
            let Some(epoch) = found_epoch else {
                // This log has only later epochs left, so a divergence in the follower's records cannot be detected.
                return Some(Answer::OutOfRange { start });
            };
            if epoch < last_epoch || epoch_end < fetch.at {
                return Some(Answer::Diverges { epoch, end: epoch_end });
            }
        }
        if fetch.at > self.log.end {
            return Some(Answer::OutOfRange { start });
        }
        None
    }

    fn record_progress(&mut self, now: Instant, follower: NodeId, fetch: &Fetch) {
        let leader = self.role.leader_mut();
        // What an earlier process of the follower has reported does not count.
        let previous_progress =
            leader.followers.get(&follower).filter(|progress| progress.session == fetch.session);
        let previous_start = previous_progress.map(|progress| progress.start);
        let previous_end = previous_progress.map(|progress| progress.end);
        let start = ReportedOffset::after_report(previous_start, now, fetch.log_start(), self.log.start);
        let end = ReportedOffset::after_report(previous_end, now, fetch.at, self.log.end);
        leader.followers.insert(follower, Progress { session: fetch.session, start, end });
    }

    /// Tracks how a follower outside the ISR catches up, so that commits can wait for it.
    fn record_joiner(&mut self, now: Instant, follower: NodeId, fetch: &Fetch) {
        if self.view.may_join_isr(follower, fetch.session) {
            let joiners = &mut self.role.leader_mut().joiners;
            let joiner = joiners.entry(follower).or_insert_with(|| Joiner::new(now, fetch, self.log.end));
            joiner.on_fetch(now, fetch.at, self.log.offsets(), self.settings.lag_max);
        }
    }

    /// Records the log start of a follower that asks for the leader's, if its log has matched earlier in this epoch.
    fn record_log_start(&mut self, now: Instant, follower: NodeId, fetch: &Fetch) {
        let leader = self.role.leader_mut();
        if let Some(progress) = leader.followers.get_mut(&follower)
            && progress.session == fetch.session
        {
            let start = fetch.log_start().max(progress.start.offset);
            progress.start = ReportedOffset::after_report(Some(progress.start), now, start, self.log.start);
            self.advance_high_watermark();
        }
    }

    /// Proposes to add a follower to the ISR if it has caught up (KIP-497, KIP-903).
    fn propose_isr_expansion(&mut self, now: Instant, follower: NodeId) {
        let leader = self.role.leader();
        let partition = &self.view.partition;
        let progress = leader.followers.get(&follower).expect("the progress of the fetch was recorded");
        // A recovering leader admits no follower, because its proposal is pending until the metadata shows the recovery.
        let has_pending_proposal = leader.proposal.is_some();
        let may_join = self.view.may_join_isr(follower, progress.session);
        // The follower must have all committed records, and all that earlier leaders may have committed (KAFKA-7128).
        // It must also have applied all committed deletions.
        let has_committed_changes = progress.end.offset >= self.high_watermark.max(leader.epoch_start)
            && progress.start.offset >= leader.required_log_start();
        // The follower must also keep up. While the high watermark does not advance, every replica has all committed
        // records. One that is too slow would be added, and removed again at once (KAFKA-19996).
        let is_recent = |time: Instant| now < time + self.settings.lag_max;
        let keeps_up =
            progress.end.offset == self.log.end || progress.end.caught_up_at.is_some_and(is_recent);
        let is_in_sync = has_committed_changes && keeps_up;
        if has_pending_proposal || !may_join || !is_in_sync {
            return;
        }
        let mut isr = partition.in_sync.clone();
        isr.push(follower);
        self.stats.admitted += 1;
        self.propose_isr(now, isr, EarlierProposals::Keep);
    }

    /// Proposes a new ISR to the controller. From now on each of its members counts toward the high watermark.
    fn propose_isr(&mut self, now: Instant, isr: Vec<NodeId>, earlier_proposals: EarlierProposals) {
        let leader = self.role.leader_mut();
        // A node without a session is not registered, and is left out.
        let with_session = |node: &NodeId| self.view.node_epoch_of(*node).map(|session| (*node, session));
        let alteration = Alteration {
            partition: self.id,
            leader: self.own,
            node_epoch: self.session,
            leader_epoch: leader.epoch,
            epoch: self.view.partition.epoch,
            in_sync: isr.iter().filter_map(with_session).collect(),
            is_recovered: true,
            voids_earlier: earlier_proposals == EarlierProposals::Invalidate,
        };
        leader.proposed_replicas.extend(isr);
        leader.proposal = Some(PendingProposal {
            alteration: alteration.clone(),
            retry_at: now + self.settings.proposal_timeout,
        });
        self.effects.push_back(Effect::Propose(alteration));
    }

    fn pending_alteration(&self) -> Option<&Alteration> {
        match &self.role {
            Role::Leader(leader) => leader.proposal.as_ref().map(|proposal| &proposal.alteration),
            Role::Follower { .. } | Role::Idle => None,
        }
    }

    /// Handles the rejection of the ISR change that was proposed at `leader_epoch` and `partition_epoch`.
    ///
    /// A duplicate of the proposal may still be accepted. All proposed replicas therefore keep counting toward the high
    /// watermark, and the leader proposes a change that invalidates all earlier proposals. Kafka reverts to the
    /// committed ISR instead, which is safe only if no proposal is delivered twice.
    pub fn refused(
        &mut self,
        now: Instant,
        leader_epoch: LeaderEpoch,
        partition_epoch: PartitionEpoch,
        refusal: &Refusal,
    ) {
        let is_pending_proposal = self.pending_alteration().is_some_and(|alteration| {
            alteration.leader_epoch == leader_epoch && alteration.epoch == partition_epoch
        });
        // Any rejection but `NotInSync` means that this replica's view is stale, and a newer view will follow.
        if !is_pending_proposal || !matches!(refusal, Refusal::NotInSync(_)) {
            return;
        }
        self.stats.voided += 1;
        self.propose_isr(now, self.view.partition.in_sync.clone(), EarlierProposals::Invalidate);
    }

    /// Fires the timers that are due.
    ///
    /// A leader fails produce requests that have timed out, retries an ISR change whose outcome is unknown, and
    /// stops waiting for lagging joiners. It also proposes to remove lagging followers from the ISR.
    pub fn handle_timeout(&mut self, now: Instant) {
        self.drop_lagging_joiners(now);
        self.fail_writes(|write| write.deadline <= now, ProduceError::TimedOut);
        let Role::Leader(leader) = &mut self.role else { return };
        if let Some(proposal) = &mut leader.proposal {
            if proposal.retry_at <= now {
                proposal.retry_at = now + self.settings.proposal_timeout;
                self.effects.push_back(Effect::Propose(proposal.alteration.clone()));
            }
            return;
        }
        self.propose_isr_shrink(now);
    }

    fn drop_lagging_joiners(&mut self, now: Instant) {
        let Role::Leader(leader) = &mut self.role else { return };
        let has_timed_out = |joiner: &Joiner| joiner.awaited_until.is_some_and(|deadline| deadline <= now);
        leader.joiners.retain(|_, joiner| !has_timed_out(joiner));
        self.advance_high_watermark();
    }

    fn propose_isr_shrink(&mut self, now: Instant) {
        let leader = self.role.leader();
        let is_lagging = |node: NodeId| {
            node != self.own && self.lag_deadline(leader, node).is_some_and(|deadline| deadline <= now)
        };
        let isr = &self.view.partition.in_sync;
        let remaining_members: Vec<NodeId> = isr.iter().copied().filter(|node| !is_lagging(*node)).collect();
        if remaining_members.len() < isr.len() {
            self.stats.put_out += 1;
            self.propose_isr(now, remaining_members, EarlierProposals::Keep);
        }
    }

    /// Returns the log end offset of each follower that has fetched in this leader epoch.
    #[must_use]
    pub fn followers(&self) -> Vec<(NodeId, Offset)> {
        match &self.role {
            Role::Leader(leader) => {
                leader.followers.iter().map(|(node, progress)| (*node, progress.end.offset)).collect()
            }
            Role::Follower { .. } | Role::Idle => Vec::new(),
        }
    }

    pub(super) fn isr_followers(&self) -> impl Iterator<Item = NodeId> {
        self.view.partition.in_sync.iter().copied().filter(|node| *node != self.own)
    }

    /// Commits the records and deletions that are durable on every replica that is in sync, proposed, or about to join.
    pub(super) fn advance_high_watermark(&mut self) {
        let Role::Leader(leader) = &self.role else { return };
        if self.view.partition.in_sync.len() < self.view.min_in_sync {
            return;
        }
        let counted_replicas = self
            .isr_followers()
            .chain(leader.proposed_replicas.iter().copied())
            .chain(leader.awaited_joiners());
        let mut committed_start = self.log.durable_start;
        let mut committed_end = self.log.durable;
        for node in counted_replicas.filter(|node| *node != self.own) {
            // Nothing is committed until each of these replicas has fetched in this epoch.
            let Some(progress) = leader.followers.get(&node) else { return };
            committed_start = committed_start.min(progress.start.offset);
            committed_end = committed_end.min(progress.end.offset);
        }
        let leader = self.role.leader_mut();
        if leader.committed_start.is_none_or(|previous_start| previous_start < committed_start) {
            leader.committed_start = Some(committed_start);
        }
        if committed_end > self.high_watermark {
            self.high_watermark = committed_end;
            self.effects.push_back(Effect::Committed(committed_end));
            self.acknowledge(|write| write.end <= committed_end);
        }
    }

    /// Acknowledges the writes with [`Acks::Leader`] that are durable on this replica.
    pub(super) fn acknowledge_durable(&mut self) {
        let durable_end = self.log.durable;
        self.acknowledge(|write| write.needs_only_leader && write.end <= durable_end);
    }

    fn acknowledge(&mut self, is_done: impl Fn(&PendingWrite) -> bool) {
        self.reply_to_writes(is_done, |write| Ok(write.first));
    }

    fn fail_writes(&mut self, should_fail: impl Fn(&PendingWrite) -> bool, error: ProduceError) {
        self.reply_to_writes(should_fail, |_| Err(error));
    }

    /// Fails the writes that wait for a commit if the ISR is below its minimum size, because nothing commits until it grows.
    fn fail_writes_under_min_in_sync(&mut self) {
        if self.view.partition.in_sync.len() < self.view.min_in_sync {
            self.fail_writes(|write| !write.needs_only_leader, ProduceError::NotEnoughReplicasAfterAppend);
        }
    }

    /// Responds to the selected pending writes, and removes them.
    fn reply_to_writes(
        &mut self,
        is_selected: impl Fn(&PendingWrite) -> bool,
        result_for: impl Fn(&PendingWrite) -> Result<Offset, ProduceError>,
    ) {
        let Role::Leader(leader) = &mut self.role else { return };
        if !leader.pending_writes.iter().any(&is_selected) {
            return;
        }
        for write in core::mem::take(&mut leader.pending_writes) {
            if is_selected(&write) {
                let result = result_for(&write);
                self.effects.push_back(Effect::Reply { request: write.request_id, result });
            } else {
                leader.pending_writes.push_back(write);
            }
        }
    }
}
