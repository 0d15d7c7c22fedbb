//! The schedule of application upgrades: when each node gets the next release.

use rivven_cluster::rng::Seed;

use crate::cluster::scenario::conditions::Trial;
use crate::cluster::scenario::shape::{NEVER, Shape};

/// Time for which an operator puts the earlier release back, in milliseconds.
const ROLLBACK_DURATION_MS: u64 = 3000;

/// The releases of the user's program on each node.
#[derive(Clone, Debug, Default)]
pub struct Upgrades {
    /// Ordered by time.
    steps: Vec<Deployment>,
}

/// A node runs a release from a time on, in milliseconds.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
struct Deployment {
    at_ms: u64,
    node: u64,
    release: u16,
}

impl Upgrades {
    /// Plans the upgrades to all `latest_release`, while there are faults. Each release reaches the nodes in a random order, and may be
    /// rolled back on one of them for a while. Plans nothing if an operator upgrades the nodes.
    pub fn draw(seed: Seed, shape: &Shape, latest_release: u16) -> Upgrades {
        let mut rng = seed.stream("releases", 0);
        if shape.upgrade_at == NEVER {
            return Upgrades::default();
        }
        let mut steps = Vec::new();
        // A graceful trial begins when the nodes have recovered from these restarts.
        let is_graceful = shape.trial == Some(Trial::Graceful);
        let end_ms = if is_graceful { shape.faults_until / 4 } else { shape.faults_until };
        // Each release gets one period, and one more is left for a rollback of the last release.
        let period_ms = (end_ms / (u64::from(latest_release) + 1)).max(1);
        for release in 2..=latest_release {
            let period_start_ms = period_ms * u64::from(release - 1);
            let rollout: Vec<Deployment> = (1..=shape.nodes)
                .map(|node| Deployment { at_ms: period_start_ms + rng.below(period_ms), node, release })
                .collect();
            steps.extend_from_slice(&rollout);
            let rolls_back = rng.chance(1, 3) && !is_graceful;
            if rolls_back && let Some(&Deployment { at_ms, node, .. }) = rollout.first() {
                let rollback_at_ms = at_ms + rng.below(period_ms);
                steps.push(Deployment { at_ms: rollback_at_ms, node, release: release - 1 });
                steps.push(Deployment { at_ms: rollback_at_ms + ROLLBACK_DURATION_MS, node, release });
            }
        }
        steps.sort_unstable();
        Upgrades { steps }
    }

    /// Returns the times at which a node restarts with another release, in milliseconds.
    pub fn steps(&self) -> impl Iterator<Item = (u64, u64)> {
        self.steps.iter().map(|step| (step.at_ms, step.node))
    }

    /// Returns the release that a node runs if it starts at this time, in milliseconds.
    pub fn release(&self, node: u64, at_ms: u64) -> u16 {
        self.releases_until(node, at_ms).last().unwrap_or(1)
    }

    /// Checks whether a node has ever run a later release than at this time.
    pub fn was_rolled_back(&self, node: u64, at_ms: u64) -> bool {
        self.releases_until(node, at_ms).max() > Some(self.release(node, at_ms))
    }

    fn releases_until(&self, node: u64, at_ms: u64) -> impl Iterator<Item = u16> {
        let deployments_so_far =
            self.steps.iter().filter(move |step| step.node == node && step.at_ms <= at_ms);
        deployments_so_far.map(|step| step.release)
    }
}
