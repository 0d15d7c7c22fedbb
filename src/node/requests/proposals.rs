//! Proposals at the leader, from their admission until their entries are applied and their callers answered.
//!
//! A proposal passes through up to three stages: *held* by the [`Throttle`], *queued* for the next batch, and *appended* to the
//! log. The *executor*, if the driver runs one, calls the state machine in place of the node.

use bytes::BytesMut;
use serde::{Deserialize, Serialize};

use super::fairness::Fairness;
use super::full_disk;
use super::permissions::Authorize;
use super::queue::Queue;
use super::throttle::Throttle;
use crate::base::id::{LogIndex, NodeId, RequestId, Term};
use crate::base::knobs::Knob;
use crate::base::primitives::to_u64;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::session::{Applied, Proposal};
use crate::node::compat;
use crate::node::context::Context;
use crate::node::parts::Part;
use crate::node::protocol::message::PeerMessage;
use crate::node::protocol::request::Submitted;
use crate::node::upgrades::features::feature_level_wait_deadline;
use crate::node::{CallId, Rejection, Reply};
use crate::raft::{self, Decline, Position, Role, SoftState};

/// Maximum number of command bytes that are passed to Raft in one batch, unless a single command is larger.
const BATCH_BYTES_MAX: usize = 1024 * 1024;
/// Time for which a leader that has transferred its leadership waits for the successor to commit its entries, in multiples of
/// the longest election timeout.
const SUCCESSOR_WAIT_ELECTION_TIMEOUTS: u32 = 2;

/// Proposals in progress.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct Proposals {
    /// Commands that wait until the state machines have time for them.
    pub(in crate::node) throttle: Throttle,
    /// Proposals that were rejected for lack of a free slot, and whose retries are expected.
    pub(in crate::node) fairness: Fairness,
    /// Proposals that wait to be appended in one batch.
    pub(in crate::node) queued: Queue,
    /// Appended proposals by index.
    appended: SortedMap<LogIndex, AppendedProposal>,
    /// Time until which this former leader waits for its successor to commit the appended proposals.
    successor_deadline: Option<Instant>,
    /// Whether the database of this leader, or too many others for a quorum, were full when held commands were last released.
    were_databases_full: bool,
    /// Counter from which forwarded proposals get their request IDs.
    last_forwarded_number: u64,
    /// The node that has forwarded a proposal, and its call ID, by the request ID that the proposal has on this leader.
    forwarders: SortedMap<RequestId, (NodeId, CallId)>,
}

#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
struct AppendedProposal {
    /// Term in which the proposal was appended.
    term: Term,
    id: RequestId,
}

impl Proposals {
    /// Assigns a request ID to a proposal that another node has forwarded, so that its reply goes to that node.
    pub(in crate::node) fn register_forwarded(&mut self, from: NodeId, call: CallId) -> RequestId {
        self.last_forwarded_number += 1;
        let id = compat::ids::encode_forwarded(self.last_forwarded_number);
        self.forwarders.insert(id, (from, call));
        id
    }

    /// Returns the number of proposals in all three stages.
    pub(in crate::node) fn in_flight_count(&self) -> usize {
        self.throttle.held_count() + self.queued.len() + self.appended.len()
    }

    /// Returns whether a caller waits for an entry up to this index.
    pub(in crate::node) fn has_caller_waiting_up_to(&self, index: LogIndex) -> bool {
        self.appended.first_key_value().is_some_and(|(first_index, _)| *first_index <= index)
    }

    /// Holds or queues an admitted proposal.
    ///
    /// Only commands that run on an executor are throttled. A session renewal is not, because it must arrive in time.
    pub(in crate::node) fn push(&mut self, cx: &Context, id: RequestId, submitted: Submitted) {
        if cx.driver.runs_executor && has_nonempty_command(&submitted.proposal) {
            self.throttle.hold(cx.now, id, submitted);
        } else {
            self.queued.push(cx.now, id, submitted);
        }
    }

    /// Queues the held commands that the state machines have time for, and rejects those that have waited too long.
    ///
    /// `is_executor_behind` says that the state machine of this node lags, and `is_leaving` that this node is about to stop leading.
    /// `timers_in_flight` counts the unapplied entries that may fire a timer, for which the database needs space, too.
    pub(in crate::node) fn release_held_commands(
        &mut self,
        cx: &mut Context,
        timers_in_flight: u32,
        is_executor_behind: bool,
        is_leaving: bool,
    ) {
        let are_databases_full = full_disk::databases_reject_growth(cx);
        let has_just_filled = are_databases_full && !self.were_databases_full;
        self.were_databases_full = are_databases_full;
        if is_leaving {
            self.reject_all_held(cx, &Rejection::HandingOver);
        } else if has_just_filled {
            // The held commands have not been checked for growth. Their clients retry.
            self.reject_all_held(cx, &Rejection::Busy);
        } else {
            self.reject_expired_held(cx);
        }
        // The space for a command on the full disks may have shrunk since the command was admitted.
        let command_bytes_max = if are_databases_full { cx.command_bytes_max() } else { None };
        while !is_executor_behind && let Some((id, submitted)) = self.throttle.release(cx, timers_in_flight) {
            if let Some(command_bytes_max) = command_bytes_max
                && to_u64(submitted.proposal.length()) > command_bytes_max
            {
                let reply = cx.rejection_reply(Rejection::DiskFull);
                self.answer(cx, id, reply);
            } else {
                self.queued.push(cx.now, id, submitted);
            }
        }
    }

    fn reject_expired_held(&mut self, cx: &mut Context) {
        while let Some(id) = self.throttle.pop_expired(cx.now) {
            let reply = cx.rejection_reply(Rejection::Busy);
            self.answer(cx, id, reply);
        }
    }

    fn reject_all_held(&mut self, cx: &mut Context, rejection: &Rejection) {
        while let Some(id) = self.throttle.pop_oldest() {
            let reply = cx.rejection_reply(rejection.clone());
            self.answer(cx, id, reply);
        }
    }

    /// Answers the callers of the entries that may never be committed: their outcome is unknown.
    ///
    /// Entries that are committed and durable only wait for the executor, so their callers keep waiting.
    fn abandon_uncommitted(&mut self, cx: &mut Context) {
        match cx.indexes() {
            Some(indexes) if cx.driver.runs_executor => {
                let last_applicable_index = indexes.commit.min(indexes.persisted);
                self.abandon_after(cx, last_applicable_index);
            }
            Some(_) | None => self.abandon_all(cx),
        }
    }

    /// Answers the callers of all appended entries: their outcome is unknown.
    fn abandon_all(&mut self, cx: &mut Context) {
        let before_first_index = LogIndex::default();
        self.abandon_after(cx, before_first_index);
    }

    /// Answers the callers of the entries after an index: their outcome is unknown.
    fn abandon_after(&mut self, cx: &mut Context, index: LogIndex) {
        for AppendedProposal { id, .. } in self.appended.split_off(&index.next()).into_values() {
            let reply = cx.unknown_outcome_reply();
            self.answer(cx, id, reply);
        }
    }

    /// Passes all queued proposals to Raft, in as few batches as possible, if it is time to append them.
    ///
    /// Raft accepts or declines each batch as a whole, by its limit on uncommitted bytes. So a batch has at most
    /// [`BATCH_BYTES_MAX`], unless a single command is larger.
    pub(in crate::node) fn propose_queued(&mut self, cx: &mut Context, authorize: Authorize<'_>) {
        let awaits_feature_level = feature_level_wait_deadline(cx).is_some();
        if awaits_feature_level || self.queued.should_wait(cx.now, self.appended.len()) {
            return;
        }
        let queued_bytes = self.queued.bytes();
        let proposals = self.queued.take_all();
        let time = cx.cluster_time();
        // The entries share one allocation, because the log also keeps them together. Only a large burst needs more.
        let mut buffer = BytesMut::with_capacity(queued_bytes.min(2 * BATCH_BYTES_MAX));
        let mut batch = Vec::new();
        let mut batch_bytes = 0;
        for (id, submitted) in proposals {
            let command = match submitted.check_before_append(cx, authorize) {
                // Sealing encodes the log entry, with the leader's time and the caller.
                Ok(caller_info) => submitted.proposal.seal_into(&mut buffer, time, caller_info.as_ref()),
                Err(reply) => {
                    self.answer(cx, id, reply);
                    continue;
                }
            };
            let exceeds_limit = batch_bytes + command.len() > Knob::CommandBatchBytes.or(BATCH_BYTES_MAX);
            if exceeds_limit && !batch.is_empty() {
                cx.handle_raft(raft::Input::Propose(core::mem::take(&mut batch)));
                batch_bytes = 0;
            }
            batch_bytes += command.len();
            batch.push(raft::Proposal { id, command });
        }
        if !batch.is_empty() {
            cx.handle_raft(raft::Input::Propose(batch));
        }
    }

    /// Records that Raft has appended the proposals `ids`, at consecutive indexes from `first_position` on.
    pub(in crate::node) fn on_appended(
        &mut self,
        cx: &mut Context,
        first_position: Position,
        ids: Vec<RequestId>,
    ) {
        let mut index = first_position.index;
        for id in ids {
            let appended = AppendedProposal { term: first_position.term, id };
            // A proposal of an earlier term may still wait at this index.
            if let Some(replaced_proposal) = self.appended.insert(index, appended) {
                let reply = cx.unknown_outcome_reply();
                self.answer(cx, replaced_proposal.id, reply);
            }
            cx.stats.appended += 1;
            index = index.next();
        }
    }

    /// Rejects the proposals that Raft has declined to append.
    pub(in crate::node) fn on_declined(&mut self, cx: &mut Context, ids: &[RequestId], reason: Decline) {
        for id in ids {
            let rejection = match reason {
                Decline::NotLeader => cx.not_leader_rejection(),
                Decline::Busy => Rejection::Busy,
                Decline::Change(error) => Rejection::Change(error),
            };
            let reply = cx.rejection_reply(rejection);
            self.answer(cx, *id, reply);
        }
    }

    /// Answers the caller that waits for the entry at `at`, if there is one. `outcome` is `None` for a new leader's empty entry.
    pub(in crate::node) fn answer_applied_entry(
        &mut self,
        cx: &mut Context,
        at: Position,
        outcome: Option<Applied>,
    ) {
        let Some(AppendedProposal { term, id }) = self.appended.remove(&at.index) else { return };
        let reply = match outcome {
            Some(outcome) if term == at.term => {
                let reply = reply_for_outcome(cx, outcome);
                // The bytes of the replies to one input are limited. Beyond the limit, the outcome is reported as unknown.
                let is_within_budget = cx.replies.try_charge_command_answer(&reply);
                if is_within_budget { reply } else { cx.unknown_outcome_reply() }
            }
            // Another leader's entry has replaced this proposal.
            Some(_) | None => cx.unknown_outcome_reply(),
        };
        self.answer(cx, id, reply);
    }

    /// Answers a request of a caller of this node, or of another node that has forwarded it.
    pub(in crate::node) fn answer(&mut self, cx: &mut Context, id: RequestId, reply: Reply) {
        self.throttle.on_answered(id);
        match self.forwarders.remove(&id) {
            Some((node, call)) => {
                cx.send_to(node, PeerMessage::Forwarded { call, reply: Box::new(reply) });
            }
            None => cx.reply(id, reply),
        }
    }
}

impl Part for Proposals {
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        // While a new cluster awaits its feature level, the queue is due only when that wait ends.
        let queue_deadline =
            self.queued.deadline().map(|due_at| feature_level_wait_deadline(cx).unwrap_or(due_at));
        [queue_deadline, self.throttle.deadline(cx), self.successor_deadline].into_iter().flatten().min()
    }

    /// Leaves the queued proposals to [`Proposals::propose_queued`], which the node calls after each timeout.
    fn handle_timeout(&mut self, cx: &mut Context) {
        cx.reports.expire_throttling(cx.now);
        if self.successor_deadline.is_some_and(|deadline| deadline <= cx.now) {
            self.successor_deadline = None;
            if !cx.is_leader() {
                self.abandon_uncommitted(cx);
            }
        }
    }

    /// A snapshot has replaced the entries that callers still waited for.
    fn handle_snapshot_restored(&mut self, cx: &mut Context) {
        self.abandon_all(cx);
    }

    fn handle_halt(&mut self, cx: &mut Context) {
        self.abandon_all(cx);
    }

    /// Ends the wait for a successor when this node leads again, so that its next transfer gets the full time.
    fn handle_soft_state_change(&mut self, _: &mut Context, soft_state: SoftState) {
        if soft_state.role == Role::Leader {
            self.successor_deadline = None;
        }
    }

    /// A former leader does not know whether its entries will be committed. But a successor that it has chosen has all of them.
    fn handle_not_leading(&mut self, cx: &mut Context) {
        let last_appended = self.appended.last_key_value();
        let has_chosen_successor =
            last_appended.is_some_and(|(_, appended)| cx.leadership_transfer_term == Some(appended.term));
        if has_chosen_successor {
            self.successor_deadline
                .get_or_insert(cx.now + cx.election_timeout_max() * SUCCESSOR_WAIT_ELECTION_TIMEOUTS);
        } else {
            self.abandon_uncommitted(cx);
        }
        let not_leader = Rejection::NotLeader { leader: None, address: None };
        self.reject_all_held(cx, &not_leader);
        for (id, _) in self.queued.take_all() {
            let reply = cx.rejection_reply(not_leader.clone());
            self.answer(cx, id, reply);
        }
    }
}

/// Returns whether a proposal has work for the state machine. An empty command only renews its session.
pub(in crate::node) fn has_nonempty_command(proposal: &Proposal) -> bool {
    proposal.command().is_some_and(|command| !command.is_empty())
}

fn reply_for_outcome(cx: &mut Context, outcome: Applied) -> Reply {
    match outcome {
        Applied::Answered { at, answer, .. } => Reply::Done { at, answer },
        Applied::Opened(session) => Reply::Opened { session },
        Applied::Expired => Reply::Expired,
        Applied::Metadata(ordered) => Reply::Ordered { at: ordered.at, answer: Box::new(ordered.answer) },
        // No reply describes a change of the member directory, or an entry that cannot be decoded.
        Applied::Listed(..) | Applied::Malformed => cx.unknown_outcome_reply(),
    }
}
