//! Known failures: violations whose cause is understood, and whose fix is planned.
//!
//! A run that reaches one of them ends there and does not fail. A sweep counts such runs, and `run --strict` reports a
//! violation instead. Each entry has a scenario in `tests/simulator/known` that shows it, and a test fails when that
//! scenario no longer does. The entry must then be deleted.

use crate::checkers::{Rule, Violation};

/// A violation that the library is known to have.
#[derive(Debug, Eq, PartialEq)]
pub struct KnownFailure {
    /// Name in the output of a sweep.
    pub name: &'static str,
    /// What goes wrong.
    pub cause: &'static str,
    rule: Rule,
    /// Words by which the description of the violation is recognized.
    words: &'static str,
}

/// All known failures.
pub const ALL: &[KnownFailure] = &[
    KnownFailure {
        name: "unasked-quarantine",
        cause: "a damaged record that shares its checksum with Raft entries or a deletion makes a start discard the whole store, whatever other nodes do",
        rule: Rule::Rebuild,
        words: "for a record next to state of Raft",
    },
    KnownFailure {
        name: "move-stalls-at-damage",
        cause: "a move never ends while its leader has a damaged batch and may not be rebuilt, because no batch is repaired in place",
        rule: Rule::Liveness,
        words: "the leader of a move has damaged records, and plan",
    },
    KnownFailure {
        name: "two-wrong-clocks",
        cause: "a timestamp in the future hides that a later one is far too early, so retention deletes those records early",
        rule: Rule::Records,
        words: "after two wrong clocks",
    },
];

/// Returns the known failure that a violation shows.
pub(crate) fn find(violation: &Violation) -> Option<&'static KnownFailure> {
    ALL.iter().find(|known| known.rule == violation.rule && violation.what.contains(known.words))
}
