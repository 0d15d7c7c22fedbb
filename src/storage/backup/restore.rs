//! Restores a backup into an empty store.

use std::collections::BTreeSet;
use std::io::Read;

use super::error::{BackupError, Gap};
use super::format::{BackupFrame, Head, Reader, appended_bytes};
use super::summary::Contents;
use crate::application::state_machine::stored::{DatabaseHandle, STATE_IN_MEMORY_ERROR};
use crate::application::state_machine::{RestoreError, Rules, StateMachine, Stored};
use crate::base::id::{ClusterId, Offset, PartitionId, PeerName, TopicId, WriteId};
use crate::base::primitives::to_u64;
use crate::base::rng::Seed;
use crate::base::sorted_map::SortedMap;
use crate::base::time::WallSeconds;
use crate::cluster_state::lineage::{Origin, random_cluster_id};
use crate::formation::FormationState;
use crate::node::{Durable, ForcedRecovery, StartError, WriteBatch};
use crate::partition::log::{Change, What};
use crate::partition::metadata::{Copies, Metadata};
use crate::raft::Snapshot;
use crate::storage::clock::system_time;
use crate::storage::{Owner, Storage};

/// An open backup whose header has been validated.
pub struct Backup<R> {
    reader: Reader<R>,
    /// The identity and the Raft state of the node from which the backup was taken.
    head: Head,
    /// The node as which it is restored.
    owner: Owner,
    /// Whether the backup is of a running cluster, and not of one stopped node.
    is_cluster_backup: bool,
    /// Time from which the new index and term are derived.
    wall_clock: WallSeconds,
    /// The database into which a state on disk is restored.
    database: Option<DatabaseHandle>,
    /// The versions that this database supports, which the restore has yet to check against the backup.
    ///
    /// `None` without a database, and after [`Backup::for_machine`], whose state machine has loaded the backup.
    unchecked_rules: Option<Rules>,
    /// The snapshot that replaces the log, if the database imports a state in memory.
    imported_snapshot: Option<Snapshot>,
    /// The new ID if the restore creates an [independent](Backup::independent) cluster.
    new_cluster_id: Option<ClusterId>,
}

impl<R: Read> Backup<R> {
    /// Reads the header of a backup that is to be restored as `owner`.
    ///
    /// The backup of a running cluster can be restored as any of its members, and that of a stopped node only as that node.
    ///
    /// # Errors
    ///
    /// [`BackupError`] if the input is not a readable backup for that node. Nothing was changed.
    pub fn open(input: R, owner: &Owner) -> Result<Backup<R>, BackupError> {
        Backup::read(input)?.for_owner(owner)
    }

    pub(crate) fn for_owner(self, owner: &Owner) -> Result<Backup<R>, BackupError> {
        self.check_owner(owner)?;
        Ok(Backup { owner: owner.clone(), ..self })
    }

    pub(crate) fn check_owner(&self, owner: &Owner) -> Result<(), BackupError> {
        let is_member_of_cluster_backup = || {
            self.is_cluster_backup
                && self.owner.cluster == owner.cluster
                && self.survivor().is_ok_and(|recovery| recovery.members.contains(owner.node))
        };
        if self.owner == *owner || is_member_of_cluster_backup() {
            return Ok(());
        }
        Err(BackupError::OtherOwner { found: self.owner.clone(), expected: owner.clone() })
    }

    /// Reads the header of a backup of any node.
    ///
    /// # Errors
    ///
    /// [`BackupError`] if the input is not a readable backup. Nothing was changed.
    pub fn read(input: R) -> Result<Backup<R>, BackupError> {
        let mut reader = Reader::begin(input)?;
        let (head, is_cluster_backup) = reader.read_head()?;
        Ok(Backup {
            reader,
            owner: head.owner.clone(),
            head,
            is_cluster_backup,
            wall_clock: system_time(),
            database: None,
            unchecked_rules: None,
            imported_snapshot: None,
            new_cluster_id: None,
        })
    }

    /// Returns the node as which the backup is restored.
    #[must_use]
    pub fn owner(&self) -> &Owner {
        &self.owner
    }

    /// Returns the address at which the other members reached that node, if the backup has it.
    #[must_use]
    pub fn address(&self) -> Option<PeerName> {
        self.durable().address_of(self.owner.node)
    }

    /// Checks that the state machine with which the node will start can load the backup, and sets its database, if it has one.
    ///
    /// Keep the state machine until the restore has ended, and open a new one for the node. One from
    /// [`Stored::open_with_import`] also accepts the backup of a state in memory.
    ///
    /// # Errors
    ///
    /// [`BackupError::Unloadable`] or [`BackupError::NeedsDatabase`] if it cannot. Nothing was changed.
    pub fn for_machine(mut self, machine: &mut impl StateMachine) -> Result<Backup<R>, BackupError> {
        self.database = machine.stored().map(|stored| stored.handle().clone());
        self.unchecked_rules = None;
        self.check_database()?;
        let is_state_in_memory = !self.reader.format.has_database;
        self.imported_snapshot =
            self.durable().load_into(machine, is_state_in_memory).map_err(unloadable_error)?;
        Ok(self)
    }

    /// Sets the database into which a state on disk is restored. The restore replaces everything in it.
    ///
    /// Prefer [`for_machine`](Self::for_machine), which can check more.
    #[must_use]
    pub fn with_database(self, stored: &Stored) -> Backup<R> {
        Backup { database: Some(stored.handle().clone()), unchecked_rules: Some(stored.rules()), ..self }
    }

    /// Makes the restore create an independent cluster, as for a drill.
    ///
    /// See `docs/operate/backup.md#test-a-backup`.
    ///
    /// Its ID is drawn from `seed`, which must be random. So it never stops the cluster of the backup, and is no peer of it.
    #[must_use]
    pub fn independent(self, seed: Seed) -> Backup<R> {
        Backup { new_cluster_id: Some(random_cluster_id(seed)), ..self }
    }

    /// Returns whether the restore creates an [independent](Self::independent) cluster.
    #[must_use]
    pub fn is_independent(&self) -> bool {
        self.new_cluster_id.is_some()
    }

    /// Returns the addresses of all members in the backup.
    #[cfg(feature = "config-base")]
    pub(crate) fn member_addresses(&self) -> Result<Vec<PeerName>, StartError> {
        self.durable().addresses_of(&self.survivor()?.members)
    }

    /// Reads the whole backup, and checks its checksums.
    ///
    /// # Errors
    ///
    /// [`BackupError`] if it is damaged or cannot be read.
    pub fn verify(mut self) -> Result<(), BackupError> {
        while !matches!(self.reader.read_frame()?, BackupFrame::End(_)) {}
        Ok(())
    }

    /// Checks that a backup of a state on disk has a database to go to.
    ///
    /// # Errors
    ///
    /// [`BackupError::NeedsDatabase`] if [`with_database`](Backup::with_database) is missing, and
    /// [`BackupError::Unloadable`] if the backup is not for that database.
    pub fn check_database(&self) -> Result<(), BackupError> {
        let has_database = self.reader.format.has_database;
        if has_database && self.database.is_none() {
            return Err(BackupError::NeedsDatabase);
        }
        let Some(supported_rules) = &self.unchecked_rules else { return Ok(()) };
        let cluster_state = self.durable().cluster_state()?;
        if let Some(active_rules) = cluster_state.rules() {
            supported_rules.check(active_rules).map_err(unloadable_error)?;
        }
        // A state machine can move its state into a database with a later version. Before its last version, a backup without
        // a database may therefore be right.
        if !has_database && cluster_state.version() >= *supported_rules.versions().end() {
            return Err(unloadable_error(RestoreError(STATE_IN_MEMORY_ERROR.to_owned())));
        }
        Ok(())
    }

    /// Sets the wall-clock time from which the new index and term are derived. The default is the system time.
    #[must_use]
    pub fn at(self, wall_clock: WallSeconds) -> Backup<R> {
        Backup { wall_clock, ..self }
    }

    /// Returns the forced recovery that a restore would perform, without changing anything.
    ///
    /// The backup of a cluster lists its gaps at its end, so all of its partitions count as complete here.
    /// [`preview`](Self::preview) knows them.
    ///
    /// # Errors
    ///
    /// [`StartError`] if the backup was not taken from a cluster member.
    pub fn survivor(&self) -> Result<ForcedRecovery, StartError> {
        let copies = if self.is_cluster_backup { Some(Copies::complete(self.owner.node)) } else { None };
        self.forced_recovery_with(copies)
    }

    /// Reads and checks the whole backup. Returns the recovery that a restore would perform, and the gaps that the backup of a
    /// cluster lists.
    ///
    /// # Errors
    ///
    /// [`BackupError`] if the backup is damaged or incomplete, or was not taken from a cluster member.
    pub fn preview(mut self) -> Result<(ForcedRecovery, Vec<Gap>), BackupError> {
        let (logs, copies) = self.read_remaining_frames(|_batch| Ok(()), |_database_part| Ok(()))?;
        Ok((self.forced_recovery_with(copies)?, logs.gaps))
    }

    /// Plans the forced recovery. `copies` says which partitions the backup of a cluster has; it is `None` for that of a node.
    fn forced_recovery_with(&self, copies: Option<Copies>) -> Result<ForcedRecovery, StartError> {
        let mut recovery = self.durable().survive_from(
            self.head.owner.node,
            self.owner.node,
            self.wall_clock,
            (Origin::Restore, self.new_cluster_id),
        )?;
        if let Some(imported_snapshot) = &self.imported_snapshot {
            recovery = recovery.with_import(imported_snapshot);
        }
        if let Some(copies) = &copies {
            recovery = recovery.with_copies(copies);
        }
        Ok(recovery)
    }

    /// Returns the durable state in the head of the backup, which has no partition logs.
    fn durable(&self) -> Durable {
        let Head { snapshot, entries, hard_state, standing, .. } = self.head.clone();
        Durable { standing, snapshot: Some(snapshot), entries, hard_state, ..Durable::default() }
    }

    /// Returns the formation state of the restored node. With another disk token, the node's replicas would count as lost.
    fn formation_state(&self) -> Result<FormationState, StartError> {
        let cluster = match self.head.standing.cluster() {
            Some(cluster) if self.owner != self.head.owner => cluster.clone(),
            Some(_) | None => return Ok(self.head.standing.clone()),
        };
        let token = self.durable().metadata()?.node(self.owner.node).map(|node_record| node_record.token);
        Ok(FormationState::Joined { cluster, token: token.unwrap_or_default() })
    }

    /// Restores the backup into an empty storage. The node becomes the only voter of its cluster.
    ///
    /// If this fails, discard the storage.
    ///
    /// # Errors
    ///
    /// [`BackupError`] if the backup is damaged or incomplete, or the storage fails.
    pub fn restore(mut self, storage: &mut impl Storage) -> Result<Contents, BackupError> {
        // A backup from which no node can recover is rejected before anything is written.
        self.survivor()?;
        self.check_database()?;
        storage.recover()?;
        let database = self.database.clone();
        if !self.reader.format.has_database
            && let Some(database) = &database
        {
            database.reset_and_import()?;
        }
        let mut restorer = database.map(|database| database.restorer());
        let durable = self.durable();
        let import_database_part = |part: &[u8]| {
            let restorer = restorer.as_mut().ok_or(BackupError::NeedsDatabase)?;
            Ok(restorer.restore_part(part, |index| Ok(durable.version_at(index)?))?)
        };
        let (logs, copies) =
            self.read_remaining_frames(|batch| Ok(storage.write(batch)?), import_database_part)?;
        for gap in &logs.gaps {
            tracing::warn!("the backup lacks {gap}");
        }
        let ForcedRecovery { batch, last: last_index, .. } = self.forced_recovery_with(copies)?;
        if let Some(snapshot) = &batch.snapshot {
            storage.save(snapshot)?;
        }
        let standing = Some(self.formation_state()?);
        storage.write(&WriteBatch { id: WriteId::new(logs.part_count + 1), standing, ..batch })?;
        Ok(Contents {
            owner: self.owner,
            last: last_index,
            partitions: logs.log_ends.len(),
            record_bytes: logs.record_bytes,
        })
    }

    /// Reads to the end of the backup, and passes on its records and the parts of its database.
    ///
    /// For the backup of a cluster, it also returns which partitions the backup has.
    fn read_remaining_frames(
        &mut self,
        mut write_batch: impl FnMut(&WriteBatch) -> Result<(), BackupError>,
        mut import_database_part: impl FnMut(&[u8]) -> Result<(), BackupError>,
    ) -> Result<(RestoredLogs, Option<Copies>), BackupError> {
        let metadata = if self.is_cluster_backup { Some(self.durable().metadata()?) } else { None };
        let mut logs = RestoredLogs::default();
        let mut copies = None;
        loop {
            match (self.reader.read_frame()?, &metadata) {
                (BackupFrame::Part(changes), _) => {
                    write_batch(&logs.batch_for_part(changes, metadata.as_ref())?)?
                }
                (BackupFrame::Database(part), _) => import_database_part(&part)?,
                (BackupFrame::Copied(copied_topics, gaps), Some(metadata)) => {
                    logs.gaps = gaps;
                    copies = Some(logs.copies(&self.owner, metadata, &copied_topics));
                }
                // The backup of a cluster must have a `Copied` frame, and no other backup may.
                (BackupFrame::End(part_count), _)
                    if part_count == logs.part_count && copies.is_some() == self.is_cluster_backup =>
                {
                    return Ok((logs, copies));
                }
                (BackupFrame::End(_), _) => {
                    return Err(BackupError::Damaged("some of its parts are missing".to_owned()));
                }
                (
                    BackupFrame::Head(_)
                    | BackupFrame::OfCluster
                    | BackupFrame::Snapshot(_)
                    | BackupFrame::Entries(_)
                    | BackupFrame::Copied(..),
                    _,
                ) => {
                    return Err(BackupError::Damaged("its pieces are in the wrong order".to_owned()));
                }
            }
        }
    }
}

fn unloadable_error(error: impl Into<StartError>) -> BackupError {
    BackupError::Unloadable(Box::new(error.into()))
}

/// The partition logs that were restored so far.
#[derive(Default)]
struct RestoredLogs {
    /// The offset after the last record of each log.
    log_ends: SortedMap<PartitionId, Offset>,
    /// Number of [`BackupFrame::Part`] frames. Each becomes one write batch.
    part_count: u64,
    record_bytes: u64,
    /// The records that the backup of a cluster could not copy.
    gaps: Vec<Gap>,
}

impl RestoredLogs {
    /// Returns the write for a part. With `metadata`, it leaves out partitions that were created after the state was taken.
    fn batch_for_part(
        &mut self,
        mut changes: Vec<Change>,
        metadata: Option<&Metadata>,
    ) -> Result<WriteBatch, BackupError> {
        changes
            .retain(|change| metadata.is_none_or(|metadata| metadata.partition(change.partition).is_some()));
        move_restart_to_first_batch(&mut changes);
        for change in &changes {
            self.advance_log_end(change)?;
            self.record_bytes += to_u64(appended_bytes(change));
        }
        self.part_count += 1;
        Ok(WriteBatch { id: WriteId::new(self.part_count), logs: changes, ..WriteBatch::default() })
    }

    /// Updates the end of the log that a change belongs to, and fails unless the change continues that log.
    ///
    /// A store would accept a log with a gap, and then refuse to open.
    fn advance_log_end(&mut self, Change { partition, what }: &Change) -> Result<(), BackupError> {
        let log_end = self.log_ends.remove(partition);
        // `None` if the change does not continue the log.
        let new_end = match what {
            What::Remove => return Ok(()),
            What::Restart(start) => Some(*start),
            What::Append(batch) if log_end == Some(batch.first) && batch.count > 0 => {
                batch.first.value().checked_add(batch.count.into()).map(Offset::new)
            }
            What::Trim(start) => log_end.filter(|log_end| start <= log_end),
            What::Committed(_) => log_end,
            What::Append(_) | What::Truncate(_) => None,
        };
        let gap_error =
            || BackupError::Damaged(format!("the records of partition {partition} are not consecutive"));
        self.log_ends.insert(*partition, new_end.ok_or_else(gap_error)?);
        Ok(())
    }

    /// Returns what the restored node has of the partitions of its cluster.
    fn copies(&self, owner: &Owner, metadata: &Metadata, copied_topics: &BTreeSet<TopicId>) -> Copies {
        let partitions = metadata.all_partitions().map(|(partition, _)| partition);
        Copies {
            node: owner.node,
            deleted: metadata.topics().map(|(id, _)| id).filter(|id| !copied_topics.contains(id)).collect(),
            // A gap without an end reaches to the end of its log.
            partial: self.gaps.iter().filter(|gap| gap.end.is_none()).map(|gap| gap.partition).collect(),
            missing: partitions.filter(|partition| !self.log_ends.contains_key(partition)).collect(),
        }
    }
}

/// Lets a log begin with its first batch if that one is partly trimmed. Earlier releases may name only the start.
fn move_restart_to_first_batch(changes: &mut [Change]) {
    if let [
        Change { partition, what: What::Restart(start) },
        Change { partition: batch_partition, what: What::Append(batch) },
        ..,
    ] = changes
        && partition == batch_partition
        && let Some(trimmed_count) = start.value().checked_sub(batch.first.value())
        && trimmed_count < u64::from(batch.count)
    {
        *start = batch.first;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::application::kv::KeyValue;
    use crate::node::tests::cluster::{Cluster, id};
    use crate::storage::backup::format::{Format, Writer};

    #[test]
    fn backup_of_a_state_in_memory_is_rejected_unless_a_later_version_can_add_the_database() {
        let mut cluster = Cluster::form(vec![KeyValue::default()]);
        let durable = cluster.disk(1).durable.clone();
        let version = durable.cluster_state().unwrap().version();
        let Durable { standing, snapshot, entries, hard_state, .. } = durable;
        let owner = Owner { cluster: "test".parse().unwrap(), node: id(1) };
        let head = Head { owner, snapshot: snapshot.unwrap(), entries, hard_state, standing };
        let mut writer =
            Writer::begin(Vec::new(), Format { has_database: false, is_interleaved: false }).unwrap();
        writer.write_frame(&BackupFrame::Head(Box::new(head))).unwrap();
        let check = |latest| {
            let unchecked = Some(Rules::new(KeyValue::NAME, 1..=latest));
            Backup { unchecked_rules: unchecked, ..Backup::read(writer.out.as_slice()).unwrap() }
                .check_database()
        };
        assert!(check(version).unwrap_err().to_string().contains(STATE_IN_MEMORY_ERROR));
        check(version + 1).unwrap();
    }
}
