//! The settings and the disks of a node, which outlive its processes.

use core::time::Duration;
use std::sync::{Arc, Mutex};

use rivven_cluster::driver::{Owner, Storage as _};
use rivven_cluster::id::NodeId;
use rivven_cluster::node::{Config, Durable, Limits, MemoryStorage, Node, StartError, WriteBatch};
use rivven_cluster::primitives::{lock, to_u64};
use rivven_cluster::rng::{Seed, Stream};
use rivven_cluster::state_machine::{CopyMethod, DatabaseError, Stored};
use rivven_cluster::time::Instant;

use super::database::{ChainHistory, RowDatabase};
use super::disk::Disk;
use super::rows::{FIRST_VERSION, InMemoryMachine, Rows};
use crate::components::driver::{self, three_node_ids};
use crate::kit::runtime::choice::pick;

/// Disk space that a node reserves for its database.
pub(super) const RESERVE_BYTES: usize = 16_000;

#[derive(Clone)]
pub(super) struct Host {
    pub(super) id: NodeId,
    pub(super) raft_log: MemoryStorage,
    /// The disk of the database.
    pub(super) disk: Disk,
    /// The hash of all changes up to each log index, shared by the hosts. Each node compares its database with it.
    pub(super) chain_history: ChainHistory,
    /// The highest version of the state machine that the installed binary supports.
    pub(super) version_max: u16,
    pub(super) copy_method: CopyMethod,
    /// Whether the node has a directory for the spool, the file in which a copy of another database arrives.
    pub(super) has_spool_directory: bool,
    /// Whether the checks accept an incomplete database, because the host had a fault or has no spool directory.
    pub(super) may_lack_state: bool,
    /// Whether the host is cut off from the network.
    pub(super) is_isolated: bool,
    /// Unused bytes in the file of the database, so that a copy of that file takes many chunks.
    padding_bytes: usize,
    /// Size up to which the database retains recent changes in its journal.
    journal_bytes: u64,
    /// Bytes per second at which the node fetches a copy of another node's database.
    transfer_rate: u64,
    limits: Limits,
}

impl Host {
    /// Draws the hosts of a cluster.
    pub(super) fn random_hosts(rng: &mut Stream) -> [Host; 3] {
        let history = ChainHistory::default();
        // None, about half or all of the hosts copy their databases as files instead of row by row.
        let file_copy_chance_in_four = *pick(rng, &[0, 0, 0, 2, 4, 4]);
        // Rarely, the file is larger than 1 MiB.
        let padding_bytes = if rng.chance(1, 16) { 1_100_000 } else { *pick(rng, &[0, 70_000, 140_000]) };
        // Frequent snapshots and no retained log entries force a transfer on a node that lags.
        let limits = Limits {
            retained_entries: 0,
            snapshot_entries: rng.between(8, 40),
            snapshot_part_bytes: *pick(rng, &[100, 300, 300, 2000]),
            ..Limits::default()
        };
        three_node_ids().map(|id| {
            let copies_file = rng.chance(file_copy_chance_in_four, 4);
            let has_directory = copies_file || rng.chance(7, 8);
            Host {
                id,
                raft_log: MemoryStorage::default(),
                disk: Disk::default(),
                chain_history: Arc::clone(&history),
                version_max: FIRST_VERSION,
                copy_method: if copies_file { CopyMethod::File } else { CopyMethod::Rows },
                has_spool_directory: has_directory,
                may_lack_state: !has_directory,
                is_isolated: false,
                padding_bytes: if copies_file { padding_bytes } else { 0 },
                journal_bytes: *pick(rng, &[0, 5000, 100_000]),
                transfer_rate: *pick(rng, &[100_000, 1_000_000]),
                limits,
            }
        })
    }

    /// Returns an independent copy of this host as it would be after a crash, with a disk of unlimited size.
    pub(super) fn fork_after_crash(&mut self, rng: &mut Stream) -> Host {
        let mut history = lock(&self.chain_history).clone();
        // After its commit index, the fork may apply other commands than the cluster, so it discards that part of the history.
        let commit_index = self.recover_log().hard_state.commit;
        history.split_off(&commit_index.next());
        let loses_power = rng.chance(1, 2);
        let disk = self.disk.after_crash(loses_power);
        disk.state().capacity_bytes = None;
        Host { disk, chain_history: Arc::new(Mutex::new(history)), ..self.clone() }
    }

    /// Reads the Raft state that a starting node would find.
    pub(super) fn recover_log(&mut self) -> Durable {
        self.raft_log.recover().expect("memory does not fail")
    }

    pub(super) fn write_log(&mut self, batch: &WriteBatch) {
        self.raft_log.write(batch).expect("memory does not fail");
    }

    /// Returns the cluster and the node that a backup of this host belongs to.
    pub(super) fn owner(&self) -> Owner {
        Owner { cluster: "databases".parse().expect("a valid name"), node: self.id }
    }

    pub(super) fn config(&self) -> Config {
        let mut config = driver::node_config(self.id, self.limits);
        config.timing.heartbeat_interval = Duration::from_millis(150);
        config
    }

    pub(super) fn in_memory_machine(&self) -> InMemoryMachine {
        InMemoryMachine { rows: Rows::default(), version_max: self.version_max }
    }

    /// Opens the database, and returns the state machine that keeps its state there.
    pub(super) fn open_database(&self) -> Result<Stored, DatabaseError> {
        let database = RowDatabase {
            disk: self.disk.clone(),
            transaction: self.disk.clone_tables(),
            chain_history: Arc::clone(&self.chain_history),
            version_max: self.version_max,
            copy_method: self.copy_method,
            padding_bytes: self.padding_bytes,
            open_views: Arc::default(),
        };
        // Migrates the state of a node that has so far kept it in memory.
        let import_rows = |database: &mut RowDatabase, in_memory_machine: &InMemoryMachine, version: u16| {
            let rows = &mut database.transaction.rows;
            assert_eq!(rows.summary().effective_version(), version, "an import lacks its schema");
            rows.by_key_mut().extend(in_memory_machine.rows.by_key().clone());
            Ok(())
        };
        let stored = Stored::open_with_import(database, self.in_memory_machine(), import_rows)?
            .journal_bytes(self.journal_bytes)
            .transfer_rate(self.transfer_rate)
            .reserve_bytes(to_u64(RESERVE_BYTES))
            .query_timeout(Duration::from_secs(2));
        Ok(if self.has_spool_directory { stored.folder(self.disk.clone()) } else { stored })
    }

    pub(super) fn start_node(&mut self, rng: &mut Stream, now: Instant) -> Result<Node<Stored>, StartError> {
        let mut node = Node::start(
            self.config(),
            Seed::new(rng.draw()),
            self.recover_log(),
            self.open_database()?,
            now,
        )?;
        // The calls of the state machine become jobs, which the world can delay.
        node.offload();
        Ok(node)
    }
}
