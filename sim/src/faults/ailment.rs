//! Ailments: lasting faults of a deployment, which the cluster must work around or name.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::Fault;
use super::operations::Plan;

/// A lasting fault of one host, or of all.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Ailment {
    /// Its disk completes no write.
    HungDisk,
    /// On all hosts, a sync takes longer than the shortest election timeout. The leader is restarted.
    SlowDisks,
    /// It can connect to other hosts, but they cannot connect to it.
    Nat,
    /// Its gossip port is closed.
    ClosedGossipPort,
    /// It receives heartbeats, but neither entries nor snapshots.
    Starved,
    /// It restarts, and for a while its name leads to another node. Connections that are made meanwhile stay.
    StaleName,
}

impl Ailment {
    const ALL: [Ailment; 6] = [
        Ailment::HungDisk,
        Ailment::SlowDisks,
        Ailment::Nat,
        Ailment::ClosedGossipPort,
        Ailment::Starved,
        Ailment::StaleName,
    ];
}

impl fmt::Display for Ailment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Ailment::HungDisk => "has a hung disk",
            Ailment::SlowDisks => "has a slow disk, like all others",
            Ailment::Nat => "accepts no connections",
            Ailment::ClosedGossipPort => "has a closed gossip port",
            Ailment::Starved => "receives no entries",
            Ailment::StaleName => "has a name that leads to another node",
        })
    }
}

impl Plan<'_> {
    /// Adds an ailment after the other faults, for long enough that the nodes diagnose it.
    pub(super) fn ailment(&mut self, node: u64) {
        let what = Ailment::ALL[usize::try_from(self.stream.below(6)).unwrap_or_default()];
        let shape = &mut *self.shape;
        (shape.upgrade_at, shape.rest) = (0, None);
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
