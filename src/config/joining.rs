//! `join`: brings a node directory from any state to that of a member, or says why it cannot.
//!
//! | the directory holds | the cluster says | result |
//! |---|---|---|
//! | nothing | | a new node |
//! | a node without its data | | a new node that replaces it |
//! | a node | it was removed | a new node; the data is set aside |
//! | a node | it runs at another address, as after a `restore` | a new node; the data is set aside |
//! | a node that has not joined yet | it is a member | a new node that replaces it |
//! | a node that has not joined yet | it is no member | the node requests admission again, with the same key and the new options |
//! | a member | it is a member | nothing changes |
//!
//! The directory is locked only while files are written. A private key is never overwritten without a copy.
//!
//! Repeating the join of a node that has not started yet takes no further use of the token. In a member's directory, a
//! join succeeds even if no member answers, so that a script can start a stopped cluster.
//!
//! `join` rejects a directory that does not trust the CA of the token. Such a directory belongs to a different cluster,
//! even if that cluster has the same name, for example after a second `init`.
//!
//! A join that is neither started nor cancelled stops being pending after a day, unless it replaces a member that is
//! still missing. Cancelling it removes its ID permanently, and a member that it was to replace stays.
#![expect(clippy::disallowed_methods, reason = "this writes the files of a node")]

use core::time::Duration;
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustls::pki_types::PrivateKeyDer;
use rustls::pki_types::pem::PemObject as _;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::data::DataState;
use super::file::NodeFile;
use super::folder::{FolderError, FolderState, NodeFolder};
use super::layout::{
    AUTHORITY_DIR, CONFIG_FILE, DATA_DIR, ENROLLED_MARKER_FILE, FIRST_TOKEN_FILE, REMOVED_PREFIX, has_store,
    stays_in_data_dir,
};
use super::settings::{TlsPaths, check_address};
use super::template::{self, NodeOptions};
use super::text::decode;
use crate::application::access::{DenialKind, Principal};
use crate::base::id::{NodeId, PeerName};
use crate::cluster_state::enrollment::JoinRefusal;
use crate::driver::SystemFolder;
use crate::node::{Caller, Lineage, Members};
use crate::quic::{
    Authority, Client, ClientConfig, Credentials, Environment, Inspection, JoinConfig, JoinError, Setting,
    TokenError, Welcome, certificates_to_pem, generate_key,
};

/// The private key of a pending join. It is kept until the join completes, so that a retry uses the same key.
const PENDING_KEY_FILE: &str = "next.key";
/// Prefix of the directory that keeps the files of a former node. Its ID follows.
const FORMER_PREFIX: &str = "former-";
/// Timeout of a single request to the cluster.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Principal as which a joining node signs its own certificate, if the default principal `operator` is revoked.
const FALLBACK_SIGNER: &str = "join.operator";
/// Interval at which a joining node that has the CA key looks for its own request.
const SIGNING_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// What [`NodeFolder::ensure_member`] has done.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum Joined {
    /// The cluster has admitted a node, and the directory is set up for it.
    #[non_exhaustive]
    Admitted {
        /// ID of the node.
        node: NodeId,
        /// Whether a member has reached the node's address, and has reported the next two fields.
        ///
        /// This is `false` if that member runs a release before 0.1.3.
        is_inspected: bool,
        /// The member that the node replaces.
        replaces: Option<NodeId>,
        /// Other voters that do not answer the leader.
        silent_voters: Vec<NodeId>,
        /// Directories that now hold the files of a former node.
        kept: Vec<PathBuf>,
    },
    /// The directory holds this member. Nothing was changed.
    Member(NodeId),
    /// The directory holds this node, but the cluster has not confirmed it, for this reason. Nothing was changed.
    Unconfirmed(NodeId, String),
}

impl Joined {
    /// Returns the ID of the node in the directory.
    #[must_use]
    pub fn node(&self) -> NodeId {
        let (Joined::Admitted { node, .. } | Joined::Member(node) | Joined::Unconfirmed(node, _)) = self;
        *node
    }
}

/// What a join has to do.
enum Plan {
    /// Leave the directory as it is, and report this result.
    NoChange(Joined),
    /// Join with a new key.
    Enroll {
        /// The former node of this directory, if the new one replaces it.
        replaces: Option<NodeId>,
    },
    /// Request admission again with the key of this node, which has not joined yet.
    RepeatAdmission(NodeId),
}

/// The outcome of a request that the cluster has accepted.
struct Admission {
    /// Private key of the node, in PEM.
    private_key: String,
    /// What a member has reported after it reached the node's address. `None` if its release cannot do that.
    inspection: Option<Inspection>,
    /// The cluster's response, with the ID and certificate of the node.
    welcome: Welcome,
}

impl NodeFolder {
    /// Joins a cluster and sets up a node in this directory. Returns the node's ID.
    ///
    /// If the directory already holds a node that can start, this returns its ID without contacting the cluster, so an
    /// application can call it at every start. Otherwise it works like [`ensure_member`](Self::ensure_member).
    ///
    /// # Errors
    ///
    /// Fails like [`ensure_member`](Self::ensure_member).
    pub async fn join(&self, join_config: &JoinConfig, options: &NodeOptions) -> Result<NodeId, FolderError> {
        self.check_token(&join_config.token)?;
        if let FolderState::Ready(node) = self.state()? {
            return Ok(node);
        }
        Ok(self.ensure_member(join_config, options).await?.node())
    }

    /// Makes this directory that of a member, whatever it holds, as `rivven-cluster join` does.
    ///
    /// A member first checks that it reaches [`JoinConfig::address`], so the port must be free. A node that has lost its
    /// data or was removed is succeeded by a new one, and its key and data are kept. The call can be repeated after any
    /// interruption.
    ///
    /// # Errors
    ///
    /// [`FolderError`] if the directory belongs to another cluster or to a member with other options, the cluster does not
    /// admit the node, or the files cannot be written.
    pub async fn ensure_member(
        &self,
        join_config: &JoinConfig,
        options: &NodeOptions,
    ) -> Result<Joined, FolderError> {
        self.check_token(&join_config.token)?;
        check_address(&join_config.address).map_err(FolderError::Invalid)?;
        // `file` is the path of the configuration file. Its content is compared again under the lock, to detect a concurrent setup.
        let initial_config_bytes = fs::read(self.file()).ok();
        let is_replacement_explicit = join_config.replaces.is_some();
        let mut join_config = join_config.clone();
        // The key of an earlier attempt is used again. Without one, `request_admission` generates a key.
        let earlier_key = match self.plan(&join_config, options).await? {
            Plan::NoChange(joined) => return Ok(joined),
            Plan::Enroll { replaces: former } => {
                join_config.replaces = join_config.replaces.or(former);
                fs::read_to_string(self.path().join(PENDING_KEY_FILE)).ok()
            }
            Plan::RepeatAdmission(node) => {
                // The cluster ignores this while `node` keeps its ID. If the node gets another ID, it replaces its earlier one.
                join_config.replaces = join_config.replaces.or(Some(node));
                fs::read_to_string(self.path().join("node.key")).ok()
            }
        };
        let mut admission = self.request_admission(&join_config, earlier_key.clone()).await;
        // A cluster that was restored from a backup may not know the former node of this directory.
        if !is_replacement_explicit
            && matches!(admission, Err(FolderError::Join(JoinError::Refused(JoinRefusal::NoSuchNode(_)))))
        {
            join_config.replaces = None;
            admission = self.request_admission(&join_config, earlier_key.clone()).await;
        }
        // If the cluster refuses the key of the earlier attempt as used, the node retries without it.
        if earlier_key.is_some()
            && matches!(admission, Err(FolderError::Join(JoinError::Refused(JoinRefusal::KeyUsed(_)))))
        {
            admission = self.request_admission(&join_config, None).await;
        }
        let Admission { private_key: key, inspection, welcome } = admission?;
        let lineage = fetch_lineage(&welcome, &key, &join_config).await;
        let locked_folder = self.lock()?;
        if fs::read(self.file()).ok() != initial_config_bytes {
            return Err(
                self.occupied_error("was set up by another command meanwhile: run `join` again".to_owned())
            );
        }
        let config_text = self.render_config_file(&welcome, inspection.as_ref(), &join_config, options)?;
        let archive_dirs = self.install_files(&locked_folder, &key, &welcome, &config_text)?;
        if let Some(lineage) = lineage {
            NodeFile::read(&self.file())?.remember_lineage(lineage).map_err(|error| self.io_error(error))?;
        }
        let is_inspected = inspection.is_some();
        let replaced_member = inspection.as_ref().and_then(|inspection| inspection.replaced_member.as_ref());
        let replaces = replaced_member.map(|member| member.node);
        let mut silent_voters = inspection.map(|inspection| inspection.silent).unwrap_or_default();
        silent_voters.retain(|voter| Some(*voter) != replaces);
        Ok(Joined::Admitted { node: welcome.node, is_inspected, replaces, silent_voters, kept: archive_dirs })
    }

    /// Like [`state`](Self::state), but also asks the cluster whether it has removed the node, or knows it with data that
    /// is gone. If no member answers within a few seconds, the result is that of `state`.
    ///
    /// # Errors
    ///
    /// Fails like [`state`](Self::state).
    pub async fn confirmed_state(&self, member_addresses: &[PeerName]) -> Result<FolderState, FolderError> {
        let (state, data_state) = self.folder_and_data_state()?;
        let FolderState::Ready(node) = state else { return Ok(state) };
        Ok(match self.fetch_members(member_addresses).await {
            Ok(members) if members.removed.contains(&node) && !is_member(&members, node) => {
                FolderState::Removed(node)
            }
            Ok(members) if is_member(&members, node) && data_state == DataState::Empty => {
                FolderState::DataLost(node)
            }
            Ok(_) | Err(_) => state,
        })
    }

    /// Decides what the join has to do, by the table in the module documentation.
    async fn plan(&self, join_config: &JoinConfig, options: &NodeOptions) -> Result<Plan, FolderError> {
        self.check_no_incomplete_restore()?;
        let (node, data_state) = match self.folder_and_data_state()? {
            (FolderState::Empty, _) => return self.plan_without_config_file(join_config),
            (FolderState::Ready(node) | FolderState::DataLost(node), data_state)
                if data_state != DataState::InUse
                    && self.runs_elsewhere(node, &join_config.members).await =>
            {
                return Ok(Plan::Enroll { replaces: None });
            }
            (FolderState::DataLost(former) | FolderState::Removed(former), _) => {
                return Ok(Plan::Enroll { replaces: Some(former) });
            }
            (FolderState::Ready(_), DataState::Unusable(reason)) => {
                return Err(self.occupied_error(format!(
                    "has data on which its node cannot start ({reason}): move that data away, or, if it is that of a \
                     former node, copy that node's files back from {FORMER_PREFIX}ID"
                )));
            }
            (FolderState::Ready(node), data_state) => (node, data_state),
        };
        let has_joined = !matches!(data_state, DataState::Empty | DataState::NotJoined);
        let joined = match self.fetch_members(&join_config.members).await {
            Ok(members) if is_member(&members, node) && has_joined => Joined::Member(node),
            Ok(members) if members.removed.contains(&node) && data_state == DataState::InUse => {
                return Err(self.occupied_error(format!(
                    "holds node {node}, which was removed and still runs: stop it"
                )));
            }
            // The node was removed, or the cluster knows it as a member although this directory has none of its data.
            Ok(members) if is_member(&members, node) || members.removed.contains(&node) => {
                return Ok(Plan::Enroll { replaces: Some(node) });
            }
            _ if !has_joined => return Ok(Plan::RepeatAdmission(node)),
            // A cluster that has a leader does not know the node, whose data says that it is a member.
            Ok(members) if members.leader.is_some() && data_state == DataState::Member => {
                return Err(self.occupied_error(format!(
                    "holds node {node} with the data of a cluster that these members do not belong to: check their \
                     addresses, or empty the data directory"
                )));
            }
            Ok(_) => Joined::Unconfirmed(node, "it is not a member yet; `status` shows why".to_owned()),
            Err(reason) => Joined::Unconfirmed(node, reason),
        };
        // The members only matter for checking the node that is to be replaced.
        let members = if join_config.replaces.is_some() {
            self.fetch_members(&join_config.members).await.ok()
        } else {
            None
        };
        match self.describe_conflict(join_config, options, members.as_ref())? {
            Some(conflict) => Err(self.occupied_error(format!("already holds node {node}{conflict}"))),
            None => Ok(Plan::NoChange(joined)),
        }
    }

    /// Plans the join of a new node. It replaces the node whose certificate for this cluster is left in the directory, if any.
    fn plan_without_config_file(&self, join_config: &JoinConfig) -> Result<Plan, FolderError> {
        if has_store(&self.path().join(DATA_DIR)).map_err(|error| self.io_error(error))? {
            return Err(self.occupied_error(format!(
                "has a node's data, but no {CONFIG_FILE}: put that file back, or move the directory data away"
            )));
        }
        if let Ok(credentials) = self.default_tls_paths().files().read()
            && join_config.token.pins_authority_of(&credentials)
            && let Caller::Node(former) = credentials.identity().caller
        {
            return Ok(Plan::Enroll { replaces: Some(former) });
        }
        Ok(Plan::Enroll { replaces: None })
    }

    /// Describes an option that the node in this directory does not have, and what to do instead. The text continues the
    /// sentence "already holds node N".
    fn describe_conflict(
        &self,
        join_config: &JoinConfig,
        options: &NodeOptions,
        members: Option<&Members>,
    ) -> Result<Option<String>, FolderError> {
        let NodeFile { settings, runnable, .. } = NodeFile::read(&self.file())?;
        // If the member list is unknown, any other node may still be a member.
        let may_be_other_member =
            |node: NodeId| node != settings.node_id && members.is_none_or(|members| is_member(members, node));
        Ok(if runnable.advertise_address != join_config.address {
            let address = runnable.advertise_address;
            Some(format!(
                ", at {address}: to move it, change advertise_address and bind_address in {CONFIG_FILE}, and restart it"
            ))
        } else if self.rack.is_some() && self.rack != settings.rack {
            Some(format!(", in another rack: change rack in {CONFIG_FILE}, and restart it"))
        } else if options.metrics_address.is_some_and(|address| Some(address) != settings.metrics_address) {
            Some(format!(", with other metrics: change metrics_address in {CONFIG_FILE}, and restart it"))
        } else if self.is_learner && settings.votes {
            Some(", which has joined as a voter: use `member demote`".to_owned())
        } else if let Some(former) = join_config.replaces
            && may_be_other_member(former)
        {
            Some(format!(
                ": if `member list` shows no replacement of node {former} in progress, use `member remove {former}`"
            ))
        } else {
            None
        })
    }

    /// Asks the cluster for its members. The error is the reason for [`Joined::Unconfirmed`].
    async fn fetch_members(&self, member_addresses: &[PeerName]) -> Result<Members, String> {
        let (client, _own_address) = self.open_node_client(member_addresses)?;
        let members = client.members().await;
        client.close();
        members.map_err(|error| error.to_string())
    }

    /// Returns whether the node of this directory answers at another address than the one in its file.
    async fn runs_elsewhere(&self, node: NodeId, member_addresses: &[PeerName]) -> bool {
        let Ok((client, own_address)) = self.open_node_client(member_addresses) else { return false };
        // If the cluster does not answer, the node counts as not running elsewhere.
        let listed_members = client.members().await.map(|reply| reply.members).unwrap_or_default();
        let listed_address =
            listed_members.into_iter().filter(|member| member.node == node).find_map(|member| member.address);
        let is_running = match listed_address {
            Some(address) if address != own_address => {
                client.status(&address).await.is_ok_and(|status| status.node == node)
            }
            Some(_) | None => false,
        };
        client.close();
        is_running
    }

    /// Returns a client with the node's certificate, and the node's address.
    fn open_node_client(&self, member_addresses: &[PeerName]) -> Result<(Client, PeerName), String> {
        let file = NodeFile::read(&self.file()).map_err(|error| error.to_string())?;
        let credentials = file.runnable.tls.files().read().map_err(|error| error.to_string())?;
        // The node's own address is left out, because only the other members can confirm its membership.
        let other_addresses =
            file.addresses().into_iter().filter(|address| *address != file.runnable.advertise_address);
        let client =
            open_client(&credentials, member_addresses.iter().cloned().chain(other_addresses).collect())?;
        Ok((client, file.runnable.advertise_address))
    }

    /// Asks a member to check that it reaches the node's address (the inspection), and then asks the cluster to admit the node.
    ///
    /// Generates a key if `key` is `None`.
    async fn request_admission(
        &self,
        join_config: &JoinConfig,
        key: Option<String>,
    ) -> Result<Admission, FolderError> {
        let key = match key {
            Some(key) => key,
            None => self.create_pending_key()?,
        };
        let started_at = Instant::now();
        let mut join_config = join_config.clone();
        let new_environment = || Environment::for_client().map_err(JoinError::Socket);
        let bind_address = match NodeFile::read(&self.file()) {
            Ok(file) if file.runnable.advertise_address == join_config.address => file.settings.bind_address,
            Ok(_) | Err(_) => template::bind_address(&join_config.address),
        };
        let inspection = join_config.inspect(&new_environment()?, &key, bind_address).await?;
        if let Some(inspection) = &inspection
            && let Some(replaced_member) = &inspection.replaced_member
        {
            join_config.replaces = Some(replaced_member.node);
        }
        // The enrollment gets the remaining time, but at least enough for one request.
        join_config.timeout = join_config.timeout.saturating_sub(started_at.elapsed()).max(REQUEST_TIMEOUT);
        let environment = new_environment()?;
        // If this directory has the CA, no other node may be able to sign the certificate, so the node does that while it waits.
        let welcome = tokio::select! {
            biased;
            welcome = join_config.enroll(&environment, &key) => welcome?,
            never = self.sign_joins_forever(&join_config) => match never {},
        };
        Ok(Admission { private_key: key, inspection, welcome })
    }

    fn create_pending_key(&self) -> Result<String, FolderError> {
        let key = generate_key()?;
        let _lock = self.lock()?;
        self.write_file(PENDING_KEY_FILE, &key).map_err(|error| self.io_error(error))?;
        Ok(key)
    }

    /// Signs the certificates of joining nodes, if this directory has the key of the token's CA or of one below it.
    async fn sign_joins_forever(&self, join_config: &JoinConfig) -> ! {
        // This is the default principal `operator`, which has no name.
        let mut principal = Principal::from(Caller::Operator);
        loop {
            sleep(SIGNING_POLL_INTERVAL).await;
            let Ok(authority) = Authority::read(&self.path().join(AUTHORITY_DIR)) else { continue };
            // Other failures are not reported here, because the join itself reports what it is waiting for.
            let denial = self.sign_pending_joins_as(principal, &authority, join_config).await;
            match denial {
                Some(DenialKind::Revoked) if principal.name().is_none() => {
                    principal = FALLBACK_SIGNER.parse().expect("a valid name")
                }
                // Back off after any other denial.
                Some(_) => sleep(REQUEST_TIMEOUT).await,
                None => {}
            }
        }
    }

    /// Signs the pending joins once, as an operator whose certificate stays in memory.
    ///
    /// Returns the reason if the cluster denies access to that operator, and `None` after success or any other failure.
    async fn sign_pending_joins_as(
        &self,
        principal: Principal,
        authority: &Authority,
        join_config: &JoinConfig,
    ) -> Option<DenialKind> {
        let credentials =
            authority.issue_without_expiry(principal, join_config.token.cluster.clone()).ok()?;
        // The client trusts the CAs in the node's `ca.pem`, if that file exists and accepts the certificate.
        let credentials =
            credentials.clone().trusted_by_file(&self.default_tls_paths().ca).unwrap_or(credentials);
        let client = open_client(&credentials, join_config.members.clone()).ok()?;
        let signing_result = client.sign_pending_joins(authority).await;
        client.close();
        if let Err(TokenError::Client(error)) = signing_result { error.denial() } else { None }
    }

    /// Returns the YAML file of a joining node. An existing file keeps its other settings, and if possible its layout.
    fn render_config_file(
        &self,
        welcome: &Welcome,
        inspection: Option<&Inspection>,
        join_config: &JoinConfig,
        options: &NodeOptions,
    ) -> Result<String, FolderError> {
        let mut peers: Vec<PeerName> =
            welcome.members.iter().filter(|peer| **peer != join_config.address).cloned().collect();
        peers.sort();
        peers.dedup();
        let replaced_member = inspection.and_then(|inspection| inspection.replaced_member.as_ref());
        // The node inherits the rack and the role of the member that it replaces.
        let inherited_rack = replaced_member.and_then(|member| member.rack.as_deref());
        let rack = self.rack.as_deref().or(inherited_rack);
        let is_learner = self.is_learner || replaced_member.is_some_and(|member| !member.votes);
        let mut changes = template::rack_and_role_settings(rack, is_learner);
        let text = match fs::read(self.file()) {
            Ok(existing_bytes) => {
                let settings = NodeFile::read(&self.file())?.settings;
                changes.extend(template::successor_settings(
                    &settings,
                    &self.default_tls_paths(),
                    welcome.node,
                    &join_config.address,
                    &peers,
                    options,
                ));
                // The file says `learner`, but the former node may have been promoted since. Only an inspection reveals that.
                if inspection.is_some() && !is_learner && !settings.votes {
                    changes.push(template::setting(Some("raft"), "learner", &false));
                }
                self.edit_config_file(&existing_bytes, &changes)
            }
            // The directory has no configuration file yet.
            Err(_) => {
                let text =
                    template::render(welcome.node, &join_config.address, &peers, &welcome.settings, options);
                template::apply_settings(&text, &changes)
            }
        };
        let Some(text) = text else {
            return Err(FolderError::Invalid(format!(
                "cannot make a valid {CONFIG_FILE} from these options and the cluster's settings"
            )));
        };
        let mut inherited_settings = template::raft_and_partitioning_settings(&welcome.settings);
        if let Some(inspection) = inspection {
            inherited_settings.extend_from_slice(&inspection.settings);
        }
        Ok(template::apply_inherited_settings(&text, &inherited_settings))
    }

    /// Returns the existing file with `changes`, or `None` if that gives no valid file.
    ///
    /// If the layout of the file prevents an edit, this saves a copy, and regenerates the text with one line for each key.
    fn edit_config_file(&self, existing_bytes: &[u8], changes: &[Setting]) -> Option<String> {
        // A file with an invalid text encoding is treated as empty.
        let text = decode(existing_bytes).unwrap_or_default();
        if let Some(edited_text) = template::apply_settings(&text, changes) {
            return Some(edited_text);
        }
        tracing::warn!("{CONFIG_FILE} was regenerated; your previous version is in {CONFIG_FILE}.earlier");
        self.write_file(&format!("{CONFIG_FILE}.earlier"), existing_bytes).ok()?;
        template::apply_settings(&template::with_one_key_per_line(&text)?, changes)
    }

    /// Writes the files of an admitted node. Returns the directories that have received those of a former one.
    fn install_files(
        &self,
        locked_folder: &SystemFolder,
        key: &str,
        welcome: &Welcome,
        config_text: &str,
    ) -> Result<Vec<PathBuf>, FolderError> {
        let existing_file = NodeFile::read(&self.file()).ok();
        let data_dir = match &existing_file {
            Some(file) => file.runnable.data_dir.clone(),
            None => self.path().join(DATA_DIR),
        };
        let former = match existing_file {
            Some(file) if file.settings.node_id != welcome.node => Some(file.settings.node_id),
            Some(_) | None => None,
        };
        let _data_lock = SystemFolder::claim(&data_dir)?;
        let write_files = || -> io::Result<Vec<PathBuf>> {
            let mut archive_dirs = Vec::new();
            archive_dirs.extend(self.archive_former_files(key, former)?);
            if let Some(former) = former {
                // The marker records that the former node has been a member, so it counts as lost once its data is moved.
                self.write_file(ENROLLED_MARKER_FILE, former.to_string())?;
                archive_dirs.extend(move_data_aside(&data_dir, former)?);
            }
            self.write_file("ca.pem", certificates_to_pem(&welcome.authorities))?;
            self.write_file("node.pem", certificates_to_pem(welcome.chain()))?;
            self.write_file("node.key", key)?;
            remove_if_present(&self.path().join(FIRST_TOKEN_FILE))?;
            self.finish_setup(locked_folder, config_text, &data_dir)?;
            remove_if_present(&self.path().join(PENDING_KEY_FILE))?;
            Ok(archive_dirs)
        };
        write_files().map_err(|error| self.io_error(error))
    }

    /// Copies the key, the certificates and `node.yaml` of the former node into a subdirectory, unless a copy of that key exists.
    ///
    /// Returns the directory of the copy, or `None` if this directory has no key other than `new_key`.
    pub(super) fn archive_former_files(
        &self,
        new_key: &str,
        former: Option<NodeId>,
    ) -> io::Result<Option<PathBuf>> {
        let Ok(former_key) = fs::read(self.path().join("node.key")) else { return Ok(None) };
        if former_key == new_key.as_bytes() {
            return Ok(None);
        }
        let mut dir_name = match former {
            Some(former) => format!("{FORMER_PREFIX}{former}"),
            None => format!("{FORMER_PREFIX}node"),
        };
        while let Ok(archived_key) = fs::read(self.path().join(&dir_name).join("node.key")) {
            if archived_key == former_key {
                return Ok(Some(self.path().join(dir_name)));
            }
            // That directory holds the key of yet another node, so try a longer name.
            dir_name.push('+');
        }
        fs::create_dir_all(self.path().join(&dir_name))?;
        for file in [CONFIG_FILE, "ca.pem", "node.pem", "node.key"] {
            if let Ok(content) = fs::read(self.path().join(file)) {
                self.write_file(&format!("{dir_name}/{file}"), content)?;
            }
        }
        Ok(Some(self.path().join(dir_name)))
    }

    /// Returns the paths at which `init`, `join` and `restore` put the certificates of the node.
    pub(super) fn default_tls_paths(&self) -> TlsPaths {
        let dir = self.path();
        TlsPaths { ca: dir.join("ca.pem"), cert: dir.join("node.pem"), key: dir.join("node.key") }
    }
}

/// Moves the data of a former node into a subdirectory. Returns that subdirectory, or `None` if there is no data.
///
/// Unlike renaming `data_dir`, this also works in a mount point and behind a symbolic link.
fn move_data_aside(data_dir: &Path, former: NodeId) -> io::Result<Option<PathBuf>> {
    if !has_store(data_dir)? {
        return Ok(None);
    }
    let removed_dir = data_dir.join(format!("{REMOVED_PREFIX}{former}"));
    fs::create_dir_all(&removed_dir)?;
    for entry in fs::read_dir(data_dir)?.collect::<io::Result<Vec<_>>>()? {
        if !stays_in_data_dir(&entry.file_name().to_string_lossy()) {
            fs::rename(entry.path(), removed_dir.join(entry.file_name()))?;
        }
    }
    super::folder::sync_path(&removed_dir)?;
    super::folder::sync_path(data_dir)?;
    Ok(Some(removed_dir))
}

pub(super) fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Returns whether a node is a member, even one that is suspended because of a damaged disk.
fn is_member(members: &Members, node: NodeId) -> bool {
    members.members.iter().any(|member| member.node == node) || members.suspended.contains(&node)
}

/// Returns the lineage (ID and generation) of the cluster that has admitted a node. A cluster below feature level 6 has none.
async fn fetch_lineage(welcome: &Welcome, key: &str, join_config: &JoinConfig) -> Option<Lineage> {
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).ok()?;
    let credentials = welcome.credentials(join_config.token.cluster.clone(), key);
    let client = open_client(&credentials, join_config.members.clone()).ok()?;
    // The addresses in the welcome are asked first, because an address that the operator has given may lead to several clusters.
    // The operator's addresses are the fallback, because they may be the only ones that this host reaches.
    let mut lineage = first_reported_lineage(&client, &welcome.members).await;
    if lineage.is_none() {
        lineage = first_reported_lineage(&client, &join_config.members).await;
    }
    client.close();
    if lineage.is_none() {
        tracing::warn!(
            "no member has named a lineage, so the node joins any cluster that it finds at its raft.peers"
        );
    }
    lineage
}

/// Asks all addresses at once, and returns the first lineage. A member that has just started may not know it yet.
async fn first_reported_lineage(client: &Client, addresses: &[PeerName]) -> Option<Lineage> {
    let mut requests = JoinSet::new();
    for address in addresses {
        let client = client.clone();
        let address = address.clone();
        requests.spawn(async move {
            let Ok(response) = timeout(REQUEST_TIMEOUT, client.health(&address)).await else { return None };
            let Ok(Some(health)) = response else { return None };
            health.lineage
        });
    }
    while let Some(task_result) = requests.join_next().await {
        if let Ok(Some(lineage)) = task_result {
            return Some(lineage);
        }
    }
    None
}

fn open_client(credentials: &Credentials, addresses: Vec<PeerName>) -> Result<Client, String> {
    let environment = Environment::for_client().map_err(|error| error.to_string())?;
    Client::open(&environment, credentials, ClientConfig { addresses, timeout: REQUEST_TIMEOUT })
        .map_err(|error| error.to_string())
}
