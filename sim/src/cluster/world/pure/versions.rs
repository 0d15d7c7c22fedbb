//! Upgrades and downgrades: nodes that are too old to start, and nodes that restart with another version.
//!
//! The other version is the present program with a lower feature level, or the [program of a release](crate::cluster::releases).

use rivven_cluster::partition::metadata::FEATURE_LEVEL;

use super::World;
use super::addresses::gossip_address_of;
use super::process::Process;
use crate::cluster::app::Application;
use crate::cluster::releases::Release;
use crate::cluster::releases::protocol::Refusal;
use crate::cluster::world::decay::SEGMENT_BYTES;
use crate::cluster::world::identities::store_owner;
use crate::cluster::world::names::Address;
use crate::cluster::world::roster::process_key;
use crate::kit::runtime::MILLISECOND;
use crate::reachable;

impl<A: Application> World<A> {
    /// Returns the release that a node runs if it starts now. `None` is the present one.
    pub(super) fn old_release_of(&self, node: u64) -> Option<Release> {
        let is_before_upgrade = self.roster.feature_level(node, self.now / MILLISECOND) < FEATURE_LEVEL;
        if is_before_upgrade { self.old_release.clone() } else { None }
    }

    /// Checks whether a node runs an earlier release.
    pub(super) fn runs_old_release(&self, node: u64) -> bool {
        let host = &self.hosts[super::index_of(node)];
        host.process.as_ref().is_some_and(|process| process.node().is_none())
    }

    /// Starts a process of an earlier release on the disk of a node.
    pub(super) fn start_old_release(&mut self, node: u64, process_number: u64, release: &Release) {
        let now = self.now;
        let config = self.roster.config(node, release.feature_level, self.names, gossip_address_of(node));
        let peers: Vec<Address> = config.peers.iter().map(Address::of).collect();
        let seed = self.seed.child("node", process_key(node, process_number)).stream("release", 0).draw();
        let host = self.host(node);
        host.clock.restart(now);
        host.feature_level = release.feature_level;
        let local_now = host.clock.local(now);
        let files = host.disk.files();
        // It gets only what is durable, as after a reboot. If it refuses to start, the next process must not find more.
        host.disk.replace_files(files.clone());
        // The present release must be able to read whatever the earlier one has written.
        let durable = match host.disk.read_durable_from_copy(&store_owner(node)) {
            Ok(durable) => durable,
            Err(error) => return self.on_start_refused(node, &error.to_string()),
        };
        self.checkers.on_start(node, &durable);
        self.checkers.record_feature_level(node, release.feature_level);
        match release.start(config, seed, local_now, files, SEGMENT_BYTES) {
            Ok((child, response)) => {
                self.host(node).process = Some(Process::from_old_release(process_number, child, response));
                self.on_started(node, peers);
            }
            Err(Refusal::Removed) => self.roster.retire(node),
            Err(Refusal::Outdated) => self.on_outdated(node),
            // It may find a state that it cannot read before it finds the feature level.
            Err(Refusal::Other(_)) if self.checkers.feature_level() > release.feature_level => {
                self.on_outdated(node);
            }
            Err(Refusal::Other(error)) => self.on_start_refused(node, &error),
        }
    }

    /// Records that a node is too old to start. It starts again after its upgrade.
    pub(super) fn on_outdated(&mut self, node: u64) {
        reachable!(self.coverage, Outdated);
        self.checkers.on_outdated(self.roster.id(node));
    }

    /// Restarts a node with the other version, on the same disk.
    pub(super) fn change_version(&mut self, node: u64) {
        if self.roster.is_enabled(node) && !self.host(node).is_kept_down {
            self.kill_process(node);
            let delay_millis = 100..500;
            self.schedule_start(node, delay_millis);
        }
    }
}
