//! [`Node`], which holds the protocol state of a node together with its state machine, and how it starts.

use core::fmt;

use super::api::config::Config;
use super::api::start_error::StartError;
use super::api::start_options::StartOptions;
use super::context::Context;
use super::executor::host::StateMachineHost;
use super::executor::slot::TypedSlot;
use super::parts::node_core::{Core, CoreWith};
use super::parts::state::NodeParts;
use super::recovery::Durable;
use super::route;
use crate::application::state_machine::StateMachine;
use crate::base::rng::Seed;
use crate::base::time::Instant;

/// The state of a cluster node, and the older of its two sans-IO interfaces.
///
/// A new driver should use [`NodeMachine`](super::NodeMachine), which wraps this type and has the same read-only methods.
///
/// # Driving a node
///
/// As a [`Machine`](crate::base::machine::Machine), this type consumes [`Input`](super::Input)s and produces [`Output`](super::Output)s. Its driver has the duties in
/// `docs/develop/custom-driver.md`, and does the following itself:
///
/// - It dials the configured [`peers`](Config::peers), and passes [`Input::WallClock`](super::Input::WallClock) at startup and every few seconds.
/// - It performs the operations of the store. It passes [`Input::Written`](super::Input::Written) only for the batch in flight, once that is durable.
///   The node panics at any other ID. It also lets an idle store [tidy](super::Storage::tidy), and uses no store that has failed.
/// - After it has drained the outputs, it calls [`poll_job`](Node::poll_job) and [`poll_upkeep`](Node::poll_upkeep), and stops if the node
///   has [`halted`](Node::halted).
/// - It calls [`offload`](Node::offload). Otherwise the node calls its state machine inside `handle` and `poll`.
/// - It passes [`Input::sender`](super::Input::sender) before the requests of each authenticated caller, and closes the
///   connections of the certificates that the [`policy`](Node::policy) revokes.
/// - While the node [accepts only deletions](Node::accepts_only_deletions), it checks the disk every few seconds.
/// - After [`Input::Leave`](super::Input::Leave), it waits for [`has_left`](Node::has_left), with a timeout.
///
/// Unlike a [`NodeMachine`](super::NodeMachine), the node counts a pause of its process toward the wait before a bootstrap, the
/// [`founding_delay`](super::Limits::founding_delay).
///
/// The node answers every query at once, so watches and lock waiters poll in a busy loop. To prevent that, the driver can hold
/// back each reply for which [`StateMachine::waits_for`] returns a key prefix. The driver then repeats the query with
/// [`query_again`](StateMachine::query_again) after a few seconds, or when [`changed_keys`](StateMachine::changed_keys) has a key
/// with the prefix or returns `None`. This does not work together with `offload`.
pub struct Node<S> {
    /// The whole state of the node. The slot holds the state machine, unless a job has borrowed it.
    pub(super) core: CoreWith<TypedSlot<S>>,
}

impl<S> Node<S> {
    pub(super) fn from_parts(cx: Context, parts: NodeParts, state_machine: S) -> Node<S> {
        let state_machine_host = StateMachineHost::new(TypedSlot::new(state_machine));
        Node { core: CoreWith { cx, parts, halted: None, first_election_timeout: None, state_machine_host } }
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
        let (cx, parts) =
            route::start::build_parts(options.founding, config, seed, &durable, &state_machine, now)?;
        let mut node = Node::from_parts(cx, parts, state_machine);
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

    /// Returns the core with the type `S` erased, so that its logic is compiled only once.
    pub(super) fn core(&self) -> &Core<'_> {
        &self.core
    }

    pub(super) fn core_mut(&mut self) -> &mut Core<'_> {
        &mut self.core
    }
}

impl<S> fmt::Debug for Node<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cx = &self.core.cx;
        let bootstrap_state = cx.formation.standing();
        f.debug_struct("Node")
            .field("id", &cx.config.id)
            .field("formation", &bootstrap_state)
            .field("raft", &cx.raft)
            .finish_non_exhaustive()
    }
}
