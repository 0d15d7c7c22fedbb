//! (Ours, not from a paper) Passes the time, and the inputs and outputs of the nodes, to the checkers.
//!
//! A *foreign* node belongs to a second cluster. Only the rule against a split brain looks at it.

use core::time::Duration;

use rivven_cluster::access::ACCESS_CONTROL;
use rivven_cluster::id::WriteId;
use rivven_cluster::node::{Event, Halt, Input, Message, Output, Reply, WriteBatch};
use rivven_cluster::partition::replicas::io;
use rivven_cluster::raft::{Entry, Role, SoftState};
use rivven_cluster::session::command_in;

use crate::cluster::app::ledger;
use crate::cluster::checkers::exemptions::Exemption;
use crate::cluster::checkers::{Checkers, InjectedDivergence, leader_completeness, resources};
use crate::kit::rule::Rule;

impl Checkers {
    /// Sets the simulated time, in nanoseconds since the run began.
    pub fn set_time(&mut self, now_ns: u64) {
        self.records.set_time(Duration::from_nanos(now_ns));
        self.set_time_except_for_retention(now_ns);
    }

    /// Sets the simulated time for all rules except the one about retention by age, which only the pure world can check.
    pub fn set_time_except_for_retention(&mut self, now_ns: u64) {
        self.now = Duration::from_nanos(now_ns);
        if let Some(coordination) = &mut self.coordination {
            coordination.set_time(now_ns);
        }
    }

    /// Records that the monotonic clock of a node jumps or drifts. Nodes check their wall clocks against it, so the
    /// ages of records can no longer be checked.
    pub fn on_monotonic_clock_fault(&mut self) {
        let leaves_records_unchecked = self.records.stop_checking_ages();
        if leaves_records_unchecked {
            self.record_exemption(Exemption::RecordAges);
        }
    }

    /// Records that the wall clock of `node` becomes wrong or right again.
    pub fn on_wall_clock_change(&mut self, node: u64) {
        self.gossip.on_wall_clock_change(node);
    }

    /// Checks an input before `node` handles it.
    pub fn on_input(&mut self, node: u64, input: &Input) {
        if self.split_brain.is_foreign(node) {
            return;
        }
        if let Input::Message { from, message } = input {
            self.on_receive(node, from.value(), message);
        }
        if let Input::Request { id, request, .. } = input {
            self.request_replies.on_request(node, *id, request, self.now);
        }
        self.read_indexes.on_input(node, input, self.highest_commit_index);
        // Earlier releases have no access control, and serve removed nodes.
        if self.features.supports_level(node, ACCESS_CONTROL) {
            self.access.on_input(node, input);
            let has_named_principal =
                input.announced_sender().is_some_and(|sender| sender.principal.name().is_some());
            self.count_check_if(Rule::Access, has_named_principal);
        }
        self.step_budgets.on_input(node, input);
        self.compaction.on_input(node, input, self.now);
        self.records.on_input(input);
        if self.features.supports_latest_level(node) {
            let verdict = self.links.on_input(node, input, || self.durable_promises.is_member(node));
            self.record_verdict(verdict);
        }
        if let Input::WallClock(wall_time) = input {
            self.records.record_wall_clock(node, *wall_time);
        }
        if matches!(input, Input::SnapshotSaved) {
            self.durable_promises.on_snapshot_saved(node);
        }
        if let Input::Written(write_id) = input {
            self.on_written(node, *write_id);
        }
    }

    /// Records that the disk of `node` has finished a write.
    fn on_written(&mut self, node: u64, write_id: WriteId) {
        self.gossip.on_written(node);
        self.stored_state.on_written(node);
        self.split_brain.on_written(node);
        self.nodes_awaiting_first_write.remove(&node);
        if let Some(batch) = self.durable_promises.on_written(node, write_id) {
            self.on_batch_durable(node, &batch);
        }
    }

    /// Checks a batch that the disk of `node` has reported as written.
    fn on_batch_durable(&mut self, node: u64, batch: &WriteBatch) {
        if let Some(formation_state) = &batch.standing {
            self.formation.record_state(node, formation_state);
        }
        let verdict = self.log_matching.on_written(node, batch);
        self.record_check(Rule::LogMatching, verdict);
        self.replayed_log.on_entries_written(&batch.entries);
        // `snapshot` replaces the whole log, and `compact` only the prefix that it covers.
        for snapshot in batch.snapshot.iter().chain(&batch.compact) {
            self.replayed_log.on_snapshot_saved(snapshot);
        }
        if let Some(snapshot) = &batch.snapshot {
            let verdict =
                self.committed_log.check_rewrite(node, snapshot.at.index.next(), &self.log_matching);
            self.record_verdict(verdict);
        }
        if let Some(first_entry) = batch.entries.first() {
            let verdict = self.committed_log.check_rewrite(node, first_entry.at.index, &self.log_matching);
            self.record_verdict(verdict);
        }
    }

    fn on_receive(&mut self, node: u64, from: u64, message: &Message) {
        let verdict = self.features.on_receive(node, message);
        self.record_check(Rule::Features, verdict);
        if let Message::Raft(raft_message) = message {
            // Each Raft message could raise a false alarm, which `on_event` would report.
            self.count_check(Rule::Alarm);
            self.health.record_raft_contact(node, self.now);
            self.read_leases.on_receive(node, raft_message, self.now);
            self.disruption.on_receive(node, from, raft_message);
            self.vote_promises.on_receive(node, raft_message, self.now);
            self.cluster_time.on_receive(node, raft_message, self.now);
        }
        // A node that probes its readiness gets a stale commit index if a deposed leader answers.
        let answers_readiness_probe =
            matches!(message, Message::ReadIndexAt { index: Some(_), .. }) && message.is_probe();
        if answers_readiness_probe && from != self.latest_leadership.node {
            self.readiness.record_stale_commit_index(node, self.now);
        }
    }

    /// Checks an output of `node`.
    pub fn on_output(&mut self, node: u64, output: &Output) {
        if let Output::Write(batch) = output {
            self.split_brain.on_write(node, batch);
        }
        if let Output::Reply { reply, .. } = output {
            self.count_check_if(Rule::OneCluster, matches!(reply, Reply::Done { .. }));
            self.count_check_if(Rule::ReadIndexes, matches!(reply, Reply::Answer { .. }));
            let verdict = self.split_brain.on_reply(node, reply, self.now);
            self.record_verdict(verdict);
        }
        if self.split_brain.is_foreign(node) {
            return;
        }
        let verdict = self.read_indexes.on_output(node, output, self.highest_commit_index);
        self.record_verdict(verdict);
        self.check_output_conduct(node, output);
        match output {
            Output::Reply { reply: Reply::Opened { session }, .. } => {
                let verdict = self.session_ids.on_open(node, *session);
                self.record_check(Rule::SessionIds, verdict);
            }
            Output::Write(batch) => self.on_write(node, batch),
            Output::Send { message: Message::Raft(message), .. } => {
                self.read_leases.on_send(node, message);
                let verdict = self.durable_promises.on_send(node, message.to.value(), message);
                self.record_check(Rule::DurablePromise, verdict);
            }
            Output::Send { message: Message::Records(io::Message::Fetched(responses)), .. } => {
                self.records.on_fetch_response(node, responses);
            }
            Output::Gossip(_) => {
                let verdict = self.gossip.on_send(node);
                self.record_verdict(verdict);
            }
            Output::Event(event) => self.on_event(node, event),
            Output::SaveSnapshot(snapshot) => {
                self.durable_promises.on_snapshot_save_started(node, snapshot.at)
            }
            Output::BuildSnapshot
            | Output::Read { .. }
            | Output::Send { .. }
            | Output::Dial(_)
            | Output::HangUp(_)
            | Output::Reply { .. } => {}
        }
    }

    /// Checks a batch that `node` hands to its disk.
    fn on_write(&mut self, node: u64, batch: &WriteBatch) {
        let is_leader_append = self.latest_leadership.node == node && !batch.entries.is_empty();
        self.count_check_if(Rule::LeaderAppendOnly, is_leader_append);
        let verdict = self.append_only.on_write(node, batch, &self.log_matching);
        self.record_verdict(verdict);
        self.record_verdict(resources::check_batch(node, batch));
        self.stored_state.on_write(node, batch);
        let poison_pills = batch.entries.iter().filter(|entry| is_poison_pill(entry));
        self.poison_indexes.extend(poison_pills.map(|entry| entry.at.index));
        let verdict = self.formation.on_write(node, batch);
        self.record_verdict(verdict);
        let verdict = self.durable_promises.on_write(node, batch);
        self.record_verdict(verdict);
        self.applied_commands.on_write(node, batch);
        let verdict = self.records.on_write(node, batch);
        self.record_verdict(verdict);
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "no rule is about the others")]
    fn on_event(&mut self, node: u64, event: &Event) {
        match event {
            Event::Gossip(_) => self.gossip.mark_views_changed(node),
            Event::Metadata { at, deltas } => {
                self.metadata_rules.on_change(node, *at);
                self.records.on_metadata_change(node, deltas);
            }
            Event::Standing(soft_state) => self.on_soft_state(node, *soft_state),
            // A node may halt as removed only after its removal was committed.
            Event::Halted { reason: Halt::Removed }
                if !self.removed_nodes().any(|removed| removed == node) =>
            {
                let description = format!("node {node} stops as if it had been removed");
                self.record_violation(Rule::Invariant, description);
            }
            // Only the lost nodes of a forced recovery may be superseded, and those are foreign.
            Event::Halted { reason: Halt::Superseded(details) } => {
                self.record_violation(
                    Rule::OneCluster,
                    format!("node {node} of the latest generation stops: {details}"),
                );
            }
            Event::Halted { reason: Halt::Outdated(_) } => self.on_unsupported_feature_level(node),
            Event::Halted { .. } if self.latest_leadership.node == node => self.on_leader_halt(node),
            // The node has bootstrapped the cluster, or has joined it.
            Event::Formed { .. } | Event::TakenIn => {
                self.count_check(Rule::Formation);
                self.features.on_join(node);
            }
            // A node has refused a message as invalid. That is correct only if a fault has forged the message.
            Event::Alarm { from, refusal } if !self.forging_nodes.contains(&from.value()) => {
                let description = format!("node {node} refuses what node {from} says: {refusal:?}");
                self.record_violation(Rule::Alarm, description);
            }
            // State machines may diverge only if a fault has injected the divergence.
            Event::Diverged(difference) => {
                if self.injected_divergence == InjectedDivergence::None {
                    self.pending_divergence = Some(format!("node {node} reports: {difference}"));
                } else {
                    self.injected_divergence = InjectedDivergence::Reported;
                }
            }
            // The workload causes this panic on purpose.
            Event::QueryPanicked { reason } if reason == ledger::PANIC_MESSAGE => {}
            Event::StateUnreadable { .. } if self.expects_unreadable_state => {}
            Event::QueryPanicked { .. } | Event::StateUnreadable { .. } => {
                self.record_violation(
                    Rule::Invariant,
                    format!("the state machine of node {node} fails: {event:?}"),
                );
            }
            // The node fetches a peer's database, because its own lacks the state from which its log continues.
            Event::FetchingState(gap) if !self.is_damaged(node) => {
                let verdict = self.databases.check_missing_state(node, *gap);
                self.record_verdict(verdict);
            }
            Event::RecordsRepaired { .. } | Event::SnapshotRepaired { .. } => self.on_repair(node),
            _ => {}
        }
    }

    fn on_soft_state(&mut self, node: u64, soft_state: SoftState) {
        self.append_only.record_soft_state(node, soft_state);
        if soft_state.role == Role::Leader {
            let verdict = self.elections.check_leader(node, soft_state.term);
            self.record_check(Rule::ElectionSafety, verdict);
            self.check_election(node);
            let verdict =
                leader_completeness::check(node, soft_state.term, &self.log_matching, &self.committed_log);
            self.record_check(Rule::LeaderCompleteness, verdict);
        }
    }
}

/// Returns whether an entry has the command that makes state machines fail.
fn is_poison_pill(entry: &Entry) -> bool {
    let Some(payload) = entry.command() else { return false };
    // The poison pill is a get of the key `poison`, which is the last field of the encoded command.
    // `command_in` rules out the entries that the library writes for itself.
    payload.ends_with(b"poison") && command_in(payload).is_some()
}
