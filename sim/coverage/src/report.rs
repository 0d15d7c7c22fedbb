//! The list of unreached conditions, and their share in each module.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::condition::{Branch, Catalog};
use crate::diff::Diff;

/// The modules above `storage`. They use threads, sockets and files, which the worlds replace.
const IO_MODULES: [&str; 4] = ["config", "driver", "quic", "testing"];

#[derive(Default)]
pub struct Report<'a> {
    lines: Vec<String>,
    modules: BTreeMap<&'a str, Counts>,
    /// The sans-IO layers and `storage`.
    core: Counts,
    all: Counts,
}

#[derive(Clone, Copy, Default)]
struct Counts {
    conditions: usize,
    /// Conditions that lack a value in all seeds, whether or not a test has it.
    unreached: usize,
    untested: usize,
}

impl<'a> Report<'a> {
    pub fn new(
        catalog: &'a Catalog,
        reached: &BTreeSet<Branch>,
        tests: &BTreeMap<Branch, String>,
        diff: Option<&Diff>,
    ) -> Report<'a> {
        let mut report = Report::default();
        for (condition, missing) in catalog.missing_branches(reached) {
            let place = &condition.place;
            if diff.is_some_and(|diff| !diff.touches(place)) {
                continue;
            }
            // `None` if no test takes one of the missing branches.
            let tests: Option<BTreeSet<&str>> =
                missing.iter().map(|branch| tests.get(branch).map(String::as_str)).collect();
            let counts = Counts {
                conditions: 1,
                unreached: usize::from(!missing.is_empty()),
                untested: usize::from(tests.is_none()),
            };
            report.add(place.module(), counts);
            let missing_value = match missing[..] {
                [] => continue,
                [Branch(_, value)] => value.to_string(),
                _ => "evaluated".to_owned(),
            };
            let tests =
                tests.map(|tests| format!("  # {}", Vec::from_iter(tests).join(", "))).unwrap_or_default();
            report.lines.push(format!(
                "{}:{}: never {missing_value} in {}{tests}",
                place.file, place.start.line, condition.name
            ));
        }
        report
    }

    fn add(&mut self, module: &'a str, counts: Counts) {
        self.modules.entry(module).or_default().add(counts);
        self.all.add(counts);
        if !IO_MODULES.contains(&module) {
            self.core.add(counts);
        }
    }

    /// Checks the unreached share of the sans-IO layers and `storage`.
    pub fn is_within(&self, percent: usize) -> bool {
        self.core.unreached * 100 <= self.core.conditions.saturating_mul(percent)
    }

    /// Checks that a seed or a test takes each branch.
    pub fn is_covered(&self) -> bool {
        self.all.untested == 0
    }
}

impl Counts {
    fn add(&mut self, other: Counts) {
        self.conditions += other.conditions;
        self.unreached += other.unreached;
        self.untested += other.untested;
    }
}

impl fmt::Display for Report<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.lines {
            writeln!(f, "{line}")?;
        }
        writeln!(f, "\n{:<20} {:>10} {:>10} {:>7}", "module", "conditions", "unreached", "share")?;
        let sums = [(&"sans-IO and storage", &self.core), (&"all", &self.all)];
        for (name, Counts { conditions, unreached, .. }) in self.modules.iter().chain(sums) {
            let share = 100.0 * *unreached as f64 / *conditions.max(&1) as f64;
            writeln!(f, "{name:<20} {conditions:>10} {unreached:>10} {share:>6.1}%")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::condition::Condition;
    use crate::place::{Place, Position};

    #[test]
    fn condition_needs_both_values_and_a_test_does_not_lower_the_share() {
        let at = Position { line: 7, column: 1 };
        let condition = |file: &str| Condition {
            place: Place { file: file.to_owned(), start: at, end: at },
            name: "f: it".to_owned(),
        };
        let catalog =
            Catalog { conditions: ["src/raft/a.rs", "src/wire.rs", "src/quic/a.rs"].map(condition).into() };
        let reached = [Branch(0, true), Branch(0, false), Branch(1, false)].into();
        let report = Report::new(&catalog, &reached, &[(Branch(1, true), "t".to_owned())].into(), None);
        assert_eq!(
            report.lines,
            ["src/wire.rs:7: never true in f: it  # t", "src/quic/a.rs:7: never evaluated in f: it"]
        );
        assert!(report.is_within(50));
        assert!(!report.is_within(49));
        assert!(!report.is_covered());
    }
}
