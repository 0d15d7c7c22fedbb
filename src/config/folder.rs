//! The directory that `init` and `join` create. It keeps a node's key, ID and data together, so they are lost together.
//!
//! Each file is synced before it is renamed into place, and the data directory is created last. Both commands can
//! therefore be retried after an interruption.
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "this writes the files of a node")]

use core::time::Duration;
use std::fs;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use super::data::DataState;
use super::directive::{ENROLLED_COMMENT, FOUNDED_COMMENT};
use super::file::{NodeFile, NodeFileError};
use super::founding::{has_unused_store_at, write_founding_record};
use super::layout::{
    AUTHORITY_DIR, CONFIG_FILE, DATA_DIR, ENROLLED_MARKER_FILE, FIRST_TOKEN_FILE, lacks_store,
};
use super::settings::check_address;
use super::template::{self, NodeOptions};
use crate::base::id::{ClusterName, NodeId, PeerName};
use crate::base::redact::redact_path;
use crate::cluster_state::enrollment::{Change, EnrollmentRequest};
use crate::driver::{Folder as _, Owner, StorageError, SystemFolder};
use crate::node::Caller;
use crate::node::protocol::request::NodeRequest;
use crate::quic::{
    Authority, Credentials, CredentialsError, Identity, JoinError, JoinToken, Visibility,
    read_without_private_keys, write_file,
};
use crate::storage::backup::check_restored;

/// Number of nodes that can join with the token that `init` creates.
const FIRST_TOKEN_USES: u32 = 10;
/// Lifetime of that token, from the first start of the node.
const FIRST_TOKEN_LIFETIME: Duration = Duration::from_secs(3600);
/// Number of attempts to lock the directory. Other commands hold the lock only briefly.
const LOCK_ATTEMPTS: u32 = 40;
/// Delay between two attempts to lock the directory.
const LOCK_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The directory of a node, which holds its configuration file, certificates and data.
///
/// This is the library form of `rivven-cluster init` and `join`. Its methods do blocking file IO on the calling thread,
/// so call them before the node starts.
///
/// | Path | Created by | Content |
/// |---|---|---|
/// | `node.yaml` | `init`, `join` | the configuration of the node |
/// | `ca.pem` | `init`, `join` | the certificate of the cluster's certificate authority (CA) |
/// | `node.pem`, `node.key` | `init`, `join` | the certificate and private key of the node |
/// | `data/` | `init`, `join` | the Raft log, snapshots and partitions |
/// | `enrolled`, `lock` | `init`, `join` | a marker that these commands created the directory, and a lock file |
/// | `node.members` | `run` | the addresses of the members, for commands; you can delete it |
/// | `node.lineage` | `join`, `run`, `recover`, `restore` | the cluster ID and generation that commands and a joining node expect; you can delete it |
/// | `former-ID/`, `data/removed-ID/` | `join` | the key, files and data of a node that was replaced; delete them when you no longer need them |
/// | `hold` | you | While this file exists, `run` waits instead of starting the node. |
/// | `authority/` | `init` | the CA with its private key, which signs the certificates of joining nodes |
/// | `operator.pem`, `operator.key` | `init` | the certificate and key for administrative commands |
/// | `client.pem`, `client.key` | `init` | the certificate and key for client applications |
#[derive(Clone, Debug)]
pub struct NodeFolder {
    path: PathBuf,
    /// Rack of the node that is set up here. With `None`, a node keeps the rack of the one that it replaces.
    pub(super) rack: Option<String>,
    /// Whether the node joins as a learner instead of a voter.
    pub(super) is_learner: bool,
    /// Whether `found` accepts a CA that has bootstrapped a cluster before.
    reuses_authority: bool,
}

/// The state of a [`NodeFolder`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FolderState {
    /// No node has been set up.
    Empty,
    /// The node with this ID is set up and can start.
    Ready(NodeId),
    /// The node with this ID has its configuration file, but has lost its data.
    DataLost(NodeId),
    /// The node with this ID was removed from its cluster, or the cluster was recovered or restored without it.
    Removed(NodeId),
}

/// Reason why a node's directory could not be set up. Fix the cause, and retry the call.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FolderError {
    /// The directory belongs to another node or cluster, or contains unrelated files. Nothing was changed.
    #[error("{} {}", .0.display(), .1)]
    Occupied(PathBuf, String),
    /// A file cannot be written.
    #[error("cannot write to {}: {}", .0.display(), .1)]
    Io(PathBuf, io::Error),
    /// The directory cannot be locked, for example because another process is setting it up.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The configuration file is unreadable or invalid.
    #[error(transparent)]
    File(#[from] NodeFileError),
    /// A key or certificate cannot be created or read.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The cluster did not admit this node.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// An address or an option cannot work. The value says why.
    #[error("{0}")]
    Invalid(String),
}

impl NodeFolder {
    /// Opens a node's directory. If it does not exist, creates it with access for the current user only.
    ///
    /// # Errors
    ///
    /// [`FolderError`] if it cannot be created, or contains the files of a node that was set up manually.
    pub fn open(path: impl AsRef<Path>) -> Result<NodeFolder, FolderError> {
        let path = path.as_ref();
        let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
        let folder =
            NodeFolder { path: path.to_owned(), rack: None, is_learner: false, reuses_authority: false };
        if !path.join(ENROLLED_MARKER_FILE).exists() {
            let reserved_names =
                [CONFIG_FILE, DATA_DIR, "ca.pem", "node.pem", "node.key", "operator.key", "client.key"];
            // A reserved name may only be an empty directory, because the data directory may be a mount point.
            let is_empty_dir = |name: &str| lacks_store(&path.join(name));
            let is_taken = |name: &&str| path.join(name).exists() && !is_empty_dir(name);
            if let Some(name) = reserved_names.into_iter().find(is_taken) {
                return Err(folder.occupied_error(format!(
                    "contains other files, such as {name}: use an empty directory"
                )));
            }
            let io_error = |error| folder.io_error(error);
            fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io_error)?;
            // The marker stays empty until the node has been a member.
            fs::write(path.join(ENROLLED_MARKER_FILE), "").map_err(io_error)?;
        }
        Ok(folder)
    }

    /// Sets the rack of the node that is set up here. A node that replaces a member otherwise inherits its rack.
    #[must_use]
    pub fn with_rack(self, rack: impl Into<String>) -> NodeFolder {
        NodeFolder { rack: Some(rack.into()), ..self }
    }

    /// Makes a joining node a standby learner instead of a voter.
    ///
    /// See `docs/operate/membership.md#voters-and-learners`.
    #[must_use]
    pub fn as_learner(self) -> NodeFolder {
        NodeFolder { is_learner: true, ..self }
    }

    /// Lets [`found`](Self::found) use a CA that has founded a cluster before.
    ///
    /// The nodes and clients of that cluster then trust the new one, and the other way round.
    #[must_use]
    pub fn reusing_authority(self) -> NodeFolder {
        NodeFolder { reuses_authority: true, ..self }
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Returns the path of the YAML file.
    #[must_use]
    pub fn file(&self) -> PathBuf {
        self.path.join(CONFIG_FILE)
    }

    /// Inspects the directory and returns its state.
    ///
    /// # Errors
    ///
    /// [`FolderError`] if the YAML file or the certificates cannot be read.
    pub fn state(&self) -> Result<FolderState, FolderError> {
        let (state, _) = self.folder_and_data_state()?;
        Ok(state)
    }

    /// Returns the state of this directory, and that of its data directory.
    pub(super) fn folder_and_data_state(&self) -> Result<(FolderState, DataState), FolderError> {
        if !self.file().exists() {
            return Ok((FolderState::Empty, DataState::Empty));
        }
        let node_file = NodeFile::read(&self.file())?;
        let node = node_file.settings.node_id;
        if node_file.has_lost_its_data() {
            return Ok((FolderState::DataLost(node), DataState::Empty));
        }
        // The certificates exist even after an interrupted join, which replaces them only after it has moved the old data.
        let credentials = node_file.runnable.tls.files().read().map_err(|error| {
            self.occupied_error(format!(
                "holds node {node}, but not its certificate and key ({error}): put them back, or use an empty directory \
                 and `join --replace {node}`"
            ))
        })?;
        // A store that is new, in use or damaged counts as ready: the node deals with it at startup.
        let data_state = node_file.data_state(&credentials.identity().cluster);
        let is_removed = matches!(data_state, DataState::Removed | DataState::Superseded(_));
        let folder_state = if is_removed { FolderState::Removed(node) } else { FolderState::Ready(node) };
        Ok((folder_state, data_state))
    }

    /// Sets up the node that bootstraps a new cluster, including a CA and certificates for an operator and a client.
    ///
    /// It writes a founding record into the store, which permits the bootstrap, whatever the state machine. See
    /// `docs/internals/consensus.md#bootstrap`.
    ///
    /// Returns a join token for up to 10 nodes, which is valid for one hour from the node's first start.
    ///
    /// # Errors
    ///
    /// [`FolderError::Occupied`] if a node has already joined or run in this directory, or if its CA has founded a cluster. Other
    /// variants if the files cannot be created.
    pub fn found(
        &self,
        cluster: &ClusterName,
        address: &PeerName,
        options: &NodeOptions,
    ) -> Result<JoinToken, FolderError> {
        check_address(address).map_err(FolderError::Invalid)?;
        let locked_folder = self.lock()?;
        let data_dir = self.path.join(DATA_DIR);
        self.check_no_incomplete_restore()?;
        self.check_unused_by_cluster(&data_dir)?;
        let authority_dir = self.path.join(AUTHORITY_DIR);
        let node = NodeId::new(1).expect("not 0");
        if !Authority::exists(&authority_dir) {
            self.create_authority(cluster)?;
        }
        let authority = Authority::read(&authority_dir)?;
        let config_text = self.render_first_config(node, address, options)?;
        if !self.file().exists() {
            // A key may be left from a former node, whose ID is unknown without its file. The new key does not exist yet, so
            // any key in the directory is archived.
            let no_new_key = "";
            let former_node = None;
            self.archive_former_files(no_new_key, former_node).map_err(|error| self.io_error(error))?;
        }
        for (file_stem, caller) in
            [("node", Caller::Node(node)), ("operator", Caller::Operator), ("client", Caller::Client)]
        {
            authority.issue_files(&Identity { caller, cluster: cluster.clone() }, &self.path, file_stem)?;
        }
        let token = self.create_first_token(cluster, &authority).map_err(|error| self.io_error(error))?;
        self.mark_and_copy_ca(&authority_dir.join("ca.pem")).map_err(|error| self.io_error(error))?;
        // `claim` locks the data directory, for the duration of this statement.
        write_founding_record(&SystemFolder::claim(&data_dir)?, &Owner { cluster: cluster.clone(), node })?;
        self.finish_setup(&locked_folder, &config_text, &data_dir).map_err(|error| self.io_error(error))?;
        Ok(token)
    }

    /// Returns the configuration file of the first node of a cluster.
    fn render_first_config(
        &self,
        node: NodeId,
        address: &PeerName,
        options: &NodeOptions,
    ) -> Result<String, FolderError> {
        let no_peers = &[];
        let is_learner = false;
        let text = template::render(node, address, no_peers, &template::initial_shared_settings(), options);
        let placement = template::rack_and_role_settings(self.rack.as_deref(), is_learner);
        template::apply_settings(&text, &placement).ok_or_else(|| {
            FolderError::Invalid(
                "these options give no valid configuration: check the ports and the rack".to_owned(),
            )
        })
    }

    /// Generates the first join token, and stores the request with which the node registers it at its first start.
    fn create_first_token(&self, cluster: &ClusterName, authority: &Authority) -> io::Result<JoinToken> {
        let token = JoinToken::generate(cluster.clone(), authority.pinning_hash())?;
        let create_token = Change::Create {
            key: token.public_key(),
            authority: token.authority_hash,
            uses: FIRST_TOKEN_USES,
            lifetime: FIRST_TOKEN_LIFETIME,
        };
        self.write_file(
            FIRST_TOKEN_FILE,
            NodeRequest::Enroll(EnrollmentRequest::Change(create_token)).encode(),
        )?;
        Ok(token)
    }

    /// Marks the certificate of the CA as used by a cluster, and copies it to the node's `ca.pem`.
    fn mark_and_copy_ca(&self, ca_path: &Path) -> io::Result<()> {
        // A CA that is mounted read-only stays unmarked.
        let _ = FOUNDED_COMMENT.append_to_file(ca_path);
        self.write_file("ca.pem", read_without_private_keys(ca_path).map_err(io::Error::other)?)
    }

    /// Checks that neither a node nor the CA of this directory belongs to a cluster. An earlier `init` may be repeated.
    fn check_unused_by_cluster(&self, data_dir: &Path) -> Result<(), FolderError> {
        // A node writes its ID into the marker once it is a member, and deletes the token file once it has registered the token.
        let has_been_member =
            fs::read(self.path.join(ENROLLED_MARKER_FILE)).is_ok_and(|marker| !marker.is_empty());
        let is_repeated_init = self.path.join(FIRST_TOKEN_FILE).exists() && !has_been_member;
        let is_configured = self.file().exists() && !is_repeated_init;
        // A data directory that cannot be read counts as used.
        let has_used_store = || !lacks_store(data_dir) && !has_unused_store_at(data_dir);
        if is_configured || has_used_store() {
            return Err(self.occupied_error(
                "already contains a node: `token create` issues another token for its cluster".to_owned(),
            ));
        }
        // A CA that is missing or unreadable counts as unused.
        let certificate = fs::read(self.path.join(AUTHORITY_DIR).join("ca.pem")).unwrap_or_default();
        let certificate_text = super::text::decode(&certificate).unwrap_or_default();
        let is_ca_used = FOUNDED_COMMENT.is_in(&certificate_text);
        if is_ca_used && !is_repeated_init && !self.reuses_authority {
            return Err(self.occupied_error(format!(
                "has the CA of an existing cluster in {AUTHORITY_DIR}: use `join` to add this host to that cluster, or `restore` for \
                 its backup; to found another cluster with that CA, pass --reuse-ca"
            )));
        }
        Ok(())
    }

    /// Rejects a directory with an incomplete restore, in which no other node may be set up.
    pub(super) fn check_no_incomplete_restore(&self) -> Result<(), FolderError> {
        let read_only_data_dir = SystemFolder::look(&self.path.join(DATA_DIR));
        match read_only_data_dir.and_then(|data_folder| check_restored(&data_folder)) {
            Err(error @ StorageError::Unfinished { .. }) => Err(error.into()),
            // A data directory that is missing or cannot be opened shows no restore.
            Ok(()) | Err(_) => Ok(()),
        }
    }

    /// Generates the CA. Its key is written last and atomically, so an interruption leaves at most the certificate.
    fn create_authority(&self, cluster: &ClusterName) -> Result<(), FolderError> {
        let authority_dir = self.path.join(AUTHORITY_DIR);
        if authority_dir.join("ca.key").exists() {
            return Err(self.occupied_error(format!(
                "has {AUTHORITY_DIR}/ca.key, but no ca.pem next to it: add it, or move the key away"
            )));
        }
        // Only a certificate that an interrupted `init` has left may be overwritten: not a link, and none that another tool
        // has generated.
        if authority_dir.join("ca.pem").is_symlink()
            || Authority::has_foreign_content(&authority_dir.join("ca.pem"))
        {
            return Err(self.occupied_error(format!(
                "has {AUTHORITY_DIR}/ca.pem, but no ca.key next to it: add it, or move the certificate away"
            )));
        }
        fs::create_dir_all(&authority_dir).map_err(|error| self.io_error(error))?;
        Ok(Authority::generate(cluster.as_str())?.write(&authority_dir)?)
    }

    /// Checks that the directory does not belong to a different cluster than the token.
    ///
    /// The name alone does not identify a cluster: a second `init` creates another one with the same name and a new CA.
    ///
    /// # Errors
    ///
    /// [`FolderError::Occupied`] if the node's certificate names another cluster, or the node does not trust the
    /// token's CA.
    pub fn check_token(&self, token: &JoinToken) -> Result<(), FolderError> {
        // A directory without a readable certificate belongs to no cluster.
        let Ok(credentials) = self.read_credentials() else { return Ok(()) };
        let cluster = &credentials.identity().cluster;
        if *cluster != token.cluster {
            return Err(self.occupied_error(format!("belongs to cluster {cluster}: use an empty directory")));
        }
        if !token.pins_authority_of(&credentials) {
            return Err(self.occupied_error(format!(
                "belongs to another cluster that is also named {cluster}, whose CA differs from the token's: use an \
                 empty directory; if you have replaced the CA of this cluster, copy its current ca.pem here instead"
            )));
        }
        Ok(())
    }

    /// Locks the directory against other commands that set it up, until the returned handle is dropped.
    pub(super) fn lock(&self) -> Result<SystemFolder, StorageError> {
        // The last attempt follows the loop.
        for _ in 1..LOCK_ATTEMPTS {
            match SystemFolder::claim(&self.path) {
                Err(StorageError::InUse { .. }) => std::thread::sleep(LOCK_RETRY_DELAY),
                result => return result,
            }
        }
        SystemFolder::claim(&self.path)
    }

    /// Writes the configuration file, and then creates the data directory.
    pub(super) fn finish_setup(
        &self,
        locked_folder: &SystemFolder,
        config_text: &str,
        data_dir: &Path,
    ) -> io::Result<()> {
        self.write_file(CONFIG_FILE, ENROLLED_COMMENT.append_to_text(config_text))?;
        if let Ok(node_file) = NodeFile::read(&self.file()) {
            // A cached cluster ID and generation are those of a former node.
            node_file.remove_cached_lineage();
        }
        fs::create_dir_all(data_dir)?;
        // A second marker in the data directory shows later whether that directory was lost.
        fs::File::create(data_dir.join(ENROLLED_MARKER_FILE))?.sync_all()?;
        sync_path(data_dir)?;
        locked_folder.sync()?;
        // This makes the entry of the directory in its parent durable.
        locked_folder.sync_name()
    }

    /// Writes a file in this directory. Only the owner can read a private key.
    pub(super) fn write_file(&self, name: &str, content: impl AsRef<[u8]>) -> io::Result<()> {
        let visibility = if name.ends_with(".key") { Visibility::Owner } else { Visibility::Everyone };
        write_file(&self.path.join(name), content.as_ref(), visibility)
    }

    fn read_credentials(&self) -> Result<Credentials, FolderError> {
        Ok(NodeFile::read(&self.file())?.runnable.tls.files().read()?)
    }

    pub(super) fn occupied_error(&self, reason: String) -> FolderError {
        FolderError::Occupied(redact_path(&self.path), reason)
    }

    pub(super) fn io_error(&self, error: io::Error) -> FolderError {
        FolderError::Io(redact_path(&self.path), error)
    }
}

/// Syncs a file or a directory.
pub(super) fn sync_path(path: &Path) -> io::Result<()> {
    fs::File::open(path)?.sync_all()
}
