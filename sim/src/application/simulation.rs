//! [`Simulation`]: runs a test for each of its seeds.

use core::fmt;
use core::ops::Range;
use core::panic::Location;
use core::time::Duration;
use std::error::Error;
use std::path::Path;
use std::sync::{Arc, Mutex};

use rivven_cluster::node::Config;
use rivven_cluster::primitives::lock;

use super::difference;
use super::explanation::Explanation;
use super::failure::{Failure, FaultOrigin, describe_path_or_error};
use super::invocation::{Invocation, plan_from_environment, seeds_from_environment};
use super::journal::{Cause, Outcome};
use super::plan::{Plan, PlanError, is_scripted};
use super::run::{NO_TIME_LIMIT, Runner};
use super::scheduler::TestFn;
use super::settings::Settings;
use super::summary::Summary;
use super::system::System;
use super::world::World;
use crate::kit::faults::NODES_MAX_LARGE;
use crate::kit::search::{UNSHARDED, cpu_count, for_each_seed};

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
    /// The plan of [`replay`](Self::replay), which runs instead of the seeds.
    plan: Option<Plan>,
}

impl Simulation {
    /// Creates a simulation with the seeds 0 to 19. The hosts 1 to `hosts` form the cluster, if their programs start nodes.
    ///
    /// [`World::host`] adds hosts without a node. With 0, the simulation has only those.
    ///
    /// # Panics
    ///
    /// If there are more than 60 hosts.
    #[track_caller]
    pub fn new(hosts: u64) -> Simulation {
        assert!(hosts <= NODES_MAX_LARGE, "a simulation has at most {NODES_MAX_LARGE} hosts, not {hosts}");
        let settings = Settings {
            node_count: hosts,
            config_changes: Vec::new(),
            deadline: Duration::from_secs(120),
            watchdog_timeout: Duration::from_secs(30),
            required_situations: Vec::new(),
            install_system: None,
        };
        Simulation { settings, seeds: 0..20, plan: None }
    }

    /// Sets the seeds. The environment variable `RIVVEN_SEED` replaces them with one seed (`17`) or a range (`0..1000`).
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
    /// snapshots, the initial members do not wait for an earlier cluster, and all nodes host partitions.
    pub fn configure(mut self, configure: impl Fn(&mut Config) + Send + Sync + 'static) -> Simulation {
        self.settings.config_changes.push(Arc::new(configure));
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
        self.settings.watchdog_timeout = limit;
        self
    }

    /// Fails the test unless some seed has a `tracing` event that contains this text.
    ///
    /// Use it for a situation that the test exists for, such as `"the lock is lost"`. The message and the fields of an event count,
    /// and so does the error that a program returns. The check is skipped in a replay, and if `RIVVEN_SEED` selects fewer
    /// seeds than the test has.
    ///
    /// # Panics
    ///
    /// If the text is empty.
    #[track_caller]
    pub fn sometimes(mut self, situation: impl Into<String>) -> Simulation {
        let situation = situation.into();
        assert!(!situation.is_empty(), "every event contains the empty text, so it would check nothing");
        self.settings.required_situations.push(situation);
        self
    }

    /// Calls `install` on each thread of a run. This is the interface of the crate `rivven-seeded-std`.
    #[doc(hidden)]
    pub fn with_system(mut self, install: fn(System)) -> Simulation {
        self.settings.install_system = Some(install);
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
        match Plan::parse(plan, self.settings.node_count) {
            Ok(plan) => Simulation { plan: Some(plan), ..self },
            Err(error) => panic!("the plan cannot be replayed: {error}"),
        }
    }

    /// Runs a test for each seed, on all cores.
    ///
    /// If all pass, this prints their [`Summary`], even if the output of tests is captured. The first seed runs twice, and this warns
    /// if the two runs differ. A single run that `RIVVEN_SEED` or `RIVVEN_PLAN` selects writes its log even if it passes.
    ///
    /// # Panics
    ///
    /// With the explanation of the lowest seed that fails. A seed fails if:
    ///
    /// - the test returns an error, or misses its [deadline](Self::deadline);
    /// - any task, state machine or resource panics, even if the panic is caught;
    /// - the program of a host never starts, or returns an error at each start;
    /// - a node violates an invariant of the library;
    /// - a process outlasts [SIGTERM](super::Host::terminated), or a task trips the [watchdog](Self::watchdog).
    ///
    /// It also panics if no seed reaches a [situation](Self::sometimes).
    #[track_caller]
    pub fn run(self, test: impl AsyncFn(World) -> Result<(), Box<dyn Error>> + Send + Sync + 'static) {
        print_or_panic(self.try_run(test));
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
        let boxed_test: TestFn = Arc::new(move |world| {
            let test = Arc::clone(&test);
            Box::pin(async move { test(world).await })
        });
        self.run_test(boxed_test, &Invocation::current(Location::caller()))
    }

    /// Runs the plan of [`replay`](Self::replay), or else the plan that `RIVVEN_PLAN` names, or else the seeds.
    fn run_test(self, test: TestFn, invocation: &Invocation) -> Result<Summary, Failure> {
        let runner = Runner { settings: self.settings, test };
        if let Some(plan) = self.plan {
            let Some(summary) = replay_plan(&runner, &plan, &FaultOrigin::Embedded, invocation)? else {
                panic!(
                    "the test has ended before the first fault of its plan, so the replay has checked nothing"
                );
            };
            return Ok(summary);
        }
        if let Some((path, text)) = plan_from_environment() {
            return replay_plan_file(&runner, &path, &text, invocation);
        }
        run_seeds(&runner, self.seeds, invocation)
    }
}

/// Prints what a simulation has tested, or panics with its failure.
#[track_caller]
fn print_or_panic(result: Result<Summary, Failure>) {
    let summary = match result {
        Ok(summary) => summary,
        Err(failure) => panic!("{failure}"),
    };
    let name = Invocation::current(Location::caller()).name;
    eprintln!("{name}: {summary}");
    if let Some(difference) = summary.nondeterminism() {
        eprintln!(
            "\nwarning: {name} is not deterministic, so a seed that fails may not repeat.\n{difference}\n"
        );
    }
}

/// Replays the `text` of a plan file. A test may have several simulations, so a plan that does not fit causes only a warning.
fn replay_plan_file(
    runner: &Runner,
    path: &Path,
    text: &str,
    invocation: &Invocation,
) -> Result<Summary, Failure> {
    let mismatch = match Plan::parse(text, runner.settings.node_count) {
        Ok(plan) => match replay_plan(runner, &plan, &FaultOrigin::File(path.to_owned()), invocation)? {
            Some(summary) => return Ok(summary),
            None => "the run has ended before the first fault".to_owned(),
        },
        Err(PlanError::Hosts { found, expected }) => format!(
            "the simulation was skipped, because its number of hosts is {expected}, and that of the plan is {found}"
        ),
        Err(error) => panic!("{} cannot be replayed: {error}", path.display()),
    };
    eprintln!("warning: a simulation of {} has not replayed {}: {mismatch}", invocation.name, path.display());
    let no_situations = [];
    Ok(Summary::new(&no_situations))
}

/// Runs a plan. Returns `None` if the test has ended before the first fault of the plan.
fn replay_plan(
    runner: &Runner,
    plan: &Plan,
    origin: &FaultOrigin,
    invocation: &Invocation,
) -> Result<Option<Summary>, Failure> {
    let run = || runner.run_plan(plan, NO_TIME_LIMIT);
    let first_run = run();
    let outcome = runner.rerun_if_cold(first_run, run);
    // Scripted faults come from the test itself, not from the plan.
    let has_started_planned_fault = outcome.started_faults.iter().any(|fault| !is_scripted(fault));
    let has_missed_all_faults = !plan.faults.is_empty() && !has_started_planned_fault;
    // A test that ends this early may not even have started its programs, which says nothing about the plan.
    let has_no_relevant_failure = matches!(outcome.failure_cause(), None | Some(Cause::NeverStarted));
    if has_missed_all_faults && has_no_relevant_failure {
        return Ok(None);
    }
    if outcome.failure.is_some() {
        return Err(Failure::new(&Explanation::without_reruns(outcome), origin, invocation));
    }
    if matches!(origin, FaultOrigin::File(_)) {
        save_log(&outcome, &format!("seed-{}-replay", plan.seed), invocation);
    }
    let mut summary = Summary::new(&runner.settings.required_situations);
    summary.add(&outcome);
    Ok(Some(summary))
}

/// Runs the seeds that `RIVVEN_SEED` selects, or else `test_seeds`, and checks that they reach all situations.
fn run_seeds(runner: &Runner, test_seeds: Range<u64>, invocation: &Invocation) -> Result<Summary, Failure> {
    let seed_count = |seeds: &Range<u64>| seeds.end - seeds.start;
    let seed_override = seeds_from_environment();
    let is_single_seed_selected = seed_override.as_ref().is_some_and(|seeds| seed_count(seeds) == 1);
    let seeds = seed_override.unwrap_or(test_seeds.clone());
    // With fewer seeds than the test asks for, a situation may be missed by chance.
    let has_enough_seeds = seed_count(&seeds) >= seed_count(&test_seeds);
    let plan_of_first_seed = Plan::empty(seeds.start, runner.settings.node_count);
    let on_pass = |outcome: &Outcome| {
        if is_single_seed_selected {
            save_log(outcome, &format!("seed-{}", outcome.plan.seed), invocation);
        }
    };
    let summary = run_seeds_until_failure(runner, seeds, &on_pass).map_err(|outcome| {
        Failure::new(&Explanation::of_seed(runner, *outcome), &FaultOrigin::Seed, invocation)
    })?;
    if has_enough_seeds && let Some(failure) = Failure::of_unreached_situations(&summary, &plan_of_first_seed)
    {
        return Err(failure);
    }
    Ok(summary)
}

/// Runs seeds in parallel until one fails. The error is the outcome of the lowest seed that has failed.
fn run_seeds_until_failure(
    runner: &Runner,
    seeds: Range<u64>,
    on_pass: &(dyn Fn(&Outcome) + Sync),
) -> Result<Summary, Box<Outcome>> {
    let first_seed = seeds.start;
    let failed_runs = Mutex::new(Vec::new());
    let summary = Mutex::new(Summary::new(&runner.settings.required_situations));
    for_each_seed(seeds, UNSHARDED, cpu_count(), |seed| {
        let mut outcome = runner.run_seed(seed);
        // The first run of a process is *cold*: it initializes lazy statics, and can therefore differ from later runs.
        if seed == first_seed && outcome.failure.is_none() {
            outcome = runner.rerun_if_cold(outcome, || runner.run_seed(seed));
        }
        // If the first seed still passes, it runs once more, to check that the application is deterministic.
        if seed == first_seed && outcome.failure.is_none() {
            let second_run = runner.run_seed(seed);
            lock(&summary).nondeterminism = difference::describe_first_difference(
                &outcome,
                &second_run,
                runner.settings.has_seeded_std(),
            );
            outcome = second_run;
        }
        let has_passed = outcome.failure.is_none();
        if has_passed {
            on_pass(&outcome);
            lock(&summary).add(&outcome);
        } else {
            lock(&failed_runs).push(outcome);
        }
        // Further seeds start only while this returns `true`.
        has_passed
    });
    match lock(&failed_runs).drain(..).min_by_key(|outcome| outcome.plan.seed) {
        Some(lowest_seed_run) => Err(Box::new(lowest_seed_run)),
        None => Ok(lock(&summary).clone()),
    }
}

fn save_log(outcome: &Outcome, file_stem: &str, invocation: &Invocation) {
    let write_result = invocation.write_file(&format!("{file_stem}.log"), &outcome.log_text());
    eprintln!("Log: {}", describe_path_or_error(&write_result));
}

impl fmt::Debug for Simulation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Simulation")
            .field("hosts", &self.settings.node_count)
            .field("seeds", &self.seeds)
            .finish_non_exhaustive()
    }
}
