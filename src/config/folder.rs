//! The directory that `init` and `join` create. It keeps a node's key, ID and data together, so they are lost together.
//!
//! Each file is synced before it is renamed into place, and the data directory is created last. Both commands can
//! therefore be retried after an interruption.
#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "this writes the files of a node")]

use core::time::Duration;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use super::file::{AUTHORITY, FIRST_TOKEN, MARK, NodeFile, NodeFileError};
use super::template::{self, NodeOptions};
use super::{Settings, decode};
use crate::driver::{Folder as _, Owner, SegmentStorage, Storage as _, StorageError, SystemFolder};
use crate::enrollment::{Change, Order};
use crate::formation::FormationState;
use crate::id::{ClusterName, NodeId, PeerName};
use crate::node::Caller;
use crate::node::extension::{self, NodeRequest};
use crate::quic::{
    Authority, Credentials, CredentialsError, Environment, Identity, JoinConfig, JoinError, JoinToken,
    SharedSettings, Welcome, generate_key,
};

const FILE: &str = "node.yaml";
/// The private key of a pending join. It is kept until the join completes, so that a retry uses the same key.
const NEXT_KEY: &str = "next.key";
const FIRST_TOKEN_USES: u32 = 10;
const FIRST_TOKEN_LIFETIME: Duration = Duration::from_secs(3600);

/// The directory of a node, which holds its configuration file, certificates and data.
///
/// This is the library form of `rivven-cluster init` and `join`. Its methods do blocking file IO on the calling thread,
/// so call them before the node starts.
#[derive(Clone, Debug)]
pub struct NodeFolder(PathBuf);

/// The state of a [`NodeFolder`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum FolderState {
    /// No node has been set up.
    Empty,
    /// The node with this ID is set up and can start.
    Ready(NodeId),
    /// The node with this ID has its configuration file, but has lost its data.
    DataLost(NodeId),
    /// The node with this ID was removed from its cluster.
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
}

impl NodeFolder {
    /// Opens a node's directory. If it does not exist, creates it with access for the current user only.
    ///
    /// # Errors
    ///
    /// [`FolderError`] if it cannot be created, or contains the files of a node that was set up manually.
    pub fn open(path: impl AsRef<Path>) -> Result<NodeFolder, FolderError> {
        let path = Some(path.as_ref()).filter(|path| !path.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let folder = NodeFolder(path.to_owned());
        if !path.join(MARK).exists() {
            let names = [FILE, "data", "ca.pem", "node.pem", "node.key", "operator.key", "client.key"];
            if let Some(name) = names.into_iter().find(|name| path.join(name).exists()) {
                return Err(
                    folder.occupied(format!("contains other files, such as {name}: use an empty directory"))
                );
            }
            let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
            made.and_then(|()| fs::write(path.join(MARK), "")).map_err(|error| folder.failed(error))?;
        }
        Ok(folder)
    }

    /// Returns the path of the YAML file.
    #[must_use]
    pub fn file(&self) -> PathBuf {
        self.0.join(FILE)
    }

    /// Inspects the directory and returns its state.
    ///
    /// # Errors
    ///
    /// [`FolderError`] if the YAML file or the certificates cannot be read.
    pub fn state(&self) -> Result<FolderState, FolderError> {
        if !self.file().exists() {
            return Ok(FolderState::Empty);
        }
        let file = NodeFile::read(&self.file())?;
        let node = file.settings.node_id;
        if file.has_lost_its_data() {
            return Ok(FolderState::DataLost(node));
        }
        let owner = Owner { cluster: self.credentials()?.identity().cluster.clone(), node };
        let store = SystemFolder::look(&file.runnable.data_dir)
            .and_then(|data| SegmentStorage::resume(data, &owner, 0, |_| {}));
        // A store that is new, in use or damaged counts as ready: the node deals with it at startup.
        let is_removed = store
            .and_then(|mut store| store.recover())
            .is_ok_and(|found| found.standing == FormationState::Removed);
        Ok(if is_removed { FolderState::Removed(node) } else { FolderState::Ready(node) })
    }

    /// Sets up the first node of a new cluster, including a CA and certificates for an operator and a client.
    ///
    /// Returns a join token for up to 10 nodes, which is valid for one hour from the node's first start.
    ///
    /// # Errors
    ///
    /// [`FolderError::Occupied`] if a node has already joined or run in this directory, and other variants if the files
    /// cannot be created.
    pub fn found(
        &self,
        cluster: &ClusterName,
        address: &PeerName,
        options: &NodeOptions,
    ) -> Result<JoinToken, FolderError> {
        let lock = SystemFolder::claim(&self.0)?;
        if self.file().exists() && (!self.0.join(FIRST_TOKEN).exists() || self.0.join("data/lock").exists()) {
            return Err(self.occupied(
                "already contains a node: `token create` issues another token for its cluster".to_owned(),
            ));
        }
        let (keys, node) = (self.0.join(AUTHORITY), NodeId::new(1).expect("not 0"));
        if !Authority::exists(&keys) {
            fs::create_dir_all(&keys).map_err(|error| self.failed(error))?;
            Authority::generate(cluster.as_str())?.write(&keys)?;
        }
        let authority = Authority::read(&keys)?;
        let mut written = vec![keys.join("ca.pem"), keys.join("ca.key"), keys.clone()];
        for (name, caller) in
            [("node", Caller::Node(node)), ("operator", Caller::Operator), ("client", Caller::Client)]
        {
            written.extend(<[PathBuf; 2]>::from(authority.issue_files(
                &Identity { caller, cluster: cluster.clone() },
                &self.0,
                name,
            )?));
        }
        let write = || {
            written.iter().try_for_each(|path| fs::File::open(path)?.sync_all())?;
            let token = JoinToken::generate(cluster.clone(), authority.hash())?;
            let (key, authority) = (token.public_key(), token.authority);
            let create =
                Change::Create { key, authority, uses: FIRST_TOKEN_USES, lifetime: FIRST_TOKEN_LIFETIME };
            self.write(FIRST_TOKEN, extension::encode(&NodeRequest::Enroll(Order::Change(create))))?;
            self.write("ca.pem", fs::read(keys.join("ca.pem"))?)?;
            let shared =
                SharedSettings { gossips: true, partitioning: Some(Vec::new()), ..SharedSettings::default() };
            self.complete(&lock, &template::write(node, address, &[], &shared, options)).map(|()| token)
        };
        write().map_err(|error| self.failed(error))
    }

    /// Joins a cluster and sets up a node in this directory. Returns the node's ID.
    ///
    /// If the directory already holds a node that can start, this returns its ID without contacting the cluster. A node
    /// that has lost its data is replaced by a new one. The data directory of a removed node is renamed.
    ///
    /// # Errors
    ///
    /// [`FolderError`] if the directory belongs to another cluster, the cluster does not admit the node, or the files
    /// cannot be written.
    pub async fn join(&self, config: &JoinConfig, options: &NodeOptions) -> Result<NodeId, FolderError> {
        let (state, mut config) = (self.state()?, config.clone());
        self.check_token(&config.token)?;
        match state {
            FolderState::Ready(node) => return Ok(node),
            FolderState::DataLost(former) => config.replaces = config.replaces.or(Some(former)),
            FolderState::Empty | FolderState::Removed(_) => {}
        }
        let lock = SystemFolder::claim(&self.0)?;
        let key = fs::read_to_string(self.0.join(NEXT_KEY)).or_else(|_| generate_key())?;
        self.write(NEXT_KEY, &key).map_err(|error| self.failed(error))?;
        let welcome = config.enroll(&Environment::for_client().map_err(JoinError::Socket)?, &key).await?;
        if let FolderState::Removed(former) = state {
            let data = NodeFile::read(&self.file())?.runnable.data_dir;
            fs::rename(&data, data.with_added_extension(format!("removed-{former}")))
                .map_err(|error| self.failed(error))?;
        }
        let write = || {
            let in_pem = |der: &Vec<u8>| pem::encode(&pem::Pem::new("CERTIFICATE", der.clone()));
            self.write("ca.pem", welcome.authorities.iter().map(in_pem).collect::<String>())?;
            self.write("node.pem", in_pem(&welcome.certificate))?;
            self.write("node.key", &key)?;
            self.complete(&lock, &self.text_for(&welcome, &config, options)?)?;
            fs::remove_file(self.0.join(NEXT_KEY))
        };
        write().map(|()| welcome.node).map_err(|error| self.failed(error))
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
        let Ok(credentials) = self.credentials() else { return Ok(()) };
        let cluster = &credentials.identity().cluster;
        if *cluster != token.cluster {
            return Err(self.occupied(format!("belongs to cluster {cluster}: use an empty directory")));
        }
        if !token.is_trusted_by(&credentials) {
            return Err(self.occupied(format!(
                "belongs to another cluster that is also named {cluster}, whose CA differs from the token's: use an \
                 empty directory; if you have replaced the CA of this cluster, copy its current ca.pem here instead"
            )));
        }
        Ok(())
    }

    /// Returns the YAML file of a joining node. An existing file is updated if possible, and otherwise kept as a
    /// backup.
    fn text_for(&self, welcome: &Welcome, config: &JoinConfig, options: &NodeOptions) -> io::Result<String> {
        let mut peers: Vec<PeerName> =
            welcome.members.iter().filter(|peer| **peer != config.address).cloned().collect();
        peers.sort();
        peers.dedup();
        let new = template::write(welcome.node, &config.address, &peers, &welcome.settings, options);
        let Ok(earlier) = fs::read(self.file()) else { return Ok(new) };
        let updated = template::update(&decode(&earlier).unwrap_or_default(), &new);
        let essence = |text| {
            Settings::parse(text, &self.0).ok().map(|it| (it.node_id, it.advertise_address, it.peers, it.tls))
        };
        if essence(&updated) == essence(&new) {
            return Ok(updated);
        }
        tracing::warn!("{FILE} was regenerated; your previous version is in {FILE}.earlier");
        self.write(&format!("{FILE}.earlier"), earlier).map(|()| new)
    }

    fn complete(&self, lock: &SystemFolder, text: &str) -> io::Result<()> {
        self.write(FILE, text)?;
        fs::create_dir_all(self.0.join("data"))?;
        self.write(&format!("data/{MARK}"), "")?;
        lock.sync().and_then(|()| lock.sync_name())
    }

    fn write(&self, name: &str, content: impl AsRef<[u8]>) -> io::Result<()> {
        let path = self.0.join(name);
        let (beside, mode) =
            (path.with_added_extension("new"), if name.ends_with(".key") { 0o600 } else { 0o644 });
        let mut file =
            fs::File::options().write(true).create(true).truncate(true).mode(mode).open(&beside)?;
        file.write_all(content.as_ref())?;
        file.sync_all()?;
        fs::rename(beside, &path)?;
        fs::File::open(path.parent().unwrap_or(&self.0))?.sync_all()
    }

    fn credentials(&self) -> Result<Credentials, FolderError> {
        Ok(NodeFile::read(&self.file())?.runnable.tls.files().read()?)
    }

    fn occupied(&self, reason: String) -> FolderError {
        FolderError::Occupied(self.0.clone(), reason)
    }

    fn failed(&self, error: io::Error) -> FolderError {
        FolderError::Io(self.0.clone(), error)
    }
}
