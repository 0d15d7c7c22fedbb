//! Operator actions on the whole cluster in the pure world: forced recovery, restore, relocation and replaced disks.
//!
//! An *operation* is a fault of the plan that an operator carries out. It acts at the start of its [`Window`], at its end,
//! and in some cases at steps in between. The times of a window are in milliseconds, and `node` is the number of a host.
//!
//! A *founder* is an initial member. The *survivor* is the only member after a forced recovery or a restore. *Decay* is
//! bit rot in the records of running nodes.

use core::ops::Range;
use core::time::Duration;

use rivven_cluster::driver::backup::BackupError;
use rivven_cluster::node::Input;
use rivven_cluster::primitives::to_usize;
use rivven_cluster::raft::Membership;

use super::event::Event;
use super::{World, index_of};
use crate::cluster::app::Application;
use crate::cluster::checkers::Exemption;
use crate::cluster::storage::offline::SurvivorState;
use crate::cluster::world::database::Binary;
use crate::cluster::world::hosts::clock::wall_clock_at;
use crate::cluster::world::identities::{node_id, store_owner};
use crate::kit::faults::{Fault, FaultKind, Window};
use crate::kit::runtime::MILLISECOND;
use crate::kit::runtime::choice::Draw;

/// Time that a node gets for a graceful shutdown before it is killed, in nanoseconds.
const SHUTDOWN_GRACE_PERIOD: u64 = 200 * MILLISECOND;
/// Longest time for which both clusters of a split brain may acknowledge writes, in milliseconds.
const SPLIT_BRAIN_MILLIS_MAX: u64 = 10_000;
/// Range of the delay of [`World::start_soon`], in milliseconds.
const START_DELAY_MILLIS: Range<u64> = 10..300;

impl<A: Application> World<A> {
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other faults are no operations")]
    pub(super) fn begin_operation(&mut self, fault_index: usize, fault: &Fault) {
        match fault {
            Fault::Recovery { node } if self.is_member(*node) => {
                self.forced_recoveries.insert(fault_index);
                self.retire_all_except(*node);
            }
            Fault::Restore { node } if self.is_member(*node) => {
                // The operator stops the node for the backup, in half of the cases gracefully.
                let fault_id = self.scenario.faults[fault_index].id;
                let coin_flip = self.choices.draw_below(Draw::Fault, fault_id, 2);
                let is_graceful = coin_flip == 1;
                if is_graceful {
                    let process_number = self.host(*node).last_process_number;
                    self.dispatch(Event::Input { node: *node, process_number, input: Input::Leave.into() });
                }
                let delay = if is_graceful { SHUTDOWN_GRACE_PERIOD } else { 0 };
                self.queue.push(self.now + delay, Event::FaultStep { fault_index });
            }
            Fault::FounderEmptied { .. } | Fault::FounderDamaged { .. } | Fault::Decay => {
                self.queue.push(self.now, Event::FaultStep { fault_index });
            }
            Fault::SplitBrain { node } if self.has_quorum_without(*node) => {
                let window = self.scenario.faults[fault_index].clone();
                self.checkers.on_split_brain(Duration::from_millis(window.begins + SPLIT_BRAIN_MILLIS_MAX));
                self.replace_disk(*node, &window);
            }
            Fault::WrongFounder { .. } => {
                // The misconfigured member restarts halfway between the start of the run and the end of the fault.
                let midpoint_millis = self.scenario.faults[fault_index].ends / 2;
                let restart_at = self.now.max(midpoint_millis * MILLISECOND);
                self.queue.push(restart_at, Event::FaultStep { fault_index });
            }
            Fault::Clone { node } => self.clone_host(*node),
            Fault::WrongDatabase { node, .. } => {
                let host = self.host(*node);
                host.old_database_image = host.disk.database.image();
            }
            // Some nodes now know their peers by a second DNS name.
            Fault::TwoNames => self.dns.use_aliases = true,
            Fault::Relocation => {
                for node in 1..=self.scenario.shape.nodes {
                    self.kill_and_keep_down(node);
                }
            }
            _ => {}
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the other faults are no operations")]
    pub(super) fn end_operation(&mut self, fault_index: usize, window: &Window) {
        match &window.fault {
            Fault::Recovery { node } if self.forced_recoveries.contains(&fault_index) => {
                self.kill_process(*node);
                let wall_clock = wall_clock_at(self.now);
                let binary = Binary { app: &self.app, release: self.installed_app_release(*node) };
                if !self.hosts[index_of(*node)].disk.can_survive_recovery(binary, &store_owner(*node)) {
                    self.checkers.record_exemption(Exemption::SurvivorLacksState);
                    self.is_run_over = true;
                    return;
                }
                let survivor_state = self.host(*node).disk.force_recovery(&store_owner(*node), wall_clock);
                self.restart_survivor(*node, window, survivor_state);
            }
            Fault::Restore { node } => {
                // `on_fault_step` has taken the backup, unless the operation was skipped or has failed.
                let Some(backup) = self.backups.remove(&fault_index) else { return };
                self.retire_all_except(*node);
                self.kill_process(*node);
                let wall_clock = wall_clock_at(self.now);
                let binary = Binary { app: &self.app, release: self.installed_app_release(*node) };
                let disk = &mut self.hosts[index_of(*node)].disk;
                let survivor_state =
                    disk.restore_with_binary(binary, &store_owner(*node), &backup, wall_clock);
                self.restart_survivor(*node, window, survivor_state);
            }
            Fault::Clone { .. } => {
                // The clone runs on the spare host.
                self.kill_process(self.roster.spare_host());
                self.roster.disable(self.roster.spare_host());
            }
            Fault::WrongDatabase { node, by: replacement } => {
                self.replace_database(*node, *replacement, window)
            }
            Fault::FounderEmptied { node } | Fault::FounderDamaged { node } => {
                self.check_after_initial_member_wipe(*node, window)
            }
            Fault::WrongFounder { node, .. } => self.correct_initial_member(*node, window),
            // The run ends if the fault had an effect, that is, if the disk was replaced.
            Fault::SplitBrain { .. } => self.is_run_over = self.fault_effects.had_effect(window.id),
            Fault::TwoNames => self.dns.use_aliases = false,
            Fault::Relocation => {
                self.dns.are_nodes_relocated = true;
                self.fault_effects.record(window.id, FaultKind::Relocation);
                for node in 1..=self.scenario.shape.nodes {
                    self.host(node).is_kept_down = false;
                    self.start_soon(node);
                }
            }
            _ => {}
        }
    }

    /// Carries out the next step of an operation that has several steps.
    #[expect(clippy::wildcard_enum_match_arm, reason = "the other faults have one step")]
    pub(super) fn on_fault_step(&mut self, fault_index: usize) {
        let window = self.scenario.faults[fault_index].clone();
        if self.now >= window.ends * MILLISECOND {
            return;
        }
        match &window.fault {
            Fault::Restore { node } => {
                self.kill_process(*node);
                let binary = Binary { app: &self.app, release: self.installed_app_release(*node) };
                let disk = &mut self.hosts[index_of(*node)].disk;
                // This step takes the backup that `end_operation` restores.
                match disk.back_up_with_binary(binary, &store_owner(*node)) {
                    Some(Ok(backup)) => {
                        self.backups.insert(fault_index, backup);
                    }
                    Some(Err(error)) => self.checkers.on_operation_failure(*node, &error),
                    None => self.checkers.record_exemption(Exemption::SurvivorLacksState),
                }
                self.start_soon(*node);
            }
            Fault::FounderEmptied { node } | Fault::FounderDamaged { node } => {
                self.wipe_initial_member(fault_index, *node, &window);
            }
            Fault::Decay => self.on_decay_step(fault_index),
            Fault::WrongFounder { node, .. } => self.restart_misconfigured_member(*node),
            _ => {}
        }
    }

    fn installed_app_release(&self, node: u64) -> u16 {
        self.roster.app_release(node, self.now / MILLISECOND)
    }

    fn membership_of(&self, node: u64) -> Option<&Membership> {
        self.hosts[index_of(node)].process.as_ref()?.membership()
    }

    fn is_member(&self, node: u64) -> bool {
        self.membership_of(node).is_some_and(|members| members.contains(node_id(node)))
    }

    /// Stops all nodes but the survivor permanently. Its *successors*, which join it later, are not affected.
    fn retire_all_except(&mut self, survivor: u64) {
        for node in 1..=self.scenario.shape.nodes {
            if node == survivor || self.scenario.shape.is_successor(node) {
                continue;
            }
            self.kill_process(node);
            self.roster.retire(node);
            let host = self.host(node);
            host.is_paused = false;
            host.deferred_events = None;
        }
    }

    pub(super) fn start_soon(&mut self, node: u64) {
        self.schedule_start(node, START_DELAY_MILLIS);
    }

    /// Passes the result of a forced recovery or a restore to the checkers, and starts the survivor if it has succeeded.
    ///
    /// `survivor_state` is the state from which the node was recovered or restored.
    fn restart_survivor(
        &mut self,
        node: u64,
        window: &Window,
        survivor_state: Result<SurvivorState, BackupError>,
    ) {
        let binary = Binary { app: &self.app, release: self.installed_app_release(node) };
        let disk = &mut self.hosts[index_of(node)].disk;
        let recovered = survivor_state.and_then(|survivor_state| {
            // `Some` if the database has contents that a replay of the log would not produce.
            let database_contents = disk.contents_not_from_log(binary, &survivor_state)?;
            let recovered_state = disk.read_durable(&store_owner(node))?;
            Ok((database_contents, survivor_state, recovered_state))
        });
        match recovered {
            Ok((database_contents, survivor_state, recovered_state)) => {
                self.fault_effects.record(window.id, window.fault.kind());
                // Some of the lost nodes may run again beside the new cluster.
                self.restart_lost_nodes(node, &survivor_state.durable);
                self.checkers.adopt_survivor_database(&self.app, database_contents, &recovered_state);
                self.checkers.on_recovery(node, &survivor_state, &recovered_state);
                self.start_soon(node);
            }
            Err(error) => self.checkers.on_operation_failure(node, &error),
        }
    }

    /// Checks that all other nodes run and that each of them counts all nodes as voters, so that a majority remains
    /// without this node.
    pub(super) fn has_quorum_without(&self, node: u64) -> bool {
        let node_count = to_usize(self.scenario.shape.nodes);
        let has_all_voters =
            |members: &Membership| !members.is_joint() && members.voters().len() == node_count;
        let mut other_nodes = (1..=self.scenario.shape.nodes).filter(|other| *other != node);
        other_nodes.all(|other| self.membership_of(other).is_some_and(has_all_voters))
    }

    /// Replaces the disk of a node by an empty or a damaged one, and restarts the node.
    pub(super) fn replace_disk(&mut self, node: u64, window: &Window) {
        self.kill_process(node);
        if window.fault.kind() == FaultKind::FounderDamaged {
            // A quarantined store is what a node has after it has detected damage.
            self.checkers.mark_damaged(node);
            if let Err(error) = self.host(node).disk.quarantine() {
                self.checkers.on_operation_failure(node, &error.into());
            }
        } else {
            self.host(node).disk.wipe();
            self.checkers.on_disk_wiped(node);
        }
        self.fault_effects.record(window.id, window.fault.kind());
        self.start_soon(node);
    }

    /// Returns the host whose software a host runs: itself, unless it is a clone.
    pub(super) fn original_host(&self, host: u64) -> u64 {
        match self.cloned_host {
            Some(original) if host == self.roster.spare_host() => original,
            _ => host,
        }
    }

    /// Returns the node ID that a host uses. A clone uses the ID of its original, although the checkers know it by the
    /// number of the spare host.
    pub(super) fn configured_id(&self, host: u64) -> u64 {
        self.roster.node_id_on(self.original_host(host))
    }

    /// Stops a node, clones its host and starts both copies. Both vote under one ID, which Raft does not
    /// tolerate. The only requirement is that one of them reports the conflict.
    fn clone_host(&mut self, node: u64) {
        self.kill_process(node);
        let spare_host = self.roster.spare_host();
        let disk_image = self.host(node).disk.image();
        let last_process_number = self.host(node).last_process_number;
        let database_image = self.host(node).disk.database.image();
        let spare = self.host(spare_host);
        spare.disk.load_image(disk_image);
        spare.disk.database.replace_contents(database_image);
        spare.last_process_number = last_process_number;
        self.roster.enable(spare_host);
        self.cloned_host = Some(node);
        self.checkers.ignore_node(spare_host);
        self.checkers.stop_checking(Exemption::ClonedHost);
        self.start_soon(node);
        self.start_soon(spare_host);
    }

    /// Records that the first fault of this kind had an effect. Use it for kinds of which a plan has at most one.
    pub(super) fn record_effect_of_kind(&mut self, kind: FaultKind) {
        if let Some(window) = self.scenario.faults.iter().find(|window| window.fault.kind() == kind) {
            self.fault_effects.record(window.id, kind);
        }
    }
}
