//! (Ours) Counts what each rule has checked, and how often each exemption has applied.
//!
//! A rule that never gets a case to check passes every sweep over many seeds, and line coverage does not show that. An
//! *exemption* is a known reason not to check a case.

use rivven_cluster::sorted_map::SortedMap;
use serde::{Deserialize, Serialize};

use super::exemptions::Exemption;
use crate::kit::faults::WorldKind;
use crate::kit::rule::Rule;

/// How often a rule was checked, or an exemption has applied.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Count {
    /// Number of runs with at least one case.
    pub runs: u64,
    /// Number of cases in all runs together.
    pub cases: u64,
}

/// The counts of one run, or of many.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Tally {
    /// The cases that each rule has checked. The field's name is a key in the JSON of saved sweeps.
    judged: SortedMap<Rule, Count>,
    /// The cases that each exemption has left unchecked.
    exempted: SortedMap<Exemption, Count>,
}

impl Tally {
    /// Counts cases that a rule has checked in this run.
    pub(super) fn count_checks(&mut self, rule: Rule, cases: u64) {
        if cases > 0 {
            add_cases_of_one_run(&mut self.judged, rule, cases);
        }
    }

    /// Counts a case that is not checked in this run.
    pub(super) fn count_exemption(&mut self, exemption: Exemption) {
        add_cases_of_one_run(&mut self.exempted, exemption, 1);
    }

    /// Adds the counts of other runs.
    pub fn add(&mut self, other: &Tally) {
        add_counts(&mut self.judged, &other.judged);
        add_counts(&mut self.exempted, &other.exempted);
    }

    /// Returns how often a rule was checked.
    pub fn checks_of(&self, rule: Rule) -> Count {
        self.judged.get(&rule).copied().unwrap_or_default()
    }

    /// Returns how often an exemption has applied.
    pub fn uses_of(&self, exemption: Exemption) -> Count {
        self.exempted.get(&exemption).copied().unwrap_or_default()
    }

    /// Returns the rules that were checked in too few of `run_count` runs, each with its required number of runs.
    pub fn underchecked_rules(&self, run_count: u64, world: WorldKind) -> Vec<(Rule, u64)> {
        let mut idle_rules = Vec::new();
        for &rule in Rule::ALL {
            let required_runs = run_count * min_runs_per_thousand(rule, world) / 1000;
            if self.checks_of(rule).runs < required_runs {
                idle_rules.push((rule, required_runs));
            }
        }
        idle_rules
    }
}

/// Adds cases to the counts of a single run, in which `runs` is always 1.
fn add_cases_of_one_run<K: Ord>(counts: &mut SortedMap<K, Count>, key: K, cases: u64) {
    let count = counts.entry(key).or_insert(Count { runs: 1, cases: 0 });
    count.cases += cases;
}

fn add_counts<K: Copy + Ord>(sums: &mut SortedMap<K, Count>, counts: &SortedMap<K, Count>) {
    for (key, count) in counts {
        let sum = sums.entry(*key).or_default();
        sum.runs += count.runs;
        sum.cases += count.cases;
    }
}

/// Returns the minimum number of runs in a thousand that must check a rule. It is lower if the rule's cases are rare.
#[expect(clippy::wildcard_enum_match_arm, reason = "all other rules have cases in most runs")]
fn min_runs_per_thousand(rule: Rule, world: WorldKind) -> u64 {
    match rule {
        // Only the pure world, which drives sans-IO nodes, injects the faults that these rules are about.
        Rule::Diagnosis | Rule::Repair | Rule::Divergence | Rule::Lies if world != WorldKind::Pure => 0,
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
            |sweep: &Tally| sweep.underchecked_rules(25, WorldKind::Pure).contains(&(Rule::Availability, 2));
        sweep.add(&run);
        assert!(is_idle(&sweep));
        sweep.add(&run);
        assert!(!is_idle(&sweep));
    }
}
