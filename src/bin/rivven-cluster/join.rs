//! `init`, `join` and `run --join`: set up the directory of a node.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use rivven_cluster::config::{self, FolderState, NodeFile, NodeFolder, NodeOptions};
use rivven_cluster::id::{ClusterName, PeerName};
use rivven_cluster::quic::{JoinConfig, JoinToken};
use tokio::time::sleep;

use crate::{Failure, access, file, values};

/// Pause between two attempts of `run --join`.
const PAUSE: Duration = Duration::from_secs(1);

#[derive(clap::Args)]
struct Target {
    /// Directory for the node's configuration file, certificates and data.
    #[arg(long, value_name = "DIR", default_value = "rivven", value_parser = values::created())]
    folder: PathBuf,
    /// Serve metrics, /health and /ready at this IP address and port.
    #[arg(long, value_name = "ADDRESS")]
    metrics: Option<SocketAddr>,
}

impl Target {
    fn open(&self) -> Result<(NodeFolder, NodeOptions), Failure> {
        Ok((NodeFolder::open(&self.folder)?, NodeOptions { metrics_address: self.metrics }))
    }
}

/// Set up the first node of a new cluster.
///
/// Creates a CA, certificates and a configuration file, and prints the `join` command for the other hosts. Start the
/// node with `run`.
#[derive(clap::Args)]
pub struct InitOptions {
    /// Name of the new cluster.
    #[arg(long)]
    cluster: ClusterName,
    /// Address at which other hosts reach this node, as host:port. Gossip uses this UDP port plus 1000.
    #[arg(long, value_parser = reachable)]
    address: PeerName,
    #[command(flatten)]
    target: Target,
}

/// Set up another node with a join token, or replace a node that lost its disk.
///
/// Obtains a node ID and a certificate from the cluster, and writes a configuration file. Start the node with `run`.
#[derive(clap::Args)]
pub struct JoinOptions {
    /// Addresses of running members, as host:port.
    #[arg(required = true, value_delimiter = ',')]
    members: Vec<PeerName>,
    /// Join token from `init` or `token create`. Other users of this host can see it in the process list.
    #[arg(long, required_unless_present = "token_file", conflicts_with = "token_file")]
    token: Option<String>,
    /// Read the join token from this file.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Address at which members reach this node [default: this host's IP address, the first member's port].
    #[arg(long, value_parser = reachable)]
    address: Option<PeerName>,
    /// ID of the node to replace, if it lost its disk and had another address.
    #[arg(long, value_name = "NODE")]
    replace: Option<u64>,
    /// Fail if the node has not joined within this time.
    #[arg(long, default_value = "1m", value_parser = values::duration, value_name = "TIME")]
    timeout: Duration,
    #[command(flatten)]
    target: Target,
}

/// Options of `run` for unattended setup.
#[derive(clap::Args)]
pub struct Unattended {
    /// If the node is not set up yet, first join through these members, or wait for `init`.
    #[arg(long, value_name = "MEMBERS", value_delimiter = ',', requires_all = ["token_file", "address"])]
    join: Vec<PeerName>,
    /// With --join: file that contains the join token. It can appear or change later.
    #[arg(long, value_name = "FILE", requires = "join")]
    token_file: Option<PathBuf>,
    /// With --join: address at which members reach this node.
    #[arg(long, requires = "join", value_parser = reachable)]
    address: Option<PeerName>,
    /// With --join: `metrics_address` for a newly written configuration file.
    #[arg(long, value_name = "ADDRESS", requires = "join")]
    metrics: Option<SocketAddr>,
}

fn reachable(text: &str) -> Result<PeerName, String> {
    let address = text.parse::<PeerName>().map_err(|error| error.to_string())?;
    let is_wildcard = address.host().parse::<IpAddr>().is_ok_and(|ip| ip.is_unspecified());
    if is_wildcard {
        Err("peers cannot connect to a wildcard address: use the name or IP address of this host".to_owned())
    } else {
        Ok(address)
    }
}

pub fn init(options: &InitOptions) -> Result<(), Failure> {
    let (InitOptions { cluster, address, target }, (folder, node)) = (options, options.target.open()?);
    let token = folder.found(cluster, address, &node)?;
    println!("this is node 1 of cluster {cluster}. Start it:\n\n  {}\n", run_command(&folder));
    println!("If your application embeds the node, start it with {} instead.\n", folder.file().display());
    println!(
        "On up to 10 other hosts, within an hour:\n\n  rivven-cluster join {address} --token {token}\n  rivven-cluster run\n"
    );
    println!(
        "Back up {}: no node can join without the CA key in it.",
        target.folder.join("authority").display()
    );
    Ok(())
}

pub async fn join(options: &JoinOptions) -> Result<(), Failure> {
    let token = match &options.token_file {
        Some(path) => read_token(path)?,
        None => options.token.as_deref().unwrap_or_default().parse()?,
    };
    let (folder, node) = options.target.open()?;
    let earlier = || Some(NodeFile::read(&folder.file()).ok()?.runnable.advertise_address);
    let address =
        options.address.clone().or_else(earlier).or_else(|| options.members.iter().find_map(own_address));
    let address = address
        .ok_or_else(|| Failure("no route to any member: check their names, or use --address".to_owned()))?;
    let mut config = JoinConfig::new(token, options.members.clone(), address);
    (config.replaces, config.timeout) = (options.replace.map(access::id).transpose()?, options.timeout);
    let id = folder.join(&config, &node).await?;
    println!(
        "this is node {id}, at {}. Start it:\n\n  {}",
        earlier().unwrap_or(config.address),
        run_command(&folder)
    );
    println!("\nIf your application embeds the node, start it with {} instead.", folder.file().display());
    Ok(())
}

impl Unattended {
    /// Waits until the file belongs to a node that can start. Returns immediately without `--join`.
    pub async fn join(&self, path: &Path) -> Result<(), Failure> {
        let (Some(token_file), Some(address)) = (&self.token_file, &self.address) else { return Ok(()) };
        if !path.ends_with("node.yaml") {
            return Err(Failure(format!(
                "{}: with --join, the file must be named node.yaml",
                path.display()
            )));
        }
        let (folder, mut reported) = (NodeFolder::open(path.parent().unwrap_or(path))?, String::new());
        while !matches!(folder.state()?, FolderState::Ready(_)) {
            let attempt = async {
                let config = JoinConfig::new(read_token(token_file)?, self.join.clone(), address.clone());
                Ok(folder.join(&config, &NodeOptions { metrics_address: self.metrics }).await?)
            };
            if let Err(Failure(obstacle)) = attempt.await {
                if obstacle != reported {
                    tracing::warn!("waiting for `init`, or for a token that the cluster accepts: {obstacle}");
                    reported = obstacle;
                }
                sleep(PAUSE).await;
            }
        }
        // Not an error: after `init`, the file may hold a token of the previous cluster until this node can create a new one.
        if let Ok(Err(mismatch)) = read_token(token_file).map(|token| folder.check_token(&token)) {
            tracing::warn!(
                "the node starts in its own cluster, and ignores {}: {mismatch}",
                token_file.display()
            );
        }
        Ok(())
    }
}

fn read_token(path: &Path) -> Result<JoinToken, Failure> {
    let read = || Ok(config::decode(&std::fs::read(path)?)?.parse()?);
    read().map_err(|Failure(problem)| Failure(format!("{}: {problem}", path.display())))
}

/// Returns the local IP address that routes to a member, with that member's port. Sends no packet.
fn own_address(member: &PeerName) -> Option<PeerName> {
    let member = member.as_str().to_socket_addrs().ok()?.min_by_key(SocketAddr::is_ipv6)?;
    let any: IpAddr =
        if member.is_ipv6() { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(member).ok()?;
    SocketAddr::new(socket.local_addr().ok()?.ip(), member.port()).to_string().parse().ok()
}

fn run_command(folder: &NodeFolder) -> String {
    if folder.file() == Path::new(file::DEFAULT) {
        return "rivven-cluster run".to_owned();
    }
    format!("rivven-cluster run --config '{}'", folder.file().display().to_string().replace('\'', "'\\''"))
}
