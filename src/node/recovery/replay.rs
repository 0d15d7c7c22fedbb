//! Replays a log into the cluster state, without the state machine.

use bytes::Bytes;

use super::marks;
use crate::application::state_machine::RestoreError;
use crate::cluster_state::ledger::ClusterState;
use crate::raft::{Content, Entry, Snapshot};

/// Returns the replicated cluster state after these entries. It does not depend on the answers of the state machine.
pub(super) fn replay_cluster_state(
    snapshot: &Snapshot,
    entries: &[Entry],
) -> Result<ClusterState, RestoreError> {
    let (mut cluster_state, _) = ClusterState::restore(&snapshot.state)?;
    for entry in entries {
        if let Content::Change(change) = &entry.content {
            cluster_state.apply_change(change);
        } else if let Some(command) = entry.command() {
            cluster_state.apply(entry.at, command, |_| Bytes::new());
        }
    }
    adopt_restored_copies(&mut cluster_state, entries);
    Ok(cluster_state)
}

/// Applies the entry of [`ForcedRecovery::with_restored_copies`](super::ForcedRecovery::with_restored_copies), if there is one. Only marks can follow it.
pub(super) fn adopt_restored_copies(cluster_state: &mut ClusterState, entries: &[Entry]) {
    if let Some(copies) = marks::decode_all(entries, marks::COPIES_PREFIX).next() {
        cluster_state.adopt_copies(&copies);
    }
}
