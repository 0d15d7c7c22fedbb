//! Outputs of raft-rs, and the writes that they must wait for. The only caller of its `ready()`.
//!
//! raft-rs returns its work in numbered `Ready`s. Each contains data to make durable, messages that may be sent
//! at once, messages that may be sent only when this `Ready` *and all before it* are durable, and entries to
//! apply. The field `raw` is its `RawNode`. There are four pitfalls:
//!
//! * A `Ready` that writes nothing can still contain messages that wait for an earlier one. For example, a
//!   follower acknowledges a repeated append without entries while the entries are still being written to the
//!   disk. So the messages of every `Ready` wait for its number, even if it writes nothing.
//! * A leader sends its messages at once, in parallel with its own write (Raft thesis §10.2.1). But the only
//!   voter of a group elects itself inside one call. The term that it leads is not durable then, and after a
//!   crash it could use the same term again for other entries. So a leader's messages wait for every `Ready`
//!   that changed the term or the vote.
//! * The answer to a heartbeat is among the messages that wait, although it promises nothing but the term. If
//!   it waited, a follower whose disk is slower than an election timeout would seem dead. Its leader would step
//!   down, although no node has failed. So this answer waits only for the term and the vote.
//! * raft-rs iterates over hash maps, so the order of its messages is random. So messages are sorted by
//!   receiver. The sort is stable, because the order of messages to one receiver matters.
//!
//! A node that starts, or that learns late what is committed, can have a million entries to apply. They are output a
//! few at a time. A *step*, the handling of one input or timeout, ends when it has done [`APPLY_WORK_PER_STEP`], and
//! the next step is due at once. In between, the driver can handle everything else.
//!
//! A short entry can change thousands of partitions, and only applying it shows how much work that is. So the caller
//! checks the work after each entry, and [postpones](Raft::postpone_entries) the entries that no longer fit into the step.

use raft::eraftpb::{self, MessageType};

use super::machine::Raft;
use super::message::{Content, Entry, HardState, Message, Snapshot};
use super::pending::{PendingSnapshotRecord, TermAndVote};
use super::{Output, Persist, ReadyNumber};
use crate::base::id::{LogIndex, NodeId, Term};
use crate::base::knobs::Knob;
use crate::base::primitives::to_u64;

/// Limit on the work of applying entries in one step. The last entry of a step may exceed it.
///
/// Each entry counts as 1, plus the work that the caller [reports](Raft::record_apply_work) for it.
const APPLY_WORK_PER_STEP: usize = 2048;
/// Maximum number of entries in one [`Output::Commit`]. It is far below the limit of a step, because the entries count
/// as work even if the caller postpones them.
const ENTRIES_PER_OUTPUT: usize = 128;

/// Number of committed but unapplied entries above which a node does not campaign.
const CANDIDATE_BACKLOG_MAX: usize = 4 * APPLY_WORK_PER_STEP;

impl Raft {
    /// Takes everything that is ready from raft-rs, and converts it into outputs.
    pub(super) fn collect_ready(&mut self) {
        self.read_rounds.request_confirmation_if_due(&mut self.raw);
        self.leave_joint_consensus_if_due();
        while self.raw.has_ready() {
            let mut ready = self.raw.ready();
            let persist = self.prepare_persist(&mut ready);
            let ready_number = persist.number;
            let snapshot_index = persist.snapshot.as_ref().map(|snapshot| snapshot.at.index);
            self.outputs.push_back(Output::Persist(persist));

            // A leader's messages and heartbeat responses wait only for the term and the vote.
            self.output_messages(ready.take_messages(), self.pending_vote_write);
            let is_heartbeat_response =
                |message: &eraftpb::Message| message.get_msg_type() == MessageType::MsgHeartbeatResponse;
            let (heartbeat_responses, messages_after_write) =
                ready.take_persisted_messages().into_iter().partition(is_heartbeat_response);
            self.output_messages(heartbeat_responses, self.pending_vote_write);
            self.output_messages(messages_after_write, Some(ready_number));
            for read_state in ready.take_read_states() {
                let read_index = LogIndex::new(read_state.index);
                self.outputs.extend(self.read_rounds.confirm(&read_state.request_ctx, read_index));
            }

            let committed_entries = ready.take_committed_entries();
            let mut has_more_committed = false;
            if let Some(last_entry) = committed_entries.last() {
                has_more_committed = self.raw.raft.raft_log.has_next_entries_since(last_entry.index);
                self.applicable_index = last_entry.index;
            } else if let Some(index) = snapshot_index {
                self.applicable_index = index.value();
            }
            self.queue_committed(committed_entries.into_iter().map(Entry::from_raft).collect());

            self.raw.advance_append_async(ready);
            if let Some(index) = snapshot_index {
                // The snapshot's state is already durable and restored. Only the record that names it as the current
                // snapshot is not. raft-rs may continue, because the caller holds messages back until then.
                let raft_rs_number = self.outstanding_readies.mark_durable(ready_number);
                self.raw.on_persist_ready(raft_rs_number);
                self.raw.advance_apply_to(index.value());
            }
            self.read_rounds.request_confirmation_if_due(&mut self.raw);
            if has_more_committed {
                // Take no more entries until these are applied, because only that shows how much work they are.
                break;
            }
        }
    }

    /// Stores the snapshot and the entries of `ready` in the in-memory log, and returns what must be written to disk.
    fn prepare_persist(&mut self, ready: &mut raft::Ready) -> Persist {
        let entries: Vec<Entry> = ready.take_entries().into_iter().map(Entry::from_raft).collect();
        let last_position = entries.last().map(|entry| entry.at);
        let raft_rs_number = ready.number();
        let ready_number = self.outstanding_readies.push(raft_rs_number, last_position);
        let snapshot = self.installing_snapshot.take();
        if let Some(snapshot) = &snapshot {
            assert_eq!(
                ready.snapshot().get_metadata().index,
                snapshot.at.index.value(),
                "raft-rs has accepted the snapshot"
            );
            self.replace_log(ready_number, snapshot);
        }
        self.raw.mut_store().append(&entries);
        if !entries.is_empty() {
            self.pending_append_write = Some(ready_number);
        }
        let hard_state = ready.hs().map(hard_state_from_raft);
        self.track_vote_write(ready_number, hard_state);
        Persist { number: ready_number, snapshot, entries, hard_state, must_sync: ready.must_sync() }
    }

    /// Queues newly committed entries for output, unless the caller reads them from the log itself.
    fn queue_committed(&mut self, entries: Vec<Entry>) {
        self.track_membership_changes(&entries);
        if self.caller_reads_entries {
            self.record_apply_work(entries.len());
        } else {
            self.committed_queue.extend(entries);
        }
    }

    /// Replaces the log by a snapshot. `ready_number` is the `Ready` that makes the replacement durable.
    fn replace_log(&mut self, ready_number: ReadyNumber, snapshot: &Snapshot) {
        // Until the replacement is durable, the reported persisted index must not cover the snapshot or the entries
        // that it replaces.
        let persisted_before = match self.pending_snapshot_record {
            Some(pending) => pending.persisted_before,
            None => {
                let compacted_index = self.raw.store().start().index;
                LogIndex::new(self.raw.raft.raft_log.persisted).min(compacted_index)
            }
        };
        self.pending_snapshot_record = Some(PendingSnapshotRecord { ready: ready_number, persisted_before });
        self.raw.mut_store().reset_to_snapshot(snapshot);
        self.unapplied_changes.retain(|(position, _)| position.index > snapshot.at.index);
        self.outputs.push_back(Output::Membership(snapshot.membership.clone()));
    }

    /// Outputs the next committed entries, at most as many as fit into this step.
    pub(super) fn output_committed(&mut self) {
        let remaining_work = apply_work_max() - self.apply_work_in_step;
        let entry_count = self.committed_queue.len().min(remaining_work).min(ENTRIES_PER_OUTPUT);
        self.apply_work_in_step += entry_count;
        self.outputs.push_back(Output::Commit(self.committed_queue.drain(..entry_count).collect()));
    }

    /// Takes back the last entries of an [`Output::Commit`], which were not applied. The next step outputs them again.
    pub(crate) fn postpone_entries(&mut self, entries: impl DoubleEndedIterator<Item = Entry>) {
        for entry in entries.rev() {
            self.committed_queue.push_front(entry);
        }
    }

    /// Stops [`Output::Commit`]. The caller reads the entries with [`Raft::applicable_entries_after`] when it is ready for them.
    pub(crate) fn disable_commit_outputs(&mut self) {
        self.caller_reads_entries = true;
        self.committed_queue.clear();
    }

    /// Returns the index up to which entries are committed and durable, so that they may be applied.
    pub(crate) fn applicable_index(&self) -> LogIndex {
        LogIndex::new(self.applicable_index)
    }

    /// Returns up to `entries_max` [applicable](Self::applicable_index) entries after `index`.
    ///
    /// They have at most `bytes_max` bytes, unless the first one alone is larger.
    pub(crate) fn applicable_entries_after(
        &self,
        index: LogIndex,
        entries_max: usize,
        bytes_max: usize,
    ) -> Vec<Entry> {
        self.raw.store().copy_entries(index.next(), self.applicable_index(), entries_max, bytes_max)
    }

    /// Returns whether a caller that reads committed entries itself has too many left to apply for this node to
    /// campaign. raft-rs would read all of them in one step before the campaign.
    pub(super) fn has_large_apply_backlog(&self) -> bool {
        let unapplied_count = self.applicable_index.saturating_sub(self.raw.raft.raft_log.applied);
        self.caller_reads_entries && unapplied_count > to_u64(CANDIDATE_BACKLOG_MAX)
    }

    /// Resets the apply work at the start of a step.
    pub(crate) fn reset_apply_work(&mut self) {
        self.apply_work_in_step = 0;
    }

    /// Adds the work that applying a committed entry has caused, beyond 1 for the entry.
    pub(crate) fn record_apply_work(&mut self, work: usize) {
        self.apply_work_in_step = self.apply_work_in_step.saturating_add(work);
    }

    /// Returns whether the committed entries that are not applied yet have to wait for the next step.
    pub(crate) fn is_step_budget_spent(&self) -> bool {
        // The entries of an output are counted before they are applied, so they still fit at exactly the limit.
        self.apply_work_in_step > apply_work_max()
    }

    /// Returns whether anything but committed entries is ready.
    ///
    /// Writes and messages must not wait for a backlog of committed entries. They would pile up into one long step and one
    /// large write.
    pub(super) fn has_ready_besides_committed(&self) -> bool {
        let raft = &self.raw.raft;
        let has_writes =
            !raft.raft_log.unstable_entries().is_empty() || raft.raft_log.unstable_snapshot().is_some();
        has_writes || self.has_term_or_vote_changed() || !raft.msgs.is_empty() || !raft.read_states.is_empty()
    }

    /// Returns whether this node has voted in its term, and the vote is not durable yet.
    pub(super) fn is_syncing_vote(&self) -> bool {
        let has_voted = self.raw.raft.vote != raft::INVALID_ID;
        has_voted && (self.pending_vote_write.is_some() || self.has_term_or_vote_changed())
    }

    /// Returns whether the term or the vote differs from that of the last `Ready`.
    fn has_term_or_vote_changed(&self) -> bool {
        let raft = &self.raw.raft;
        self.term_and_vote != TermAndVote { term: Term::new(raft.term), vote: NodeId::new(raft.vote) }
    }

    /// Returns whether this step has done enough work for committed entries, and more of them are left.
    pub(super) fn must_yield(&self) -> bool {
        if self.apply_work_in_step < apply_work_max() {
            return false;
        }
        !self.committed_queue.is_empty()
            || self.raw.raft.raft_log.has_next_entries_since(self.applicable_index)
    }

    /// Remembers committed changes of the membership until they are applied.
    fn track_membership_changes(&mut self, committed: &[Entry]) {
        for entry in committed {
            if let Content::Change(change) = &entry.content {
                self.unapplied_changes.push_back((entry.at, change.clone()));
            }
        }
    }

    /// Remembers a `Ready` that changes the term or the vote until it is durable.
    fn track_vote_write(&mut self, ready_number: ReadyNumber, hard_state: Option<HardState>) {
        let Some(hard_state) = hard_state else { return };
        let term_and_vote = TermAndVote { term: hard_state.term, vote: hard_state.vote };
        if term_and_vote != self.term_and_vote {
            self.term_and_vote = term_and_vote;
            self.pending_vote_write = Some(ready_number);
            self.clock.on_vote_write(self.now);
        }
    }

    /// Outputs messages that may be sent once `awaited_ready` is durable, or at once if it is `None`.
    fn output_messages(&mut self, mut messages: Vec<eraftpb::Message>, awaited_ready: Option<ReadyNumber>) {
        messages.sort_by_key(|message| message.to);
        for message in messages {
            if message.get_msg_type() == MessageType::MsgSnapshot {
                let to = NodeId::new(message.to).expect("raft-rs addresses its messages");
                // Only a leader sends snapshots, and its messages wait for nothing but its term and vote.
                let is_term_durable = awaited_ready.is_none();
                self.request_snapshot_transfer(to, is_term_durable);
                continue;
            }
            if message.get_msg_type() == MessageType::MsgRequestPreVoteResponse && !message.reject {
                self.clock.on_pre_vote_granted(self.now);
            }
            let message = Message::from_raft(message);
            self.outputs.push_back(Output::Send { message, after: awaited_ready });
        }
    }
}

/// Returns [`APPLY_WORK_PER_STEP`], unless the simulator has lowered it.
fn apply_work_max() -> usize {
    Knob::AppliedPerStep.or(APPLY_WORK_PER_STEP)
}

fn hard_state_from_raft(hard_state: &eraftpb::HardState) -> HardState {
    HardState {
        term: Term::new(hard_state.term),
        vote: NodeId::new(hard_state.vote),
        commit: LogIndex::new(hard_state.commit),
    }
}
