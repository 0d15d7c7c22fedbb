//! Operator actions on the whole cluster in the turmoil world, which affect hosts and disks.
//!
//! An *operation* is a fault of the plan that an operator carries out, at the start and at the end of its [`Window`].
//! A *founder* is an initial member. The *survivor* is the only member after a forced recovery or a restore.
//! `node` is the number of a host. The *site* holds what all hosts share: the network, the active faults and the checkers.

use rivven_cluster::driver::backup::BackupError;
use rivven_cluster::primitives::{lock, to_usize};
use turmoil::Sim;

use super::run::Run;
use crate::cluster::checkers::Exemption;
use crate::cluster::storage::block_device::CrashMode;
use crate::cluster::storage::offline::SurvivorState;
use crate::cluster::workload::default_app::DefaultApp;
use crate::cluster::world::database::Binary;
use crate::cluster::world::hosts::clock::wall_clock_at;
use crate::cluster::world::identities::store_owner;
use crate::kit::faults::{Fault, FaultKind, Window};
use crate::kit::runtime::MILLISECOND;

impl Run {
    /// Empties the data directory of each initial member that keeps the cluster from forming.
    pub(super) fn unblock_bootstrap(&mut self, sim: &mut Sim<'_>) {
        let initial_members =
            lock(&self.shared.site.checkers).stuck_initial_members(&self.scenario.shape, self.now_millis);
        for node in initial_members {
            self.crash(sim, node, CrashMode::Killed);
            lock(&self.hardware(node).disk).wipe();
            lock(&self.shared.site.checkers).on_disk_wiped(node);
            self.schedule_restart(node);
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the other faults are no operations")]
    pub(super) fn begin_operation(&mut self, sim: &mut Sim<'_>, fault_index: usize, fault: &Fault) {
        match fault {
            Fault::Recovery { node } if lock(&self.shared.site.checkers).has_membership_on_disk(*node) => {
                self.operation_progress.has_recovery_begun = true;
                self.retire_all_except(sim, *node);
            }
            // A restore begins with the backup that `end_operation` restores.
            Fault::Restore { node } if lock(&self.shared.site.checkers).has_membership_on_disk(*node) => {
                self.crash(sim, *node, CrashMode::Killed);
                let backup = lock(&self.hardware(*node).disk)
                    .back_up_with_binary(self.binary(*node), &store_owner(*node));
                match backup {
                    Some(Ok(backup)) => self.operation_progress.backup = Some(backup),
                    Some(Err(error)) => lock(&self.shared.site.checkers).on_operation_failure(*node, &error),
                    // The node has no state to back up yet.
                    None => lock(&self.shared.site.checkers).record_exemption(Exemption::SurvivorLacksState),
                }
                self.schedule_restart(*node);
            }
            // `replace_initial_member_disk_if_due` carries these out.
            Fault::FounderEmptied { .. } | Fault::FounderDamaged { .. } => {
                self.operation_progress.initial_member_fault_index = Some(fault_index);
            }
            // Some configuration files list peers under other names than the peers use for themselves.
            Fault::TwoNames => lock(&self.shared.site.network.dns).use_aliases = true,
            Fault::Relocation => {
                for node in 1..=self.scenario.shape.nodes {
                    self.crash(sim, node, CrashMode::Killed);
                }
            }
            _ => {}
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "the other faults are no operations")]
    pub(super) fn end_operation(&mut self, sim: &mut Sim<'_>, window: &Window) {
        let wall_clock = wall_clock_at(self.now_millis * MILLISECOND);
        match &window.fault {
            Fault::Recovery { node } if self.operation_progress.has_recovery_begun => {
                self.crash(sim, *node, CrashMode::Killed);
                let can_survive = lock(&self.hardware(*node).disk)
                    .can_survive_recovery(self.binary(*node), &store_owner(*node));
                if !can_survive {
                    lock(&self.shared.site.checkers).stop_checking(Exemption::SurvivorLacksState);
                    return;
                }
                let survivor_state =
                    lock(&self.hardware(*node).disk).force_recovery(&store_owner(*node), wall_clock);
                self.restart_survivor(*node, window, survivor_state);
            }
            Fault::Restore { node } => {
                let Some(backup) = self.operation_progress.backup.take() else { return };
                self.retire_all_except(sim, *node);
                self.crash(sim, *node, CrashMode::Killed);
                let survivor_state = lock(&self.hardware(*node).disk).restore_with_binary(
                    self.binary(*node),
                    &store_owner(*node),
                    &backup,
                    wall_clock,
                );
                self.restart_survivor(*node, window, survivor_state);
            }
            Fault::FounderEmptied { node } | Fault::FounderDamaged { node } => {
                self.operation_progress.initial_member_fault_index = None;
                lock(&self.shared.site.checkers).check_no_second_bootstrap(*node);
            }
            Fault::TwoNames => lock(&self.shared.site.network.dns).use_aliases = false,
            Fault::Relocation => {
                lock(&self.shared.site.network.dns).are_nodes_relocated = true;
                lock(&self.shared.site.node_faults).count_operation_effect(FaultKind::Relocation);
                for node in 1..=self.scenario.shape.nodes {
                    self.schedule_restart(node);
                }
            }
            _ => {}
        }
    }

    /// Replaces the disk of the initial member once all nodes are voters, so that a majority remains without it.
    pub(super) fn replace_initial_member_disk_if_due(&mut self, sim: &mut Sim<'_>) {
        let Some(fault_index) = self.operation_progress.initial_member_fault_index else { return };
        let window = self.scenario.faults[fault_index].clone();
        let node_count = to_usize(self.scenario.shape.nodes);
        let are_all_voters = {
            let checkers = lock(&self.shared.site.checkers);
            !checkers.members().is_joint() && checkers.members().voters().len() == node_count
        };
        if !are_all_voters {
            return;
        }
        let Some(node) = window.fault.target() else { return };
        self.operation_progress.initial_member_fault_index = None;
        self.crash(sim, node, CrashMode::Killed);
        if window.fault.kind() == FaultKind::FounderDamaged {
            // A quarantined store is what a node has after it has detected damage.
            lock(&self.shared.site.checkers).mark_damaged(node);
            let quarantine_result = lock(&self.hardware(node).disk).quarantine();
            if let Err(error) = quarantine_result {
                lock(&self.shared.site.checkers).on_operation_failure(node, &error.into());
            }
        } else {
            lock(&self.hardware(node).disk).wipe();
            lock(&self.shared.site.checkers).on_disk_wiped(node);
        }
        lock(&self.shared.site.node_faults).count_operation_effect(window.fault.kind());
        // The node also gets a new certificate, which is the worst case: with a new key, it cannot reset the
        // connections that its peers still use.
        *lock(&self.installation(node).certificate_number) += 1;
        // It restarts in the next tick, while those connections are still open.
        self.pending_restarts.insert(node, self.now_millis + 1);
    }

    /// Returns the application, and the release that is installed on a host.
    fn binary(&self, node: u64) -> Binary<'_, DefaultApp> {
        Binary {
            app: &self.shared.app,
            release: lock(&self.shared.roster).app_release(node, self.now_millis),
        }
    }

    /// Stops all nodes but the survivor permanently. Its *successors*, which join it later, are not affected.
    fn retire_all_except(&mut self, sim: &mut Sim<'_>, survivor: u64) {
        for node in 1..=self.scenario.shape.nodes {
            if node == survivor || self.scenario.shape.is_successor(node) {
                continue;
            }
            self.crash(sim, node, CrashMode::Killed);
            lock(&self.shared.roster).retire(node);
        }
    }

    /// Passes the result of a forced recovery or a restore to the checkers, and restarts the survivor on success.
    fn restart_survivor(
        &mut self,
        node: u64,
        window: &Window,
        survivor_state: Result<SurvivorState, BackupError>,
    ) {
        let recovered = survivor_state.and_then(|survivor_state| {
            let binary = self.binary(node);
            let mut disk = lock(&self.hardware(node).disk);
            // `Some` if the database has contents that a replay of the log would not produce.
            let database_contents = disk.contents_not_from_log(binary, &survivor_state)?;
            let durable = disk.read_durable(&store_owner(node))?;
            Ok((database_contents, survivor_state, durable))
        });
        match recovered {
            Ok((database_contents, survivor_state, durable)) => {
                lock(&self.shared.site.node_faults).count_operation_effect(window.fault.kind());
                lock(&self.shared.site.checkers).adopt_survivor_database(
                    &self.shared.app,
                    database_contents,
                    &durable,
                );
                lock(&self.shared.site.checkers).on_recovery(node, &survivor_state, &durable);
                self.schedule_restart(node);
            }
            Err(error) => lock(&self.shared.site.checkers).on_operation_failure(node, &error),
        }
    }
}
