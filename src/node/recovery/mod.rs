//! Forced recovery: after the permanent loss of a quorum, an operator restarts the cluster from one surviving node.
//!
//! No protocol can do this safely. An acknowledged write is stored on a quorum, which may not have included the
//! survivor. The survivor also cannot know that the other nodes are gone, and if they are not, the result is split
//! brain. A node therefore never does this automatically, and the operator first sees which data may be lost.
//!
//! The survivor keeps its whole log, including entries that it does not know to be committed, because a client may have
//! received an acknowledgment for them. It becomes the only voter. All other members in its log are permanently
//! removed, and their hosts can rejoin only with new IDs and empty data directories.
//!
//! # Indexes and terms must not be reused
//!
//! The lost nodes may have had longer logs, so clients may hold numbers that the survivor's log has not reached:
//! sessions and topics are identified by an index, and fencing tokens by a term. If the cluster assigned those numbers
//! again, one client would receive another's answers. The same holds when a backup is restored twice. The index and the
//! term therefore *leap* to values that no log can have reached by the current wall-clock time, assuming that an index
//! grows by less than [`INDEXES_PER_SECOND_MAX`] and a term by less than [`TERMS_PER_SECOND_MAX`]. If the clock is behind the
//! log, they leap by a fixed distance instead.
//!
//! A log has no gaps, and its entries must keep the indexes that the state machine has seen. The leap therefore needs a
//! snapshot of the whole log, which only the binary that contains the state machine can build:
//!
//! ```text
//!   plan    (without the state machine)   snapshot │ entries │ mark: resume at index 7340032
//!   start   (with it)                     applies all of them ─► snapshot at 7340032 │
//! ```
//!
//! A *mark* is an entry at the end of a stopped node's log that carries an instruction for its next start.
//!
//! The first write after startup replaces the first form with the second. If the process crashes before that, the next
//! start repeats the work. The node sends nothing until that write is durable, so no other node ever sees the mark.
//! That snapshot also begins the next generation of the cluster's [lineage](crate::cluster_state::lineage).

mod durable;
#[cfg(feature = "storage")]
mod load;
pub(super) mod marks;
mod replay;

pub use self::durable::Durable;
use self::replay::{adopt_restored_copies, replay_cluster_state};
use super::context::Context;
use super::executor::calls::{self, RestoreFailure};
use super::snapshots::read_back::verified_snapshot_job;
use super::upgrades::versions::check_log_versions;
use super::{Event, StartError, StateMachineFailure, WriteBatch};
use crate::application::access::Policy;
use crate::application::state_machine::stored::DatabaseHandle;
use crate::application::state_machine::{
    self, CallError, DatabaseError, RestoreError, Rules, RulesInForce, StateMachine, catch_panic,
};
use crate::base::id::{BootId, ClusterId, LogIndex, NodeId, Term, WriteId};
use crate::base::primitives::saturating_u32;
use crate::base::rng::Seed;
use crate::base::time::WallSeconds;
use crate::cluster_state::ledger::ClusterState;
use crate::cluster_state::lineage::{
    INDEXES_PER_SECOND_MAX, LEAP_SECONDS_MIN, Lineage, Origin, RecoveryOptions, random_cluster_id,
};
use crate::cluster_state::session::{ClusterTime, ControlEntry};
#[cfg(feature = "storage")]
use crate::partition::metadata::Copies;
use crate::partition::metadata::Holding;
use crate::raft::{BIRTH, Content, Entry, HardState, Membership, Position, Recovered, Snapshot};

/// Upper limit on the elections per second in a cluster, on average over its life.
const TERMS_PER_SECOND_MAX: u64 = 1 << 10;
/// Upper limit on the starts per second of a node, on average over its life.
const STARTS_PER_SECOND_MAX: u64 = 1;

/// A plan to restart a cluster from one surviving node, after the permanent loss of a quorum.
///
/// [`Durable::survive_at`] creates the plan. Carrying it out can lose acknowledged writes, and causes split brain if
/// the other nodes are still running.
#[derive(Clone, Debug, Eq, PartialEq)]
#[doc(alias = "DisasterRecovery")]
pub struct ForcedRecovery {
    /// The batch that carries out the plan when it is written to the node's store.
    pub batch: WriteBatch,
    /// Members before the recovery, as far as the node knows.
    pub members: Membership,
    /// Last index of the node's log. Acknowledged entries after it are lost.
    pub last: LogIndex,
    /// Term of the last entry.
    ///
    /// If several nodes survive, recover from the one with the highest `last_term`, and among those from the one with
    /// the highest `last` (Raft §5.4.1).
    pub last_term: Term,
    /// Highest index that the node knows to be committed.
    pub commit: LogIndex,
}

/// The partition data that the survivor of a forced recovery holds.
///
/// A partition is identified by its topic name and its number.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Holdings {
    /// Number of partitions for which the node has all acknowledged records, according to its Raft log.
    pub complete: usize,
    /// Partitions whose replica on the node may be incomplete. The node will lead them, and missing records are lost.
    pub partial: Vec<(String, u32)>,
    /// Partitions without a replica on the node. They have no leader until an operator forces an unclean election.
    pub missing: Vec<(String, u32)>,
}

impl Durable {
    /// Plans a forced recovery like [`survive_at`](Durable::survive_at), but without a wall clock.
    ///
    /// The index and the term advance by a fixed distance. Do not use this for a backup that has been restored before,
    /// because the cluster would reuse the indexes and terms that it has assigned since that restore.
    ///
    /// # Errors
    ///
    /// Fails like [`survive_at`](Durable::survive_at).
    pub fn survive(&self, node: NodeId) -> Result<ForcedRecovery, StartError> {
        self.survive_at(node, WallSeconds::default())
    }

    /// Plans a forced recovery that makes `node` the only voter and removes all other members.
    ///
    /// `wall_clock` is the current wall-clock time. The plan uses it to skip every index and term that the lost nodes may
    /// have assigned. Nothing changes until you write [`ForcedRecovery::batch`].
    ///
    /// # Errors
    ///
    /// Fails if the state is inconsistent or does not belong to a cluster member.
    #[doc(alias("force_recovery", "force_new_cluster"))]
    pub fn survive_at(&self, node: NodeId, wall_clock: WallSeconds) -> Result<ForcedRecovery, StartError> {
        let new_cluster_id = None;
        self.plan_forced_recovery(node, node, wall_clock, Origin::Recovery, new_cluster_id)
    }

    /// Plans a forced recovery like [`survive_at`](Durable::survive_at), which turns a copy of a node into an independent
    /// cluster, as for a test.
    ///
    /// The new cluster ID is drawn from `seed`, which must be random. The new cluster therefore never supersedes the original
    /// one, and their nodes are not peers.
    ///
    /// # Errors
    ///
    /// Fails like [`survive_at`](Durable::survive_at).
    pub fn survive_independently(
        &self,
        node: NodeId,
        wall_clock: WallSeconds,
        seed: Seed,
    ) -> Result<ForcedRecovery, StartError> {
        let new_cluster_id = Some(random_cluster_id(seed));
        self.plan_forced_recovery(node, node, wall_clock, Origin::Restore, new_cluster_id)
    }

    /// Plans a forced recovery that makes `node` the only voter. This state was written by `source`, which differs from `node` if
    /// a backup of another member is restored.
    ///
    /// `origin` says how the new generation came about. `new_cluster_id` is `Some` if the result is an independent cluster.
    pub(crate) fn plan_forced_recovery(
        &self,
        source: NodeId,
        node: NodeId,
        wall_clock: WallSeconds,
        origin: Origin,
        new_cluster_id: Option<ClusterId>,
    ) -> Result<ForcedRecovery, StartError> {
        let is_member = self.standing.cluster().is_some();
        if !is_member {
            return Err(StartError::NoMember);
        }
        self.check(source)?;
        let mut snapshot = self.snapshot.clone().ok_or(StartError::SnapshotMissing)?;
        let new_boot_id = self.replacement_boot_id(node, &snapshot, wall_clock)?;
        // A *generation* is the life of a cluster between two forced recoveries.
        let superseded = self.superseded();
        // If a later generation has stopped this node, the last entry is the mark that says so. It is dropped.
        let kept_count = if superseded.is_some() { self.entries.len() - 1 } else { self.entries.len() };
        let mut entries = self.entries[..kept_count].to_vec();
        let old_membership = remove_other_members(&mut snapshot, &entries, node);
        let last_position = entries.last().map_or(snapshot.at, |entry| entry.at);
        // The default is the earliest generation, which constrains nothing.
        let superseding_generation =
            superseded.map(|superseded| superseded.by.generation()).unwrap_or_default();
        // The generation that has stopped this node may have leapt by a clock that was ahead of this one.
        let leap_past = |last_used: u64, per_second: u64| {
            let superseding_start = superseding_generation.unix_seconds().saturating_mul(per_second);
            leap(last_used.max(superseding_start), wall_clock, per_second)
        };
        let term = Term::new(leap_past(self.hard_state.term.value(), TERMS_PER_SECOND_MAX));
        let resume_index =
            LogIndex::new(leap_past(last_position.index.next().value(), INDEXES_PER_SECOND_MAX));
        let known_members = old_membership.members().chain(old_membership.suspended().keys().copied());
        let recovery_options = RecoveryOptions {
            origin,
            new_id: new_cluster_id,
            after: superseding_generation,
            members: known_members.collect(),
        };
        let options_mark = marks::encode(marks::OPTIONS_PREFIX, &recovery_options);
        let resume_mark = marks::encode_resume_index(resume_index);
        let mut index = last_position.index;
        for mark in [options_mark, resume_mark] {
            index = index.next();
            entries.push(Entry::of_command(Position { index, term }, mark));
        }
        let batch = WriteBatch {
            id: WriteId::new(1),
            boot: new_boot_id,
            snapshot: Some(snapshot),
            entries,
            hard_state: Some(HardState { term, vote: None, ..self.hard_state }),
            ..WriteBatch::default()
        };
        Ok(ForcedRecovery {
            batch,
            members: old_membership,
            last: last_position.index,
            last_term: last_position.term,
            commit: self.hard_state.commit,
        })
    }

    /// Returns a new boot ID for a node that has lost its own, as in a restore from a backup. `None` if it still has one.
    ///
    /// The ID is higher than those of all earlier processes of the node, one of which may be registered in the metadata.
    fn replacement_boot_id(
        &self,
        node: NodeId,
        snapshot: &Snapshot,
        wall_clock: WallSeconds,
    ) -> Result<Option<BootId>, RestoreError> {
        let has_boot_id = self.boot != BootId::default();
        if has_boot_id {
            return Ok(None);
        }
        let cluster_state = replay_cluster_state(snapshot, &self.entries)?;
        let registered_boot =
            cluster_state.metadata().node(node).map_or(BootId::default(), |node_record| node_record.boot);
        Ok(Some(BootId::new(leap(registered_boot.value(), wall_clock, STARTS_PER_SECOND_MAX))))
    }
}

impl ForcedRecovery {
    /// Records which partitions the node has restored from a backup, whether or not the metadata names it as their replica.
    #[cfg(feature = "storage")]
    pub(crate) fn with_restored_copies(mut self, copies: &Copies) -> ForcedRecovery {
        let resume_mark = self.batch.entries.pop().expect("a new plan ends with its marks");
        // The new mark takes the position of the resume mark, which must stay the last entry.
        let copies_mark = Entry::of_command(resume_mark.at, marks::encode(marks::COPIES_PREFIX, copies));
        let next_position = Position { index: resume_mark.at.index.next(), ..resume_mark.at };
        self.batch.entries.extend([copies_mark, Entry { at: next_position, ..resume_mark }]);
        self
    }

    /// Returns a lineage that shows whether this recovery of `node` has been carried out.
    ///
    /// The cluster [continues](Lineage::continues) that lineage only after the recovery. Returns `None` below feature level 6.
    #[must_use]
    pub fn lineage(&self, node: NodeId) -> Option<Lineage> {
        let entries = &self.batch.entries;
        let mut cluster_state = replay_cluster_state(self.batch.snapshot.as_ref()?, entries).ok()?;
        let resume_index = marks::decode_resume_index(entries)?;
        let recovery_options = marks::merged_recovery_options(entries)?;
        // The node draws the real nonce when it starts.
        let nonce = 0;
        cluster_state.begin_generation(resume_index, node, &recovery_options, nonce);
        cluster_state.lineage()
    }

    /// Returns the access policy (restrictions and revocations) that the recovery keeps, or `None` if the state cannot be decoded.
    #[must_use]
    pub fn policy(&self) -> Option<Policy> {
        let snapshot = self.batch.snapshot.as_ref()?;
        let cluster_state = replay_cluster_state(snapshot, &self.batch.entries).ok()?;
        Some(cluster_state.policy().clone())
    }

    /// Returns the partitions that the surviving `node` holds completely, partially or not at all.
    ///
    /// # Errors
    ///
    /// Fails if the node's snapshot cannot be decoded.
    pub fn holdings(&self, node: NodeId) -> Result<Holdings, RestoreError> {
        let mut holdings = Holdings::default();
        let Some(snapshot) = &self.batch.snapshot else { return Ok(holdings) };
        let cluster_state = replay_cluster_state(snapshot, &self.batch.entries)?;
        for (_, topic) in cluster_state.metadata().topics() {
            for (number, partition) in (0..).zip(&topic.partitions) {
                let partition_name = || (topic.spec.name.clone(), number);
                match partition.holding(node) {
                    Holding::Complete => holdings.complete += 1,
                    Holding::Partial => holdings.partial.push(partition_name()),
                    Holding::Nothing => holdings.missing.push(partition_name()),
                }
            }
        }
        Ok(holdings)
    }
}

/// Completes a recovery that [`Durable::survive_at`] has prepared, if there is one.
///
/// First checks that this binary can apply the log, before the state machine sees any of it.
///
/// The node continues with the state of its whole log, at an index that no log has reached. The new state does
/// not name the members that are gone.
pub(super) fn complete_if_planned(
    cx: &mut Context,
    machine: &mut dyn StateMachine,
    rules: &Rules,
    recovered_log: Recovered,
) -> Result<Recovered, StartError> {
    let own_id = cx.config.id;
    let resume_index = marks::decode_resume_index(&recovered_log.entries);
    // A recovery also applies entries that are not known to be committed.
    let includes_uncommitted = resume_index.is_some();
    check_log_versions(rules, &recovered_log, includes_uncommitted)?;
    // A planned recovery has left this node as the only member, and has written a resume mark.
    let is_only_member = recovered_log.snapshot.membership.members().eq([own_id]);
    if !is_only_member {
        return Ok(recovered_log);
    }
    let Some(resume_index) = resume_index else { return Ok(recovered_log) };
    recovered_log.clone().check(own_id)?;
    let Recovered { snapshot, hard_state, entries } = recovered_log;
    let mut cluster_state = restore_machine(&snapshot, machine)?;
    let database = cx.jobs.database.clone();
    let last_position = entries.last().map_or(snapshot.at, |entry| entry.at);
    let last_index_before_marks = marks::last_index_before_marks(&entries).unwrap_or(snapshot.at.index);
    if let Some(database) = &database
        && let Some(gap) =
            database.begin_recovery(last_index_before_marks, resume_index).map_err(DatabaseError::from)?
    {
        return Err(DatabaseError::Gap(gap).into());
    }
    apply_all(&mut cluster_state, &entries, machine)?;
    if let Some(database) = &database {
        let adopted_index =
            adopt_database_rows(database, &mut cluster_state, machine, rules, last_position, resume_index)?;
        if let Some(adopted_index) = adopted_index {
            cx.emit_event(Event::DatabaseAdopted { rows: adopted_index, snapshot: snapshot.at.index });
        }
    }
    adopt_restored_copies(&mut cluster_state, &entries);
    if let Some(recovery_options) = marks::merged_recovery_options(&entries) {
        let random_bits = cx.seed.stream("generation", 0).draw();
        let nonce = saturating_u32(random_bits >> u32::BITS);
        cluster_state.begin_generation(resume_index, own_id, &recovery_options, nonce);
    }
    let removal_result = catch_panic(|| {
        cluster_state.finish_forced_recovery(resume_index, own_id, &cx.config.address, machine)
    });
    removal_result.map_err(|panic| apply_failure(resume_index, cluster_state.active_version(), panic))?;
    if let Some(database) = &database {
        database.sync().map_err(DatabaseError::from)?;
    }
    let encode_snapshot = verified_snapshot_job(&cluster_state, calls::freeze(machine));
    let state = encode_snapshot()?;
    let at = Position { index: resume_index, term: hard_state.term };
    let snapshot = Snapshot { at, membership: snapshot.membership, state };
    let hard_state = HardState { commit: resume_index, ..hard_state };
    let new_log = Recovered { snapshot, hard_state, entries: Vec::new() };
    // This puts the new log into the first write. The gate holds back outgoing messages until a write is durable.
    cx.gate.add_state_after_recovery(&new_log);
    Ok(new_log)
}

/// Makes `survivor` the only member in `snapshot`. Returns the membership that the log had at its end.
///
/// The membership changes stay in `entries`, because the replay must apply them to the directory. They cannot affect the new
/// membership: every other node that they name counts as removed, and the last voter cannot leave.
fn remove_other_members(snapshot: &mut Snapshot, entries: &[Entry], survivor: NodeId) -> Membership {
    let mut old_membership = snapshot.membership.clone();
    let mut new_membership = old_membership.of_survivor(survivor);
    for entry in entries {
        let Content::Change(change) = &entry.content else { continue };
        // An invalid change has no effect.
        old_membership = old_membership.after(change, entry.at.term).unwrap_or(old_membership);
        new_membership = new_membership.with_removed(&old_membership.of_survivor(survivor));
    }
    snapshot.membership = new_membership;
    old_membership
}

/// Accepts the rows of the database as the state, if replaying the log up to `last_position` has not reproduced them.
///
/// Returns the index up to which those rows are current, or `None` if the replay has reached them.
fn adopt_database_rows(
    database: &DatabaseHandle,
    cluster_state: &mut ClusterState,
    machine: &mut dyn StateMachine,
    rules: &Rules,
    last_position: Position,
    resume_index: LogIndex,
) -> Result<Option<LogIndex>, StartError> {
    // Rows that are newer than the log may have the schema of a later version. An extra entry activates that version.
    if let Some(name) = rules.name()
        && database.head_version() > cluster_state.active_version()
    {
        let later_rules = RulesInForce::new(name, database.head_version());
        rules.check(&later_rules)?;
        let encoded_activation = ControlEntry::InForce(later_rules).encode_at(cluster_state.time());
        apply_all(cluster_state, &[Entry::of_command(last_position, encoded_activation)], machine)?;
    }
    // Such rows have also seen a later cluster time, which must stay monotonic.
    cluster_state.advance_time_to(ClusterTime::at_or_after(database.head_time()));
    let context = state_machine::Context {
        time: cluster_state.time().elapsed(),
        version: cluster_state.active_version(),
        ..state_machine::Context::new(resume_index, cluster_state.metadata().feature_level())
    };
    Ok(database.adopt_rows(&context).map_err(DatabaseError::from)?)
}

/// Restores a snapshot into the state machine, and returns the cluster state in it.
fn restore_machine(snapshot: &Snapshot, machine: &mut dyn StateMachine) -> Result<ClusterState, StartError> {
    let (cluster_state, machine_state) = ClusterState::restore(&snapshot.state)?;
    let is_initial_snapshot = snapshot.at == BIRTH;
    match calls::restore(machine, cluster_state.active_version(), machine_state, is_initial_snapshot) {
        Ok(()) => Ok(cluster_state),
        Err(RestoreFailure::Error(error)) => Err(StartError::Snapshot(error)),
        Err(RestoreFailure::Fatal(panic)) => {
            let failure = apply_failure(snapshot.at.index, cluster_state.active_version(), panic);
            Err(StateMachineFailure { is_restoring: true, ..failure }.into())
        }
    }
}

/// Applies the entries as a running node does. That includes the membership changes: a removed node that stayed in the
/// directory would block a later raise of the feature level, and change the results of all entries after it.
fn apply_all(
    cluster_state: &mut ClusterState,
    entries: &[Entry],
    machine: &mut dyn StateMachine,
) -> Result<(), StateMachineFailure> {
    for entry in entries {
        if let Content::Change(change) = &entry.content {
            cluster_state.apply_change(change);
        } else if let Some(command) = entry.command() {
            let at = entry.at;
            let apply_result = catch_panic(|| cluster_state.apply_to_dyn(at, command, machine));
            apply_result.map_err(|panic| apply_failure(at.index, cluster_state.active_version(), panic))?;
        }
    }
    Ok(())
}

fn apply_failure(index: LogIndex, version: u16, error: CallError) -> StateMachineFailure {
    StateMachineFailure { index, version, is_restoring: false, message: error.message }
}

/// Returns a number above `last_used` that the cluster has never assigned, provided that it assigns fewer than `per_second`
/// numbers a second. See the [module](self).
fn leap(last_used: u64, wall_clock: WallSeconds, per_second: u64) -> u64 {
    let WallSeconds(seconds) = wall_clock;
    let clock_based_value = u64::from(seconds).saturating_mul(per_second);
    if clock_based_value > last_used {
        clock_based_value
    } else {
        last_used.saturating_add(per_second * LEAP_SECONDS_MIN)
    }
}

#[cfg(test)]
mod tests;
