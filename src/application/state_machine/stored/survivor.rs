//! Forced recovery on a node that was in the middle of a state transfer when the cluster lost its quorum.
//!
//! The *survivor* is the node from which an operator recovers the cluster. Normally, replaying its log leads to the rows
//! in its database. During a transfer it does not, because a node installs the leader's snapshot first and fetches the
//! state afterwards. The rows are then a whole state, but older than the snapshot, or newer after a copy. The hash chain
//! cannot show that rows and snapshot share a history, so the node records that fact in an
//! [anchor](super::journal::Anchor) before the snapshot becomes durable.
//!
//! Anchored rows are a *fallback state*. A forced recovery skips the [calls](Call) of the log that do not follow from it,
//! and *adopts* it: the new snapshot gets the revision of the rows.
//!
//! A [*gap*](StateGap) is a reason why the database lacks the state that the log continues from. The [*spool*](super::spool) is
//! the file that buffers an incoming copy of the state.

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
        // The calls of one entry can span several journal records, so walk back one record at a time.
        while revision.index == entry_index {
            let calls_before_last = revision.call_count - 1;
            let Some(last_record) = journal::record_after(&view, calls_before_last)? else { break };
            revision = last_record.start;
            for earlier_call in last_record.calls.iter().take_while(|call| call.index != entry_index) {
                revision = revision.after_call(earlier_call);
            }
        }
        Ok(revision)
    }
}

impl DatabaseHandle {
    /// Returns why a stopped node whose log ends at `last_index` cannot be the survivor, or `None` if it can.
    ///
    /// If the database has a gap, this first installs a complete spool, which may close the gap or be a fallback state.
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

    /// Prepares the replay of a forced recovery. Returns the gap that prevents the recovery, if there is one.
    ///
    /// The survivor's own log ends at `last_index`, and the recovered log continues at `resume_index`.
    pub(crate) fn begin_recovery(
        &self,
        last_index: LogIndex,
        resume_index: LogIndex,
    ) -> Result<Option<StateGap>, CallError> {
        // The database has the calls of this recovery already if an earlier start was interrupted.
        let is_repeated_recovery = self.lock().header.head.index == resume_index;
        let last_allowed_index = if is_repeated_recovery { resume_index } else { last_index };
        let survivor_gap = self.find_survivor_gap(last_allowed_index)?;
        self.run_guarded(|engine| {
            engine.began_with_recovery = true;
            if engine.has_fallback_state() {
                // `find_survivor_gap` hides the gap of a fallback state. With a gap, the replay must skip every call.
                let replay_gap = engine.find_gap(resume_index)?;
                engine.replay_position.allow_skipping(replay_gap);
            }
            engine.replay_position.on_gap_checked(survivor_gap);
            Ok(survivor_gap)
        })
    }

    /// Returns the version of the state machine under which the rows were last changed.
    pub(crate) fn head_version(&self) -> u16 {
        self.lock().head_version()
    }

    /// Returns the cluster time at which the rows were last changed, or zero if that is unknown.
    pub(crate) fn head_time(&self) -> Duration {
        self.lock().head_time
    }

    /// Adopts a fallback state as the node's position, and upgrades its rows to the version in `context`.
    ///
    /// Returns the log index of the last call that the rows contain. Returns `None`, and adopts nothing, if replaying the
    /// log has reached the rows anyway.
    pub(crate) fn adopt_rows(&self, context: &Context) -> Result<Option<LogIndex>, CallError> {
        self.run_guarded(|engine| {
            let mismatch_policy = engine.replay_position.stop_skipping();
            // Leave out the calls that an interrupted start has made for this recovery.
            let rows_revision = engine.revision_before_entry(context.index)?;
            let has_replay_reached_rows = match mismatch_policy {
                // A mismatch would have failed the replay.
                MismatchPolicy::Fail => true,
                MismatchPolicy::SkipFromMismatch => engine.replay_position.revision() == rows_revision,
                MismatchPolicy::SkipAll => false,
            };
            if has_replay_reached_rows {
                return Ok(None);
            }
            engine.replay_position.jump_to(rows_revision);
            // A `VersionRaised` call upgrades the rows. If an interrupted start has made that call already, it is replayed.
            let is_upgrade_journaled =
                engine.next_journaled_call()?.is_some_and(|call| call.kind == CallKind::VersionRaised);
            if is_upgrade_journaled || engine.head_version() < context.version {
                engine.execute_or_replay(Call::new(context, CallKind::VersionRaised))?;
            }
            Ok(Some(rows_revision.index))
        })
    }
}
