//! [`Replicas`]: compares the state machines of all nodes of a test.
//!
//! The nodes compare their hashes only once per second, which a short test does not wait for. Here, answers are compared as soon
//! as two nodes have applied the same entries, and states as soon as two have hashed theirs.

use std::sync::{Arc, Mutex};

use crate::application::state_machine::StateMachine;
use crate::base::id::{LogIndex, NodeId};
use crate::base::primitives::lock;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::driver::Observer;
use crate::node::{Event, Fingerprint, Lineage, Node, NotReady, Output};

/// Number of fingerprints that are kept. A node that is further behind is compared at later ones.
const FINGERPRINTS_MAX: usize = 10_000;

/// The fingerprints that the nodes of one test have reported. Clones share them.
#[derive(Clone, Default)]
pub struct Replicas(Arc<Mutex<Checker>>);

#[derive(Default)]
struct Checker {
    /// The first report of each subject, by the last log index that its fingerprint covers.
    reports: SortedMap<(LogIndex, HashKind), Report>,
    /// For each running node, whether it has applied commands since it last hashed its state.
    is_hash_pending: SortedMap<NodeId, bool>,
    divergence: Option<String>,
}

/// What a comparison is about.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
enum HashKind {
    /// The answers to the entries after this index.
    AnswersAfter(LogIndex),
    /// A node that has restored a snapshot has another range of answers, but must have the same state.
    State,
}

#[derive(Clone, Copy)]
struct Report {
    node: NodeId,
    /// A cluster that was recovered or founded again has other entries at the same indexes.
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

    /// Checks whether a node has yet to hash the state after its last command.
    pub(super) fn is_hash_pending(&self, node: NodeId) -> bool {
        lock(&self.0).is_hash_pending.get(&node) == Some(&true)
    }
}

impl Checker {
    fn add_report(&mut self, report: Report) {
        if report.fingerprint.has_answers() {
            self.compare(HashKind::AnswersAfter(report.fingerprint.after), report);
        }
        if report.fingerprint.has_state() {
            self.compare(HashKind::State, report);
        }
    }

    fn compare(&mut self, kind: HashKind, report: Report) {
        let Report { node, fingerprint, .. } = report;
        let first_report = self.reports.entry((fingerprint.until, kind)).or_insert(report);
        if first_report.lineage != report.lineage {
            *first_report = report;
        }
        let difference = match kind {
            HashKind::AnswersAfter(after) if fingerprint.has_other_answers(&first_report.fingerprint) => {
                Some(format!("other answers between index {after} and {}", fingerprint.until))
            }
            HashKind::State if fingerprint.has_other_state(&first_report.fingerprint) => {
                Some(format!("another state at index {}", fingerprint.until))
            }
            HashKind::AnswersAfter(_) | HashKind::State => None,
        };
        if let Some(difference) = difference {
            let other_party = if first_report.node == node {
                "before its restart".to_owned()
            } else {
                format!("node {}", first_report.node)
            };
            self.divergence.get_or_insert(format!("node {node} has {difference} than {other_party}"));
        }
        if self.reports.len() > FINGERPRINTS_MAX {
            self.reports.pop_first();
        }
    }
}

struct Reporter {
    replicas: Replicas,
    node: NodeId,
    reported_fingerprints: Vec<Fingerprint>,
    /// The last difference that the node itself has reported. It counts only once the node is not ready because of it,
    /// since it may be only the order of a `HashMap`.
    suspected_divergence: Option<String>,
}

impl<S: StateMachine> Observer<S> for Reporter {
    fn output(&mut self, _now: Instant, output: &Output) {
        if let Output::Event(Event::Diverged(difference)) = output {
            self.suspected_divergence = Some(difference.to_string());
        }
    }

    fn settled(&mut self, _now: Instant, node: &Node<S>) {
        // The command on which a state machine has failed has no answer. A corrected binary gives it one.
        if node.halted().is_some() {
            return;
        }
        let fingerprints = node.fingerprints();
        let mut checker = lock(&self.replicas.0);
        checker.is_hash_pending.insert(self.node, node.awaits_comparison());
        for &fingerprint in
            fingerprints.iter().filter(|fingerprint| !self.reported_fingerprints.contains(fingerprint))
        {
            checker.add_report(Report { node: self.node, lineage: node.lineage(), fingerprint });
        }
        self.reported_fingerprints = fingerprints;
        // Only the nodes compare large states.
        if self.suspected_divergence.is_some()
            && checker.divergence.is_none()
            && node.health().ready == Err(NotReady::Diverged)
        {
            checker.divergence = self.suspected_divergence.take();
        }
    }
}
