//! Restores the backups of the running cluster on a host outside of it, and starts a node there.

use std::collections::BTreeSet;
use std::error::Error;

use rivven_cluster::driver::backup::{Backup, Report};
use rivven_cluster::driver::{SegmentStorage, Storage as _};
use rivven_cluster::node::{Config, Node, Partitioning};
use rivven_cluster::partition::log::{Change, Logs, What};
use rivven_cluster::time::Instant;

use super::World;
use crate::cluster::app::Application;
use crate::cluster::app::recorded::Recorded;
use crate::cluster::checkers::{Restored, Rule};
use crate::cluster::observe::coverage::Mark;
use crate::cluster::storage::folder::SimFolder;
use crate::cluster::world::decay::{SALT, SEGMENT_BYTES, open_from_checkpoint};
use crate::cluster::world::disk::DatabaseDisk;
use crate::cluster::world::hosts::clock::wall_clock_at;

impl<A: Application> World<A> {
    /// Restores the `file` of an online backup, whose command returned `report`, and passes the result to the checkers.
    pub(super) fn check_backup(&mut self, file: &[u8], report: &Report) {
        self.coverage.hit(Mark::BackedUpOnline);
        match self.restore_on_new_host(file, report) {
            Ok(restored) => self.checkers.check_backup(&restored),
            Err(error) => self
                .checkers
                .record_violation(Rule::Survivor, format!("a backup of the cluster is unusable: {error}")),
        }
    }

    /// Restores a backup to empty disks, starts a node on them, and returns what that node has.
    fn restore_on_new_host(&self, file: &[u8], report: &Report) -> Result<Restored, Box<dyn Error>> {
        let owner = &report.contents.owner;
        let folder = SimFolder::default();
        let open_store = |folder| SegmentStorage::open_sized(folder, owner, SALT, SEGMENT_BYTES);
        let mut database_disk = DatabaseDisk::default();
        // Releases are numbered from 1, so their count is the number of the latest.
        let latest_release = self.app.releases();
        let records_commands = false;

        // The restore command.
        let mut machine = Recorded::new(database_disk.open(&self.app, latest_release)?, records_commands);
        let backup = Backup::open(file, owner)?.at(wall_clock_at(self.now)).for_machine(&mut machine)?;
        let last_index = backup.restore_to(&folder.attach(), open_store)?.last;
        drop(machine);

        // The process of the node. `open_store` verifies all records: they must be intact unless the backup has a gap.
        let machine = Recorded::new(database_disk.open(&self.app, latest_release)?, records_commands);
        let mut store = if report.gaps.is_empty() {
            open_store(folder.attach())?
        } else {
            open_from_checkpoint(&folder, owner)?
        };
        let durable = store.recover()?;

        // Copy the records for the checkers. `Restart` creates an empty log at an offset.
        let mut logs = Logs::default();
        for (partition, log) in durable.logs.iter() {
            logs.change(partition, &What::Restart(log.start()));
        }
        store.read_all(&durable.logs, &mut |partition, batch| {
            logs.apply(&Change { partition, what: What::Append(batch) });
            // Continue with the next batch.
            true
        })?;

        let peers = BTreeSet::new();
        let mut config = Config::new(owner.node, "elsewhere:9093".parse()?, peers);
        config.partitioning = Some(Partitioning::default());
        let metadata = Node::start(config, self.seed, durable, machine, Instant::ORIGIN)?.metadata().clone();
        let incomplete_partitions = report.gaps.iter().map(|gap| gap.partition).collect();
        Ok(Restored { node: owner.node, last_index, metadata, logs, incomplete_partitions })
    }
}
