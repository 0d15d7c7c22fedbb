//! KIP-966, "unclean recovery": the records that may be missing after an unclean election or a recovery.

use rivven_cluster::id::PartitionId;
use rivven_cluster::partition::log::Logs;
use rivven_cluster::partition::replica::Replica;
use rivven_cluster::sorted_map::SortedMap;

use super::{Committed, Records, Starts, places};

impl Records {
    /// Returns whether a replica is judged. After an unclean election, it must have learned of that, and be in sync again.
    ///
    /// The first check of the winner moves the baseline.
    pub(super) fn follows_baseline(&mut self, node: u64, id: PartitionId, replica: &Replica) -> bool {
        let record = &replica.view().partition;
        let is_later = |epoch: &_| self.baselines.get(&id).is_none_or(|last| last < epoch);
        if let Some(epoch) = replica.leads().filter(is_later)
            && record.is_recovering
        {
            self.baselines.insert(id, epoch);
            self.rebase(node, id, replica);
        }
        let is_in_sync = record.in_sync.iter().any(|member| member.value() == node);
        let follows = self.baselines.get(&id).is_none_or(|epoch| *epoch <= record.leader_epoch && is_in_sync);
        if !follows {
            self.forget_checks(node, id);
        }
        follows
    }

    /// Discards the committed records that the winner of an unclean election lacks.
    fn rebase(&mut self, node: u64, id: PartitionId, winner: &Replica) {
        let log = winner.log();
        let has = self.log(node, id).map(places);
        let committed = self.committed.entry(id).or_default();
        let starts = self.starts.get(&id).copied().unwrap_or_default();
        self.superseded.push((id, committed.clone(), starts.ordered));
        let mut end = log.start;
        committed.batches.retain(|first, (place, _)| {
            let after = first.plus(place.count.into());
            let is_kept = *first <= end
                && after <= log.durable
                && has.as_ref().and_then(|has| has.get(first)) == Some(place);
            if is_kept {
                end = after;
            }
            is_kept
        });
        committed.stamps.retain(|_, first| (log.start..end).contains(first));
        committed.values.retain(|_, offset| (log.start..end).contains(offset));
        committed.numbers.clear();
        committed.end = end;
        // Other replicas may have deleted the records that they share with the winner.
        let ordered = self.trimmed.get(&id).map_or(log.start, |trimmed| end.min(*trimmed).max(log.start));
        self.starts.insert(id, Starts { ordered, ..Starts::default() });
        self.owed.ends.remove(&id);
        for node in Vec::from_iter(self.logs.keys().copied()) {
            self.forget_checks(node, id);
        }
    }

    fn forget_checks(&mut self, node: u64, id: PartitionId) {
        self.judged.remove(&(node, id));
        self.checked.remove(&(node, id));
        self.dropped.remove(&(node, id));
        self.leads.remove(&(node, id));
    }

    /// Records that the cluster continues with `node` alone. The committed records that it has must stay; the others
    /// are lost.
    pub fn continues_alone(&mut self, node: u64, logs: &Logs<()>) {
        for (id, committed) in &mut self.committed {
            let log = logs.get(*id);
            let is_complete = match log {
                Some(log) => committed.keep_what_is_in(log),
                None => false,
            };
            if !is_complete {
                self.has_lost.insert(*id);
            }
            if log.is_none() {
                *committed = Committed::default();
            }
        }
        // A partition that was added after the backup can be added again. It then starts at the first epoch again.
        self.written.retain(|(id, _, _), _| logs.get(*id).is_some());
        self.founded.retain(|(id, _, _), _| logs.get(*id).is_some());
        self.logs = SortedMap::from([(node, logs.clone().without_tombstones())]);
        self.announced.clear();
        self.undo_unclean_elections(logs);
        self.baselines.clear();
        for starts in self.starts.values_mut() {
            starts.acknowledged = Default::default();
        }
        self.judged.clear();
        self.checked.clear();
        self.dropped.clear();
        self.leads.clear();
        self.told.clear();
    }

    /// Brings back the committed records and the deletions that unclean elections gave up, if the survivor has them.
    fn undo_unclean_elections(&mut self, logs: &Logs<()>) {
        for (id, mut earlier, ordered) in core::mem::take(&mut self.superseded) {
            let Some(log) = logs.get(id) else { continue };
            let starts = self.starts.entry(id).or_default();
            starts.ordered = log.start().min(ordered).max(starts.ordered);
            let is_complete = earlier.keep_what_is_in(log);
            let committed = self.committed.entry(id).or_default();
            if committed.end < earlier.end {
                let is_replaced =
                    committed.batches.iter().any(|(first, batch)| earlier.batches.get(first) != Some(batch));
                if is_replaced || !is_complete {
                    self.has_lost.insert(id);
                }
                *committed = earlier;
            }
        }
    }

    /// Records that all replicas are in sync, so that the earlier losses of disks no longer count.
    pub fn note_whole(&mut self) {
        self.lost.clear();
    }

    /// Records that the disk of `node` was emptied.
    pub fn emptied(&mut self, node: u64) {
        for (partition, _) in self.logs.remove(&node).unwrap_or_default().iter() {
            self.ever_lost.insert((partition, node));
            self.lost.insert(partition);
        }
    }
}
