//! Selects the programs of a run, and runs them.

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
pub(crate) struct Programs(Vec<BoxFuture<()>>);

impl Programs {
    /// Selects the programs of a scenario. Those that need the key-value store run only if the application has it.
    pub(crate) fn of(
        scenario: &Scenario,
        app: &impl Application,
        world: &WorldHandle,
        environment: &Arc<dyn WorkloadEnvironment>,
    ) -> Programs {
        let shape = &scenario.shape;
        let seed = scenario.root().child("programs", 0);
        let actor = || world.actor(environment, seed);
        let restricts = shape.restricts && tenants::are_served(app);
        let mut programs: Vec<BoxFuture<()>> =
            if restricts { access_programs(scenario, actor) } else { Vec::new() };
        let restricted = || actor().with_client(restricts.then(tenants::programs));
        if shape.has_partitions() {
            programs.extend(topic_programs(shape, restricted));
        }
        if app.coordinates() {
            let plan = coordination::Plan::draw(&mut seed.stream("coordination", 0));
            programs.extend(
                (0..shape.coordinators).map(|number| plan.program(restricted(), number, app.is_built_in())),
            );
            let plan = group::Plan::draw(&mut seed.stream("group", 0));
            programs.extend((0..shape.group_members).map(|_| plan.clone().program(restricted())));
        }
        let is_procedure = |window: &&Window| window.fault.kind().is_procedure();
        let planned: Vec<Window> = scenario.faults.iter().filter(is_procedure).cloned().collect();
        if !planned.is_empty() {
            programs.push(Box::pin(procedures::follow(actor(), planned)));
        }
        // Successors have IDs that an operator has chosen, which does not go together with tokens.
        let uses_tokens = shape.successors == 0 && !shape.has_upgrade() && scenario.world == WorldKind::Pure;
        for window in scenario.faults.iter().cloned() {
            if window.fault.kind().is_request() {
                programs.push(Box::pin(operator::request(actor(), window)));
            } else if window.fault == Fault::UnreadableState && app.coordinates() {
                programs.push(Box::pin(coordination::garble_state(actor(), window)));
            } else if matches!(window.fault, Fault::Divergence { .. }) && app.coordinates() {
                programs.push(Box::pin(coordination::probe_results(actor(), window)));
            } else if matches!(window.fault, Fault::Recovery { .. } | Fault::Restore { .. }) && uses_tokens {
                programs.push(Box::pin(procedures::enroll_around(actor(), window)));
            } else if window.fault == Fault::Poison && app.coordinates() {
                programs.push(Box::pin(coordination::send_poison(actor(), window)));
            }
        }
        if shape.is_monitored {
            programs.push(Box::pin(monitor::poll_health(actor())));
        }
        if shape.trial.is_some() && app.coordinates() {
            programs.push(Box::pin(monitor::keep_lease(restricted())));
        }
        if shape.has_long_session {
            programs.push(Box::pin(monitor::open_long_session(actor())));
        }
        programs.extend(database_programs(app, shape, actor));
        let is_built_in = app.is_built_in();
        let explorers = if shape.blunders { shape.explorers + 1 } else { shape.explorers };
        for _ in 0..explorers {
            programs.push(generator::program(actor(), Role::Explorer { is_built_in }));
        }
        if shape.adds_by_hand {
            programs.push(Box::pin(operator::add_joiner(actor())));
        }
        if backups::is_planned(scenario) {
            programs.push(Box::pin(backups::take(actor())));
        } else if shape.backs_up && scenario.world == WorldKind::Pure {
            actor().report(WorkloadEvent::Exempt(Exemption::BackupsAvoidLoss));
        }
        if shape.has_embedder && scenario.world == WorldKind::Pure && app.coordinates() {
            programs.push(Box::pin(embedder::redeploy(actor())));
        }
        Programs(programs)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Runs the programs until all of them have ended. Passes a panic on.
    pub(crate) async fn run(self) {
        self.0.into_iter().collect::<JoinSet<()>>().join_all().await;
    }
}

/// Returns the programs that change the access policy, and those that probe it.
fn access_programs(scenario: &Scenario, actor: impl Fn() -> Actor) -> Vec<BoxFuture<()>> {
    let mut programs = tenants::all(&actor);
    programs.push(Box::pin(suspensions::change_policies(actor())));
    if scenario.world == WorldKind::Turmoil {
        programs.push(Box::pin(suspensions::report_lapse(actor())));
    }
    if scenario.shape.suspends_access && scenario.shape.trial.is_some() {
        programs.push(Box::pin(evictions::evict(actor())));
    }
    programs
}

/// Returns the administrators, and one process with the producers and two consumers.
fn topic_programs(shape: &Shape, actor: impl Fn() -> Actor) -> Vec<BoxFuture<()>> {
    let mut programs: Vec<_> =
        (0..generator::ADMINISTRATORS).map(|_| generator::program(actor(), Role::Administrator)).collect();
    let main = actor();
    let producers = records::Workload::new(&actor);
    let consumers = [actor(), actor()];
    if shape.has_scheduled_upgrade() && main.one_in(2) {
        programs.push(Box::pin(operator::raise_level(actor())));
    }
    programs.push(Box::pin(async move {
        let Some(manager) = records::open_manager(&main, &main.open(Caller::Client), Phase::Over).await
        else {
            return;
        };
        let mut tasks = producers.spawn(&manager);
        for actor in consumers {
            tasks.spawn(generator::program(actor, Role::Consumer(Arc::clone(&manager))));
        }
        tasks.join_all().await;
    }));
    programs
}

/// Returns the clients that fill the disks of the databases, or send bursts to them.
fn database_programs(app: &impl Application, shape: &Shape, actor: impl Fn() -> Actor) -> Vec<BoxFuture<()>> {
    let mut programs: Vec<BoxFuture<()>> = Vec::new();
    if app.has_hoarders() {
        let hides_growth = shape.on_disk.is_some_and(|limits| limits.hides_growth);
        for _ in 0..hoarder::COUNT {
            programs.push(Box::pin(hoarder::fill_disks(actor(), hides_growth)));
        }
    }
    if let Some(at) = app.burst_at() {
        for _ in 0..hoarder::COUNT {
            programs.push(Box::pin(hoarder::send_burst(actor(), at)));
        }
    }
    programs
}
