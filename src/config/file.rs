//! Starts a node from its YAML file, along with its metrics endpoint, certificate reloading and signing of joins.
//!
//! To *found* a cluster is to bootstrap it. A *founding record* in the node's store permits that. A *lineage* is the ID and
//! the generation of a cluster.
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
use super::layout::{AUTHORITY_DIR, ENROLLED_MARKER_FILE, FIRST_TOKEN_FILE, lacks_store};
use super::parser::ParsedFile;
use super::prepare::prepare;
use super::settings::{Runnable, Settings, TlsPaths};
use super::template;
use super::text::decode;
use crate::application::state_machine::StateMachine;
use crate::base::redact::redact_path;
use crate::cluster_state::enrollment::{EnrollmentResponse, JoinRefusal};
use crate::driver::{Handle, Observer};
use crate::node::{Caller, Event, Lineage, Members, Reply, Request, StartOptions};
use crate::partition::metadata::{Command, FEATURE_LEVEL, FEATURE_LEVEL_FIRST};
use crate::partition::upkeep::DEFAULT_SCRUB_RATE;
use crate::quic::own_address::NoOwnAddress;
use crate::quic::{
    Application, Authority, BoxFuture, BoxedMachine, Client, CredentialFiles, Credentials, CredentialsError,
    EventCallback, NodeSettings, OperatorCertificateSource, RaftNode, RaftNodeError, TokenError,
};

/// Interval at which certificate files are polled, so that a renewed certificate is reloaded.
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
    /// The address, data directory and certificate paths that the node starts with: those of `settings`, or their defaults.
    pub runnable: Runnable,
    /// Whether to force a bootstrap, as `rivven-cluster run --found` does.
    ///
    /// A node without peers then bootstraps a cluster even if it cannot reach itself at its advertised address. A node from
    /// `init`, `join` or `restore` needs no founding record for that.
    pub founds: bool,
    /// Directory that contains `ca.pem` and `ca.key`. Defaults to `authority` next to the file.
    ///
    /// While these files exist, the node signs the certificates of joining nodes.
    pub authority: PathBuf,
    /// Rate limit of the background disk scrub in bytes per second, if it is not the default.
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
#[derive(Clone, Debug)]
pub(super) struct AppliedDefaults {
    pub(super) address_source: AddressSource,
    /// The default directory of the certificates. `None` if the file has a section `tls`.
    pub(super) certs_dir: Option<PathBuf>,
}

/// Where the advertised address of a node comes from.
#[derive(Clone, Debug)]
pub(super) enum AddressSource {
    /// The file determines the address.
    Configured,
    /// The file has only a wildcard bind address, so the address is derived from the network of the host.
    Derived,
    /// The derivation has failed, so the address is still the wildcard.
    Underivable(NoOwnAddress),
}

impl AppliedDefaults {
    fn derives_address(&self) -> bool {
        !matches!(self.address_source, AddressSource::Configured)
    }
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

    /// The part of `from_file` that is not generic, so that it is compiled only once.
    #[inline(never)]
    fn from_file_boxed(
        path: PathBuf,
        state_machine: BoxedMachine,
    ) -> BoxFuture<Result<RaftNode, NodeFileError>> {
        Box::pin(run_blocking(move || {
            let ignore_events = EventCallback(|_| ());
            NodeFile::read(&path)?.start_blocking(Box::new((state_machine, ignore_events)))
        }))
    }
}

impl NodeFile {
    /// Returns an equivalent file that spells out the defaults, as `rivven-cluster check` prints it.
    #[must_use]
    pub fn effective(&self) -> String {
        let mut options = self.configured_options();
        options.scrub_rate.get_or_insert(DEFAULT_SCRUB_RATE);
        self.settings.effective_with(&options)
    }

    /// Returns the start options that a file can set. The application may have changed them since the file was read.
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
        let bytes = fs::read(path).map_err(|error| file_error(&error))?;
        let text = decode(&bytes).map_err(|error| file_error(&error))?;
        let ParsedFile { mut settings, options, warnings } =
            ParsedFile::read(&text, path.parent().unwrap_or(Path::new(".")))
                .map_err(|error| file_error(&error))?;
        let applied_defaults = settings.apply_defaults(path);
        // `Settings::runnable` validates the settings, and rejects a wildcard address if there are peers. So the peers are
        // withheld until the address is derived below.
        let withheld_peers = if applied_defaults.derives_address() {
            Some(core::mem::take(&mut settings.peers))
        } else {
            None
        };
        let runnable = settings.runnable().map_err(|error| file_error(&error))?;
        let operator = match &applied_defaults.certs_dir {
            Some(certs_dir) => certs_dir.join("operator"),
            None => path.with_file_name("operator"),
        };
        let mut file = NodeFile {
            path: path.to_owned(),
            settings,
            runnable,
            founds: false,
            authority: path.with_file_name(AUTHORITY_DIR),
            scrub_rate: options.scrub_rate,
            priority: options.priority,
            operator,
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
        self.start_application(Box::new((BoxedMachine(state_machine), EventCallback(on_event))))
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
        self.start_application(Box::new((state_machine, observer))).await
    }

    /// The part of `start` that is not generic. `application` is the application's state machine with its observer.
    #[inline(never)]
    fn start_application(
        self,
        application: Box<dyn Application>,
    ) -> BoxFuture<Result<RaftNode, NodeFileError>> {
        Box::pin(run_blocking(move || self.start_blocking(application)))
    }

    fn start_blocking(self, application: Box<dyn Application>) -> Result<RaftNode, NodeFileError> {
        let credentials = self.prepare_start()?;
        let first_token_request = self.first_token_request();
        let is_first_node = first_token_request.is_some();
        let metrics_endpoint = match self.settings.metrics_address {
            Some(address) => {
                Some(HttpEndpoint::bind(address).map_err(|error| NodeFileError::Metrics(address, error))?)
            }
            None => None,
        };
        let (lineage_sender, lineage_receiver) = oneshot::channel();
        let settings = NodeSettings {
            lineage_sender: Some(lineage_sender),
            ..self.node_settings(credentials.clone(), is_first_node)
        };
        let operator_source = OperatorCertificateSource::Files(
            CredentialFiles {
                certificate: self.operator.with_extension("pem"),
                key: self.operator.with_extension("key"),
                ..self.runnable.tls.files()
            },
            RENEWAL_INTERVAL,
        );
        let temp_dir = None;
        let mut node = RaftNode::launch(settings, operator_source, temp_dir, application)?;
        if let Some(metrics_endpoint) = metrics_endpoint {
            let address = metrics_endpoint.address;
            let endpoint_shutdown = metrics_endpoint
                .serve(node.handle().clone())
                .map_err(|error| NodeFileError::Metrics(address, error))?;
            node.run_when_stopped(endpoint_shutdown);
        }
        let reloader = node.certificate_reloader().clone();
        let reload_certificates = reloader.follow(self.runnable.tls.files(), credentials, RENEWAL_INTERVAL);
        node.spawn(reload_certificates);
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

    /// Returns the settings of the node. The first node of a new cluster bootstraps even if it cannot reach itself.
    pub(super) fn node_settings(&self, credentials: Credentials, is_first_node: bool) -> NodeSettings {
        let forces_bootstrap = self.founds || is_first_node;
        let builder = prepare(self.settings.clone(), self.runnable.clone(), credentials, forces_bootstrap);
        let virtual_nodes = match &self.settings.partitioning {
            Some(section) if section.virtual_nodes <= VIRTUAL_NODES_MAX => Some(section.virtual_nodes),
            Some(_) | None => None,
        };
        let options = StartOptions {
            founding: self.bootstrap_policy(),
            lineage: self.expected_lineage(),
            virtual_nodes,
            ..self.configured_options()
        };
        NodeSettings {
            options,
            settings_for_joiners: Some(template::shared_settings(&self.settings)),
            ..builder.into()
        }
    }

    /// Checks and prepares the node's directory. Returns the node's certificates.
    fn prepare_start(&self) -> Result<Credentials, NodeFileError> {
        if self.has_lost_its_data() {
            return Err(NodeFileError::DataLost(self.runnable.data_dir.clone()));
        }
        let credentials = self.credentials()?;
        let address = self.own_address()?;
        if self.applied_defaults.derives_address() {
            tracing::info!("this node advertises {address}; set advertise_address to use another address");
        }
        if let Err(error) = credentials.verify() {
            // The node starts anyway, because it reloads the files as soon as they are replaced.
            tracing::error!("no peer accepts the certificate of this node: {error}");
        }
        self.ensure_founding_record(&credentials.identity().cluster)
            .map_err(|error| RaftNodeError::Launch(error.into()))?;
        for warning in self.file_specific_warnings() {
            tracing::warn!("{warning}");
        }
        // A node without data forgets its former cluster. A new joiner keeps the lineage, so that it enters no other cluster.
        if lacks_store(&self.runnable.data_dir) && !self.is_new_joiner() {
            self.remove_cached_lineage();
        }
        Ok(credentials)
    }

    /// Returns the request that registers the first join token, which only the first node of a new cluster has.
    fn first_token_request(&self) -> Option<Request> {
        let bytes = fs::read(self.path.with_file_name(FIRST_TOKEN_FILE)).ok()?;
        Some(Request::from_encoded(bytes.into()))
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
        let read_result = read_authority_if_present(authority_dir.clone()).await;
        let error = match &read_result {
            Ok(Some(authority)) => {
                sign_joins_once(&client, authority).await.err().map(|error| error.to_string())
            }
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

async fn read_authority_if_present(dir: PathBuf) -> Result<Option<Authority>, NodeFileError> {
    run_blocking(move || if Authority::exists(&dir) { Ok(Some(Authority::read(&dir)?)) } else { Ok(None) })
        .await
}

/// Signs the certificates of the pending joins. Fails only if the CA is unusable, or a join expects another CA.
async fn sign_joins_once(client: &Client, authority: &Authority) -> Result<(), TokenError> {
    match client.sign_pending_joins(authority).await {
        Ok(signed_nodes) => {
            for node in signed_nodes {
                tracing::info!("signed the certificate of node {node}");
            }
            Ok(())
        }
        Err(error @ (TokenError::Credentials(_) | TokenError::OtherAuthority(_))) => Err(error),
        // After any other failure, the joining node reports what it is waiting for.
        Err(_) => Ok(()),
    }
}

/// Caches the addresses of the members whenever they change, until the node stops.
async fn keep_members_cache_current(handle: Handle, file: NodeFile) {
    let mut stored_addresses = None;
    while let Some(reply) = handle.request(Caller::Operator, Request::Members).await {
        if let Reply::Members(membership) = reply {
            let addresses: Vec<_> = membership.members.iter().map(|member| member.address.clone()).collect();
            let is_first_reply = stored_addresses.is_none();
            if stored_addresses.as_ref() != Some(&addresses) {
                stored_addresses = Some(addresses);
                let file = file.clone();
                let _ = spawn_blocking(move || store_membership(&file, &membership, is_first_reply)).await;
            }
        }
        sleep(MEMBERS_POLL_INTERVAL).await;
    }
}

/// Caches the addresses of the members. After the first reply, the marker file also records that this node has been a member.
///
/// Errors are ignored, because the node can do without both files, for example in a read-only directory.
fn store_membership(file: &NodeFile, membership: &Members, is_first_reply: bool) {
    let marker_path = file.path.with_file_name(ENROLLED_MARKER_FILE);
    if is_first_reply && marker_path.exists() {
        let _ = fs::write(marker_path, file.settings.node_id.to_string());
    }
    let _ = file.cache_members_with_fallback(membership);
}

/// Caches the lineage as soon as the node has persisted it.
async fn cache_lineage_when_durable(receiver: oneshot::Receiver<Lineage>, file: NodeFile) {
    if let Ok(lineage) = receiver.await {
        let _ = spawn_blocking(move || file.remember_lineage(lineage)).await;
    }
}

/// Sends the request that `init` has stored at `token_path` until it succeeds, and then deletes that file.
async fn register_first_token(handle: Handle, request: Request, token_path: PathBuf) {
    while let Some(reply) = handle.request(Caller::Operator, request.clone()).await {
        let response = reply.decode_node_reply::<EnrollmentResponse>();
        if response == Some(EnrollmentResponse::Refused(JoinRefusal::FeatureLevel)) {
            // Tokens need a higher feature level. An earlier process of this node bootstrapped the cluster, but ended before it
            // could raise the level.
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
