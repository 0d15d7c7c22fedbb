//! Restores a backup into an empty store.
//!
//! A backup begins with its *head*, which has the Raft state of the source node. Frames with *parts* of the partition logs and
//! of the database follow. A restore ends with a [`ForcedRecovery`], which makes the node the *survivor*: the only voter.
//!
//! The backup of a cluster may lack records. Each such range is a [`Gap`], and [`Copies`] lists the incomplete partitions.

use std::collections::BTreeSet;
use std::io::Read;

use super::error::{BackupError, Gap};
use super::format::{BackupFrame, DecodedHead, Head, Reader, appended_record_bytes};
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
    /// The identity of the restored node. For the backup of a cluster, it may differ from `head.owner`.
    owner: Owner,
    /// Whether the backup is of a running cluster, and not of one stopped node.
    is_cluster_backup: bool,
    /// Time from which the new index and term are derived.
    wall_clock: WallSeconds,
    /// The database into which a state on disk is restored.
    database: Option<DatabaseHandle>,
    /// The *rules* (name and supported versions) of the database's state machine, yet to be checked against the backup.
    ///
    /// `None` without a database, and after [`Backup::for_machine`], whose state machine has loaded the backup.
    unchecked_rules: Option<Rules>,
    /// The snapshot that replaces the Raft log if the backup has a state in memory, and the database imports that state.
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

    /// Checks that the backup may be restored as `owner`.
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
        let DecodedHead { head, is_cluster_backup } = reader.read_head()?;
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

    /// Returns the identity of the restored node.
    #[must_use]
    pub fn owner(&self) -> &Owner {
        &self.owner
    }

    /// Returns the address at which the other members reached the restored node, if the backup has it.
    #[must_use]
    pub fn address(&self) -> Option<PeerName> {
        self.durable_state().address_of(self.owner.node)
    }

    /// Checks that the state machine with which the node will start can load the backup, and sets its database, if it has one.
    ///
    /// Keep the state machine until the restore has ended, and open a new one for the node. A state machine from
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
            self.durable_state().load_into(machine, is_state_in_memory).map_err(unloadable_error)?;
        Ok(self)
    }

    /// Sets the database into which a state on disk is restored. The restore replaces everything in it.
    ///
    /// Prefer [`for_machine`](Self::for_machine), which can check more.
    #[must_use]
    pub fn with_database(self, stored: &Stored) -> Backup<R> {
        Backup { database: Some(stored.handle().clone()), unchecked_rules: Some(stored.rules()), ..self }
    }

    /// Makes the restore create an independent cluster, for example to rehearse a disaster recovery.
    ///
    /// See `docs/operate/backup.md#test-a-backup`.
    ///
    /// The new cluster ID is drawn from `seed`, which must be random. With its own ID, the restored cluster neither stops nor
    /// joins the cluster from which the backup was taken.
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
        self.durable_state().addresses_of(&self.survivor()?.members)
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

    /// Checks that a backup of a state on disk has a database to be restored into.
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
        let cluster_state = self.durable_state().cluster_state()?;
        if let Some(active_rules) = cluster_state.rules() {
            supported_rules.check(active_rules).map_err(unloadable_error)?;
        }
        // A later version of the state machine may move its state into a database. So a backup without a database is wrong only
        // if the latest version is already active.
        let latest_version = *supported_rules.versions().end();
        if !has_database && cluster_state.active_version() >= latest_version {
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
    /// [`preview`](Self::preview) takes the gaps into account.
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
        let logs = self.read_remaining_frames(|_batch| Ok(()), |_database_part| Ok(()))?;
        Ok((self.forced_recovery_with(logs.copies)?, logs.gaps))
    }

    /// Plans the forced recovery. `copies` says which partitions the backup of a cluster has; it is `None` for a node's backup.
    fn forced_recovery_with(&self, copies: Option<Copies>) -> Result<ForcedRecovery, StartError> {
        let source_node = self.head.owner.node;
        let mut recovery = self.durable_state().plan_forced_recovery(
            source_node,
            self.owner.node,
            self.wall_clock,
            Origin::Restore,
            self.new_cluster_id,
        )?;
        if let Some(imported_snapshot) = &self.imported_snapshot {
            recovery = recovery.with_import(imported_snapshot);
        }
        if let Some(copies) = &copies {
            recovery = recovery.with_restored_copies(copies);
        }
        Ok(recovery)
    }

    /// Returns the durable state in the head of the backup, which has no partition logs.
    fn durable_state(&self) -> Durable {
        let Head { snapshot, entries, hard_state, standing: formation_state, .. } = self.head.clone();
        Durable {
            standing: formation_state,
            snapshot: Some(snapshot),
            entries,
            hard_state,
            ..Durable::default()
        }
    }

    /// Returns the restored node's record of how it bootstrapped or joined its cluster.
    fn formation_state(&self) -> Result<FormationState, StartError> {
        let source_state = &self.head.standing;
        if self.owner == self.head.owner {
            return Ok(source_state.clone());
        }
        let Some(cluster) = source_state.cluster() else { return Ok(source_state.clone()) };
        // The token identifies a node's disk. It must match the metadata, or the node's replicas would count as lost.
        let token =
            self.durable_state().metadata()?.node(self.owner.node).map(|node_record| node_record.token);
        Ok(FormationState::Joined { cluster: cluster.clone(), token: token.unwrap_or_default() })
    }

    /// Restores the backup into an empty storage. The node becomes the only voter of its cluster.
    ///
    /// If this fails, discard the storage.
    ///
    /// # Errors
    ///
    /// [`BackupError`] if the backup is damaged or incomplete, or the storage fails.
    pub fn restore(mut self, storage: &mut impl Storage) -> Result<Contents, BackupError> {
        // Planning the forced recovery rejects an unusable backup before anything is written.
        self.survivor()?;
        self.check_database()?;
        // A storage must be recovered before its first write, even if it is empty.
        storage.recover()?;
        let database = self.database.clone();
        if !self.reader.format.has_database
            && let Some(database) = &database
        {
            // No `Database` frames follow. The database starts over, and imports the backup's state if it was set up to.
            database.reset_and_import()?;
        }
        let mut restorer = database.map(|database| database.restorer());
        let durable = self.durable_state();
        let import_database_part = |part: &[u8]| {
            let restorer = restorer.as_mut().ok_or(BackupError::NeedsDatabase)?;
            restorer.restore_part(part, |index| Ok(durable.version_at(index)?))?;
            Ok(())
        };
        let logs = self.read_remaining_frames(|batch| Ok(storage.write(batch)?), import_database_part)?;
        for gap in &logs.gaps {
            tracing::warn!("the backup lacks {gap}");
        }
        let ForcedRecovery { batch, last: last_index, .. } = self.forced_recovery_with(logs.copies)?;
        if let Some(snapshot) = &batch.snapshot {
            storage.save(snapshot)?;
        }
        let formation_state = self.formation_state()?;
        // The parts of the logs have used the write IDs from 1 to their count.
        let id = WriteId::new(logs.log_part_count + 1);
        storage.write(&WriteBatch { id, standing: Some(formation_state), ..batch })?;
        Ok(Contents {
            owner: self.owner,
            last: last_index,
            partitions: logs.log_ends.len(),
            record_bytes: logs.record_bytes,
        })
    }

    /// Reads to the end of the backup, and passes on its records and the parts of its database.
    fn read_remaining_frames(
        &mut self,
        mut write_batch: impl FnMut(&WriteBatch) -> Result<(), BackupError>,
        mut import_database_part: impl FnMut(&[u8]) -> Result<(), BackupError>,
    ) -> Result<RestoredLogs, BackupError> {
        let cluster_metadata =
            if self.is_cluster_backup { Some(self.durable_state().metadata()?) } else { None };
        let mut logs = RestoredLogs::default();
        loop {
            match (self.reader.read_frame()?, &cluster_metadata) {
                (BackupFrame::Part(changes), _) => {
                    let batch = logs.add_log_part(changes, cluster_metadata.as_ref())?;
                    write_batch(&batch)?;
                }
                (BackupFrame::Database(part), _) => import_database_part(&part)?,
                // This frame lists the topics that were copied, and the records that could not be.
                (BackupFrame::Copied(copied_topics, gaps), Some(metadata)) => {
                    logs.gaps = gaps;
                    logs.copies = Some(logs.describe_copies(&self.owner, metadata, &copied_topics));
                }
                // The backup of a cluster must have a `Copied` frame, and no other backup may.
                (BackupFrame::End(part_count), _)
                    if part_count == logs.log_part_count
                        && logs.copies.is_some() == self.is_cluster_backup =>
                {
                    return Ok(logs);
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
    log_part_count: u64,
    record_bytes: u64,
    /// The records that the backup of a cluster could not copy.
    gaps: Vec<Gap>,
    /// Which partitions the backup of a cluster lacks, completely or in part. `None` until its `Copied` frame is read.
    copies: Option<Copies>,
}

impl RestoredLogs {
    /// Accounts for the changes of a `Part` frame, and returns the batch that writes them.
    fn add_log_part(
        &mut self,
        mut changes: Vec<Change>,
        cluster_metadata: Option<&Metadata>,
    ) -> Result<WriteBatch, BackupError> {
        if let Some(metadata) = cluster_metadata {
            // Leave out partitions that were created after the state was exported.
            changes.retain(|change| metadata.partition(change.partition).is_some());
        }
        move_restart_to_first_batch(&mut changes);
        for change in &changes {
            self.advance_log_end(change)?;
            self.record_bytes += to_u64(appended_record_bytes(change));
        }
        self.log_part_count += 1;
        Ok(WriteBatch { id: WriteId::new(self.log_part_count), logs: changes, ..WriteBatch::default() })
    }

    /// Updates the end of the log that a change belongs to, and fails unless the change continues that log.
    ///
    /// A store would accept records that are not consecutive, and then refuse to open.
    fn advance_log_end(&mut self, change: &Change) -> Result<(), BackupError> {
        let partition = change.partition;
        let discontinuity_error =
            || BackupError::Damaged(format!("the records of partition {partition} are not consecutive"));
        let old_end = self.log_ends.remove(&partition);
        let new_end = match (&change.what, old_end) {
            (What::Remove, _) => return Ok(()),
            // The log becomes empty, and begins at this offset.
            (What::Restart(start), _) => *start,
            (What::Append(record_batch), Some(end))
                if record_batch.first == end && record_batch.count > 0 =>
            {
                let batch_end =
                    end.value().checked_add(record_batch.count.into()).ok_or_else(discontinuity_error)?;
                Offset::new(batch_end)
            }
            (What::Trim(start), Some(end)) if *start <= end => end,
            (What::Committed(_high_watermark), Some(end)) => end,
            (What::Append(_) | What::Trim(_) | What::Committed(_) | What::Truncate(_), _) => {
                return Err(discontinuity_error());
            }
        };
        self.log_ends.insert(partition, new_end);
        Ok(())
    }

    /// Lists the topics and partitions of the cluster that the restored node lacks, completely or in part.
    fn describe_copies(
        &self,
        owner: &Owner,
        metadata: &Metadata,
        copied_topics: &BTreeSet<TopicId>,
    ) -> Copies {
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

/// Moves a leading `Restart` back to the first offset of the batch after it, if that batch is partly trimmed.
///
/// Earlier releases restarted the log at its start offset, which may lie inside its first batch.
fn move_restart_to_first_batch(changes: &mut [Change]) {
    if let [
        Change { partition, what: What::Restart(start) },
        Change { partition: batch_partition, what: What::Append(record_batch) },
        ..,
    ] = changes
        && partition == batch_partition
        && record_batch.first <= *start
        && start.value() - record_batch.first.value() < u64::from(record_batch.count)
    {
        *start = record_batch.first;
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
        let version = durable.cluster_state().unwrap().active_version();
        let Durable { standing, snapshot, entries, hard_state, .. } = durable;
        let owner = Owner { cluster: "test".parse().unwrap(), node: id(1) };
        let head = Head { owner, snapshot: snapshot.unwrap(), entries, hard_state, standing };
        let mut writer =
            Writer::begin(Vec::new(), Format { has_database: false, is_interleaved: false }).unwrap();
        writer.write_frame(&BackupFrame::Head(Box::new(head))).unwrap();
        let check = |latest| {
            let unchecked = Some(Rules::new(KeyValue::NAME, 1..=latest));
            Backup { unchecked_rules: unchecked, ..Backup::read(writer.output.as_slice()).unwrap() }
                .check_database()
        };
        assert!(check(version).unwrap_err().to_string().contains(STATE_IN_MEMORY_ERROR));
        check(version + 1).unwrap();
    }
}
