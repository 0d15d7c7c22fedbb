//! Negotiates the version of the state machine: which versions each binary supports, and when the next one activates.
//!
//! ```text
//!   node ──(introduction: name, versions)──► leader ──(all members support the next version)──► log
//! ```
//!
//! [`Rules`] are the name of a binary's state machine and the range of versions that it supports. [`RulesInForce`] are the name
//! and the single version that are active in a cluster, and [`OtherRules`] is the error for a mismatch.
//!
//! A node sends an introduction when a connection comes up, and when the leader requests one. The leader raises the
//! version by one as soon as all members support the next version. That includes learners, because they also apply
//! commands. A node whose binary lacks the active version halts before its state machine sees a command. Its data
//! directory stays intact, and a binary that supports the version can start from it.
//!
//! A node ignores votes and log entries from a node with a different state machine, and does not admit such a node.
//! State machines without a name are not compared.
//!
//! A new cluster goes through all versions that its initial voters support before it accepts a command. Initial members also tell each
//! other the hashes of their initial states, and ignore an initial member with a different hash.
//!
//! Releases before 0.1.2 drop an introduction.

use core::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::features::is_raising_initial_feature_level;
use crate::application::rules::NextVersion;
use crate::application::state_machine::{OtherRules, RestoreError, Rules, RulesInForce, StateMachine};
use crate::base::features::MACHINE_VERSIONS;
use crate::base::id::{BootId, NodeId};
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;
use crate::cluster_state::ledger::ClusterState;
use crate::cluster_state::session::{ControlEntry, command_in};
use crate::formation::{self, Refusal};
use crate::node::context::Context;
use crate::node::executor::calls;
use crate::node::membership::other_cluster::is_members_only;
use crate::node::parts::Part;
use crate::node::protocol::message::{Introduction, PeerMessage};
use crate::node::snapshots::read_back;
use crate::node::{Event, StartError};
use crate::raft::{self, BIRTH, Raft, Recovered, SoftState};

/// Maximum number of nodes whose supported versions are remembered. Further nodes are ignored.
const NODES_MAX: usize = 16_384;
/// Time for which the health report shows a mismatch after the last message from a node with another state machine.
const MISMATCH_REPORT_TTL: Duration = Duration::from_secs(10);
/// Number of messages that are ignored from an initial member that has not introduced itself. Releases before 0.1.2 never do.
const IGNORED_MESSAGES_MAX: u32 = 8;
/// Time for which the leader of a new cluster waits for the versions of its members, in election timeouts.
const VERSION_WAIT_ELECTION_TIMEOUTS: u32 = 4;
/// Maximum number of versions that a new cluster activates in one step.
const VERSIONS_PER_STEP_MAX: usize = 256;
/// The version of the state machine with which each cluster begins.
pub(in crate::node) const FIRST_VERSION: u16 = 1;

/// The state machine versions that this node supports, and those that other nodes have reported.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(in crate::node) struct BinaryVersions {
    /// Name of this node's state machine, and the versions that it supports.
    pub(in crate::node) own: Rules,
    /// Hash of the initial state, if this node started as an initial member with peers.
    initial_state_hash: Option<u64>,
    peer_binaries: SortedMap<NodeId, PeerBinary>,
    /// Number of messages that were ignored from each initial member that has not introduced itself.
    ignored_counts: SortedMap<NodeId, u32>,
    /// Time before which this leader does not look for the next version again.
    next_check_at: Instant,
    /// The version that this leader last appended to the log. It may not be active yet.
    last_appended_rules: Option<RulesInForce>,
}

/// What a peer has reported in its last introduction.
#[derive(Clone, Debug, Deserialize, Serialize)]
struct PeerBinary {
    /// Boot number of the process.
    boot: BootId,
    rules: Rules,
    /// Hash of its initial state, if it is an initial member and has reported it.
    initial_state_hash: Option<u64>,
    /// Whether a different introduction with a lower boot number has arrived since. The node is then asked which one is current.
    may_be_outdated: bool,
    /// Time of its last message that was ignored.
    last_ignored_at: Option<Instant>,
    /// Time before which an ignored message does not cause another request for an introduction.
    next_request_at: Instant,
}

/// Checks that this binary can start from a data directory, before its state machine sees any of the data.
///
/// The node replays all entries after the snapshot, each with the version that was active at its index. An uncommitted entry
/// activates a version only if `includes_uncommitted` is set, as in a forced recovery.
pub(in crate::node) fn check_log_versions(
    binary_rules: &Rules,
    recovered_log: &Recovered,
    includes_uncommitted: bool,
) -> Result<(), StartError> {
    let mut active_rules = ClusterState::active_rules_in(&recovered_log.snapshot.state)?;
    // The first error about a version whose commands must be replayed. An error about the final version takes precedence.
    let mut replay_result = Ok(());
    let is_initial_snapshot = recovered_log.snapshot.at == BIRTH;
    if !is_initial_snapshot {
        replay_result = binary_rules.check_replay(active_rules.as_ref());
    }
    for entry in &recovered_log.entries {
        let Some(content) = entry.command() else { continue };
        let takes_effect = includes_uncommitted || entry.at.index <= recovered_log.hard_state.commit;
        match ControlEntry::decode(content) {
            Some(ControlEntry::InForce(next_rules)) if takes_effect => active_rules = Some(next_rules),
            // The entry has a command for the state machine.
            None if replay_result.is_ok() && command_in(content).is_some() => {
                replay_result = binary_rules.check_replay(active_rules.as_ref())
            }
            Some(_) | None => {}
        }
    }
    if let Some(active_rules) = &active_rules {
        binary_rules.check(active_rules)?;
    }
    replay_result.map_err(StartError::from)
}

/// Returns whether the cluster has applied no command, so that it need not begin with version 1.
fn is_new_cluster(cx: &Context) -> bool {
    let has_initial_snapshot = cx.snapshot.as_ref().is_some_and(|snapshot| snapshot.at == BIRTH);
    has_initial_snapshot && !has_applied_commands(cx)
}

/// Like [`is_new_cluster`], but stays true on an initial member that has built snapshots without applying a command.
fn awaits_first_command(cx: &Context) -> bool {
    let has_seen_whole_log = cx.bootstrapped_at.is_some() && cx.stats.snapshots_installed == 0;
    is_new_cluster(cx) || (has_seen_whole_log && !has_applied_commands(cx))
}

/// Returns whether the state machine has applied a command since this process started.
fn has_applied_commands(cx: &Context) -> bool {
    cx.stats.applied > 0
}

/// Whether the binary of a joining node can run the cluster's state machine.
pub(in crate::node) enum Compatibility {
    /// The node has not reported its versions yet.
    Unknown,
    Compatible,
    Incompatible(OtherRules),
}

impl BinaryVersions {
    pub(in crate::node) fn new(own_rules: Rules) -> BinaryVersions {
        BinaryVersions { own: own_rules, ..BinaryVersions::default() }
    }

    /// Hashes the state with which this node would bootstrap a cluster.
    pub(in crate::node) fn hash_initial_state(
        &mut self,
        machine: &dyn StateMachine,
    ) -> Result<(), StartError> {
        let encode_result = calls::freeze(machine)
            .and_then(|frozen_copy| read_back::catch_encoding_panic(|| frozen_copy.state.write()));
        let encoded_state = encode_result.map_err(|RestoreError(reason)| StartError::InitialState(reason))?;
        self.initial_state_hash = Some(xxh3_64(&encoded_state));
        Ok(())
    }

    /// Returns the hash of the initial state while this node may bootstrap a cluster.
    fn bootstrap_state_hash(&self, cx: &Context) -> Option<u64> {
        if cx.formation.is_bootstrapping() { self.initial_state_hash } else { None }
    }

    /// Tells a node which versions this binary supports, if its state machine has a name or it may bootstrap a cluster.
    pub(in crate::node) fn introduce_to(&self, cx: &mut Context, to: NodeId) {
        if self.own.name().is_some() || self.bootstrap_state_hash(cx).is_some() {
            self.send_introduction(cx, to);
        }
    }

    fn send_introduction(&self, cx: &mut Context, to: NodeId) {
        cx.send_to(to, PeerMessage::Introduction(self.own_introduction(cx)));
    }

    /// Sends this node's introduction, and asks for that of the recipient.
    fn request_introduction(&self, cx: &mut Context, to: NodeId) {
        let introduction = Introduction { wants_reply: true, ..self.own_introduction(cx) };
        cx.send_to(to, PeerMessage::Introduction(introduction));
    }

    fn own_introduction(&self, cx: &Context) -> Introduction {
        Introduction {
            boot: cx.boot,
            rules: self.own.clone(),
            initial_state: self.bootstrap_state_hash(cx),
            wants_reply: false,
        }
    }

    /// Handles the introduction of another node.
    pub(in crate::node) fn handle_introduction(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        introduction: Introduction,
    ) {
        let Introduction { boot, rules, initial_state: initial_state_hash, wants_reply } = introduction;
        if wants_reply {
            self.send_introduction(cx, from);
        }
        if self.peer_binaries.len() >= NODES_MAX && !self.peer_binaries.contains_key(&from) {
            return;
        }
        if let Some(binary) = self.peer_binaries.get_mut(&from) {
            // A node stops reporting the hash once it has bootstrapped, which is no change.
            let has_other_hash =
                initial_state_hash.is_some() && initial_state_hash != binary.initial_state_hash;
            let is_unchanged = binary.rules == rules && !has_other_hash;
            if is_unchanged {
                binary.boot = boot;
                binary.may_be_outdated = false;
                return;
            }
            // A lower boot number is that of a late message, or of a node with a new disk. Only the node can tell.
            if binary.boot > boot && !binary.may_be_outdated {
                binary.may_be_outdated = true;
                self.request_introduction(cx, from);
                return;
            }
        }
        let binary = PeerBinary {
            boot,
            rules,
            initial_state_hash,
            may_be_outdated: false,
            last_ignored_at: None,
            next_request_at: cx.now,
        };
        self.peer_binaries.insert(from, binary);
        if cx.is_leader() {
            self.next_check_at = cx.now;
        }
        let has_cluster = cx.raft.is_some();
        if !has_cluster {
            self.report_mismatch(cx);
        }
    }

    /// Returns whether a message must be ignored, because its sender acts as a member but has another state machine or another
    /// initial state, or has not introduced itself yet. A mismatch is reported to the operator.
    pub(in crate::node) fn must_ignore_as_mismatched(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        message: &PeerMessage,
    ) -> bool {
        let is_bootstrapping_peer = matches!(
            message,
            PeerMessage::Formation(formation_message) if formation_message.standing().is_bootstrapping()
        );
        let Some(binary) = self.peer_binaries.get(&from) else {
            return is_bootstrapping_peer && self.must_ignore_until_introduced(cx, from);
        };
        let acts_as_member = is_members_only(message) || matches!(message, PeerMessage::Formation(_));
        let is_mismatched = !binary.rules.is_same_state_machine(&self.own)
            || (is_bootstrapping_peer && self.has_other_initial_state(cx, binary));
        if !acts_as_member || !is_mismatched {
            return false;
        }
        if let PeerMessage::Formation(formation::Message::Greeting { address, .. }) = message {
            // The peer must be reachable for this node's introduction, from which it learns why it gets no answer.
            cx.add_temporary_peer(from, address);
        }
        let binary = self.peer_binaries.get_mut(&from).expect("it was found above");
        let is_new_mismatch =
            binary.last_ignored_at.is_none_or(|at| cx.now.saturating_since(at) > MISMATCH_REPORT_TTL);
        binary.last_ignored_at = Some(cx.now);
        if binary.next_request_at <= cx.now {
            // The node may have been restarted with another binary, whose introduction was lost.
            binary.next_request_at = cx.now + cx.election_timeout_max();
            self.request_introduction(cx, from);
        }
        // A node without a cluster has reported the mismatch when the introduction arrived.
        let has_cluster = cx.raft.is_some();
        if is_new_mismatch && has_cluster {
            self.report_mismatch(cx);
        }
        true
    }

    /// Returns whether to ignore a message from a bootstrapping peer whose initial state is unknown. If so, counts the message and
    /// requests the peer's introduction.
    fn must_ignore_until_introduced(&mut self, cx: &mut Context, from: NodeId) -> bool {
        if self.bootstrap_state_hash(cx).is_none() || self.ignored_counts.len() >= NODES_MAX {
            return false;
        }
        let ignored_count = self.ignored_counts.entry(from).or_default();
        let is_still_waiting = *ignored_count < IGNORED_MESSAGES_MAX;
        if is_still_waiting {
            *ignored_count += 1;
            self.request_introduction(cx, from);
        }
        is_still_waiting
    }

    /// Returns whether another initial member has another initial state. Binaries that lack version 1 may encode it differently.
    fn has_other_initial_state(&self, cx: &Context, binary: &PeerBinary) -> bool {
        let supports_first_version = |rules: &Rules| rules.versions().contains(&FIRST_VERSION);
        let is_comparable = binary.rules == self.own
            || (supports_first_version(&binary.rules) && supports_first_version(&self.own));
        if !is_comparable {
            return false;
        }
        let Some(own_hash) = self.bootstrap_state_hash(cx) else { return false };
        binary.initial_state_hash.is_some_and(|peer_hash| peer_hash != own_hash)
    }

    fn report_mismatch(&self, cx: &mut Context) {
        if let Some(refusal) = self.mismatch_refusal(cx) {
            cx.emit_event(Event::FormationRefused(refusal));
        }
    }

    /// Describes, for operators, a peer with another state machine or another initial state, if there is one.
    pub(in crate::node) fn mismatch_refusal(&self, cx: &Context) -> Option<Refusal> {
        let is_recent = |at: Instant| cx.now.saturating_since(at) <= MISMATCH_REPORT_TTL;
        let has_cluster = cx.raft.is_some();
        // A node without a cluster may be waiting for that peer, so the mismatch is a problem even without a recent message.
        let has_mismatch_to_report = |binary: &PeerBinary| {
            !binary.rules.is_same_state_machine(&self.own)
                && (!has_cluster || binary.last_ignored_at.is_some_and(is_recent))
        };
        if let Some((peer, binary)) =
            self.peer_binaries.iter().find(|(_, binary)| has_mismatch_to_report(binary))
        {
            let reason = OtherRules::name_mismatch(&binary.rules, &self.own).to_string();
            return Some(Refusal::NotTakenIn { peer: *peer, reason });
        }
        let (peer, _) =
            self.peer_binaries.iter().find(|(_, binary)| self.has_other_initial_state(cx, binary))?;
        let reason = "the initial states of the two state machines differ: start all founders with the same state, \
                      and import data with commands";
        Some(Refusal::NotTakenIn { peer: *peer, reason: reason.to_owned() })
    }

    /// Checks whether the binary of a node allows it to join.
    pub(in crate::node) fn check_joiner_binary(&self, cx: &mut Context, node: NodeId) -> Compatibility {
        if self.own.name().is_none() || cx.metadata().feature_level() < MACHINE_VERSIONS {
            return Compatibility::Compatible;
        }
        let Some(binary) = self.up_to_date_binary_of(node) else {
            self.request_introduction(cx, node);
            return Compatibility::Unknown;
        };
        // The joiner must support the active version, and any that is appended but not active yet.
        let mut required_versions = cx.cluster_state.rules().into_iter().chain(&self.last_appended_rules);
        let check_result = if binary.rules.is_same_state_machine(&self.own) {
            required_versions.try_for_each(|required_rules| binary.rules.check(required_rules))
        } else {
            Err(OtherRules::name_mismatch(&self.own, &binary.rules))
        };
        let Err(mismatch) = check_result else { return Compatibility::Compatible };
        // The node may have been restarted with another binary, whose introduction was lost.
        self.request_introduction(cx, node);
        Compatibility::Incompatible(mismatch)
    }

    fn next_version(&self, cx: &Context) -> NextVersion {
        self.next_version_after(cx, cx.cluster_state.rules())
    }

    fn next_version_after(&self, cx: &Context, active_rules: Option<&RulesInForce>) -> NextVersion {
        let Some(membership) = cx.membership() else { return NextVersion::None };
        let member_rules: Vec<_> = membership.members().map(|node| self.rules_of(cx, node)).collect();
        self.own.next_version(active_rules, &member_rules, is_new_cluster(cx))
    }

    /// Appends the next version. A new cluster gets all later versions that its members support, too, each with an entry of
    /// its own, so that the state machine is called for each activation.
    fn append_versions(&mut self, cx: &mut Context, first_rules: RulesInForce) {
        let mut activations = vec![first_rules];
        while activations.len() < VERSIONS_PER_STEP_MAX
            && awaits_first_command(cx)
            && let NextVersion::Ready(next_rules) = self.next_version_after(cx, activations.last())
        {
            activations.push(next_rules);
        }
        for rules in activations {
            let previous_last_index = cx.last_index();
            cx.propose_control_entry(ControlEntry::InForce(rules.clone()));
            // Raft drops the entry while too much is uncommitted.
            if cx.last_index() == previous_last_index {
                return;
            }
            self.last_appended_rules = Some(rules);
            cx.access.last_activation_index = cx.last_index();
        }
    }

    fn rules_of(&self, cx: &Context, node: NodeId) -> Option<&Rules> {
        if node == cx.config.id {
            return Some(&self.own);
        }
        self.up_to_date_binary_of(node).map(|binary| &binary.rules)
    }

    fn up_to_date_binary_of(&self, node: NodeId) -> Option<&PeerBinary> {
        let binary = self.peer_binaries.get(&node)?;
        if binary.may_be_outdated { None } else { Some(binary) }
    }

    /// Returns the members that are not known to support these rules.
    fn members_not_supporting(&self, cx: &Context, next_rules: &RulesInForce) -> Vec<NodeId> {
        let lacks_rules =
            |node: &NodeId| self.rules_of(cx, *node).is_none_or(|rules| !rules.can_activate(next_rules));
        let Some(membership) = cx.membership() else { return Vec::new() };
        membership.members().filter(lacks_rules).collect()
    }

    /// Returns the members for which this leader waits before it raises the version.
    pub(in crate::node) fn members_blocking_upgrade(&self, cx: &Context) -> Vec<NodeId> {
        if !self.has_version_to_activate(cx) {
            return Vec::new();
        }
        match self.next_version(cx) {
            NextVersion::Unsupported(next_rules) => self.members_not_supporting(cx, &next_rules),
            NextVersion::None | NextVersion::Ready(_) => Vec::new(),
        }
    }

    /// Returns whether this node leads, and its binary has a later version or a new name that the feature level lets it activate.
    fn has_version_to_activate(&self, cx: &Context) -> bool {
        cx.is_leader()
            && cx.metadata().feature_level() >= MACHINE_VERSIONS
            && self.own.is_ahead_of(cx.cluster_state.rules())
    }

    /// Returns whether this leader may append commands. In a new cluster, it first activates the latest version that it can. A
    /// binary without version 1 waits without a time limit until a version that it supports is active.
    pub(in crate::node) fn may_append_commands(&self, cx: &Context) -> bool {
        self.own.versions().contains(&cx.cluster_state.active_version())
            && !self.is_activating_initial_versions(cx)
    }

    /// Returns whether the leader of a new cluster still has versions to activate before the first command.
    fn is_activating_initial_versions(&self, cx: &Context) -> bool {
        let supports_only_first_version = *self.own.versions().end() == FIRST_VERSION;
        if !awaits_first_command(cx) || supports_only_first_version {
            return false;
        }
        let last_rules = self.last_appended_rules.as_ref().or(cx.cluster_state.rules());
        // `last_rules` is `None` if not even the first version has been appended.
        let has_next_version =
            last_rules.is_none() || matches!(self.next_version_after(cx, last_rules), NextVersion::Ready(_));
        let is_within_wait_time = cx.leadership_start.is_some_and(|start| {
            cx.now < start.at + cx.election_timeout_max() * VERSION_WAIT_ELECTION_TIMEOUTS
        });
        let may_activate =
            cx.metadata().feature_level() >= MACHINE_VERSIONS || is_raising_initial_feature_level(cx);
        has_next_version && may_activate && is_within_wait_time
    }

    /// Checks that this binary supports the version that was active when a snapshot was taken.
    pub(in crate::node) fn check_snapshot(&self, snapshot: &raft::Snapshot) -> Result<(), OtherRules> {
        match ClusterState::active_rules_in(&snapshot.state) {
            Ok(Some(active_rules)) => self.own.check(&active_rules),
            // The snapshot has commands from before any version was activated.
            Ok(None) if snapshot.at != BIRTH => self.own.check_replay(None),
            // The initial snapshot has no commands, and restoring a malformed one reports the error.
            Ok(None) | Err(_) => Ok(()),
        }
    }
}

impl Part for BinaryVersions {
    /// Returns the time at which this leader looks for the next version.
    fn deadline(&self, cx: &Context) -> Option<Instant> {
        self.has_version_to_activate(cx).then_some(self.next_check_at)
    }

    /// Activates the next version if all members support it. Otherwise asks the members that are not known to support it.
    fn handle_timeout(&mut self, cx: &mut Context) {
        let is_due = self.deadline(cx).is_some_and(|due_at| due_at <= cx.now);
        if !is_due {
            return;
        }
        let check_interval = if self.is_activating_initial_versions(cx) {
            cx.config.timing.heartbeat_interval
        } else {
            cx.election_timeout_max()
        };
        self.next_check_at = cx.now + check_interval;
        // A node that is being added may not support the next version.
        let is_membership_settled =
            cx.raft.as_ref().is_some_and(Raft::can_change_membership) && cx.has_applied_member_changes();
        if !is_membership_settled {
            return;
        }
        match self.next_version(cx) {
            NextVersion::None => {}
            NextVersion::Ready(next_rules) => self.append_versions(cx, next_rules),
            NextVersion::Unsupported(next_rules) => {
                for node in self.members_not_supporting(cx, &next_rules) {
                    self.request_introduction(cx, node);
                }
            }
        }
    }

    /// Forgets the version that this node appended during an earlier leadership.
    fn handle_soft_state_change(&mut self, cx: &mut Context, _: SoftState) {
        self.next_check_at = cx.now;
        self.last_appended_rules = None;
    }
}

#[cfg(test)]
mod tests;
