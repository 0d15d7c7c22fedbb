//! KIP-966, "unclean recovery": the records that may be missing after disks are lost.

use std::collections::BTreeMap;

use rivven_cluster::partition::log::Logs;
use rivven_cluster::primitives::to_usize;

use super::{Committed, Records};

impl Records {
    /// Records that the cluster continues with `node` alone. The committed records that it has must stay; the others
    /// are lost.
    pub fn continues_alone(&mut self, node: u64, logs: &Logs<()>) {
        for (id, committed) in &mut self.committed {
            let log = logs.get(*id);
            if !log.is_some_and(|log| committed.keep_what_is_in(log)) {
                self.has_lost.insert(*id);
            }
            if log.is_none() {
                *committed = Committed::default();
            }
        }
        // A partition that was added after the backup can be added again. It then starts at the first epoch again.
        self.written.retain(|(id, _, _), _| logs.get(*id).is_some());
        self.founded.retain(|(id, _, _), _| logs.get(*id).is_some());
        self.logs = BTreeMap::from([(node, logs.clone())]);
        self.judged.clear();
        self.checked.clear();
        self.dropped.clear();
        self.leads.clear();
        self.told.clear();
    }

    /// Records that all replicas are in sync, so that the earlier losses of disks no longer count.
    pub fn note_whole(&mut self) {
        self.lost.clear();
    }

    /// Records that the disk of `node` was emptied. A partition that has lost `min_in_sync` disks is no longer
    /// checked, since they may have held the only copies of a record.
    pub fn emptied(&mut self, node: u64) {
        let logs = self.logs.remove(&node).unwrap_or_default();
        for (partition, _) in logs.iter() {
            self.ever_lost.insert(partition);
            let lost = self.lost.entry(partition).or_default();
            *lost += 1;
            let survives = self.minimum.get(&partition).copied().unwrap_or(1);
            if to_usize(*lost) >= survives {
                self.given_up.insert(partition);
            }
        }
    }
}
