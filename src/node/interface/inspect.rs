//! Read-only accessors for a node's status, its state machine and its protocols.

use crate::application::state_machine::StateMachine;
use crate::base::id::{LogIndex, Term};
use crate::base::time::Instant;
use crate::node::membership::gossip::{gossip_status, has_left_gossip};
use crate::node::partitions::heartbeat::has_left_partitions;
use crate::node::parts::state::State;
use crate::node::{Halt, Node, RaftStatus, Said, Stats, Status};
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
        self.host.get()
    }

    /// Returns the replicated state of the cluster itself, for the simulator.
    #[must_use]
    #[doc(hidden)]
    pub fn cluster_state(&self) -> &crate::cluster_state::ledger::ClusterState {
        &self.cx.cluster_state
    }

    /// Returns the number of open sessions, as of the last entry that this node has applied.
    ///
    /// The number never exceeds [`SESSIONS_MAX`](crate::session::SESSIONS_MAX).
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.cx.cluster_state.sessions()
    }

    /// Returns the full status of the node.
    #[must_use]
    pub fn status(&self) -> Status {
        let refused = self.cx.raft.as_ref().map(|raft| raft.refusals().clone()).unwrap_or_default();
        let refusal =
            self.cx.formation.refusal().cloned().or_else(|| self.state.other_clusters.two_clusters(&self.cx));
        Status {
            node: self.cx.config.id,
            address: self.cx.config.address.clone(),
            boot: self.cx.boot,
            formation: self.cx.formation.standing().clone(),
            refusal: refusal.or_else(|| self.state.binary_versions.other_machine(&self.cx)),
            raft: self.cx.raft.as_ref().map(raft_status),
            peers: self.cx.peer_status(),
            gossip: gossip_status(&self.cx),
            stats: Stats { refused, ..self.cx.stats.clone() },
            halted: self.halted.clone(),
        }
    }

    /// Returns the nodes to which this node has a connection, and this node itself.
    #[cfg(feature = "quic-base")]
    pub(crate) fn connected_nodes(&self) -> std::collections::BTreeSet<crate::base::id::NodeId> {
        self.cx.links.reached().into_iter().chain([self.cx.config.id]).collect()
    }

    /// Returns whether this node is the leader and has committed an entry in its term.
    ///
    /// The term is then durable and no other node can ever lead in it, so it can serve as a fencing token.
    #[must_use]
    pub fn has_committed_in_its_term(&self) -> bool {
        self.cx.raft.as_ref().is_some_and(Raft::has_committed_in_its_term)
    }

    /// Returns the number of commands that the leader has queued for its next append.
    #[must_use]
    #[doc(hidden)]
    pub fn commands_waiting(&self) -> usize {
        self.state.proposals.queued.len()
    }

    /// Returns the index of the first log entry that is still in memory, once the cluster has formed.
    #[must_use]
    #[doc(hidden)]
    pub fn first_entry(&self) -> Option<LogIndex> {
        self.cx.raft.as_ref().map(Raft::first_entry)
    }

    /// Returns the memory used by Raft log entries, in bytes.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.cx.raft.as_ref().map_or(0, Raft::log_bytes)
    }

    /// Returns whether the node rejects commands that grow its state, because its disk is full.
    ///
    /// While this is `true`, the driver should check for free space and report it with [`Node::room_is_back`].
    #[must_use]
    pub fn accepts_only_deletions(&self) -> bool {
        self.state.snapshots.lacks_room() || self.cx.database.resources.is_full
    }

    /// Returns the reason why the node has halted, if it has.
    #[must_use]
    pub fn halted(&self) -> Option<&Halt> {
        self.halted.as_ref().filter(|_| !self.cx.gate.awaits_last())
    }

    /// Returns the lineage of the cluster, or `None` until the node has applied the entry that begins it.
    ///
    /// It never changes while the node runs.
    #[must_use]
    pub fn lineage(&self) -> Option<crate::node::Lineage> {
        self.cx.cluster_state.lineage()
    }

    /// Returns the lineage once a restart would keep it. After a forced recovery, each start draws one until its first write is durable.
    #[cfg(feature = "quic-base")]
    pub(crate) fn durable_lineage(&self) -> Option<crate::node::Lineage> {
        self.lineage().filter(|_| self.cx.gate.is_open())
    }

    /// Returns the role, term and leader, or `None` until the node belongs to a cluster.
    ///
    /// This is cheaper than [`Node::status`].
    #[must_use]
    #[doc(alias("role", "leader", "soft_state"))]
    pub fn standing(&self) -> Option<raft::SoftState> {
        self.cx.standing()
    }

    /// Returns the Raft membership, or `None` until the node belongs to a cluster.
    ///
    /// This is cheaper than [`Node::status`].
    #[must_use]
    pub fn membership(&self) -> Option<&raft::Membership> {
        self.cx.membership()
    }

    /// Returns the cluster metadata (topics, partitions and nodes), as of the last entry that this node has applied.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        self.cx.metadata()
    }

    /// Returns the last, persisted, commit and applied indexes, or `None` until the node belongs to a cluster.
    ///
    /// This is cheaper than [`Node::status`].
    #[must_use]
    pub fn indexes(&self) -> Option<raft::Indexes> {
        self.cx.indexes()
    }

    /// Returns the node's term if it holds a leader lease at `now`.
    #[must_use]
    #[doc(hidden)]
    pub fn read_lease(&self, now: Instant) -> Option<Term> {
        self.state.reads.lease_at(&self.cx, now).map(|lease| lease.term)
    }

    /// Returns whether the graceful shutdown that [`Input::Leave`](crate::node::Input::Leave) began is complete.
    ///
    /// It is complete when the node has replied to all commands, has transferred the leadership of the cluster and of
    /// its partitions, and has left the gossip group. The node does not wait for a successor if no other member is up.
    #[must_use]
    #[doc(alias = "is_shut_down")]
    pub fn has_left(&self) -> bool {
        let (cx, State { forwards, leaving, proposals, tracker, .. }) = (&self.cx, &self.state);
        let is_needed = || cx.leads() && tracker.successor(cx, None).is_some();
        let has_answered = proposals.under_way() == 0 && forwards.waiting() == 0;
        leaving.since.is_some()
            && has_answered
            && self.state.lease_timer.is_durable(cx)
            && has_left_partitions(cx)
            && has_left_gossip(cx)
            && !is_needed()
    }

    /// Returns whether callers wait for commands that are committed, but that the state machine has not applied yet.
    #[must_use]
    pub(super) fn owes_answers(&self) -> bool {
        self.cx.indexes().is_some_and(|indexes| self.state.proposals.has_appended_until(indexes.commit))
    }

    /// Returns the node's SWIM protocol, or `None` until gossip has started.
    #[must_use]
    pub fn gossip(&self) -> Option<&Swim> {
        self.cx.swim.as_deref()
    }

    /// Returns the node's partition replicas, or `None` if partitioning is disabled.
    #[must_use]
    pub fn replicas(&self) -> Option<&Replicas> {
        self.state.replica_host.replicas.as_ref()
    }

    /// Returns the number of bytes received so far of an incoming snapshot.
    #[must_use]
    #[doc(hidden)]
    pub fn snapshot_bytes_received(&self) -> u64 {
        self.state.transfers.bytes_received()
    }

    /// Iterates over the states of the snapshots in memory: the latest one, and those being saved or sent.
    pub(crate) fn snapshot_states(&self) -> impl Iterator<Item = &bytes::Bytes> {
        let snapshots = self.cx.snapshot.iter().chain(self.state.snapshots.saving());
        snapshots.map(|snapshot| &snapshot.state).chain(self.state.transfers.states())
    }
}

impl<S> Node<S> {
    /// Makes a pause restart the wait before a bootstrap, as [`NodeMachine`](crate::node::NodeMachine) does.
    #[doc(hidden)]
    pub fn detect_pauses(&mut self) {
        self.cx.formation.detect_pauses();
    }

    /// Makes queries wait for a change, as [`NodeMachine`](crate::node::NodeMachine) does.
    #[doc(hidden)]
    pub fn hold_queries(&mut self) {
        self.state.waiting_queries.is_enabled = true;
    }

    /// Starts capturing the state machine's return values for the flight recorder: see `take_said`.
    #[doc(hidden)]
    pub fn overhear(&self) {
        self.host.tap.start();
    }

    /// Takes the state machine's return values since the last call, in order.
    #[must_use]
    #[doc(hidden)]
    pub fn take_said(&self) -> Vec<Said> {
        self.host.tap.take()
    }

    /// Returns whether a call into the state machine is in progress.
    ///
    /// After a panic, `true` means that the panic came from the state machine.
    #[must_use]
    #[doc(hidden)]
    pub fn is_in_state_machine(&self) -> bool {
        self.host.is_in_call.get()
    }
}

fn raft_status(raft: &Raft) -> RaftStatus {
    let raft::SoftState { role, term, leader } = raft.standing();
    let membership = raft.membership();
    let voters = membership.members().filter(|node| membership.is_voter(*node)).collect();
    let learners = membership.learners().iter().copied().collect();
    RaftStatus { role, term, leader, indexes: raft.indexes(), voters, learners }
}
