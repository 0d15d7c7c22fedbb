//! Ailments: lasting faults of a deployment, which the cluster must work around or name.

use rivven_cluster::primitives::to_usize;

use super::operations::Plan;
use crate::kit::faults::{Ailment, Fault};

impl Plan<'_> {
    /// Adds an ailment after the other faults, for long enough that the nodes diagnose it.
    pub(super) fn ailment(&mut self, node: u64) {
        let what = Ailment::ALL[to_usize(self.stream.below(6))];
        let shape = &mut *self.shape;
        shape.upgrade_at = 0;
        shape.rest = None;
        let lasts = 20 * shape.election_max
            + match what {
                Ailment::ClosedGossipPort => {
                    shape.gossip_period = 200;
                    16_000
                }
                Ailment::StaleName => 8000,
                Ailment::SlowDisks => 20 * shape.election_min,
                Ailment::HungDisk | Ailment::Nat | Ailment::Starved => 1000,
            };
        let begins = shape.faults_until + 2000;
        for time in [&mut shape.faults_until, &mut shape.quorum_until, &mut shape.work_until, &mut shape.ends]
        {
            *time += 2000 + lasts;
        }
        self.add(begins, begins + lasts - 1, Fault::Ailment { node, what });
    }
}
