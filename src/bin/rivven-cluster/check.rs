//! `check`: checks that a node can run with its configuration file, and prints all settings.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rivven_cluster::config::{DataState, NodeFile, NodeFileError, check_address, prepare};
use rivven_cluster::id::PeerName;
use rivven_cluster::node::StartError;
use rivven_cluster::primitives::redact;
use rivven_cluster::quic::{Authority, Credentials, Environment, Resolver as _, SystemResolver};
use rustix::fs::Access;
use tokio::time::timeout;

use crate::output::Failure;
use crate::plural::counted;
use crate::waiting::with_wait_notice;

/// A DNS lookup that takes longer than this suggests that the first name server is down.
const SLOW_LOOKUP_THRESHOLD: Duration = Duration::from_secs(2);
/// Lets the system choose the port.
pub const ANY_PORT: u16 = 0;
/// Files in a data directory that need not be writable: the marker of `init` and `join`, and the cache of member addresses.
const READ_ONLY_FILES_ALLOWED: [&str; 2] = ["enrolled", "members"];

/// Validate a configuration file and print the effective settings.
///
/// Checks the certificates, the ports, the data directory and the DNS names; run it as the node's user. The settings go to
/// standard output as YAML, and the result of each check to standard error. The command changes nothing and contacts no
/// node.
#[derive(clap::Args)]
pub struct Options {
    /// Configuration file of the node [default: $RIVVEN_CONFIG, or rivven/node.yaml].
    #[arg(long, value_name = "FILE", default_value = crate::file::default_path(), hide_default_value = true)]
    config: PathBuf,
    /// Time to wait for DNS. A system usually waits 5 s for each name server that is down.
    #[arg(long, default_value = "20s", value_parser = crate::values::duration, value_name = "TIME")]
    timeout: Duration,
}

/// The result of one check.
struct Finding {
    /// What was checked.
    subject: String,
    /// The text to print: a description if the check has passed, or else the problem.
    result: Result<String, String>,
}

impl Finding {
    fn new(subject: String, result: Result<String, String>) -> Finding {
        Finding { subject, result }
    }
}

pub async fn check(options: &Options) -> Result<(), Failure> {
    let node_file = crate::file::read_node_file(&options.config)?;
    let credentials = node_file.credentials();
    // The effective settings are redacted, because a private key may have been pasted in place of a path.
    for line in node_file.effective().lines() {
        println!("{}", redact(line));
    }
    for warning in node_file.warnings() {
        eprintln!("warning: {warning}");
    }
    let mut problem_count = 0;
    let dns_findings =
        with_wait_notice("DNS to resolve the addresses", check_dns_names(&node_file, options.timeout)).await;
    for Finding { subject, result } in check_host(&node_file, credentials).into_iter().chain(dns_findings) {
        match result {
            Ok(description) => eprintln!("{subject}: {description}"),
            Err(problem) => {
                problem_count += 1;
                eprintln!("PROBLEM    {subject}: {problem}");
            }
        }
    }
    if problem_count > 0 {
        return Err(Failure(format!("found {}; see above", counted(problem_count, "problem"))));
    }
    Ok(())
}

/// Prints the problems that `check` would find for a node that has just been set up.
///
/// They are only warnings, because a port may be freed, or a DNS record created, before the node runs.
pub async fn warn_of_problems(path: &Path) {
    let Ok(node_file) = NodeFile::read(path) else { return };
    let Ok(credentials) = node_file.runnable.tls.files().read() else { return };
    // A lookup that times out would be a problem. So the timeout applies to the whole check, which then has no findings.
    let no_time_limit = Duration::MAX;
    let dns_check = check_dns_names(&node_file, no_time_limit);
    let dns_findings = timeout(SLOW_LOOKUP_THRESHOLD, dns_check).await.unwrap_or_default();
    for Finding { subject, result } in check_host(&node_file, Ok(credentials)).into_iter().chain(dns_findings)
    {
        if let Err(problem) = result {
            eprintln!("warning: {subject}: {problem}");
        }
    }
}

/// Checks the certificate, the ports, the data directory and the CA.
fn check_host(node_file: &NodeFile, credentials: Result<Credentials, NodeFileError>) -> Vec<Finding> {
    // `runnable` has the address and the paths that the node starts with, after defaults are applied.
    let NodeFile { settings, runnable, authority: authority_dir, .. } = node_file;
    let certificate_result = match &credentials {
        Ok(credentials) => check_certificate(node_file, credentials),
        Err(error) => Err(error.to_string()),
    };
    let mut findings =
        vec![Finding::new(redact(&runnable.tls.cert.display().to_string()), certificate_result)];
    let credentials = credentials.ok();
    // The data must belong to the cluster that the certificate names, so its state is unknown without a certificate.
    let data_state =
        credentials.as_ref().map(|credentials| node_file.data_state(&credentials.identity().cluster));
    let check_port = |address: SocketAddr, bind: fn(SocketAddr) -> std::io::Result<()>| match bind(address) {
        Ok(()) => Ok("available on this host".to_owned()),
        Err(error) if error.kind() == ErrorKind::AddrInUse && data_state == Some(DataState::InUse) => {
            Ok("the node uses it".to_owned())
        }
        Err(error) => Err(format!("cannot listen on this address: {error}")),
    };
    findings.push(Finding::new(
        format!("bind_address {}", settings.bind_address),
        check_port(settings.bind_address, bind_udp),
    ));
    if let Some(gossip) = &settings.gossip {
        let address = SocketAddr::new(settings.bind_address.ip(), gossip.bind_port);
        findings.push(Finding::new(
            format!("gossip.bind_port {}", gossip.bind_port),
            check_port(address, bind_udp),
        ));
    }
    if let Some(address) = settings.metrics_address {
        findings.push(Finding::new(format!("metrics_address {address}"), check_port(address, bind_tcp)));
    }
    let data_dir_result = match data_state {
        Some(data_state) => check_data_dir(node_file, &data_state),
        None => check_writable(&runnable.data_dir).map(|()| "this user can write to it".to_owned()),
    };
    findings.push(Finding::new(format!("data_dir {}", runnable.data_dir.display()), data_dir_result));
    if let Some(credentials) = &credentials
        && Authority::exists(authority_dir)
    {
        let result =
            check_authority(authority_dir, credentials).map(|()| "it can sign joining nodes".to_owned());
        findings.push(Finding::new(authority_dir.display().to_string(), result));
    }
    findings
}

/// Checks that the certificate is valid, and that a node accepts it with these settings. Returns its identity.
fn check_certificate(node_file: &NodeFile, credentials: &Credentials) -> Result<String, String> {
    credentials.verify().map_err(|error| error.to_string())?;
    let force_bootstrap = false;
    let node_builder =
        prepare(node_file.settings.clone(), node_file.runnable.clone(), credentials.clone(), force_bootstrap);
    node_builder.check().map_err(|error| error.to_string())?;
    Ok(credentials.identity().to_string())
}

/// Checks that the node would trust a certificate that the CA in this directory signs.
fn check_authority(directory: &Path, node_credentials: &Credentials) -> Result<(), String> {
    let authority = Authority::read(directory).map_err(|error| error.to_string())?;
    let test_credentials =
        authority.issue(node_credentials.identity().clone()).map_err(|error| error.to_string())?;
    // Verifies the new certificate against the CAs that the node trusts.
    test_credentials.trusted_by(node_credentials).map_err(|error| error.to_string())?;
    Ok(())
}

/// Binds a UDP socket as a node does, and closes it again.
fn bind_udp(address: SocketAddr) -> std::io::Result<()> {
    let _environment_with_socket = Environment::system(address)?;
    Ok(())
}

/// Binds a TCP socket, and closes it again.
fn bind_tcp(address: SocketAddr) -> std::io::Result<()> {
    TcpListener::bind(with_ipv4_fallback(address))?;
    Ok(())
}

/// Replaces `[::]` with `0.0.0.0` on a host without IPv6, as a node does.
fn with_ipv4_fallback(address: SocketAddr) -> SocketAddr {
    let lacks_ipv6 =
        address.ip() == Ipv6Addr::UNSPECIFIED && UdpSocket::bind((address.ip(), ANY_PORT)).is_err();
    if lacks_ipv6 { (Ipv4Addr::UNSPECIFIED, address.port()).into() } else { address }
}

/// Checks that this host has the IP address of `address`.
pub fn check_host_has_address(address: SocketAddr) -> Result<(), String> {
    match UdpSocket::bind((with_ipv4_fallback(address).ip(), ANY_PORT)) {
        Ok(_socket) => Ok(()),
        Err(error) => Err(format!("cannot listen on this address: {error}")),
    }
}

fn check_data_dir(node_file: &NodeFile, data_state: &DataState) -> Result<String, String> {
    let path = &node_file.runnable.data_dir;
    let node = node_file.settings.node_id;
    if node_file.has_lost_its_data() {
        return Err(NodeFileError::DataLost(path.clone()).to_string());
    }
    let description = match data_state {
        DataState::InUse => return Ok("it is in use by a running node".to_owned()),
        DataState::Unusable(reason) => return Err(reason.clone()),
        DataState::Removed => return Err(StartError::Removed.to_string()),
        DataState::Empty if path.exists() => "it is empty".to_owned(),
        DataState::Empty => "it will be created".to_owned(),
        // A recovery or restore has replaced the cluster of this node.
        DataState::Superseded(superseded) => return Err(superseded.to_string()),
        DataState::Damaged(reason) => {
            return Err(format!(
                "{reason}; a start quarantines this store, and `salvage` reads what is left"
            ));
        }
        DataState::NotJoined => format!("node {node} has run in it, and has not joined a cluster yet"),
        DataState::Member => format!("it contains the data of node {node}"),
        // `DataState` is non-exhaustive.
        _ => "it is readable".to_owned(),
    };
    check_writable(path)?;
    Ok(description)
}

/// Checks that this user can create the directory, or write to it and to its files.
fn check_writable(directory: &Path) -> Result<(), String> {
    let exists = |path: &&Path| path.symlink_metadata().is_ok();
    // The directory itself, or else the ancestor in which it would be created.
    let nearest_existing = directory.ancestors().find(exists).unwrap_or(Path::new("."));
    let mut paths = vec![nearest_existing.to_owned()];
    if let Ok(entries) = std::fs::read_dir(directory) {
        for entry in entries.flatten() {
            let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
            let is_exempt = READ_ONLY_FILES_ALLOWED.iter().any(|name| entry.file_name() == *name);
            if is_file && !is_exempt {
                paths.push(entry.path());
            }
        }
    }
    for path in paths {
        rustix::fs::access(&path, Access::WRITE_OK)
            .map_err(|error| format!("this user cannot write to {}: {error}", path.display()))?;
    }
    Ok(())
}

/// Resolves the node's own address and those of its peers concurrently, and checks the advertised address.
async fn check_dns_names(node_file: &NodeFile, time_limit: Duration) -> Vec<Finding> {
    let NodeFile { settings, runnable, .. } = node_file;
    let spawn_lookup =
        |name: &PeerName| tokio::spawn(check_resolves(name.clone(), settings.bind_address, time_limit));
    let advertised_subject = format!("advertise_address {}", runnable.advertise_address);
    let mut lookups = Vec::new();
    if let Ok(own_address) = node_file.own_address() {
        lookups.push((advertised_subject.clone(), spawn_lookup(own_address)));
    }
    let gossip_seeds = settings.gossip.iter().flat_map(|gossip| &gossip.known_peers);
    for peer in settings.peers.iter().chain(gossip_seeds) {
        lookups.push((format!("peer {peer}"), spawn_lookup(peer)));
    }
    let mut findings = Vec::new();
    for (subject, lookup) in lookups {
        let result = lookup.await.unwrap_or_else(|join_error| Err(join_error.to_string()));
        findings.push(Finding::new(subject, result));
    }
    if let Err(problem) = check_advertise_address(node_file) {
        findings.push(Finding::new(advertised_subject, Err(problem)));
    }
    findings
}

/// Checks that the peers can reach the node at its advertised address, as far as the configuration tells.
fn check_advertise_address(node_file: &NodeFile) -> Result<(), String> {
    let settings = &node_file.settings;
    let address = &node_file.runnable.advertise_address;
    // Fails if no address is configured, and none can be derived.
    node_file.own_address().map_err(|error| error.to_string())?;
    // Rejects wildcard, multicast and broadcast addresses.
    check_address(address)?;
    let has_remote_peers = !settings.peers.iter().all(PeerName::is_local);
    let advertises_loopback = address.is_local();
    if advertises_loopback && has_remote_peers {
        return Err(
            "other hosts cannot reach this node at a loopback address: use a name or an address of this host"
                .to_owned(),
        );
    }
    let is_dns_name = address.has_name();
    let is_remote_ip_address = !is_dns_name && !advertises_loopback;
    if settings.bind_address.ip().is_loopback() && is_remote_ip_address {
        return Err("the node listens only on a loopback address: change bind_address".to_owned());
    }
    Ok(())
}

/// Resolves a name, and checks that it has an address of a family on which the node listens.
async fn check_resolves(
    name: PeerName,
    bind_address: SocketAddr,
    time_limit: Duration,
) -> Result<String, String> {
    let began_at = Instant::now();
    let addresses = timeout(time_limit, SystemResolver.resolve(&name))
        .await
        .map_err(|_| format!("no name server answers within {} s", time_limit.as_secs_f64()))?
        .map_err(|error| format!("DNS lookup failed: {error}"))?;
    let Some(first_address) = addresses.first() else {
        return Err("DNS returned no address".to_owned());
    };
    let is_dual_stack = bind_address.ip() == Ipv6Addr::UNSPECIFIED;
    let has_usable_family =
        |address: &SocketAddr| is_dual_stack || address.is_ipv4() == bind_address.is_ipv4();
    if !addresses.iter().any(has_usable_family) {
        let advice = format!("use bind_address \"[::]:{}\" for both", bind_address.port());
        return Err(format!(
            "{first_address} and bind_address {bind_address} are of different IP versions: {advice}"
        ));
    }
    let lookup_time = began_at.elapsed();
    let mut text = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    if lookup_time > SLOW_LOOKUP_THRESHOLD {
        text += &format!(" (after {} s: is the first name server down?)", lookup_time.as_secs());
    }
    Ok(text)
}
