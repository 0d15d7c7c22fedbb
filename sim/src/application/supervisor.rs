//! Starts, signals and ends the processes of one host. Times are in milliseconds.

use std::sync::Arc;

use rivven_cluster::node::Config;
use rivven_cluster::rng::Seed;

use super::host::Host;
use super::journal::{Cause, Journal};
use super::process::{Exit, Process};
use super::settings::ip_address;
use super::world::{Program, RESTART_DELAY};
use crate::cluster::world::hosts::hardware::Hardware;
use crate::cluster::world::hosts::site::Site;
use crate::kit::faults::Cut;
use crate::kit::report::{Kind, Lane};

/// Time for which a process may run after SIGTERM. It exceeds the longest shutdown of a node.
const GRACE_PERIOD: u64 = 60_000;

pub(super) struct Supervisor {
    id: u64,
    config: Config,
    site: Site,
    journal: Arc<Journal>,
    pub(super) hardware: Hardware,
    running: Option<Running>,
    /// Number of processes so far.
    started: u64,
    /// Time before which no process starts.
    restarts_at: u64,
    /// The error of the latest process that has returned one.
    last_error: Option<String>,
}

struct Running {
    process: Process,
    host: Host,
    /// Number of steps since SIGTERM.
    terminating: Option<u64>,
    is_paused: bool,
}

impl Supervisor {
    pub(super) fn new(config: Config, site: Site, journal: Arc<Journal>) -> Supervisor {
        let (id, hardware) = (config.id.value(), Hardware::new(site.shape.store));
        Supervisor {
            id,
            config,
            site,
            journal,
            hardware,
            running: None,
            started: 0,
            restarts_at: 0,
            last_error: None,
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    /// Starts a process, unless there is one or the last one has only just ended.
    pub(super) fn start(&mut self, now: u64, program: &Program) {
        if self.is_running() || now < self.restarts_at {
            return;
        }
        self.started += 1;
        self.journal.event(self.lane(), Kind::Start, "the process starts");
        let host = Host::new(
            self.config.clone(),
            self.site.clone(),
            self.hardware.clone(),
            Arc::clone(&self.journal),
            self.seed(),
        );
        let process = Process::start(self.lane(), &self.journal, self.seed(), program(host.clone()));
        self.running = Some(Running { process, host, terminating: None, is_paused: false });
    }

    /// Runs the process for a millisecond.
    pub(super) fn step(&mut self, now: u64) {
        let Some(running) = &mut self.running else { return };
        running.is_paused = false;
        running.terminating = running.terminating.map(|steps| steps + 1);
        match running.process.step(now) {
            Some(Exit::Success) => self.exit(now, "the process exits"),
            Some(Exit::Error(error)) => {
                self.exit(now, &format!("the process exits with an error: {error}"));
                self.last_error = Some(error);
            }
            None if running.terminating.is_some_and(|steps| steps > GRACE_PERIOD) => {
                let text = format!(
                    "the process of host {} still runs {} s after SIGTERM",
                    self.id,
                    GRACE_PERIOD / 1000
                );
                self.journal.fail(Cause::Shutdown, text);
            }
            None => {}
        }
    }

    /// Lets a millisecond pass in which the process does not run.
    pub(super) fn skip(&mut self) {
        if self.running.as_mut().is_some_and(|running| !core::mem::replace(&mut running.is_paused, true)) {
            self.journal.event(self.lane(), Kind::Input, "the pause takes effect");
        }
    }

    /// Sends SIGTERM, unless the process has received it already.
    pub(super) fn terminate(&mut self, now: u64) {
        let lane = self.lane();
        let Some(running) = self.running.as_mut().filter(|running| running.terminating.is_none()) else {
            return;
        };
        running.terminating = Some(0);
        if running.host.send_sigterm() {
            self.journal.event(lane, Kind::Input, "SIGTERM");
        } else {
            self.journal.event(lane, Kind::End, "SIGTERM kills the process, which has no handler for it");
            self.kill(Cut::Killed);
            self.delay_restart(now);
        }
    }

    /// Ends the process at once. A host that has none can still lose its unsynced writes.
    pub(super) fn crash(&mut self, cut: Cut) {
        if self.is_running() {
            self.journal.event(self.lane(), Kind::End, "the process crashes");
        }
        self.kill(cut);
    }

    /// Describes what is wrong with the host, if anything is.
    pub(super) fn trouble(&self) -> Option<String> {
        let id = self.id;
        match (self.running.as_ref().map(|running| running.host.halt()), &self.last_error) {
            (Some(Some(halt)), _) => Some(format!(
                "Node {id} has halted ({halt}), but its process still runs. Wait for `RaftNode::stopped`, and return."
            )),
            (_, Some(error)) => {
                Some(format!("Host {id} has started {} processes. The last error was: {error}", self.started))
            }
            (None, None) => Some(format!("Host {id} is down.")),
            (Some(None), None) => None,
        }
    }

    /// Ends the process without a trace of its destructors, which a process that is killed does not run.
    pub(super) fn kill(&mut self, cut: Cut) {
        Arc::clone(&self.journal).unobserved(|| self.end(cut));
    }

    fn exit(&mut self, now: u64, text: &str) {
        self.journal.event(self.lane(), Kind::End, text);
        let journal = Arc::clone(&self.journal);
        journal.step(self.lane(), || journal.quietly(|| self.end(Cut::Killed)));
        self.delay_restart(now);
    }

    fn end(&mut self, cut: Cut) {
        self.hardware.cut(cut, self.seed().stream("cut", self.journal.now()));
        if let Some(Running { process, .. }) = self.running.take() {
            self.site.wires.datagrams.end_process(ip_address(self.id), || process.end());
        }
    }

    fn delay_restart(&mut self, now: u64) {
        self.restarts_at =
            now + self.seed().stream("restart", 0).between(RESTART_DELAY.start, RESTART_DELAY.end);
    }

    /// Returns the seed of the latest process.
    fn seed(&self) -> Seed {
        self.site.seed.child("host", self.id).child("process", self.started)
    }

    fn lane(&self) -> Lane {
        Lane::Application(self.id)
    }
}
