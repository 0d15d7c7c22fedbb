//! (Ours) The start of a log is replicated like its end: an acknowledged deletion stays, and only a leader deletes.

use rivven_cluster::id::{Offset, PartitionId};

use super::{Records, ReplicaState, Starts};

impl Records {
    /// Notes the start of a replica that leads, or has led until this step. It reports that start before it has written it.
    pub(super) fn note_start(&mut self, node: u64, id: PartitionId, now: ReplicaState) {
        let led = now.leads.or(self.leads.get(&(node, id)).copied());
        if led.is_none() {
            return;
        }
        let trimmed = self.trimmed.entry(id).or_default();
        *trimmed = now.start.max(*trimmed);
        if self.baselines.get(&id).is_none_or(|baseline| led >= Some(*baseline)) {
            let starts = self.starts.entry(id).or_default();
            starts.ordered = now.start.max(starts.ordered);
        }
    }

    /// Describes what is wrong with the start of a replica that may be elected.
    pub(super) fn wrong_start(&self, id: PartitionId, start: Offset) -> Option<String> {
        let Starts { acknowledged, ordered } = self.starts.get(&id).copied().unwrap_or_default();
        if self.has_old_release {
            None
        } else if start < acknowledged {
            Some(format!("starts at {start}, although the deletion before {acknowledged} is acknowledged"))
        } else {
            (ordered < start)
                .then(|| format!("starts at {start}, although no leader has deleted beyond {ordered}"))
        }
    }
}
