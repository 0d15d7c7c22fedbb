//! One run of the turmoil world: advances the hosts, the clients and the plan of faults tick by tick.
//!
//! `node` is the number of the host on which a node runs. Turmoil's [`Sim::bounce`] restarts a host. The `site` holds
//! what all hosts share, such as the network and the checkers, and the `shape` the parameters of the scenario. An
//! [`Installation`] is the state of a host that survives restarts. A [`Window`] is a fault with the times at which it
//! `begins` and `ends`, in milliseconds.

use core::cmp::Reverse;
use core::time::Duration;
use std::sync::{Arc, Mutex};
use std::time::UNIX_EPOCH;

use rivven_cluster::primitives::{lock, saturating_u64, to_usize};
use rivven_cluster::sorted_map::SortedMap;
use turmoil::Sim;

use super::super::{Options, Report};
use super::clients::run_clients;
use super::host::run_node;
use super::renewal::Renewals;
use super::shared::{CLIENTS_HOST_NAME, Installation, Shared, host_name};
use crate::cluster::app::history::History;
use crate::cluster::checkers::{Checkers, Rule};
use crate::cluster::scenario::Scenario;
use crate::cluster::scenario::shape::{Shape, Store};
use crate::cluster::storage::block_device::CrashMode;
use crate::cluster::storage::offline::OfflineBackup;
use crate::cluster::workload::actor::WorldHandle;
use crate::cluster::workload::default_app::DefaultApp;
use crate::cluster::world::database::has_state_on_disk;
use crate::cluster::world::flights::RecorderSettings;
use crate::cluster::world::hosts::hardware::Hardware;
use crate::cluster::world::hosts::site::{RunCounts, Site};
use crate::cluster::world::phases::Phases;
use crate::cluster::world::roster::{Roster, VersionChange, process_key};
use crate::cluster::world::stored::{Image, InterruptedWrite};
use crate::kit::faults::{Fault, FaultKind, Host, Window};
use crate::kit::quic::entropy;
use crate::kit::runtime::MILLISECOND;
use crate::kit::trace::Trace;

/// Longest time that a power loss waits for the next write, in milliseconds.
const WRITE_WAIT_MILLIS_MAX: u64 = 200;

/// Delay of [`Run::schedule_restart`], in milliseconds.
const RESTART_DELAY_MILLIS: u64 = 100;
/// Factor by which a run may exceed its planned duration before turmoil stops it.
const OVERRUN_FACTOR_MAX: u64 = 10;
/// Largest number of blocks by which a misdirected write misses its place.
const MISDIRECTION_BLOCKS_MAX: u64 = 64;

/// Runs a scenario with a tick of one millisecond, and writes the result to `report`.
pub fn run(scenario: &Scenario, options: Options, report: &mut Report) {
    let _knobs_guard = scenario.shape.knobs().enter();
    let mut run = Run::new(scenario, options);
    run.run_to_end();
    run.write_report(report);
}

/// A scheduled step of the plan of faults.
struct FaultStep {
    at_millis: u64,
    fault_index: usize,
    kind: StepKind,
}

#[derive(Clone, Copy, Eq, PartialEq)]
enum StepKind {
    /// Takes the copy of a disk that the fault will put back.
    CopyDisk,
    Begin,
    End,
}

/// A power loss that waits for a write.
struct PendingCrash {
    fault_index: usize,
    waiting_since_millis: u64,
}

/// Progress of an *operation*: a fault that an operator carries out, such as a forced recovery.
#[derive(Default)]
pub(super) struct OperationProgress {
    /// Whether the forced recovery has started, which it does only if the surviving node is a member.
    pub(super) has_recovery_begun: bool,
    /// The backup that the operator has taken, until it is restored.
    pub(super) backup: Option<OfflineBackup>,
    /// Index of the fault that will replace the disk of the initial member as soon as all nodes are voters.
    pub(super) initial_member_fault_index: Option<usize>,
}

/// The state of a run. Times are in milliseconds.
pub(super) struct Run {
    pub(super) scenario: Scenario,
    pub(super) shared: Shared,
    /// The hosts in the order of their numbers. The last one is the spare host.
    installations: Vec<Installation>,
    /// Steps of the plan that are still to come, the earliest last.
    fault_steps: Vec<FaultStep>,
    /// Nodes that are about to lose power.
    pending_crashes: SortedMap<u64, PendingCrash>,
    /// Nodes that restart soon, with the time of the restart.
    pub(super) pending_restarts: SortedMap<u64, u64>,
    /// Old copies of disks, by the index of the fault that will put them back.
    old_disk_images: SortedMap<usize, Image>,
    pub(super) operation_progress: OperationProgress,
    pub(super) phases: Phases,
    /// Restarts with another version that are still to come.
    pub(super) version_changes: Vec<VersionChange>,
    /// Host whose node is shutting down on an operator's command.
    pub(super) stopping_host: Option<u64>,
    pub(super) now_millis: u64,
    /// Whether the linearizability search reached its step limit without a result.
    is_linearizability_undecided: bool,
}

impl Run {
    fn new(scenario: &Scenario, options: Options) -> Run {
        let app = DefaultApp::new(&scenario.shape);
        let seed = scenario.root();
        let shape = scenario.shape.clone();
        let trace = Trace::new(options.trace, options.picture).disabled_if(options.is_untraced);
        let checkers = Checkers::of(scenario, &app, options.ignored);
        let renewals = Renewals::from_shape(&shape);
        // `Store::Batches` is an in-memory model, which would not test the production store.
        let store = if shape.store == Store::Batches { Store::Segments } else { shape.store };
        let spare_host = shape.nodes + 1;
        let installations = (1..=spare_host).map(|_| Installation {
            hardware: Hardware::new(store),
            certificate_number: Arc::default(),
            stop_signal: Arc::default(),
            embedder_history: Arc::default(),
        });
        let installations = installations.collect();
        let roster = Roster::new(scenario, &app);
        let version_changes = roster.version_changes();
        let has_state_on_disk = has_state_on_disk(&app);
        let workload = WorldHandle::new(&shape, &scenario.faults);
        let trace = Arc::new(Mutex::new(trace));
        // A state machine that blocks on a disk must run off the node's task.
        let shape = Shape { offloads: shape.offloads || has_state_on_disk, ..shape };
        let shared = Shared {
            site: Site::new(seed, shape, checkers, trace, |host| turmoil::lookup(host_name(host))),
            roster: Arc::new(Mutex::new(roster)),
            workload,
            enrolled_credentials: Arc::default(),
            has_state_on_disk,
            app,
            renewals,
            history: Arc::new(Mutex::new(History::default())),
            flight_recordings: Arc::default(),
            final_states: Arc::default(),
        };
        Run {
            scenario: scenario.clone(),
            shared,
            installations,
            fault_steps: fault_steps(&scenario.faults),
            pending_crashes: SortedMap::new(),
            pending_restarts: SortedMap::new(),
            old_disk_images: SortedMap::new(),
            operation_progress: OperationProgress::default(),
            phases: Phases::default(),
            stopping_host: None,
            version_changes,
            now_millis: 0,
            is_linearizability_undecided: false,
        }
    }

    fn run_to_end(&mut self) {
        // Seed the randomness of TLS.
        entropy::seed_rng(self.shared.site.seed);
        let planned_duration_millis = self.scenario.shape.ends;
        let mut sim = turmoil::Builder::new()
            .rng_seed(self.shared.site.seed.stream("turmoil", 0).draw())
            .epoch(UNIX_EPOCH)
            .simulation_duration(Duration::from_millis(planned_duration_millis * OVERRUN_FACTOR_MAX))
            .tick_duration(Duration::from_millis(1))
            .build();
        self.add_hosts(&mut sim);
        while !self.try_end(&mut sim) {
            self.now_millis = saturating_u64(sim.elapsed().as_millis());
            self.end_phase_if_done();
            self.apply_due_faults(&mut sim);
            self.handle_program_events(&mut sim);
            if let Err(error) = sim.step() {
                lock(&self.shared.site.checkers)
                    .record_violation(Rule::Invariant, format!("a host stopped: {error}"));
            }
        }
        self.run_final_checks();
    }

    fn add_hosts(&self, sim: &mut Sim<'_>) {
        // The spare host is added only if it is needed, because even an idle host costs time in each tick.
        let needs_spare = self.scenario.faults.iter().any(|window| window.fault == Fault::ScaleUp);
        let node_count = self.scenario.shape.nodes;
        let host_count = if needs_spare { node_count + 1 } else { node_count };
        for (host, installation) in (1..=host_count).zip(&self.installations) {
            let shared = self.shared.clone();
            let installation = installation.clone();
            sim.host(host_name(host), move || run_node(shared.clone(), host, installation.clone()));
            self.shared.site.network.register_host(sim.lookup(host_name(host)), Host(host));
        }
        sim.client(CLIENTS_HOST_NAME, run_clients(self.shared.clone(), self.scenario.clone()));
        self.shared.site.network.register_host(sim.lookup(CLIENTS_HOST_NAME), Host::CLIENTS);
    }

    /// Runs the final checks: the replay of the flight recordings, linearizability, and the equality of the final states.
    fn run_final_checks(&mut self) {
        let remaining_nodes = self.remaining_nodes();
        let history = lock(&self.shared.history);
        let mut checkers = lock(&self.shared.site.checkers);
        if checkers.has_failed() {
            return;
        }
        let coverage = &self.shared.site.coverage;
        for recording in lock(&self.shared.flight_recordings).drain(..) {
            let settings = RecorderSettings::from_seed(self.shared.site.seed);
            settings.check_recording(recording, &mut checkers, &mut lock(coverage));
        }
        let linearizability_result =
            checkers.finish(&self.shared.app, &self.scenario, &history, &mut lock(coverage));
        self.is_linearizability_undecided = linearizability_result.is_err();
        lock(&self.shared.final_states).retain(|node_id, _| remaining_nodes.contains(node_id));
        checkers.compare_states(&lock(&self.shared.final_states));
    }

    /// Ends the faults that only a minority still has. They were planned to end at `planned_end_millis`.
    pub(super) fn end_minority_faults(&mut self, planned_end_millis: u64) {
        for window in self.scenario.faults.iter_mut().filter(|window| window.ends == planned_end_millis) {
            window.ends = self.now_millis;
        }
        for step in self.fault_steps.iter_mut().filter(|step| step.at_millis == planned_end_millis) {
            step.at_millis = self.now_millis;
        }
        self.fault_steps.sort_by_key(|step| Reverse(step.at_millis));
    }

    fn apply_due_faults(&mut self, sim: &mut Sim<'_>) {
        while let Some(FaultStep { fault_index, kind: step_kind, .. }) =
            self.fault_steps.pop_if(|step| step.at_millis <= self.now_millis)
        {
            let window = self.scenario.faults[fault_index].clone();
            if step_kind == StepKind::CopyDisk {
                if let Some(node) = window.fault.target() {
                    let image = lock(&self.hardware(node).disk).image();
                    self.old_disk_images.insert(fault_index, image);
                }
                continue;
            }
            let begins = step_kind == StepKind::Begin;
            // Network faults and slow syncs need only this call.
            self.shared.site.toggle_fault(self.now_millis, &window, begins);
            if begins { self.begin_fault(sim, fault_index, &window) } else { self.end_fault(sim, &window) }
        }
        self.crash_due_hosts(sim);
        self.replace_initial_member_disk_if_due(sim);
        self.unblock_bootstrap(sim);
        self.change_versions(sim);
        for (node, _) in self.pending_restarts.extract_if(.., |_, restart_at| *restart_at <= self.now_millis)
        {
            sim.bounce(host_name(node));
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "`network_faults` has those of the network, and slow disks ask"
    )]
    fn begin_fault(&mut self, sim: &mut Sim<'_>, fault_index: usize, window: &Window) {
        let kind = window.fault.kind();
        match &window.fault {
            Fault::PowerLoss { node } | Fault::TornWrites { node } | Fault::ReorderedWrites { node } => {
                self.pending_crashes
                    .insert(*node, PendingCrash { fault_index, waiting_since_millis: self.now_millis });
            }
            Fault::Restart { node } => {
                self.crash(sim, *node, CrashMode::Killed);
                self.count_effect(*node, kind);
            }
            Fault::DiskWiped { node } => {
                self.crash(sim, *node, CrashMode::Killed);
                let had_data = lock(&self.hardware(*node).disk).wipe();
                self.shared.site.network.keep_old_address_until(*node, self.scenario.shape.faults_until);
                lock(&self.shared.site.checkers).on_disk_wiped(*node);
                if had_data {
                    self.count_effect(*node, kind);
                }
            }
            Fault::OldDisk { node, .. } => {
                self.crash(sim, *node, CrashMode::Killed);
                let Some(image) = self.old_disk_images.remove(&fault_index) else { return };
                let has_changed = lock(&self.hardware(*node).disk).load_image(image);
                if has_changed {
                    lock(&self.shared.site.checkers).on_disk_reverted(*node);
                    self.count_effect(*node, kind);
                }
            }
            Fault::BitRot { node } => {
                self.crash(sim, *node, CrashMode::Killed);
                let mut rng = self.shared.site.seed.stream("bit rot", window.id);
                let flip_count = lock(&self.hardware(*node).disk).inject_bit_rot(&mut rng);
                if flip_count > 0 {
                    lock(&self.shared.site.checkers).on_bit_rot(*node);
                    self.count_effect(*node, kind);
                }
            }
            Fault::Pause { node } => {
                self.hardware(*node).pause_gate.close();
                self.count_effect(*node, kind);
            }
            Fault::ClockJump { node, ahead: jump_millis } => {
                self.hardware(*node).clock.jump(self.now_millis * MILLISECOND, jump_millis * MILLISECOND);
                self.count_effect(*node, kind);
            }
            Fault::ClockDrift { node, ppm } => {
                self.hardware(*node).clock.set_drift(self.now_millis * MILLISECOND, *ppm)
            }
            Fault::FailedSync { node } | Fault::FullDisk { node } | Fault::ReadErrors { node } => {
                let begins = true;
                self.hardware(*node).toggle_disk_fault(&window.fault, begins, self.scenario.seed);
            }
            Fault::Misdirection { node } => {
                let mut rng = self.shared.site.seed.stream("misdirection", window.id);
                let shift_blocks = rng.between(1, MISDIRECTION_BLOCKS_MAX + 1);
                lock(&self.hardware(*node).disk)
                    .change_faults(|faults| faults.misdirects_by = Some(shift_blocks));
            }
            // The rest are operations, or need no action here: the network reads its faults from `network_faults`, and the
            // disk reads slow syncs from `node_faults`.
            _ => self.begin_operation(sim, fault_index, &window.fault),
        }
    }

    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "`network_faults` has those of the network, and slow disks ask"
    )]
    fn end_fault(&mut self, sim: &mut Sim<'_>, window: &Window) {
        match &window.fault {
            Fault::PowerLoss { node } | Fault::TornWrites { node } | Fault::ReorderedWrites { node } => {
                // A crash that is still pending never happens, and the node just keeps running.
                let has_crashed = self.pending_crashes.remove(node).is_none();
                if has_crashed {
                    sim.bounce(host_name(*node));
                }
            }
            Fault::Restart { node }
            | Fault::DiskWiped { node }
            | Fault::OldDisk { node, .. }
            | Fault::BitRot { node } => sim.bounce(host_name(*node)),
            Fault::Pause { node } => self.hardware(*node).pause_gate.open(),
            Fault::ClockDrift { node, .. } => {
                let drift_ppm = 0;
                self.hardware(*node).clock.set_drift(self.now_millis * MILLISECOND, drift_ppm)
            }
            Fault::FailedSync { node } | Fault::FullDisk { node } | Fault::ReadErrors { node } => {
                let begins = false;
                self.hardware(*node).toggle_disk_fault(&window.fault, begins, self.scenario.seed);
            }
            Fault::Misdirection { node } => {
                lock(&self.hardware(*node).disk).change_faults(|faults| faults.misdirects_by = None);
                if lock(&self.shared.site.node_faults).had_effect(window.id) {
                    // The node finds the misdirected write when it reads its disk again, so it restarts.
                    self.crash(sim, *node, CrashMode::Killed);
                    self.schedule_restart(*node);
                }
            }
            _ => self.end_operation(sim, window),
        }
    }

    fn count_effect(&self, node: u64, kind: FaultKind) {
        lock(&self.shared.site.node_faults).count_effect(node, kind);
    }

    /// Carries out each pending crash whose node is writing, because a power loss then does the most harm, or that has
    /// waited for [`WRITE_WAIT_MILLIS_MAX`].
    fn crash_due_hosts(&mut self, sim: &mut Sim<'_>) {
        let mut due_crashes = Vec::new();
        for (&node, crash) in self.pending_crashes.iter() {
            let is_writing = lock(&self.hardware(node).disk).is_writing();
            if is_writing || self.now_millis >= crash.waiting_since_millis + WRITE_WAIT_MILLIS_MAX {
                due_crashes.push((node, crash.fault_index));
            }
        }
        for (node, fault_index) in due_crashes {
            let fault = self.scenario.faults[fault_index].fault.clone();
            let interrupted_write = self.crash(sim, node, fault.power_loss_mode());
            // The fault counts only if the loss is typical of its crash mode, such as a torn write.
            if let InterruptedWrite::Lost { is_typical: true } = interrupted_write {
                self.count_effect(node, fault.kind());
            }
        }
    }

    /// Ends the process of a host. Returns what happened to the write in progress.
    pub(super) fn crash(&mut self, sim: &mut Sim<'_>, node: u64, crash_mode: CrashMode) -> InterruptedWrite {
        self.pending_restarts.remove(&node);
        self.pending_crashes.remove(&node);
        let hardware = self.hardware(node).clone();
        let stream_key = process_key(node, *lock(&hardware.start_count));
        let mut rng = self.shared.site.seed.stream("power loss", stream_key);
        // Crash the disk first: writes that a process makes while it ends must not be saved.
        let interrupted_write = lock(&hardware.disk).crash(crash_mode, &mut rng);
        // Announce the next process already, so that the coverage forgets what it has seen of this one.
        lock(&self.shared.site.coverage).on_start(node);
        hardware.pause_gate.open();
        sim.crash(host_name(node));
        interrupted_write
    }

    /// Schedules the restart of a node's host after [`RESTART_DELAY_MILLIS`].
    pub(super) fn schedule_restart(&mut self, node: u64) {
        self.pending_restarts.insert(node, self.now_millis + RESTART_DELAY_MILLIS);
    }

    pub(super) fn hardware(&self, node: u64) -> &Hardware {
        &self.installation(node).hardware
    }

    pub(super) fn installation(&self, node: u64) -> &Installation {
        &self.installations[to_usize(node - 1)]
    }

    fn write_report(&self, report: &mut Report) {
        let checkers = lock(&self.shared.site.checkers);
        let trace = lock(&self.shared.site.trace);
        let RunCounts { elections, restarts } = *lock(&self.shared.site.counts);
        *report = Report {
            effects: lock(&lock(&self.shared.site.node_faults).effects).clone(),
            marks: lock(&self.shared.site.coverage).clone(),
            tally: checkers.tally().clone(),
            history: lock(&self.shared.history).clone(),
            simulated: Duration::from_millis(self.now_millis),
            // This world does not count events.
            events: 0,
            elections,
            restarts,
            records: trace.record_count(),
            hash: trace.hash(),
            undecided: self.is_linearizability_undecided,
            // Most checks stop after a fault that Raft does not tolerate.
            forgiven: checkers.has_stopped_checking(),
            violation: checkers.violation().cloned(),
        };
    }
}

/// Returns all steps of the plan, the earliest last.
fn fault_steps(faults: &[Window]) -> Vec<FaultStep> {
    let mut fault_steps = Vec::new();
    for (fault_index, window) in faults.iter().enumerate() {
        if let Fault::OldDisk { age: age_millis, .. } = &window.fault {
            fault_steps.push(FaultStep {
                at_millis: window.begins.saturating_sub(*age_millis),
                fault_index,
                kind: StepKind::CopyDisk,
            });
        }
        fault_steps.push(FaultStep { at_millis: window.begins, fault_index, kind: StepKind::Begin });
        fault_steps.push(FaultStep { at_millis: window.ends, fault_index, kind: StepKind::End });
    }
    // Steps are popped from the end. The sort is stable, so steps at the same time are popped in the order of the plan.
    fault_steps.reverse();
    fault_steps.sort_by_key(|step| Reverse(step.at_millis));
    fault_steps
}
