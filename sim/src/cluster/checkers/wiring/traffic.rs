//! (Ours) Passes the time, and the inputs and outputs of the nodes, to the checkers.

use core::time::Duration;

use rivven_cluster::access::ACCESS_CONTROL;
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
    pub fn note_time(&mut self, now: u64) {
        self.records.note_time(Duration::from_nanos(now));
        self.note_time_of_leases(now);
    }

    /// Sets the simulated time for all rules but the one about the ages of records, which not every world can judge.
    pub fn note_time_of_leases(&mut self, now: u64) {
        self.now = Duration::from_nanos(now);
        if let Some(coordination) = &mut self.coordination {
            coordination.note_time(now);
        }
    }

    /// Records that the monotonic clock of a node jumps or drifts. Nodes check their wall clocks against it, so the
    /// ages of records can no longer be judged.
    pub fn clocks_are_uneven(&mut self) {
        if self.records.clocks_are_uneven() {
            self.exempt(Exemption::RecordAges);
        }
    }

    /// Records that the wall clock of `node` becomes wrong or right again.
    pub fn misled(&mut self, node: u64) {
        self.gossip.misled(node);
    }

    /// Checks an input before `node` handles it.
    pub fn input(&mut self, node: u64, input: &Input) {
        if self.clusters.is_elsewhere(node) {
            return;
        }
        if let Input::Message { from, message } = input {
            self.hears(node, from.value(), message);
        }
        if let Input::Request { id, request, .. } = input {
            self.conservation.asked(node, *id, request, self.now);
        }
        self.read_indexes.input(node, input, self.commit);
        // Earlier releases have no access control, and serve removed nodes.
        if self.features.supports(node, ACCESS_CONTROL) {
            self.access.input(node, input);
            let is_named = input.announced_sender().is_some_and(|sender| sender.principal.name().is_some());
            self.count_if(Rule::Access, is_named);
        }
        self.steps.input(node, input);
        self.compaction.input(node, input, self.now);
        self.records.input(input);
        if self.features.is_current(node) {
            let verdict = self.links.input(node, input, || self.promises.is_member(node));
            self.note(verdict);
        }
        if let Input::WallClock(wall) = input {
            self.records.reads_clock(node, *wall);
        }
        if matches!(input, Input::SnapshotSaved) {
            self.promises.saved(node);
        }
        let Input::Written(id) = input else { return };
        self.gossip.written(node);
        self.stored.written(node);
        self.clusters.written(node);
        self.begins_again.remove(&node);
        if let Some(batch) = self.promises.written(node, *id) {
            if let Some(standing) = &batch.standing {
                self.formation.stands(node, standing);
            }
            let verdict = self.logs.written(node, &batch);
            self.judge(Rule::LogMatching, verdict);
            self.copies.written(&batch.entries);
            for snapshot in batch.snapshot.iter().chain(&batch.compact) {
                self.copies.saved(snapshot);
            }
            if let Some(snapshot) = &batch.snapshot {
                let verdict = self.committed.rewritten(node, snapshot.at.index.next(), &self.logs);
                self.note(verdict);
            }
            if let Some(first) = batch.entries.first() {
                let verdict = self.committed.rewritten(node, first.at.index, &self.logs);
                self.note(verdict);
            }
        }
    }

    fn hears(&mut self, node: u64, from: u64, message: &Message) {
        let verdict = self.features.hears(node, message);
        self.judge(Rule::Features, verdict);
        if let Message::Raft(message) = message {
            self.count(Rule::Alarm);
            self.health.is_in_touch(node, self.now);
            self.read_leases.hears(node, message, self.now);
            self.disruption.hears(node, from, message);
            self.votes.hears(node, message, self.now);
            self.cluster_time.hears(node, message, self.now);
        } else if matches!(message, Message::ReadIndexAt { index: Some(_), .. })
            && message.is_probe()
            && from != self.latest_leader.node
        {
            self.readiness.misled(node, self.now);
        }
    }

    /// Checks an output of `node`.
    pub fn output(&mut self, node: u64, output: &Output) {
        if let Output::Write(batch) = output {
            self.clusters.write(node, batch);
        }
        if let Output::Reply { reply, .. } = output {
            self.count_if(Rule::OneCluster, matches!(reply, Reply::Done { .. }));
            self.count_if(Rule::ReadIndexes, matches!(reply, Reply::Answer { .. }));
            let verdict = self.clusters.answers(node, reply, self.now);
            self.note(verdict);
        }
        if self.clusters.is_elsewhere(node) {
            return;
        }
        let verdict = self.read_indexes.output(node, output, self.commit);
        self.note(verdict);
        self.judge_conduct(node, output);
        match output {
            Output::Reply { reply: Reply::Opened { session }, .. } => {
                let verdict = self.sessions.opened(node, *session);
                self.judge(Rule::SessionIds, verdict);
            }
            Output::Write(batch) => self.begins_write(node, batch),
            Output::Send { message: Message::Raft(message), .. } => {
                self.read_leases.sends(node, message);
                let verdict = self.promises.send(node, message.to.value(), message);
                self.judge(Rule::DurablePromise, verdict);
            }
            Output::Send { message: Message::Records(io::Message::Fetched(deliveries)), .. } => {
                self.records.delivers(node, deliveries);
            }
            Output::Gossip(_) => {
                let verdict = self.gossip.says(node);
                self.note(verdict);
            }
            Output::Event(event) => self.event(node, event),
            Output::SaveSnapshot(snapshot) => self.promises.save(node, snapshot.at),
            Output::BuildSnapshot
            | Output::Read { .. }
            | Output::Send { .. }
            | Output::Dial(_)
            | Output::HangUp(_)
            | Output::Reply { .. } => {}
        }
    }

    /// Checks a batch that `node` hands to its disk.
    fn begins_write(&mut self, node: u64, batch: &WriteBatch) {
        self.count_if(Rule::LeaderAppendOnly, self.latest_leader.node == node && !batch.entries.is_empty());
        let verdict = self.append_only.write(node, batch, &self.logs);
        self.note(verdict);
        self.note(resources::judge_batch(node, batch));
        self.stored.write(node, batch);
        let is_poison = |entry: &&Entry| {
            entry
                .command()
                .filter(|content| content.ends_with(b"poison"))
                .and_then(|content| command_in(content))
                .is_some()
        };
        self.poisoned.extend(batch.entries.iter().filter(is_poison).map(|entry| entry.at.index));
        let verdict = self.formation.write(node, batch);
        self.note(verdict);
        let verdict = self.promises.write(node, batch);
        self.note(verdict);
        self.commands.write(node, batch);
        let verdict = self.records.write(node, batch);
        self.note(verdict);
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "no rule is about the others")]
    fn event(&mut self, node: u64, event: &Event) {
        match event {
            Event::Gossip(_) => self.gossip.stirs(node),
            Event::Metadata { at, deltas } => {
                self.metadata.changed(node, *at);
                self.records.changed(node, deltas);
            }
            Event::Standing(standing) => self.stands(node, *standing),
            Event::Halted { reason: Halt::Removed } if !self.removed().any(|removed| removed == node) => {
                let what = format!("node {node} stops as if it had been removed");
                self.broken(Rule::Invariant, what);
            }
            Event::Halted { reason: Halt::Superseded(stop) } => {
                self.broken(Rule::OneCluster, format!("node {node} of the latest generation stops: {stop}"));
            }
            Event::Halted { reason: Halt::Outdated(_) } => self.outdated(node),
            Event::Halted { .. } if self.latest_leader.node == node => self.leader_halts(node),
            Event::Formed { .. } | Event::TakenIn => {
                self.count(Rule::Formation);
                self.features.joined(node);
            }
            Event::Alarm { from, refusal } if !self.forgers.contains(&from.value()) => {
                let what = format!("node {node} refuses what node {from} says: {refusal:?}");
                self.broken(Rule::Alarm, what);
            }
            Event::Diverged(difference) => match self.divergence {
                InjectedDivergence::Unreported | InjectedDivergence::Reported => {
                    self.divergence = InjectedDivergence::Reported
                }
                InjectedDivergence::None => {
                    self.difference = Some(format!("node {node} reports: {difference}"))
                }
            },
            Event::QueryPanicked { reason } if reason == ledger::DEFECT => {}
            Event::StateUnreadable { .. } if self.expects_unreadable_state => {}
            event @ (Event::QueryPanicked { .. } | Event::StateUnreadable { .. }) => {
                self.broken(Rule::Invariant, format!("the state machine of node {node} fails: {event:?}"));
            }
            Event::FetchingState(gap) if !self.suspects(node) => {
                let verdict = self.databases.lacks_state(node, *gap);
                self.note(verdict);
            }
            Event::RecordsRepaired { .. } | Event::SnapshotRepaired { .. } => self.has_repaired(node),
            _ => {}
        }
    }

    fn stands(&mut self, node: u64, standing: SoftState) {
        self.append_only.stands(node, standing);
        if standing.role == Role::Leader {
            let verdict = self.elections.leads(node, standing.term);
            self.judge(Rule::ElectionSafety, verdict);
            self.judge_election(node);
            let verdict = leader_completeness::judge(node, standing.term, &self.logs, &self.committed);
            self.judge(Rule::LeaderCompleteness, verdict);
        }
    }
}
