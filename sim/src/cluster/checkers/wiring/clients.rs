//! (Ours) Passes what the clients have observed to the checkers, and checks their history at the end.
//!
//! The *coordination workload* consists of the clients that use sessions, transactions, watches and locks.

use rivven_cluster::primitives::saturating_u64;

use crate::cluster::app::Application;
use crate::cluster::app::history::History;
use crate::cluster::checkers::coordination::{Coordination, Observation};
use crate::cluster::checkers::exemptions::Exemption;
use crate::cluster::checkers::linearizability::{check_linearizable, check_linearizable_across_loss};
use crate::cluster::checkers::{Checkers, acknowledged, oracle};
use crate::cluster::observe::coverage::Coverage;
use crate::cluster::scenario::Scenario;
use crate::cluster::scenario::shape::Shape;
use crate::kit::linearizability::Undecided;
use crate::kit::rule::Rule;

/// One run in this many also searches for a linearization of each register.
const RUNS_PER_LINEARIZATION_SEARCH: u64 = 8;

impl Checkers {
    /// Records what a client of the coordination workload has learned.
    pub fn on_observation(&mut self, observation: Observation) {
        let verdict = match &observation {
            Observation::Watched(response) => self.clients_after_recovery.check_watch(response),
            Observation::Executed { session, at: command_index } => {
                self.clients_after_recovery.check_session(*session, *command_index)
            }
            // Only the coordination checker looks at these.
            Observation::Transacted(_)
            | Observation::Compacted { .. }
            | Observation::LeaseReliance { .. }
            | Observation::Held(_) => Ok(()),
        };
        self.record_verdict(verdict);
        if let Some(coordination) = &mut self.coordination {
            coordination.on_observation(observation);
        }
    }

    /// Checks the history of the clients after the run. For some seeds, it also runs the expensive search for a
    /// linearization. Returns [`Undecided`] if that search gave up.
    pub fn finish<A: Application>(
        &mut self,
        app: &A,
        scenario: &Scenario,
        history: &History,
        coverage: &mut Coverage,
    ) -> Result<(), Undecided> {
        let shape = &scenario.shape;
        let acknowledged_count = history.counts().done;
        self.count_checks(Rule::Acknowledged, acknowledged_count);
        self.count_checks(Rule::Oracle, acknowledged_count);
        self.record_verdict(acknowledged::check(history, &self.applied_commands));
        // The oracle replays the calls in log order, and compares the results with those that the clients received.
        self.record_verdict(oracle::check(app, history, &self.applied_commands));
        self.check_liveness(shape, history);
        self.check_results_against_model();
        self.count_final_checks();
        self.record_verdict(self.records.check_failed_writes_are_absent());
        self.check_coordination_workload(shape);
        // Consumer groups keep their state in the key-value store.
        let key_changes = self.coordination.as_ref().map(Coordination::key_changes).unwrap_or_default();
        self.record_verdict(self.groups.check_revocations(key_changes, &self.records));
        if let Some(coordination) = &self.coordination {
            for (mark, count) in coordination.marks() {
                coverage.hit_many(mark, count);
            }
        }
        if !scenario.seed.is_multiple_of(RUNS_PER_LINEARIZATION_SEARCH) {
            return Ok(());
        }
        let verdict = match self.forced_recovery_at {
            None => check_linearizable(app, history)?,
            // A forced recovery may lose acknowledged writes.
            Some(recovery_at) => {
                let recovery_at_ns = saturating_u64(recovery_at.as_nanos());
                check_linearizable_across_loss(app, history, recovery_at_ns, |operation| {
                    self.applied_commands.has_applied(operation)
                })?
            }
        };
        self.count_checks(Rule::Linearizability, acknowledged_count);
        self.record_verdict(verdict);
        Ok(())
    }

    /// Checks the rules of the coordination workload, if the run has one.
    fn check_coordination_workload(&mut self, shape: &Shape) {
        let Some(coordination) = &self.coordination else { return };
        // A lease may end early if a clock has jumped or drifted during its lifetime.
        let mut excuse_early_expiry = |lease_lifetime, ended_at| {
            let has_clock_fault = self.uneven_clocks.may_distort(lease_lifetime, ended_at);
            if has_clock_fault {
                self.tally.count_exemption(Exemption::UnevenClocks);
            }
            has_clock_fault
        };
        for verdict in coordination.check(shape, &mut excuse_early_expiry) {
            self.record_verdict(verdict);
        }
    }

    /// Counts the checks and the exemptions that are known only at the end of a run.
    fn count_final_checks(&mut self) {
        if let Some(coordination) = &self.coordination {
            match coordination.observation_counts_by_rule() {
                Some(counts) => {
                    for (rule, check_count) in counts {
                        self.count_checks(rule, check_count);
                    }
                }
                // The checker has missed a committed entry, so the observations go unchecked.
                None => self.record_exemption(Exemption::IncompleteLog),
            }
        }
        // The checker of access control needs the whole log too.
        if self.access.has_missed_entry {
            self.record_exemption(Exemption::IncompleteLog);
        }
        for exemption in self.records.exemptions() {
            self.record_exemption(exemption);
        }
    }
}
