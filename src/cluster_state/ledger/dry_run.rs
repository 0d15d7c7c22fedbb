//! Finds out what entries do to the state machine, without changing the cluster state.

use bytes::Bytes;

use super::effect::{Effect, context_of_call};
use super::version::{activate_version, version_of};
use crate::application::state_machine::{Context, RulesInForce};
use crate::cluster_state::session::{Applied, Call, ControlEntry, Sessions};
use crate::partition::metadata::Outcome;
use crate::raft::Entry;

/// A copy of the parts of the cluster state that decide which calls the state machine gets.
pub(crate) struct DryRun {
    pub(super) sessions: Sessions,
    pub(super) rules: Option<RulesInForce>,
    pub(super) feature_level: u16,
}

impl DryRun {
    /// Applies an entry as [`ClusterState::apply_with_callback`](super::ClusterState::apply_with_callback) does, and passes its effects to
    /// `perform`.
    ///
    /// Returns whether another entry may follow. None may after one that can change the feature level or halt the node,
    /// or at which the node looks at the state.
    pub(crate) fn apply(
        &mut self,
        entry: &Entry,
        mut perform: impl FnMut(&Context, Effect<'_>) -> Bytes,
    ) -> bool {
        let Some(entry_bytes) = entry.command() else { return true };
        let rules = &mut self.rules;
        let feature_level = self.feature_level;
        let mut ends_dry_run = false;
        let version_before = version_of(rules.as_ref());
        let on_call = |time, call: Call<'_>| {
            if let Call::Control(ControlEntry::InForce(_) | ControlEntry::Mark { .. } | ControlEntry::Audit) =
                call
            {
                ends_dry_run = true;
            }
            if !activate_version(rules, call) {
                return Bytes::new();
            }
            let context =
                context_of_call(call, entry.at.index, feature_level, version_of(rules.as_ref()), time);
            match Effect::of(&context, call, version_before) {
                Some(effect) => perform(&context, effect),
                None => Bytes::new(),
            }
        };
        // The metadata is not copied, so its commands are skipped.
        let apply_metadata = |_: &_| (Ok(Outcome::Same), Vec::new());
        let applied =
            self.sessions.apply_with_callback(feature_level, entry.at, entry_bytes, on_call, apply_metadata);
        !ends_dry_run && !matches!(applied, Applied::Metadata(_))
    }
}
