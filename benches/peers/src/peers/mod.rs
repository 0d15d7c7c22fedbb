//! The other systems: where they are installed, and how they are started and measured.
//!
//! None of them uses TLS, whereas rivven-cluster always does. The module of each peer says what else differs.

mod etcd;
mod etcd_api;
pub mod hiqlite;
mod nats;
mod zookeeper;

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Result, ensure};

use crate::cluster::Cluster;
use crate::load;
use crate::results::Measurement;
use crate::workload::{CONNECTIONS_MAX, Operation, READERS, Timing, WRITERS, Workload};

#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
#[value(rename_all = "lower")]
pub enum Peer {
    Etcd,
    ZooKeeper,
    Hiqlite,
    Nats,
}

impl Peer {
    pub fn supports(self, operation: Operation) -> bool {
        match self {
            Peer::Etcd | Peer::ZooKeeper | Peer::Hiqlite => operation != Operation::Produce,
            Peer::Nats => operation == Operation::Produce,
        }
    }

    /// Returns the program that runs a node, if it is installed.
    pub fn find_launcher(self) -> Option<PathBuf> {
        let candidates = match self {
            Peer::Etcd => etcd::LAUNCHERS,
            Peer::ZooKeeper => zookeeper::LAUNCHERS,
            Peer::Hiqlite => return std::env::current_exe().ok(),
            Peer::Nats => nats::LAUNCHERS,
        };
        candidates.iter().find_map(|candidate| which::which(candidate).ok())
    }

    fn how_to_install(self) -> &'static str {
        match self {
            Peer::Etcd => etcd::HOW_TO_INSTALL,
            Peer::ZooKeeper => zookeeper::HOW_TO_INSTALL,
            Peer::Hiqlite => "it is part of this program, so mount /proc",
            Peer::Nats => nats::HOW_TO_INSTALL,
        }
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Peer::Etcd => "etcd",
            Peer::ZooKeeper => "ZooKeeper",
            Peer::Hiqlite => "hiqlite",
            Peer::Nats => "NATS",
        })
    }
}

/// The program that runs a node of a peer.
#[derive(Debug)]
pub struct Launcher {
    pub peer: Peer,
    path: PathBuf,
}

/// Finds the launcher of each peer. The error names all missing peers at once.
pub fn find_launchers(peers: &[Peer], find: impl Fn(Peer) -> Option<PathBuf>) -> Result<Vec<Launcher>> {
    let mut launchers = Vec::new();
    let mut missing = Vec::new();
    for &peer in peers {
        match find(peer) {
            Some(path) => launchers.push(Launcher { peer, path }),
            None => missing.push(format!(
                "{peer} is missing.\n  To install it: {}\n  To leave it out: --without {}",
                peer.how_to_install(),
                peer.to_string().to_lowercase()
            )),
        }
    }
    ensure!(missing.is_empty(), missing.join("\n"));
    Ok(launchers)
}

/// The cluster of a peer, which has elected its leaders and contains the keys or partitions of the workloads.
pub struct RunningPeer {
    /// The heading of its column, with the version.
    pub name: String,
    clients: Clients,
    cluster: Cluster,
}

/// The clients of etcd and ZooKeeper do not follow the leader, so each measurement connects to the current one.
enum Clients {
    Etcd,
    ZooKeeper,
    Hiqlite(Vec<Arc<hiqlite::Client>>),
    Nats(Vec<Arc<nats::Client>>),
}

impl RunningPeer {
    pub async fn start(launcher: &Launcher, parent: &Path, jvm_warm_up_seconds: u64) -> Result<RunningPeer> {
        let Launcher { peer, path } = launcher;
        let mut cluster = Cluster::start(parent, |node, nodes| match peer {
            Peer::Etcd => Ok(etcd::command(path, node, nodes)),
            Peer::ZooKeeper => zookeeper::command(path, node, nodes),
            Peer::Hiqlite => Ok(hiqlite::command(path, node, nodes)),
            Peer::Nats => nats::command(path, node, nodes),
        })?;
        let version = match peer {
            Peer::Etcd => etcd::prepare(&mut cluster).await?,
            Peer::ZooKeeper => zookeeper::prepare(&mut cluster).await?,
            Peer::Hiqlite => hiqlite::prepare(&mut cluster).await?,
            Peer::Nats => nats::prepare(&mut cluster).await?,
        };
        let clients = match peer {
            Peer::Etcd => Clients::Etcd,
            Peer::ZooKeeper => Clients::ZooKeeper,
            Peer::Hiqlite => Clients::Hiqlite(hiqlite::connect(&cluster.nodes, CONNECTIONS_MAX).await?),
            Peer::Nats => Clients::Nats(nats::connect(&cluster.nodes, CONNECTIONS_MAX).await?),
        };
        let mut running = RunningPeer { name: format!("{peer} {version}"), clients, cluster };
        if *peer == Peer::ZooKeeper && jvm_warm_up_seconds > 0 {
            eprintln!("warming up the JVM for {jvm_warm_up_seconds} s");
            for workload in [READERS, WRITERS] {
                running
                    .measure(
                        workload,
                        Timing { warm_up_seconds: 0, seconds: jvm_warm_up_seconds.div_ceil(2) },
                    )
                    .await?;
            }
        }
        Ok(running)
    }

    pub async fn measure(&mut self, workload: Workload, timing: Timing) -> Result<Measurement> {
        self.cluster.check_running()?;
        let count = workload.connection_count();
        let cluster = &mut self.cluster;
        let outcome = match &self.clients {
            Clients::Etcd => {
                let clients = cluster.wait_until(async |nodes| etcd::connect(nodes, count).await).await?;
                load::measure(cluster, &clients, workload, timing).await
            }
            Clients::ZooKeeper => {
                let clients =
                    cluster.wait_until(async |nodes| zookeeper::connect(nodes, count).await).await?;
                load::measure(cluster, &clients, workload, timing).await
            }
            Clients::Hiqlite(clients) => load::measure(cluster, clients, workload, timing).await,
            Clients::Nats(clients) => load::measure(cluster, clients, workload, timing).await,
        };
        // Two nodes still answer, but their figures are not those of three.
        self.cluster.check_running()?;
        outcome
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum;

    use super::*;

    #[test]
    fn each_missing_peer_is_named_with_its_package_and_the_flag_that_leaves_it_out() {
        let find = |peer| matches!(peer, Peer::Etcd | Peer::Hiqlite).then(PathBuf::new);
        let message = find_launchers(Peer::value_variants(), find).unwrap_err().to_string();
        for expected in
            ["ZooKeeper is missing", "apt install zookeeper", "NATS is missing", "brew install nats-server"]
        {
            assert!(message.contains(expected), "{message}");
        }
        let flags = message.lines().filter_map(|line| line.split_once("--without "));
        let left_out: Vec<Peer> = flags.map(|(_, value)| Peer::from_str(value, false).unwrap()).collect();
        assert_eq!(left_out, [Peer::ZooKeeper, Peer::Nats]);
    }
}
