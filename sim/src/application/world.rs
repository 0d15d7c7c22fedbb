//! [`World`]: what a test controls in one run.
//!
//! A test runs inside a runtime, where it cannot start or drop another one. So its methods only record orders, which the scheduler
//! carries out right after the step of the test, in the same millisecond.

use core::cell::RefCell;
use core::fmt;
use core::ops::Range;
use core::time::Duration;
use std::collections::BTreeSet;
use std::error::Error;
use std::rc::Rc;
use std::sync::Arc;

use rivven_cluster::node::Caller;
use rivven_cluster::rng::Stream;
use rivven_cluster::{Client, ClientConfig};
use tokio::time::sleep;

use super::calls::Calls;
use super::host::Host;
use super::journal::Journal;
use super::plan::FIRST_SCRIPTED;
use super::process::Main;
use super::resource::Resource;
use super::schedule::Schedule;
use super::settings::millis;
use crate::cluster::world::hosts::pause::Turnstile;
use crate::cluster::world::hosts::site::Site;
use crate::cluster::world::identities::credentials;
use crate::cluster::world::names::Names;
use crate::kit::faults::{self, Fault, Window};

/// Time after which the supervisor restarts a process, in milliseconds.
pub(super) const RESTART_DELAY: Range<u64> = 100..1000;

/// Time in milliseconds after which one call of [`World::random_faults`] draws no more faults: a week.
const NEVER: u64 = 7 * 24 * 3_600_000;

/// The hosts and the network of one run. [`Simulation::run`](super::Simulation::run) passes it to the test.
///
/// Each host has a supervisor, which restarts its process within a second if it returns or crashes. The test itself has a host of
/// its own, which is never paused or isolated. Use `tokio::time::sleep` to let simulated time pass.
///
/// # Panics
///
/// A method that takes the number of a host panics if there is no such host.
#[derive(Clone)]
pub struct World {
    site: Site,
    journal: Arc<Journal>,
    calls: Calls,
    pub(super) orders: Rc<RefCell<Orders>>,
}

/// Creates the `main` of a process.
pub(super) type Program = Rc<dyn Fn(Host) -> Main>;

/// What the test and the scheduler tell each other.
pub(super) struct Orders {
    pub(super) program: Option<Program>,
    pub(super) schedule: Schedule,
    /// The hosts that must have no process.
    pub(super) stopped: BTreeSet<u64>,
    /// The hosts that have one.
    pub(super) running: BTreeSet<u64>,
    /// Number of calls of `random_faults` in progress.
    pub(super) chaos: u64,
    /// Whether random faults are drawn, and not taken from a given plan.
    draws: bool,
    /// Time in the plan at which the next call of `random_faults` begins.
    planned_until: u64,
    /// No run gets further in its plan.
    faults_max: u64,
    clients: u64,
    random: Stream,
    restart_delays: Stream,
}

impl World {
    pub(super) fn new(
        site: Site,
        journal: Arc<Journal>,
        calls: Calls,
        draws: bool,
        faults_max: u64,
    ) -> World {
        let orders = Orders {
            program: None,
            schedule: Schedule::default(),
            stopped: BTreeSet::new(),
            running: BTreeSet::new(),
            chaos: 0,
            draws,
            planned_until: 0,
            faults_max,
            clients: 0,
            random: site.seed.stream("test", 0),
            restart_delays: site.seed.stream("scripted crashes", 0),
        };
        World { site, journal, calls, orders: Rc::new(RefCell::new(orders)) }
    }

    /// Starts a program on every host. It is the `main` of each process, so it runs again after each restart.
    ///
    /// The program can spawn tasks, which pause and crash with it. If it returns, with or without an error, its process ends. What
    /// the closure captures is shared by all processes, and survives them.
    ///
    /// `?` converts most errors. For a `Box<dyn Error + Send + Sync>`, use `.map_err(|error| error as Box<dyn Error>)`.
    ///
    /// A later call replaces the program for all later restarts, as a deployment does.
    pub fn start(&self, program: impl AsyncFn(Host) -> Result<(), Box<dyn Error>> + 'static) {
        let program = Rc::new(program);
        let program: Program = Rc::new(move |host| {
            let program = Rc::clone(&program);
            Box::pin(async move { program(host).await })
        });
        let _replaced = self.orders.borrow_mut().program.replace(program);
    }

    /// Creates an external system from its model. The timeline has a lane with this name.
    pub fn resource<T: Send + 'static>(&self, name: &'static str, model: T) -> Resource<T> {
        Resource::new(name, model, self.calls.clone())
    }

    /// Opens a client on the host of the test, with a timeout of 10 s.
    ///
    /// It reaches both sides of a [partition](Self::partition), but no [isolated](Self::isolate) host.
    #[must_use]
    pub fn client(&self) -> Client {
        self.open_client(Caller::Client)
    }

    /// Opens a client like [`client`](Self::client) that has the rights of an operator.
    #[must_use]
    pub fn operator_client(&self) -> Client {
        self.open_client(Caller::Operator)
    }

    /// Returns the simulated time since the start of the run, like [`Host::now`].
    #[must_use]
    pub fn now(&self) -> Duration {
        Duration::from_millis(self.journal.now())
    }

    /// Returns a random number that follows from the seed.
    #[must_use]
    pub fn random(&self) -> u64 {
        self.orders.borrow_mut().random.draw()
    }

    /// Injects faults that follow from the seed, for this time. All of them have ended when this returns or is dropped.
    ///
    /// The [module](super#faults) lists them. If the test fails, they are shrunk. All calls of a run together
    /// may last ten times its [deadline](super::Simulation::deadline).
    pub async fn random_faults(&self, duration: Duration) {
        let _chaos = Chaos::begin(self, millis(duration));
        sleep(duration).await;
        // The scheduler ends the last faults after this step.
        sleep(Duration::from_millis(1)).await;
    }

    /// Kills the process of a host. Everything that it has written survives.
    #[track_caller]
    pub fn crash(&self, host: u64) {
        self.end_process(host, Fault::Restart { node: host });
    }

    /// Cuts the power of a host. Its process ends, and its disk loses all writes that were not synced.
    #[track_caller]
    pub fn power_loss(&self, host: u64) {
        self.end_process(host, Fault::PowerLoss { node: host });
    }

    /// Pauses all tasks of a host, as a suspended virtual machine or SIGSTOP does. Its clock keeps running.
    ///
    /// The pause lasts until [`resume`](Self::resume), a crash or a power loss.
    #[track_caller]
    pub fn pause(&self, host: u64) {
        self.begin(Fault::Pause { node: host });
    }

    /// Ends the [pause](Self::pause) of a host.
    #[track_caller]
    pub fn resume(&self, host: u64) {
        self.assert_exists(host);
        self.end_scripted(|fault| *fault == Fault::Pause { node: host });
    }

    /// Separates these hosts from the other hosts, until [`heal`](Self::heal). Both sides still reach the resources and the test.
    #[track_caller]
    pub fn partition(&self, hosts: impl IntoIterator<Item = u64>) {
        self.begin(Fault::Partition { island: hosts.into_iter().collect() });
    }

    /// Separates a host from everything, also from the resources and the test, until [`heal`](Self::heal).
    #[track_caller]
    pub fn isolate(&self, host: u64) {
        self.begin(Fault::Isolation { node: host });
    }

    /// Ends all partitions and isolations of the test. It does not end pauses.
    pub fn heal(&self) {
        self.end_scripted(|fault| fault.kind().is_of_network());
    }

    /// Sends [SIGTERM](Host::terminated) to the process of a host, and waits until it has ended.
    ///
    /// The host then stays down until [`restart`](Self::restart).
    pub async fn stop(&self, host: u64) {
        self.assert_exists(host);
        self.orders.borrow_mut().stopped.insert(host);
        while self.orders.borrow().running.contains(&host) {
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// [Stops](Self::stop) the process of a host, if it has one, and lets its supervisor start another one.
    pub async fn restart(&self, host: u64) {
        self.stop(host).await;
        self.orders.borrow_mut().stopped.remove(&host);
    }

    fn open_client(&self, caller: Caller) -> Client {
        let mut orders = self.orders.borrow_mut();
        orders.clients += 1;
        let seed = self.site.seed.child("client", orders.clients);
        let environment = self.site.wires.environment(faults::Host::CLIENTS, 0, seed, Turnstile::default());
        let addresses = (1..=self.site.shape.nodes).map(|host| Names::default().own(host).name()).collect();
        let config = ClientConfig { addresses, timeout: Duration::from_secs(10) };
        Client::open(
            &environment.expect("the host of the test has a free port"),
            &credentials(caller, 0),
            config,
        )
        .expect("the credentials are valid")
    }

    #[track_caller]
    fn begin(&self, fault: Fault) {
        for host in fault.nodes() {
            self.assert_exists(host);
        }
        self.orders.borrow_mut().schedule.add_scripted(self.journal.now(), u64::MAX, fault);
    }

    #[track_caller]
    fn end_process(&self, host: u64, fault: Fault) {
        self.resume(host);
        let (now, mut orders) = (self.journal.now(), self.orders.borrow_mut());
        let delay = orders.restart_delays.between(RESTART_DELAY.start, RESTART_DELAY.end);
        orders.schedule.add_scripted(now, now + delay, fault);
    }

    fn end_scripted(&self, is_chosen: impl Fn(&Fault) -> bool) {
        let is_chosen = |window: &Window| window.id >= FIRST_SCRIPTED && is_chosen(&window.fault);
        self.orders.borrow_mut().schedule.end(self.journal.now(), is_chosen);
    }

    #[track_caller]
    fn assert_exists(&self, host: u64) {
        let hosts = self.site.shape.nodes;
        assert!(
            (1..=hosts).contains(&host),
            "there is no host {host}: the simulation has hosts 1 to {hosts}"
        );
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").field("hosts", &self.site.shape.nodes).finish_non_exhaustive()
    }
}

/// A call of [`World::random_faults`] in progress.
struct Chaos<'a> {
    world: &'a World,
    /// IDs of its faults.
    faults: BTreeSet<u64>,
}

impl Chaos<'_> {
    /// Schedules the faults of the next `length` milliseconds of the plan.
    fn begin(world: &World, length: u64) -> Chaos<'_> {
        let (now, mut orders) = (world.journal.now(), world.orders.borrow_mut());
        let period = orders.planned_until..orders.planned_until + length.min(orders.faults_max).min(NEVER);
        orders.planned_until = period.end;
        orders.chaos += 1;
        let mut faults = BTreeSet::new();
        world.journal.with_plan(|plan| {
            if orders.draws {
                plan.draw(world.site.seed.stream("faults", period.start), period.clone());
            }
            for window in plan.faults.iter().filter(|window| period.contains(&window.begins)) {
                let in_run = |time: u64| now + time.min(period.end) - period.start;
                orders.schedule.add(Window {
                    begins: in_run(window.begins),
                    ends: in_run(window.ends),
                    ..window.clone()
                });
                faults.insert(window.id);
            }
        });
        Chaos { world, faults }
    }
}

impl Drop for Chaos<'_> {
    fn drop(&mut self) {
        let mut orders = self.world.orders.borrow_mut();
        orders.chaos -= 1;
        orders.schedule.end(self.world.journal.now(), |window| self.faults.contains(&window.id));
    }
}
