//! The schedule of application upgrades: when each node gets the next release.

use rivven_cluster::rng::Seed;

use crate::cluster::scenario::conditions::Trial;
use crate::cluster::scenario::shape::{NEVER_MS, Shape};

/// The release that every node runs at the start.
const FIRST_RELEASE: u16 = 1;
/// Time for which a node is rolled back to the previous release.
const ROLLBACK_DURATION_MS: u64 = 3000;

/// The releases of the application on each node, over time.
#[derive(Clone, Debug, Default)]
pub struct Upgrades {
    /// Ordered by time.
    deployments: Vec<Deployment>,
}

/// The restart of a node with another release. Deployments sort by time.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Deployment {
    at_ms: u64,
    node: u64,
    release: u16,
}

impl Upgrades {
    /// Plans the upgrade to each release up to `latest_release`, during the phase of the faults.
    ///
    /// Each release reaches the nodes in a random order, and may be rolled back on the first node for a while.
    pub fn draw(seed: Seed, shape: &Shape, latest_release: u16) -> Upgrades {
        let mut rng = seed.stream("releases", 0);
        let is_upgraded_by_operator = shape.upgrade_at == NEVER_MS;
        if is_upgraded_by_operator {
            return Upgrades::default();
        }
        let mut deployments = Vec::new();
        // In a graceful trial all calls must succeed, so the nodes need time to recover from these restarts before it.
        let is_graceful = shape.trial == Some(Trial::Graceful);
        let end_ms = if is_graceful { shape.faults_until / 4 } else { shape.faults_until };
        // Each release gets one period, and one more is left for a rollback of the last release.
        let period_count = u64::from(latest_release) + 1;
        let period_ms = (end_ms / period_count).max(1);
        for release in FIRST_RELEASE + 1..=latest_release {
            let period_start_ms = period_ms * u64::from(release - FIRST_RELEASE);
            let rollout: Vec<Deployment> = (1..=shape.nodes)
                .map(|node| Deployment { at_ms: period_start_ms + rng.below(period_ms), node, release })
                .collect();
            deployments.extend_from_slice(&rollout);
            let rolls_back = rng.chance(1, 3) && !is_graceful;
            if rolls_back && let Some(&Deployment { at_ms, node, .. }) = rollout.first() {
                let rollback_at_ms = at_ms + rng.below(period_ms);
                deployments.push(Deployment { at_ms: rollback_at_ms, node, release: release - 1 });
                deployments.push(Deployment { at_ms: rollback_at_ms + ROLLBACK_DURATION_MS, node, release });
            }
        }
        deployments.sort_unstable();
        Upgrades { deployments }
    }

    /// Returns the restarts with another release, each as a time in milliseconds and a node.
    pub fn restarts(&self) -> impl Iterator<Item = (u64, u64)> {
        self.deployments.iter().map(|deployment| (deployment.at_ms, deployment.node))
    }

    /// Returns the release that a node runs if it starts at `at_ms`.
    pub fn release(&self, node: u64, at_ms: u64) -> u16 {
        self.releases_until(node, at_ms).last().unwrap_or(FIRST_RELEASE)
    }

    /// Returns whether a node has already run a later release than the one that it has at `at_ms`.
    pub fn was_rolled_back(&self, node: u64, at_ms: u64) -> bool {
        let current_release = self.release(node, at_ms);
        self.releases_until(node, at_ms).any(|release| release > current_release)
    }

    /// Returns the releases that are deployed to a node up to and including `at_ms`, in their order.
    fn releases_until(&self, node: u64, at_ms: u64) -> impl Iterator<Item = u16> {
        self.deployments
            .iter()
            .filter(move |deployment| deployment.node == node && deployment.at_ms <= at_ms)
            .map(|deployment| deployment.release)
    }
}
