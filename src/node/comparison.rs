//! Detects state machines that have diverged.
//!
//! ```text
//!   leader: mark ─► log ─► all nodes: hash of their answers since the last mark, and of a short state
//!   leader: its own hashes ─► log ─► each node compares them with its own
//! ```
//!
//! Equal logs produce equal states only if all nodes apply them identically. A binary that fixes a bug without a new
//! [version](crate::state_machine::StateMachine::rules) violates that, and so does an `apply` that reads a clock.
//! Nothing else would reveal it: each node continues with its own state, and reads depend on which node serves them.
//!
//! The leader appends a mark one second after a command, so an idle cluster writes nothing. The hashes are in the log,
//! so a restarted node also checks the entries that it replays.
//!
//! # Which states are compared
//!
//! The state is encoded on the node's task, so only a small state is hashed. The size of the commands does not predict
//! the size of the state, so each node asks its [state machine](StateMachine::is_larger_than). If the state machine
//! does not know, the node uses the size that it last measured, at a mark or in a snapshot. It measures a slightly
//! oversized state again after a few marks, and a much larger one only at the next snapshot.

use core::time::Duration;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::context::Context;
use super::part::Part;
use super::rules::Programs;
use super::snapshots::read_back;
use super::{Difference, Event};
use crate::effort;
use crate::id::{LogIndex, NodeId};
use crate::knobs::Knob;
use crate::ledger::ClusterState;
use crate::raft::{self, SoftState};
use crate::session::{Note, SESSIONS_END};
use crate::state_machine::{self, Hashes, RestoreError, StateMachine};
use crate::time::Instant;

/// Time between a command and the next mark.
const INTERVAL: Duration = Duration::from_secs(1);
/// Size up to which the state is compared, in bytes. A longer one would keep the node's task busy.
const STATE_BYTES_MAX: usize = 256 * 1024;
/// Multiple of that size up to which a larger state is encoded at a later mark, to find out whether it has shrunk.
const MEASURED_STATES_MAX: usize = 16;
/// Number of marks that may cost as much as encoding one state of that size, on average.
const MARKS_PER_STATE: usize = 4;
/// Number of marks that wait for the leader's hashes.
const MARKS_MAX: usize = 8;

fn state_bytes_max() -> usize {
    Knob::ComparedBytes.or(STATE_BYTES_MAX)
}

/// What this node has computed for comparisons.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Comparison {
    /// Hash of all answers since the last mark; `None` if the node has not applied all of these commands.
    pub(super) answers: Option<u64>,
    /// Whether there may have been a command since the last mark.
    is_due: bool,
    /// Index of the last mark.
    last: LogIndex,
    /// Hashes at the last marks. Each with the index of the mark before it, and its own.
    pub(super) marks: VecDeque<(LogIndex, LogIndex, Hashes)>,
    /// Index of the last mark at which the state was encoded, and its length in bytes.
    measured: (LogIndex, usize),
    /// Number of marks since then.
    skipped: usize,
    /// Time at which this leader appends the next mark.
    marks_at: Option<Instant>,
    /// First difference that this node has found.
    pub(super) difference: Option<Difference>,
}

impl Comparison {
    /// Adds the answer to the command at `index`.
    pub(super) fn add(&mut self, index: LogIndex, answer: &[u8]) {
        self.is_due = true;
        if let Some(hash) = &mut self.answers {
            *hash = xxh3_64_with_seed(answer, *hash ^ index.value());
        }
    }

    /// Plans the next comparison after a command, as the leader. A new leader does not know if the last one has made it.
    pub(super) fn plan(&mut self, cx: &Context) {
        if self.marks_at.is_none()
            && self.is_due
            && cx.leads()
            && cx.metadata().feature_level() >= SESSIONS_END
        {
            self.marks_at = Some(cx.now + INTERVAL);
        }
    }

    /// Computes the hashes at a mark. Also returns whether the state can be read back, if it is small enough to try.
    pub(super) fn examine(
        &mut self,
        cx: &Context,
        mark: &state_machine::Context,
        machine: &impl StateMachine,
    ) -> (Hashes, Result<(), RestoreError>) {
        let mut hashes = Hashes { answers: self.answers, state: None };
        self.skipped += 1;
        if !self.may_encode(cx, machine.is_larger_than(state_bytes_max())) {
            return (hashes, Ok(()));
        }
        let readable = read_back::encode(|| machine.snapshot()).and_then(|state| {
            effort::spend(u64::try_from(state.len() / 1024).unwrap_or(u64::MAX));
            (self.measured, self.skipped) = ((mark.index, state.len()), 0);
            if state.len() > state_bytes_max() {
                return Ok(());
            }
            read_back::verify(machine.verifier(), mark.version, &state)?;
            // A binary that fixes an unreadable format encodes this state differently, so only a readable state is hashed.
            hashes.state = Some(xxh3_64(&state));
            Ok(())
        });
        (hashes, readable)
    }

    /// Decides whether the state may be small. `is_large` is what the state machine says.
    fn may_encode(&self, cx: &Context, is_large: Option<bool>) -> bool {
        let (measured_at, measured) = self.measured;
        let length = match (is_large, cx.snapshot.as_ref().filter(|latest| latest.at.index > measured_at)) {
            (Some(true), _) => return false,
            (Some(false), Some(_)) => return true,
            (None, Some(latest)) => ClusterState::state_in(&latest.state).map_or(0, <[u8]>::len),
            (Some(false) | None, None) => measured,
        };
        let most = state_bytes_max();
        length
            <= (most / MARKS_PER_STATE).saturating_mul(self.skipped).clamp(most, most * MEASURED_STATES_MAX)
    }

    /// Notes the hashes at a mark. The leader puts its own into the log.
    pub(super) fn note_hashes(
        &mut self,
        cx: &mut Context,
        programs: &Programs,
        mark: LogIndex,
        hashes: Hashes,
    ) {
        self.marks.push_back((self.last, mark, hashes));
        (self.last, self.answers, self.is_due) = (mark, Some(0), false);
        if self.marks.len() > MARKS_MAX {
            self.marks.pop_front();
        }
        if cx.leads() {
            let versions = programs.own.versions();
            let note = Note::Compare {
                node: cx.config.id,
                versions: (*versions.start(), *versions.end()),
                mark,
                hashes,
            };
            cx.handle_raft(raft::Input::Note(note.seal(cx.cluster_time())));
        }
    }

    /// Compares the hashes of a leader with those of this node.
    pub(super) fn compare_hashes(
        &mut self,
        cx: &mut Context,
        programs: &Programs,
        leader: NodeId,
        supported: (u16, u16),
        mark: LogIndex,
        theirs: Hashes,
    ) {
        let mut marks = self.marks.iter();
        let Some((before, _, ours)) = marks.find(|(_, index, _)| *index == mark).copied() else { return };
        let differ = |ours: Option<u64>, theirs: Option<u64>| {
            ours.zip(theirs).is_some_and(|(ours, theirs)| ours != theirs)
        };
        let answers = differ(ours.answers, theirs.answers);
        if self.difference.is_some() || !(answers || differ(ours.state, theirs.state)) {
            return;
        }
        let difference = Difference {
            node: cx.config.id,
            supports: (*programs.own.versions().start(), *programs.own.versions().end()),
            leader,
            leader_supports: supported,
            version: cx.cluster_state.version(),
            after: answers.then_some(before),
            until: mark,
        };
        self.difference = Some(difference.clone());
        cx.event(Event::Diverged(difference));
    }
}

impl Part for Comparison {
    fn deadline(&self, _: &Context) -> Option<Instant> {
        self.marks_at
    }

    fn handle_timeout(&mut self, cx: &mut Context) {
        if self.marks_at.take_if(|due| *due <= cx.now).is_none() {
            return;
        }
        let note =
            Note::Mark { with_state: self.marks.back().is_some_and(|(.., hashes)| hashes.state.is_some()) };
        cx.handle_raft(raft::Input::Note(note.seal(cx.cluster_time())));
    }

    /// Continues the comparisons of a former leader, or leaves them to the next one.
    fn handle_standing(&mut self, cx: &mut Context, _: SoftState) {
        self.marks_at = None;
        self.plan(cx);
    }

    /// Notes that a snapshot has replaced commands, whose answers this node does not know.
    fn handle_restored(&mut self, _: &mut Context) {
        (self.answers, self.is_due) = (None, true);
    }
}

#[cfg(test)]
mod tests;
