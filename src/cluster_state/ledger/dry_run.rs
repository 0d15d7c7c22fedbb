//! Finds out what entries do to the state machine, without changing the cluster state.

use bytes::Bytes;

use super::effect::{Effect, context_of_call};
use super::version::{activate_version, version_of};
use crate::application::state_machine::{Context, RulesInForce};
use crate::cluster_state::session::{Applied, Call, ControlEntry, Sessions};
use crate::partition::metadata::{Command, Outcome};
use crate::raft::Entry;

/// A copy of the parts of the cluster state that decide which calls the state machine gets.
pub(crate) struct DryRun {
    pub(super) sessions: Sessions,
    /// Active name and version of the state machine, once the log has recorded them.
    pub(super) rules: Option<RulesInForce>,
    pub(super) feature_level: u16,
}

impl DryRun {
    /// Applies an entry as [`ClusterState::apply_with_callback`](super::ClusterState::apply_with_callback) does, and passes its effects to
    /// `perform`.
    ///
    /// Returns whether the dry run may continue with the next entry. It ends after an entry that the node itself must act
    /// on first:
    ///
    /// * a metadata command, which can change the feature level;
    /// * the activation of a version, which can halt the node;
    /// * a checkpoint of the divergence check, at which the node hashes the state machine.
    pub(crate) fn apply(
        &mut self,
        entry: &Entry,
        mut perform: impl FnMut(&Context, Effect<'_>) -> Bytes,
    ) -> bool {
        let Some(entry_bytes) = entry.command() else { return true };
        let feature_level = self.feature_level;
        let version_before = version_of(self.rules.as_ref());
        let mut is_activation_or_checkpoint = false;
        let on_call = |time, call: Call<'_>| {
            if let Call::Control(ControlEntry::InForce(_) | ControlEntry::Mark { .. } | ControlEntry::Audit) =
                call
            {
                is_activation_or_checkpoint = true;
            }
            let is_duplicate_activation = !activate_version(&mut self.rules, call);
            if is_duplicate_activation {
                return Bytes::new();
            }
            let active_version = version_of(self.rules.as_ref());
            let context = context_of_call(call, entry.at.index, feature_level, active_version, time);
            match Effect::of_call(&context, call, version_before) {
                Some(effect) => perform(&context, effect),
                None => Bytes::new(),
            }
        };
        // A dry run has no copy of the metadata, so it reports that a metadata command has changed nothing.
        let skip_metadata = |_: &Command| (Ok(Outcome::Same), Vec::new());
        let applied =
            self.sessions.apply_with_callback(feature_level, entry.at, entry_bytes, on_call, skip_metadata);
        let is_metadata_command = matches!(applied, Applied::Metadata(_));
        !is_activation_or_checkpoint && !is_metadata_command
    }
}
