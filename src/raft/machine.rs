//! [`Raft`]: the state of one member, and the handling of its inputs and timeouts.
//!
//! A *step* is the handling of one input or timeout, together with the polling of its outputs.

use core::fmt;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use raft::eraftpb::{self, MessageType};
use raft::{RawNode, StateRole};

use super::announce::Announcement;
use super::committed::CommittedEntries;
use super::config::raft_rs_config;
use super::election::ElectionClock;
use super::flow::Flow;
use super::guard::Refusal;
use super::io::{Decline, Indexes, Input, Output, Proposal, ReadyNumber, Role, SoftState};
use super::log::Log;
use super::membership::Change;
use super::message::{Body, Entry, Message, Position, Snapshot, Verdict};
use super::outstanding::OutstandingReadies;
use super::pending::{PendingSnapshotRecord, TermAndVote};
use super::promise::Promise;
use super::quiet::HeartbeatRound;
use super::read::ReadRounds;
use super::recovery::{Recovered, RecoveryError};
use super::timing::Timing;
use super::{election, guard, logger, payload};
use crate::base::id::{BootId, LogIndex, NodeId, RequestId, Term};
use crate::base::machine::Machine;
use crate::base::rng::Seed;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;

/// Maximum number of committed but unapplied entries with which a node accepts a leadership transfer. raft-rs reads
/// them all in one step before it campaigns, and the node could not serve until it has applied them.
pub(super) const TRANSFEREE_BACKLOG_MAX: u64 = 100_000;

/// One member of a Raft group, as a sans-IO [`Machine`].
///
/// The [module documentation](super) lists its invariants and the duties of its caller.
///
/// # Duties of a driver
///
/// `Raft` provides only elections and log replication. Prefer `NodeMachine`, because bootstrap, snapshot transfer,
/// sessions and holding messages back until writes are durable are not part of `Raft`. If you drive it directly:
///
/// - Start every member of a new group from the same snapshot at index 1 and term 1, with a `HardState` whose term and
///   commit index are 1. `HardState::default()` fails with `RecoveryError::TermBelowLog`.
/// - Give each member of a group a different seed, and each start a different `BootId`.
/// - Write each `Persist` in order, sync it, and then pass `Persisted` with its number.
/// - **Hold each `Send` with `after: Some(n)` until the write `n` and all earlier writes are durable.**
///   Otherwise a crash can lose committed entries or elect two leaders.
/// - Apply the entries of each `Commit`, and then pass `Applied`.
pub struct Raft {
    /// The raft-rs node, which implements the algorithm.
    pub(super) raw: RawNode<Log>,
    /// Delivers ticks to raft-rs, and draws its election timeouts.
    pub(super) clock: ElectionClock,
    /// Time of the last input or timeout.
    pub(super) now: Instant,
    pub(super) outputs: VecDeque<Output>,
    /// Role, term and leader, as last reported to the caller.
    pub(super) soft_state: SoftState,
    /// Term and vote in the last `Ready`.
    pub(super) term_and_vote: TermAndVote,
    /// Last `Ready` that changed the term or the vote, until it is durable.
    pub(super) pending_vote_write: Option<ReadyNumber>,
    /// Last `Ready` that appended entries, until it is durable.
    pub(super) pending_append_write: Option<ReadyNumber>,
    /// `Ready`s that raft-rs has returned, and that are not known to be durable.
    pub(super) outstanding_readies: OutstandingReadies,
    /// Read index rounds, with which a leader confirms linearizable reads.
    pub(super) read_rounds: ReadRounds,
    /// This voter's promise not to elect another leader for a while, on which the leader's lease relies.
    pub(super) no_vote_promise: Promise,
    /// Snapshot that raft-rs has accepted, but has not returned in a `Ready` yet.
    pub(super) installing_snapshot: Option<Snapshot>,
    /// The write that makes an installed snapshot the current one on disk, until it is durable.
    pub(super) pending_snapshot_record: Option<PendingSnapshotRecord>,
    /// Committed membership changes that are not applied yet, each with the position of its entry.
    pub(super) unapplied_changes: VecDeque<(Position, Change)>,
    /// Whether this step has reached its limit of apply work, with committed entries left. The next step is due at once.
    pub(super) has_yielded: bool,
    /// Work that this step has done for committed entries: 1 for each entry, plus the work that the caller has reported.
    pub(super) apply_work_in_step: usize,
    /// Committed entries that raft-rs has returned, and that are still to be output. They share their content with the
    /// log.
    pub(super) committed_queue: VecDeque<Entry>,
    /// Index of the last committed entry that raft-rs has returned in a `Ready`. Entries up to it may be applied.
    pub(super) applicable_index: u64,
    /// Whether the caller reads committed entries from the log at its own pace, instead of getting them as outputs.
    pub(super) caller_reads_entries: bool,
    /// Number of refused messages, by reason.
    pub(super) refusals: BTreeMap<Refusal, u64>,
    /// For each follower, the send time of the latest periodic heartbeat after which it has responded.
    pub(super) answered_heartbeat_at: SortedMap<NodeId, Instant>,
    /// For each follower, the index of an unanswered [barrier](super::resend): an empty append that follows appends
    /// which the follower will reject. Rejections below that index are outdated.
    pub(super) append_barriers: SortedMap<NodeId, LogIndex>,
    /// State of the broadcast of the commit index, which is needed when no append carries it.
    pub(super) commit_announcement: Announcement,
}

impl Raft {
    /// Starts a member from its durable state, at time `now`.
    ///
    /// `boot` must be unique among all starts of the node, so that a delayed response from an earlier start cannot
    /// confirm a read. `seed` must differ between nodes and between starts, because it alone determines the random
    /// election timeouts.
    ///
    /// # Errors
    ///
    /// Fails if the durable state is inconsistent.
    ///
    /// # Panics
    ///
    /// Panics if `timing` or `flow` is invalid: see [`Timing::validate`] and [`Flow::validate`].
    pub fn start(
        id: NodeId,
        boot: BootId,
        timing: &Timing,
        flow: Flow,
        seed: Seed,
        recovered: Recovered,
        now: Instant,
    ) -> Result<Raft, RecoveryError> {
        timing.validate().expect("the caller validates the timing");
        flow.validate().expect("the caller validates the flow");
        let hard_state = recovered.hard_state;
        let log = recovered.into_log(id)?;
        let config = raft_rs_config(id, timing, flow, log.snapshot_at().index);
        let mut raw =
            RawNode::new(&config, log, &logger::tracing_logger()).expect("a validated configuration");
        let election_timeout_ticks = election::duration_to_ticks(timing.election_timeout.start)
            ..election::duration_to_ticks(timing.election_timeout.end);
        let clock = ElectionClock::start(seed, election_timeout_ticks, now, &mut raw);
        let soft_state = SoftState { role: Role::Follower, term: hard_state.term, leader: None };
        Ok(Raft {
            raw,
            clock,
            now,
            outputs: VecDeque::new(),
            soft_state,
            term_and_vote: TermAndVote { term: hard_state.term, vote: hard_state.vote },
            pending_vote_write: None,
            pending_append_write: None,
            outstanding_readies: OutstandingReadies::default(),
            read_rounds: ReadRounds::new(id, boot),
            no_vote_promise: Promise::expired(timing.election_timeout.start),
            installing_snapshot: None,
            pending_snapshot_record: None,
            unapplied_changes: VecDeque::new(),
            has_yielded: false,
            apply_work_in_step: 0,
            committed_queue: VecDeque::new(),
            applicable_index: config.applied,
            caller_reads_entries: false,
            refusals: BTreeMap::new(),
            answered_heartbeat_at: SortedMap::new(),
            append_barriers: SortedMap::new(),
            commit_announcement: Announcement::default(),
        })
    }

    /// Returns the soft state: the role, the term and the leader.
    #[must_use]
    #[doc(alias("role", "leader", "soft_state"))]
    pub fn standing(&self) -> SoftState {
        self.soft_state
    }

    /// Returns whether this node is the leader and has committed an entry in its term.
    #[must_use]
    pub fn has_committed_in_its_term(&self) -> bool {
        self.raw.raft.state == StateRole::Leader && self.raw.raft.commit_to_current_term()
    }

    /// Returns the last, persisted, commit and applied indexes.
    #[must_use]
    pub fn indexes(&self) -> Indexes {
        let raft_log = &self.raw.raft.raft_log;
        let persisted = match self.pending_snapshot_record {
            // raft-rs already counts the installed snapshot as persisted, although its record is still being written.
            Some(pending) => pending.persisted_before,
            None => LogIndex::new(raft_log.persisted),
        };
        Indexes {
            last: LogIndex::new(raft_log.last_index()),
            persisted,
            commit: LogIndex::new(raft_log.committed),
            applied: LogIndex::new(raft_log.applied),
        }
    }

    /// Returns the index of the first entry in memory. If there is none, returns the index that the next entry will get.
    #[must_use]
    pub fn first_entry(&self) -> LogIndex {
        let last_compacted = self.raw.store().start();
        last_compacted.index.next()
    }

    /// Returns up to `entries_max` committed entries from the in-memory log, starting at index `from`.
    #[must_use]
    pub fn committed_entries(&self, from: LogIndex, entries_max: usize) -> Vec<Entry> {
        let bytes_max = usize::MAX;
        self.committed_entries_within(from, entries_max, bytes_max)
    }

    /// Like [`Raft::committed_entries`], but returns at most `bytes_max` bytes, unless the first entry alone is larger.
    #[must_use]
    pub fn committed_entries_within(
        &self,
        from: LogIndex,
        entries_max: usize,
        bytes_max: usize,
    ) -> Vec<Entry> {
        self.raw.store().copy_entries(from, self.indexes().commit, entries_max, bytes_max)
    }

    /// Returns a cheap copy of the committed entries after `index`, unless the log lacks some of them.
    pub(crate) fn committed_entries_after(&self, index: LogIndex) -> Option<CommittedEntries> {
        CommittedEntries::after(self.raw.store(), index, self.indexes().commit)
    }

    /// Returns the last command in the log, committed or not. `None` if none of the last few entries has a command.
    pub(crate) fn last_command(&self) -> Option<Bytes> {
        self.raw.store().last_command()
    }

    /// Returns the memory used by log entries, in bytes.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.raw.store().memory_bytes()
    }

    /// Returns how many of the last `count_max` entries up to `last_index` fit into `bytes_max` of memory.
    #[must_use]
    pub fn entries_fitting(&self, last_index: LogIndex, count_max: u64, bytes_max: u64) -> u64 {
        self.raw.store().count_last_entries_fitting(last_index, count_max, bytes_max)
    }

    /// Returns the number of refused messages, by reason.
    #[must_use]
    pub fn refusals(&self) -> &BTreeMap<Refusal, u64> {
        &self.refusals
    }

    /// Asserts the invariants that hold after every step (Raft Fig. 3, and the index bounds of raft-rs).
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated, which is a bug in this crate.
    pub fn assert_invariants(&self) {
        let Indexes { last, commit, applied, .. } = self.indexes();
        let raft_log = &self.raw.raft.raft_log;
        let persisted = LogIndex::new(raft_log.persisted);
        assert!(self.raw.store().snapshot_at().index <= commit, "a snapshot holds what is committed");
        assert!(applied <= commit, "applied {applied} is past the commit index {commit}");
        assert!(applied <= persisted, "applied {applied} is past what is durable, {persisted}");
        assert!(persisted <= last, "persisted {persisted} is past the end of the log {last}");
        assert!(commit <= last, "commit {commit} is past the end of the log {last}");
        assert!(raft_log.last_term() <= self.raw.raft.term, "the log is ahead of the term");
        let is_leader = self.soft_state.role == Role::Leader;
        let reports_itself_as_leader = self.soft_state.leader == Some(self.id());
        assert_eq!(
            is_leader, reports_itself_as_leader,
            "a node leads exactly when it names itself as the leader"
        );
    }

    fn handle_message(&mut self, from: NodeId, message: Message) {
        let recipient = guard::Recipient {
            raw_node: &self.raw,
            is_log_durable: self.is_log_durable(),
            has_promised_not_to_vote: self.no_vote_promise.is_active(self.now),
        };
        if let Err(refusal) = guard::check_message(&recipient, from, &message) {
            self.count_refusal(from, refusal);
            if refusal == Refusal::TermTooFarAhead {
                self.raise_term_toward(from, &message);
            }
            return;
        }
        let Indexes { commit, applied, .. } = self.indexes();
        let unapplied_count = commit.value().saturating_sub(applied.value());
        if message.body == Body::TimeoutNow && unapplied_count > TRANSFEREE_BACKLOG_MAX {
            // This node is too far behind to take over. The leader's transfer times out.
            return;
        }
        let is_new_pre_vote =
            matches!(message.body, Body::PreVote(_)) && message.term.value() > self.raw.raft.term;
        if is_new_pre_vote && self.is_syncing_vote() {
            // The grant would leave together with the vote, and its receiver would depose the leader that the vote elects.
            return;
        }
        let is_vote = matches!(message.body, Body::VoteResponse(Verdict { granted: true, .. }));
        if is_vote && message.term.value() == self.raw.raft.term {
            self.clock.on_vote_received(&self.raw);
        }
        self.no_vote_promise.renew_on_read_request(self.now, self.raw.raft.term, &message);
        self.adopt_follower_commit(&message);
        self.step_peer_message(from, message);
    }

    /// Raises this node's term by the largest allowed jump, after a message whose term was too far ahead.
    ///
    /// Repeated jumps let this node catch up with the sender, which would otherwise be excluded forever. The sender must
    /// be a member, or a leader that may have joined in entries that this node lacks.
    fn raise_term_toward(&mut self, from: NodeId, message: &Message) {
        let may_be_unknown_leader =
            matches!(message.body, Body::Heartbeat { .. }) && !self.membership().removed().contains(&from);
        if self.membership().contains(from) || may_be_unknown_leader {
            let raised_term = self.raw.raft.term.saturating_add(guard::TERM_JUMP_MAX);
            let no_leader = raft::INVALID_ID;
            self.raw.raft.become_follower(raised_term, no_leader);
        }
    }

    /// Raises a new leader's commit index to that of a follower. This is safe because the leader has every committed entry
    /// (Raft §5.4).
    ///
    /// Differs from Raft, where a new leader advances its commit index only by committing an entry of its own term. That could
    /// deadlock: a follower may need a snapshot at its own commit index before it can acknowledge the leader's entry.
    fn adopt_follower_commit(&mut self, message: &Message) {
        let raft = &mut self.raw.raft;
        let is_from_own_follower = raft.state == StateRole::Leader && message.term.value() == raft.term;
        if is_from_own_follower && let Body::HeartbeatResponse { commit, .. } = &message.body {
            raft.raft_log.commit_to(commit.value());
        }
    }

    /// Returns whether every entry that was ever appended is durable, including those that were replaced since.
    /// Entries that no `Ready` has returned yet are not durable.
    fn is_log_durable(&self) -> bool {
        let raft_log = &self.raw.raft.raft_log;
        let has_unstable_data =
            !raft_log.unstable_entries().is_empty() || raft_log.unstable_snapshot().is_some();
        let has_write_in_flight =
            self.pending_append_write.is_some() || self.pending_snapshot_record.is_some();
        !has_write_in_flight && !has_unstable_data && raft_log.persisted == raft_log.last_index()
    }

    /// Counts a message that this machine or its caller has refused, and reports it as [`Output::Refused`].
    pub fn count_refusal(&mut self, from: NodeId, refusal: Refusal) {
        *self.refusals.entry(refusal).or_default() += 1;
        self.outputs.push_back(Output::Refused { from, refusal });
    }

    fn handle_proposals(&mut self, proposals: Vec<Proposal>) {
        let ids: Vec<RequestId> = proposals.iter().map(|proposal| proposal.id).collect();
        if self.raw.raft.state != StateRole::Leader {
            // Do not pass them to raft-rs: it would forward them to the leader.
            self.outputs.push_back(Output::Declined { ids, reason: Decline::NotLeader });
            return;
        }
        if ids.is_empty() {
            return;
        }
        let index = LogIndex::new(self.raw.raft.raft_log.last_index()).next();
        let first_position = Position { index, term: Term::new(self.raw.raft.term) };
        let output = match self.propose(proposals.into_iter().map(|proposal| proposal.command)) {
            Ok(()) => Output::Appended { first: first_position, ids },
            Err(_) => Output::Declined { ids, reason: Decline::Busy },
        };
        self.outputs.push_back(output);
    }

    /// Proposes all commands in one message, because raft-rs sends an append to every follower for each such message.
    fn propose(&mut self, commands: impl Iterator<Item = Bytes>) -> raft::Result<()> {
        let mut message = eraftpb::Message::default();
        message.set_msg_type(MessageType::MsgPropose);
        message.from = self.raw.raft.id;
        message.set_entries(commands.map(command_to_entry).collect());
        self.raw.step(message)
    }

    /// Appends `count` copies of an [internal entry](Input::Note), if this node leads.
    fn propose_internal(&mut self, command: Bytes, count: usize) {
        if self.raw.raft.state == StateRole::Leader {
            // raft-rs drops them while too much is uncommitted. The caller then repeats them.
            let _ = self.propose(core::iter::repeat_n(command, count));
        }
    }

    /// Appends `count` internal entries with the same command in one step, like as many [`Input::Note`]s.
    pub(crate) fn append_internal_entries(&mut self, now: Instant, command: Bytes, count: usize) {
        self.begin_input(now);
        self.propose_internal(command, count);
        self.end_input();
    }

    fn begin_input(&mut self, now: Instant) {
        self.set_time(now);
        self.raw.mut_store().begin_step();
        self.clock.deliver_idle_ticks(now, &mut self.raw);
    }

    fn end_input(&mut self) {
        self.clock.override_election_timeout(&mut self.raw);
        self.update_soft_state();
        self.commit_announcement.update(self.now, &self.raw.raft);
    }

    fn handle_persisted(&mut self, last_durable: ReadyNumber) {
        // raft-rs numbers its `Ready`s differently.
        let raft_rs_ready_number = self.outstanding_readies.mark_durable(last_durable);
        self.raw.on_persist_ready(raft_rs_ready_number);
        // Forget each pending write that is now durable.
        self.pending_vote_write.take_if(|ready| *ready <= last_durable);
        self.pending_append_write.take_if(|ready| *ready <= last_durable);
        self.pending_snapshot_record.take_if(|pending| pending.ready <= last_durable);
        if self.pending_vote_write.is_none() {
            self.clock.on_vote_durable(self.now);
        }
    }

    fn set_time(&mut self, now: Instant) {
        assert!(now >= self.now, "time went back from {} to {now}", self.now);
        self.now = now;
    }

    fn update_soft_state(&mut self) {
        let soft_state = SoftState::from_raft(&self.raw.raft);
        if soft_state != self.soft_state {
            let stays_leader = soft_state.role == Role::Leader && soft_state.term == self.soft_state.term;
            self.soft_state = soft_state;
            if !stays_leader {
                self.answered_heartbeat_at.clear();
                self.append_barriers.clear();
                self.outputs.extend(self.read_rounds.abort());
            }
            self.outputs.push_back(Output::Standing(soft_state));
        }
    }

    /// Takes the next queued output. Unlike `poll`, it takes no new `Ready` from raft-rs, so the current batch can grow.
    pub(crate) fn poll_queued(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// Sends the commit index to the followers without the usual delay, because a read at a follower waits for it.
    pub(crate) fn announce_commit_now(&mut self) {
        if matches!(self.commit_announcement, Announcement::Committed { .. }) {
            self.commit_announcement.make_due();
            self.send_commit_announcement();
        }
    }

    /// Handles a timeout: delivers the ticks that are due.
    ///
    /// At its election timeout, an *eligible* node campaigns, possibly after a delay. Any other node, such as a learner
    /// or a voter for which `may_lead` is false, only forgets its leader.
    pub(crate) fn advance_clock(&mut self, now: Instant, may_lead: bool) {
        self.set_time(now);
        self.raw.mut_store().begin_step();
        // A step yields only with committed entries left.
        let has_entries_to_output = core::mem::take(&mut self.has_yielded);
        let must_delay_campaign = self.no_vote_promise.is_active(now)
            || self.clock.is_election_waiting_for_sync(now, &self.raw)
            || has_entries_to_output;
        let is_eligible = may_lead && self.raw.raft.promotable() && !self.has_large_apply_backlog();
        let may_campaign = is_eligible && !must_delay_campaign;
        self.apply_work_in_step = 0;
        let has_skipped_campaign = self.clock.deliver_ticks(now, &mut self.raw, may_campaign);
        if has_skipped_campaign && !is_eligible {
            self.clock.forget_leader_and_restart_timeout(&mut self.raw);
        }
        self.update_soft_state();
        self.commit_announcement.update(self.now, &self.raw.raft);
    }

    /// Sends the commit index to the followers, if that is due. Returns whether it has sent a message.
    fn send_commit_announcement(&mut self) -> bool {
        let is_first_announcement = !self.commit_announcement.has_informed_any_follower();
        let has_sent = self.commit_announcement.send_if_due(&mut self.raw.raft);
        if has_sent && is_first_announcement {
            // The commit index is sent in heartbeats, so this begins a new heartbeat round.
            self.clock.heartbeat_round = HeartbeatRound::default();
        }
        has_sent
    }

    /// Skips the first election timeout of a cluster's only initial voter, which has no leader or rival to wait for.
    pub(crate) fn campaign_if_alone(&mut self) {
        if self.raw.raft.prs().is_singleton() {
            self.clock.expire_timeout(&mut self.raw);
        }
    }

    /// Shortens the first election timeout of an initial voter to at most `delay`.
    pub(crate) fn campaign_after(&mut self, delay: Duration) {
        self.clock.shorten_timeout(&mut self.raw, delay);
    }

    /// Makes a new promise not to vote. Must be called after a restart, because a promise that the previous process
    /// made may not have expired yet.
    pub(crate) fn renew_promise_after_restart(&mut self) {
        self.no_vote_promise.renew(self.now);
    }
}

impl Machine for Raft {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        self.begin_input(now);
        match input {
            Input::Message { from, message } => self.handle_message(from, message),
            Input::Propose(proposals) => self.handle_proposals(proposals),
            Input::Note(command) => {
                let entry_count = 1;
                self.propose_internal(command, entry_count);
            }
            Input::ReadIndex(round) => {
                // The new round replaces the one in progress.
                self.outputs.extend(self.read_rounds.abort());
                self.outputs.extend(self.read_rounds.begin(round, &mut self.raw));
            }
            Input::Persisted(number) => self.handle_persisted(number),
            Input::Change { id, change } => self.handle_change(id, &change),
            Input::HandOver(to) => self.handle_leadership_transfer(to),
            Input::StepDown => self.handle_step_down(),
            Input::Applied(index) => self.handle_applied(index),
            Input::Install { from, term, snapshot } => self.handle_install_snapshot(from, term, snapshot),
            Input::SnapshotSent { to, arrived } => self.handle_snapshot_sent(to, arrived),
            Input::Compact { at, membership, retained } => self.handle_compact(at, &membership, retained),
            Input::Unreachable(node) => self.raw.report_unreachable(node.value()),
        }
        self.end_input();
    }

    fn handle_timeout(&mut self, now: Instant) {
        let may_lead = true;
        self.advance_clock(now, may_lead);
    }

    fn poll(&mut self) -> Option<Output> {
        if self.outputs.is_empty() {
            self.has_yielded = self.has_yielded || self.must_yield();
            // After a yield, committed entries wait for the next step, but writes and messages do not.
            if !self.has_yielded && !self.committed_queue.is_empty() {
                self.output_committed();
            } else if !self.has_yielded || self.has_ready_besides_committed() {
                self.collect_ready();
                self.clock.override_election_timeout(&mut self.raw);
            }
        }
        // Announcements come last, so that they do not delay the answers to the committed commands.
        if self.outputs.is_empty() {
            let has_announced = self.send_commit_announcement();
            if has_announced {
                return self.poll();
            }
        }
        self.outputs.pop_front()
    }

    fn deadline(&self) -> Option<Instant> {
        if self.has_yielded {
            return Some(self.now);
        }
        let deadlines = [self.clock.deadline(&self.raw), self.commit_announcement.deadline()];
        deadlines.into_iter().flatten().min()
    }
}

impl fmt::Debug for Raft {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Raft");
        debug.field("standing", &self.soft_state).field("indexes", &self.indexes());
        debug.finish_non_exhaustive()
    }
}

fn command_to_entry(command: Bytes) -> eraftpb::Entry {
    eraftpb::Entry { data: payload::to_protobuf_bytes(command), ..eraftpb::Entry::default() }
}
