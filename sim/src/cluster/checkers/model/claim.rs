//! (Ours) What the result of a call says about the states of the model.

use std::sync::Arc;

use rivven_cluster::id::LogIndex;

use super::state::State;

/// Returns whether a state explains a result, or `None` if it lacks the part in question.
type Predicate = dyn Fn(&State) -> Option<bool> + Send + Sync;

/// The result of a call, as a condition that some state of the model must meet.
pub(crate) struct Claim {
    pub(crate) when: When,
    /// The call and its result, for a violation.
    pub(crate) description: String,
    pub(crate) holds: Arc<Predicate>,
}

/// The states of which a claim must hold.
#[derive(Clone, Copy, Debug)]
pub(crate) enum When {
    /// The state whose index is part of the result.
    At(LogIndex),
    /// Any state from this index until the call returns. For a linearizable call, it is the commit index when the call began.
    Since(LogIndex),
    /// Any state so far in the branch of the log that has this index, for a stale result that shows its branch.
    InBranchOf(LogIndex),
    /// No state, not even a later one, because the call has failed for certain.
    Never,
}

impl When {
    /// Any state so far, for a result that may be stale.
    ///
    /// After a recovery, such a claim cannot be refuted: a lost node may answer from a state that the model lacks.
    pub(crate) const ANY_SO_FAR: When = When::Since(LogIndex::new(0));
}
