//! `run`: runs one node until a signal stops it, or it halts by itself.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use rivven_cluster::config::{GossipSettings, Runnable, Settings};
use rivven_cluster::driver::recorder::{self, Trigger};
use rivven_cluster::driver::{DriverError, Meter};
use rivven_cluster::id::PeerName;
use rivven_cluster::kv::KeyValue;
use rivven_cluster::node::{Config, Gossip, Halt, Limits};
use rivven_cluster::quic::{Credentials, DATAGRAM_MAX, NodeBuilder};
use rivven_cluster::raft::Flow;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::events::{Printer, say};
use crate::file::{files, read, settings};
use crate::lines::{EVENTS, LOG};
use crate::signals::Signals;
use crate::supervisor::Supervisor;
use crate::{Failure, http};

/// Interval between checks for new certificate files.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// Folder for recordings, in the data folder.
const FLIGHTS: &str = "flights";

/// Prints each event as a line, and logs to the standard error (RUST_LOG sets the level). SIGINT, SIGTERM and SIGHUP
/// shut the node down cleanly. An ignored SIGHUP stays ignored, as under `nohup`.
///
/// Exit codes: 0 stopped by a signal or removed, 1 failed, 2 wrong usage, 78 useless to start again before you have corrected
/// what the message names.
#[derive(clap::Args)]
pub struct Options {
    /// The YAML file of the node.
    #[arg(long)]
    config: PathBuf,
    /// Print events as JSON, one object per line.
    #[arg(long)]
    json: bool,
    /// Found a new cluster, although others do not reach this node at its address yet. Only for a node without peers, and
    /// never for one that has lost its disk.
    #[arg(long)]
    found: bool,
}

/// Exit code after which it is useless to start the node again before something is corrected.
const NEEDS_CORRECTION: u8 = 78;

/// Reason why the node does not run, or has stopped by itself.
enum Stop {
    /// Another start can succeed.
    ForNow(Failure),
    /// Another start would fail in the same way.
    ForGood(Failure),
}

impl<E: Into<Failure>> From<E> for Stop {
    fn from(error: E) -> Stop {
        Stop::ForNow(error.into())
    }
}

impl Stop {
    fn new(error: &impl std::fmt::Display, needs_correction: bool) -> Stop {
        let failure = Failure(error.to_string());
        if needs_correction { Stop::ForGood(failure) } else { Stop::ForNow(failure) }
    }
}

pub async fn run(options: &Options) -> Result<ExitCode, Failure> {
    match run_node(options).await {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(Stop::ForNow(failure)) => Err(failure),
        Err(Stop::ForGood(failure)) => {
            LOG.say(format!("error: {failure}\n").into_bytes());
            Ok(ExitCode::from(NEEDS_CORRECTION))
        }
    }
}

async fn run_node(options: &Options) -> Result<(), Stop> {
    EVENTS.start(&std::io::stdout())?;
    let (settings, runnable) = settings(&options.config).map_err(Stop::ForGood)?;
    let files = files(&runnable.tls);
    let credentials = read(&options.config, &settings, &files)?;
    if let Err(error) = credentials.verify() {
        // The node starts all the same: it uses new files as soon as they are there.
        tracing::error!("no peer accepts the certificate of this node: {error}");
    }
    let metrics_address = settings.metrics_address;
    let launch = prepare(settings, runnable, credentials, options.found);
    let mut stops =
        Signals::listen(&[SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()])?;
    let asks = signal(SignalKind::user_defined1())?;
    let port = metrics_address.map(http::Port::open).transpose()?;
    let (id, bind, before) = (launch.config.id, launch.bind, launch.credentials.clone());
    let observer = (Printer { json: options.json }, Meter::default());
    let started = launch.start(KeyValue::default(), observer);
    let running = started.map_err(|error| Stop::new(&error, error.needs_correction()))?;
    let handle = running.handle;
    port.map(|port| port.serve(handle.clone())).transpose()?;
    if !options.json {
        say(&format!("node {id} listens on {bind}"));
    }
    let supervisor = Supervisor::connect();
    supervisor.is_running();
    tokio::spawn(running.renewal.follow(files, before, RENEWAL_INTERVAL));
    tokio::spawn(write_flights(asks, running.recorder));
    let mut task = running.task;
    tokio::select! {
        ended = &mut task => return match ended? {
            // The node was removed on request, so this is no failure.
            Err(DriverError::Halted(Halt::Removed)) => Ok(()),
            Err(error) => Err(Stop::new(&error, error.needs_correction())),
            Ok(()) => Ok(()),
        },
        () = supervisor.feed_watchdog() => {}
        _ = stops.next() => {}
    }
    supervisor.is_stopping();
    handle.shutdown().await;
    task.await??;
    if !options.json {
        say(&format!("node {id} has stopped"));
    }
    Ok(())
}

/// Returns everything from which the node of a file is started. With `founds`, a node without peers founds a cluster although
/// it does not reach itself at its own address.
pub fn prepare(
    settings: Settings,
    runnable: Runnable,
    credentials: Credentials,
    founds: bool,
) -> NodeBuilder {
    let bind = settings.bind_address;
    let gossip =
        settings.gossip.map(|given| gossip(given, &runnable.advertise_address, bind.ip(), &credentials));
    let is_stable = founds || !runnable.advertise_address.has_name();
    let address_cache_time = if is_stable { Duration::ZERO } else { Limits::NAME_CACHE_TIME };
    let config = Config {
        id: settings.node_id,
        address: runnable.advertise_address,
        peers: settings.peers,
        timing: settings.timing,
        limits: Limits { address_cache_time, ..settings.limits },
        flow: Flow::default(),
        votes: settings.votes,
        gossip,
        partitioning: settings.partitioning.map(|given| given.node),
    };
    let recorder = settings.recorder.map(|given| recorder::Settings {
        bytes: given.bytes,
        payloads: given.payloads,
        ..recorder::Settings::in_folder(runnable.data_dir.join(FLIGHTS))
    });
    let (data_dir, limits) = (runnable.data_dir, settings.connections);
    NodeBuilder { config, bind, data_dir, credentials, limits, recorder }
}

/// Writes the recording to a file on each SIGUSR1. The log reports the result.
async fn write_flights(mut asks: Signal, recorder: Option<Trigger>) {
    while asks.recv().await.is_some() {
        match &recorder {
            Some(recorder) => drop(recorder.write().await),
            None => {
                tracing::warn!(
                    "ignored SIGUSR1: the configuration file disables the recorder (`recorder: enabled: false`)"
                )
            }
        }
    }
}

/// Returns the gossip configuration: the port of the file, on the host that other nodes dial.
fn gossip(given: GossipSettings, address: &PeerName, bind: IpAddr, credentials: &Credentials) -> Gossip {
    let GossipSettings { bind_port, known_peers, timing, zone } = given;
    let name = address.as_str().rsplit_once(':').map(|(host, _)| format!("{host}:{bind_port}"));
    let address = SocketAddr::new(gossip_ip(address.host(), bind), bind_port);
    let own =
        |peer: &PeerName| name.as_deref() == Some(peer.as_str()) || peer.as_str() == address.to_string();
    let seeds = known_peers.into_iter().filter(|peer| !own(peer)).collect();
    let cluster = credentials.identity().cluster.clone();
    Gossip { cluster, address, seeds, zone, timing, datagram_max: DATAGRAM_MAX }
}

/// Returns the IP address at which other members reach a node, or a wildcard: the node then finds it out while it runs.
///
/// This does not resolve the machine's own name: the result may be an address that only this machine can reach, or the
/// name may not resolve yet.
fn gossip_ip(host: &str, bind: IpAddr) -> IpAddr {
    let listens_there = |ip: &IpAddr| !ip.is_unspecified() && (bind.is_ipv6() || ip.is_ipv4());
    match host.parse::<IpAddr>().ok().filter(listens_there) {
        Some(ip) => ip,
        None if bind.is_loopback() => bind,
        None if bind.is_ipv6() => Ipv6Addr::UNSPECIFIED.into(),
        None => Ipv4Addr::UNSPECIFIED.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_advertises_an_address_that_others_reach_or_finds_one_while_it_runs() {
        for (host, bind, advertised) in [
            ("10.0.0.5", "0.0.0.0", "10.0.0.5"),
            ("203.0.113.7", "10.0.0.5", "203.0.113.7"),
            ("node1", "0.0.0.0", "0.0.0.0"),
            ("node1", "10.0.0.5", "0.0.0.0"),
            ("node1", "::", "::"),
            ("node1", "127.0.0.11", "127.0.0.11"),
            ("2001:db8::1", "0.0.0.0", "0.0.0.0"),
            ("2001:db8::1", "::", "2001:db8::1"),
        ] {
            let ip = gossip_ip(host, bind.parse().unwrap());
            assert_eq!(ip.to_string(), advertised, "{host}, listening on {bind}");
        }
    }
}
