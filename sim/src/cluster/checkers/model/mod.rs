//! (Ours, not from a paper) A sequential model of the committed log, which decides what each call of a client may return.
//!
//! ```text
//!   committed log ─► one State for each index ─┐
//!                                              ├─► does a state between the call and its return explain the result?
//!   call, result ─► Claim ─────────────────────┘
//! ```
//!
//! A forced recovery or a restore begins a new *branch* of the log, with a new model.
//!
//! Topics, join tokens, timers, keys and sessions are implemented from the manual, independently of the library. The placement of
//! partitions, the members and the access policy are the library's own types, which other checkers verify. Records are in logs of
//! their own, whose model is [`Records`](super::Records).

mod accounts;
mod claim;
mod state;
pub(crate) mod tokens;
mod topics;

use core::time::Duration;
use std::sync::Arc;

use rivven_cluster::id::LogIndex;
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::raft::{BIRTH, Entry, Membership};
use rivven_cluster::session::{Ordered, time_in};
use rivven_cluster::sorted_map::SortedMap;

use self::accounts::Accounts;
pub(crate) use self::claim::{Claim, When};
pub(crate) use self::state::State;
use self::tokens::Enrollment;
pub(crate) use self::topics::{DRAIN_BLOCKS_REPLICAS_LEVEL, FACTOR_CHANGE_LEVEL, Topics};
use super::coordination::Coordination;
use super::state_machine_safety::StateMachineSafety;
use super::{Rule, Verdict, violated};
use crate::cluster::scenario::conditions::Program;

/// The states of one branch of the log, and the claims about them.
pub(super) struct Model {
    /// The state machine that the built-in application runs.
    program: Program,
    /// Index after which the branch begins. No earlier branch has reached it.
    base_index: LogIndex,
    /// Index of the last committed entry that the model has read.
    last_read_index: LogIndex,
    /// Cluster time at `last_read_index`.
    cluster_time: Duration,
    /// The join tokens at `last_read_index`; `None` once an entry is missing.
    join_tokens: Option<Arc<Enrollment>>,
    /// The state after each entry.
    states: SortedMap<LogIndex, State>,
    claims: Vec<RecordedClaim>,
}

struct RecordedClaim {
    claim: Claim,
    /// Last index of the longest log when the call returned.
    highest_log_index: LogIndex,
}

/// What the other checkers have derived from the log up to a committed entry.
pub(super) struct DerivedState<'a> {
    /// `None` while an earlier entry is missing.
    pub(super) cluster_state: Option<&'a ClusterState>,
    /// The entry's command and result, if it is about the metadata.
    pub(super) metadata_command: Option<&'a Ordered>,
    pub(super) members: &'a Membership,
    /// The checker of sessions and transactions.
    pub(super) coordination: Option<&'a Coordination>,
}

impl Model {
    /// Creates the model of a log that continues after `base_index`. No join token survives a forced recovery or a restore.
    pub(super) fn new(program: Program, base_index: LogIndex) -> Model {
        Model {
            program,
            base_index,
            last_read_index: base_index,
            cluster_time: Duration::ZERO,
            join_tokens: Some(Arc::default()),
            states: SortedMap::new(),
            claims: Vec::new(),
        }
    }

    /// Begins the branch that continues after a forced recovery.
    pub(super) fn on_recovery(&mut self, base_index: LogIndex) {
        *self = Model::new(self.program, base_index);
    }

    /// Derives the state after an entry, and checks the library's result if that is a command about topics.
    pub(super) fn on_commit(&mut self, entry: Entry, derived: &DerivedState<'_>) -> Verdict {
        let index = entry.at.index;
        if index <= self.last_read_index {
            return Ok(());
        }
        let is_entry_missing = index != self.last_read_index.next();
        if is_entry_missing {
            self.join_tokens = None;
        }
        self.last_read_index = index;
        if let Some(command) = entry.command() {
            if let Some(entry_time) = time_in(command) {
                self.cluster_time = self.cluster_time.max(entry_time.elapsed());
            }
            if let Some(join_tokens) = &mut self.join_tokens
                && let Some(change) = tokens::decode_change(command)
            {
                Arc::make_mut(join_tokens).apply(self.cluster_time, change);
            }
        }
        let Some(cluster_state) = derived.cluster_state else { return Ok(()) };
        let (mut state, verdict) = match self.states.last_key_value() {
            Some((previous_index, previous)) if previous_index.next() == index => {
                previous.successor(entry, cluster_state, derived.metadata_command)
            }
            Some(_) | None => {
                (State::without_predecessor(entry, cluster_state, derived.metadata_command), Ok(()))
            }
        };
        state.join_tokens.clone_from(&self.join_tokens);
        state.copy_derived_parts(derived.members, derived.coordination);
        self.states.insert(index, state);
        verdict
    }

    /// Records a claim whose call returned when the longest log ended at `highest_log_index`.
    pub(super) fn record_claim(&mut self, claim: Claim, highest_log_index: LogIndex) {
        self.claims.push(RecordedClaim { claim, highest_log_index });
    }

    /// Checks all claims at the end of a branch. A verdict is `None` if it depends on a state that the model lacks.
    pub(super) fn check_claims(&mut self, safety_checker: &StateMachineSafety) -> Vec<Option<Verdict>> {
        // If a forced recovery has adopted the rows of the survivor's database, the accounts do not follow from the log.
        if safety_checker.adopted_database.is_none() {
            self.derive_accounts(safety_checker);
        }
        self.claims
            .iter()
            .map(|recorded| self.check_claim(&recorded.claim, recorded.highest_log_index))
            .collect()
    }

    /// Replays the commands of the built-in ledger (the test application), and sets `State::accounts` at each index.
    fn derive_accounts(&mut self, safety_checker: &StateMachineSafety) {
        let mut accounts = Arc::new(Accounts::new(self.program));
        let mut commands = safety_checker.commands_in_log_order().peekable();
        for (index, state) in &mut self.states {
            while let Some(executed) = commands.next_if(|executed| executed.index <= *index) {
                if let Some(command) = accounts.decode_command(executed) {
                    // The cluster time of a command is known only if the model has the state at its index.
                    let cluster_time = (executed.index == *index).then_some(state.cluster_time);
                    Arc::make_mut(&mut accounts).apply(executed, command, cluster_time);
                }
            }
            state.accounts = Some(Arc::clone(&accounts));
        }
    }

    /// Checks a claim whose call returned when the longest log ended at `highest_log_index`. Returns `None` if a state is missing.
    fn check_claim(&self, claim: &Claim, highest_log_index: LogIndex) -> Option<Verdict> {
        let Claim { when, description, holds } = claim;
        // `BIRTH` is the position of a cluster's initial snapshot.
        let first_entry_index = BIRTH.index.next();
        let range_since = |start_index: LogIndex| {
            // The range is never empty, even if it would start after the end of all logs.
            let first_index = start_index.max(first_entry_index).min(highest_log_index);
            first_index..=highest_log_index
        };
        // The indexes of the states that may explain the claim.
        let candidate_indexes = match *when {
            When::At(index) if index > highest_log_index => {
                return Some(violated(
                    Rule::Model,
                    format!("{description} for index {index}, but all logs end at {highest_log_index}"),
                ));
            }
            When::At(index) => index..=index,
            When::Since(first_index) => range_since(first_index),
            // The first entry of a branch is empty, so its state also stands for the one at the base.
            When::InBranchOf(index) if index > self.base_index => range_since(self.base_index.next()),
            // The index belongs to an earlier branch, so any state so far may explain the claim.
            When::InBranchOf(_) => range_since(first_entry_index),
            When::Never => return self.check_never_holds(claim),
        };
        let (first_index, last_candidate_index) = candidate_indexes.into_inner();
        let mut refuted_count = 0;
        for (_, state) in self.states.range(first_index..=last_candidate_index).rev() {
            match holds(state) {
                Some(true) => return Some(Ok(())),
                Some(false) => refuted_count += 1,
                None => {}
            }
        }
        let index_count = last_candidate_index.value() - first_index.value() + 1;
        // A state is undecided if it is missing, or if it lacks the part that the claim is about.
        let has_undecided_state = refuted_count < index_count;
        if has_undecided_state {
            return None;
        }
        Some(violated(
            Rule::Model,
            format!(
                "{description}, which no state from index {first_index} to {last_candidate_index} explains"
            ),
        ))
    }

    /// Checks that no state shows the effect of a call that has failed for certain. Returns `None` if all states are undecided.
    fn check_never_holds(&self, claim: &Claim) -> Option<Verdict> {
        let Claim { description, holds, .. } = claim;
        if let Some((index, _)) = self.states.iter().find(|(_, state)| holds(state) == Some(true)) {
            return Some(violated(
                Rule::Model,
                format!("{description}, but has taken effect at index {index}"),
            ));
        }
        let is_decidable = self.states.values().any(|state| holds(state).is_some());
        is_decidable.then_some(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::super::log_matching::tests::entry;
    use super::*;

    /// Checks the claim that a state has index 3, in a log with the entries 2 to 5 and 7.
    fn is_accepted(when: When, last: u64) -> Option<bool> {
        is_accepted_after(BIRTH.index, when, last)
    }

    /// Does the same in a branch that has only the entries after `base`.
    fn is_accepted_after(base: LogIndex, when: When, last: u64) -> Option<bool> {
        let mut model = Model::new(Program::Map, base);
        let cluster_state = Some(&ClusterState::default());
        let replayed = DerivedState {
            cluster_state,
            metadata_command: None,
            members: &Membership::default(),
            coordination: None,
        };
        for index in [2, 3, 4, 5, 7] {
            model.on_commit(entry(index, 2, ""), &replayed).unwrap();
        }
        let holds = Arc::new(|state: &State| Some(state.entry.at.index == LogIndex::new(3)));
        model.record_claim(Claim { when, description: String::new(), holds }, LogIndex::new(last));
        model.check_claims(&StateMachineSafety::default()).remove(0).map(|verdict| verdict.is_ok())
    }

    #[test]
    fn result_needs_a_state_between_its_call_and_its_return() {
        assert_eq!(is_accepted(When::Since(LogIndex::new(3)), 5), Some(true));
        assert_eq!(is_accepted(When::Since(LogIndex::new(4)), 5), Some(false));
        assert_eq!(is_accepted(When::Since(LogIndex::new(2)), 2), Some(false));
        assert_eq!(is_accepted(When::At(LogIndex::new(4)), 5), Some(false));
    }

    #[test]
    fn stale_result_after_a_recovery_is_refuted_only_if_it_shows_the_new_branch() {
        let base = LogIndex::new(3);
        assert_eq!(is_accepted_after(base, When::InBranchOf(LogIndex::new(5)), 5), Some(false));
        assert_eq!(is_accepted_after(base, When::InBranchOf(LogIndex::new(2)), 5), None);
        assert_eq!(is_accepted_after(base, When::ANY_SO_FAR, 5), None);
        assert_eq!(is_accepted(When::InBranchOf(LogIndex::new(5)), 5), Some(true));
    }

    #[test]
    fn failed_call_takes_no_effect_even_after_its_return() {
        assert_eq!(is_accepted(When::Never, 2), Some(false));
    }

    #[test]
    fn claim_across_a_missing_entry_is_not_judged() {
        assert_eq!(is_accepted(When::Since(LogIndex::new(4)), 7), None);
    }
}
