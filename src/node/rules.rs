//! Negotiates the version of the state machine: which versions each binary supports, and when the next one activates.
//!
//! ```text
//!   node ──(introduction: name, versions)──► leader ──(all members support the next version)──► log
//! ```
//!
//! A node sends an introduction when a connection comes up, and when the leader requests one. The leader raises the
//! version by one as soon as all members support the next version. That includes learners, because they also apply
//! commands. A node whose binary lacks the active version halts before its state machine sees a command. Its data
//! directory stays intact, and a binary that supports the version can start from it.
//!
//! A node ignores votes and log entries from a node with a different state machine, and does not admit such a node.
//! State machines without a name are not compared.
//!
//! An introduction is an [`extension`], which earlier releases drop.

use core::time::Duration;
use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::context::Context;
use super::other_cluster::is_between_members;
use super::part::Part;
use super::{Event, Message, Reply, StartError, extension};
use crate::formation::{self, Refusal};
use crate::id::{BootId, NodeId};
use crate::ledger::ClusterState;
use crate::raft::{self, BIRTH, Raft, Recovered, SoftState};
use crate::rules::Next;
use crate::session::{Note, SESSIONS_END, command_in};
use crate::state_machine::{OtherRules, Rules, RulesInForce};
use crate::time::Instant;

/// Maximum number of nodes whose supported versions are remembered. Further nodes are ignored.
const NODES_MAX: usize = 16_384;
/// Time for which a message of a node with another state machine counts as a problem.
const MEMORY: Duration = Duration::from_secs(10);

/// The state machine versions that this node supports, and those that other nodes have reported.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Programs {
    /// Name and versions that the state machine supports.
    pub(super) own: Rules,
    known: BTreeMap<NodeId, Program>,
    /// Time before which this leader does not look for the next version again.
    looks_at: Instant,
    /// The version that this leader last appended to the log. It may not be active yet.
    ordered: Option<RulesInForce>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
struct Program {
    /// Boot number of the process.
    boot: BootId,
    rules: Rules,
    /// Time of its last message that was ignored.
    ignored: Option<Instant>,
}

/// Checks that this binary can start from a data directory, before its state machine sees any of the data.
///
/// The node replays all entries after the snapshot, each with the version that was active at its index.
pub(super) fn check_folder(rules: &Rules, found: &Recovered, is_forced: bool) -> Result<(), StartError> {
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

/// Returns the introduction in a message, and whether it asks for one.
pub(super) fn introduction_in(reply: &Reply) -> Option<(Rules, bool)> {
    match extension::note_in(reply)? {
        Note::Introduction { rules, asks } => Some((rules, asks)),
        Note::InForce(_) | Note::Mark { .. } | Note::Compare { .. } | Note::Enroll(_) => None,
    }
}

impl Programs {
    pub(super) fn start(own: Rules) -> Programs {
        Programs { own, ..Programs::default() }
    }

    /// Tells a node which versions this binary supports, if its state machine has a name.
    pub(super) fn introduce_to(&self, cx: &mut Context, to: NodeId) {
        if self.own.name().is_some() {
            self.send_introduction(cx, to, false);
        }
    }

    fn send_introduction(&self, cx: &mut Context, to: NodeId, asks: bool) {
        let note = Note::Introduction { rules: self.own.clone(), asks };
        cx.send_to(to, extension::message(cx.call_id(0), note));
    }

    /// Handles the introduction of another node.
    pub(super) fn meet(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        boot: BootId,
        (rules, asks): (Rules, bool),
    ) {
        if asks {
            self.send_introduction(cx, from, false);
        }
        let known = &mut self.known;
        // A damaged node draws its next boot number, so a much lower one may belong to a later start.
        let is_outdated = known.get(&from).is_some_and(|program| {
            program.boot > boot && program.boot.value() - boot.value() <= u64::from(u32::MAX)
        });
        if is_outdated || (known.len() >= NODES_MAX && !known.contains_key(&from)) {
            return;
        }
        // A node that was asked again may not have changed.
        if let Some(program) = known.get_mut(&from).filter(|program| program.rules == rules) {
            program.boot = boot;
            return;
        }
        known.insert(from, Program { boot, rules, ignored: None });
        if cx.leads() {
            self.looks_at = cx.now;
        }
        if cx.raft.is_none() {
            self.report_other_machine(cx);
        }
    }

    /// Checks whether a node with another state machine acts as a member, and reports it.
    pub(super) fn is_from_other_machine(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        message: &Message,
    ) -> bool {
        let Some(program) = self.known.get_mut(&from) else { return false };
        let is_member = is_between_members(message) || matches!(message, Message::Formation(_));
        if !is_member || program.rules.is_same_machine(&self.own) {
            return false;
        }
        if let Message::Formation(formation::Message::Greeting { address, .. }) = message {
            // The other node is to learn why it gets no answer.
            cx.add_temporary_peer(from, address);
        }
        let Some(program) = self.known.get_mut(&from) else { return false };
        let is_news = program.ignored.is_none_or(|at| cx.now.saturating_since(at) > MEMORY);
        program.ignored = Some(cx.now);
        if is_news && cx.raft.is_some() {
            self.report_other_machine(cx);
        }
        true
    }

    fn report_other_machine(&self, cx: &mut Context) {
        if let Some(refusal) = self.other_machine(cx) {
            cx.event(Event::FormationRefused(refusal));
        }
    }

    /// Returns the message for operators about a node with another state machine, if there is one.
    pub(super) fn other_machine(&self, cx: &Context) -> Option<Refusal> {
        let is_recent = |at: Instant| cx.now.saturating_since(at) <= MEMORY;
        // A node without a cluster waits for this one, which does not answer.
        let is_problem = |program: &Program| {
            !program.rules.is_same_machine(&self.own)
                && (cx.raft.is_none() || program.ignored.is_some_and(is_recent))
        };
        let (peer, program) = self.known.iter().find(|(_, program)| is_problem(program))?;
        let reason = OtherRules::between(&program.rules, &self.own).to_string();
        Some(Refusal::NotTakenIn { peer: *peer, reason })
    }

    /// Checks whether the binary of a node allows it to join. Returns `None` if its versions are not known yet.
    pub(super) fn objection_to_program(
        &self,
        cx: &mut Context,
        node: NodeId,
    ) -> Option<Result<(), OtherRules>> {
        if self.own.name().is_none() || cx.metadata().feature_level() < SESSIONS_END {
            return Some(Ok(()));
        }
        let Some(program) = self.known.get(&node) else {
            self.send_introduction(cx, node, true);
            return None;
        };
        let mut in_force = cx.cluster_state.rules().into_iter().chain(&self.ordered);
        let verdict = if program.rules.is_same_machine(&self.own) {
            in_force.try_for_each(|in_force| program.rules.check(in_force))
        } else {
            Err(OtherRules::between(&self.own, &program.rules))
        };
        if verdict.is_err() {
            // The node may have been restarted with another binary, whose introduction was lost.
            self.send_introduction(cx, node, true);
        }
        Some(verdict)
    }

    fn next_rules(&self, cx: &Context) -> Next {
        let Some(membership) = cx.membership() else { return Next::None };
        let members: Vec<_> = membership.members().map(|node| self.rules_of(cx, node)).collect();
        // Commands that were applied before any version was active used version 1.
        let is_new = cx.stats.applied == 0 && cx.snapshot.as_ref().is_some_and(|last| last.at == BIRTH);
        self.own.next(cx.cluster_state.rules(), &members, is_new)
    }

    fn rules_of(&self, cx: &Context, node: NodeId) -> Option<&Rules> {
        if node == cx.config.id {
            return Some(&self.own);
        }
        self.known.get(&node).map(|program| &program.rules)
    }

    /// Returns the members that are not known to support these rules.
    fn lacking(&self, cx: &Context, next: &RulesInForce) -> Vec<NodeId> {
        let lacks = |node: &NodeId| self.rules_of(cx, *node).is_none_or(|rules| !rules.leads_to(next));
        cx.membership().into_iter().flat_map(raft::Membership::members).filter(lacks).collect()
    }

    /// Returns the members for which this leader waits before it raises the version.
    pub(super) fn members_without_next_rules(&self, cx: &Context) -> Vec<NodeId> {
        match self.deadline(cx).map(|_| self.next_rules(cx)) {
            Some(Next::Waits(next)) => self.lacking(cx, &next),
            Some(Next::None | Next::Ready(_)) | None => Vec::new(),
        }
    }

    /// Checks that this leader may append commands. In a new cluster, a binary without version 1 must wait until a
    /// later version is active.
    pub(super) fn knows_version(&self, cx: &Context) -> bool {
        self.own.versions().contains(&cx.cluster_state.version())
    }

    /// Checks that this binary supports the version that was active when a snapshot was taken.
    pub(super) fn check_snapshot(&self, snapshot: &raft::Snapshot) -> Result<(), OtherRules> {
        match ClusterState::rules_in(&snapshot.state) {
            Ok(Some(in_force)) => self.own.check(&in_force),
            Ok(None) if snapshot.at != BIRTH => self.own.check_replay(None),
            Ok(None) | Err(_) => Ok(()),
        }
    }
}

impl Part for Programs {
    /// Returns the time at which this leader looks for the next version.
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        let has_next = cx.leads()
            && cx.metadata().feature_level() >= SESSIONS_END
            && self.own.is_ahead_of(cx.cluster_state.rules());
        has_next.then_some(self.looks_at)
    }

    /// Puts the next version into force if all members support it, or asks those of which it is not known.
    fn handle_timeout(&mut self, cx: &mut Context) {
        if self.deadline(cx).is_none_or(|due| due > cx.now) {
            return;
        }
        self.looks_at = cx.now + cx.election_timeout();
        // While a node is added, it must not miss the step.
        if !cx.raft.as_ref().is_some_and(Raft::may_change) || !cx.has_applied_decisions() {
            return;
        }
        match self.next_rules(cx) {
            Next::None => {}
            Next::Ready(next) => {
                self.ordered = Some(next.clone());
                let entry = Note::InForce(next).seal(cx.cluster_time());
                cx.handle_raft(raft::Input::Note(entry));
            }
            Next::Waits(next) => {
                for node in self.lacking(cx, &next) {
                    self.send_introduction(cx, node, true);
                }
            }
        }
    }

    /// Forgets the version that this node appended during an earlier leadership.
    fn handle_standing(&mut self, cx: &mut Context, _: SoftState) {
        (self.looks_at, self.ordered) = (cx.now, None);
    }
}

#[cfg(test)]
mod tests;
