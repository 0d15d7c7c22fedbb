//! Connects the programs of the turmoil world to its checkers, and carries out what an operator does to a host.
//!
//! A *program* is an async task of the workload, such as a producer or an operator. Turmoil's [`Sim::bounce`] restarts
//! a host.

use rivven_cluster::primitives::lock;
use turmoil::Sim;

use super::run::Run;
use super::shared::host_name;
use crate::cluster::storage::block_device::CrashMode;
use crate::cluster::workload::actor::HostCommand;
use crate::cluster::world::roster::VersionChange;
use crate::kit::faults::Fault;
use crate::kit::runtime::MILLISECOND;
use crate::reachable;

impl Run {
    /// Handles the events that the programs have reported in the last tick, and publishes the current state to them.
    pub(super) fn handle_program_events(&mut self, sim: &mut Sim<'_>) {
        // This world does not check the rule about the ages of records.
        lock(&self.shared.site.checkers).set_time_except_for_retention(self.now_millis * MILLISECOND);
        for event in self.shared.workload.take_events() {
            let effects = lock(&self.shared.site.node_faults).effects.clone();
            let host_command = event.record(
                &mut lock(&self.shared.site.checkers),
                &mut lock(&effects),
                &mut lock(&self.shared.site.coverage),
            );
            if let Some((host, command)) = host_command {
                self.run_host_command(sim, host, command);
            }
        }
        if let Some(host) = self.stopping_host
            && !self.is_running(host)
        {
            self.stopping_host = None;
            self.shared.workload.record_stop(host);
        }
        let phase = self.phases.phase_at(&self.scenario.shape, self.now_millis);
        self.shared.workload.publish(self.now_millis * MILLISECOND, &lock(&self.shared.site.checkers), phase);
    }

    /// Restarts the hosts that are to run another version from now on. A host that is down gets the version at its
    /// next start, and a paused host when its pause has ended.
    pub(super) fn change_versions(&mut self, sim: &mut Sim<'_>) {
        let now_millis = self.now_millis;
        let faults = &self.scenario.faults;
        let is_paused = |node| {
            faults.iter().any(|window| {
                window.fault == Fault::Pause { node } && (window.begins..=window.ends).contains(&now_millis)
            })
        };
        let is_due = |change: &mut VersionChange| change.at_millis <= now_millis && !is_paused(change.host);
        let due_changes: Vec<_> = self.version_changes.extract_if(.., is_due).collect();
        for VersionChange { host, .. } in due_changes {
            if self.is_running(host) && self.stopping_host != Some(host) {
                self.crash(sim, host, CrashMode::Killed);
                sim.bounce(host_name(host));
            }
        }
    }

    /// Checks whether the process of a host runs. Only a running process holds a strong reference to its stop signal.
    fn is_running(&self, host: u64) -> bool {
        lock(&self.installation(host).stop_signal).strong_count() > 0
    }

    fn run_host_command(&mut self, sim: &mut Sim<'_>, host: u64, command: HostCommand) {
        let roster = self.shared.roster.clone();
        let node_id = lock(&roster).node_id_on(host);
        match command {
            HostCommand::Stop => {
                lock(&self.shared.site.checkers).on_operator_stop(node_id);
                lock(&roster).disable(host);
                if let Some(stop_signal) = lock(&self.installation(host).stop_signal).upgrade() {
                    stop_signal.notify_one();
                }
                self.stopping_host = Some(host);
            }
            HostCommand::Start => {
                lock(&roster).enable(host);
                // The supervisor of a disabled node idles, so the host must restart. If a fault has crashed the host,
                // it restarts at the end of the fault instead.
                if sim.is_host_running(host_name(host)) {
                    self.crash(sim, host, CrashMode::Killed);
                    sim.bounce(host_name(host));
                }
            }
            HostCommand::Upgrade => lock(&roster).install_latest_versions(host),
            HostCommand::Wipe(is_planned) => {
                lock(&roster).disable(host);
                self.crash(sim, host, CrashMode::Killed);
                lock(&self.hardware(host).disk).wipe();
                lock(&self.shared.site.checkers).on_operator_wipe(node_id, is_planned);
                sim.bounce(host_name(host));
            }
            HostCommand::Join(node_id, peers) => {
                lock(&roster).install_joined_node(
                    host,
                    node_id,
                    peers,
                    &mut lock(&self.shared.site.checkers),
                );
                reachable!(lock(&self.shared.site.coverage), Joined);
            }
        }
    }
}
