//! Applies committed entries to the cluster state and the state machine, and passes the results to the parts.
//!
//! Some entries serve the [detection of divergence](crate::node::divergence). At a *mark*, all nodes hash a small state inline.
//! At an *audit*, they hash a large state in a job. The leader then publishes its hash in the log, as a *claim* that the other
//! nodes compare with their own hashes. If they differ, the nodes poll each other for a *verdict* on which state is correct.

use bytes::Bytes;

use crate::application::state_machine::{CallError, Hashes, RestoreError};
use crate::base::effort;
use crate::base::id::{LogIndex, NodeId};
use crate::base::primitives::to_u64;
use crate::cluster_state::ledger::Effect;
use crate::cluster_state::session::{Applied, Call, ClusterTime, ControlEntry, Ordered};
use crate::node::divergence::audits::{AuditHash, Claim, Mismatch};
use crate::node::divergence::comparison::publish_hashes;
use crate::node::executor::{TaskKind, calls};
use crate::node::parts::node_core::Core;
use crate::node::protocol::job::StateDigest;
use crate::node::protocol::message::HashPoll;
use crate::node::upgrades::features::check_level_supported;
use crate::node::{Event, Halt, StateMachineFailure};
use crate::raft::{self, Content, Entry, Position, Raft};

/// Number of ordinary entries that a mark counts as in the budget of a step.
///
/// This limits the number of states that a node encodes in one step while it replays its log.
const MARK_WORK_UNITS: usize = 256;
/// Simulated CPU [effort] of applying an entry, and of ending a session.
const ENTRY_EFFORT: u64 = 10;
/// Simulated CPU [effort] of a timer that runs inline: a millisecond.
const TIMER_EFFORT: u64 = 10_000;

impl Core<'_> {
    /// Applies committed entries, and answers the callers that wait for them.
    ///
    /// A few short entries can change thousands of partitions each. So once this step has used up its budget, the remaining
    /// entries wait for the next step. Entries that the executor has already applied cannot wait, so each of its tasks has at
    /// most one such expensive entry.
    pub(super) fn apply_committed(&mut self, entries: Vec<Entry>) {
        let applied_before = self.cx.applied;
        let mut entries = entries.into_iter();
        for entry in entries.by_ref() {
            self.cx.bytes_since_snapshot += to_u64(entry.length());
            let outcome = self.apply_entry(&entry);
            if self.halted.is_some() {
                return;
            }
            self.parts.proposals.answer_applied_entry(&mut self.cx, entry.at, outcome);
            let may_postpone = !self.cx.driver.runs_executor;
            if may_postpone && self.cx.raft.as_ref().is_some_and(Raft::is_step_budget_spent) {
                break;
            }
        }
        self.update_timer_and_release_queries(applied_before);
        self.parts.snapshots.on_applied(self.cx.applied);
        let raft = self.cx.raft.as_mut().expect("Raft has committed the entries");
        // The iterator still holds the entries that the loop has not reached.
        raft.postpone_entries(entries);
        self.cx.handle_raft(raft::Input::Applied(self.cx.applied));
        self.parts.reads.queue_ready_replies(&mut self.cx);
        self.begin_snapshot_if_due();
    }

    /// Applies one entry. Returns `None` for the empty entry of a new leader (Raft §8).
    fn apply_entry(&mut self, entry: &Entry) -> Option<Applied> {
        effort::spend(ENTRY_EFFORT);
        self.cx.applied = entry.at.index;
        match &entry.content {
            // A membership change has an empty answer, and is not new to the state machine, which never sees it.
            Content::Change(change) => {
                self.cx.cluster_state.apply_change(change);
                Some(Applied::Answered { at: entry.at, answer: Bytes::new(), is_new: false })
            }
            Content::Command(command) if command.is_empty() => None,
            Content::Command(command) => Some(self.apply_command(entry.at, command)),
        }
    }

    /// Applies an entry with a payload: a command, a request about a session, a metadata command or a control entry.
    fn apply_command(&mut self, position: Position, payload: &[u8]) -> Applied {
        let host = &mut self.state_machine_host;
        let comparison = &mut self.parts.comparison;
        let partition_count_before = self.cx.metadata().partitions();
        let mut ended_session_count = 0;
        let active_version = self.cx.cluster_state.active_version();
        let mut control_entry = None;
        let mut call_error = None;
        // The callback runs for each `Call` that the entry causes. It returns the state machine's answer, or else empty bytes.
        let outcome = self.cx.cluster_state.apply_with_callback(position, payload, |call_context, call| {
            if let Call::Control(control) = call {
                control_entry = Some(control.clone());
            }
            if call_error.is_some() {
                return Bytes::new();
            }
            let Some(effect) = Effect::of_call(&call_context, call, active_version) else {
                return Bytes::new();
            };
            let answer = host.apply_effect(&call_context, effect).unwrap_or_else(|error| {
                call_error = Some(error);
                Bytes::new()
            });
            match effect {
                Effect::Command(_) => comparison.add_answer(position.index, &answer),
                Effect::SessionEnd(_) => ended_session_count += 1,
                Effect::VersionActivation(_) | Effect::Timer => {}
            }
            answer
        });
        effort::spend(ENTRY_EFFORT * to_u64(ended_session_count));
        self.cx.count_work(ended_session_count);
        if let Some(error) = call_error {
            self.halt(Halt::StateMachineFailed(self.describe_failure(error)));
            return outcome;
        }
        if let Some(control) = control_entry {
            self.handle_control_entry(control);
            return outcome;
        }
        match &outcome {
            // `is_new` is `false` for a duplicate or a keep-alive, which the state machine has not seen.
            Applied::Answered { is_new: true, .. } => {
                self.cx.stats.applied += 1;
                self.parts.audits.add_command_bytes(payload.len());
                self.cx.database.count_command(payload.len());
                self.parts.comparison.schedule_mark(&self.cx);
                self.parts.snapshots.retry_soon_if_disk_full(self.cx.now);
                // Count the command against the space that a full disk has left. A leader did that when it admitted the command.
                if !self.cx.is_leader() {
                    self.parts.snapshots.charge_command(position.index, payload.len());
                }
            }
            Applied::Answered { is_new: false, .. } => self.cx.stats.repeated += 1,
            // The member directory has a new or changed record of `node`.
            Applied::Listed(node, ..) => {
                self.parts.join.update_links_and_announcements(&mut self.cx);
                if self.cx.is_leader()
                    && let Some(conflict) = self.cx.cluster_state.directory().conflict_of(*node)
                {
                    self.cx.emit_event(Event::AddressConflict(conflict));
                }
            }
            Applied::Metadata(applied_command) => {
                let metadata = self.cx.cluster_state.metadata();
                self.cx.count_work(metadata.examined_partition_count(
                    &applied_command.answer,
                    &applied_command.deltas,
                    partition_count_before,
                ));
                self.on_metadata_applied(applied_command);
            }
            Applied::Opened(_) | Applied::Expired | Applied::Malformed => {}
        }
        outcome
    }

    /// Passes an applied metadata command to the parts, and reports what it has changed.
    fn on_metadata_applied(&mut self, applied_command: &Ordered) {
        self.parts.for_each_part(|part| part.handle_metadata_applied(&mut self.cx, applied_command));
        if applied_command.deltas.is_empty() {
            return;
        }
        let deltas = applied_command.deltas.clone();
        self.cx.emit_event(Event::Metadata { at: applied_command.at.index, deltas });
        self.halt_if_outdated();
    }

    /// Halts the node if the cluster's feature level is higher than it understands. Returns whether the level is too high.
    pub(super) fn halt_if_outdated(&mut self) -> bool {
        let Err(outdated) = check_level_supported(&self.cx) else { return false };
        if self.halted.is_none() {
            self.halt(Halt::Outdated(outdated));
        }
        true
    }

    /// Describes a failure of the state machine at the entry that is being applied.
    fn describe_failure(&self, error: CallError) -> StateMachineFailure {
        let index = self.cx.applied;
        let version = self.cx.cluster_state.active_version();
        StateMachineFailure { index, version, is_restoring: false, message: error.message }
    }

    /// Updates the state machine's timer, and releases the waiting queries whose keys the entries after `applied_before` have
    /// changed.
    pub(super) fn update_timer_and_release_queries(&mut self, applied_before: LogIndex) {
        let has_waiting_queries = self.parts.waiting_queries.has_waiting();
        // The changed keys are requested only if a query waits.
        let keys_changed_after = has_waiting_queries.then_some(applied_before);
        let Some(summary) = self.state_machine_host.take_change_summary(keys_changed_after) else { return };
        match summary.next_deadline {
            Ok(deadline) => self.cx.state_machine_deadline = deadline.map(ClusterTime::at_or_after),
            Err(error) => return self.halt(Halt::StateMachineFailed(self.describe_failure(error))),
        }

        if has_waiting_queries {
            let waiting_queries = &mut self.parts.waiting_queries;
            let query_numbers = self
                .state_machine_host
                .released_queries(|| waiting_queries.numbers_affected_by(summary.changed_keys.as_deref()));
            waiting_queries.release(&query_numbers, applied_before);
        }
    }

    /// Reads the deadline of the state machine's next timer when the node starts.
    pub(in crate::node) fn read_initial_timer_deadline(&mut self) -> Result<(), StateMachineFailure> {
        // No query waits yet, so the changed keys are not needed.
        let keys_changed_after = None;
        // The host has a summary only after a change, such as a restore. Otherwise ask the state machine itself.
        let summary = self.state_machine_host.take_change_summary(keys_changed_after);
        let summary = summary.unwrap_or_else(|| {
            calls::change_summary(self.state_machine_host.state_machine(), keys_changed_after)
        });
        let deadline = summary.next_deadline.map_err(|error| self.describe_failure(error))?;
        self.cx.state_machine_deadline = deadline.map(ClusterTime::at_or_after);
        Ok(())
    }

    /// Passes a control entry, which the cluster state has just applied, to the parts that it concerns.
    fn handle_control_entry(&mut self, control: ControlEntry) {
        let Core { cx, parts, .. } = self;
        match control {
            // The entry activates a version of the state machine, which this binary must support.
            ControlEntry::InForce(active_rules) => {
                let supported_versions = &parts.binary_versions.own;
                if let Err(mismatch) = supported_versions.check(&active_rules) {
                    self.halt(Halt::OtherRules(mismatch));
                }
            }
            ControlEntry::Timer => {
                if !cx.driver.runs_executor {
                    effort::spend(TIMER_EFFORT);
                    // Many timers may be due at once and any of them may be slow, so each timer ends its step.
                    cx.exhaust_step_budget();
                }
                // A timer may write to the database, like an empty command.
                let command_length = 0;
                cx.database.count_command(command_length);
                parts.comparison.on_timer_applied(cx);
            }
            ControlEntry::Mark { .. } => self.run_or_schedule_task(TaskKind::HashState),
            ControlEntry::Audit => {
                let takes_part = parts.audits.on_audit_applied(cx);
                if takes_part && cx.driver.runs_jobs && parts.state_transfer.is_database_readable(cx) {
                    parts.verdict.begin_audit_round(cx);
                    self.run_or_schedule_task(TaskKind::Audit);
                }
            }
            // A leader has published the hashes that it had at a mark or an audit.
            ControlEntry::Compare { node: leader, versions, mark: hashed_index, hashes } => {
                parts.comparison.compare_hashes(
                    cx,
                    &parts.binary_versions,
                    leader,
                    versions,
                    hashed_index,
                    hashes,
                );
                let has_caught_up = parts.readiness.check_caught_up(cx).is_ok();
                parts.verdict.record_claim(cx, leader, hashed_index, hashes, has_caught_up);
                if let Some(hash) = hashes.state {
                    parts.audits.record_claim(hashed_index, Claim { leader, versions, hash });
                }
                self.report_audit_mismatch();
            }
            ControlEntry::Enroll(_) => parts.member_tracker.schedule_review(cx),
            ControlEntry::Access(_) => cx.access.on_change_applied(cx.applied),
            ControlEntry::EndSessions(_) => cx.access.on_termination_applied(cx.applied),
            ControlEntry::SetFactor(change) => self.on_replication_factor_change(change),
            ControlEntry::Identify(_)
            | ControlEntry::BeginLineage(_)
            | ControlEntry::Coexisted(..)
            | ControlEntry::SizeRing(_) => {}
        }
    }

    /// Computes the hashes at the mark that was just applied.
    ///
    /// A small state is also encoded and decoded again. That finds a faulty encoding long before a snapshot replaces the log.
    pub(super) fn hash_state_at_mark(&mut self) {
        let Core { cx, parts, state_machine_host, .. } = self;
        let mark_index = cx.applied;
        // The replay of a flight recording overwrites this with the recorded hash.
        let mut answers_hash = parts.comparison.answers;
        let hash_outcome =
            state_machine_host.hash_state(parts.comparison.hash_options(cx), &mut answers_hash);
        parts.comparison.record_encoded_length(mark_index, hash_outcome.encoded_bytes);
        cx.count_work(MARK_WORK_UNITS);
        // `Ok(None)` means that the state was not hashed inline. An audit must then hash it.
        let was_state_hashed = hash_outcome.hash != Ok(None);
        parts.audits.on_mark(was_state_hashed);
        let state_hash = match hash_outcome.hash {
            Ok(Some(state_hash)) => {
                parts.snapshots.record_readable(mark_index);
                Some(state_hash)
            }
            Ok(None) => None,
            Err(RestoreError(reason)) => {
                parts.snapshots.record_unreadable(cx, mark_index, reason);
                None
            }
        };
        let hashes = Hashes { answers: answers_hash, state: state_hash };
        parts.comparison.record_hashes(cx, &parts.binary_versions, mark_index, hashes);
        parts.verdict.begin_round(cx);
        parts.verdict.record_hashes(cx, cx.config.id, mark_index, hashes);
    }

    /// Handles the hash and the length that an audit's job has computed for a large state.
    ///
    /// `None` means that the state could not be decoded again. The node then builds a snapshot, which reports the error.
    pub(super) fn handle_audit_digest(&mut self, digest: Option<StateDigest>) {
        let Core { cx, parts, .. } = self;
        let Some(audit_index) = parts.audits.end_hashing(cx, digest) else { return };
        match digest {
            Some(StateDigest { hash: Some(hash), .. }) => {
                let hashes = Hashes { answers: None, state: Some(hash) };
                parts.verdict.record_hashes(cx, cx.config.id, audit_index, hashes);
                self.publish_audit_hash();
                self.report_audit_mismatch();
            }
            None if parts.snapshots.unreadable.is_none() => self.force_snapshot(),
            Some(_) | None => {}
        }
    }

    /// Appends this node's hash of the last audit to the log, if it leads and the hash is not published yet.
    ///
    /// A new leader thus completes the audit of its predecessor. The next audit may be far off, and an idle cluster has none.
    pub(super) fn publish_audit_hash(&mut self) {
        if let Some(AuditHash { audit_index, hash }) = self.parts.audits.unpublished_hash() {
            let hashes = Hashes { answers: None, state: Some(hash) };
            publish_hashes(&mut self.cx, &self.parts.binary_versions, audit_index, hashes);
        }
    }

    /// Handles a peer's message in the vote on which state is correct, and reports a divergence if this node is outvoted.
    ///
    /// A leader can learn of its own divergence only in this way.
    pub(super) fn handle_hash_poll(&mut self, from: NodeId, poll: HashPoll) {
        let Core { cx, parts, .. } = self;
        let versions = poll.versions;
        parts.verdict.handle_poll(cx, from, poll);
        if let Some(differing_index) = parts.verdict.index_outvoted_by(cx, from) {
            let last_matching_index = None;
            parts.comparison.report_difference(
                cx,
                &parts.binary_versions,
                from,
                versions,
                last_matching_index,
                differing_index,
            );
        }
    }

    /// Reports a divergence if this node's hash of the last audit differs from the leader's.
    fn report_audit_mismatch(&mut self) {
        let Core { cx, parts, .. } = self;
        if let Some(Mismatch { audit_index, claim }) = parts.audits.mismatch(cx) {
            let last_matching_index = None;
            parts.comparison.report_difference(
                cx,
                &parts.binary_versions,
                claim.leader,
                claim.versions,
                last_matching_index,
                audit_index,
            );
        }
    }
}
