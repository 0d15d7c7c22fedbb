//! [`World`]: what a test controls in one run.
//!
//! A test runs inside a tokio runtime, where it cannot start or drop the runtime of a process. So the methods of [`World`] only
//! change the [`Controls`], which the scheduler applies right after the step of the test, in the same millisecond.

use core::cell::RefCell;
use core::fmt;
use core::ops::Range;
use core::time::Duration;
use std::collections::BTreeSet;
use std::error::Error;
use std::rc::Rc;
use std::sync::Arc;

use rivven_cluster::Client;
use rivven_cluster::node::Caller;
use rivven_cluster::rng::Stream;
use rivven_cluster::sorted_map::SortedMap;
use tokio::time::sleep;

use super::chaos::Chaos;
use super::context::Context;
use super::host::Host;
use super::journal::TEST_HOST;
use super::plan::{OPEN_ENDED, is_scripted};
use super::process::MainFuture;
use super::resource::Resource;
use super::schedule::Schedule;
use super::settings::to_millis;
use crate::kit::faults::{Fault, NODES_MAX_LARGE, Window};

/// Time after which the supervisor restarts a process, in milliseconds.
pub(super) const RESTART_DELAY_MS: Range<u64> = 100..1000;

/// The hosts and the network of one run. [`Simulation::run`](super::Simulation::run) passes it to the test.
///
/// Each host has a supervisor, which restarts its process within a second if it returns or [crashes](Self::crash). A random
/// crash can keep it down for longer. The test itself has a host of its own, which is never paused or isolated.
///
/// Use `tokio::time::sleep` to let simulated time pass.
///
/// # Panics
///
/// A method that takes the number of a host panics if there is no such host.
#[derive(Clone)]
pub struct World {
    /// What all hosts share. Its `site` has the seed and the parameters (the `shape`) of the run.
    context: Arc<Context>,
    pub(super) controls: Rc<RefCell<Controls>>,
}

/// Creates the main future of a process.
pub(super) type Program = Rc<dyn Fn(Host) -> MainFuture>;

/// The state that the test shares with the scheduler. Hosts are identified by their numbers.
pub(super) struct Controls {
    /// The program of each host that has one.
    pub(super) programs: SortedMap<u64, Program>,
    /// The faults that are active or still to come.
    pub(super) schedule: Schedule,
    /// The hosts that the test has [stopped](World::stop), and that must have no process.
    pub(super) stopped_hosts: BTreeSet<u64>,
    /// The hosts that have a process.
    pub(super) running_hosts: BTreeSet<u64>,
    /// The source of the random faults.
    pub(super) chaos: Chaos,
    /// The source of [`World::random`].
    rng: Stream,
    /// Decides how long a host stays down after the test has crashed it.
    restart_delay_rng: Stream,
}

impl Controls {
    /// Checks whether a fault is active, or the test keeps a host down.
    pub(super) fn has_fault(&self) -> bool {
        !self.schedule.active_windows().is_empty() || !self.stopped_hosts.is_empty()
    }
}

impl World {
    pub(super) fn new(context: Arc<Context>, chaos: Chaos) -> World {
        let controls = Controls {
            programs: SortedMap::new(),
            schedule: Schedule::default(),
            stopped_hosts: BTreeSet::new(),
            running_hosts: BTreeSet::new(),
            chaos,
            rng: context.site.seed.stream("test", 0),
            restart_delay_rng: context.site.seed.stream("scripted crashes", 0),
        };
        World { context, controls: Rc::new(RefCell::new(controls)) }
    }

    /// Starts a program on every host of [`Simulation::new`](super::Simulation::new). It is the `main` of each process, so it runs
    /// again after each restart.
    ///
    /// The program can spawn tasks, which pause and crash with it. If it returns, with or without an error, its process ends. What
    /// the closure captures is shared by all processes, and survives them.
    ///
    /// `?` converts most errors. For a `Box<dyn Error + Send + Sync>`, use `.map_err(|error| error as Box<dyn Error>)`.
    ///
    /// A later call replaces the program for all later restarts, as a deployment does.
    ///
    /// # Panics
    ///
    /// If the simulation was created with 0 hosts.
    #[track_caller]
    pub fn start(&self, program: impl AsyncFn(Host) -> Result<(), Box<dyn Error>> + 'static) {
        let node_count = self.context.site.shape.nodes;
        assert!(
            node_count > 0,
            "`Simulation::new(0)` has no host for this program; add one with `World::host`"
        );
        let program = boxed_program(program);
        for host in 1..=node_count {
            self.deploy(host, Rc::clone(&program));
        }
    }

    /// Adds a host without a node, starts a program on it as [`start`](Self::start) does, and returns its number.
    ///
    /// The host meets the same faults as all others. Its program can open a [client](Host::client) of the cluster, and
    /// [sockets](super::net) reach it by its name. If a host has this name already, such as `node2`, this replaces only its program.
    ///
    /// # Panics
    ///
    /// If the name is not a host name, or if the simulation would have more than 60 hosts.
    #[track_caller]
    pub fn host(
        &self,
        name: &str,
        program: impl AsyncFn(Host) -> Result<(), Box<dyn Error>> + 'static,
    ) -> u64 {
        let host = self.find_or_add_host(name);
        self.deploy(host, boxed_program(program));
        host
    }

    /// Creates an external system from its model. The timeline has a lane with this name.
    pub fn resource<T: Send + 'static>(&self, name: &'static str, model: T) -> Resource<T> {
        Resource::new(name, model, Arc::clone(&self.context))
    }

    /// Opens a client on the host of the test, with a timeout of 10 s.
    ///
    /// It reaches both sides of a [partition](Self::partition), but no [isolated](Self::isolate) host. Do not pass it to a program,
    /// which would escape the faults of its host. If a program calls this, it gets a client like that of [`Host::client`].
    ///
    /// # Panics
    ///
    /// If the simulation has no nodes.
    #[must_use]
    #[track_caller]
    pub fn client(&self) -> Client {
        self.context.open_client(Caller::Client)
    }

    /// Opens a client like [`client`](Self::client) that has the rights of an operator.
    #[must_use]
    #[track_caller]
    pub fn operator_client(&self) -> Client {
        self.context.open_client(Caller::Operator)
    }

    /// Returns the simulated time since the start of the run, like [`Host::now`].
    #[must_use]
    pub fn now(&self) -> Duration {
        Duration::from_millis(self.context.journal.now_ms())
    }

    /// Returns a random number that follows from the seed.
    #[must_use]
    pub fn random(&self) -> u64 {
        self.controls.borrow_mut().rng.draw()
    }

    /// Injects faults that follow from the seed, for this time. All of them have ended when this returns or is dropped.
    ///
    /// No fault lasts longer than `duration`. So that faults can outlast the timeouts of the application, choose at least a
    /// minute, and at least four times the longest timeout.
    ///
    /// `docs/test/services.md#faults` lists the faults. If the test fails, they are shrunk. All calls of a run together
    /// may last ten times its [deadline](super::Simulation::deadline).
    pub async fn random_faults(&self, duration: Duration) {
        let _guard = RandomFaultsGuard::begin(self, to_millis(duration));
        sleep(duration).await;
        // The scheduler ends the last faults only after the current step of the test, so wait for one more step.
        sleep(Duration::from_millis(1)).await;
    }

    /// Kills the process of a host. Everything that it has written survives.
    #[track_caller]
    pub fn crash(&self, host: u64) {
        self.schedule_crash(host, Fault::Restart { node: host });
    }

    /// Cuts the power of a host. Its process ends, and its disk loses all writes that were not synced.
    #[track_caller]
    pub fn power_loss(&self, host: u64) {
        self.schedule_crash(host, Fault::PowerLoss { node: host });
    }

    /// Pauses all tasks of a host, as a suspended virtual machine or SIGSTOP does. Its clock keeps running.
    ///
    /// The pause lasts until [`resume`](Self::resume), a crash or a power loss.
    #[track_caller]
    pub fn pause(&self, host: u64) {
        self.begin_scripted_fault(Fault::Pause { node: host });
    }

    /// Ends the [pause](Self::pause) of a host.
    #[track_caller]
    pub fn resume(&self, host: u64) {
        self.assert_exists(host);
        self.end_scripted_faults(|fault| *fault == Fault::Pause { node: host });
    }

    /// Separates these hosts from the other hosts, until [`heal`](Self::heal). Both sides still reach the resources and the test.
    #[track_caller]
    pub fn partition(&self, hosts: impl IntoIterator<Item = u64>) {
        self.begin_scripted_fault(Fault::Partition { island: hosts.into_iter().collect() });
    }

    /// Separates a host from everything, also from the resources and the test, until [`heal`](Self::heal).
    #[track_caller]
    pub fn isolate(&self, host: u64) {
        self.begin_scripted_fault(Fault::Isolation { node: host });
    }

    /// Ends all partitions and isolations of the test. It does not end pauses.
    pub fn heal(&self) {
        self.end_scripted_faults(|fault| fault.kind().is_network_fault());
    }

    /// Sends [SIGTERM](Host::terminated) to the process of a host, and waits until it has ended.
    ///
    /// The host then stays down until [`restart`](Self::restart).
    pub async fn stop(&self, host: u64) {
        self.assert_exists(host);
        self.controls.borrow_mut().stopped_hosts.insert(host);
        while self.controls.borrow().running_hosts.contains(&host) {
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// [Stops](Self::stop) the process of a host, if it has one, and lets its supervisor start another one.
    pub async fn restart(&self, host: u64) {
        self.stop(host).await;
        self.controls.borrow_mut().stopped_hosts.remove(&host);
    }

    #[track_caller]
    fn find_or_add_host(&self, name: &str) -> u64 {
        if let Some(host) = self.context.host_named(name)
            && host != TEST_HOST
        {
            return host;
        }
        let starts_with_letter = name.starts_with(|first: char| first.is_ascii_alphabetic());
        let has_valid_characters =
            name.chars().all(|character| character.is_ascii_alphanumeric() || "-_.".contains(character));
        // No host of a program has this name, so it resolves only if it is reserved, like `test` and `localhost`.
        let is_reserved = self.context.resolve(name).is_ok();
        let is_valid_name = starts_with_letter && has_valid_characters && !is_reserved;
        assert!(
            is_valid_name,
            "{name:?} cannot name a host: begin with a letter, continue with letters, digits, `-`, `_` and `.`, and avoid \
             `test` and `localhost`"
        );
        assert!(
            self.context.host_count() < NODES_MAX_LARGE,
            "a simulation has at most {NODES_MAX_LARGE} hosts"
        );
        let host = self.context.add_host(name.to_owned());
        self.context.journal.with_plan(|plan| plan.record_host_name(host, name));
        host
    }

    /// Sets the program that the next process of a host runs.
    fn deploy(&self, host: u64, program: Program) {
        // The destructor of the old program may use the world, so it must run after the borrow has ended.
        let _replaced_program = self.controls.borrow_mut().programs.insert(host, program);
    }

    /// Begins a fault that the test asks for, as opposed to a random one. It lasts until the test ends it.
    #[track_caller]
    fn begin_scripted_fault(&self, fault: Fault) {
        for host in fault.nodes() {
            self.assert_exists(host);
        }
        self.controls.borrow_mut().schedule.add_scripted(self.context.journal.now_ms(), OPEN_ENDED, fault);
    }

    /// Ends any scripted pause of a host, and applies a fault that keeps the host down until its supervisor restarts it.
    #[track_caller]
    fn schedule_crash(&self, host: u64, fault: Fault) {
        self.resume(host);
        let now = self.context.journal.now_ms();
        let mut controls = self.controls.borrow_mut();
        let restart_delay_ms =
            controls.restart_delay_rng.between(RESTART_DELAY_MS.start, RESTART_DELAY_MS.end);
        controls.schedule.add_scripted(now, now + restart_delay_ms, fault);
    }

    fn end_scripted_faults(&self, is_selected: impl Fn(&Fault) -> bool) {
        let should_end = |window: &Window| is_scripted(window) && is_selected(&window.fault);
        self.controls.borrow_mut().schedule.end_faults(self.context.journal.now_ms(), should_end);
    }

    #[track_caller]
    fn assert_exists(&self, host: u64) {
        let host_count = self.context.host_count();
        assert!(
            (1..=host_count).contains(&host),
            "there is no host {host}: the simulation has hosts 1 to {host_count}"
        );
    }
}

impl fmt::Debug for World {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("World").field("hosts", &self.context.host_count()).finish_non_exhaustive()
    }
}

fn boxed_program(program: impl AsyncFn(Host) -> Result<(), Box<dyn Error>> + 'static) -> Program {
    let program = Rc::new(program);
    Rc::new(move |host| {
        let program = Rc::clone(&program);
        Box::pin(async move { program(host).await })
    })
}

/// Keeps the fault period of one call of [`World::random_faults`] active until the guard is dropped.
struct RandomFaultsGuard<'a> {
    world: &'a World,
    period_id: u64,
}

impl RandomFaultsGuard<'_> {
    fn begin(world: &World, duration_ms: u64) -> RandomFaultsGuard<'_> {
        let Controls { chaos, schedule, .. } = &mut *world.controls.borrow_mut();
        RandomFaultsGuard { world, period_id: chaos.begin_period(duration_ms, schedule) }
    }
}

impl Drop for RandomFaultsGuard<'_> {
    fn drop(&mut self) {
        let Controls { chaos, schedule, .. } = &mut *self.world.controls.borrow_mut();
        chaos.end_period(self.period_id, schedule);
    }
}
