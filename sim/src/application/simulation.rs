//! [`Simulation`]: runs a test for each of its seeds.

use core::fmt;
use core::ops::Range;
use core::panic::Location;
use core::time::Duration;
use std::error::Error;
use std::sync::{Arc, Mutex, OnceLock};

use rivven_cluster::node::Config;
use rivven_cluster::primitives::lock;

use super::difference;
use super::explanation::Explanation;
use super::failure::{Failure, Source, Summary};
use super::invocation::{Invocation, selected_plan, selected_seeds};
use super::journal::Outcome;
use super::plan::{FIRST_SCRIPTED, Plan, PlanError};
use super::run::Runner;
use super::scheduler::Test;
use super::settings::Settings;
use super::world::World;
use crate::kit::faults::NODES_MAX_LARGE;
use crate::kit::search::{each_seed, processors};

/// A test that runs an application on simulated hosts, once for each seed.
///
/// # Examples
///
/// A write that was acknowledged survives any faults:
///
/// ```
/// use std::time::Duration;
///
/// use rivven_cluster::KeyValue;
/// use rivven_sim::application::{Host, Simulation, World};
///
/// Simulation::new(3).seeds(0..1).run(async |world: World| {
///     // This is the `main` of each process.
///     world.start(async |host: Host| {
///         let node = host.node(KeyValue::default()).await?;
///         Ok(node.stopped().await?)
///     });
///
///     let client = world.client();
///     client.put("color", "blue").await?;
///     world.random_faults(Duration::from_secs(3)).await;
///     assert_eq!(client.get("color").await?, Some("blue".into()));
///     Ok(())
/// });
/// ```
#[derive(Clone)]
#[must_use]
pub struct Simulation {
    settings: Settings,
    seeds: Range<u64>,
    plan: Option<Plan>,
}

impl Simulation {
    /// Creates a simulation with the hosts 1 to `hosts`, and the seeds 0 to 19.
    ///
    /// # Panics
    ///
    /// If there is no host, or more than 60.
    #[track_caller]
    pub fn new(hosts: u64) -> Simulation {
        assert!(
            (1..=NODES_MAX_LARGE).contains(&hosts),
            "a simulation has 1 to {NODES_MAX_LARGE} hosts, not {hosts}"
        );
        let settings = Settings {
            hosts,
            configure: Vec::new(),
            deadline: Duration::from_secs(120),
            watchdog: Duration::from_secs(30),
        };
        Simulation { settings, seeds: 0..20, plan: None }
    }

    /// Sets the seeds. The variable `RIVVEN_SEED` replaces them with one seed, such as `17`, or a range, such as `0..1000`.
    ///
    /// # Panics
    ///
    /// If the range is empty.
    #[track_caller]
    pub fn seeds(self, seeds: Range<u64>) -> Simulation {
        assert!(!seeds.is_empty(), "the seeds {seeds:?} are empty, so the test would check nothing");
        Simulation { seeds, ..self }
    }

    /// Changes the configuration of each node, except its ID, its address, its peers and gossip.
    ///
    /// The initial configuration has the defaults of production, with three differences: the seed chooses how often nodes take
    /// snapshots, the founders do not wait for an earlier cluster, and all nodes host partitions.
    pub fn configure(mut self, configure: impl Fn(&mut Config) + Send + Sync + 'static) -> Simulation {
        self.settings.configure.push(Arc::new(configure));
        self
    }

    /// Sets the simulated time in which each run must end. The default is 120 s.
    ///
    /// The time of [`World::random_faults`] does not count, so each wait of a test checks that the application recovers. In
    /// total, that time may be ten times the deadline.
    pub fn deadline(mut self, deadline: Duration) -> Simulation {
        self.settings.deadline = deadline;
        self
    }

    /// Sets the real time after which a task that never waits fails the test. The default is 30 s.
    ///
    /// The thread of that run keeps running until the test program ends. Use `Duration::MAX` in a debugger.
    pub fn watchdog(mut self, limit: Duration) -> Simulation {
        self.settings.watchdog = limit;
        self
    }

    /// Runs only the seed and the random faults of a plan, which is the text of the JSON file that a failure has written.
    ///
    /// The plan runs once, and is not shrunk. The variable `RIVVEN_PLAN` names such a file for all simulations of a test. If the
    /// plan does not fit one of them, that simulation prints a warning and passes.
    ///
    /// # Panics
    ///
    /// If the text is no plan for this number of hosts.
    #[track_caller]
    pub fn replay(self, plan: &str) -> Simulation {
        match Plan::parse(plan, self.settings.hosts) {
            Ok(plan) => Simulation { plan: Some(plan), ..self },
            Err(error) => panic!("the plan cannot be replayed: {error}"),
        }
    }

    /// Runs a test for each seed, on all cores.
    ///
    /// The first seed runs twice. If the two runs differ, this prints a warning, even if the output of tests is captured.
    ///
    /// # Panics
    ///
    /// With the explanation of the lowest seed that fails. A seed fails if:
    ///
    /// - the test returns an error, or misses its [deadline](Self::deadline);
    /// - any task, state machine or resource panics, even if the panic is caught;
    /// - a node violates an invariant of the library;
    /// - a process outlasts [SIGTERM](super::Host::terminated), or a task trips the [watchdog](Self::watchdog).
    #[track_caller]
    pub fn run(self, test: impl AsyncFn(World) -> Result<(), Box<dyn Error>> + Send + Sync + 'static) {
        match self.try_run(test) {
            Ok(Summary { nondeterminism: None }) => {}
            Ok(Summary { nondeterminism: Some(difference) }) => {
                let name = Invocation::current(Location::caller()).name;
                eprintln!(
                    "\nwarning: {name} is not deterministic, so a seed that fails may not repeat.\n{difference}\n"
                );
            }
            Err(failure) => panic!("{failure}"),
        }
    }

    /// Runs a test like [`run`](Self::run), and returns the result.
    ///
    /// # Errors
    ///
    /// Returns the lowest seed that fails.
    ///
    /// # Panics
    ///
    /// If `RIVVEN_SEED` or `RIVVEN_PLAN` is invalid, or if the test reaches no fault of the plan in [`replay`](Self::replay).
    #[track_caller]
    pub fn try_run(
        self,
        test: impl AsyncFn(World) -> Result<(), Box<dyn Error>> + Send + Sync + 'static,
    ) -> Result<Summary, Failure> {
        let test = Arc::new(test);
        let test: Test = Arc::new(move |world| {
            let test = Arc::clone(&test);
            Box::pin(async move { test(world).await })
        });
        self.run_test(test, &Invocation::current(Location::caller()))
    }

    fn run_test(self, test: Test, invocation: &Invocation) -> Result<Summary, Failure> {
        let runner = Runner { settings: self.settings, test };
        if let Some(plan) = self.plan {
            let has_reached_a_fault = replay(&runner, &plan, &Source::Code, invocation)?;
            assert!(
                has_reached_a_fault,
                "the test has ended before the first fault of its plan, so the replay has checked nothing"
            );
            return Ok(Summary { nondeterminism: None });
        }
        if let Some((path, text)) = selected_plan() {
            // A test may have several simulations, and the plan belongs to one of them.
            let mismatch = match Plan::parse(&text, runner.settings.hosts) {
                Ok(plan) => (!replay(&runner, &plan, &Source::File(path.clone()), invocation)?)
                    .then(|| "the run has ended before the first fault".to_owned()),
                Err(PlanError::Hosts { found, expected }) => Some(format!(
                    "the simulation was skipped, because its number of hosts is {expected}, and that of the plan is {found}"
                )),
                Err(error) => panic!("{} cannot be replayed: {error}", path.display()),
            };
            if let Some(reason) = mismatch {
                let (name, path) = (&invocation.name, path.display());
                eprintln!("warning: a simulation of {name} has not replayed {path}: {reason}");
            }
            return Ok(Summary { nondeterminism: None });
        }
        sweep(&runner, selected_seeds().unwrap_or(self.seeds)).map_err(|outcome| {
            Failure::new(&Explanation::of_seed(&runner, *outcome), &Source::Seed, invocation)
        })
    }
}

/// Runs a plan once. Returns `false` if it has faults, but none of them has begun.
fn replay(runner: &Runner, plan: &Plan, source: &Source, invocation: &Invocation) -> Result<bool, Failure> {
    let outcome = runner.run_plan(plan);
    if outcome.defect.is_some() {
        return Err(Failure::new(&Explanation::of_one_run(outcome), source, invocation));
    }
    Ok(plan.faults.is_empty() || outcome.faults.iter().any(|begun| begun.id < FIRST_SCRIPTED))
}

/// Runs seeds until one fails, and returns the run of the lowest one that does.
fn sweep(runner: &Runner, seeds: Range<u64>) -> Result<Summary, Box<Outcome>> {
    let (first, failed, nondeterminism) = (seeds.start, Mutex::new(Vec::new()), OnceLock::new());
    each_seed(seeds, (1, 1), processors(), |seed| {
        let mut outcome = runner.run_seed(seed);
        if seed == first && outcome.defect.is_none() {
            let second = runner.run_seed(seed);
            nondeterminism.get_or_init(|| difference::describe(&outcome, &second));
            outcome = second;
        }
        let has_passed = outcome.defect.is_none();
        if !has_passed {
            lock(&failed).push(outcome);
        }
        has_passed
    });
    let lowest = lock(&failed).drain(..).min_by_key(|outcome| outcome.plan.seed);
    lowest.map_or(Ok(Summary { nondeterminism: nondeterminism.into_inner().flatten() }), |outcome| {
        Err(Box::new(outcome))
    })
}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation")
            .field("hosts", &self.settings.hosts)
            .field("seeds", &self.seeds)
            .finish_non_exhaustive()
    }
}
