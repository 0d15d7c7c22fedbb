//! Restores a backup into the directory of a node, together with its configuration file and certificates.
//!
//! In an empty directory, the configuration file is staged under another name and renamed last. A process that waits for
//! the file therefore starts on complete data, and a repeated restore that finds the staged file knows that no node has
//! used the data.
//!
//! The restored node has the ID of the node that supplied the backup. If the backup's access policy revokes the principal
//! `operator`, the new operator certificate is issued to `restored-1.operator`.
//!
//! The node trusts the CAs in its existing `ca.pem`. Without a usable one, it trusts those in the `ca.pem` of the issuing
//! CA. If that is an intermediate CA, its file must therefore contain the root, too.
//!
//! # After a failed restore
//!
//! A restore first writes the marker `restore.begun` into the empty data directory. No node starts while the marker exists.
//!
//! | Failure | The directory afterwards |
//! |---|---|
//! | The backup is missing, damaged or of another cluster, the CA is wrong, the disk is full, or the process is killed. | No node starts in it. |
//! | The directory has a node's data, or the node is running. | It is unchanged, and the node can start. |
//! | The directory has neither a node nor a CA, and `--authority` is missing. | It has no `restore.begun`, so that you can run `init`. |
//! | You decline, or end the command before you have confirmed, or the command line is invalid. | It is unchanged. |
//! | The data directory cannot be created or written at all. | It has no `restore.begun`. Keep the node stopped until a restore succeeds. |
#![expect(clippy::disallowed_methods, reason = "this writes the files of a node")]

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use super::directive::{ENROLLED_COMMENT, FOUNDED_COMMENT};
use super::file::NodeFile;
use super::folder::{FolderError, NodeFolder, sync_path};
use super::founding::random_segment_salt;
use super::joining::remove_if_present;
use super::layout::{AUTHORITY_DIR, CONFIG_FILE, DATA_DIR, ENROLLED_MARKER_FILE, FIRST_TOKEN_FILE};
use super::offline::{OfflineError, check_restore_has_no_conflict};
use super::settings::{Settings, check_address};
use super::template::{self, NodeOptions};
use super::text::decode;
use crate::application::access::{Policy, Principal, Revocation};
use crate::base::id::PeerName;
use crate::base::redact::redact_path;
use crate::driver::{Owner, SegmentStorage, SystemFolder};
use crate::node::Caller;
use crate::quic::{Authority, CredentialFiles, Credentials, Identity, read_without_private_keys};
use crate::storage::backup::{Backup, BackupError, Contents, check_vacant, discard_store_for_restore};

/// Name of the configuration file while the data is being restored.
const STAGED_CONFIG_FILE: &str = "node.yaml.restoring";

/// Options for [`NodeFolder::restore`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RestoreOptions {
    /// Directory with the `ca.pem` and `ca.key` of the cluster. The default is `authority` in the node's directory.
    pub authority: Option<PathBuf>,
    /// Address at which other hosts reach the node. It defaults to the address in an existing configuration file, or
    /// else to the one in the backup.
    ///
    /// An [independent](Backup::independent) cluster never gets the address in the backup by default.
    pub address: Option<PeerName>,
    /// Settings for a new configuration file.
    pub node: NodeOptions,
}

/// The inputs for issuing the certificates of a restored node.
struct CertificateSources {
    /// Directory of the issuing CA.
    authority_dir: PathBuf,
    /// File with the CAs that the node is to trust.
    trust_file: PathBuf,
    /// Access policy in the backup, which lists the revoked certificates.
    policy: Policy,
}

impl CertificateSources {
    /// Returns the principal to which the new certificate of `caller` is issued.
    ///
    /// The operator gets a principal that is not revoked, because the operator has to add the other nodes.
    fn principal_for(&self, caller: Caller) -> Principal {
        let default_principal = Principal::from(caller);
        let is_usable = |principal: &Principal| {
            !self.policy.revocations().any(|revocation| *revocation == Revocation::Name(*principal))
        };
        if caller != Caller::Operator || is_usable(&default_principal) {
            return default_principal;
        }
        let mut alternatives =
            (1..u32::MAX).filter_map(|number| format!("restored-{number}.operator").parse().ok());
        alternatives.find(is_usable).unwrap_or(default_principal)
    }
}

/// The credentials with which a restore looks for members that still run.
struct ProbeCredentials {
    credentials: Credentials,
    /// File with the CAs that `credentials` trusts.
    trust_file: PathBuf,
}

impl NodeFolder {
    /// Sets up the node of a backup in this directory, as the only voter of its cluster. It supersedes the cluster of the
    /// backup, unless it is [independent](Backup::independent).
    ///
    /// The directory may be empty, fresh from [`found`](Self::found), or without its data. It receives a copy of the CA, and
    /// certificates for the node, an operator and a client. An existing configuration file keeps its other settings, and files that
    /// are replaced are kept in a directory `earlier-N`. With your own state machine, call [`Backup::for_machine`]
    /// first.
    ///
    /// # Errors
    ///
    /// [`OfflineError`] if the directory has data, if the CA is missing or of another cluster, if the backup is damaged, or if a
    /// member of the backup still answers. The call can then be repeated. Until it succeeds, no node starts in a directory that had no data: see
    /// [`NodeFile::begin_restore`].
    pub fn restore(
        &self,
        backup: Backup<impl Read>,
        options: &RestoreOptions,
    ) -> Result<Contents, OfflineError> {
        let _lock = self.lock()?;
        let existing_file = if self.file().exists() { Some(NodeFile::read(&self.file())?) } else { None };
        let has_node_or_authority = existing_file.is_some()
            || options.authority.is_some()
            || Authority::exists(&self.path().join(AUTHORITY_DIR));
        // Without either, the restore fails below. It then leaves no `restore.begun`, so that `init` can still run.
        if has_node_or_authority {
            self.begin_restore()?;
        }
        backup.check_database()?;
        // The owner is the node that supplied the backup, together with the name of its cluster.
        let owner = backup.owner().clone();
        let authority_dir = self.checked_authority_dir(&owner, options)?;
        let address = self.restored_address(&backup, existing_file.as_ref(), options)?;
        let config_text = self.restored_config_text(&owner, &address, existing_file.as_ref(), options)?;
        // The comment marks the node as set up, so that it never bootstraps a second cluster.
        let config_text = ENROLLED_COMMENT.append_to_text(&config_text);
        let data_folder = SystemFolder::claim(&self.configured_data_dir(&config_text))?;
        let was_interrupted = existing_file.is_none() && self.path().join(STAGED_CONFIG_FILE).exists();
        if was_interrupted {
            // No node has used the data of the earlier attempt, so it is discarded.
            discard_store_for_restore(&data_folder)?;
        }
        check_vacant(&data_folder)?;
        let ProbeCredentials { credentials, trust_file } =
            self.issue_probe_credentials(&owner, &authority_dir, existing_file.as_ref())?;
        check_restore_has_no_conflict(&backup, &credentials, &address)?;
        // A restore is a forced recovery in which the backup's node is the only survivor.
        let recovery = backup.survivor().map_err(BackupError::from)?;
        let lineage = recovery.lineage(owner.node);
        // A state that cannot be decoded has no known revocations.
        let policy = recovery.policy().unwrap_or_default();
        drop(recovery);
        let sources = CertificateSources { authority_dir, trust_file, policy };
        self.write_credentials(&owner, &sources, &config_text)?;
        // The comment keeps `init` from reusing the CA. A failure is ignored, because the CA may be mounted read-only.
        let _ = FOUNDED_COMMENT.append_to_file(&self.path().join(AUTHORITY_DIR).join("ca.pem"));
        self.write_config(&config_text, existing_file.is_some()).map_err(|error| self.io_error(error))?;
        let salt = random_segment_salt().map_err(BackupError::from)?;
        let contents =
            backup.restore_to(&data_folder, |data_folder| SegmentStorage::open(data_folder, &owner, salt))?;
        if let Err(error) = self.write_enrollment_marker() {
            // The restored data is discarded, because a repeated restore would reject a directory that has data.
            discard_store_for_restore(&data_folder)?;
            return Err(self.io_error(error).into());
        }
        drop(data_folder);
        if existing_file.is_none() {
            self.publish_staged_config().map_err(|error| self.io_error(error))?;
        }
        NodeFile::read(&self.file())?.reset_member_and_lineage_caches(lineage);
        Ok(contents)
    }

    /// Returns the data directory that a configuration file names, or else the default one.
    fn configured_data_dir(&self, config_text: &str) -> PathBuf {
        let configured_dir =
            Settings::parse(config_text, self.path()).ok().and_then(|settings| settings.data_dir);
        configured_dir.unwrap_or_else(|| self.path().join(DATA_DIR))
    }

    /// Issues a node certificate in memory, and chooses the CAs that the node is to trust.
    fn issue_probe_credentials(
        &self,
        owner: &Owner,
        authority_dir: &Path,
        existing_file: Option<&NodeFile>,
    ) -> Result<ProbeCredentials, FolderError> {
        let identity = Identity { caller: Caller::Node(owner.node), cluster: owner.cluster.clone() };
        let credentials = Authority::read(authority_dir)?.issue(identity)?;
        // The node's own file may have the root and other issuing CAs, on which its clients rely.
        let node_trust_file = match existing_file {
            Some(file) => file.runnable.tls.ca.clone(),
            None => self.path().join("ca.pem"),
        };
        Ok(match credentials.clone().trusted_by_file(&node_trust_file) {
            Ok(credentials) => ProbeCredentials { credentials, trust_file: node_trust_file },
            // The node's file is missing or unusable for the new certificate.
            Err(_) => ProbeCredentials { credentials, trust_file: authority_dir.join("ca.pem") },
        })
    }

    /// Replaces the configuration file, or stages it if the directory has none. Removes the join token that `init` has prepared.
    fn write_config(&self, config_text: &str, has_existing_file: bool) -> io::Result<()> {
        remove_if_present(&self.path().join(FIRST_TOKEN_FILE))?;
        if !has_existing_file {
            return self.write_file(STAGED_CONFIG_FILE, config_text);
        }
        remove_if_present(&self.path().join(STAGED_CONFIG_FILE))?;
        self.write_file(CONFIG_FILE, config_text)
    }

    /// Gives the staged configuration file its final name.
    fn publish_staged_config(&self) -> io::Result<()> {
        fs::rename(self.path().join(STAGED_CONFIG_FILE), self.file())?;
        sync_path(self.path())
    }

    /// Writes the marker `enrolled` into the default data directory, as `init` and `join` do.
    fn write_enrollment_marker(&self) -> io::Result<()> {
        let data_dir = self.path().join(DATA_DIR);
        if data_dir.is_dir() {
            fs::write(data_dir.join(ENROLLED_MARKER_FILE), "")?;
            sync_path(&data_dir)?;
        }
        Ok(())
    }

    /// Returns the directory of the CA, after checking that it can belong to the backup.
    fn checked_authority_dir(&self, owner: &Owner, options: &RestoreOptions) -> Result<PathBuf, FolderError> {
        let authority_dir = options.authority.clone().unwrap_or_else(|| self.path().join(AUTHORITY_DIR));
        if !Authority::exists(&authority_dir) {
            let advice = "has no ca.pem and ca.key: pass the directory of the cluster's CA (`--authority`), or run `init` \
                          first to create a new CA";
            return Err(FolderError::Occupied(redact_path(&authority_dir), advice.to_owned()));
        }
        match Authority::read(&authority_dir)?.name() {
            Some(name) if name != owner.cluster.as_str() => {
                let reason =
                    format!("is the CA of cluster {name}, but the backup is of cluster {}", owner.cluster);
                Err(FolderError::Occupied(authority_dir, reason))
            }
            Some(_) | None => Ok(authority_dir),
        }
    }

    /// Returns the address of the restored node. It comes from the options, the existing file, or the backup, in this order.
    fn restored_address(
        &self,
        backup: &Backup<impl Read>,
        existing_file: Option<&NodeFile>,
        options: &RestoreOptions,
    ) -> Result<PeerName, FolderError> {
        let existing_address = existing_file.map(|file| file.runnable.advertise_address.clone());
        let mut address = options.address.clone().or(existing_address);
        if address.is_none() && !backup.is_independent() {
            address = backup.address();
        }
        let address = address
            .ok_or_else(|| self.occupied_error("needs an address for the node (`--address`)".to_owned()))?;
        check_address(&address).map_err(FolderError::Invalid)?;
        Ok(address)
    }

    /// Returns the configuration file of the restored node.
    fn restored_config_text(
        &self,
        owner: &Owner,
        address: &PeerName,
        existing_file: Option<&NodeFile>,
        options: &RestoreOptions,
    ) -> Result<String, FolderError> {
        let node = owner.node;
        // The restored node is the only voter.
        let is_learner = false;
        let no_peers = &[];
        let mut changes = template::rack_and_role_settings(self.rack.as_deref(), is_learner);
        let text = if let Some(NodeFile { settings, .. }) = existing_file {
            changes.extend(template::successor_settings(
                settings,
                &self.default_tls_paths(),
                node,
                address,
                no_peers,
                &options.node,
            ));
            let was_learner = !settings.votes;
            if was_learner {
                changes.push(template::setting(Some("raft"), "learner", &is_learner));
            }
            let existing_bytes = fs::read(self.file()).map_err(|error| self.io_error(error))?;
            // `NodeFile::read` has already decoded this file.
            decode(&existing_bytes).unwrap_or_default()
        } else {
            template::render(node, address, no_peers, &template::initial_shared_settings(), &options.node)
        };
        if let Some(changed_text) = template::apply_settings(&text, &changes) {
            return Ok(changed_text);
        }
        // The layout of the file may prevent an edit, so try again with one line for each key.
        template::with_one_key_per_line(&text)
            .and_then(|regenerated_text| template::apply_settings(&regenerated_text, &changes))
            .ok_or_else(|| {
                FolderError::Invalid(
                    "these options give no valid configuration: check the ports and the rack".to_owned(),
                )
            })
    }

    /// Copies the CA and issues the missing certificates. Archives each file that the restore replaces,
    /// including a configuration file that differs from `config_text`.
    fn write_credentials(
        &self,
        owner: &Owner,
        sources: &CertificateSources,
        config_text: &str,
    ) -> Result<(), FolderError> {
        let authority = Authority::read(&sources.authority_dir)?;
        let archive_dir = self.unused_archive_dir();
        if fs::read(self.file()).is_ok_and(|existing| existing != config_text.as_bytes()) {
            self.archive(CONFIG_FILE, &archive_dir)?;
        }
        self.copy_ca_files(sources, &archive_dir)?;
        self.issue_missing_certificates(owner, &authority, sources, &archive_dir)
    }

    /// Returns the first path `earlier-N` that does not exist.
    fn unused_archive_dir(&self) -> PathBuf {
        let mut candidates = (1..u32::MAX).map(|number| self.path().join(format!("earlier-{number}")));
        candidates.find(|path| !path.exists()).unwrap_or_default()
    }

    /// Copies the file `name` of this directory into `archive_dir`, if it exists.
    fn archive(&self, name: &str, archive_dir: &Path) -> Result<(), FolderError> {
        let original = self.path().join(name);
        if !original.exists() {
            return Ok(());
        }
        let io_error = |error| self.io_error(error);
        let copy = archive_dir.join(name);
        fs::create_dir_all(copy.parent().unwrap_or(archive_dir)).map_err(io_error)?;
        fs::copy(original, &copy).map_err(io_error)?;
        sync_path(&copy).map_err(io_error)
    }

    /// Copies the CA and the file of the trusted CAs into this directory. Archives the files that they replace.
    fn copy_ca_files(&self, sources: &CertificateSources, archive_dir: &Path) -> Result<(), FolderError> {
        let io_error = |error| self.io_error(error);
        let authority_dir = &sources.authority_dir;
        fs::create_dir_all(self.path().join(AUTHORITY_DIR)).map_err(io_error)?;
        let files = [
            ("authority/ca.key", authority_dir.join("ca.key")),
            ("authority/ca.pem", authority_dir.join("ca.pem")),
            ("ca.pem", sources.trust_file.clone()),
        ];
        for (name, source) in files {
            let path = self.path().join(name);
            let source_bytes = fs::read(&source).map_err(io_error)?;
            // A certificate file may also contain a private key, which must not be copied with it.
            let content = if name.ends_with(".key") {
                source_bytes.clone()
            } else {
                read_without_private_keys(&source)?
            };
            let is_up_to_date =
                fs::read(&path).is_ok_and(|existing| existing == source_bytes || existing == content);
            if is_up_to_date {
                continue;
            }
            self.archive(name, archive_dir)?;
            // A write through a symbolic link would overwrite another CA, which may still be in use.
            if name.starts_with(AUTHORITY_DIR) && path.is_symlink() {
                fs::remove_file(&path).map_err(io_error)?;
            }
            self.write_file(name, content).map_err(io_error)?;
        }
        Ok(())
    }

    /// Issues the certificates of the node, the operator and the client, except those that exist and that the cluster accepts.
    fn issue_missing_certificates(
        &self,
        owner: &Owner,
        authority: &Authority,
        sources: &CertificateSources,
        archive_dir: &Path,
    ) -> Result<(), FolderError> {
        for (name, caller) in
            [("node", Caller::Node(owner.node)), ("operator", Caller::Operator), ("client", Caller::Client)]
        {
            let identity = Identity { caller, cluster: owner.cluster.clone() };
            let certificate_name = format!("{name}.pem");
            let key_name = format!("{name}.key");
            let files = CredentialFiles {
                authority: self.path().join("ca.pem"),
                certificate: self.path().join(&certificate_name),
                key: self.path().join(&key_name),
            };
            let is_accepted = |existing: Credentials| {
                *existing.identity() == identity
                    && existing.verify().is_ok()
                    && sources.policy.check_revocations(&existing.sender()).is_ok()
            };
            if !files.read().is_ok_and(is_accepted) {
                self.archive(&certificate_name, archive_dir)?;
                self.archive(&key_name, archive_dir)?;
                authority
                    .issue_without_expiry(sources.principal_for(caller), owner.cluster.clone())?
                    .write(&files.certificate, &files.key)?;
            }
        }
        Ok(())
    }
}
