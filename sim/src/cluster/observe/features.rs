//! Pairwise coverage: which pairs of the library's features were exercised in the same run.
//!
//! Most bugs are in the interaction of two features. A run has exercised a feature if it has reached that feature's coverage
//! [`Mark`]. A sweep over many seeds fails if no run exercises some pair.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::coverage::Mark;
use crate::cluster::world::Report;
use crate::kit::faults::FaultKind;

/// A feature of the library.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Feature {
    /// Sessions with a lease, on which locks and the other coordination recipes are built.
    Leases,
    /// Watches.
    Watches,
    /// Producers and consumers.
    Records,
    /// A consumer group.
    Groups,
    /// Reassignments of partitions.
    Reassignments,
    /// Retention.
    Retention,
    /// SWIM.
    Gossip,
    /// Reads that a Raft leader confirms by its read lease.
    LeaseReads,
    /// A snapshot transfer.
    Snapshots,
    /// A rolling upgrade of the state machine.
    VersionUpgrade,
    /// A node that joins.
    Joining,
    /// A join token.
    Tokens,
    /// A graceful shutdown.
    GracefulShutdown,
    /// A change of several voters, or a removal.
    MembershipChange,
    /// A link that limits the bandwidth.
    SlowLinks,
}

impl Feature {
    /// All features, each with the coverage mark that a run reaches when it exercises the feature.
    const MARKS: [(Feature, Mark); 15] = [
        (Feature::Leases, Mark::LeaseRenewed),
        (Feature::Watches, Mark::ChangeWatched),
        (Feature::Records, Mark::RecordsRead),
        (Feature::Groups, Mark::GroupLeft),
        (Feature::Reassignments, Mark::Moving),
        (Feature::Retention, Mark::LogTrimmed),
        (Feature::Gossip, Mark::Introduced),
        (Feature::LeaseReads, Mark::ReadByLease),
        (Feature::Snapshots, Mark::SnapshotInstalled),
        (Feature::VersionUpgrade, Mark::VersionRaised),
        (Feature::Joining, Mark::TakenIn),
        (Feature::Tokens, Mark::Joined),
        (Feature::GracefulShutdown, Mark::LeftGracefully),
        (Feature::MembershipChange, Mark::Joint),
        (Feature::SlowLinks, Mark::LinkQueued),
    ];
}

/// The pairs of features that some run has exercised together.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(transparent)]
pub struct FeaturePairs {
    /// In each pair, the first feature sorts before the second.
    covered: BTreeSet<(Feature, Feature)>,
}

impl FeaturePairs {
    /// Adds the pairs of a run.
    pub fn add(&mut self, report: &Report) {
        // The removal of a single member has no mark. It shows as a fault that has had an effect.
        let removal_count = report.effects.of(FaultKind::Removal) + report.effects.of(FaultKind::ScaleDown);
        let mut exercised_features = Vec::new();
        for (feature, mark) in Feature::MARKS {
            let has_reached_mark = report.marks.count_of(mark) > 0;
            if has_reached_mark || (feature == Feature::MembershipChange && removal_count > 0) {
                exercised_features.push(feature);
            }
        }
        self.covered.extend(ascending_pairs(&exercised_features));
    }

    /// Adds the pairs of other runs.
    pub fn merge(&mut self, other: FeaturePairs) {
        self.covered.extend(other.covered);
    }

    /// Returns the pairs that no run has exercised.
    pub fn missing(&self) -> Vec<(Feature, Feature)> {
        let all_features = Feature::MARKS.map(|(feature, _mark)| feature);
        ascending_pairs(&all_features).into_iter().filter(|pair| !self.covered.contains(pair)).collect()
    }
}

/// Returns each pair of two different features once, with the smaller one first.
fn ascending_pairs(features: &[Feature]) -> Vec<(Feature, Feature)> {
    let mut pairs = Vec::new();
    for &first in features {
        for &second in features {
            if first < second {
                pairs.push((first, second));
            }
        }
    }
    pairs
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_meet_only_within_one_run() {
        let mut pairs = FeaturePairs::default();
        let pair_count = pairs.missing().len();
        for marks in [[Mark::LeaseRenewed, Mark::Joined], [Mark::Joined, Mark::Moving]] {
            let mut report = Report::default();
            for mark in marks {
                report.marks.hit(mark);
            }
            pairs.add(&report);
        }
        assert_eq!(pairs.missing().len(), pair_count - 2);
        assert!(pairs.missing().contains(&(Feature::Leases, Feature::Reassignments)));
    }
}
