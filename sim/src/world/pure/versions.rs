//! Upgrades and downgrades: nodes that are too old to start, and nodes that restart with another version.
//!
//! The other version is the present program with a lower feature level, or the [program of a release](crate::releases).

use rivven_cluster::driver::Owner;
use rivven_cluster::partition::metadata::FEATURE_LEVEL;
use rivven_cluster::state_machine::OtherRules;

use super::addresses::{address, node_id};
use super::event::Event;
use super::process::{Process, configure};
use super::{MILLISECOND, World};
use crate::reachable;
use crate::releases::Release;
use crate::releases::protocol::Refusal;
use crate::storage::block_device::Cut;
use crate::workload::app::Application;
use crate::world::names::Address;
use crate::world::stored::SEGMENT_BYTES;

impl<A: Application> World<A> {
    /// Returns the release that a node runs if it starts now. `None` is the present one.
    pub(super) fn release_of(&self, node: u64) -> Option<Release> {
        let is_old = self.scenario.shape.features(node, self.now / MILLISECOND) < FEATURE_LEVEL;
        self.release.clone().filter(|_| is_old)
    }

    /// Checks whether a node runs an earlier release.
    pub(super) fn is_released(&self, node: u64) -> bool {
        let host = &self.hosts[usize::try_from(node - 1).unwrap_or_default()];
        host.process.as_ref().is_some_and(|process| process.node().is_none())
    }

    /// Starts a process of an earlier release on the disk of a node.
    pub(super) fn start_released(&mut self, node: u64, number: u64, release: &Release) {
        let (now, names, shape) = (self.now, self.names, self.scenario.shape.clone());
        let config = configure(&shape, (node, address(node)), release.feature_level, names);
        let peers: Vec<Address> = config.peers.iter().map(Address::of).collect();
        let seed = self.seed.child("node", node * 10_000 + number).stream("release", 0).draw();
        let owner = Owner { cluster: "simulated".parse().expect("a sound name"), node: node_id(node) };
        let host = self.host(node);
        host.clock.restart(now);
        host.features = release.feature_level;
        let (local, files) = (host.clock.local(now), host.disk.files());
        // It gets only what is durable, as after a reboot. If it refuses to start, the next process must not find more.
        host.disk.replace_files(files.clone());
        // The present release must be able to read whatever the earlier one has written.
        let found = match host.disk.look(&owner) {
            Ok(found) => found,
            Err(error) => return self.refuses_to_start(node, &error.to_string()),
        };
        self.checkers.started(node, &found);
        self.checkers.understands(node, release.feature_level);
        match release.start(config, (seed, local), files, SEGMENT_BYTES) {
            Ok((released, turn)) => {
                self.host(node).process = Some(Process::released(number, released, turn));
                self.has_started(node, peers);
            }
            Err(Refusal::Removed) => self.host(node).is_out = true,
            Err(Refusal::Outdated) => self.outdated(node),
            // It may find a state that it cannot read before it finds the feature level.
            Err(Refusal::Other(_)) if self.checkers.feature_level() > release.feature_level => {
                self.outdated(node);
            }
            Err(Refusal::Other(error)) => self.refuses_to_start(node, &error),
        }
    }

    /// Records that a node is too old to start. It starts again after its upgrade.
    pub(super) fn outdated(&mut self, node: u64) {
        reachable!(self.marks, Outdated);
        self.checkers.outdated(node);
    }

    /// Records that the program of a node does not support the rules in force.
    pub(super) fn lacks_rules(&mut self, node: u64, error: &OtherRules) {
        let went_back = self.upgrades.went_back(self.identity(node), self.now / MILLISECOND);
        self.checkers.lacks_rules(node, went_back, &error.to_string());
    }

    /// Restarts a node with the other version, on the same disk.
    pub(super) fn change_version(&mut self, node: u64) {
        let host = self.host(node);
        if host.is_off || host.is_out {
            return;
        }
        self.end_process(node, Cut::Killed);
        let delay = self.pause(node, 100, 500);
        self.queue.push(self.now + delay, Event::Start { node });
    }
}
