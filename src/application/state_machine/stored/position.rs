//! The position of a node in the history of its database, and what the node knows about that database.
//!
//! | The database is | if it is known to | from | until |
//! |---|---|---|---|
//! | *usable* | contain the position | a check that finds no gap | a snapshot is restored, or the state is replaced |
//! | *trusted* | belong to the same history | a check that finds no gap, or an anchor | a backup is restored into it |
//!
//! A node makes calls only on a usable database. It anchors a trusted one to each snapshot that the rows do not match.

use std::collections::VecDeque;

use bytes::Bytes;

use super::database::DatabaseResult;
use super::journal::{Call, Revision, StateGap};
use crate::application::rules::FIRST_VERSION;

/// How far the node's log has come. This is behind the head of the database while the journal is replayed.
pub(super) struct ReplayPosition {
    revision: Revision,
    /// The revision before the last snapshot was restored.
    revision_before_snapshot: Revision,
    /// Version of the state machine in that snapshot.
    snapshot_version: u16,
    /// Whether the database is known to contain `revision`.
    is_usable: bool,
    /// Whether the database is known to belong to the same history as the node's log.
    is_trusted: bool,
    mismatch_policy: MismatchPolicy,
    /// Calls after `revision` that were read from the journal.
    journaled_calls: VecDeque<Call>,
}

/// What a replay does with a call that the journal does not have next.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum MismatchPolicy {
    Fail,
    /// A [forced recovery](super::survivor) skips it, and all later ones.
    SkipFromMismatch,
    /// A call has been skipped, so all further calls are skipped, too.
    SkipAll,
}

impl ReplayPosition {
    /// Returns the position before the first call, in a database of which nothing is known.
    pub(super) fn new() -> ReplayPosition {
        ReplayPosition {
            revision: Revision::default(),
            revision_before_snapshot: Revision::default(),
            snapshot_version: FIRST_VERSION,
            is_usable: false,
            is_trusted: false,
            mismatch_policy: MismatchPolicy::Fail,
            journaled_calls: VecDeque::new(),
        }
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    pub(super) fn revision_before_snapshot(&self) -> Revision {
        self.revision_before_snapshot
    }

    pub(super) fn snapshot_version(&self) -> u16 {
        self.snapshot_version
    }

    pub(super) fn is_usable(&self) -> bool {
        self.is_usable
    }

    pub(super) fn is_trusted(&self) -> bool {
        self.is_trusted
    }

    /// Returns whether a forced recovery skips all further calls.
    pub(super) fn is_skipping(&self) -> bool {
        self.mismatch_policy == MismatchPolicy::SkipAll
    }

    /// Returns the next call that was read from the journal.
    pub(super) fn next_journaled_call(&self) -> Option<&Call> {
        self.journaled_calls.front()
    }

    /// Records the result of comparing the database with this position.
    pub(super) fn on_gap_checked(&mut self, gap: Option<StateGap>) {
        self.is_usable = gap.is_none();
    }

    /// Records that the state in the database is about to be replaced.
    pub(super) fn on_replacing_state(&mut self) {
        self.is_usable = false;
    }

    /// Records that the database belongs to the node's history.
    pub(super) fn trust(&mut self) {
        self.is_trusted = true;
    }

    /// Records that the database may belong to any history.
    pub(super) fn distrust(&mut self) {
        self.is_trusted = false;
    }

    /// Moves to the revision of a snapshot, which the database may lack.
    pub(super) fn restore_snapshot(&mut self, revision: Revision, version: u16) {
        self.revision_before_snapshot = self.revision;
        self.revision = revision;
        self.snapshot_version = version;
        self.is_usable = false;
        self.journaled_calls.clear();
    }

    /// Moves to a revision that the database has got by a call or from a backup.
    pub(super) fn advance_to(&mut self, revision: Revision) {
        self.revision = revision;
    }

    /// Moves to the revision of the rows with which a forced recovery continues.
    pub(super) fn adopt(&mut self, revision: Revision) {
        self.revision = revision;
        self.journaled_calls.clear();
    }

    /// Supplies the calls that follow this position in the journal.
    pub(super) fn set_journaled_calls(&mut self, calls: Vec<Call>) {
        self.journaled_calls = calls.into();
    }

    /// Moves past a call, which must be the next recorded one. Returns its recorded answer.
    pub(super) fn replay(&mut self, call: &Call) -> DatabaseResult<Bytes> {
        let next_revision = self.revision.after_call(call);
        let matching_answer = match self.journaled_calls.pop_front() {
            Some(journaled) if self.revision.after_call(&journaled) == next_revision => {
                Some(journaled.answer)
            }
            Some(_) | None => None,
        };
        self.revision = next_revision;
        match matching_answer {
            Some(answer) => Ok(answer),
            None if self.mismatch_policy == MismatchPolicy::SkipFromMismatch => {
                self.mismatch_policy = MismatchPolicy::SkipAll;
                Ok(Bytes::new())
            }
            None => Err("the database belongs to another cluster; use the right one, or an empty one".into()),
        }
    }

    /// Lets a forced recovery skip the calls that the journal lacks. With a `gap`, it skips every call.
    pub(super) fn allow_skipping(&mut self, gap: Option<StateGap>) {
        self.mismatch_policy =
            if gap.is_some() { MismatchPolicy::SkipAll } else { MismatchPolicy::SkipFromMismatch };
    }

    /// Makes a mismatch an error again. Returns how it was handled until now.
    pub(super) fn stop_skipping(&mut self) -> MismatchPolicy {
        core::mem::replace(&mut self.mismatch_policy, MismatchPolicy::Fail)
    }
}
