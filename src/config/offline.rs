//! Backup, restore and verification of a stopped node by its own binary, which alone can open its database.
//!
//! [`SystemFolder::look`] opens a data directory read-only, and [`SystemFolder::claim`] opens it for writing. A *state on disk* is
//! a state machine that keeps its state in a database. The *founding record* allows the first node to bootstrap a cluster.

use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};

use super::file::{NodeFile, NodeFileError};
use super::folder::{FolderError, NodeFolder};
use super::founding::{random_segment_salt, write_founding_record};
use super::layout::{AUTHORITY_DIR, CONFIG_FILE, DATA_DIR, ENROLLED_MARKER_FILE, FIRST_TOKEN_FILE};
use super::survivors::{find_conflict, reaches_quorum};
use crate::application::state_machine::StateMachine;
use crate::base::id::PeerName;
use crate::base::redact::redact_path;
use crate::driver::{
    Owner, ReadOnly, SegmentStorage, Storage as _, StorageError, SystemFolder, is_being_quarantined,
};
use crate::node::{Durable, ForcedRecovery};
use crate::quic::Credentials;
use crate::storage::backup::{
    Backup, BackupError, Contents, abandon_restore, back_up_with_database, begin_restore, check_restored,
    check_vacant, has_node_data, lock_backup_path, verify_database,
};

/// The reason why an operation on a stopped node has failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum OfflineError {
    /// The node's certificate cannot be read.
    #[error(transparent)]
    File(#[from] NodeFileError),
    /// The data directory cannot be opened, for example because the node is running.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The backup or the database cannot be used.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The node's directory cannot be set up.
    #[error(transparent)]
    Folder(#[from] FolderError),
    /// A member of the backup answers at this address, so a restore could stop a cluster that still runs.
    #[error(
        "a member of the backup still runs at {0}, and a restore would compete with its cluster: stop all of its nodes, or test the \
         backup with --independent and another --address"
    )]
    StillRuns(PeerName),
    /// The member at this address is connected to a majority of the voters, so the cluster may need no recovery.
    #[error(
        "the member at {0} still runs, and is connected to a majority of the voters, which a recovery would compete with. If they \
         serve requests, start or replace this node instead, or pass --independent to test a copy. If they do not, for example \
         because their disks hang, stop their processes first. If they have failed just now, retry in ten seconds"
    )]
    HasQuorum(PeerName),
    /// The member at this address rejects the certificate of the node that is to be recovered.
    #[error(
        "the member at {0} still runs, and refuses this node, which may have been removed: recover a current member, or stop all \
         other members first"
    )]
    RefusedByMember(PeerName),
    /// An independent cluster would have the address of a member of the original one, which still runs.
    #[error(
        "{0} belongs to a member of the original cluster, of which a node still answers: choose another address"
    )]
    AddressOfMember(PeerName),
    /// Another node answers at the address that the restored node would have.
    #[error("a node answers at {0}, and would receive the commands for this one: choose another address")]
    AddressTaken(PeerName),
    /// The search for running members cannot begin.
    #[error("cannot ask whether the other members still run: {0}")]
    Search(io::Error),
}

/// These methods block. Pass the state machine with which the node would start.
impl NodeFile {
    /// Does what `rivven-cluster backup --data-dir` does, and includes a [state on disk](crate::state_machine::Stored).
    ///
    /// The backup lacks every write that this node has not received, and the partitions of which it has no replica. While the
    /// cluster has a quorum, use [`Client::back_up_to_file`](crate::Client::back_up_to_file) instead.
    ///
    /// # Errors
    ///
    /// [`OfflineError`] if the node is running, if `backup_path` exists, or if the database has no complete state of this node.
    pub fn back_up(
        &self,
        mut state_machine: impl StateMachine,
        backup_path: &Path,
    ) -> Result<Contents, OfflineError> {
        let (mut storage, owner) = self.open_read_only(&state_machine)?;
        let backup_result = lock_backup_path(backup_path).and_then(|(output_folder, file_name)| {
            back_up_with_database(&mut storage, &mut state_machine, &owner, &output_folder, file_name)
        });
        match backup_result {
            Ok(contents) => Ok(contents),
            Err(BackupError::Io(error)) => Err(error_with_path(backup_path, &error).into()),
            Err(error) => Err(error.into()),
        }
    }

    /// Does what `rivven-cluster restore --unsafe --yes` does, and replaces everything in the database of a state on disk.
    ///
    /// The node becomes the only voter, and writes and revocations after the backup are lost. For a drill, pass an
    /// [independent](Backup::independent) backup to [`restore_backup`](Self::restore_backup).
    ///
    /// # Errors
    ///
    /// [`OfflineError`] if the data directory is not empty, if the backup is damaged, if `state_machine` cannot load it, or if one of
    /// its members still answers. A node that has data is then unchanged. A node without data does not start until a restore
    /// succeeds or [is abandoned](Self::abandon_restore).
    #[expect(clippy::disallowed_types, reason = "this reads the backup")]
    pub fn restore(
        &self,
        mut state_machine: impl StateMachine,
        backup_path: &Path,
    ) -> Result<Contents, OfflineError> {
        self.begin_restore()?;
        let open_backup = || {
            Backup::read(BufReader::new(
                std::fs::File::open(backup_path).map_err(|error| error_with_path(backup_path, &error))?,
            ))
        };
        // The backup is read twice, so that it is verified completely before anything is restored.
        open_backup()?.verify()?;
        // This checks that the state machine can load the backup, and selects its database as the target.
        let backup = open_backup()?.for_machine(&mut state_machine)?;
        self.restore_backup(backup)
    }

    /// Restores an open backup, like [`restore`](Self::restore). Call [`begin_restore`](Self::begin_restore) before you open it.
    ///
    /// If `init` has created the directory, and its node has not run yet or is not that of the backup, both methods do what
    /// [`NodeFolder::restore`] does.
    ///
    /// # Errors
    ///
    /// [`OfflineError`] if the data directory is not empty, if the backup is damaged or of another node, or if one of its
    /// members still answers.
    pub fn restore_backup(&self, backup: Backup<impl Read>) -> Result<Contents, OfflineError> {
        self.begin_restore()?;
        if let Some(node_folder) = self.folder_needing_setup(&backup)? {
            let default_options = Default::default();
            return node_folder.restore(backup, &default_options);
        }
        let owner = self.owner()?;
        let backup = backup.for_owner(&owner)?;
        let salt = random_segment_salt().map_err(BackupError::from)?;
        let data_folder = SystemFolder::claim(&self.runnable.data_dir)?;
        check_vacant(&data_folder)?;
        let credentials = self.credentials()?;
        check_restore_has_no_conflict(&backup, &credentials, self.own_address()?)?;
        // A restore is a forced recovery with this node as the only survivor. The cluster gets a new lineage, which distinguishes it
        // from the original cluster.
        let lineage = backup.survivor().map_err(BackupError::from)?.lineage(owner.node);
        let contents =
            backup.restore_to(&data_folder, |folder| SegmentStorage::open(folder, &owner, salt))?;
        self.reset_member_and_lineage_caches(lineage);
        Ok(contents)
    }

    /// Prevents this node from starting until a restore succeeds, unless it has data. Returns whether it is prevented.
    ///
    /// The node would otherwise bootstrap an empty cluster after a failed restore. The methods that restore call this first. Call
    /// it yourself before a step of your own that can fail, such as downloading the backup or [`Backup::read`]. If you
    /// [abandon](Self::abandon_restore) the restore of a state on disk, delete its database, too.
    ///
    /// # Errors
    ///
    /// [`OfflineError::Storage`] if the node is running, or if its data directory cannot be written.
    pub fn begin_restore(&self) -> Result<bool, OfflineError> {
        begin_restore_in(&self.runnable.data_dir)
    }

    /// Discards a failed or interrupted restore, as `rivven-cluster restore --abandon` does. Returns whether there was one.
    ///
    /// The node can then start without data, and one that is fresh from `init` has its founding record again. Delete the
    /// database of a state on disk, too, which may have a part of the backup.
    ///
    /// # Errors
    ///
    /// [`OfflineError::Storage`] if the data directory is in use or cannot be written.
    pub fn abandon_restore(&self) -> Result<bool, OfflineError> {
        let was_incomplete = abandon_restore_in(&self.runnable.data_dir)?;
        if was_incomplete && self.is_new_first_node() {
            write_founding_record(&SystemFolder::claim(&self.runnable.data_dir)?, &self.owner()?)?;
        }
        Ok(was_incomplete)
    }

    /// Checks that a backup can be restored as this node, or that the node's directory can be set up for it.
    ///
    /// # Errors
    ///
    /// [`OfflineError`] if it is of another node, or if the certificate cannot be read.
    pub fn check_backup(&self, backup: &Backup<impl Read>) -> Result<(), OfflineError> {
        // Only the error matters: the restore is possible with or without a setup.
        self.folder_needing_setup(backup)?;
        Ok(())
    }

    /// Checks a backup like [`check_backup`](Self::check_backup), and returns it with the owner (cluster and node ID) that
    /// a restore in this directory would give it.
    ///
    /// # Errors
    ///
    /// Fails like [`check_backup`](Self::check_backup).
    pub fn adopt_backup<R: Read>(&self, backup: Backup<R>) -> Result<Backup<R>, OfflineError> {
        if self.folder_needing_setup(&backup)?.is_some() {
            Ok(backup)
        } else {
            Ok(backup.for_owner(&self.owner()?)?)
        }
    }

    /// Returns the node's directory if a restore must also write its configuration and certificates, or `None` if the data is enough.
    ///
    /// Fails if the backup is of another node, and `init` has not created the directory.
    fn folder_needing_setup(&self, backup: &Backup<impl Read>) -> Result<Option<NodeFolder>, OfflineError> {
        let has_sibling = |name| self.path.with_file_name(name).exists();
        // This fails without a certificate, which is an error only if the directory is not being set up again.
        let expected_owner = self.owner();
        let is_backup_of_this_node =
            expected_owner.as_ref().is_ok_and(|owner| backup.check_owner(owner).is_ok());
        // The file of the first token exists until the first node has bootstrapped its cluster.
        let is_fresh_from_init = || has_sibling(FIRST_TOKEN_FILE);
        let needs_only_data = is_backup_of_this_node && !is_fresh_from_init();
        let is_set_up_by_init = || {
            self.path.ends_with(CONFIG_FILE)
                && has_sibling(ENROLLED_MARKER_FILE)
                && has_sibling(AUTHORITY_DIR)
        };
        if !needs_only_data && is_set_up_by_init() {
            // Removing the file name leaves the directory.
            let node_dir = self.path.with_file_name("");
            return Ok(Some(NodeFolder::open(node_dir)?));
        }
        backup.check_owner(&expected_owner?)?;
        Ok(None)
    }

    /// Checks that the database of a state on disk belongs to the data directory, and reads all of its rows. Returns their
    /// size in bytes.
    ///
    /// # Errors
    ///
    /// [`OfflineError`] if the node is running, if the database cannot be read, or if the node could not continue alone.
    pub fn verify_database(&self, mut state_machine: impl StateMachine) -> Result<u64, OfflineError> {
        let (mut storage, _) = self.open_read_only(&state_machine)?;
        Ok(verify_database(&storage.recover()?, &mut state_machine)?)
    }

    /// Returns the cluster and node ID to which the store must belong.
    fn owner(&self) -> Result<Owner, NodeFileError> {
        let credentials = self.credentials()?;
        Ok(Owner { cluster: credentials.identity().cluster.clone(), node: self.settings.node_id })
    }

    /// Opens the store without changing it. Makes the data directory the default location of the database of a state on disk.
    fn open_read_only(
        &self,
        state_machine: &impl StateMachine,
    ) -> Result<(SegmentStorage<ReadOnly<SystemFolder>>, Owner), OfflineError> {
        let owner = self.owner()?;
        let folder = SystemFolder::look(&self.runnable.data_dir)?;
        if is_being_quarantined(&folder)? {
            let reason = "its quarantine is unfinished; start the node to finish it".to_owned();
            return Err(
                StorageError::Open { place: self.runnable.data_dir.display().to_string(), reason }.into()
            );
        }
        check_restored(&folder)?;
        if let Some(state_on_disk) = state_machine.stored() {
            state_on_disk.set_default_directory(&self.runnable.data_dir);
        }
        // A read-only store writes no segment, so it needs no salt.
        let unused_salt = 0;
        let ignore_progress = |_| {};
        Ok((SegmentStorage::resume(folder, &owner, unused_salt, ignore_progress)?, owner))
    }
}

impl NodeFolder {
    /// Does what [`NodeFile::begin_restore`] does, even if the directory has no configuration file yet. No node can then be set up in it.
    ///
    /// # Errors
    ///
    /// [`OfflineError`] if the file is invalid, if the node is running, or if its data directory cannot be written.
    pub fn begin_restore(&self) -> Result<bool, OfflineError> {
        begin_restore_in(&self.data_dir()?)
    }

    /// Does what [`NodeFile::abandon_restore`] does, even if the directory has no configuration file yet.
    ///
    /// # Errors
    ///
    /// Fails like [`begin_restore`](Self::begin_restore).
    pub fn abandon_restore(&self) -> Result<bool, OfflineError> {
        if self.file().exists() {
            return NodeFile::read(&self.file())?.abandon_restore();
        }
        abandon_restore_in(&self.data_dir()?)
    }

    fn data_dir(&self) -> Result<PathBuf, NodeFileError> {
        Ok(if self.file().exists() {
            NodeFile::read(&self.file())?.runnable.data_dir
        } else {
            self.path().join(DATA_DIR)
        })
    }
}

/// Marks a data directory as incompletely restored, unless it has data. Returns whether it is marked.
fn begin_restore_in(data_dir: &Path) -> Result<bool, OfflineError> {
    // A directory with data must stay unchanged, and claiming it would write to its lock file.
    if data_dir.exists() && has_node_data(&SystemFolder::look(data_dir)?)? {
        return Ok(false);
    }
    Ok(begin_restore(&SystemFolder::claim(data_dir)?)?)
}

/// Discards an incomplete restore in a data directory. Returns whether there was one.
fn abandon_restore_in(data_dir: &Path) -> Result<bool, OfflineError> {
    // `check_restored` succeeds if no restore is incomplete.
    if !data_dir.exists() || check_restored(&SystemFolder::look(data_dir)?).is_ok() {
        return Ok(false);
    }
    Ok(abandon_restore(&SystemFolder::claim(data_dir)?)?)
}

/// Adds the path of the backup to an error.
fn error_with_path(path: &Path, error: &io::Error) -> BackupError {
    io::Error::new(error.kind(), format!("{}: {error}", redact_path(path).display())).into()
}

impl NodeFile {
    /// Checks that a recovery of this node creates no second cluster beside a running one. `durable` is the state of this node.
    ///
    /// No member that this node knows may still be connected to a quorum. An independent copy only needs an address of its own.
    ///
    /// # Errors
    ///
    /// [`OfflineError`] if that is not so, if a member refuses this node, or if the certificates cannot be read.
    #[doc(hidden)]
    pub fn check_recovery(
        &self,
        durable: &Durable,
        recovery: &ForcedRecovery,
        is_independent: bool,
    ) -> Result<(), OfflineError> {
        let credentials = self.credentials()?;
        // This node's own address is included: if this directory is a copy, the original node answers there.
        let addresses = durable.addresses_of(&recovery.members).map_err(BackupError::from)?;
        if is_independent {
            return check_no_conflicting_node(addresses, is_independent, &credentials, self.own_address()?);
        }
        let search_result = find_conflict(&credentials, addresses, |address, status| match status {
            Some(status) if reaches_quorum(status) => Some(OfflineError::HasQuorum(address)),
            Some(_) => None,
            // The member has rejected the request for its status.
            None => Some(OfflineError::RefusedByMember(address)),
        });
        match search_result.map_err(OfflineError::Search)? {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Stores the lineage after a recovery, and forgets the addresses of the former members.
    #[doc(hidden)]
    pub fn note_recovery(&self, recovery: &ForcedRecovery) {
        self.reset_member_and_lineage_caches(recovery.lineage(self.settings.node_id));
    }
}

/// Checks that no running node conflicts with the cluster that a restore of `backup` would create at `own_address`.
pub(super) fn check_restore_has_no_conflict(
    backup: &Backup<impl Read>,
    credentials: &Credentials,
    own_address: &PeerName,
) -> Result<(), OfflineError> {
    let member_addresses = backup.member_addresses().map_err(BackupError::from)?;
    check_no_conflicting_node(member_addresses, backup.is_independent(), credentials, own_address)
}

/// Checks that no running node conflicts with a new cluster at `own_address`.
///
/// `member_addresses` are those of the original cluster. An independent cluster is a copy that does not supersede the original.
fn check_no_conflicting_node(
    mut member_addresses: Vec<PeerName>,
    is_independent: bool,
    credentials: &Credentials,
    own_address: &PeerName,
) -> Result<(), OfflineError> {
    // An independent cluster may run beside the original one, so the members are not asked. They are asked if it takes
    // the address of a member, where it would receive the requests of the original cluster's clients.
    if is_independent && !member_addresses.contains(own_address) {
        member_addresses.clear();
    }
    let mut probed_addresses = member_addresses.clone();
    probed_addresses.retain(|address| address != own_address);
    probed_addresses.push(own_address.clone());
    let search_result = find_conflict(credentials, probed_addresses, |address, status| {
        // A node that was started again with an empty disk belongs to no cluster.
        let has_no_cluster = status.is_some_and(|status| status.formation.cluster().is_none());
        let is_harmless = has_no_cluster && address != *own_address;
        if is_harmless {
            None
        } else if !member_addresses.contains(&address) {
            Some(OfflineError::AddressTaken(address))
        } else if is_independent {
            Some(OfflineError::AddressOfMember(own_address.clone()))
        } else {
            Some(OfflineError::StillRuns(address))
        }
    });
    match search_result.map_err(OfflineError::Search)? {
        Some(error) => Err(error),
        None => Ok(()),
    }
}
