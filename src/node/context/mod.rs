//! The context that all parts of a node share: configuration, time, protocols, replicated state and output queues.
//!
//! A [part](super::parts::Part) is one component of the node, such as the executor. The context does not depend on any part.
//! A part borrows it for the duration of one call.

mod database;
mod driver;
mod fitness;
mod outputs;
mod peers;
mod reports;
pub(super) mod work;

use core::time::Duration;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use self::database::DatabaseStatus;
use self::driver::DriverCapabilities;
use self::reports::Reports;
use super::gate::Gate;
use super::membership::links::Links;
use super::requests::policy::LoggedPolicy;
use super::requests::replies::Replies;
use super::snapshots::jobs::Jobs;
use super::{Caller, Config, Output, Stats};
use crate::application::access::Sender;
use crate::base::features::{ACCESS_CONTROL, MESSAGE_LINEAGE};
use crate::base::id::{BootId, LogIndex, NodeId, Term};
use crate::base::library_box::LibraryBox;
use crate::base::machine::Machine;
use crate::base::rng::Seed;
use crate::base::time::Instant;
use crate::cluster_state::ledger::ClusterState;
use crate::cluster_state::lineage::Lineage;
use crate::cluster_state::session::{ClusterTime, ControlEntry, Proposal};
use crate::formation::{Formation, VoterSet};
use crate::partition::metadata::{Command, FEATURE_LEVEL, Metadata};
use crate::raft::{self, Raft, Refusal, Role, Snapshot};
use crate::swim::Swim;

/// Shared state of a node.
///
/// A running node uses the default type parameters. An [`Image`](super::Image), the serializable copy of a node, has a
/// serializable form of Raft instead, and no jobs.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Context<RaftForm = Raft, JobsForm = Jobs> {
    pub(super) config: Config,
    pub(super) seed: Seed,
    /// Identifies this start of the node.
    pub(super) boot: BootId,
    pub(super) now: Instant,
    /// The protocol that bootstraps or joins a cluster.
    pub(super) formation: Formation,
    /// Raft, once the node is a member.
    pub(super) raft: Option<RaftForm>,
    /// SWIM, once the node gossips.
    pub(super) swim: Option<LibraryBox<Swim>>,
    /// Replicated state of the cluster itself, beside the state machine.
    pub(super) cluster_state: ClusterState,
    /// Lineage (cluster ID and recovery generation) of the only cluster that this node may join.
    pub(super) expected_lineage: Option<Lineage>,
    /// Virtual nodes per member on the hash ring of a cluster that this node bootstraps. `None` stands for the default.
    pub(super) virtual_nodes: Option<u32>,
    /// The access policy, including the changes in the log that are not applied yet.
    pub(super) access: LoggedPolicy,
    /// Latest snapshot, once the cluster has formed.
    pub(super) snapshot: Option<Snapshot>,
    /// Last index applied to the state machine and the sessions. raft-rs may learn of it a little later.
    pub(super) applied: LogIndex,
    /// Bytes of commands applied, and of records written or deleted, since the last snapshot was begun.
    pub(super) bytes_since_snapshot: u64,
    /// Index of the last entry that may change the join tokens, the admissions, or an operator's decision about which members
    /// vote. Until it is applied, the member directory of this leader may be out of date. Raft's membership changes do not count.
    pub(super) last_member_change_index: LogIndex,
    /// Time at which this process bootstrapped the cluster, or restarted before the first election. Otherwise `None`.
    pub(super) bootstrapped_at: Option<Instant>,
    /// `None` unless this node leads.
    pub(super) leadership_start: Option<LeadershipStart>,
    /// Last term in which this node was asked to transfer its leadership.
    pub(super) leadership_transfer_term: Option<Term>,
    /// The optional work that the I/O driver does for this node.
    pub(super) driver: DriverCapabilities,
    /// Whether the state machine keeps its state in a database on disk.
    pub(super) has_database: bool,
    /// Whether the database may lack the state, so that the node must verify or fetch it first.
    pub(super) lacks_state: bool,
    pub(super) database: DatabaseStatus,
    /// Bytes of the state on disk that were sent to other nodes.
    pub(super) state_bytes_sent: u64,
    /// Time at which the next timer of the state machine is due, if it has one.
    pub(super) state_machine_deadline: Option<ClusterTime>,
    /// Holds back outgoing messages until the writes that they depend on are durable.
    pub(super) gate: Gate,
    /// The addresses that this node dials, and the state of each connection.
    pub(super) links: Links,
    /// What other members have reported about how well they could lead, and whether they need commands to be throttled.
    pub(super) reports: Reports,
    /// Read-only requests that wait for their turn to be answered.
    pub(super) replies: Replies,
    /// Work for other threads, and the data that only this work uses.
    pub(super) jobs: JobsForm,
    /// Whether a large discarded value waits for a job that frees its memory.
    pub(super) has_garbage: bool,
    pub(super) stats: Stats,
    pub(super) outputs: VecDeque<Output>,
}

/// The time at which this node became the leader, on its own clock and in cluster time.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct LeadershipStart {
    pub(super) at: Instant,
    pub(super) cluster_time: ClusterTime,
}

impl<RaftForm, JobsForm> Context<RaftForm, JobsForm> {
    /// Returns a copy that has `raft` in place of this Raft, and no jobs. This converts a context to and from an image.
    pub(super) fn copy_with_raft<NewRaftForm, NewJobsForm: Default>(
        &self,
        raft: Option<NewRaftForm>,
    ) -> Context<NewRaftForm, NewJobsForm> {
        Context {
            raft,
            jobs: NewJobsForm::default(),
            config: self.config.clone(),
            seed: self.seed,
            boot: self.boot,
            now: self.now,
            formation: self.formation.clone(),
            swim: self.swim.clone(),
            cluster_state: self.cluster_state.clone(),
            expected_lineage: self.expected_lineage,
            virtual_nodes: self.virtual_nodes,
            access: self.access.clone(),
            snapshot: self.snapshot.clone(),
            applied: self.applied,
            bytes_since_snapshot: self.bytes_since_snapshot,
            last_member_change_index: self.last_member_change_index,
            bootstrapped_at: self.bootstrapped_at,
            leadership_start: self.leadership_start,
            leadership_transfer_term: self.leadership_transfer_term,
            driver: self.driver,
            has_database: self.has_database,
            lacks_state: self.lacks_state,
            database: self.database.clone(),
            state_bytes_sent: self.state_bytes_sent,
            state_machine_deadline: self.state_machine_deadline,
            gate: self.gate.clone(),
            links: self.links.clone(),
            reports: self.reports.clone(),
            replies: self.replies.clone(),
            has_garbage: self.has_garbage,
            stats: self.stats.clone(),
            outputs: self.outputs.clone(),
        }
    }
}

impl Context {
    pub(super) fn new(
        config: Config,
        seed: Seed,
        boot: BootId,
        formation: Formation,
        now: Instant,
    ) -> Context {
        let links = Links::new(&config.peers);
        // Only one random stream has this name.
        let stream_index = 0;
        let access_secret = seed.stream("fingerprints", stream_index).draw();
        Context {
            config,
            seed,
            boot,
            now,
            formation,
            raft: None,
            swim: None,
            cluster_state: ClusterState::default(),
            expected_lineage: None,
            virtual_nodes: None,
            access: LoggedPolicy { secret: access_secret, ..LoggedPolicy::default() },
            snapshot: None,
            applied: LogIndex::default(),
            bytes_since_snapshot: 0,
            last_member_change_index: LogIndex::default(),
            bootstrapped_at: None,
            leadership_start: None,
            leadership_transfer_term: None,
            driver: DriverCapabilities::default(),
            has_database: false,
            lacks_state: false,
            database: DatabaseStatus::default(),
            state_bytes_sent: 0,
            state_machine_deadline: None,
            gate: Gate::new(boot),
            links,
            reports: Reports::default(),
            replies: Replies::default(),
            jobs: Jobs::default(),
            has_garbage: false,
            stats: Stats::default(),
            outputs: VecDeque::new(),
        }
    }

    /// Returns Raft's role, term and leader.
    pub(super) fn soft_state(&self) -> Option<raft::SoftState> {
        self.raft.as_ref().map(Raft::standing)
    }

    pub(super) fn membership(&self) -> Option<&raft::Membership> {
        self.raft.as_ref().map(Raft::membership)
    }

    pub(super) fn is_member(&self, node: NodeId) -> bool {
        self.membership().is_some_and(|membership| membership.contains(node))
    }

    pub(super) fn is_voter(&self, node: NodeId) -> bool {
        self.membership().is_some_and(|membership| membership.is_voter(node))
    }

    /// Returns whether a node is a member, or has ever been one.
    pub(super) fn was_ever_member(&self, node: NodeId) -> bool {
        self.membership().is_some_and(|membership| membership.has_known(node))
    }

    /// Returns whether the access policy revokes the name under which a node authenticates, even if the node is a member.
    pub(super) fn is_name_revoked(&self, node: NodeId) -> bool {
        let sender = Sender::from(Caller::Node(node));
        self.access.policy.check_revocations(&sender).is_err()
    }

    /// Returns whether the name of a node is revoked, and the node is neither a member nor a removed one.
    pub(super) fn is_revoked_non_member(&self, node: NodeId) -> bool {
        !self.is_member(node) && !self.was_removed(node) && self.is_name_revoked(node)
    }

    /// Returns the initial voters of this node's cluster, or `None` if it belongs to no cluster.
    pub(super) fn initial_voters(&self) -> Option<&VoterSet> {
        // The standing is the durable state of formation, which identifies a cluster by its initial voters.
        self.formation.standing().cluster()
    }

    /// Returns the lineage of this node's cluster, or of the one that it is to join.
    pub(super) fn lineage(&self) -> Option<Lineage> {
        self.cluster_state.lineage().or(self.expected_lineage)
    }

    /// Returns whether this node is not a member yet, and may join only the cluster with the expected lineage.
    pub(super) fn is_joining_expected_lineage(&self) -> bool {
        self.raft.is_none() && self.expected_lineage.is_some()
    }

    /// Returns the lineage to put into outgoing messages. Below [`MESSAGE_LINEAGE`] there is none, because a member
    /// might not decode it.
    pub(super) fn lineage_for_messages(&self) -> Option<Lineage> {
        let includes_lineage =
            self.metadata().feature_level() >= MESSAGE_LINEAGE || self.is_joining_expected_lineage();
        if includes_lineage { self.lineage() } else { None }
    }

    /// Returns whether a node was removed, and no joint configuration still counts its vote.
    ///
    /// A node also counts as removed if the entries that may have added it were lost in a forced recovery or a restore.
    pub(super) fn was_removed(&self, node: NodeId) -> bool {
        let is_removed = |membership: &raft::Membership| {
            membership.removed().contains(&node) && !membership.contains(node)
        };
        self.membership().is_some_and(is_removed) || self.is_id_possibly_from_lost_log(node)
    }

    /// Returns whether this node ID may have been assigned by log entries that a forced recovery or a restore has lost.
    pub(super) fn is_id_possibly_from_lost_log(&self, node: NodeId) -> bool {
        let Some(recovery) = self.cluster_state.forced_recovery() else { return false };
        let is_in_assigned_range = recovery.last_assigned.is_some_and(|highest_id| node <= highest_id);
        is_in_assigned_range && self.membership().is_some_and(|membership| !membership.has_known(node))
    }

    /// Returns whether the log has reached the feature level of access control, even if that entry is not applied yet.
    pub(super) fn has_access_control(&self) -> bool {
        self.access.is_in_use || self.metadata().feature_level() >= ACCESS_CONTROL
    }

    pub(super) fn metadata(&self) -> &Metadata {
        self.cluster_state.metadata()
    }

    /// Returns the positions in the Raft log, such as the last index and the commit index.
    pub(super) fn indexes(&self) -> Option<raft::Indexes> {
        self.raft.as_ref().map(Raft::indexes)
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        self.soft_state()?.leader
    }

    /// Returns the upper end of the range from which election timeouts are drawn.
    pub(super) fn election_timeout_max(&self) -> Duration {
        self.config.timing.election_timeout.end
    }

    pub(super) fn is_leader(&self) -> bool {
        self.soft_state().is_some_and(|soft_state| soft_state.role == Role::Leader)
    }

    /// Returns the last index of the Raft log, or index 0 if this node is not a member yet.
    pub(super) fn last_index(&self) -> LogIndex {
        self.indexes().map_or(LogIndex::default(), |indexes| indexes.last)
    }

    /// Returns whether this node needs the snapshot at `index` because its database lacks the state, even if its log reaches
    /// that far. See [`state_transfer`](super::snapshots::state_transfer).
    pub(super) fn needs_snapshot_at(&self, index: LogIndex) -> bool {
        self.lacks_state && self.applied < index
    }

    /// Returns whether the entry at `last_member_change_index` is applied, so that the member directory is up to date.
    pub(super) fn has_applied_member_changes(&self) -> bool {
        self.applied >= self.last_member_change_index
    }

    /// Returns the current cluster time by this leader's clock, or the time of the last applied entry on other nodes.
    pub(super) fn cluster_time(&self) -> ClusterTime {
        match self.leadership_start {
            Some(start) => start.cluster_time.after(self.now.saturating_since(start.at)),
            None => self.cluster_state.time(),
        }
    }

    /// Returns the highest feature level that this node understands.
    pub(super) fn supported_feature_level(&self) -> u16 {
        let configured_max = self.config.limits.feature_level_max.min(FEATURE_LEVEL);
        match &self.config.partitioning {
            // `features` is a feature level, too.
            Some(partitioning) => partitioning.features.min(configured_max),
            None => configured_max,
        }
    }

    /// Passes an input to Raft, if consensus has started.
    pub(super) fn handle_raft(&mut self, input: raft::Input) {
        let is_leadership_transfer = matches!(input, raft::Input::HandOver(_));
        if is_leadership_transfer {
            self.leadership_transfer_term = self.soft_state().map(|soft_state| soft_state.term);
        }
        if let Some(raft) = &mut self.raft {
            raft.handle(self.now, input);
        }
    }

    /// Appends a metadata command to the log, *sealed* (encoded with a timestamp) at the current cluster time.
    ///
    /// It is a `Note`: an entry for which no client waits. Raft drops a `Note` if this node is not the leader, or is busy.
    pub(super) fn propose_metadata(&mut self, command: Command) {
        let entry = Proposal::Metadata(Box::new(command)).seal(self.cluster_time());
        // An oversized command is dropped. Only a change that a peer has proposed can be that large.
        if entry.len() <= self.config.limits.command_bytes_max {
            self.handle_raft(raft::Input::Note(entry));
        }
    }

    /// Appends a control entry to the log, in the same way as [`propose_metadata`](Self::propose_metadata).
    pub(super) fn propose_control_entry(&mut self, control_entry: ControlEntry) {
        self.handle_raft(raft::Input::Note(control_entry.encode_at(self.cluster_time())));
    }

    /// Counts extra work towards the budget that limits one step of the node. Applying an ordinary entry is one unit.
    pub(super) fn count_work(&mut self, work_units: usize) {
        if let Some(raft) = &mut self.raft {
            raft.record_apply_work(work_units);
        }
    }

    /// Uses up the budget of this step, so that further committed entries wait for the next step.
    pub(super) fn exhaust_step_budget(&mut self) {
        self.count_work(usize::MAX);
    }

    /// Lets Raft count and report a message that the node has refused.
    pub(super) fn count_refusal(&mut self, from: NodeId, refusal: Refusal) {
        if let Some(raft) = &mut self.raft {
            raft.count_refusal(from, refusal);
        }
    }
}
