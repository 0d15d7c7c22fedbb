//! Starts a node from its YAML file, along with its metrics endpoint, certificate reloading and signing of joins.
#![expect(clippy::disallowed_methods, reason = "this reads the files of a node")]

use core::fmt::Display;
use core::time::Duration;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use super::directive::ENROLLED_COMMENT;
use super::http::HttpEndpoint;
use super::layout::{AUTHORITY_DIR, FIRST_TOKEN_FILE, MARKER_FILE, has_store};
use super::parser::Parsed;
use super::prepare::prepare;
use super::settings::{Runnable, Settings, TlsPaths};
use super::template;
use super::text::decode;
use crate::application::state_machine::StateMachine;
use crate::base::redact::redact_path;
use crate::cluster_state::enrollment::{EnrollmentResponse, JoinRefusal};
use crate::driver::{Handle, Observer};
use crate::node::{Caller, Event, Lineage, Reply, Request, StartOptions};
use crate::partition::metadata::{Command, FEATURE_LEVEL, FEATURE_LEVEL_FIRST};
use crate::partition::upkeep::SCRUB_RATE;
use crate::quic::own_address::NoOwnAddress;
use crate::quic::{
    Authority, BoxFuture, BoxedMachine, Client, CredentialFiles, Credentials, CredentialsError, Embedded,
    OnEvent, RaftNode, RaftNodeError, TokenError,
};
use crate::quic::{NodeSettings, OperatorSource};

/// Interval at which certificate files are checked for changes.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a node that has the CA key checks for joining nodes.
const SIGNING_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which the node checks whether the members have changed.
const MEMBERS_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which the first node retries registering its first join token.
const FIRST_TOKEN_RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// Exit code for an error in the configuration, from `sysexits.h`.
const EX_CONFIG: u8 = 78;

/// Maximum number of virtual nodes with which a hash ring still holds 64 nodes.
///
/// A larger number is ignored, because a cluster would store it permanently and never be able to build its ring.
pub(super) const VIRTUAL_NODES_MAX: u32 = 1 << 14;

/// The parsed and validated configuration file of a node.
///
/// Use it instead of [`RaftNode::from_file`] to change settings before [`NodeFile::start`], or to attach an observer.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct NodeFile {
    /// Path of the file.
    pub path: PathBuf,
    /// All settings.
    pub settings: Settings,
    /// The settings that are optional in `settings`, with their defaults.
    pub runnable: Runnable,
    /// Whether a node without peers bootstraps a cluster even if it cannot reach itself at its advertised address.
    ///
    /// This also lets a node from `init`, `join` or `restore` do so without a founding record.
    pub founds: bool,
    /// Directory that contains `ca.pem` and `ca.key`. Defaults to `authority` next to the file.
    ///
    /// While these files exist, the node signs the certificates of joining nodes.
    pub authority: PathBuf,
    /// Limit of the scrub in bytes per second, if it is not the default.
    ///
    /// See `docs/operate/disk-problems.md#damaged-disk`.
    pub scrub_rate: Option<u64>,
    /// Priority of the node for the leadership. Defaults to 0.
    ///
    /// See `docs/internals/consensus.md#leader-eligibility`.
    pub priority: u8,
    /// Path of the operator's certificate and key, without `.pem` and `.key`. They need not exist.
    pub operator: PathBuf,
    /// Warnings about keys of the file that do not have the effect that they suggest.
    pub(super) key_warnings: Vec<String>,
    pub(super) applied_defaults: AppliedDefaults,
    /// Whether the file says that `init`, `join` or `restore` has set the node up.
    pub(super) has_enrolled_comment: bool,
}

/// The settings that the file has left out.
#[derive(Clone, Debug, Default)]
pub(super) struct AppliedDefaults {
    /// The outcome of deriving the advertised address. `None` if the file has an address.
    pub(super) address_derivation: Option<Result<(), NoOwnAddress>>,
    /// The default directory of the certificates. `None` if the file has a section `tls`.
    pub(super) certs_dir: Option<PathBuf>,
}

/// Reason why a node did not start from its configuration file. No stored data is lost.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NodeFileError {
    /// The file is unreadable or invalid.
    #[error("{}: {problem}", path.display())]
    File {
        /// Path of the file.
        path: PathBuf,
        /// Description of the problem, with the key and its line if they are known.
        problem: String,
    },
    /// The node was set up by `init` or `join`, but its data directory is empty or missing.
    #[error("{} is empty, so this node has lost its data: mount its disk, or `join` again with a token, or `restore` a backup", .0.display())]
    DataLost(PathBuf),
    /// The node listens on a wildcard, and cannot tell at which address its peers reach it. That can be temporary, as while a host boots.
    #[error("cluster.advertise_address: missing, and {0}: specify the host:port that peers connect to")]
    NoOwnAddress(String),
    /// The certificates cannot be read.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    /// The metrics endpoint cannot be started.
    #[error("cannot serve metrics on {0}: {1}")]
    Metrics(SocketAddr, io::Error),
    /// The node failed to start.
    #[error(transparent)]
    Node(#[from] RaftNodeError),
}

impl NodeFileError {
    /// Returns whether a restart will keep failing until an operator fixes the cause.
    #[must_use]
    pub fn needs_correction(&self) -> bool {
        match self {
            NodeFileError::File { .. } | NodeFileError::DataLost(_) => true,
            NodeFileError::Node(RaftNodeError::Launch(error)) => error.needs_correction(),
            NodeFileError::NoOwnAddress(_)
            | NodeFileError::Credentials(_)
            | NodeFileError::Metrics(..)
            | NodeFileError::Node(_) => false,
        }
    }

    /// Returns the exit code for a server that ends with this error: see [`RaftNodeError::exit_code`].
    pub fn exit_code(&self) -> ExitCode {
        if self.needs_correction() { ExitCode::from(EX_CONFIG) } else { ExitCode::FAILURE }
    }
}

impl RaftNode {
    /// Starts a node from a YAML file, as `rivven-cluster run` does.
    ///
    /// See `docs/reference/configuration.md`.
    ///
    /// The node serves probes and metrics if the file has a `metrics_address`, and reloads its certificates when they change. It
    /// logs through `tracing`, so install a subscriber. It installs no signal handlers: call [`RaftNode::shutdown`] to
    /// shut it down gracefully.
    ///
    /// # Errors
    ///
    /// [`NodeFileError`] if the file or the certificates are unusable, or if the node fails to start.
    pub async fn from_file<S: StateMachine + Send + 'static>(
        path: impl Into<PathBuf>,
        state_machine: S,
    ) -> Result<RaftNode, NodeFileError> {
        RaftNode::from_file_boxed(path.into(), BoxedMachine::new(state_machine)).await
    }

    #[inline(never)]
    fn from_file_boxed(
        path: PathBuf,
        state_machine: BoxedMachine,
    ) -> BoxFuture<Result<RaftNode, NodeFileError>> {
        Box::pin(run_blocking(move || {
            NodeFile::read(&path)?.start_blocking(Box::new((state_machine, OnEvent(|_| ()))))
        }))
    }
}

impl NodeFile {
    /// Returns an equivalent file that spells out the defaults, as `rivven-cluster check` prints it.
    #[must_use]
    pub fn effective(&self) -> String {
        let mut options = self.configured_options();
        options.scrub_rate.get_or_insert(SCRUB_RATE);
        self.settings.effective_with(&options)
    }

    /// Returns the options that the file has set, as the public fields have them now.
    fn configured_options(&self) -> StartOptions {
        StartOptions { priority: self.priority, scrub_rate: self.scrub_rate, ..StartOptions::default() }
    }

    /// Reads and validates a configuration file. Relative paths in it are resolved against its directory.
    ///
    /// This blocks for DNS lookups if it has to derive the advertised address.
    ///
    /// # Errors
    ///
    /// [`NodeFileError::File`] if the file is unreadable or invalid, or lacks a required key.
    pub fn read(path: &Path) -> Result<NodeFile, NodeFileError> {
        let file_error =
            |error: &dyn Display| NodeFileError::File { path: redact_path(path), problem: error.to_string() };
        let text = decode(&fs::read(path).map_err(|error| file_error(&error))?)
            .map_err(|error| file_error(&error))?;
        let Parsed { mut settings, options, warnings } =
            Parsed::read(&text, path.parent().unwrap_or(Path::new(".")))
                .map_err(|error| file_error(&error))?;
        let applied_defaults = settings.apply_defaults(path);
        // `runnable` rejects a wildcard address if there are peers, so they are withheld until the address is derived below.
        let withheld_peers = if applied_defaults.address_derivation.is_some() {
            Some(core::mem::take(&mut settings.peers))
        } else {
            None
        };
        let runnable = settings.runnable().map_err(|error| file_error(&error))?;
        let mut file = NodeFile {
            path: path.to_owned(),
            settings,
            runnable,
            founds: false,
            authority: path.with_file_name(AUTHORITY_DIR),
            scrub_rate: options.scrub_rate,
            priority: options.priority,
            operator: applied_defaults
                .certs_dir
                .as_ref()
                .map_or_else(|| path.with_file_name("operator"), |certs| certs.join("operator")),
            key_warnings: warnings,
            applied_defaults,
            has_enrolled_comment: ENROLLED_COMMENT.is_in(&text),
        };
        if let Some(withheld_peers) = withheld_peers {
            file.derive_address(withheld_peers);
        }
        Ok(file)
    }

    /// Reads the certificates of the node.
    ///
    /// # Errors
    ///
    /// [`NodeFileError`] if they are missing or unreadable, or belong to another cluster.
    pub fn credentials(&self) -> Result<Credentials, NodeFileError> {
        if let Some(problem) = self.settings.missing_certificates(&self.applied_defaults) {
            return Err(NodeFileError::File { path: self.path.clone(), problem });
        }
        self.settings.credentials(&self.path, &self.runnable.tls.files())
    }

    /// Starts the node like [`RaftNode::from_file`]. The node's task calls `on_event`, which must not block.
    #[doc(hidden)]
    #[inline(never)]
    pub fn start_boxed(
        self,
        state_machine: Box<dyn StateMachine + Send>,
        on_event: fn(&Event),
    ) -> BoxFuture<Result<RaftNode, NodeFileError>> {
        self.start_embedded(Box::new((BoxedMachine(state_machine), OnEvent(on_event))))
    }

    /// Starts the node like [`RaftNode::from_file`], with an observer.
    ///
    /// # Errors
    ///
    /// [`NodeFileError`] if the data is lost, the certificates are unusable, or the node fails to start.
    pub async fn start<S, O>(self, state_machine: S, observer: O) -> Result<RaftNode, NodeFileError>
    where
        S: StateMachine + Send + 'static,
        O: Observer<S> + Send + 'static,
    {
        self.start_embedded(Box::new((state_machine, observer))).await
    }

    #[inline(never)]
    fn start_embedded(self, embedded: Box<dyn Embedded>) -> BoxFuture<Result<RaftNode, NodeFileError>> {
        Box::pin(run_blocking(move || self.start_blocking(embedded)))
    }

    fn start_blocking(self, embedded: Box<dyn Embedded>) -> Result<RaftNode, NodeFileError> {
        let (credentials, first_token_request) = self.prepare_start()?;
        let open_endpoint = |address| {
            let endpoint =
                HttpEndpoint::open(address).map_err(|error| NodeFileError::Metrics(address, error))?;
            Ok::<_, NodeFileError>((address, endpoint))
        };
        let endpoint = self.settings.metrics_address.map(open_endpoint).transpose()?;
        let (lineage_sender, lineage_receiver) = oneshot::channel();
        let settings = NodeSettings {
            lineage_sender: Some(lineage_sender),
            ..self.node_settings(credentials.clone(), first_token_request.is_some())
        };
        let operator = OperatorSource::Files(
            CredentialFiles {
                certificate: self.operator.with_extension("pem"),
                key: self.operator.with_extension("key"),
                ..self.runnable.tls.files()
            },
            RENEWAL_INTERVAL,
        );
        let temp_dir = None;
        let mut node = RaftNode::launch(settings, operator, temp_dir, embedded)?;
        if let Some((address, endpoint)) = endpoint {
            let shutdown = endpoint
                .serve(node.handle().clone())
                .map_err(|error| NodeFileError::Metrics(address, error))?;
            node.on_stopped(shutdown);
        }
        let reloader = node.certificate_reloader().clone();
        let files = self.runnable.tls.files();
        node.spawn(async move { _ = reloader.follow(files, credentials, RENEWAL_INTERVAL).await });
        node.spawn(sign_joins_forever(node.client().clone(), self.authority.clone()));
        node.spawn(keep_members_cache_current(node.handle().clone(), self.clone()));
        node.spawn(cache_lineage_when_durable(lineage_receiver, self.clone()));
        if let Some(request) = first_token_request {
            node.spawn(register_first_token(
                node.handle().clone(),
                request,
                self.path.with_file_name(FIRST_TOKEN_FILE),
            ));
        }
        Ok(node)
    }

    /// Returns the settings of the node. The first node of a new cluster need not reach itself.
    pub(super) fn node_settings(&self, credentials: Credentials, is_first_node: bool) -> NodeSettings {
        let builder =
            prepare(self.settings.clone(), self.runnable.clone(), credentials, self.founds || is_first_node);
        let virtual_nodes =
            self.settings.partitioning.as_ref().map(|partitioning| partitioning.virtual_nodes);
        let options = StartOptions {
            founding: self.bootstrap_policy(),
            lineage: self.expected_lineage(),
            virtual_nodes: virtual_nodes.filter(|count| *count <= VIRTUAL_NODES_MAX),
            ..self.configured_options()
        };
        NodeSettings { options, shared: Some(template::shared_settings(&self.settings)), ..builder.into() }
    }

    /// Checks and prepares the node's directory. Returns the certificates, and the request for the first token of a new cluster.
    fn prepare_start(&self) -> Result<(Credentials, Option<Request>), NodeFileError> {
        if self.has_lost_its_data() {
            return Err(NodeFileError::DataLost(self.runnable.data_dir.clone()));
        }
        let credentials = self.credentials()?;
        let address = self.own_address()?;
        if self.applied_defaults.address_derivation.is_some() {
            tracing::info!("this node advertises {address}; set advertise_address to use another address");
        }
        if let Err(error) = credentials.verify() {
            // The node starts anyway, because it reloads the files as soon as they are replaced.
            tracing::error!("no peer accepts the certificate of this node: {error}");
        }
        self.ensure_founding_record(&credentials.identity().cluster)
            .map_err(|error| RaftNodeError::Launch(error.into()))?;
        for warning in self.warnings_of_file() {
            tracing::warn!("{warning}");
        }
        let is_data_dir_empty = has_store(&self.runnable.data_dir).is_ok_and(|has_store| !has_store);
        // A node that `join` has just set up keeps the lineage, so that it enters no other cluster.
        if is_data_dir_empty && !self.is_new_joiner() {
            self.forget_lineage();
        }
        let first_token_request = fs::read(self.path.with_file_name(FIRST_TOKEN_FILE)).ok();
        Ok((credentials, first_token_request.map(|bytes| Request::of_encoded(bytes.into()))))
    }
}

impl Settings {
    /// Reads certificates, and checks that they belong to the cluster that these settings name.
    ///
    /// `path` is the path of the configuration file, for the error message.
    ///
    /// # Errors
    ///
    /// [`NodeFileError`] if the certificates are unreadable or belong to another cluster.
    pub fn credentials(&self, path: &Path, files: &CredentialFiles) -> Result<Credentials, NodeFileError> {
        let credentials = files.read()?;
        let certified_cluster = &credentials.identity().cluster;
        let certificate_path = files.certificate.display();
        let Some(name) = &self.name else { return Ok(credentials) };
        if name == certified_cluster {
            return Ok(credentials);
        }
        let problem = format!(
            "cluster.name is {name}, but {certificate_path} is for cluster {certified_cluster}: use the certificate of this cluster"
        );
        Err(NodeFileError::File { path: path.to_owned(), problem })
    }
}

impl TlsPaths {
    /// Returns these paths as [`CredentialFiles`].
    #[must_use]
    pub fn files(&self) -> CredentialFiles {
        CredentialFiles { authority: self.ca.clone(), certificate: self.cert.clone(), key: self.key.clone() }
    }
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, NodeFileError> + Send + 'static,
) -> Result<T, NodeFileError> {
    spawn_blocking(work).await.map_err(|_| RaftNodeError::Cancelled)?
}

/// Signs the certificates of joining nodes whenever the directory contains a CA, which can appear or vanish at any
/// time.
async fn sign_joins_forever(client: Client, authority_dir: PathBuf) {
    let mut last_logged_error = None;
    loop {
        let authority_dir = authority_dir.clone();
        let read_authority = move || {
            if Authority::exists(&authority_dir) {
                Ok(Some(Authority::read(&authority_dir)?))
            } else {
                Ok(None)
            }
        };
        let read_result = run_blocking(read_authority).await;
        let error = match &read_result {
            Ok(Some(authority)) => match client.sign_pending_joins(authority).await {
                Err(error @ (TokenError::Credentials(_) | TokenError::OtherAuthority(_))) => {
                    Some(error.to_string())
                }
                Ok(signed_nodes) => {
                    for node in signed_nodes {
                        tracing::info!("signed the certificate of node {node}");
                    }
                    None
                }
                // After any other failure, the joining node reports what it is waiting for.
                Err(_) => None,
            },
            Ok(None) => None,
            Err(error) => Some(error.to_string()),
        };
        if error != last_logged_error
            && let Some(error) = &error
        {
            tracing::error!("cannot sign the certificates of joining nodes: {error}");
        }
        last_logged_error = error;
        // Without a usable CA, the directory is checked less often.
        let has_authority = matches!(read_result, Ok(Some(_)));
        if !has_authority {
            sleep(RENEWAL_INTERVAL).await;
        }
        sleep(SIGNING_POLL_INTERVAL).await;
    }
}

/// Stores the addresses of the members whenever they change. It also records in the marker that this node has data.
async fn keep_members_cache_current(handle: Handle, file: NodeFile) {
    let mut stored_addresses = None;
    while let Some(reply) = handle.request(Caller::Operator, Request::Members).await {
        if let Reply::Members(members) = reply {
            let addresses: Vec<_> = members.members.iter().map(|member| member.address.clone()).collect();
            let is_first_reply = stored_addresses.is_none();
            if stored_addresses.as_ref() != Some(&addresses) {
                stored_addresses = Some(addresses);
                let file = file.clone();
                // The node can do without the marker and the addresses, for example in a read-only directory.
                let _ = spawn_blocking(move || {
                    let marker = file.path.with_file_name(MARKER_FILE);
                    if is_first_reply && marker.exists() {
                        let _ = fs::write(marker, file.settings.node_id.to_string());
                    }
                    file.remember_members_with_fallback(&members)
                })
                .await;
            }
        }
        sleep(MEMBERS_POLL_INTERVAL).await;
    }
}

/// Stores the lineage as soon as it is durable.
async fn cache_lineage_when_durable(receiver: oneshot::Receiver<Lineage>, file: NodeFile) {
    if let Ok(lineage) = receiver.await {
        let _ = spawn_blocking(move || file.remember_lineage(lineage)).await;
    }
}

/// Sends the request that `init` has stored at `token_path` until it succeeds, and then deletes that file.
async fn register_first_token(handle: Handle, request: Request, token_path: PathBuf) {
    while let Some(reply) = handle.request(Caller::Operator, request.clone()).await {
        let response = reply.node_answer();
        if response == Some(EnrollmentResponse::Refused(JoinRefusal::FeatureLevel)) {
            // An earlier process of this new cluster has ended before it could raise the level.
            let raise_level = Command::SetFeatureLevel { from: FEATURE_LEVEL_FIRST, to: FEATURE_LEVEL };
            handle.request(Caller::Operator, Request::metadata(raise_level)).await;
        }
        if response == Some(EnrollmentResponse::Done) {
            if let Ok(Err(error)) = spawn_blocking(|| fs::remove_file(token_path)).await {
                tracing::error!(
                    "cannot remove {FIRST_TOKEN_FILE}; delete it, or a restart may revive the first token: {error}"
                );
            }
            return;
        }
        sleep(FIRST_TOKEN_RETRY_INTERVAL).await;
    }
}
