//! (Ours) Passes what the clients have observed to the checkers, and judges their history at the end.

use rivven_cluster::primitives::saturating_u64;

use crate::cluster::app::Application;
use crate::cluster::app::history::History;
use crate::cluster::checkers::Checkers;
use crate::cluster::checkers::acknowledged::Acknowledged;
use crate::cluster::checkers::coordination::{Coordination, Observation};
use crate::cluster::checkers::exemptions::Exemption;
use crate::cluster::checkers::linearizability::{linearizable, linearizable_around};
use crate::cluster::checkers::oracle::Oracle;
use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::shape::Shape;
use crate::kit::linearizability::Undecided;
use crate::kit::rule::Rule;

impl Checkers {
    /// Records what a client of the coordination workload has learned.
    pub fn observed(&mut self, observation: Observation) {
        let verdict = match &observation {
            Observation::Watched(watched) => self.after_loss.watched(watched),
            Observation::Executed { session, at } => self.after_loss.executed(*session, *at),
            Observation::Transacted { .. }
            | Observation::Scanned { .. }
            | Observation::Compacted { .. }
            | Observation::Read { .. }
            | Observation::Relies { .. }
            | Observation::Held(_) => Ok(()),
        };
        self.note(verdict);
        if let Some(coordination) = &mut self.coordination {
            coordination.observed(observation);
        }
    }

    /// Returns the rare branches that the coordination workload has reached, and how often.
    pub fn coordination_marks(&self) -> Vec<(Mark, u64)> {
        self.coordination.as_ref().map(|coordination| coordination.marks().to_vec()).unwrap_or_default()
    }

    /// Checks the history of the clients after the run. `is_sampled` also runs the expensive search for a
    /// linearization. Returns [`Undecided`] if that search gave up.
    pub fn finish<A: Application>(
        &mut self,
        app: &A,
        shape: &Shape,
        history: &History,
        is_sampled: bool,
    ) -> Result<(), Undecided> {
        let done = history.counts().done;
        self.count_all(Rule::Acknowledged, done);
        self.count_all(Rule::Oracle, done);
        self.note(Acknowledged::judge(history, &self.commands));
        self.note(Oracle::judge(app, history, &self.commands));
        self.judge_liveness(shape, history);
        self.judge_claims();
        self.count_at_end();
        self.note(self.records.judge_unwritten());
        let verdicts = self.coordination.as_ref().map(|it| it.judge(&self.with_awaited_state(shape)));
        for verdict in verdicts.into_iter().flatten() {
            self.note(verdict);
        }
        let changes = self.coordination.as_ref().map(Coordination::changes).unwrap_or_default();
        self.note(self.groups.judge_revocations(changes, &self.records));
        if !is_sampled {
            return Ok(());
        }
        let verdict = match self.lost_at.map(|at| saturating_u64(at.as_nanos())) {
            None => linearizable(app, history)?,
            Some(loss) => linearizable_around(app, history, loss, |it| self.commands.has_executed(it))?,
        };
        self.count_all(Rule::Linearizability, done);
        self.note(verdict);
        Ok(())
    }

    /// Counts what only the end of a run judges, or leaves out.
    fn count_at_end(&mut self) {
        match self.coordination.as_ref().map(Coordination::judged) {
            Some(Some(counts)) => {
                for (rule, cases) in counts {
                    self.count_all(rule, cases);
                }
            }
            Some(None) => self.exempt(Exemption::IncompleteLog),
            None => {}
        }
        for exemption in self.records.exemptions() {
            self.exempt(exemption);
        }
    }
}
