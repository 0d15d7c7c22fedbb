//! Which rules the programs of the nodes support, and when the next version comes into force.
//!
//! ```text
//!   node ──(introduction: name, versions)──► leader ──(all members support the next version)──► log
//! ```
//!
//! Nodes introduce their programs when a connection comes up, and when a leader asks them. The leader raises the version by
//! one as soon as all members support the next one, learners included, since they execute commands, too. The node of a
//! program that lacks the version halts before its state machine sees a command. It has lost nothing, and the right program
//! continues with its data folder.
//!
//! A node ignores the votes and the log of a node with another state machine, and takes none in. State machines without a name
//! are not compared.
//!
//! An introduction is sent as the answer to a request that was never made, like the times in `other_cluster`: earlier
//! versions drop it.

use core::time::Duration;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::other_cluster::is_between_members;
use super::{Event, Halt, Message, Node, Reply};
use crate::formation::{self, Refusal};
use crate::id::{BootId, NodeId};
use crate::ledger::ClusterState;
use crate::raft::{self, BIRTH, Content, Entry, Position, Raft, Recovered};
use crate::rules::Next;
use crate::session::{ClusterTime, Note, SESSIONS_END, command_in};
use crate::state_machine::{Context, OtherRules, RestoreError, Rules, RulesInForce, StateMachine};
use crate::time::Instant;

/// Maximum number of nodes whose programs are remembered. Further ones are ignored.
const NODES_MAX: usize = 16_384;
/// Time for which a message of a node with another state machine counts as a problem.
const MEMORY: Duration = Duration::from_secs(10);

/// The program of this node, and what it knows about those of the others.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Programs {
    /// Name and versions that the state machine supports.
    pub(super) own: Rules,
    known: BTreeMap<NodeId, Program>,
    /// Time before which this leader does not look for the next version again.
    looks_at: Instant,
    /// Rules that this leader has put into the log last. They may not be in force yet.
    ordered: Option<RulesInForce>,
}

impl Programs {
    pub(super) fn start(own: Rules) -> Programs {
        Programs { own, ..Programs::default() }
    }
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct Program {
    /// Boot number of the process.
    boot: BootId,
    rules: Rules,
    /// Time of its last message that was ignored.
    ignored: Option<Instant>,
}

/// Checks that a program can go on with a data folder, before its state machine gets anything from it.
///
/// The node executes all entries after the snapshot again, each by the rules that were in force there.
pub(super) fn check_folder(rules: &Rules, found: &Recovered, is_forced: bool) -> Result<(), FolderError> {
    let mut in_force = ClusterState::rules_in(&found.snapshot.state)?;
    let mut executed = Ok(());
    let mut needs = |in_force: Option<&RulesInForce>| {
        executed = core::mem::replace(&mut executed, Ok(())).and_then(|()| rules.check_replay(in_force));
    };
    if found.snapshot.at != BIRTH {
        needs(in_force.as_ref());
    }
    for entry in &found.entries {
        let Some(content) = entry.command() else { continue };
        match Note::read(content) {
            Some(Note::InForce(next)) if is_forced || entry.at.index <= found.hard_state.commit => {
                in_force = Some(next);
            }
            Some(_) => {}
            None if command_in(content).is_some() => needs(in_force.as_ref()),
            None => {}
        }
    }
    in_force.map_or(Ok(()), |in_force| rules.check(&in_force))?;
    Ok(executed?)
}

/// Reason why a program cannot go on with a data folder.
pub(super) enum FolderError {
    Rules(OtherRules),
    Snapshot(RestoreError),
}

impl From<OtherRules> for FolderError {
    fn from(error: OtherRules) -> FolderError {
        FolderError::Rules(error)
    }
}

impl From<RestoreError> for FolderError {
    fn from(error: RestoreError) -> FolderError {
        FolderError::Snapshot(error)
    }
}

/// Returns the introduction in a message, and whether it asks for one.
pub(super) fn introduction_in(reply: &Reply) -> Option<(Rules, bool)> {
    let Reply::Entries(entries) = reply else { return None };
    match Note::read(entries.first()?.command()?)? {
        Note::Introduction { rules, asks } => Some((rules, asks)),
        Note::InForce(_) | Note::Mark { .. } | Note::Compare { .. } | Note::Enroll(_) => None,
    }
}

impl<S: StateMachine> Node<S> {
    /// Tells a node which rules this program supports, if its state machine has a name.
    pub(super) fn introduce_program(&mut self, to: NodeId) {
        if self.programs.own.name().is_some() {
            self.send_introduction(to, false);
        }
    }

    fn send_introduction(&mut self, to: NodeId, asks: bool) {
        let note = Note::Introduction { rules: self.programs.own.clone(), asks };
        let content = Content::Command(note.seal(ClusterTime::default()));
        let reply = Box::new(Reply::Entries(vec![Entry { at: Position::default(), content }]));
        self.send_to(to, Message::Forwarded { call: self.call_id(0), reply });
    }

    /// Handles the introduction of another node.
    pub(super) fn meet_program(&mut self, from: NodeId, boot: BootId, (rules, asks): (Rules, bool)) {
        if asks {
            self.send_introduction(from, false);
        }
        let known = &mut self.programs.known;
        let is_outdated = known.get(&from).is_some_and(|program| program.boot > boot);
        if is_outdated || (known.len() >= NODES_MAX && !known.contains_key(&from)) {
            return;
        }
        // A node that was asked again may not have changed.
        if let Some(program) = known.get_mut(&from).filter(|program| program.rules == rules) {
            program.boot = boot;
            return;
        }
        known.insert(from, Program { boot, rules, ignored: None });
        if self.leads() {
            self.programs.looks_at = self.now;
        }
        if self.raft.is_none() {
            self.report_other_machine();
        }
    }

    /// Checks whether a node with another state machine acts as a member, and reports it.
    pub(super) fn is_from_other_machine(&mut self, from: NodeId, message: &Message) -> bool {
        let Some(program) = self.programs.known.get_mut(&from) else { return false };
        let is_member = is_between_members(message) || matches!(message, Message::Formation(_));
        if !is_member || program.rules.is_same_machine(&self.programs.own) {
            return false;
        }
        if let Message::Formation(formation::Message::Greeting { address, .. }) = message {
            // The other node is to learn why it gets no answer.
            self.add_temporary_peer(from, address);
        }
        let Some(program) = self.programs.known.get_mut(&from) else { return false };
        let is_news = program.ignored.is_none_or(|at| self.now.saturating_since(at) > MEMORY);
        program.ignored = Some(self.now);
        if is_news && self.raft.is_some() {
            self.report_other_machine();
        }
        true
    }

    fn report_other_machine(&mut self) {
        if let Some(refusal) = self.other_machine() {
            self.event(Event::FormationRefused(refusal));
        }
    }

    /// Returns the message for operators about a node with another state machine, if there is one.
    pub(super) fn other_machine(&self) -> Option<Refusal> {
        let is_recent = |at: Instant| self.now.saturating_since(at) <= MEMORY;
        // A node without a cluster waits for this one, which does not answer.
        let is_problem = |program: &Program| {
            !program.rules.is_same_machine(&self.programs.own)
                && (self.raft.is_none() || program.ignored.is_some_and(is_recent))
        };
        let (peer, program) = self.programs.known.iter().find(|(_, program)| is_problem(program))?;
        let reason = OtherRules::between(&program.rules, &self.programs.own).to_string();
        Some(Refusal::NotTakenIn { peer: *peer, reason })
    }

    /// Returns why a node cannot become a member with its program. `None` if it is not known yet.
    pub(super) fn objection_to_program(&mut self, node: NodeId) -> Option<Result<(), OtherRules>> {
        if self.programs.own.name().is_none() || self.metadata().feature_level() < SESSIONS_END {
            return Some(Ok(()));
        }
        let Some(program) = self.programs.known.get(&node) else {
            self.send_introduction(node, true);
            return None;
        };
        if !program.rules.is_same_machine(&self.programs.own) {
            return Some(Err(OtherRules::between(&self.programs.own, &program.rules)));
        }
        let mut in_force = self.cluster_state.rules().into_iter().chain(&self.programs.ordered);
        Some(in_force.try_for_each(|in_force| program.rules.check(in_force)))
    }

    /// Returns the time at which this leader looks for the next version.
    pub(super) fn rules_deadline(&self) -> Option<Instant> {
        let has_next = self.leads()
            && self.metadata().feature_level() >= SESSIONS_END
            && self.programs.own.is_ahead_of(self.cluster_state.rules());
        has_next.then_some(self.programs.looks_at)
    }

    /// Puts the next version into force if all members support it, or asks those of which it is not known.
    pub(super) fn raise_rules_if_due(&mut self) {
        if self.rules_deadline().is_none_or(|due| due > self.now) {
            return;
        }
        self.programs.looks_at = self.now + self.config.timing.election_timeout.end;
        // While a node is added, it must not miss the step.
        if !self.raft.as_ref().is_some_and(Raft::may_change) || !self.has_applied_decisions() {
            return;
        }
        match self.next_rules() {
            Next::None => {}
            Next::Ready(next) => {
                self.programs.ordered = Some(next.clone());
                let entry = Note::InForce(next).seal(self.cluster_time());
                self.handle_raft(raft::Input::Note(entry));
            }
            Next::Waits(next) => {
                for node in self.lacking(&next) {
                    self.send_introduction(node, true);
                }
            }
        }
    }

    fn next_rules(&self) -> Next {
        let Some(membership) = self.membership() else { return Next::None };
        let members: Vec<_> = membership.members().map(|node| self.rules_of(node)).collect();
        // Commands that no version was in force for were executed by the first one.
        let is_new =
            self.stats.applied == 0 && self.snapshots.latest.as_ref().is_some_and(|last| last.at == BIRTH);
        self.programs.own.next(self.cluster_state.rules(), &members, is_new)
    }

    fn rules_of(&self, node: NodeId) -> Option<&Rules> {
        if node == self.config.id {
            return Some(&self.programs.own);
        }
        self.programs.known.get(&node).map(|program| &program.rules)
    }

    /// Returns the members that are not known to support these rules.
    fn lacking(&self, next: &RulesInForce) -> Vec<NodeId> {
        let lacks = |node: &NodeId| self.rules_of(*node).is_none_or(|rules| !rules.leads_to(next));
        self.membership().into_iter().flat_map(raft::Membership::members).filter(lacks).collect()
    }

    /// Returns the members for which this leader waits before it raises the version.
    pub(super) fn members_without_next_rules(&self) -> Vec<NodeId> {
        match self.rules_deadline().map(|_| self.next_rules()) {
            Some(Next::Waits(next)) => self.lacking(&next),
            Some(Next::None | Next::Ready(_)) | None => Vec::new(),
        }
    }

    /// Checks that this leader may append commands. In a new cluster, a program without version 1 has to wait until a later
    /// version is in force.
    pub(super) fn knows_version(&self) -> bool {
        self.programs.own.versions().contains(&self.cluster_state.version())
    }

    /// Forgets what a former leader has ordered.
    pub(super) fn begin_rules(&mut self) {
        (self.programs.looks_at, self.programs.ordered) = (self.now, None);
    }

    /// Handles that other rules are in force from this entry on.
    pub(super) fn enact_rules(&mut self, context: &Context, version_before: u16, rules: &RulesInForce) {
        if let Err(other) = self.programs.own.check(rules) {
            self.halt(Halt::OtherRules(other));
        } else if context.version != version_before {
            self.tap.asks();
            self.state_machine.raised(context);
            self.tap.returns();
        }
    }

    /// Halts the node if its program cannot execute the rules that were in force when a snapshot was made. Returns whether
    /// it can.
    pub(super) fn supports_rules_of(&mut self, snapshot: &raft::Snapshot) -> bool {
        let checked = match ClusterState::rules_in(&snapshot.state) {
            Ok(Some(in_force)) => self.programs.own.check(&in_force),
            Ok(None) if snapshot.at != BIRTH => self.programs.own.check_replay(None),
            Ok(None) | Err(_) => Ok(()),
        };
        if let Err(other) = checked {
            self.halt(Halt::OtherRules(other));
            return false;
        }
        true
    }
}

#[cfg(test)]
mod tests;
