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
use crate::cluster::world::decay::SEGMENT_BYTES;
use crate::cluster::world::disk::DatabaseDisk;
use crate::cluster::world::hosts::clock::wall_at;

impl<A: Application> World<A> {
    /// Restores an online backup, and passes the result to the checkers.
    pub(super) fn check_backup(&mut self, file: &[u8], report: &Report) {
        self.coverage.hit(Mark::BackedUpOnline);
        match self.restore_on_new_host(file, report) {
            Ok(restored) => self.checkers.check_backup(&restored),
            Err(error) => self
                .checkers
                .record_violation(Rule::Survivor, format!("a backup of the cluster is unusable: {error}")),
        }
    }

    fn restore_on_new_host(&self, file: &[u8], report: &Report) -> Result<Restored, Box<dyn Error>> {
        let owner = &report.contents.owner;
        let folder = SimFolder::default();
        let open_store = |folder| SegmentStorage::open_sized(folder, owner, 0, SEGMENT_BYTES);
        let mut database_disk = DatabaseDisk::default();
        let latest_release = self.app.releases();
        let is_recording = false;
        let mut machine = Recorded::new(database_disk.open(&self.app, latest_release)?, is_recording);
        let backup = Backup::open(file, owner)?.at(wall_at(self.now)).for_machine(&mut machine)?;
        let last_index = backup.restore_to(&folder.attach(), open_store)?.last;
        drop(machine);
        let machine = Recorded::new(database_disk.open(&self.app, latest_release)?, is_recording);
        // A node starts without verifying its records. They must be intact unless the backup has reported a gap.
        let mut store = if report.gaps.is_empty() {
            open_store(folder.attach())?
        } else {
            SegmentStorage::resume_sized(folder.attach(), owner, 0, SEGMENT_BYTES, |_| {})?
        };
        let durable = store.recover()?;
        let mut logs = Logs::default();
        for (partition, log) in durable.logs.iter() {
            logs.change(partition, &What::Restart(log.start()));
        }
        store.read_all(&durable.logs, &mut |partition, batch| {
            logs.apply(&Change { partition, what: What::Append(batch) });
            true
        })?;
        let mut config = Config::new(owner.node, "elsewhere:9093".parse()?, BTreeSet::new());
        config.partitioning = Some(Partitioning::default());
        let metadata = Node::start(config, self.seed, durable, machine, Instant::ORIGIN)?.metadata().clone();
        let incomplete_partitions = report.gaps.iter().map(|gap| gap.partition).collect();
        Ok(Restored { node: owner.node, last: last_index, metadata, logs, gaps: incomplete_partitions })
    }
}
