//! The position of a node in the history of its database, and what the node knows about that database.
//!
//! A [`Call`] is a command or another event that changes the database. The database's *journal* stores the latest calls with their
//! answers, and a [`Revision`] identifies the state after a sequence of calls.
//!
//! A database is *usable* if it is known to contain the node's position. It becomes usable when a check finds no [`StateGap`],
//! and stays so until a snapshot is restored or the state is replaced. A node makes calls only on a usable database.
//!
//! A database is *trusted* if it is known to have the same history as the node's log. It becomes trusted through such a check
//! or through an [anchor](super::journal::Anchor), and stays so until a backup is restored into it. When a node restores a snapshot
//! that differs from the rows of a trusted database, the node writes an anchor.

use std::collections::VecDeque;

use bytes::Bytes;

use super::database::DatabaseResult;
use super::journal::{Call, Revision, StateGap};
use crate::application::rules::FIRST_VERSION;

/// The revision that the node's log has reached. It is behind the database's latest revision while the journal is replayed.
pub(super) struct ReplayPosition {
    revision: Revision,
    /// The value of `revision` just before the last snapshot was restored.
    revision_before_snapshot: Revision,
    /// Version of the state machine in the last restored snapshot.
    snapshot_version: u16,
    /// Whether the database is known to contain `revision`.
    is_database_usable: bool,
    /// Whether the database is known to belong to the same history as the node's log.
    is_trusted: bool,
    mismatch_policy: MismatchPolicy,
    /// Calls after `revision` that were read from the journal.
    journaled_calls: VecDeque<Call>,
}

/// What a replay does with a call that differs from the next one in the journal.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum MismatchPolicy {
    Fail,
    /// Skips the call, and switches to `SkipAll`. Only a [forced recovery](super::survivor) does this.
    SkipFromMismatch,
    /// Skips every call, whether it matches or not.
    SkipAll,
}

impl ReplayPosition {
    /// Returns the position before the first call, in a database of which nothing is known.
    pub(super) fn new() -> ReplayPosition {
        ReplayPosition {
            revision: Revision::INITIAL,
            revision_before_snapshot: Revision::INITIAL,
            snapshot_version: FIRST_VERSION,
            is_database_usable: false,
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

    pub(super) fn is_database_usable(&self) -> bool {
        self.is_database_usable
    }

    pub(super) fn is_trusted(&self) -> bool {
        self.is_trusted
    }

    /// Returns whether a forced recovery skips all further calls.
    pub(super) fn skips_all_calls(&self) -> bool {
        self.mismatch_policy == MismatchPolicy::SkipAll
    }

    /// Returns the next call that was read from the journal.
    pub(super) fn next_journaled_call(&self) -> Option<&Call> {
        self.journaled_calls.front()
    }

    /// Records the result of comparing the database with this position.
    pub(super) fn on_gap_checked(&mut self, gap: Option<StateGap>) {
        self.is_database_usable = gap.is_none();
    }

    /// Records that the state in the database is about to be replaced.
    pub(super) fn on_replacing_state(&mut self) {
        self.is_database_usable = false;
    }

    /// Records that the database belongs to the node's history.
    pub(super) fn mark_trusted(&mut self) {
        self.is_trusted = true;
    }

    /// Records that the database may belong to any history.
    pub(super) fn mark_untrusted(&mut self) {
        self.is_trusted = false;
    }

    /// Moves to the revision of a snapshot, which the database may lack.
    pub(super) fn restore_snapshot(&mut self, revision: Revision, version: u16) {
        self.revision_before_snapshot = self.revision;
        self.revision = revision;
        self.snapshot_version = version;
        self.is_database_usable = false;
        self.journaled_calls.clear();
    }

    /// Moves to a revision that a new call has produced, or that a backup names.
    pub(super) fn advance_to(&mut self, revision: Revision) {
        self.revision = revision;
    }

    /// Jumps to the revision from which a forced recovery continues, and discards the calls that were read ahead.
    pub(super) fn jump_to(&mut self, revision: Revision) {
        self.revision = revision;
        self.journaled_calls.clear();
    }

    /// Supplies the calls that follow this position in the journal.
    pub(super) fn set_journaled_calls(&mut self, calls: Vec<Call>) {
        self.journaled_calls = calls.into();
    }

    /// Moves past a call, which must be the next one in the journal. Returns its journaled answer.
    ///
    /// A call that the [`MismatchPolicy`] skips gets an empty answer.
    pub(super) fn replay(&mut self, call: &Call) -> DatabaseResult<Bytes> {
        let next_revision = self.revision.after_call(call);
        // Two calls are equal if they lead to the same revision.
        let matching_answer = if let Some(journaled_call) = self.journaled_calls.pop_front()
            && self.revision.after_call(&journaled_call) == next_revision
        {
            Some(journaled_call.answer)
        } else {
            None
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

    /// Makes a mismatch an error again. Returns the previous policy.
    pub(super) fn stop_skipping(&mut self) -> MismatchPolicy {
        core::mem::replace(&mut self.mismatch_policy, MismatchPolicy::Fail)
    }
}
