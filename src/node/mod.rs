//! The node: combines the state machines of one process into a single [`Machine`].
//!
//! A [`Node`] receives [`Input`]s and produces [`Output`]s. Inside it, formation creates the cluster, Raft replicates
//! the log, the state machine applies it, SWIM detects which members are alive, and the gate holds each message back
//! until the state that it depends on is durable.
//!
//! ```text
//!                 ┌──────────────────────────── Node ────────────────────────────┐
//!  Link ──────────┼─► formation ──Record──► gate ──────────────────────── Write ─┼──► disk
//!  Message ───────┼─► formation / raft ──Persist─► gate                          │
//!  Request ───────┼─► queue ─► raft ──Send─► gate ──(when durable)──────── Send ─┼──► peers
//!                 │     └──► reads ◄──ReadAt───┘                                 │
//!  Gossip ────────┼─► swim ──hints─► raft, links ──────────────────────── Gossip ─┼──► members
//!  Beat ──────────┼─► controller ──commands─► raft                               │
//!  Records, Ask ──┼─► replicas ──changes─► gate ──────────────────────────── Send ─┼──► peers
//!  Written ───────┼─► gate ─► raft, swim                                         │
//!                 │            └─Commit─► state machine ────────────────── Reply ─┼──► callers
//!                 └──────────────────────────────────────────────────────────────┘
//! ```
//!
//! Every output of an inner machine and every message from a peer passes through `route`. Work that has to wait for
//! something has a file of its own, together with the state that it keeps while it waits:
//!
//! - `requests`: which requests a caller may send. `reads` waits for a majority, `replies` for the reply's turn,
//!   `forward` for the leader, and `metadata_watch` for the next change of the metadata.
//! - `snapshots`: builds and saves snapshots. `transfer` sends them to followers in parts.
//! - `membership`: `join` joins an existing cluster, `changes` promotes learners that have caught up, and `links`
//!   selects the nodes to connect to.
//! - `gossip`: runs SWIM, which starts after the first write is durable.
//! - `partitions`: `heartbeat` reports this node to the controller, `controller` runs on the leader, and `replicas`
//!   connects the partition replicas to the rest of the node.
//! - `background`: work for another thread.
//! - `features`: which features may be used while some nodes run an earlier version.
//! - `lease_timer`: ends sessions in an idle cluster.
//! - `leaving`: what a node hands over before it stops.
//! - `other_cluster`: what happens when two clusters of the same name meet.
//! - `recovery`: how an operator continues with one node after a majority is lost.
//! - `rules`: name and versions of the state machine. `comparison` finds nodes that executed commands differently, and `about`
//!   answers questions about both.
//!
//! `timers` lists the timers of all parts.
//!
//! Requests are collected and proposed together when the driver drains the node, so a burst of commands is a single
//! append.

mod about;
mod api;
mod background;
#[macro_use]
mod checkpoint;
mod cluster_time;
mod comparison;
mod config;
mod features;
mod gate;
mod gossip;
mod lease_timer;
mod leaving;
mod membership;
mod observed;
mod other_cluster;
mod partitions;
mod recovery;
mod requests;
mod route;
mod rules;
mod snapshots;
mod start_error;
mod stats;
mod timers;

use core::fmt;
use std::collections::VecDeque;

use self::cluster_time::TimeKeeper;
use self::comparison::Comparison;
use self::features::Registrations;
use self::gate::Gate;
use self::gossip::GossipState;
use self::lease_timer::LeaseTimer;
use self::leaving::Leaving;
use self::membership::changes::MemberTracker;
use self::membership::join::JoinState;
use self::membership::links::Links;
use self::observed::StateMachineTap;
use self::other_cluster::OtherClusters;
use self::partitions::controller::Control;
use self::partitions::heartbeat::HeartbeatTimer;
use self::partitions::replicas::ReplicaHost;
use self::requests::Requests;
use self::requests::metadata_watch::MetadataWatchers;
use self::rules::Programs;
use self::snapshots::Snapshots;
use self::snapshots::jobs::Jobs;
use self::snapshots::transfer::Transfers;
use self::timers::Timer;
use crate::formation::{self, Formation};
use crate::id::{BootId, LogIndex, NodeId, PeerName};
use crate::ledger::ClusterState;
use crate::machine::Machine;
use crate::partition::metadata::Metadata;
use crate::raft::{self, Raft, Recovered, RecoveryError};
use crate::rng::Seed;
use crate::state_machine::StateMachine;
use crate::time::Instant;

pub use self::api::{
    CallId, Caller, Event, GossipMember, GossipStatus, Halt, Input, Lane, Life, LinkState, MemberStatus,
    Members, Message, NotReady, Notice, Outdated, Output, Part, Peer, PeerStatus, RaftStatus, Rejection,
    Reply, Request, SnapshotMessage, SnapshotMeta, Status, WriteBatch,
};
pub use self::background::BackgroundJob;
pub use self::config::{Config, Gossip, Limits, Partitioning};
pub use self::observed::Said;
pub use self::recovery::{Durable, ForcedRecovery, Holdings};
pub use self::start_error::{LimitError, StartError};
pub use self::stats::Stats;
pub use crate::about::{Difference, MachineStatus};

/// Renamed to [`SnapshotMeta`].
#[deprecated(note = "renamed to `SnapshotMeta`")]
pub type Parcel = SnapshotMeta;

/// Renamed to [`SnapshotMessage`].
#[deprecated(note = "renamed to `SnapshotMessage`")]
pub type Transfer = SnapshotMessage;

/// Renamed to [`ForcedRecovery`].
#[deprecated(note = "renamed to `ForcedRecovery`")]
pub type Survivor = ForcedRecovery;

with_image! {
    /// One node of a cluster, with the state machine `S`.
    pub struct Node<S> {
        raft: Option<Raft>,
        state_machine: S,
        jobs: Jobs,
        tap: StateMachineTap,
        halted: Option<Halt>,
        outputs: VecDeque<Output>,
    }

    /// State of a [`Node`] between two drains, without its state machine.
    pub struct Image {
        config: Config,
        seed: Seed,
        boot: BootId,
        now: Instant,
        formation: Formation,
        /// Replicated state of the cluster itself, beside the state machine.
        cluster_state: ClusterState,
        time_keeper: TimeKeeper,
        /// Time at which this process has founded the cluster together with others.
        founded: Option<Instant>,
        gate: Gate,
        links: Links,
        join_state: JoinState,
        member_tracker: MemberTracker,
        gossip_state: GossipState,
        other_clusters: OtherClusters,
        heartbeat_timer: HeartbeatTimer,
        replica_host: ReplicaHost,
        control: Control,
        metadata_watchers: MetadataWatchers,
        registrations: Registrations,
        lease_timer: LeaseTimer,
        leaving: Leaving,
        programs: Programs,
        comparison: Comparison,
        requests: Requests,
        snapshots: Snapshots,
        /// Last index applied to the state machine and the sessions. raft-rs may learn of it a little later.
        applied: LogIndex,
        /// Bytes of commands applied, and of records written or deleted, since the last snapshot was begun.
        applied_bytes: u64,
        transfers: Transfers,
        stats: Stats,
    }
}

impl<S: StateMachine> Node<S> {
    /// Starts a node from its durable state, at time `now`.
    ///
    /// Its first output is a write of the new boot number. The node sends nothing before that write is durable.
    /// `seed` must differ between starts, or elections repeat the same random timeouts.
    ///
    /// # Errors
    ///
    /// [`StartError`]; nothing was changed.
    pub fn start(
        config: Config,
        seed: Seed,
        durable: Durable,
        state_machine: S,
        now: Instant,
    ) -> Result<Node<S>, StartError> {
        let config = config.checked()?;
        if let Some(gossip) = &config.gossip {
            gossip.plan(config.id, durable.boot, Vec::new()).validate()?;
        }
        let is_damaged = durable.standing == formation::FormationState::Damaged;
        let boot = boot_after(&durable, seed);
        let is_member = durable.standing.cluster().is_some();
        if durable.standing == formation::FormationState::Removed {
            return Err(StartError::Removed);
        }
        let formation = start_formation(&config, durable.standing, seed, now);
        let links = Links::start(&config.peers);
        let replica_host = ReplicaHost::start(&config, &durable.logs);
        let snapshots = Snapshots::start(durable.logs.room(), &durable.entries);
        let programs = Programs::start(state_machine.rules());
        let mut node = Node {
            raft: None,
            state_machine,
            jobs: Jobs::default(),
            tap: StateMachineTap::default(),
            halted: None,
            outputs: VecDeque::new(),
            config,
            seed,
            boot,
            now,
            formation,
            cluster_state: ClusterState::default(),
            time_keeper: TimeKeeper::start(now),
            founded: None,
            gate: Gate::start(boot),
            links,
            join_state: JoinState::default(),
            member_tracker: MemberTracker::default(),
            gossip_state: GossipState::default(),
            other_clusters: OtherClusters::default(),
            heartbeat_timer: HeartbeatTimer::default(),
            replica_host,
            control: Control::default(),
            metadata_watchers: MetadataWatchers::default(),
            registrations: Registrations::default(),
            lease_timer: LeaseTimer::default(),
            leaving: Leaving::default(),
            programs,
            comparison: Comparison::default(),
            requests: Requests::start(),
            snapshots,
            applied: LogIndex::default(),
            applied_bytes: durable.logs.room().awaiting_snapshot,
            transfers: Transfers::default(),
            stats: Stats::default(),
        };
        if is_damaged {
            node.gate.begin_with(formation::FormationState::Damaged);
        }
        if is_member {
            let snapshot = durable.snapshot.ok_or(StartError::SnapshotMissing)?;
            let (hard_state, entries) = (durable.hard_state, durable.entries);
            let found = node.complete_forced_recovery(Recovered { snapshot, hard_state, entries })?;
            node.resume(found.snapshot.clone())?;
            if let Some(outdated) = node.outdated() {
                return Err(outdated.into());
            }
            node.start_raft(found)?;
            node.raft.iter_mut().for_each(Raft::keep_earlier_promises);
        }
        node.update_links_and_announcements();
        Ok(node)
    }

    /// Returns the state machine, with everything that this node has applied.
    #[must_use]
    pub fn state_machine(&self) -> &S {
        &self.state_machine
    }

    /// Returns the topics, the partitions and the nodes that hold them, as of the last entry that this node has
    /// applied.
    #[must_use]
    pub fn metadata(&self) -> &Metadata {
        self.cluster_state.metadata()
    }

    /// Returns the number of open sessions, as of the last entry that this node has applied. At most
    /// [`SESSIONS_MAX`](crate::session::SESSIONS_MAX).
    #[must_use]
    pub fn sessions(&self) -> usize {
        self.cluster_state.sessions()
    }

    /// Returns the members, once the cluster has formed. Cheaper than [`Node::status`].
    #[must_use]
    pub fn membership(&self) -> Option<&raft::Membership> {
        self.raft.as_ref().map(Raft::membership)
    }

    /// Returns the full status of the node.
    #[must_use]
    pub fn status(&self) -> Status {
        let refused = self.raft.as_ref().map(|raft| raft.refusals().clone()).unwrap_or_default();
        Status {
            node: self.config.id,
            address: self.config.address.clone(),
            boot: self.boot,
            formation: self.formation.standing().clone(),
            refusal: self
                .formation
                .refusal()
                .cloned()
                .or_else(|| self.two_clusters())
                .or_else(|| self.other_machine()),
            raft: self.raft.as_ref().map(raft_status),
            peers: self.links.status(),
            gossip: self.gossip_status(),
            stats: Stats { refused, ..self.stats.clone() },
            halted: self.halted.clone(),
        }
    }

    /// Returns the role, term and leader, once the cluster has formed. Cheaper than [`Node::status`].
    #[must_use]
    pub fn standing(&self) -> Option<raft::SoftState> {
        self.raft.as_ref().map(Raft::standing)
    }

    /// Checks that this node leads and has committed an entry in its term. That term is then durable, and no other
    /// node can ever lead in it.
    #[must_use]
    pub fn has_committed_in_its_term(&self) -> bool {
        self.raft.as_ref().is_some_and(Raft::has_committed_in_its_term)
    }

    /// Returns the positions of the log (last, persisted, committed, applied), once the cluster has formed. Cheaper
    /// than [`Node::status`].
    #[must_use]
    pub fn indexes(&self) -> Option<raft::Indexes> {
        self.raft.as_ref().map(Raft::indexes)
    }

    /// Returns the number of commands that wait until the leader appends them. They wait only while others are in flight.
    #[must_use]
    pub fn commands_waiting(&self) -> usize {
        self.requests.queued.len()
    }

    /// Returns the index of the first log entry that is still in memory, once the cluster has formed.
    #[must_use]
    pub fn first_entry(&self) -> Option<LogIndex> {
        self.raft.as_ref().map(Raft::first_entry)
    }

    /// Returns the number of bytes that the log entries take in memory.
    #[must_use]
    pub fn log_bytes(&self) -> u64 {
        self.raft.as_ref().map_or(0, Raft::log_bytes)
    }

    /// Returns whether the disk was full, so that the node refuses commands that make its state larger.
    #[must_use]
    pub fn accepts_only_deletions(&self) -> bool {
        self.snapshots.lacks_room()
    }

    /// Returns the reason why the node has halted, if it has.
    #[must_use]
    pub fn halted(&self) -> Option<&Halt> {
        self.halted.as_ref()
    }

    /// Checks the invariants that hold after every step.
    ///
    /// # Panics
    ///
    /// If an invariant is broken: that is a bug of this crate.
    pub fn assert_invariants(&self) {
        self.formation.assert_invariants();
        if let Some(raft) = &self.raft {
            raft.assert_invariants();
        }
        if let Some(swim) = self.gossip_state.swim() {
            swim.assert_invariants();
        }
        if let Some(replicas) = self.replicas() {
            replicas.assert_invariants();
        }
        let under_way = self.proposals_under_way();
        assert!(under_way <= self.config.limits.proposals_max, "{under_way} proposals are under way");
    }

    fn start_raft(&mut self, recovered: Recovered) -> Result<(), RecoveryError> {
        let raft = Raft::start(
            self.config.id,
            self.boot,
            &self.config.timing,
            self.config.flow,
            self.seed,
            recovered,
            self.now,
        )?;
        self.raft = Some(raft);
        self.start_heartbeats();
        Ok(())
    }

    /// Stops the node for good. Clients whose commands are in progress learn that the outcome is unknown.
    fn halt(&mut self, reason: Halt) {
        self.give_up_requests();
        self.abandon_reads();
        self.abandon_followers();
        self.abandon_records();
        self.abandon_answers();
        self.end_hand_over();
        self.outputs.push_back(Output::Event(Event::Halted { reason: reason.clone() }));
        self.halted = Some(reason);
    }

    fn note_time(&mut self, now: Instant) {
        assert!(now >= self.now, "time went back from {} to {now}", self.now);
        self.now = now;
    }

    /// Starts a new step: the budgets of work per step are full again.
    fn begin_turn(&mut self) {
        self.requests.replies.begin_turn();
        self.replica_host.begin_turn();
        if let Some(raft) = &mut self.raft {
            raft.begin_turn();
        }
    }
}

impl<S: StateMachine> Machine for Node<S> {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        self.note_time(now);
        if self.halted.is_some() {
            if let Input::Request { id, .. } = input {
                self.refuse_request(id, Rejection::Halted);
            }
            return;
        }
        // The driver reports an unreachable node while it carries out the outputs of a step. With new budgets for each
        // report, the step would go on until nothing is left to send.
        if !matches!(input, Input::Unreachable(_)) {
            self.begin_turn();
        }
        match input {
            Input::Link { name, state } => self.handle_link(name, state),
            Input::Message { from, message } => self.handle_message(from, message),
            Input::Unreachable(node) => {
                self.stats.unreachable += 1;
                self.handle_unreachable(node);
            }
            Input::WallClock(wall) => {
                self.replica_host.note_wall_clock(self.now, wall);
                self.note_wall_clock(wall);
            }
            Input::Gossip(input) => self.handle_gossip(input),
            Input::Leave => self.leave(),
            Input::Written(id) => self.handle_written(id),
            Input::Read { id, batches } => self.records_read(id, batches),
            Input::ReadFailed { id, reason } => self.records_unreadable(id, reason),
            Input::SnapshotBuilt(state) => self.snapshot_built(state),
            Input::SnapshotSaved => self.snapshot_saved(),
            Input::SnapshotFailed { reason } => self.snapshot_failed(reason),
            Input::WriteFailed { id, reason } => self.halt(Halt::WriteFailed { id, reason }),
            Input::Request { id, from, request } => self.handle_request(id, from, request),
        }
        self.continue_leaving();
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.note_time(now);
        if self.halted.is_some() {
            return;
        }
        self.begin_turn();
        Timer::ALL.iter().for_each(|timer| (timer.handle_timeout)(self));
    }

    fn poll(&mut self) -> Option<Output> {
        if self.outputs.is_empty() && self.halted.is_none() {
            self.route();
        }
        if self.outputs.is_empty() && self.halted.is_none() {
            self.answer_some();
        }
        self.outputs.pop_front()
    }

    fn deadline(&self) -> Option<Instant> {
        if self.halted.is_some() {
            return None;
        }
        if self.requests.replies.waiting() > 0 || self.replica_host.has_more() {
            return Some(self.now);
        }
        Timer::ALL.iter().filter_map(|timer| (timer.deadline)(self)).min()
    }
}

impl<S> fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Node");
        debug.field("id", &self.config.id).field("formation", &self.formation.standing());
        debug.field("raft", &self.raft).finish_non_exhaustive()
    }
}

fn start_formation(
    config: &Config,
    standing: formation::FormationState,
    seed: Seed,
    now: Instant,
) -> Formation {
    let (address, peers) = (config.address.clone(), config.peers.clone());
    let formation = Formation::start(config.id, address, peers, standing, seed, now);
    let cache_time = config.limits.address_cache_time;
    let formation = if cache_time.is_zero() { formation } else { formation.proving_address(cache_time) };
    formation.listening_for(config.limits.founding_delay)
}

/// Returns the boot number of this start. A node that has lost its boot numbers draws one that no earlier start can
/// have used, because boot numbers identify its reads and calls for ever.
fn boot_after(durable: &Durable, seed: Seed) -> BootId {
    let is_damaged = durable.standing == formation::FormationState::Damaged;
    if is_damaged && durable.boot == BootId::default() {
        return BootId::new((seed.stream("boot after damage", 0).draw() >> 2) | (1 << 61));
    }
    durable.boot.next()
}

fn raft_status(raft: &Raft) -> RaftStatus {
    let raft::SoftState { role, term, leader } = raft.standing();
    let membership = raft.membership();
    let voters = membership.members().filter(|node| membership.is_voter(*node)).collect();
    let learners = membership.learners().iter().copied().collect();
    RaftStatus { role, term, leader, indexes: raft.indexes(), voters, learners }
}

#[cfg(test)]
mod tests;
