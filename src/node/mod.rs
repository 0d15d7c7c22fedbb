//! A complete cluster node as one sans-IO [`Machine`].
//!
//! Use this module to embed a node in your own event loop, with your own transport and storage. Start with
//! [`NodeMachine`], which documents the contract, and `docs/develop/custom-driver.md`.
//!
//! A node consumes inputs and produces outputs. Inside it, the formation protocol bootstraps the cluster, Raft
//! replicates the log, your state machine applies it, and SWIM detects failed members. The durability gate holds each
//! message back until the state that it depends on is durable.
//!
//! ```text
//!                 ┌──────────────────────────── node ────────────────────────────┐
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
//! The node queues proposals and appends them together when the driver drains its outputs, so a burst of commands
//! becomes a single append.
//!
//! # Compatibility
//!
//! [`Input`], [`Output`], [`Request`], [`Reply`], [`Message`] and [`Caller`] will not gain variants, and [`Status`],
//! [`Config`] and [`Limits`] will not gain fields, so a program may match and construct them exhaustively. New features
//! have their own methods and `#[non_exhaustive]` types, such as [`Node::health`].
//!
//! # Source layout
//!
//! Each kind of pending work is a *part*: a type in its own file that implements the trait in `parts`. A part may read other
//! parts, but changes only itself and the context.
//!
//! | Structure | Responsibility |
//! |---|---|
//! | `interface` | [`NodeMachine`], and the adapter that makes [`Node`] a `Machine` |
//! | `api` | The released types |
//! | `protocol` | The private types that the node works on |
//! | `compat` | The translation between the two, and the wire format |
//! | `parts` | The trait of the parts, their list, and images of them |
//! | `context` | What the parts share: time, protocols, replicated state and outputs |
//! | `route` | The wiring: every input, and every output of an inner protocol, passes through it |
//!
//! | Subject | Responsibility |
//! |---|---|
//! | `gate` | Holding each message until the writes that it depends on are durable |
//! | `requests` | Permissions, pending proposals and reads, forwarding, waiting queries, and scheduling replies |
//! | `executor` | Running the state machine on another thread |
//! | `snapshots` | Building, saving and transferring snapshots, and the transfer of a state on disk |
//! | `membership` | Joining, promoting learners, connections, gossip, fitness to lead, graceful shutdown, lineages, and detecting a second cluster |
//! | `partitions` | Controller heartbeats, the controller, the local replicas, and the scrub and repair of their records |
//! | `time` | Cluster time, and expiring sessions and firing timers in an idle cluster |
//! | `upgrades` | Feature levels, and negotiating the version of the state machine |
//! | `divergence` | Comparing the state machines of the nodes |
//! | `health` | Readiness, lasting problems, and the reports about both |
//! | `backup` | Exporting the state for a backup |
//! | `recovery` | Forced recovery from one node after the permanent loss of a quorum |

mod api;
pub(crate) mod backup;
pub(crate) mod compat;
mod context;
mod divergence;
mod executor;
mod gate;
mod health;
mod interface;
mod membership;
mod partitions;
mod parts;
pub(crate) mod protocol;
mod recovery;
mod requests;
mod route;
mod snapshots;
mod time;
mod upgrades;

use core::fmt;
use core::time::Duration;

use self::context::Context;
use self::context::work::Work;
use self::executor::host::Host;
use self::executor::slot::{Slot, TypedSlot};
use self::parts::state::State;
use self::protocol::{Incoming, LocalInput};
use crate::application::state_machine::StateMachine;
use crate::base::machine::Machine;
use crate::base::rng::Seed;
use crate::base::time::Instant;
use crate::raft::Raft;

pub use self::api::Said;
pub use self::api::config::{Config, Gossip, Limits, Partitioning};
pub use self::api::job::{BackgroundJob, Job};
pub use self::api::start_error::{LimitError, StartError};
pub use self::api::start_options::StartOptions;
pub use self::api::stats::Stats;
pub use self::api::{
    CallId, Caller, Event, GossipMember, GossipStatus, Halt, Health, Input, Integrity, Lane, Life, LinkState,
    MemberStatus, Members, Message, NotReady, Notice, Outdated, Output, Part, Peer, PeerStatus, Problem,
    RaftStatus, Rejection, Reply, Request, SnapshotMessage, SnapshotMeta, StateMachineFailure, Status,
    Unfitness, Vitals, WriteBatch,
};
#[cfg(feature = "quic-base")]
pub(crate) use self::divergence::fingerprint::Fingerprint;
pub use self::interface::input::NodeInput;
pub use self::interface::job::NodeJob;
pub use self::interface::machine::NodeMachine;
pub use self::interface::maintenance::StoreMaintenance;
pub use self::interface::memory::MemoryStorage;
pub use self::interface::opaque::{OpaqueMessage, OpaqueReply, OpaqueRequest};
pub use self::interface::output::NodeOutput;
pub use self::interface::storage::{Owner, SnapshotSaver, Storage, StorageError};
pub use self::interface::store_task::StoreTask;
pub use self::interface::timing::RequestTiming;
#[cfg(feature = "driver-core")]
pub(crate) use self::interface::{
    job::JobWork, maintenance::IDLE_TIME, store_guard::StoreGuard, store_task::StoreOperation,
};
pub use self::parts::image::Image;
pub use self::recovery::{Durable, ForcedRecovery, Holdings};
#[cfg(feature = "driver-core")]
pub(crate) use self::requests::authority::Rank;
pub use crate::cluster_state::about::{Difference, MachineStatus};
pub use crate::cluster_state::enrollment::{JoinStage, PendingJoin};
pub use crate::cluster_state::lineage::{Lineage, LineageError, Superseded};

/// Renamed to [`SnapshotMeta`].
#[deprecated(note = "renamed to `SnapshotMeta`")]
pub type Parcel = SnapshotMeta;

/// Renamed to [`SnapshotMessage`].
#[deprecated(note = "renamed to `SnapshotMessage`")]
pub type Transfer = SnapshotMessage;

/// Renamed to [`ForcedRecovery`].
#[deprecated(note = "renamed to `ForcedRecovery`")]
pub type Survivor = ForcedRecovery;

/// The state of a cluster node, and its first sans-IO interface.
///
/// A new driver should use [`NodeMachine`], which wraps this type and has the same read-only methods.
///
/// # Driving a node
///
/// As a [`Machine`], this type consumes [`Input`]s and produces [`Output`]s. Its driver has the duties in
/// `docs/develop/custom-driver.md`, and does the following itself:
///
/// - It dials the configured [`peers`](Config::peers), and passes [`Input::WallClock`] at startup and every few seconds.
/// - It performs the operations of the store. It passes [`Input::Written`] only for the batch in flight, once that is durable.
///   The node panics at any other ID. It also lets an idle store [tidy](Storage::tidy), and uses no store that has failed.
/// - After each drain, it calls [`poll_job`](Node::poll_job) and [`poll_upkeep`](Node::poll_upkeep), and stops if the node
///   has [`halted`](Node::halted).
/// - It calls [`offload`](Node::offload). Otherwise the node calls its state machine inside `handle` and `poll`.
/// - It passes [`Input::sender`] before the requests of each named caller, and follows [`policy`](Node::policy).
/// - While the node [accepts only deletions](Node::accepts_only_deletions), it checks the disk every few seconds.
/// - After [`Input::Leave`], it waits for [`has_left`](Node::has_left), with a timeout.
///
/// Unlike a [`NodeMachine`], the node counts a pause of its process toward the [`founding_delay`](Limits::founding_delay).
///
/// The node answers every query at once, so watches and lock waiters poll in a busy loop unless the driver holds a reply for
/// which [`StateMachine::waits_for`] returns a prefix. It releases that query after a few seconds, or when
/// [`changed_keys`](StateMachine::changed_keys) has a key with the prefix or returns `None`, and answers it with
/// [`query_again`](StateMachine::query_again). This does not work together with `offload`.
pub struct Node<S> {
    core: CoreWith<TypedSlot<S>>,
}

/// A node without the type of its state machine. It has all the logic, which is therefore compiled only once.
type Core<'a> = CoreWith<dyn Slot + 'a>;

struct CoreWith<T: ?Sized> {
    cx: Context,
    state: State,
    halted: Option<Halt>,
    /// Election timeout after the bootstrap, if a test cluster has shortened it. It is no part of a flight recording.
    first_election: Option<Duration>,
    /// As the last field, it lets a reference coerce to a [`Core`]. A box would need `S: 'static`, and lose `Send`.
    host: Host<T>,
}

impl<S> Node<S> {
    fn from_parts(cx: Context, state: State, state_machine: S) -> Node<S> {
        let host = Host::new(TypedSlot::new(state_machine));
        Node { core: CoreWith { cx, state, halted: None, first_election: None, host } }
    }
}

impl<S: StateMachine> Node<S> {
    /// Starts a node from its durable state, at time `now`.
    ///
    /// Pass `Durable::default()` for a new node. Pass `state_machine` in its initial state: the node restores the
    /// latest snapshot into it and replays the log. The node first writes its new boot number, and sends no message
    /// until that write is durable.
    ///
    /// `seed` must differ between nodes, and between starts of the same node. The node does not mix its ID into the
    /// seed, so nodes with the same seed draw the same election timeouts, which causes split votes. The seed also
    /// determines the token by which the cluster tells a joining node's disk from an earlier one. In production, draw
    /// the seed from the operating system's random source.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid, if the durable state is inconsistent or belongs to a removed node, or if
    /// this binary cannot apply it. The durable state is unchanged.
    pub fn start(
        config: Config,
        seed: Seed,
        durable: Durable,
        state_machine: S,
        now: Instant,
    ) -> Result<Node<S>, StartError> {
        Node::start_with(&StartOptions::default(), config, seed, durable, state_machine, now)
    }

    /// Starts a node like [`Node::start`], with further options.
    pub(crate) fn start_with(
        options: &StartOptions,
        config: Config,
        seed: Seed,
        durable: Durable,
        state_machine: S,
        now: Instant,
    ) -> Result<Node<S>, StartError> {
        let (cx, state) = route::start::parts(options.founding, config, seed, &durable, &state_machine, now)?;
        let mut node = Node::from_parts(cx, state, state_machine);
        node.core_mut().recover(durable)?;
        node.core_mut().apply_options(options);
        Ok(node)
    }

    /// Asserts the invariants that hold after every step. Simulations and fuzz targets call this.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated, which is a bug in this crate.
    pub fn assert_invariants(&self) {
        self.core().assert_invariants()
    }

    fn core(&self) -> &Core<'_> {
        &self.core
    }

    fn core_mut(&mut self) -> &mut Core<'_> {
        &mut self.core
    }
}

impl Core<'_> {
    fn apply_options(&mut self, options: &StartOptions) {
        if self.cx.raft.is_none() {
            self.cx.expected_lineage = options.lineage;
        }
        if let Some(rate) = options.scrub_rate {
            self.state.repair.set_scrub_rate(self.cx.now, rate);
        }
        self.state.leadership.priority = options.priority;
        self.cx.virtual_nodes =
            options.virtual_nodes.filter(|count| *count != crate::partition::ring::VIRTUAL_NODES);
        self.first_election = options.first_election;
    }

    fn assert_invariants(&self) {
        self.cx.formation.assert_invariants();
        if let Some(raft) = &self.cx.raft {
            raft.assert_invariants();
        }
        if let Some(swim) = self.cx.swim.as_deref() {
            swim.assert_invariants();
        }
        if let Some(replicas) = &self.state.replica_host.replicas {
            replicas.assert_invariants();
        }
        let in_flight = self.state.proposals.in_flight().saturating_sub(self.cx.access.in_flight());
        // A membership change counts only once it is appended, so it can exceed the limit within a batch of inputs.
        assert!(
            in_flight.saturating_sub(1) <= self.cx.config.limits.proposals_max,
            "{in_flight} proposals are under way"
        );
    }

    /// Halts the node. Commands in flight receive the reply that their outcome is unknown.
    fn halt(&mut self, reason: Halt) {
        self.state.each(|part| part.handle_not_leading(&mut self.cx));
        self.state.each(|part| part.handle_leader_lost(&mut self.cx));
        self.state.each(|part| part.handle_halt(&mut self.cx));
        self.abandon_read_only_calls(true);
        self.abandon_answers();
        self.halted = Some(reason);
        self.report_halt();
    }

    /// Reports the halt, unless its reason has yet to become durable.
    fn report_halt(&mut self) {
        if let Some(reason) = self.halted().cloned() {
            self.cx.event(Event::Halted { reason });
        }
    }

    fn advance_clock(&mut self, now: Instant) {
        assert!(
            now >= self.cx.now,
            "time went back from {} to {now}, against duty 1 of docs/develop/custom-driver.md",
            self.cx.now
        );
        if self.cx.formation.watches_for_pauses()
            && let Some(due) = self.next_deadline()
        {
            // The delay up to the last call has been counted already.
            self.cx.formation.on_timer_lateness(now, now.saturating_since(due.max(self.cx.now)));
        }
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

    /// Handles one input.
    fn step(&mut self, now: Instant, incoming: Incoming) {
        self.advance_clock(now);
        if let Incoming::Local(input @ (LocalInput::Sender(_) | LocalInput::PeerLineage(_))) = incoming {
            return self.handle_local(input);
        }
        if self.halted.is_some() {
            if let Incoming::Request { id, .. } = incoming {
                self.cx.reject_request(id, Rejection::Halted);
            } else if let Incoming::Local(LocalInput::Store(result)) = incoming {
                self.continue_final_write(&result);
            }
            return;
        }
        // The driver reports an unreachable node while it carries out the outputs of a step. With new budgets for each
        // report, the step would go on until nothing is left to send.
        if !matches!(incoming, Incoming::Local(LocalInput::Unreachable(_))) {
            self.begin_turn();
        }
        let soft_state = self.cx.soft_state();
        match incoming {
            Incoming::Message { from, lineage, message } => self.handle_message(from, lineage, message),
            Incoming::Request { id, from, request } => self.handle_request(id, from, request),
            Incoming::Local(input) => self.handle_local(input),
            Incoming::JobDone(result) => self.handle_job_result(result),
        }
        self.route_soft_state(soft_state);
        self.state.leaving.advance(&mut self.cx, &self.state.proposals, &self.state.tracker);
    }

    fn fire_timers(&mut self, now: Instant) {
        self.advance_clock(now);
        if self.halted.is_some() {
            return;
        }
        self.begin_turn();
        self.cx.formation.handle_timeout(now);
        let soft_state = self.cx.soft_state();
        let may_lead = !self.cx.lacks_state && !self.state.leadership.defers_campaign(&self.cx);
        if let Some(raft) = &mut self.cx.raft {
            raft.advance_clock(now, may_lead);
        }
        self.route_soft_state(soft_state);
        self.state.each(|part| part.handle_timeout(&mut self.cx));
        self.abandon_read_only_calls(false);
        self.send_disk_queries();
        self.review_leadership();
        self.review_sightings();
        if self.halted.is_some() {
            return;
        }
        if let Some(replicas) = &self.state.replica_host.replicas {
            self.state.readiness.watch_copies(&self.cx, replicas.copied_total());
        }
        if self.state.diagnosis.is_due(&self.cx) {
            let ready = self.readiness();
            let others = [self.state.lineages.problem(&self.cx), self.state.tracker.problem(&self.cx)];
            self.state.diagnosis.review(&mut self.cx, ready, others.into_iter().flatten());
        }
        self.consider_snapshot();
        self.state.repair.advance(&mut self.cx, self.state.replica_host.replicas.as_deref());
        self.state.leaving.advance(&mut self.cx, &self.state.proposals, &self.state.tracker);
    }

    fn next_output(&mut self) -> Option<Output> {
        if self.cx.is_on_disk && !self.cx.driver.runs_executor && self.halted.is_none() {
            let reason = "its driver must call `Node::offload`, and no wrapper may run inline".to_owned();
            self.halt(Halt::DatabaseFailed { reason });
        }
        if self.may_produce_more() {
            self.route();
        }
        if self.may_produce_more() {
            self.repeat_released_queries();
            self.answer_queued_reads();
        }
        if self.may_produce_more() && self.cx.driver.runs_executor {
            self.schedule_task();
        }
        self.cx.outputs.pop_front()
    }

    /// Returns whether the driver has taken all outputs, and the node has not halted.
    fn may_produce_more(&self) -> bool {
        self.cx.outputs.is_empty() && self.halted.is_none()
    }

    /// Takes the next background job that does not need the state machine.
    fn take_work(&mut self) -> Option<Work> {
        self.cx.driver.runs_jobs = true;
        self.cx
            .jobs
            .background
            .pop_front()
            .or_else(|| self.state.metadata_cache.take_job(&self.cx, &self.state.watchers))
            .or_else(|| self.state.controller_host.take_search(&self.cx))
    }

    fn next_deadline(&self) -> Option<Instant> {
        if self.halted.is_some() {
            return None;
        }
        if self.cx.replies.waiting() > 0 || self.state.replica_host.has_more() || self.may_repeat_query() {
            return Some(self.cx.now);
        }
        let raft = self.cx.raft.as_ref().and_then(Raft::deadline);
        [self.cx.formation.deadline(), raft, self.state.deadline(&self.cx)].into_iter().flatten().min()
    }
}

impl<S> fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Node");
        debug.field("id", &self.core.cx.config.id).field("formation", &self.core.cx.formation.standing());
        debug.field("raft", &self.core.cx.raft).finish_non_exhaustive()
    }
}

#[cfg(test)]
pub(crate) mod tests;
