//! Upgrades and downgrades: nodes that are too old to start, and nodes that restart with another version.
//!
//! The old version is either this build with a lower feature level, or an [earlier release](crate::cluster::releases) in a
//! child process. `node` is the number of a host.

use core::ops::Range;

use rivven_cluster::partition::metadata::FEATURE_LEVEL;

use super::addresses::gossip_address_of;
use super::process::Process;
use super::{World, index_of};
use crate::cluster::app::Application;
use crate::cluster::releases::Release;
use crate::cluster::releases::protocol::Refusal;
use crate::cluster::world::decay::SEGMENT_BYTES;
use crate::cluster::world::identities::store_owner;
use crate::cluster::world::names::Address;
use crate::cluster::world::roster::process_key;
use crate::kit::runtime::MILLISECOND;
use crate::reachable;

/// Range of the time for which a node is down while its version changes, in milliseconds.
const VERSION_CHANGE_MILLIS: Range<u64> = 100..500;

impl<A: Application> World<A> {
    /// Returns the earlier release that a node runs if it starts now, or `None` if it runs this build.
    pub(super) fn old_release_of(&self, node: u64) -> Option<Release> {
        let is_before_upgrade = self.roster.feature_level_max(node, self.now / MILLISECOND) < FEATURE_LEVEL;
        if is_before_upgrade { self.old_release.clone() } else { None }
    }

    /// Checks whether a node runs an earlier release.
    pub(super) fn runs_old_release(&self, node: u64) -> bool {
        let host = &self.hosts[index_of(node)];
        host.process.as_ref().is_some_and(Process::is_old_release)
    }

    /// Starts a process of an earlier release on the disk of a node.
    pub(super) fn start_old_release(&mut self, node: u64, process_number: u64, release: &Release) {
        let now = self.now;
        let config = self.roster.config(node, release.feature_level, self.dns, gossip_address_of(node));
        let peers: Vec<Address> = config.peers.iter().map(Address::of).collect();
        let process_seed = self.seed.child("node", process_key(node, process_number));
        let child_seed = process_seed.stream("release", 0).draw();
        let host = self.host(node);
        host.clock.restart(now);
        host.feature_level = release.feature_level;
        let local_now = host.clock.local_time(now);
        // The child process gets only the durable files, as after a reboot. Drop the unsynced data from the disk, too:
        // if the child refuses to start, the next process must not find more than it did.
        let durable_files = host.disk.files();
        host.disk.replace_files(durable_files.clone());
        // This build must be able to read whatever the earlier release has written.
        let durable = match host.disk.read_durable_from_copy(&store_owner(node)) {
            Ok(durable) => durable,
            Err(error) => return self.on_start_refused(node, &error.to_string()),
        };
        self.checkers.on_start(node, &durable);
        self.checkers.record_feature_level(node, release.feature_level);
        match release.start(config, child_seed, local_now, durable_files, SEGMENT_BYTES) {
            Ok((child, response)) => {
                self.host(node).process = Some(Process::from_old_release(process_number, child, response));
                self.on_started(node, peers);
            }
            Err(Refusal::Removed) => self.roster.retire(node),
            Err(Refusal::Outdated) => self.on_unsupported_feature_level(node),
            // An outdated release may fail on a state that it cannot read before it checks the cluster's feature level.
            Err(Refusal::Other(_)) if self.checkers.feature_level() > release.feature_level => {
                self.on_unsupported_feature_level(node);
            }
            Err(Refusal::Other(error)) => self.on_start_refused(node, &error),
        }
    }

    /// Records that a node is too old to start. It starts again after its upgrade.
    pub(super) fn on_unsupported_feature_level(&mut self, node: u64) {
        reachable!(self.coverage, Outdated);
        self.checkers.on_unsupported_feature_level(self.roster.node_id_on(node));
    }

    /// Restarts a node on the same disk, so that it runs the version that the roster now has for it. A node that an
    /// operator or a fault keeps down gets that version at its next start.
    pub(super) fn change_version(&mut self, node: u64) {
        if self.roster.may_start(node) && !self.host(node).is_kept_down {
            if self.is_established_leader(node) {
                self.leader_deposed_at = Some(self.now);
            }
            self.kill_process(node);
            self.schedule_start(node, VERSION_CHANGE_MILLIS);
        }
    }
}
