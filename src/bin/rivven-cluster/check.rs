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
    /// What was found, or what is wrong.
    result: Result<String, String>,
}

impl Finding {
    fn new(subject: String, result: Result<String, String>) -> Finding {
        Finding { subject, result }
    }
}

pub async fn check(options: &Options) -> Result<(), Failure> {
    let node_file = crate::file::read(&options.config)?;
    let credentials = node_file.credentials();
    // A key may have been pasted in place of a path.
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
    match problem_count {
        0 => Ok(()),
        problem_count => Err(Failure(format!("found {}; see above", counted(problem_count, "problem")))),
    }
}

/// Prints the problems that `check` would find for a node that has just been set up.
///
/// They are only warnings, because a port may be freed, or a DNS record created, before the node runs.
pub async fn warn_of_problems(path: &Path) {
    let Ok(node_file) = NodeFile::read(path) else { return };
    let Ok(credentials) = node_file.runnable.tls.files().read() else { return };
    // If DNS is slow, its findings are left out.
    let dns_findings =
        timeout(SLOW_LOOKUP_THRESHOLD, check_dns_names(&node_file, Duration::MAX)).await.unwrap_or_default();
    for Finding { subject, result } in check_host(&node_file, Ok(credentials)).into_iter().chain(dns_findings)
    {
        if let Err(problem) = result {
            eprintln!("warning: {subject}: {problem}");
        }
    }
}

fn check_host(node_file: &NodeFile, credentials: Result<Credentials, NodeFileError>) -> Vec<Finding> {
    let NodeFile { settings, runnable, authority: authority_dir, .. } = node_file;
    let certificate_result = credentials.as_ref().map_err(ToString::to_string).and_then(|credentials| {
        credentials.verify().map_err(|error| error.to_string())?;
        let bootstraps = false;
        let node_builder = prepare(settings.clone(), runnable.clone(), credentials.clone(), bootstraps);
        node_builder.check().map_err(|error| error.to_string())?;
        Ok(credentials.identity().to_string())
    });
    let mut findings =
        vec![Finding::new(redact(&runnable.tls.cert.display().to_string()), certificate_result)];
    let credentials = credentials.ok();
    // Only the certificate tells to which cluster the data must belong.
    let data_state =
        credentials.as_ref().map(|credentials| node_file.data_state(&credentials.identity().cluster));
    let check_port = |address: SocketAddr, bind: fn(SocketAddr) -> std::io::Result<()>| match bind(address) {
        Ok(()) => Ok("available on this host".to_owned()),
        Err(error) if error.kind() == ErrorKind::AddrInUse && data_state == Some(DataState::InUse) => {
            Ok("the node uses it".to_owned())
        }
        Err(error) => Err(format!("cannot listen on this address: {error}")),
    };
    let bind_udp = |address| Environment::system(address).map(drop);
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
        findings.push(Finding::new(
            format!("metrics_address {address}"),
            check_port(address, |address| TcpListener::bind(with_ipv4_fallback(address)).map(drop)),
        ));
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

/// Checks that the node would trust a certificate that the CA in this directory signs.
fn check_authority(directory: &Path, node_credentials: &Credentials) -> Result<(), String> {
    let issued_credentials =
        Authority::read(directory).and_then(|authority| authority.issue(node_credentials.identity().clone()));
    let trust_result =
        issued_credentials.and_then(|issued_credentials| issued_credentials.trusted_by(node_credentials));
    trust_result.map(drop).map_err(|error| error.to_string())
}

/// Replaces `[::]` with `0.0.0.0` on a host without IPv6, where a node accepts `[::]`, too.
fn with_ipv4_fallback(address: SocketAddr) -> SocketAddr {
    let lacks_ipv6 = address.ip() == Ipv6Addr::UNSPECIFIED && UdpSocket::bind((address.ip(), 0)).is_err();
    if lacks_ipv6 { (Ipv4Addr::UNSPECIFIED, address.port()).into() } else { address }
}

/// Checks that this host has the IP address of `address`.
pub fn check_is_local(address: SocketAddr) -> Result<(), String> {
    let bind_result = UdpSocket::bind((with_ipv4_fallback(address).ip(), 0));
    bind_result.map(drop).map_err(|error| format!("cannot listen on this address: {error}"))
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
        DataState::Superseded(superseded) => return Err(superseded.to_string()),
        DataState::Damaged(reason) => {
            return Err(format!(
                "{reason}; a start quarantines this store, and `salvage` reads what is left"
            ));
        }
        DataState::NotJoined => format!("node {node} has run in it, and has not joined a cluster yet"),
        DataState::Member => format!("it contains the data of node {node}"),
        _ => "it is readable".to_owned(),
    };
    check_writable(path).map(|()| description)
}

/// Checks that this user can create the directory, or write to it and to its files.
fn check_writable(path: &Path) -> Result<(), String> {
    let exists = |path: &&Path| path.symlink_metadata().is_ok();
    let nearest_existing = path.ancestors().find(exists).unwrap_or(Path::new("."));
    let mut paths = vec![nearest_existing.to_owned()];
    if let Ok(entries) = std::fs::read_dir(path) {
        for entry in entries.flatten() {
            let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());
            // The marker of `init` and `join`, and the cache of member addresses, need not be writable.
            let is_exempt = ["enrolled", "members"].iter().any(|name| entry.file_name() == *name);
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

async fn check_dns_names(node_file: &NodeFile, time_limit: Duration) -> Vec<Finding> {
    let NodeFile { settings, runnable, .. } = node_file;
    let gossip_seeds = settings.gossip.iter().flat_map(|gossip| &gossip.known_peers);
    let peers = settings.peers.iter().chain(gossip_seeds).map(|peer| (format!("peer {peer}"), peer));
    let advertised_subject = format!("advertise_address {}", runnable.advertise_address);
    let mut names = Vec::new();
    if let Ok(own_address) = node_file.own_address() {
        names.push((advertised_subject.clone(), own_address));
    }
    names.extend(peers);
    let look_up = |name: &PeerName| tokio::spawn(resolve(name.clone(), settings.bind_address, time_limit));
    let lookups: Vec<_> = names.into_iter().map(|(subject, name)| (subject, look_up(name))).collect();
    let mut findings = Vec::new();
    for (subject, lookup) in lookups {
        findings.push(Finding::new(subject, lookup.await.unwrap_or_else(|error| Err(error.to_string()))));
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
    node_file.own_address().map_err(|error| error.to_string())?;
    check_address(address)?;
    let has_remote_peers = !settings.peers.iter().all(PeerName::is_local);
    if address.is_local() && has_remote_peers {
        return Err(
            "other hosts cannot reach this node at a loopback address: use a name or an address of this host"
                .to_owned(),
        );
    }
    let is_remote_ip_address = !address.has_name() && !address.is_local();
    if settings.bind_address.ip().is_loopback() && is_remote_ip_address {
        return Err("the node listens only on a loopback address: change bind_address".to_owned());
    }
    Ok(())
}

/// Resolves a name, and checks that it has an address of a family on which the node listens.
async fn resolve(name: PeerName, bind_address: SocketAddr, time_limit: Duration) -> Result<String, String> {
    let began_at = Instant::now();
    let addresses = timeout(time_limit, SystemResolver.resolve(&name)).await;
    let addresses =
        addresses.map_err(|_| format!("no name server answers within {} s", time_limit.as_secs_f64()))?;
    let addresses = addresses.map_err(|error| format!("DNS lookup failed: {error}"))?;
    let has_usable_family = |address: &SocketAddr| {
        bind_address.ip() == Ipv6Addr::UNSPECIFIED || address.is_ipv4() == bind_address.is_ipv4()
    };
    if !addresses.iter().any(has_usable_family)
        && let Some(first_address) = addresses.first()
    {
        let advice = format!("use bind_address \"[::]:{}\" for both", bind_address.port());
        return Err(format!(
            "{first_address} and bind_address {bind_address} are of different IP versions: {advice}"
        ));
    }
    if addresses.is_empty() {
        return Err("DNS returned no address".to_owned());
    }
    let lookup_time = began_at.elapsed();
    let mut text = addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    if lookup_time > SLOW_LOOKUP_THRESHOLD {
        text += &format!(" (after {} s: is the first name server down?)", lookup_time.as_secs());
    }
    Ok(text)
}
