//! Applies committed entries to the cluster state and the state machine, and passes the results to the parts.

use bytes::Bytes;

use crate::effort;
use crate::node::features::outdated;
use crate::node::{Event, Halt, Node};
use crate::raft::{self, Content, Entry, Position, Raft};
use crate::session::{Applied, Call, Note, Ordered};
use crate::state_machine::{Context, RulesInForce, StateMachine};

/// Work for a mark, in entries. It limits the number of states that a node encodes in one step while it replays its log.
const MARK_WORK: usize = 256;

impl<S: StateMachine> Node<S> {
    /// Raft -> sessions -> state machine -> callers: applies committed entries. A new leader appends an empty one
    /// (Raft §8).
    ///
    /// A few short entries can change thousands of partitions each. So the rest waits for the next step as soon as this
    /// one has done enough.
    pub(super) fn apply_committed(&mut self, entries: Vec<Entry>) {
        let mut entries = entries.into_iter();
        for entry in entries.by_ref() {
            self.cx.applied_bytes += u64::try_from(entry.length()).unwrap_or(u64::MAX);
            let applied = self.apply_entry(&entry);
            self.cx.applied = entry.at.index;
            if self.halted.is_some() {
                return;
            }
            self.state.proposals.answer_proposal(&mut self.cx, entry.at, applied);
            if self.cx.raft.as_ref().is_some_and(Raft::is_step_full) {
                break;
            }
        }
        if let Some(raft) = &mut self.cx.raft {
            raft.postpone(entries);
        }
        self.cx.handle_raft(raft::Input::Applied(self.cx.applied));
        self.state.reads.serve(&mut self.cx);
        self.consider_snapshot();
    }

    fn apply_entry(&mut self, entry: &Entry) -> Option<Applied> {
        effort::spend(10);
        match &entry.content {
            Content::Change(change) => {
                self.cx.cluster_state.apply_change(change);
                Some(Applied::Answered { at: entry.at, answer: Bytes::new(), is_new: false })
            }
            Content::Command(command) => (!command.is_empty()).then(|| self.apply(entry.at, command)),
        }
    }

    fn apply(&mut self, at: Position, entry: &[u8]) -> Applied {
        let (state_machine, overheard, comparison) =
            (&mut self.state_machine, &self.tap, &mut self.state.comparison);
        let (partitions_before, mut ended) = (self.cx.metadata().partitions(), 0);
        let (version_before, mut noted) = (self.cx.cluster_state.version(), None);
        let applied = self.cx.cluster_state.apply_by(at, entry, |context, call| match call {
            Call::Execute(_, command) => {
                overheard.asks();
                let answer = state_machine.apply_in(&context, command);
                overheard.answer(&answer);
                comparison.add(at.index, &answer);
                answer
            }
            Call::Note(note) => {
                noted = Some((context, note.clone()));
                Bytes::new()
            }
            Call::Ended(session) => {
                overheard.asks();
                effort::spend(10);
                ended += 1;
                state_machine.session_ended(&context, session);
                overheard.returns();
                Bytes::new()
            }
        });
        self.cx.note_work(ended);
        if let Some((context, note)) = noted {
            self.handle_note(&context, version_before, note);
            return applied;
        }
        match &applied {
            Applied::Answered { is_new: true, .. } => {
                self.cx.stats.applied += 1;
                self.state.comparison.plan(&self.cx);
                self.state.snapshots.note_smaller(self.cx.now);
            }
            Applied::Answered { is_new: false, .. } => self.cx.stats.repeated += 1,
            Applied::Listed(node, ..) => {
                self.state.join.update_links_and_announcements(&mut self.cx);
                if let Some(conflict) =
                    self.cx.cluster_state.directory().conflict_of(*node).filter(|_| self.cx.leads())
                {
                    self.cx.event(Event::AddressConflict(conflict));
                }
            }
            Applied::Metadata(ordered) => {
                let metadata = self.cx.cluster_state.metadata();
                self.cx.note_work(metadata.examined(&ordered.answer, &ordered.deltas, partitions_before));
                self.note_ordered(ordered);
            }
            Applied::Opened(_) | Applied::Expired | Applied::Malformed => {}
        }
        applied
    }

    /// Passes an applied metadata command to the parts, and reports what it has changed.
    fn note_ordered(&mut self, ordered: &Ordered) {
        self.state.each(|part| part.handle_ordered(&mut self.cx, ordered));
        if ordered.deltas.is_empty() {
            return;
        }
        let deltas = ordered.deltas.clone();
        self.cx.event(Event::Metadata { at: ordered.at.index, deltas });
        self.halts_if_outdated();
    }

    /// Halts the node if the cluster's feature level is higher than it understands. Returns whether it is.
    pub(super) fn halts_if_outdated(&mut self) -> bool {
        let Some(outdated) = outdated(&self.cx) else { return false };
        if self.halted.is_none() {
            self.halt(Halt::Outdated(outdated));
        }
        true
    }

    /// Handles an entry about the state machine.
    fn handle_note(&mut self, context: &Context, version_before: u16, note: Note) {
        let Node { cx, state, .. } = self;
        match note {
            Note::InForce(rules) => self.enact_rules(context, version_before, &rules),
            Note::Mark { .. } => self.hash_state(context),
            Note::Compare { node, versions, mark, hashes } => {
                state.comparison.compare_hashes(cx, &state.programs, node, versions, mark, hashes)
            }
            Note::Introduction { .. } => {}
            Note::Enroll(_) => state.tracker.plan_review(cx),
        }
    }

    /// Handles the activation of another state machine version at this entry.
    fn enact_rules(&mut self, context: &Context, version_before: u16, rules: &RulesInForce) {
        if let Err(other) = self.state.programs.own.check(rules) {
            self.halt(Halt::OtherRules(other));
        } else if context.version != version_before {
            self.tap.asks();
            self.state_machine.raised(context);
            self.tap.returns();
        }
    }

    /// Computes the hashes at a mark. A small state is also read back, long before a snapshot would replace the log with it.
    fn hash_state(&mut self, context: &Context) {
        self.tap.asks();
        let (hashes, readable) = match self.state_machine.recorded_hashes() {
            // A replay has no state. It returns the recorded result, whatever it is asked to restore.
            Some(hashes) => (hashes, self.state_machine.restore(&[])),
            None => self.state.comparison.examine(&self.cx, context, &self.state_machine),
        };
        self.tap.hashes(hashes);
        self.tap.restored(&readable);
        self.cx.note_work(MARK_WORK);
        match readable {
            Err(error) => self.state.snapshots.note_unreadable(&mut self.cx, context.index, error.0),
            Ok(()) if hashes.state.is_some() => self.state.snapshots.note_readable(context.index),
            Ok(()) => {}
        }
        self.state.comparison.note_hashes(&mut self.cx, &self.state.programs, context.index, hashes);
    }
}
