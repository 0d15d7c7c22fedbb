//! (Ours) Counts what each rule has checked, and how often each exemption has applied.
//!
//! A rule that never meets its subject passes every sweep, and line coverage does not show that.

use rivven_cluster::sorted_map::SortedMap;
use serde::{Deserialize, Serialize};

use super::exemptions::Exemption;
use crate::kit::faults::WorldKind;
use crate::kit::rule::Rule;

/// How often something has happened.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Count {
    /// Number of runs in which it has happened.
    pub runs: u64,
    /// Number of times that it has happened in all runs.
    pub cases: u64,
}

/// The counts of one run, or of many.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Tally {
    /// The cases that each rule has checked. The name is a key in the JSON of saved sweeps.
    judged: SortedMap<Rule, Count>,
    exempted: SortedMap<Exemption, Count>,
}

impl Tally {
    /// Counts cases that a rule has checked in this run.
    pub(super) fn count_checks(&mut self, rule: Rule, cases: u64) {
        if cases > 0 {
            self.judged.entry(rule).or_insert(Count { runs: 1, cases: 0 }).cases += cases;
        }
    }

    /// Counts a case that is not checked in this run.
    pub(super) fn count_exemption(&mut self, exemption: Exemption) {
        self.exempted.entry(exemption).or_insert(Count { runs: 1, cases: 0 }).cases += 1;
    }

    /// Adds the counts of other runs.
    pub fn add(&mut self, other: &Tally) {
        add(&mut self.judged, &other.judged);
        add(&mut self.exempted, &other.exempted);
    }

    /// Returns what a rule has checked.
    pub fn judged(&self, rule: Rule) -> Count {
        self.judged.get(&rule).copied().unwrap_or_default()
    }

    /// Returns how often an exemption has applied.
    pub fn exempted(&self, exemption: Exemption) -> Count {
        self.exempted.get(&exemption).copied().unwrap_or_default()
    }

    /// Returns the rules that have checked a case in too few of these runs, each with the number of runs that it needs.
    pub fn idle_rules(&self, run_count: u64, world: WorldKind) -> Vec<(Rule, u64)> {
        let required_runs =
            Rule::ALL.iter().map(|rule| (*rule, run_count * min_runs_per_thousand(*rule, world) / 1000));
        required_runs.filter(|(rule, required_runs)| self.judged(*rule).runs < *required_runs).collect()
    }
}

fn add<K: Copy + Ord>(sums: &mut SortedMap<K, Count>, counts: &SortedMap<K, Count>) {
    for (key, count) in counts {
        let sum = sums.entry(*key).or_default();
        sum.runs += count.runs;
        sum.cases += count.cases;
    }
}

/// Returns the number of runs in a thousand in which a rule must check.
#[expect(clippy::wildcard_enum_match_arm, reason = "the subjects of the others occur in most runs")]
fn min_runs_per_thousand(rule: Rule, world: WorldKind) -> u64 {
    let is_pure = world == WorldKind::Pure;
    match rule {
        Rule::Diagnosis | Rule::Repair | Rule::Divergence | Rule::Lies if !is_pure => 0,
        Rule::Repair | Rule::Divergence => 2,
        Rule::Diagnosis | Rule::Replay | Rule::Survivor | Rule::Leadership => 10,
        Rule::Continuity | Rule::Procedures => 40,
        Rule::Availability
        | Rule::Linearizability
        | Rule::MutualExclusion
        | Rule::ReadLeases
        | Rule::Leases
        | Rule::Watches
        | Rule::Transactions
        | Rule::Groups
        | Rule::Database
        | Rule::Access
        | Rule::Efficiency
        | Rule::Lies => 80,
        _ => 400,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_that_judges_much_in_few_runs_is_idle() {
        let mut run = Tally::default();
        let mut sweep = Tally::default();
        run.count_checks(Rule::Availability, 1000);
        let is_idle =
            |sweep: &Tally| sweep.idle_rules(25, WorldKind::Pure).contains(&(Rule::Availability, 2));
        sweep.add(&run);
        assert!(is_idle(&sweep));
        sweep.add(&run);
        assert!(!is_idle(&sweep));
    }
}
