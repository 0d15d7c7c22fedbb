//! `check`: checks that a node can run with its configuration file, and prints all settings.

use std::net::{SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rivven_cluster::config::prepare;
use rivven_cluster::driver::{Owner, SegmentStorage, StorageError, SystemFolder};
use rivven_cluster::id::PeerName;
use rivven_cluster::quic::{Resolver as _, SystemResolver};
use tokio::time::timeout;

use crate::Failure;
use crate::file::load;

/// Maximum time to resolve a name. By default, a system waits five seconds for each name server that is down.
const PATIENCE: Duration = Duration::from_secs(20);
/// Time after which the answer can only have come from another name server than the first.
const SLOW: Duration = Duration::from_secs(2);

/// Validate a configuration file and print the effective settings.
///
/// Checks the certificates, the listen addresses, the data directory and the DNS names. The settings go to standard
/// output as YAML, and the result of each check to standard error. The command changes nothing and contacts no node.
#[derive(clap::Args)]
pub struct Options {
    /// Configuration file of the node.
    #[arg(long, value_name = "FILE", default_value = crate::file::DEFAULT)]
    config: PathBuf,
}

pub async fn check(options: &Options) -> Result<(), Failure> {
    let (settings, runnable, credentials) = load(&options.config)?;
    print!("{}", settings.effective());
    let mut problems = 0;
    let mut note = |what: &str, found: Result<String, String>| match found {
        Ok(found) => eprintln!("{what}: {found}"),
        Err(problem) => {
            problems += 1;
            eprintln!("PROBLEM    {what}: {problem}");
        }
    };
    let identity = credentials.identity();
    let launch = prepare(settings.clone(), runnable.clone(), credentials.clone(), false);
    let is_accepted = credentials.verify().map_err(|error| error.to_string());
    let is_valid = launch.check().map_err(|error| error.to_string());
    let certificate = is_accepted.and(is_valid).map(|()| identity.to_string());
    note(&runnable.tls.cert.display().to_string(), certificate);
    note(&format!("bind_address {}", settings.bind_address), can_listen(settings.bind_address));
    if let Some(address) = settings.metrics_address {
        note(&format!("metrics_address {address}"), can_listen(address));
    }
    let owner = Owner { cluster: identity.cluster.clone(), node: settings.node_id };
    note(&format!("data_dir {}", runnable.data_dir.display()), folder(&runnable.data_dir, &owner));
    let gossips_with = settings.gossip.iter().flat_map(|gossip| &gossip.known_peers);
    let peers = settings.peers.iter().chain(gossips_with).map(|peer| (format!("peer {peer}"), peer));
    let own = (format!("advertise_address {}", runnable.advertise_address), &runnable.advertise_address);
    let names = [own].into_iter().chain(peers);
    let lookups: Vec<_> = names.map(|(what, name)| (what, tokio::spawn(resolve(name.clone())))).collect();
    for (what, lookup) in lookups {
        note(&what, lookup.await?);
    }
    if runnable.advertise_address.is_local() && !settings.peers.iter().all(PeerName::is_local) {
        let problem =
            "other hosts cannot reach this node at a loopback address: use a name or an address of this host";
        note(&format!("advertise_address {}", runnable.advertise_address), Err(problem.to_owned()));
    }
    match problems {
        0 => Ok(()),
        1 => Err(Failure("found 1 problem; see above".to_owned())),
        problems => Err(Failure(format!("found {problems} problems; see above"))),
    }
}

/// Checks that this host has the address. Ignores the port, which the node itself may be using.
fn can_listen(address: SocketAddr) -> Result<String, String> {
    UdpSocket::bind((address.ip(), 0)).map_err(|error| format!("cannot listen on this address: {error}"))?;
    Ok("available on this host".to_owned())
}

/// Checks that the data directory belongs to this node, or is still unused.
fn folder(path: &Path, owner: &Owner) -> Result<String, String> {
    match std::fs::read_dir(path) {
        Ok(mut content) => {
            if content.next().is_none() {
                return Ok("it is empty".to_owned());
            }
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Ok("it will be created".to_owned());
        }
        Err(error) if error.kind() == std::io::ErrorKind::NotADirectory => {
            return Err("it is not a directory".to_owned());
        }
        Err(error) => return Err(error.to_string()),
    }
    match SystemFolder::look(path).and_then(|folder| SegmentStorage::resume(folder, owner, 0, |_| {})) {
        Ok(_) => Ok(format!("it contains the data of node {}", owner.node)),
        // A node that runs is no problem, and neither is damage: the node repairs it when it starts.
        Err(error @ StorageError::InUse { .. }) => Ok(error.to_string()),
        Err(error) if error.needs_correction() => Err(error.to_string()),
        Err(error) => Ok(error.to_string()),
    }
}

async fn resolve(name: PeerName) -> Result<String, String> {
    let began = Instant::now();
    let found = timeout(PATIENCE, SystemResolver.resolve(&name)).await;
    let found = found.map_err(|_| format!("no name server answers within {} s", PATIENCE.as_secs()))?;
    let found = found.map_err(|error| format!("DNS lookup failed: {error}"))?;
    let found: Vec<String> = found.iter().map(ToString::to_string).collect();
    if found.is_empty() {
        return Err("DNS returned no address".to_owned());
    }
    let took = began.elapsed();
    let slow = format!(" (after {} s: is the first name server down?)", took.as_secs());
    Ok(found.join(", ") + if took > SLOW { &slow } else { "" })
}
