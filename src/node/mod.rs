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
//! Work that has to wait for something is a *part*: a type in a file of its own, which implements the trait in `part`. `state`
//! lists the parts, and `context` is what they share. A part changes only itself and the context. It may read other parts.
//! Every output of an inner machine and every message from a peer passes through `route`, which connects them.
//! `links` and `replies` are in the context, because many parts use them.
//!
//! - `requests`: which requests a caller may send. `proposals` and `reads` wait for a majority, `replies` for the reply's turn,
//!   `forward` for the leader, and `metadata_watch` for the next change of the metadata.
//! - `snapshots`: builds and saves snapshots. `transfer` sends them to followers in parts.
//! - `membership`: `join` joins an existing cluster, `changes` promotes learners that have caught up, and `links`
//!   selects the nodes to connect to.
//! - `gossip`: runs SWIM, which starts after the first write is durable.
//! - `partitions`: `heartbeat` reports this node to the controller, `controller` runs on the leader, and `replicas`
//!   connects the partition replicas to the rest of the node. `repair` has a node with damaged records rebuilt.
//! - `background`: work for another thread.
//! - `features`: which features may be used while some nodes run an earlier version.
//! - `lease_timer`: ends sessions in an idle cluster.
//! - `leaving`: what a node hands over before it stops.
//! - `other_cluster`: what happens when two clusters of the same name meet.
//! - `readiness`: whether the cluster can rely on this node while another one is stopped.
//! - `recovery`: how an operator continues with one node after a majority is lost.
//! - `rules`: name and versions of the state machine. `comparison` finds nodes that executed commands differently, and `about`
//!   answers questions about both.
//!
//! Requests are collected and proposed together when the driver drains the node, so a burst of commands is a single
//! append.
//!
//! # Compatibility
//!
//! [`Input`], [`Output`], [`Request`], [`Reply`], [`Message`] and [`Caller`] never get another variant, and [`Status`],
//! [`Config`] and [`Limits`] never get another field. So a driver may match and construct them exhaustively. Later features
//! travel inside the existing variants, and have methods and `#[non_exhaustive]` types of their own, such as [`Node::health`].
//! `node/extension.rs` describes how each type is extended.

mod about;
mod api;
mod background;
mod checkpoint;
mod cluster_time;
mod comparison;
mod config;
mod context;
pub(crate) mod extension;
mod features;
mod gate;
mod gossip;
mod inspect;
mod lease_timer;
mod leaving;
mod membership;
mod observed;
mod other_cluster;
mod part;
mod partitions;
mod readiness;
mod recovery;
mod requests;
mod route;
mod rules;
mod snapshots;
mod start_error;
mod state;
mod stats;

use core::fmt;

use self::context::Context;
use self::observed::StateMachineTap;
use self::state::State;
use crate::formation::{self, Formation};
use crate::id::BootId;
use crate::machine::Machine;
use crate::raft::{Raft, Recovered, RecoveryError};
use crate::rng::Seed;
use crate::state_machine::StateMachine;
use crate::time::Instant;

pub use self::api::{
    CallId, Caller, Event, GossipMember, GossipStatus, Halt, Health, Input, Lane, Life, LinkState,
    MemberStatus, Members, Message, NotReady, Notice, Outdated, Output, Part, Peer, PeerStatus, RaftStatus,
    Rejection, Reply, Request, SnapshotMessage, SnapshotMeta, Status, WriteBatch,
};
pub use self::background::{BackgroundJob, Job};
pub use self::checkpoint::Image;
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

/// One node of a cluster, with the state machine `S`.
pub struct Node<S> {
    cx: Context,
    state: State,
    state_machine: S,
    tap: StateMachineTap,
    halted: Option<Halt>,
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
        let state = State::start(&config, &durable.logs, &durable.entries, state_machine.rules(), now);
        let mut cx = Context::start(config, seed, boot, formation, now);
        cx.applied_bytes = durable.logs.room().awaiting_snapshot;
        let mut node = Node { cx, state, state_machine, tap: StateMachineTap::default(), halted: None };
        if is_damaged {
            node.cx.gate.begin_with(formation::FormationState::Damaged);
        }
        if is_member {
            let snapshot = durable.snapshot.ok_or(StartError::SnapshotMissing)?;
            let (hard_state, entries) = (durable.hard_state, durable.entries);
            let found = Recovered { snapshot, hard_state, entries };
            let found =
                recovery::complete(&mut node.cx, &mut node.state_machine, &node.state.programs.own, found)?;
            node.resume(found.snapshot.clone())?;
            if let Some(outdated) = features::outdated(&node.cx) {
                return Err(outdated.into());
            }
            node.start_raft(found)?;
            node.cx.raft.iter_mut().for_each(Raft::keep_earlier_promises);
        }
        node.state.join.update_links_and_announcements(&mut node.cx);
        Ok(node)
    }

    /// Checks the invariants that hold after every step.
    ///
    /// # Panics
    ///
    /// If an invariant is broken: that is a bug of this crate.
    pub fn assert_invariants(&self) {
        self.cx.formation.assert_invariants();
        if let Some(raft) = &self.cx.raft {
            raft.assert_invariants();
        }
        if let Some(swim) = self.cx.swim.as_deref() {
            swim.assert_invariants();
        }
        if let Some(replicas) = self.replicas() {
            replicas.assert_invariants();
        }
        let under_way = self.state.proposals.under_way();
        assert!(under_way <= self.cx.config.limits.proposals_max, "{under_way} proposals are under way");
    }

    fn start_raft(&mut self, recovered: Recovered) -> Result<(), RecoveryError> {
        let Context { config, boot, seed, now, raft, .. } = &mut self.cx;
        *raft = Some(Raft::start(config.id, *boot, &config.timing, config.flow, *seed, recovered, *now)?);
        self.state.each(|part| part.handle_raft_started(&mut self.cx));
        Ok(())
    }

    /// Stops the node for good. Clients whose commands are in progress learn that the outcome is unknown.
    fn halt(&mut self, reason: Halt) {
        self.state.each(|part| part.handle_not_leading(&mut self.cx));
        self.state.each(|part| part.handle_leader_lost(&mut self.cx));
        self.state.each(|part| part.handle_halt(&mut self.cx));
        self.abandon_answers();
        self.cx.event(Event::Halted { reason: reason.clone() });
        self.halted = Some(reason);
    }

    fn note_time(&mut self, now: Instant) {
        assert!(now >= self.cx.now, "time went back from {} to {now}", self.cx.now);
        self.cx.now = now;
    }

    /// Starts a new step: the budgets of work per step are full again.
    fn begin_turn(&mut self) {
        self.cx.replies.begin_turn();
        self.state.each(|part| part.begin_turn(&mut self.cx));
        if let Some(raft) = &mut self.cx.raft {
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
                self.cx.refuse_request(id, Rejection::Halted);
            }
            return;
        }
        // The driver reports an unreachable node while it carries out the outputs of a step. With new budgets for each
        // report, the step would go on until nothing is left to send.
        if !matches!(input, Input::Unreachable(_)) {
            self.begin_turn();
        }
        let standing = self.cx.standing();
        let Node { cx, state, .. } = self;
        match input {
            Input::Link { name, state: link } => self.handle_link(name, link),
            Input::Message { from, message } => self.handle_message(from, message),
            Input::Unreachable(node) => {
                cx.stats.unreachable += 1;
                self.handle_unreachable(node);
            }
            Input::WallClock(wall) => {
                state.replica_host.note_wall_clock(cx.now, wall);
                state.gossiping.note_wall_clock(cx, wall);
            }
            Input::Gossip(input) => state.gossiping.handle(cx, input),
            Input::Leave => state.each(|part| part.handle_leave(cx)),
            Input::Written(id) => self.handle_written(id),
            Input::Read { id, batches } => state.replica_host.handle_read(id, batches),
            Input::ReadFailed { id, reason } => {
                state.repair.handle_damage(cx, reason, state.replica_host.handle_unreadable(id));
            }
            Input::SnapshotBuilt(state) => self.snapshot_built(state),
            Input::SnapshotSaved => self.snapshot_saved(),
            Input::SnapshotFailed { reason } => {
                if let Err(halt) = state.snapshots.handle_failed(cx, reason) {
                    self.halt(halt);
                }
            }
            Input::WriteFailed { id, reason } => self.halt(Halt::WriteFailed { id, reason }),
            Input::Request { id, from, request } => self.handle_request(id, from, request),
        }
        self.route_standing(standing);
        self.state.leaving.advance(&mut self.cx, &self.state.proposals, &self.state.tracker);
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.note_time(now);
        if self.halted.is_some() {
            return;
        }
        self.begin_turn();
        self.cx.formation.handle_timeout(now);
        let standing = self.cx.standing();
        self.cx.raft.iter_mut().for_each(|raft| raft.handle_timeout(now));
        self.route_standing(standing);
        self.state.each(|part| part.handle_timeout(&mut self.cx));
        self.consider_snapshot();
        if let Err(halt) = self.state.repair.review(&mut self.cx, &self.state.tracker) {
            return self.halt(halt);
        }
        self.state.leaving.advance(&mut self.cx, &self.state.proposals, &self.state.tracker);
    }

    fn poll(&mut self) -> Option<Output> {
        if self.cx.outputs.is_empty() && self.halted.is_none() {
            self.route();
        }
        if self.cx.outputs.is_empty() && self.halted.is_none() {
            self.answer_some();
        }
        self.cx.outputs.pop_front()
    }

    fn deadline(&self) -> Option<Instant> {
        if self.halted.is_some() {
            return None;
        }
        if self.cx.replies.waiting() > 0 || self.state.replica_host.has_more() {
            return Some(self.cx.now);
        }
        let raft = self.cx.raft.as_ref().and_then(Raft::deadline);
        [self.cx.formation.deadline(), raft, self.state.deadline(&self.cx)].into_iter().flatten().min()
    }
}

impl<S> fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Node");
        debug.field("id", &self.cx.config.id).field("formation", &self.cx.formation.standing());
        debug.field("raft", &self.cx.raft).finish_non_exhaustive()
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

#[cfg(test)]
pub(crate) mod tests;
