//! `init`, `join` and `run --join`: set up the directory of a node, which the library calls a [`NodeFolder`].
//!
//! [`NodeFolder::file`] is the path of the configuration file in that directory.

use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rivven_cluster::config::{self, FolderState, Joined, NodeFile, NodeFolder, NodeOptions};
use rivven_cluster::id::{ClusterName, PeerName};
use rivven_cluster::quic::{JoinConfig, JoinToken};
use tokio::time::sleep;

use crate::output::Failure;
use crate::waiting::with_wait_notice;
use crate::{check, connection, file, values};

/// Pause between two attempts of `run --join`.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between two checks of the hold file or the configuration file.
const FILE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// While a file of this name exists next to the configuration file, `run` does not start the node.
const HOLD_FILE: &str = "hold";

#[derive(clap::Args)]
struct SetupOptions {
    /// Configuration file to write, named node.yaml [default: $RIVVEN_CONFIG, or rivven/node.yaml].
    #[arg(long, value_name = "FILE", default_value = file::default_path(), hide_default_value = true)]
    config: PathBuf,
    /// Directory for the node's configuration file, certificates and data [default: that of --config].
    #[arg(long, value_name = "DIR", conflicts_with = "config", value_parser = values::new_path())]
    folder: Option<PathBuf>,
    /// Serve metrics, /health and /ready at this IP address and port.
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<SocketAddr>,
    /// Failure domain of the node, such as its rack or availability zone.
    #[arg(long)]
    rack: Option<String>,
}

/// Sets the rack and the Raft role of the node that `folder` sets up.
fn with_rack_and_role(folder: NodeFolder, rack: Option<&String>, is_learner: bool) -> NodeFolder {
    let folder = match rack {
        Some(rack) => folder.with_rack(rack),
        None => folder,
    };
    if is_learner { folder.as_learner() } else { folder }
}

impl SetupOptions {
    /// Checks that this host has the IP address of `--metrics`.
    fn check_metrics_address(&self) -> Result<(), Failure> {
        let Some(address) = self.metrics else { return Ok(()) };
        check::check_host_has_address(address)
            .map_err(|problem| Failure(format!("--metrics {address}: {problem}")))
    }

    fn node_options(&self) -> NodeOptions {
        NodeOptions { metrics_address: self.metrics }
    }

    fn open_folder(&self, is_learner: bool) -> Result<NodeFolder, Failure> {
        let directory = match &self.folder {
            Some(folder) => folder,
            None => file::directory_of(&self.config)?,
        };
        Ok(with_rack_and_role(NodeFolder::open(directory)?, self.rack.as_ref(), is_learner))
    }
}

/// Set up the first node of a new cluster.
///
/// Creates a CA, certificates, a configuration file and the founding record, and prints the `join` command for the other hosts. Start the
/// node with `run`.
#[derive(clap::Args)]
pub struct InitOptions {
    /// Name of the new cluster.
    #[arg(long)]
    cluster: ClusterName,
    /// Address at which other hosts reach this node, as host:port. Gossip uses this UDP port plus 1000.
    #[arg(long, value_parser = parse_reachable_address)]
    address: PeerName,
    /// Use the CA in DIR/authority although it has founded a cluster. Each cluster then accepts the certificates of the other.
    ///
    /// The new cluster begins with low fencing tokens. A running client of the other one needs a new file and a restart.
    #[arg(long)]
    reuse_ca: bool,
    #[command(flatten)]
    target: SetupOptions,
}

/// Set up another node with a join token, or replace a node that lost its disk.
///
/// Checks that the cluster can reach this host, obtains a node ID and a certificate, and writes a configuration file with
/// the cluster's settings. Start the node with `run`. You can repeat the command at any time.
#[derive(clap::Args)]
pub struct JoinOptions {
    /// Addresses of running members, as host:port.
    #[arg(required = true, value_delimiter = ',')]
    members: Vec<PeerName>,
    /// Join token from `init` or `token create`. Other users of this host can see it in the process list.
    #[arg(long, required_unless_present = "token_file", conflicts_with = "token_file")]
    token: Option<String>,
    /// Read the join token from this file, or with `-` from standard input.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Address at which members reach this node [default: this host's IP address, the first member's port].
    #[arg(long, value_parser = parse_reachable_address)]
    address: Option<PeerName>,
    /// ID of the node to replace, if it lost its disk and had another address.
    #[arg(long, value_name = "NODE")]
    replace: Option<u64>,
    /// Join as a standby learner, which does not vote.
    #[arg(long)]
    learner: bool,
    /// Do not check that the cluster reaches the address, because the node will run somewhere else.
    #[arg(long)]
    no_verify: bool,
    /// Fail if the node has not joined within this time.
    #[arg(long, default_value = "1m", value_parser = values::duration, value_name = "TIME")]
    timeout: Duration,
    #[command(flatten)]
    target: SetupOptions,
}

/// Options of `run` for unattended setup.
#[derive(clap::Args)]
pub struct UnattendedOptions {
    /// If the node is not set up yet, first join through these members, or wait for `init`.
    #[arg(long, value_name = "MEMBERS", value_delimiter = ',', requires_all = ["token_file", "address"])]
    join: Vec<PeerName>,
    /// With --join: file that contains the join token. It can appear or change later.
    #[arg(long, value_name = "FILE", requires = "join")]
    token_file: Option<PathBuf>,
    /// With --join: address at which members reach this node.
    #[arg(long, requires = "join", value_parser = parse_reachable_address)]
    address: Option<PeerName>,
    /// With --join: `metrics_address` for a newly written configuration file.
    #[arg(long, value_name = "ADDRESS", requires = "join")]
    metrics: Option<SocketAddr>,
    /// With --join: failure domain of the node.
    #[arg(long, requires = "join")]
    rack: Option<String>,
    /// With --join: join as a standby learner.
    #[arg(long, requires = "join")]
    learner: bool,
}

pub fn parse_reachable_address(text: &str) -> Result<PeerName, String> {
    let address = text.parse::<PeerName>().map_err(|error| error.to_string())?;
    config::check_address(&address)?;
    Ok(address)
}

pub async fn init(options: &InitOptions) -> Result<(), Failure> {
    let InitOptions { cluster, address, reuse_ca, target: setup } = options;
    setup.check_metrics_address()?;
    let is_learner = false;
    let folder = setup.open_folder(is_learner)?;
    let folder = if *reuse_ca { folder.reusing_authority() } else { folder };
    // To *found* a cluster is to bootstrap it: this writes the CA, the certificates and the configuration file.
    let token = folder.found(cluster, address, &setup.node_options())?;
    check::warn_of_problems(&folder.file()).await;
    println!("this is node 1 of cluster {cluster}. Start it:\n\n  {}\n", run_command(&folder));
    println!("If your application embeds the node, start it with {} instead.\n", folder.file().display());
    println!(
        "On up to 10 other hosts, within an hour:\n\n  rivven-cluster join {address} --token {token}\n  rivven-cluster run\n"
    );
    println!(
        "Back up {}: no node can join without the CA key in it.",
        folder.file().with_file_name("authority").display()
    );
    Ok(())
}

pub async fn join(options: &JoinOptions) -> Result<(), Failure> {
    let token = match &options.token_file {
        Some(token_file) => read_token(token_file)?,
        // Clap requires `--token` if `--token-file` is absent.
        None => options.token.as_deref().unwrap_or_default().parse::<JoinToken>()?,
    };
    let setup = &options.target;
    let will_run_here = !options.no_verify;
    if will_run_here {
        setup.check_metrics_address()?;
    }
    let folder = setup.open_folder(options.learner)?;
    let address = choose_advertise_address(options, &folder)?;
    let mut join_config = JoinConfig::new(token, options.members.clone(), address);
    join_config.replaces = options.replace.map(connection::to_node_id).transpose()?;
    join_config.timeout = options.timeout;
    join_config.verifies_address = will_run_here;
    let member_addresses: Vec<&str> = options.members.iter().map(PeerName::as_str).collect();
    let wait_description = format!("the cluster at {} to admit this node", member_addresses.join(", "));
    let node_options = setup.node_options();
    let joined =
        with_wait_notice(&wait_description, folder.ensure_member(&join_config, &node_options)).await?;
    if will_run_here {
        check::warn_of_problems(&folder.file()).await;
    }
    println!(
        "this is node {}, at {}. Start it:\n\n  {}\n",
        joined.node(),
        join_config.address,
        run_command(&folder)
    );
    println!("If your application embeds the node, start it with {} instead.", folder.file().display());
    for note in join_notes(&joined) {
        println!("{note}");
    }
    Ok(())
}

/// Returns `--address`, or else the address in an existing configuration file, or else one that routes to a member.
fn choose_advertise_address(options: &JoinOptions, folder: &NodeFolder) -> Result<PeerName, Failure> {
    if let Some(address) = &options.address {
        return Ok(address.clone());
    }
    if let Ok(node_file) = NodeFile::read(&folder.file()) {
        return Ok(node_file.runnable.advertise_address);
    }
    let local_address = options.members.iter().find_map(local_address_towards);
    local_address
        .ok_or_else(|| Failure("no route to any member: check their names, or use --address".to_owned()))
}

/// Returns lines that say what a join has done besides setting up the node.
fn join_notes(joined: &Joined) -> Vec<String> {
    match joined {
        Joined::Admitted {
            is_inspected: is_address_checked,
            replaces: replaced_node,
            silent_voters,
            kept: kept_paths,
            ..
        } => {
            let replacement_note = match replaced_node {
                Some(replaced_node) => Some(format!(
                    "It replaces node {replaced_node}, which is removed when this node has caught up."
                )),
                None if !*is_address_checked => Some(
                    "The member is older than 0.1.3, so it has not checked the address; see `member list`."
                        .to_owned(),
                ),
                // No voter is unreachable and no former node has left files, so the operator expects no replacement.
                None if silent_voters.is_empty() && kept_paths.is_empty() => None,
                None => Some("It replaces no member.".to_owned()),
            };
            let mut lines = Vec::from_iter(replacement_note);
            if replaced_node.is_none() {
                for voter in silent_voters {
                    lines.push(format!("Voter {voter} does not answer. If this node is its replacement, run `join` again with --replace {voter} before it starts, or `member remove {voter}` afterwards."));
                }
            }
            for path in kept_paths {
                lines.push(format!("Files of the former node are kept in {}.", path.display()));
            }
            lines
        }
        Joined::Unconfirmed(_, reason) => {
            vec![format!("Nothing was changed, and the cluster has not confirmed this node: {reason}.")]
        }
        Joined::Member(_) => vec!["It is a member already, so nothing was changed.".to_owned()],
        // `Joined` is not exhaustive.
        _ => Vec::new(),
    }
}

impl UnattendedOptions {
    /// Waits until there is no [`HOLD_FILE`] and, with `--join`, until the node is set up and can start.
    ///
    /// If the hold file appears during the join, the join is canceled, and repeated after that file is deleted.
    pub async fn wait_until_startable(&self, config_path: &Path) -> Result<(), Failure> {
        let hold_path = config_path.with_file_name(HOLD_FILE);
        loop {
            if hold_path.exists() {
                tracing::warn!("the node does not start until {} is deleted", hold_path.display());
                wait_until(|| !hold_path.exists()).await;
            }
            tokio::select! {
                biased;
                // The next iteration waits until the hold file is deleted.
                () = wait_until(|| hold_path.exists()) => {}
                join_result = self.join_until_set_up(config_path) => {
                    if !hold_path.exists() {
                        return join_result;
                    }
                }
            }
        }
    }

    /// Retries the join until the node with the configuration file at `config_path` is set up. Does nothing without `--join`.
    async fn join_until_set_up(&self, config_path: &Path) -> Result<(), Failure> {
        // Clap requires both of these options with `--join`, and rejects them without it.
        let Some(token_file) = &self.token_file else { return Ok(()) };
        let Some(address) = &self.address else { return Ok(()) };
        let folder = with_rack_and_role(
            NodeFolder::open(file::directory_of(config_path)?)?,
            self.rack.as_ref(),
            self.learner,
        );
        let seed_members = &self.join;
        let node_options = NodeOptions { metrics_address: self.metrics };
        let mut last_reported_error = None;
        while !matches!(folder.confirmed_state(seed_members).await?, FolderState::Ready(_)) {
            let file_content_before = std::fs::read(config_path).ok();
            let attempt = async {
                let join_config =
                    JoinConfig::new(read_token(token_file)?, seed_members.clone(), address.clone());
                folder.ensure_member(&join_config, &node_options).await.map_err(Failure::from)
            };
            // `init` or `restore` may set the directory up meanwhile, which cancels the attempt.
            let has_file_changed = || std::fs::read(config_path).ok() != file_content_before;
            let outcome = tokio::select! {
                biased;
                outcome = attempt => outcome,
                () = wait_until(has_file_changed) => continue,
            };
            match outcome {
                Ok(joined) => {
                    for note in join_notes(&joined) {
                        tracing::warn!("{note}");
                    }
                    return Ok(());
                }
                Err(failure) => {
                    // An error is logged only if it differs from the previous one.
                    let Failure(message) = &failure;
                    if last_reported_error.as_ref() != Some(message) {
                        tracing::warn!(
                            "waiting for `init`, or for a token that the cluster accepts: {failure}"
                        );
                        last_reported_error = Some(message.clone());
                    }
                }
            }
            sleep(RETRY_INTERVAL).await;
        }
        if let Ok(node_file) = NodeFile::read(config_path) {
            self.warn_of_ignored_flags(&node_file, address);
        }
        // A mismatch is only a warning: after `init`, the token file may hold a token of the previous cluster until this
        // node can create a new one.
        if let Ok(token) = read_token(token_file)
            && let Err(mismatch) = folder.check_token(&token)
        {
            tracing::warn!(
                "the node starts in its own cluster, and ignores {}: {mismatch}",
                token_file.display()
            );
        }
        Ok(())
    }

    /// Warns of the flags that differ from the file of a node that is set up already.
    fn warn_of_ignored_flags(&self, node_file: &NodeFile, address: &PeerName) {
        let config_path = node_file.path.display();
        let settings = &node_file.settings;
        let stored_address = &node_file.runnable.advertise_address;
        if stored_address != address {
            tracing::warn!(
                "the node keeps its address {stored_address}; to use {address}, change advertise_address in {config_path}"
            );
        }
        if self.rack.is_some() && self.rack != settings.rack {
            tracing::warn!("--rack applies only while a node is set up; change rack in {config_path}");
        }
        if self.metrics.is_some() && self.metrics != settings.metrics_address {
            tracing::warn!(
                "--metrics applies only while a node is set up; change metrics_address in {config_path}"
            );
        }
        if self.learner && settings.votes {
            tracing::warn!(
                "--learner applies only while a node is set up; if this node votes, use `rivven-cluster member demote`"
            );
        }
    }
}

async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(FILE_POLL_INTERVAL).await;
    }
}

/// Reads a join token from a file, or from standard input if the path is `-`. The error names the path.
fn read_token(path: &Path) -> Result<JoinToken, Failure> {
    let read_and_parse = || -> Result<JoinToken, Failure> {
        let bytes = if path == Path::new("-") {
            let mut bytes = Vec::new();
            std::io::stdin().read_to_end(&mut bytes)?;
            bytes
        } else {
            std::fs::read(path)?
        };
        let text = config::decode(&bytes)?;
        if text.trim().is_empty() {
            return Err(Failure("it is empty: put the output of `token create` into it".to_owned()));
        }
        Ok(text.parse()?)
    };
    read_and_parse().map_err(|Failure(problem)| Failure(format!("{}: {problem}", path.display())))
}

/// Returns the local IP address that routes to a member, with that member's port. Sends no packet.
fn local_address_towards(member: &PeerName) -> Option<PeerName> {
    // Prefers IPv4, because `false` sorts first.
    let member_address = member.as_str().to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6)?;
    let unspecified_ip: IpAddr =
        if member_address.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((unspecified_ip, check::ANY_PORT)).ok()?;
    socket.connect(member_address).ok()?;
    let local_ip = socket.local_addr().ok()?.ip();
    SocketAddr::new(local_ip, member_address.port()).to_string().parse().ok()
}

/// Returns the shell command that starts the node.
fn run_command(folder: &NodeFolder) -> String {
    if folder.file() == Path::new(file::default_path()) {
        return "rivven-cluster run".to_owned();
    }
    // Inside single quotes, the shell needs `'\''` for a single quote.
    let escaped_path = folder.file().display().to_string().replace('\'', "'\\''");
    format!("rivven-cluster run --config '{escaped_path}'")
}
