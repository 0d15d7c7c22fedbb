//! The index of the partitions that have fewer replicas than their topics ask for.

use std::collections::BTreeSet;

use super::partition::Partition;
use crate::base::id::PartitionId;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Short {
    /// Those without a reassignment.
    pub(super) waiting: BTreeSet<PartitionId>,
    /// Those with one.
    pub(super) moving: BTreeSet<PartitionId>,
}

impl Short {
    /// Updates the index for a partition whose topic asks for `wanted` replicas.
    pub(super) fn note(&mut self, id: PartitionId, partition: &Partition, wanted: u16) {
        self.forget(id);
        let (index, replicas) = match partition.reassignment.as_deref() {
            Some(moves) => (&mut self.moving, &moves.original),
            None => (&mut self.waiting, &partition.replicas),
        };
        index.extend((replicas.len() < usize::from(wanted)).then_some(id));
    }

    pub(super) fn forget(&mut self, id: PartitionId) {
        self.waiting.remove(&id);
        self.moving.remove(&id);
    }
}
