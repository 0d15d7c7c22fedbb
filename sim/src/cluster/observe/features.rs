//! Features, and the pairs of them that have met in one run.
//!
//! Most bugs are where two features meet. A feature counts as present in a run only if the run shows it at work, and a sweep
//! fails if two features are never present together.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::coverage::Mark;
use crate::cluster::world::Report;
use crate::kit::faults::FaultKind;

/// A feature of the library.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub enum Feature {
    /// Locks and the other recipes.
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
    /// Reads under a leader lease.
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
    /// All features, each with the mark that shows it at work.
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

/// The pairs of features that have met, each in ascending order.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub struct FeaturePairs(BTreeSet<(Feature, Feature)>);

fn ascending_pairs(features: &[Feature]) -> impl Iterator<Item = (Feature, Feature)> {
    features.iter().flat_map(|first| {
        features.iter().filter(move |second| first < *second).map(|second| (*first, *second))
    })
}

impl FeaturePairs {
    /// Adds the pairs of a run.
    pub fn add(&mut self, report: &Report) {
        let has_removal = report.effects.of(FaultKind::Removal) + report.effects.of(FaultKind::ScaleDown) > 0;
        let is_present = |(feature, mark): &(Feature, Mark)| {
            let is_shown_by_removal = *feature == Feature::MembershipChange && has_removal;
            report.marks.of(*mark) > 0 || is_shown_by_removal
        };
        let present_features: Vec<Feature> =
            Feature::MARKS.into_iter().filter(is_present).map(|(feature, _)| feature).collect();
        self.0.extend(ascending_pairs(&present_features));
    }

    /// Adds the pairs of other runs.
    pub fn merge(&mut self, other: FeaturePairs) {
        self.0.extend(other.0);
    }

    /// Returns the pairs that have never met.
    pub fn missing(&self) -> Vec<(Feature, Feature)> {
        ascending_pairs(&Feature::MARKS.map(|(feature, _)| feature))
            .filter(|pair| !self.0.contains(pair))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_meet_only_within_one_run() {
        let mut meetings = FeaturePairs::default();
        let all = meetings.missing().len();
        for marks in [[Mark::LeaseRenewed, Mark::Joined], [Mark::Joined, Mark::Moving]] {
            let mut report = Report::default();
            for mark in marks {
                report.marks.hit(mark);
            }
            meetings.add(&report);
        }
        assert_eq!(meetings.missing().len(), all - 2);
        assert!(meetings.missing().contains(&(Feature::Leases, Feature::Reassignments)));
    }
}
