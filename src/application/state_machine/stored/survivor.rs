//! Lets a cluster continue from a whole database that its survivor's log does not lead to.
//!
//! A node installs its leader's snapshot first, and fetches the state afterwards. Meanwhile its database is whole, but
//! older than the snapshot, or newer after a copy. The hash chain cannot show that the two belong together, so the node
//! records that in an [anchor](super::journal::Anchor) before the snapshot becomes durable.
//!
//! A forced recovery skips the calls that do not follow from such a database, and takes its revision into the new snapshot.

use core::time::Duration;

use super::database::DatabaseResult;
use super::engine::Engine;
use super::handle::DatabaseHandle;
use super::journal::{self, Call, CallKind, Phase, Revision, StateGap};
use super::position::MismatchPolicy;
use crate::application::state_machine::context::Context;
use crate::application::state_machine::panics::CallError;
use crate::base::id::LogIndex;

impl Engine {
    /// Returns whether the rows are a whole state of the history that the node's snapshot belongs to.
    fn has_fallback_state(&self) -> bool {
        self.is_anchored() && self.header.phase == Phase::Complete && self.header.head.has_calls()
    }

    /// Returns the last revision before the calls of the entry at `entry_index`.
    fn revision_before_entry(&mut self, entry_index: LogIndex) -> DatabaseResult<Revision> {
        let view = self.commit_and_view()?;
        let mut revision = self.header.head;
        while revision.index == entry_index
            && let Some(record) = journal::record_after(&view, revision.call_count - 1)?
        {
            revision = record
                .calls
                .iter()
                .take_while(|call| call.index != entry_index)
                .fold(record.start, Revision::after_call);
        }
        Ok(revision)
    }
}

impl DatabaseHandle {
    /// Returns why a stopped node whose log ends at `last_index` could not continue alone. It first installs a copy that
    /// has arrived.
    pub(crate) fn find_survivor_gap(&self, last_index: LogIndex) -> Result<Option<StateGap>, CallError> {
        self.run_guarded(|engine| {
            if engine.find_gap(last_index)?.is_none() {
                return Ok(None);
            }
            engine.resume_spool()?;
            engine.install_spool()?;
            let gap = engine.find_gap(last_index)?;
            Ok(if engine.has_fallback_state() { None } else { gap })
        })
    }

    /// Prepares for the calls of a forced recovery. The survivor's own log ends at `last_index`, and the recovered log
    /// continues at `resume_index`.
    pub(crate) fn begin_recovery(
        &self,
        last_index: LogIndex,
        resume_index: LogIndex,
    ) -> Result<Option<StateGap>, CallError> {
        // The database has the calls of this recovery already if an earlier start was interrupted.
        let is_repeated_recovery = self.lock().header.head.index == resume_index;
        let gap = self.find_survivor_gap(if is_repeated_recovery { resume_index } else { last_index })?;
        self.run_guarded(|engine| {
            engine.began_with_recovery = true;
            if engine.has_fallback_state() {
                let recovered_log_gap = engine.find_gap(resume_index)?;
                engine.position.allow_skipping(recovered_log_gap);
            }
            engine.position.on_gap_checked(gap);
            Ok(gap)
        })
    }

    /// Returns the version under which the rows were last changed.
    pub(crate) fn version(&self) -> u16 {
        self.lock().head_version()
    }

    /// Returns the cluster time at which the rows were last changed, or zero if that is unknown.
    pub(crate) fn time(&self) -> Duration {
        self.lock().head_time
    }

    /// Makes the revision of the rows the node's position, and raises the rows to the version of `context`.
    ///
    /// Returns the index of their last call. Returns `None`, and adopts nothing, if replaying the log has led to the rows.
    pub(crate) fn adopt_rows(&self, context: &Context) -> Result<Option<LogIndex>, CallError> {
        self.run_guarded(|engine| {
            let mismatch_policy = engine.position.stop_skipping();
            let rows_revision = engine.revision_before_entry(context.index)?;
            let has_replay_reached_rows = match mismatch_policy {
                MismatchPolicy::Fail => true,
                MismatchPolicy::SkipFromMismatch => engine.position.revision() == rows_revision,
                MismatchPolicy::SkipAll => false,
            };
            if has_replay_reached_rows {
                return Ok(None);
            }
            engine.position.adopt(rows_revision);
            let is_raise_journaled =
                engine.next_journaled_call()?.is_some_and(|call| call.kind == CallKind::Raise);
            if is_raise_journaled || engine.head_version() < context.version {
                engine.execute_or_replay(Call::new(context, CallKind::Raise))?;
            }
            Ok(Some(rows_revision.index))
        })
    }
}
