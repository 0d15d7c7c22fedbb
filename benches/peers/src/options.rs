//! The command line, and the workloads and peers that it selects.

use std::path::PathBuf;

use clap::{Parser, Subcommand, ValueEnum, value_parser};

use crate::peers::{Peer, hiqlite};
use crate::workload::{Table, Timing, Workload};

/// Measure rivven-cluster in turn with etcd, ZooKeeper, hiqlite and NATS JetStream, and print tables in Markdown.
///
/// etcd, ZooKeeper and NATS must be installed. For a quick look, pass
/// `--turns 1 --seconds 1 --tables writes-and-reads --without zookeeper,hiqlite`.
#[derive(Parser)]
pub struct Options {
    /// A `rivven-cluster` binary to measure [default: build this repository with the profile `dist`].
    ///
    /// Repeat the option to add a column for each binary. The ratios are those of the first.
    #[arg(long = "program", value_name = "PATH")]
    pub programs: Vec<PathBuf>,
    /// Measure only these tables.
    #[arg(long, value_delimiter = ',', default_value = "writes-and-reads,quiet,records")]
    tables: Vec<Table>,
    /// Leave out these peers.
    #[arg(long, value_name = "PEERS", value_delimiter = ',')]
    without: Vec<Peer>,
    /// Number of times that each system is measured with each workload.
    #[arg(long, default_value_t = 5, value_parser = value_parser!(u32).range(1..=1000))]
    pub turns: u32,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..=3600))]
    seconds: u64,
    /// Warm-up time before each measurement, in seconds.
    #[arg(long, value_name = "SECONDS", default_value_t = 2, value_parser = value_parser!(u64).range(..=3600))]
    warm_up: u64,
    /// Additional load on ZooKeeper before the first turn, in seconds, so that the JVM compiles its code.
    #[arg(long, value_name = "SECONDS", default_value_t = 20, value_parser = value_parser!(u64).range(..=3600))]
    pub jvm_warm_up: u64,
    /// Directory for the nodes' data, which selects the disk [default: the directory of this binary].
    #[arg(long)]
    pub dir: Option<PathBuf>,
    #[command(subcommand)]
    pub command: Option<Command>,
}

#[derive(Subcommand)]
pub enum Command {
    /// Run one node of hiqlite. The benchmark starts three.
    #[command(hide = true)]
    HiqliteNode(hiqlite::NodeOptions),
}

impl Options {
    pub fn tables(&self) -> Vec<Table> {
        Table::value_variants().iter().copied().filter(|table| self.tables.contains(table)).collect()
    }

    pub fn workloads(&self) -> Vec<Workload> {
        self.tables().into_iter().flat_map(Table::workloads).copied().collect()
    }

    /// Returns the peers that have a column in one of the tables.
    pub fn peers(&self) -> Vec<Peer> {
        let workloads = self.workloads();
        let mut peers = Peer::value_variants().to_vec();
        peers.retain(|peer| !self.without.contains(peer));
        peers.retain(|peer| workloads.iter().any(|workload| peer.supports(workload.operation)));
        peers
    }

    pub fn timing(&self) -> Timing {
        Timing { warm_up_seconds: self.warm_up, seconds: self.seconds }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_peers_of_the_selected_tables_are_needed() {
        let peers = |arguments: &str| Options::parse_from(arguments.split(' ')).peers();
        assert_eq!(peers("peers"), Peer::value_variants());
        assert_eq!(peers("peers --tables records"), [Peer::Nats]);
        assert_eq!(peers("peers --tables quiet --without zookeeper,hiqlite"), [Peer::Etcd]);
    }
}
