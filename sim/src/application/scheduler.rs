//! Advances the test, the faults and the hosts of one run, millisecond by millisecond.

use std::sync::Arc;

use rivven_cluster::primitives::{lock, to_u64, to_usize};
use rivven_cluster::rng::Seed;

use super::calls::Calls;
use super::journal::{Cause, Journal, seconds};
use super::process::{Exit, Main, Process};
use super::schedule::crashes;
use super::settings::{Settings, ip_address, millis};
use super::supervisor::Supervisor;
use super::world::World;
use crate::cluster::checkers::Checkers;
use crate::cluster::world::hosts::site::Site;
use crate::kit::faults::{Cut, Fault, Host, Window};
use crate::kit::quic::clock::set_sim_nanos;
use crate::kit::quic::entropy;
use crate::kit::report::Lane;
use crate::kit::rule::Rule;
use crate::kit::runtime::MILLISECOND;

/// Creates the `main` of the test.
pub(super) type Test = Arc<dyn Fn(World) -> Main + Send + Sync>;

pub(super) struct Scheduler {
    seed: u64,
    site: Site,
    journal: Arc<Journal>,
    calls: Calls,
    world: World,
    test: Process,
    hosts: Vec<Supervisor>,
    /// Time in which the test must end, in milliseconds. The time of its random faults does not count.
    deadline: u64,
    /// Limit of that time.
    faults_max: u64,
}

impl Scheduler {
    /// Prepares a run on this thread. It `draws` its random faults, or takes them from the plan in the journal.
    pub(super) fn new(settings: &Settings, test: &Test, journal: Arc<Journal>, draws: bool) -> Scheduler {
        let seed = journal.with_plan(|plan| plan.seed);
        let root = Seed::new(seed).child("application", 0);
        set_sim_nanos(0);
        entropy::begin(root);
        let shape = settings.shape(root);
        let checkers = Checkers::of_unknown_workload(&shape);
        let site = Site::new(root, shape, checkers, Arc::clone(&journal.trace), ip_address);
        for host in 0..=settings.hosts {
            site.wires.place(ip_address(host), Host(host));
        }
        let supervisor =
            |host| Supervisor::new(settings.config(root, host), site.clone(), Arc::clone(&journal));
        let hosts = (1..=settings.hosts).map(supervisor).collect();
        let calls = Calls::new(site.clone(), Arc::clone(&journal));
        let world =
            World::new(site.clone(), Arc::clone(&journal), calls.clone(), draws, settings.faults_max());
        let test = Process::start(Lane::Test, &journal, root, test(world.clone()));
        Scheduler {
            seed,
            site,
            journal,
            calls,
            world,
            test,
            hosts,
            deadline: millis(settings.deadline),
            faults_max: settings.faults_max(),
        }
    }

    /// Runs until the test has ended or the run has failed.
    pub(super) fn run(&mut self) {
        let (mut calm, mut chaotic) = (0, 0);
        for now in 0.. {
            set_sim_nanos(now * MILLISECOND);
            self.journal.set_now(now);
            // The models of the resources see the clock of the test.
            let inside = self.test.enter();
            let held = self
                .calls
                .advance(now, |host| self.world.orders.borrow().schedule.pauses(host).next().is_some());
            drop(inside);
            if self.has_failed() {
                return;
            }
            match self.test.step(now) {
                Some(Exit::Success) => return,
                Some(Exit::Error(error)) => {
                    return self.journal.fail(Cause::Error, format!("the test returned an error:\n{error}"));
                }
                None if self.has_failed() => return,
                None => {}
            }
            Arc::clone(&self.journal).step(Lane::World, || self.carry_out_orders(now));
            for host in 1..=to_u64(self.hosts.len()) {
                if self.world.orders.borrow().schedule.is_paused(host, now, held.contains(&host)) {
                    self.host(host).skip();
                } else {
                    self.host(host).step(now);
                }
                if self.has_failed() {
                    return;
                }
            }
            *(if self.world.orders.borrow().chaos == 0 { &mut calm } else { &mut chaotic }) += 1;
            // Each call of `random_faults` takes a little longer than its faults.
            if calm > self.deadline || chaotic / 1000 > self.faults_max / 1000 {
                return self.journal.step(Lane::Test, || {
                    self.journal.fail(Cause::Deadline, self.describe_standstill(calm > self.deadline))
                });
            }
        }
    }

    /// Drops all processes and the test.
    pub(super) fn tear_down(mut self) {
        for host in &mut self.hosts {
            host.kill(Cut::Killed);
        }
        // The program may hold the world.
        let (program, inside) = (self.world.orders.borrow_mut().program.take(), self.test.enter());
        drop(program);
        self.calls.clear();
        drop(inside);
        self.test.end();
    }

    fn has_failed(&self) -> bool {
        if let Some(violation) = lock(&self.site.checkers).violation() {
            let mut text = format!("the invariant `{}` is violated:\n{}", violation.rule, violation.what);
            if violation.rule == Rule::StateMachineSafety {
                text.push_str(
                    "\nCheck that `apply` is deterministic, and that a snapshot restores the whole state.",
                );
            }
            self.journal.fail(Cause::Rule(violation.rule), text);
        }
        self.journal.has_failed()
    }

    fn carry_out_orders(&mut self, now: u64) {
        let orders = self.world.orders.clone();
        // No borrow of the orders may last while a process is dropped, because its destructors may use the world.
        let next_switch = || orders.borrow_mut().schedule.next_switch(now);
        while let Some((window, begins)) = next_switch() {
            self.switch(now, &window, begins);
        }
        let hosts = to_u64(self.hosts.len());
        let restarted =
            orders.borrow().schedule.active().iter().find_map(|window| restarted_at(now, window, hosts));
        for host in 1..=hosts {
            let (is_stopped, is_down, program) = {
                let orders = orders.borrow();
                (orders.stopped.contains(&host), orders.schedule.is_down(host), orders.program.clone())
            };
            let supervisor = self.host(host);
            if is_stopped || restarted == Some(host) {
                supervisor.terminate(now);
            } else if let Some(program) = program.filter(|_| !is_down) {
                supervisor.start(now, &program);
            }
            if supervisor.is_running() {
                orders.borrow_mut().running.insert(host);
            } else {
                orders.borrow_mut().running.remove(&host);
                self.calls.discard_unsent(host);
            }
        }
    }

    fn switch(&mut self, now: u64, window: &Window, begins: bool) {
        self.site.switch(now, window, begins);
        self.journal.fault(window, begins);
        let (fault, seed) = (&window.fault, self.seed);
        if let Some(host) = crashes(fault).filter(|_| begins) {
            self.host(host).crash(if matches!(fault, Fault::Restart { .. }) {
                Cut::Killed
            } else {
                fault.power_cut()
            });
            self.calls.discard_unsent(host);
        }
        if let Fault::FailedSync { node } | Fault::FullDisk { node } = fault {
            self.host(*node).hardware.switch_disk_fault(fault, begins, seed);
        }
    }

    fn describe_standstill(&self, is_calm: bool) -> String {
        let mut lines = vec![if is_calm {
            format!(
                "the test has not ended within its deadline of {}, not counting its random faults.",
                seconds(self.deadline)
            )
        } else {
            format!(
                "the test has not ended after {} of random faults, which is ten times its deadline.",
                seconds(self.faults_max)
            )
        }];
        lines.extend(self.journal.waits().iter().map(|place| format!("It waits at {place}.")));
        let orders = self.world.orders.borrow();
        if orders.program.is_none() {
            lines.push("It has not called `World::start`.".to_owned());
        }
        lines.extend(
            orders
                .schedule
                .active()
                .iter()
                .map(|window| format!("A fault is still active: {}.", window.fault)),
        );
        lines.extend(self.hosts.iter().filter_map(Supervisor::trouble));
        lines.push("If the test only needs more time, raise `Simulation::deadline`.".to_owned());
        lines.join("\n")
    }

    fn host(&mut self, host: u64) -> &mut Supervisor {
        &mut self.hosts[to_usize(host - 1)]
    }
}

/// Returns the host that receives SIGTERM at `now`, if this is a rolling restart. The hosts have equal shares of its time.
fn restarted_at(now: u64, window: &Window, hosts: u64) -> Option<u64> {
    if window.fault != Fault::RollingRestart {
        return None;
    }
    let (share, passed) = (((window.ends - window.begins) / hosts).max(1), now - window.begins);
    (passed.is_multiple_of(share) && passed / share < hosts).then(|| (window.id + passed / share) % hosts + 1)
}
