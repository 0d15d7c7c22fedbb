//! Starts and ends the processes of the pure world.
//!
//! `node` is the number of a host. It differs from the node ID, which the roster has, once a new node has joined on that host.

use core::ops::Range;

use rivven_cluster::id::RequestId;
use rivven_cluster::ledger::ClusterState;
use rivven_cluster::node::{Caller, Durable, Halt, Input, Request, StartError, StartOptions};
use rivven_cluster::state_machine::{DatabaseError, OtherRules};

use super::addresses::{WILDCARD, gossip_address_of};
use super::event::Event;
use super::process::{Process, StartArguments};
use super::{World, index_of, link_stream_key};
use crate::cluster::app::Application;
use crate::cluster::checkers::databases::DatabaseContents;
use crate::cluster::checkers::{Exemption, Rule};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::scenario::shape::Store;
use crate::cluster::storage::block_device::{CrashMode, DiskFaults};
use crate::cluster::world::identities::store_owner;
use crate::cluster::world::inventory::starts_after_quarantine;
use crate::cluster::world::names::Address;
use crate::cluster::world::roster::process_key;
use crate::cluster::world::stored::InterruptedWrite;
use crate::kit::faults::FaultKind;
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::choice::Draw;
use crate::kit::trace::Record;
use crate::reachable;

/// ID of the request that sets a node's election priority. It is far above the IDs of clients, so its reply is dropped.
const PRIORITY_REQUEST: RequestId = RequestId::new(1 << 58);

// Ranges of the delay before a process starts again, in milliseconds.
/// After the simulator has ended it.
pub(super) const RESTART_DELAY_MILLIS: Range<u64> = 50..300;
/// After it has failed to open its disk or its database.
const OPEN_RETRY_DELAY_MILLIS: Range<u64> = 300..700;
/// After its node has halted.
const HALT_RESTART_DELAY_MILLIS: Range<u64> = 100..1000;

// Ranges of the time until a peer notices that a process has ended, in milliseconds.
const CLOSE_DETECTION_MILLIS: Range<u64> = 5..20;
const CRASH_DETECTION_MILLIS: Range<u64> = 5..2000;

/// Checks whether a node has a snapshot with the *rules*: the name and the version of its cluster's state machine.
fn has_snapshot_with_rules(durable: &Durable) -> bool {
    let Some(snapshot) = &durable.snapshot else { return false };
    ClusterState::restore(&snapshot.state).is_ok_and(|(cluster_state, _)| cluster_state.rules().is_some())
}

impl<A: Application> World<A> {
    /// Returns the IDs of the nodes whose processes run.
    pub(super) fn running_node_ids(&self) -> impl Iterator<Item = u64> {
        (1..)
            .zip(&self.hosts)
            .filter(|(_, host)| host.process.is_some())
            .map(|(node, _)| self.roster.node_id_on(node))
    }

    /// Starts the process of a node on its disk. Does nothing if the process runs, if a fault or an operator keeps the
    /// node down, or before the planned first start of the node.
    pub(super) fn start_process(&mut self, node: u64) {
        let may_start =
            self.now >= self.roster.first_start_millis(node) * MILLISECOND && self.roster.may_start(node);
        let host = self.host(node);
        if host.process.is_some() || host.is_kept_down || !may_start {
            return;
        }
        host.last_process_number += 1;
        let process_number = host.last_process_number;
        host.has_write_failed = false;
        host.faults_during_write = DiskFaults::default();
        // Let the first check of the new process include its partitions.
        host.has_partition_output = true;
        match self.old_release_of(node) {
            Some(old_release) => self.start_old_release(node, process_number, &old_release),
            None => self.start_current_release(node, process_number),
        }
    }

    /// Starts a process that runs this build of the library.
    fn start_current_release(&mut self, node: u64, process_number: u64) {
        let Some(durable) = self.open_disk(node) else { return };
        let now_millis = self.now / MILLISECOND;
        let now = self.now;
        // A clone runs the software of the host that it was copied from.
        let original_host = self.original_host(node);
        let feature_level = self.roster.feature_level_max(original_host, now_millis);
        let app_release = self.roster.app_release(original_host, now_millis);
        self.checkers.record_feature_level(self.roster.node_id_on(node), feature_level);
        let gossip_address =
            if self.scenario.shape.gossips_at_wildcard { WILDCARD } else { gossip_address_of(node) };
        let config = self.roster.config(original_host, feature_level, self.dns, gossip_address);
        let seed = self.seed.child("node", process_key(node, process_number));
        self.check_database_allows_recovery(node, app_release, &durable);
        let state_machine = match self.new_state_machine(node, app_release) {
            Ok(state_machine) => state_machine,
            Err(error) => return self.on_database_open_error(node, &error),
        };
        let database_contents = DatabaseContents::of(&state_machine);
        let host = self.host(node);
        let may_have_foreign_database = host.disk.database.may_be_foreign;
        host.clock.restart(now);
        host.feature_level = feature_level;
        let is_wrong_program_without_rules = host.has_wrong_binary && !has_snapshot_with_rules(&durable);
        let local_now = host.clock.local_time(now);
        let has_custom_driver = self.scenario.shape.has_custom_driver;
        // A minimal driver is a custom one that skips its optional duties.
        let has_minimal_driver = has_custom_driver && seed.stream("driver", 0).chance(1, 3);
        let mut options = StartOptions::default();
        // *Founding* is the bootstrap of a new cluster.
        options.founding = self.roster.bootstrap_policy(original_host);
        let arguments = StartArguments {
            options,
            config,
            seed,
            durable,
            now: local_now,
            app_release,
            has_custom_driver,
            has_minimal_driver,
        };
        match Process::start(process_number, arguments, state_machine) {
            Ok(mut process) => {
                // The only survivor of a forced recovery or a restore applies its log while it starts.
                self.checkers.check_executed_commands(
                    &self.app,
                    self.roster.node_id_on(node),
                    &process.take_executed(),
                );
                if let Some(running_node) = process.node() {
                    // The start may have restored a snapshot. Clear the flag, so that the checkers see only later restores.
                    running_node.state_machine().take_unreported_restore();
                }
                self.host(node).process = Some(process);
                self.host(node).disk.database.complete_pending_operations();
                self.record_database_calls(node);
                if !may_have_foreign_database && let Some(database_contents) = &database_contents {
                    self.checkers.check_database(&self.app, self.roster.node_id_on(node), database_contents);
                }
                self.apply_state_machine_faults();
                self.check_not_superseded(node);
                let peers_to_dial = Vec::new();
                self.on_started(node, peers_to_dial);
            }
            // Without rules in the snapshot, the wrong program cannot fail with `OtherRules`. It fails to decode the state.
            Err(StartError::Snapshot(_)) if is_wrong_program_without_rules => {
                self.on_wrong_program_detected(node)
            }
            Err(error) => self.on_start_error(node, error),
        }
    }

    /// Handles a node that refuses to start. A node that the roster retires never starts again.
    #[expect(clippy::wildcard_enum_match_arm, reason = "only damage explains the others")]
    fn on_start_error(&mut self, node: u64, error: StartError) {
        match error {
            StartError::OtherRules(_) if self.host(node).has_wrong_binary => {
                self.on_wrong_program_detected(node)
            }
            StartError::OtherRules(error) => self.on_unsupported_version(node, &error),
            error @ (StartError::Database(DatabaseError::Failed(_)) | StartError::StateMachineFailed(_))
                if self.has_state_on_disk =>
            {
                self.on_database_open_error(node, &error.to_string());
            }
            StartError::Removed => self.roster.retire(node),
            // A lost node has returned, and has learned that the cluster was recovered without it.
            StartError::Superseded(_) if self.roster.has_lost_node_returned(node) => self.roster.retire(node),
            StartError::NoFoundingRecord if self.checkers.was_wiped(node) => self.roster.retire(node),
            StartError::Outdated(_) => self.on_unsupported_feature_level(node),
            error => self.on_start_refused(node, &error.to_string()),
        }
    }

    fn on_database_open_error(&mut self, node: u64, error: &str) {
        self.on_database_failure(node, error);
        // The simulated operator has deleted the database if it was of another cluster.
        if self.host(node).disk.database.image().is_empty() {
            self.checkers.on_database_replaced(self.roster.node_id_on(node));
        }
        self.kill_process(node);
        self.schedule_start(node, OPEN_RETRY_DELAY_MILLIS);
    }

    /// Opens the disk of a node, and passes the durable state to the checkers.
    fn open_disk(&mut self, node: u64) -> Option<Durable> {
        let node_id = self.roster.node_id_on(node);
        let owner = store_owner(self.configured_id(node));
        let disk = &mut self.host(node).disk;
        let disk_faults = disk.disk_faults();
        let open_result = disk.open(&owner);
        self.detect_misdirected_write(node, disk_faults);
        let durable = match open_result {
            Ok(durable) => durable,
            Err(error) => {
                self.on_disk_open_error(node, disk_faults, &error.to_string());
                return None;
            }
        };
        let has_no_partitions = durable.logs.iter().next().is_none();
        if has_no_partitions && self.host(node).wall_clock_error_seconds != 0 {
            // A new host starts with a correct clock: it holds no record that could prove the clock wrong.
            self.host(node).wall_clock_error_seconds = 0;
            self.checkers.record_exemption(Exemption::ClockAtFirstRecord);
        }
        let had_stopped_checking = self.checkers.has_stopped_checking();
        if starts_after_quarantine(&durable) {
            self.checkers.on_start_after_quarantine(node_id);
            reachable!(self.coverage, StoreSetAside);
        } else {
            self.checkers.on_start(node_id, &durable);
        }
        // The checkers stop here if they find that the disk has been rolled back.
        if self.checkers.has_stopped_checking() && !had_stopped_checking {
            reachable!(self.coverage, RolledBack);
        }
        Some(durable)
    }

    /// Connects a process that has started, and carries out its first outputs. The world dials `peers_to_dial` for it, which
    /// only a node of an earlier release needs.
    pub(super) fn on_started(&mut self, node: u64, peers_to_dial: Vec<Address>) {
        let now = self.now;
        let process_number = self.host(node).last_process_number;
        self.coverage.on_start(node);
        if process_number > 1 {
            self.restart_count += 1;
        }
        self.trace.record(now, &Record::Start { node, process: process_number, refused: None });
        self.connect(node, peers_to_dial);
        if self.runs_old_release(node) {
            self.update_wall_clock(node, process_number);
        }
        self.speed_up_scrub(node);
        self.set_election_priority(node);
        self.drain_outputs(node);
        self.maybe_schedule_brief_power_loss(node);
    }

    fn set_election_priority(&mut self, node: u64) {
        let priority = self.scenario.shape.priority(self.configured_id(node));
        let is_default_priority = priority == 0;
        if !is_default_priority && !self.runs_old_release(node) {
            let request = Request::priority(priority);
            self.pass_input(node, Input::Request { id: PRIORITY_REQUEST, from: Caller::Operator, request });
        }
    }

    /// Dials the peers of a node that has started. The peers that want a connection to the node dial it again.
    fn connect(&mut self, node: u64, peers_to_dial: Vec<Address>) {
        for peer in peers_to_dial {
            self.schedule_dial(node, peer);
        }
        for peer in self.roster.hosts().filter(|peer| *peer != node) {
            for address in self.host(peer).dialed_addresses_of(node) {
                self.schedule_dial(peer, address);
            }
        }
    }

    /// Handles a failure to open the disk. The node retries if a temporary fault explains the failure. Otherwise it
    /// is retired.
    fn on_disk_open_error(&mut self, node: u64, disk_faults: DiskFaults, error: &str) {
        let is_full = disk_faults.is_full || self.host(node).disk.has_run_out_of_space();
        if disk_faults.is_unreadable || is_full || disk_faults.fails_next_sync {
            if disk_faults.is_unreadable {
                self.record_effect(node, FaultKind::ReadErrors);
            }
            return self.schedule_start(node, OPEN_RETRY_DELAY_MILLIS);
        }
        if self.scenario.shape.store == Store::Segments {
            // A segment log must always open, because it quarantines itself if it cannot be read.
            self.checkers
                .record_violation(Rule::Invariant, format!("node {node} cannot open its log: {error}"));
        }
        self.on_start_refused(node, error);
    }

    pub(super) fn on_start_refused(&mut self, node: u64, error: &str) {
        let process_number = self.host(node).last_process_number;
        self.trace.record(self.now, &Record::Start { node, process: process_number, refused: Some(error) });
        self.roster.retire(node);
        self.checkers.on_start_refused(self.roster.node_id_on(node), error);
    }

    /// Records that the program of a node does not support the active version of the state machine.
    fn on_unsupported_version(&mut self, node: u64, error: &OtherRules) {
        let was_downgraded = self.roster.was_app_downgraded(self.original_host(node), self.now / MILLISECOND);
        self.checkers.on_unsupported_version(
            self.roster.node_id_on(node),
            was_downgraded,
            &error.to_string(),
        );
    }

    /// Keeps a node down that has noticed that it runs the wrong program, until the fault ends.
    fn on_wrong_program_detected(&mut self, node: u64) {
        self.host(node).is_kept_down = true;
        self.record_effect(node, FaultKind::WrongProgram);
    }

    /// Schedules the start of a node after a random delay from a range of milliseconds.
    pub(super) fn schedule_start(&mut self, node: u64, delay_millis: Range<u64>) {
        let delay = self.random_delay(node, delay_millis);
        self.queue.push(self.now + delay, Event::StartProcess { node });
    }

    /// Restarts a node that has halted. The start does nothing if the node is retired or kept down by then.
    #[expect(clippy::wildcard_enum_match_arm, reason = "a restart is the remedy for all others")]
    pub(super) fn on_halted(&mut self, node: u64, halt: &Halt) {
        self.kill_process(node);
        match halt {
            Halt::Removed => self.roster.retire(node),
            Halt::Superseded(_) => {
                reachable!(self.coverage, Superseded);
                // The cluster was recovered without this node. It must never start again, unless its failed disk could not
                // record that.
                self.host(node).is_superseded = !self.host(node).has_write_failed;
            }
            Halt::OtherRules(_) if self.host(node).has_wrong_binary => self.on_wrong_program_detected(node),
            Halt::OtherRules(error) => self.on_unsupported_version(node, error),
            Halt::DatabaseFailed { reason } => self.on_database_failure(node, reason),
            Halt::StateMachineFailed(failure) => self.on_state_machine_failure(node, failure),
            _ => {}
        }
        self.schedule_start(node, HALT_RESTART_DELAY_MILLIS);
    }

    /// Kills the process of a node, if one runs. The host keeps its power.
    pub(super) fn kill_process(&mut self, node: u64) {
        self.end_process(node, CrashMode::Killed);
    }

    /// Kills the process of a node, which does not start again until a fault ends.
    pub(super) fn kill_and_keep_down(&mut self, node: u64) {
        self.host(node).is_kept_down = true;
        self.kill_process(node);
    }

    /// Kills the process of a node, and starts the next one after a short delay.
    pub(super) fn restart_process(&mut self, node: u64) {
        self.kill_process(node);
        self.schedule_start(node, RESTART_DELAY_MILLIS);
    }

    /// Ends the process of a node with a crash. Returns what happened to the write in progress.
    pub(super) fn end_process(&mut self, node: u64, crash_mode: CrashMode) -> InterruptedWrite {
        let stream_key = process_key(node, self.host(node).last_process_number);
        let mut rng = self.choices.stream(Draw::PowerLoss, stream_key).clone();
        let host = self.host(node);
        host.pending_crash_fault_index = None;
        let faults_before = host.disk.disk_faults();
        let interrupted_write = host.disk.crash(crash_mode, &mut rng);
        self.detect_misdirected_write(node, faults_before);
        let has_changed_failed_store = core::mem::take(&mut self.host(node).disk.was_changed_after_failure);
        if has_changed_failed_store {
            self.checkers.record_violation(
                Rule::Invariant,
                format!("node {node} has changed its store after that had failed"),
            );
        }
        let Some(process) = self.remove_process(node) else { return interrupted_write };
        // A node of an earlier release keeps its own files while it runs. They go back to the disk of its host.
        let is_write_lost = process.is_old_release_writing && rng.chance(1, 2);
        if let Some(files) = process.into_old_release_files(is_write_lost) {
            self.host(node).disk.replace_files(files);
        }
        match interrupted_write {
            InterruptedWrite::Kept => reachable!(self.coverage, BatchKept),
            InterruptedWrite::Lost { .. } => reachable!(self.coverage, BatchLost),
            InterruptedWrite::Idle => {}
        }
        interrupted_write
    }

    /// Ends the process of a node after the last task of its store.
    pub(super) fn end_process_gracefully(&mut self, node: u64) {
        if !self.runs_old_release(node)
            && let Some(process) = self.remove_process(node)
            && let Some(task) = process.into_last_store_task()
        {
            // No node is left to receive the result.
            drop(self.host(node).disk.run_non_write_task(task));
        }
        self.kill_process(node);
    }

    /// Takes the process off its host, and drops its connections and its deferred events.
    fn remove_process(&mut self, node: u64) -> Option<Process<A::Machine>> {
        let process = self.host(node).process.take()?;
        self.coverage.hit_many(Mark::ReadByLease, process.lease_read_count());
        // The picture is the timeline that a report shows.
        self.trace.update_timeline(|picture| picture.add_node_stop(self.now, node));
        self.disconnect(node, &process);
        let host = self.host(node);
        // The next process does not wait for the work of this one: time 0 has always passed.
        host.busy_until = 0;
        let lost_events = host.deferred_events.take().unwrap_or_default();
        if host.is_paused {
            // The pause outlasts the process, so later events are still deferred.
            host.deferred_events = Some(Vec::new());
        }
        for event in lost_events {
            if let Event::Request { attempt, .. } = event {
                self.break_connection_soon(attempt);
            }
        }
        Some(process)
    }

    /// Lets clients, peers and the operator notice that a process has ended. Peers notice a graceful shutdown sooner.
    fn disconnect(&mut self, node: u64, ended_process: &Process<A::Machine>) {
        for &attempt in ended_process.client_attempts.values() {
            self.break_connection_soon(attempt);
        }
        self.clear_links(node);
        let is_graceful = ended_process.shutdown_deadline.is_some();
        if is_graceful {
            self.workload.record_stop(node);
        }
        for peer in self.roster.hosts().filter(|peer| *peer != node) {
            let detection_millis = if is_graceful { CLOSE_DETECTION_MILLIS } else { CRASH_DETECTION_MILLIS };
            let delay = self.random_delay(link_stream_key(peer, node), detection_millis);
            let Some(peer_process) = &self.hosts[index_of(peer)].process else { continue };
            for address in peer_process.connections.keys().filter(|address| address.host == node) {
                self.queue.push(
                    self.now + delay,
                    Event::ConnectionLost {
                        node: peer,
                        process_number: peer_process.number,
                        address: *address,
                    },
                );
            }
        }
    }
}
