//! (Ours) Passes the committed log and the results of calls to the [model](super::model), and records its verdicts.
//!
//! A [`Claim`] is a predicate that some state of the model must satisfy to explain the result of a call. A *branch* is the part
//! of the log between two forced recoveries or restores.

use std::sync::Arc;

use rivven_cluster::raft::{BIRTH, Entry};

use super::model::{Claim, DerivedState, State, Topics, When};
use super::{Checkers, Exemption, Restored, Rule};

impl Checkers {
    /// Records a claim, which is checked when the current branch ends.
    pub(crate) fn on_claim(&mut self, claim: Claim) {
        // The model has no state until the first entry, which follows the position `BIRTH`.
        let is_checkable = match claim.when {
            When::At(index) => index > BIRTH.index,
            When::Since(_) | When::InBranchOf(_) => self.highest_log_index > BIRTH.index,
            // A claim that no state may satisfy needs none.
            When::Never => true,
        };
        if !is_checkable {
            self.record_exemption(Exemption::UncheckedRead);
        } else if let Some(model) = &mut self.model {
            model.record_claim(claim, self.highest_log_index);
        }
    }

    /// Claims that a restored backup has the topics that existed at its last index. It may lack those that were deleted since.
    pub(super) fn defer_backup_topics_check(&mut self, restored: &Restored) {
        let backup_topics = Topics::of(&restored.metadata);
        let description = format!("a backup has {backup_topics:?}");
        let Some(current_topics) = self.replayed_log.metadata().map(Topics::of) else { return };
        let holds = Arc::new(move |state: &State| {
            let undeleted_ids = state.topics.ids().filter(|id| current_topics.get(*id).is_some());
            let mut compared_ids = backup_topics.ids().chain(undeleted_ids);
            let are_topics_equal = compared_ids.all(|id| backup_topics.get(id) == state.topics.get(id));
            // Every state has topics, so the claim is never undecidable (`None`).
            Some(are_topics_equal)
        });
        let backup_index = restored.last_index;
        self.on_claim(Claim { when: When::At(backup_index), description, holds });
    }

    /// Applies a committed entry to the model. Call it after `replayed_log` has applied the entry.
    pub(super) fn advance_model(&mut self, entry: Entry) {
        let Some(model) = &mut self.model else { return };
        let replayed = DerivedState {
            cluster_state: self.replayed_log.state_at(entry.at.index),
            metadata_command: self.replayed_log.last_metadata_command(),
            members: self.committed_log.members_at(entry.at.index),
            coordination: self.coordination.as_ref(),
        };
        let verdict = model.on_commit(entry, &replayed);
        self.record_verdict(verdict);
    }

    /// Checks the claims about a branch of the log that has ended.
    pub(super) fn check_results_against_model(&mut self) {
        let Some(model) = &mut self.model else { return };
        for verdict in model.check_claims(&self.applied_commands) {
            match verdict {
                Some(verdict) => self.record_check(Rule::Model, verdict),
                // The claim depends on a state that the model lacks.
                None => self.record_exemption(Exemption::IncompleteLog),
            }
        }
    }
}
