//! (Ours) Passes the committed log and the results of calls to the [model](super::model), and records its verdicts.

use std::sync::Arc;

use rivven_cluster::raft::{BIRTH, Entry};

use super::model::{Claim, Replayed, State, Topics, When};
use super::{Checkers, Exemption, Restored, Rule};

impl Checkers {
    /// Records what the result of a call says about the cluster.
    pub(crate) fn on_claim(&mut self, claim: Claim) {
        // There is no state before the first entry.
        let has_state = match claim.when {
            When::At(index) => index > BIRTH.index,
            When::Since(_) | When::InBranchOf(_) => self.last_index > BIRTH.index,
            When::Never => true,
        };
        if !has_state {
            self.exempt(Exemption::UncheckedRead);
        } else if let Some(model) = &mut self.model {
            model.record_claim(claim, self.last_index);
        }
    }

    /// Claims that a backup has the topics of its last index, except those that were deleted while it ran.
    pub(super) fn claim_backup(&mut self, restored: &Restored) {
        let backup_topics = Topics::of(&restored.metadata);
        let description = format!("a backup has {backup_topics:?}");
        let Some(current_topics) = self.replayed_log.metadata().map(Topics::of) else { return };
        let holds = Arc::new(move |state: &State| {
            let undeleted_ids = state.topics.ids().filter(|id| current_topics.get(*id).is_some());
            let mut ids = backup_topics.ids().chain(undeleted_ids);
            Some(ids.all(|id| backup_topics.get(id) == state.topics.get(id)))
        });
        self.on_claim(Claim { when: When::At(restored.last), description, holds });
    }

    /// Lets the model read an entry that the other checkers have applied.
    pub(super) fn advance_model(&mut self, entry: Entry) {
        let Some(model) = &mut self.model else { return };
        let replayed = Replayed {
            cluster: self.replayed_log.state_at(entry.at.index),
            metadata_command: self.replayed_log.last_metadata_command(),
            members: self.committed.members_at(entry.at.index),
            coordination: self.coordination.as_ref(),
        };
        let verdict = model.on_commit(entry, &replayed);
        self.record_verdict(verdict);
    }

    /// Checks the claims about a branch of the log that has ended.
    pub(super) fn check_claims(&mut self) {
        let Some(model) = &mut self.model else { return };
        for verdict in model.check(&self.applied_commands) {
            match verdict {
                Some(verdict) => self.record_check(Rule::Model, verdict),
                None => self.exempt(Exemption::IncompleteLog),
            }
        }
    }
}
