//! (Ours) Passes what the clients have observed to the checkers, and checks their history at the end.

use rivven_cluster::primitives::saturating_u64;

use crate::cluster::app::Application;
use crate::cluster::app::history::History;
use crate::cluster::checkers::coordination::{Coordination, Observation};
use crate::cluster::checkers::exemptions::Exemption;
use crate::cluster::checkers::linearizability::{linearizable, linearizable_across_loss};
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
            Observation::Executed { session, at } => self.clients_after_recovery.check_session(*session, *at),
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
        Scenario { seed, shape, .. }: &Scenario,
        history: &History,
        coverage: &mut Coverage,
    ) -> Result<(), Undecided> {
        let completed_count = history.counts().done;
        self.count_checks(Rule::Acknowledged, completed_count);
        self.count_checks(Rule::Oracle, completed_count);
        self.record_verdict(acknowledged::check(history, &self.applied_commands));
        self.record_verdict(oracle::check(app, history, &self.applied_commands));
        self.check_liveness(shape, history);
        self.check_claims();
        self.count_final_checks();
        self.record_verdict(self.records.check_unwritten());
        self.check_coordination_workload(shape);
        let changes = self.coordination.as_ref().map(Coordination::changes).unwrap_or_default();
        self.record_verdict(self.groups.check_revocations(changes, &self.records));
        if let Some(coordination) = &self.coordination {
            for (mark, count) in coordination.marks() {
                coverage.hit_many(mark, count);
            }
        }
        if !seed.is_multiple_of(RUNS_PER_LINEARIZATION_SEARCH) {
            return Ok(());
        }
        let verdict = match self.forced_recovery_at.map(|at| saturating_u64(at.as_nanos())) {
            None => linearizable(app, history)?,
            Some(recovery_at_ns) => linearizable_across_loss(app, history, recovery_at_ns, |operation| {
                self.applied_commands.has_applied(operation)
            })?,
        };
        self.count_checks(Rule::Linearizability, completed_count);
        self.record_verdict(verdict);
        Ok(())
    }

    /// Checks the rules of the coordination workload, if the run has one.
    fn check_coordination_workload(&mut self, shape: &Shape) {
        let Some(coordination) = &self.coordination else { return };
        let mut try_excuse = |lifetime, ended_at| {
            let is_distorted = self.uneven_clocks.may_distort(lifetime, ended_at);
            if is_distorted {
                self.tally.count_exemption(Exemption::UnevenClocks);
            }
            is_distorted
        };
        for verdict in coordination.check(shape, &mut try_excuse) {
            self.record_verdict(verdict);
        }
    }

    /// Counts the checks and the exemptions that are known only at the end of a run.
    fn count_final_checks(&mut self) {
        if let Some(coordination) = &self.coordination {
            match coordination.observation_counts_by_rule() {
                Some(counts) => {
                    for (rule, cases) in counts {
                        self.count_checks(rule, cases);
                    }
                }
                None => self.exempt(Exemption::IncompleteLog),
            }
        }
        if self.access.has_missed_entry {
            self.exempt(Exemption::IncompleteLog);
        }
        for exemption in self.records.exemptions() {
            self.exempt(exemption);
        }
    }
}
