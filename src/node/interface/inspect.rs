//! Accessors for a node's status, its state machine and its protocols, and the switches that drivers and recorders set.
//!
//! The field `core` is generic over the state machine, and the method `core()` returns it with that type erased.

use bytes::Bytes;

use crate::application::access::Policy;
use crate::application::state_machine::{RulesInForce, StateMachine};
use crate::base::id::{LogIndex, PartitionId, Term};
use crate::base::time::Instant;
use crate::cluster_state::ledger::ClusterState;
use crate::node::instance::Node;
use crate::node::{Halt, Health, Lineage, MachineStatus, Said, Status};
use crate::partition::metadata::Metadata;
use crate::partition::replicas::Replicas;
use crate::raft::{self, Raft};
use crate::swim::Swim;

impl<S: StateMachine> Node<S> {
    /// Returns the local state machine, which reflects the entries that this node has applied and may be stale.
    ///
    /// While a job [has the state machine](Node::offload), this blocks until the job has ended. The state can then be ahead
    /// of the applied index.
    #[must_use]
    pub fn state_machine(&self) -> &S {
        self.core.state_machine_host.slot.typed_machine()
    }

    /// Returns the replicated state of the cluster itself, for the simulator.
    #[must_use]
    #[doc(hidden)]
    pub fn cluster_state(&self) -> &ClusterState {
        &self.core.cx.cluster_state
    }

    /// Returns the recent hashes of the state machine, for a test.
    #[cfg(feature = "quic-base")]
    pub(crate) fn fingerprints(&self) -> Vec<crate::node::Fingerprint> {
        let core = self.core();
        crate::node::Fingerprint::recent(
            &core.parts.comparison,
            core.cx.applied,
            core.cx.metadata().feature_level(),
        )
    }

    /// Returns whether a command may have been applied since the last *mark*, the entry at which the nodes compare their hashes.
    #[cfg(feature = "quic-base")]
    pub(crate) fn may_have_unhashed_commands(&self) -> bool {
        self.core().parts.comparison.is_mark_due
    }

    /// Returns the number of open client sessions, as of the last entry that this node has applied.
    ///
    /// The number never exceeds [`SESSIONS_MAX`](crate::session::SESSIONS_MAX).
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.core.cx.cluster_state.sessions()
    }

    /// Returns the full status of the node.
    #[must_use]
    pub fn status(&self) -> Status {
        self.core().status()
    }

    /// Returns the node's readiness, and the problems that [`Node::status`] does not report.
    #[must_use]
    pub fn health(&self) -> Health {
        self.core().health()
    }

    /// Returns the status of the state machine: its versions, its progress, and any divergence from the leader.
    #[must_use]
    #[doc(alias = "state_machine_status")]
    pub fn machine_status(&self) -> MachineStatus {
        self.core().machine_status()
    }

    /// Returns the name and active version of the cluster's state machine, or `None` if the log has recorded none.
    #[must_use]
    #[doc(alias = "active_version")]
    pub fn rules_in_force(&self) -> Option<&RulesInForce> {
        self.core.cx.cluster_state.rules()
    }

    /// Returns whether the node ignores Raft appends, because it must first verify or fetch the state in its database.
    #[must_use]
    pub fn lacks_state(&self) -> bool {
        self.core.cx.lacks_state
    }

    /// Returns the nodes to which this node has a connection, and this node itself.
    #[cfg(feature = "quic-base")]
    pub(crate) fn connected_nodes(&self) -> std::collections::BTreeSet<crate::base::id::NodeId> {
        let own_id = self.core.cx.config.id;
        self.core.cx.links.connected_nodes().into_iter().chain([own_id]).collect()
    }

    /// Returns whether this node is the leader and has committed an entry in its term.
    ///
    /// The term is then durable and no other node can ever lead in it, so it can serve as a fencing token.
    #[must_use]
    pub fn has_committed_in_its_term(&self) -> bool {
        self.core.cx.raft.as_ref().is_some_and(Raft::has_committed_in_its_term)
    }

    /// Returns the number of commands that the leader has queued for its next append.
    #[must_use]
    pub fn commands_waiting(&self) -> usize {
        self.core.parts.proposals.queued.len()
    }

    /// Returns the index of the first log entry that is still in memory, once the cluster has formed.
    #[must_use]
    pub fn first_entry(&self) -> Option<LogIndex> {
        self.core.cx.raft.as_ref().map(Raft::first_entry)
    }

    /// Returns the memory used by Raft log entries, in bytes. It is 0 until the node belongs to a cluster.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.core.cx.raft.as_ref().map_or(0, Raft::log_bytes)
    }

    /// Returns whether the node rejects commands that grow its state, because its disk is full.
    ///
    /// While this is `true`, the driver should check for free space and report it with [`Node::room_is_back`].
    #[must_use]
    pub fn accepts_only_deletions(&self) -> bool {
        self.core().accepts_only_deletions()
    }

    /// Returns the reason why the node has halted, if it has.
    #[must_use]
    pub fn halted(&self) -> Option<&Halt> {
        self.core().reportable_halt()
    }

    /// Returns the lineage of the cluster: its ID, and the generation that a forced recovery or a restore changes.
    ///
    /// This is `None` until the node has applied the entry that records the lineage. It then never changes while the node runs.
    #[must_use]
    pub fn lineage(&self) -> Option<Lineage> {
        self.core.cx.cluster_state.lineage()
    }

    /// Returns the lineage, or `None` while a restart could still change it.
    ///
    /// After a forced recovery, each start draws a new lineage. That lineage is permanent once the first write of the start,
    /// which records the boot ID, is durable.
    #[cfg(feature = "quic-base")]
    pub(crate) fn durable_lineage(&self) -> Option<Lineage> {
        if self.core.cx.gate.is_boot_durable() { self.lineage() } else { None }
    }

    /// Returns the role, term and leader, or `None` until the node belongs to a cluster.
    ///
    /// This is cheaper than [`Node::status`].
    #[must_use]
    #[doc(alias("role", "leader", "soft_state"))]
    pub fn standing(&self) -> Option<raft::SoftState> {
        self.core.cx.soft_state()
    }

    /// Returns the Raft membership, or `None` until the node belongs to a cluster.
    ///
    /// This is cheaper than [`Node::status`].
    #[must_use]
    pub fn membership(&self) -> Option<&raft::Membership> {
        self.core.cx.membership()
    }

    /// Returns the cluster metadata (topics, partitions and nodes), as of the last entry that this node has applied.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        self.core.cx.metadata()
    }

    /// Returns the last, persisted, commit and applied indexes, or `None` until the node belongs to a cluster.
    ///
    /// This is cheaper than [`Node::status`].
    #[must_use]
    pub fn indexes(&self) -> Option<raft::Indexes> {
        self.core.cx.indexes()
    }

    /// Returns the node's term if it holds a leader lease at `now`.
    #[must_use]
    pub fn read_lease(&self, now: Instant) -> Option<Term> {
        self.core.parts.reads.lease_at(&self.core.cx, now).map(|lease| lease.term)
    }

    /// Returns whether the graceful shutdown that [`Input::Leave`](crate::node::Input::Leave) began is complete.
    ///
    /// It is complete when the node has replied to all commands, has transferred the leadership of the cluster and of
    /// its partitions, and has left the gossip group. The node does not wait for a successor if no other member is up.
    #[must_use]
    #[doc(alias = "is_shut_down")]
    pub fn has_left(&self) -> bool {
        self.core().has_left()
    }

    /// Returns the node's SWIM protocol, or `None` until gossip has started.
    #[must_use]
    pub fn gossip(&self) -> Option<&Swim> {
        self.core.cx.swim.as_deref()
    }

    /// Iterates over the partitions of which the node has failed to read records that are not repaired yet. One may repeat.
    #[doc(hidden)]
    pub fn damaged_partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.core.parts.repair.damaged_partitions()
    }

    /// Returns the node's partition replicas, or `None` if partitioning is disabled.
    #[must_use]
    pub fn replicas(&self) -> Option<&Replicas> {
        self.core.parts.replica_host.replicas.as_deref()
    }

    /// Returns the number of bytes received so far of an incoming snapshot.
    #[must_use]
    pub fn snapshot_bytes_received(&self) -> u64 {
        self.core.parts.transfers.received_bytes()
    }

    /// Iterates over the encoded states of the snapshots in memory: the latest snapshot, and those being saved or sent.
    pub(crate) fn snapshot_states(&self) -> impl Iterator<Item = &Bytes> {
        let latest = self.core.cx.snapshot.iter();
        let pending = self.core.parts.snapshots.pending_snapshot();
        let states_being_sent = self.core.parts.transfers.outgoing_states();
        latest.chain(pending).map(|snapshot| &snapshot.state).chain(states_being_sent)
    }
}

impl<S> Node<S> {
    /// Returns the access policy that the node has applied, as `(revision, policy)`. The revision grows with each change.
    ///
    /// The node enforces the policy for requests. A transport needs it to close the connections of revoked certificates.
    /// An uncommitted change must close no connection, since the node may need that connection to learn that the change was lost.
    #[must_use]
    pub fn policy(&self) -> (u64, &Policy) {
        (self.core.cx.access.revision, self.core.cx.cluster_state.policy())
    }

    /// Makes the node restart its wait before a bootstrap if the process was paused, as a [`NodeMachine`](crate::node::NodeMachine) does.
    pub(crate) fn enable_pause_detection(&mut self) {
        self.core.cx.formation.enable_pause_detection();
    }

    /// Allows queries to wait for a change, as [`NodeMachine`](crate::node::NodeMachine) does.
    pub(crate) fn allow_waiting_queries(&mut self) {
        self.core.cx.driver.allows_waiting_queries = true;
    }

    /// Starts capturing the state machine's return values for the flight recorder: see [`take_said`](Node::take_said).
    pub fn overhear(&self) {
        self.core.state_machine_host.capture.start();
    }

    /// Takes the state machine's return values that were [captured](Node::overhear) since the last call, in order.
    #[must_use]
    pub fn take_said(&self) -> Vec<Said> {
        self.core.state_machine_host.capture.take()
    }

    /// Returns whether a call into the state machine is in progress.
    ///
    /// After a panic, `true` means that the panic came from the state machine.
    #[must_use]
    pub fn is_in_state_machine(&self) -> bool {
        self.core.state_machine_host.is_in_unguarded_call.get()
    }
}
