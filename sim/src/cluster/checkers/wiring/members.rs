//! (Ours, not from a paper) Reports membership events to the checkers: joins, removals, upgrades, split brains and forced recoveries.
//!
//! A *forced recovery* continues a cluster that has lost its quorum with one node, the *survivor*.

use core::time::Duration;

use rivven_cluster::id::NodeId;
use rivven_cluster::node::Durable;
use rivven_cluster::raft::Membership;

use crate::cluster::checkers::Checkers;
use crate::cluster::checkers::controller::Controller;
use crate::cluster::checkers::election_safety::ElectionSafety;
use crate::cluster::checkers::exemptions::Exemption;
use crate::cluster::checkers::log_matching::LogMatching;
use crate::cluster::storage::offline::SurvivorState;
use crate::kit::rule::{Rule, violated};

impl Checkers {
    /// Returns whether the cluster has ever formed.
    pub fn has_formed(&self) -> bool {
        self.formation.has_formed()
    }

    /// Returns whether the disk of `node` records that it belongs to a cluster.
    pub fn has_membership_on_disk(&self, node: u64) -> bool {
        self.durable_promises.is_member(node)
    }

    /// Returns the membership after the last committed change.
    pub fn members(&self) -> &Membership {
        self.committed_log.members()
    }

    /// Returns the nodes that were removed from the cluster.
    pub fn removed_nodes(&self) -> impl Iterator<Item = u64> {
        self.committed_log.members().removed().iter().map(|node| node.value())
    }

    /// Checks that the ID that a joining node is given (its *enrollment*) was never used before.
    pub fn on_enroll(&mut self, node: NodeId) {
        let is_first_enrollment = self.enrolled_ids.insert(node);
        let verdict = if is_first_enrollment && !self.has_membership_on_disk(node.value()) {
            Ok(())
        } else {
            // This falls under the rule about forced recoveries, which can lose the record of an enrollment.
            violated(Rule::Survivor, format!("the ID {node} is given to a second node"))
        };
        self.record_check(Rule::Survivor, verdict);
    }

    /// Records that an operator wants to remove these nodes. The run does not end before they are removed.
    pub fn on_removal_request(&mut self, nodes: &[u64]) {
        // `NodeId::new` rejects only 0.
        self.nodes_to_remove.extend(nodes.iter().copied().filter_map(NodeId::new));
    }

    /// Records that a second cluster may arise. Both clusters may acknowledge writes until `writes_allowed_until`.
    ///
    /// From now on, only [`Rule::OneCluster`] is checked, besides the rules that [`Self::stop_checking`] keeps.
    pub fn on_split_brain(&mut self, writes_allowed_until: Duration) {
        let was_rule_enabled = !self.ignored_rules.contains(&Rule::OneCluster);
        // This disables `Rule::OneCluster`, too, so it is enabled again below.
        self.stop_checking(Exemption::SplitBrain);
        if was_rule_enabled {
            self.ignored_rules.remove(&Rule::OneCluster);
        }
        self.split_brain.allow_writes_to_both_until(writes_allowed_until);
    }

    /// Checks that an initial member with a new disk has not bootstrapped again, even if no client has written to it yet.
    pub(crate) fn check_no_second_bootstrap(&mut self, node: u64) {
        let is_in_second_cluster = self.split_brain.is_foreign(node);
        if is_in_second_cluster {
            self.record_violation(
                Rule::OneCluster,
                format!("node {node} has founded a second cluster beside its first"),
            );
        }
    }

    /// Returns whether a forced recovery or a restore from a backup has taken place.
    pub fn has_recovered_by_force(&self) -> bool {
        self.forced_recovery_at.is_some()
    }

    /// Records that the cluster continues with `node` alone, after a forced recovery or a restore.
    ///
    /// `survivor_state` is what the node had before the operator's command, and `recovered_state` is what it has afterwards.
    pub fn on_recovery(&mut self, node: u64, survivor_state: &SurvivorState, recovered_state: &Durable) {
        // The index at which the new log begins, as the recovery has recorded it; 0 if it has recorded none.
        let log_continues_at = recovered_state.continues_at().unwrap_or_default();
        if let Some(snapshot) = &recovered_state.snapshot {
            self.databases.forget_calls_after(snapshot.at.index);
        }
        // The results that clients have seen are checked against the old log, before the model forgets that log.
        self.check_results_against_model();
        if let Some(model) = &mut self.model {
            model.on_recovery(log_continues_at);
        }
        self.record_exemption(Exemption::LostWrites);
        self.count_check(Rule::Survivor);
        self.health.members_changed_at = self.now;
        self.record_verdict(self.fencing_tokens.check_recovery_term(
            node,
            recovered_state.hard_state.term,
            self.latest_leadership.term,
        ));
        // The committed entries after the common prefix with the survivor's log are lost.
        let survivor_log = self.log_matching.prefixes_on_disk(&survivor_state.durable);
        let common_prefix_end = self.committed_log.last_common_index(&survivor_log);
        self.applied_commands.on_recovery(common_prefix_end, self.highest_log_index);
        self.metadata_rules.on_recovery(common_prefix_end);
        self.records.on_recovery(node, &recovered_state.logs);
        self.committed_log.on_recovery(recovered_state);
        self.durable_promises.on_forced_recovery(node, recovered_state);
        // The recovery has rewritten the store, so its earlier states no longer count.
        self.stored_state.on_disk_wiped(node);
        self.session_ids.on_recovery();
        self.fencing_tokens.on_recovery();
        self.replayed_log.on_forced_recovery();
        let verdict = self.access.on_recovery(&survivor_state.durable);
        self.record_verdict(verdict);
        self.survivor_metadata.on_recovery(node, &survivor_state.holdings);
        if let Some(coordination) = &mut self.coordination {
            coordination.on_forced_recovery(
                &survivor_state.durable,
                self.highest_log_index,
                log_continues_at,
            );
        }
        self.forced_recovery_at = Some(self.now);
        self.links.is_after_forced_recovery = true;
        self.clients_after_recovery.on_recovery(self.highest_log_index);
        self.groups.on_forced_recovery();
        // These checkers start over, because all that they know is about the lost cluster.
        self.controller = Controller::default();
        self.cluster_time = self.cluster_time.without_history();
        self.read_indexes = Default::default();
        self.readiness = Default::default();
        self.highest_commit_index = Default::default();
        self.latest_leadership = Default::default();
        self.log_matching = LogMatching::default();
        self.elections = ElectionSafety::default();
    }

    /// Records the feature level that a new process of `node` supports.
    pub fn record_feature_level(&mut self, node: u64, level: u16) {
        self.features.on_start(node, level);
    }

    /// Records that `node` halts or refuses to start because the cluster uses a feature level that it does not
    /// support.
    pub fn on_unsupported_feature_level(&mut self, node: u64) {
        let verdict = self.features.check_unsupported_level_report(node);
        self.record_verdict(verdict);
    }

    /// Records that `node` halts or refuses to start because its binary does not support the cluster's version of the state
    /// machine. That is correct only if the binary was rolled back: otherwise, the version was raised too early.
    pub fn on_unsupported_version(&mut self, node: u64, was_rolled_back: bool, error: &str) {
        if !was_rolled_back {
            self.record_violation(
                Rule::Features,
                format!("the version was raised over the head of node {node}: {error}"),
            );
        }
    }

    /// Returns the feature level of the cluster.
    pub fn feature_level(&self) -> u16 {
        self.replayed_log.feature_level()
    }
}
