//! The application's part of a node: its state machine, its observer and its clock.
//!
//! Generic and `async` functions are compiled in the crate that uses them. So each public function that starts a node
//! erases these types first, and the rest of the start is compiled once, in this library.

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

/// A pair of a state machine and an observer.
pub(crate) trait Embedded: Send {
    fn state_machine(&self) -> &dyn StateMachine;

    /// Starts the sans-IO node with this state machine and observer.
    fn start(
        self: Box<Self>,
        settings: &NodeSettings,
        seed: Seed,
        durable: Durable,
        now: Instant,
    ) -> Result<AttachObservers, StartError>;
}

/// Completes a started node with the library's observers. They come later, because some need its transport.
type AttachObservers = Box<dyn FnOnce(LibraryObservers) -> Box<dyn ObservedNode + Send>>;

/// The library's observers of a node.
pub(crate) struct LibraryObservers {
    pub(super) recorder: Option<Recorder>,
    pub(super) expiry_gauge: ExpiryGauge,
    pub(super) watcher: Watcher,
    pub(super) owner_observers: Option<OwnerObservers>,
}

/// The observers that only a [`RaftNode`](crate::RaftNode) has.
pub(super) type OwnerObservers = (Meter, (ReachabilityTracker, LineageNotifier));

impl<S, O> Embedded for (S, O)
where
    S: StateMachine + Send + 'static,
    O: Observer<S> + Send + 'static,
{
    fn state_machine(&self) -> &dyn StateMachine {
        &self.0
    }

    fn start(
        self: Box<Self>,
        settings: &NodeSettings,
        seed: Seed,
        durable: Durable,
        now: Instant,
    ) -> Result<AttachObservers, StartError> {
        let (state_machine, observer) = *self;
        let node = NodeMachine::start_with(
            &settings.options,
            settings.config.clone(),
            seed,
            durable,
            state_machine,
            now,
        )?;
        let settings_comparison = SettingsComparison::new(&settings.config, settings.options.virtual_nodes);
        Ok(Box::new(|LibraryObservers { recorder, expiry_gauge, watcher, owner_observers }| {
            // A pair of observers is an observer, which calls its first part before its second.
            let observers =
                ((recorder, (expiry_gauge, settings_comparison)), (watcher, (observer, owner_observers)));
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
