//! [`Replicas`]: compares the state machines of all nodes of a test.
//!
//! A [`Fingerprint`] holds two hashes: one of the state machine's *answers* to the commands in a range of the log, and one of
//! its state at the end of that range. The nodes compare fingerprints among themselves only once per second, which is too late
//! for a short test. This module compares them as soon as two nodes have reported one for the same log index.

use std::sync::{Arc, Mutex};

use crate::application::state_machine::StateMachine;
use crate::base::id::{LogIndex, NodeId};
use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::driver::Observer;
use crate::node::{Event, Fingerprint, Lineage, Node, NotReady, Output};

/// Maximum number of reports that are kept. Those with the lowest log indexes are dropped first.
const REPORTS_MAX: usize = 10_000;

/// The fingerprints that the nodes of one test have reported. Clones share them.
#[derive(Clone, Default)]
pub struct Replicas(Arc<Mutex<Checker>>);

/// Compares each report with the first one for the same part of the log.
#[derive(Default)]
struct Checker {
    /// The first report for each pair of a log index, which is the last one that the fingerprint covers, and a kind of hash.
    first_reports: SortedMap<(LogIndex, HashKind), Report>,
    /// For each running node, whether it has applied commands since it last hashed its state.
    hash_pending_by_node: SortedMap<NodeId, bool>,
    /// Description of the first divergence.
    divergence: Option<String>,
}

/// Which of the two hashes of a fingerprint is compared.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
enum HashKind {
    /// The answers in the range that starts after this index. Only hashes of the same range are comparable.
    AnswersAfter(LogIndex),
    /// The state at the end of the range. It is comparable even if the ranges start elsewhere, as after a snapshot restore.
    State,
}

/// A fingerprint that a node has reported.
#[derive(Clone, Copy)]
struct Report {
    node: NodeId,
    /// Identity of the cluster's history. It changes when the cluster is recovered or bootstrapped again.
    lineage: Option<Lineage>,
    fingerprint: Fingerprint,
}

impl Replicas {
    /// Returns the observer for one process of a node.
    pub fn observer<S: StateMachine>(&self, node: NodeId) -> impl Observer<S> + Send + use<S> {
        Reporter {
            replicas: self.clone(),
            node,
            reported_fingerprints: Vec::new(),
            suspected_divergence: None,
        }
    }

    /// Describes the first divergence, if there is one.
    #[must_use]
    pub fn divergence(&self) -> Option<String> {
        lock(&self.0).divergence.clone()
    }

    /// Returns whether a node has yet to hash the state after its last command.
    pub(super) fn is_hash_pending(&self, node: NodeId) -> bool {
        lock(&self.0).hash_pending_by_node.get(&node).copied().unwrap_or(false)
    }
}

impl Checker {
    fn add_report(&mut self, report: Report) {
        if report.fingerprint.has_answers_hash() {
            self.compare_with_first_report(HashKind::AnswersAfter(report.fingerprint.after), report);
        }
        if report.fingerprint.has_state_hash() {
            self.compare_with_first_report(HashKind::State, report);
        }
    }

    /// Compares one hash of `report` with that of the first report, and records a divergence.
    fn compare_with_first_report(&mut self, kind: HashKind, report: Report) {
        let Report { node, fingerprint, .. } = report;
        let first_report = self.first_reports.entry((fingerprint.until, kind)).or_insert(report);
        // Another lineage has other entries at the same indexes, so the comparison starts over.
        if first_report.lineage != report.lineage {
            *first_report = report;
        }
        let difference = match kind {
            HashKind::AnswersAfter(after) if fingerprint.answers_differ_from(&first_report.fingerprint) => {
                Some(format!("other answers between index {after} and {}", fingerprint.until))
            }
            HashKind::State if fingerprint.state_differs_from(&first_report.fingerprint) => {
                Some(format!("another state at index {}", fingerprint.until))
            }
            HashKind::AnswersAfter(_) | HashKind::State => None,
        };
        if let Some(difference) = difference
            && self.divergence.is_none()
        {
            let first_reporter = if first_report.node == node {
                "before its restart".to_owned()
            } else {
                format!("node {}", first_report.node)
            };
            self.divergence = Some(format!("node {node} has {difference} than {first_reporter}"));
        }
        if self.first_reports.len() > REPORTS_MAX {
            self.first_reports.pop_first();
        }
    }
}

/// Observes one process of a node, and reports its fingerprints to the [`Checker`].
struct Reporter {
    replicas: Replicas,
    node: NodeId,
    reported_fingerprints: Vec<Fingerprint>,
    /// The last divergence that the node's own comparison has found. It fails the test only if it also makes the node not
    /// ready, because it may be harmless, such as the iteration order of a `HashMap`.
    suspected_divergence: Option<String>,
}

impl<S: StateMachine> Observer<S> for Reporter {
    fn output(&mut self, _now: Instant, output: &Output) {
        if let Output::Event(Event::Diverged(difference)) = output {
            self.suspected_divergence = Some(difference.to_string());
        }
    }

    /// Reports the node's new fingerprints, after the driver has drained its outputs.
    fn settled(&mut self, _now: Instant, node: &Node<S>) {
        // A halted node has no answer to the command on which its state machine failed. After a restart with a corrected
        // binary, the command gets an answer, which must not count as a divergence.
        if node.halted().is_some() {
            return;
        }
        let fingerprints = node.fingerprints();
        let mut checker = lock(&self.replicas.0);
        checker.hash_pending_by_node.insert(self.node, node.may_have_unhashed_commands());
        for &fingerprint in &fingerprints {
            if !self.reported_fingerprints.contains(&fingerprint) {
                checker.add_report(Report { node: self.node, lineage: node.lineage(), fingerprint });
            }
        }
        self.reported_fingerprints = fingerprints;
        // Fingerprints do not cover large states, so for those the checker adopts the result of the nodes' own comparison.
        if self.suspected_divergence.is_some()
            && checker.divergence.is_none()
            && node.health().ready == Err(NotReady::Diverged)
        {
            checker.divergence = self.suspected_divergence.take();
        }
    }
}
