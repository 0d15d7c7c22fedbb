//! Erases the types that an application supplies when it embeds a node: its state machine, its observer and its clock.
//!
//! Generic and `async` functions are compiled in the crate that uses them. So each public function that starts a node
//! erases these types first, and the remaining startup code is compiled only once, in this library.

use super::expiry_gauge::ExpiryGauge;
use super::ignored::SettingsComparison;
use super::lineage_notifier::LineageNotifier;
use super::reachability::ReachabilityTracker;
use super::settings::NodeSettings;
use crate::application::state_machine::StateMachine;
use crate::base::rng::Seed;
use crate::base::time::{Instant, WallSeconds};
use crate::driver::observed::{Observed, ObservedNode};
use crate::driver::recorder::Recorder;
use crate::driver::{Clock, Meter, Observer, Watcher};
use crate::node::{Durable, NodeMachine, StartError};

/// An application's state machine and observer. The only implementation is the pair `(state_machine, observer)`.
pub(crate) trait Application: Send {
    fn state_machine(&self) -> &dyn StateMachine;

    /// Starts the sans-IO node with this state machine, from the `durable` state that was read from the store.
    ///
    /// The returned closure holds the node, and yields it when it is called with the library's observers.
    fn start(
        self: Box<Self>,
        settings: &NodeSettings,
        seed: Seed,
        durable: Durable,
        now: Instant,
    ) -> Result<AttachObservers, StartError>;
}

/// Attaches the observers to a started node.
///
/// This is a separate step, because some of them need the transport, which starts later.
type AttachObservers = Box<dyn FnOnce(LibraryObservers) -> Box<dyn ObservedNode + Send>>;

/// The observers that this library adds to the application's.
pub(crate) struct LibraryObservers {
    /// The flight recorder, if it is enabled.
    pub(super) recorder: Option<Recorder>,
    /// Exports the expiry of the node's certificate as a metric.
    pub(super) expiry_gauge: ExpiryGauge,
    /// Publishes the leader and the members to watch channels.
    pub(super) watcher: Watcher,
    /// `None` unless a [`RaftNode`](crate::RaftNode) owns the node.
    pub(super) owner_observers: Option<OwnerObservers>,
}

/// The observers that only a [`RaftNode`](crate::RaftNode) has. They publish its metrics, the members that it can reach, and
/// its cluster's ID (the lineage).
///
/// The pairs are nested, because a pair of observers implements [`Observer`], but a triple does not.
pub(super) type OwnerObservers = (Meter, (ReachabilityTracker, LineageNotifier));

impl<S, O> Application for (S, O)
where
    S: StateMachine + Send + 'static,
    O: Observer<S> + Send + 'static,
{
    fn state_machine(&self) -> &dyn StateMachine {
        let (state_machine, _observer) = self;
        state_machine
    }

    fn start(
        self: Box<Self>,
        settings: &NodeSettings,
        seed: Seed,
        durable: Durable,
        now: Instant,
    ) -> Result<AttachObservers, StartError> {
        let (state_machine, application_observer) = *self;
        let node = NodeMachine::start_with(
            &settings.options,
            settings.config.clone(),
            seed,
            durable,
            state_machine,
            now,
        )?;
        let settings_comparison = SettingsComparison::new(&settings.config, settings.options.virtual_nodes);
        Ok(Box::new(move |library_observers| {
            let LibraryObservers { recorder, expiry_gauge, watcher, owner_observers } = library_observers;
            // Nested pairs form one observer, which calls its parts from left to right.
            let diagnostics = (recorder, (expiry_gauge, settings_comparison));
            let observers = (diagnostics, (watcher, (application_observer, owner_observers)));
            Box::new(Observed::new(node, observers))
        }))
    }
}

/// A clock of any type.
pub(super) struct BoxedClock(pub(super) Box<dyn Clock + Send>);

impl Clock for BoxedClock {
    fn now(&self) -> Instant {
        self.0.now()
    }

    fn wake_at(&self, instant: Instant) -> tokio::time::Instant {
        self.0.wake_at(instant)
    }

    fn wall(&self) -> WallSeconds {
        self.0.wall()
    }
}
