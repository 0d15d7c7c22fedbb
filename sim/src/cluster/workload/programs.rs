//! Selects the programs of a run, and runs them. A program is a simulated client or operator, which runs as a task.
//!
//! Each program has an [`Actor`], its handle to the simulation. The *pure* world runs sans-IO nodes, and the *turmoil* world
//! runs nodes over QUIC.

use std::sync::Arc;

use rivven_cluster::node::Caller;
use rivven_cluster::quic::BoxFuture;
use tokio::task::JoinSet;

use super::actor::{Actor, Phase, WorkloadEnvironment, WorkloadEvent, WorldHandle};
use super::generator::{self, Role};
use super::{
    backups, coordination, embedder, evictions, group, hoarder, monitor, operator, procedures, records,
    suspensions, tenants,
};
use crate::cluster::app::Application;
use crate::cluster::checkers::Exemption;
use crate::cluster::scenario::shape::Shape;
use crate::cluster::scenario::{Scenario, WorldKind};
use crate::kit::faults::{Fault, Window};

/// The programs of a run, which have not started yet.
pub(crate) struct Programs {
    futures: Vec<BoxFuture<()>>,
}

impl Programs {
    /// Selects the programs of a scenario. Those that need the key-value store run only if the application has it.
    pub(crate) fn select(
        scenario: &Scenario,
        app: &impl Application,
        world: &WorldHandle,
        environment: &Arc<dyn WorkloadEnvironment>,
    ) -> Programs {
        let shape = &scenario.shape;
        let seed = scenario.root().child("programs", 0);
        let new_actor = || world.actor(environment, seed);
        let has_access_control = shape.restricts && tenants::is_supported_by(app);
        let mut programs: Vec<BoxFuture<()>> =
            if has_access_control { access_programs(scenario, new_actor) } else { Vec::new() };
        // In a run with access control, these actors have a client name that the policy restricts.
        let new_restricted_actor =
            || new_actor().with_identity(has_access_control.then(tenants::program_identity));
        if shape.has_partitions() {
            programs.extend(topic_programs(shape, new_restricted_actor));
        }
        let has_key_value_store = app.coordinates();
        if has_key_value_store {
            let coordination_workload =
                coordination::CoordinationWorkload::draw(&mut seed.stream("coordination", 0));
            for number in 0..shape.coordinators {
                programs.push(coordination_workload.program(
                    new_restricted_actor(),
                    number,
                    app.is_built_in(),
                ));
            }
            let group_workload = group::GroupWorkload::draw(&mut seed.stream("group", 0));
            for _ in 0..shape.group_members {
                programs.push(group_workload.clone().member_program(new_restricted_actor()));
            }
        }
        programs.extend(fault_programs(scenario, has_key_value_store, new_actor));
        if shape.is_monitored {
            programs.push(Box::pin(monitor::poll_health(new_actor())));
        }
        let calls_must_succeed = shape.trial.is_some();
        if calls_must_succeed && has_key_value_store {
            programs.push(Box::pin(monitor::keep_lease(new_restricted_actor())));
        }
        if shape.has_long_session {
            programs.push(Box::pin(monitor::open_long_session(new_actor())));
        }
        programs.extend(database_programs(app, shape, new_actor));
        let is_built_in = app.is_built_in();
        // Explorers draw their calls from the whole API. A run with `blunders` (invalid requests) needs at least one.
        let explorer_count = if shape.blunders { shape.explorers + 1 } else { shape.explorers };
        for _ in 0..explorer_count {
            programs.push(generator::program(new_actor(), Role::Explorer { is_built_in }));
        }
        let operator_adds_joiner = shape.adds_by_hand;
        if operator_adds_joiner {
            programs.push(Box::pin(operator::add_joiner(new_actor())));
        }
        if backups::is_enabled(scenario) {
            programs.push(Box::pin(backups::take_backups(new_actor())));
        } else if shape.backs_up && scenario.world == WorldKind::Pure {
            // The shape asks for backups, but a planned fault rules them out.
            new_actor().report(WorkloadEvent::Exempt(Exemption::BackupsAvoidLoss));
        }
        // The embedder is an application that embeds the client, and is shut down under load.
        if shape.has_embedder && scenario.world == WorldKind::Pure && has_key_value_store {
            programs.push(Box::pin(embedder::run_successive_processes(new_actor())));
        }
        Programs { futures: programs }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.futures.is_empty()
    }

    /// Runs the programs until all of them have ended. Propagates a panic.
    pub(crate) async fn run(self) {
        let tasks: JoinSet<()> = self.futures.into_iter().collect();
        tasks.join_all().await;
    }
}

/// Returns the programs that carry out planned faults, or that accompany them.
///
/// A [`Window`] is a fault with its start and end. Maintenance procedures, such as a rolling restart, count as faults.
fn fault_programs(
    scenario: &Scenario,
    has_key_value_store: bool,
    new_actor: impl Fn() -> Actor,
) -> Vec<BoxFuture<()>> {
    let shape = &scenario.shape;
    let mut programs: Vec<BoxFuture<()>> = Vec::new();
    let procedure_windows: Vec<Window> =
        scenario.faults.iter().filter(|window| window.fault.kind().is_procedure()).cloned().collect();
    if !procedure_windows.is_empty() {
        programs.push(Box::pin(procedures::run_procedures(new_actor(), procedure_windows)));
    }
    // The nodes that join after a recovery have IDs that an operator has chosen, which rules out join tokens.
    let has_joiners_after_recovery = shape.successors > 0;
    let can_use_join_tokens =
        !has_joiners_after_recovery && !shape.has_upgrade() && scenario.world == WorldKind::Pure;
    for window in scenario.faults.iter().cloned() {
        if window.fault.kind().is_operator_request() {
            programs.push(Box::pin(operator::request_operation(new_actor(), window)));
        } else if window.fault == Fault::UnreadableState && has_key_value_store {
            programs.push(Box::pin(coordination::make_snapshots_undecodable(new_actor(), window)));
        } else if matches!(window.fault, Fault::Divergence { .. }) && has_key_value_store {
            programs.push(Box::pin(coordination::send_divergent_commands(new_actor(), window)));
        } else if matches!(window.fault, Fault::Recovery { .. } | Fault::Restore { .. })
            && can_use_join_tokens
        {
            programs.push(Box::pin(procedures::enroll_around_data_loss(new_actor(), window)));
        } else if window.fault == Fault::Poison && has_key_value_store {
            programs.push(Box::pin(coordination::send_poison(new_actor(), window)));
        }
    }
    programs
}

/// Returns the programs that change the access policy, and those that probe it. A *suspension* is a temporary loss of access.
fn access_programs(scenario: &Scenario, new_actor: impl Fn() -> Actor) -> Vec<BoxFuture<()>> {
    let mut programs = tenants::all_programs(&new_actor);
    programs.push(Box::pin(suspensions::restrict_programs(new_actor())));
    if scenario.world == WorldKind::Turmoil {
        programs.push(Box::pin(suspensions::report_certificate_lapse(new_actor())));
    }
    let calls_must_succeed = scenario.shape.trial.is_some();
    if scenario.shape.suspends_access && calls_must_succeed {
        programs.push(Box::pin(evictions::run_eviction_rounds(new_actor())));
    }
    programs
}

/// Returns the administrators, and one process with the producers and two consumers.
fn topic_programs(shape: &Shape, new_actor: impl Fn() -> Actor) -> Vec<BoxFuture<()>> {
    let mut programs: Vec<_> = (0..generator::ADMINISTRATOR_COUNT)
        .map(|_| generator::program(new_actor(), Role::Administrator))
        .collect();
    // Opens the partition manager that the producers and consumers share.
    let manager_actor = new_actor();
    let producers = records::Workload::new(&new_actor);
    let consumer_actors = [new_actor(), new_actor()];
    if shape.has_scheduled_upgrade() && manager_actor.one_in(2) {
        programs.push(Box::pin(operator::raise_feature_level(new_actor())));
    }
    programs.push(Box::pin(async move {
        let Some(manager) = records::open_manager(
            &manager_actor,
            &manager_actor.open_client(Caller::Client),
            Phase::WorkOver,
        )
        .await
        else {
            return;
        };
        let mut tasks = producers.spawn(&manager);
        for actor in consumer_actors {
            tasks.spawn(generator::program(actor, Role::Consumer(Arc::clone(&manager))));
        }
        tasks.join_all().await;
    }));
    programs
}

/// Returns the *hoarders*: clients that fill the disks of the databases, or send bursts of commands to them.
fn database_programs(
    app: &impl Application,
    shape: &Shape,
    new_actor: impl Fn() -> Actor,
) -> Vec<BoxFuture<()>> {
    let mut programs: Vec<BoxFuture<()>> = Vec::new();
    if app.fills_disks() {
        let hides_growth = shape.on_disk.is_some_and(|settings| settings.hides_growth);
        for _ in 0..hoarder::HOARDER_COUNT {
            programs.push(Box::pin(hoarder::fill_disks(new_actor(), hides_growth)));
        }
    }
    if let Some(burst_at_ms) = app.burst_at_ms() {
        for _ in 0..hoarder::HOARDER_COUNT {
            programs.push(Box::pin(hoarder::send_burst(new_actor(), burst_at_ms)));
        }
    }
    programs
}
