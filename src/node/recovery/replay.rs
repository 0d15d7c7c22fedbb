//! Replays a log into the cluster state, without the state machine.

use bytes::Bytes;

use super::marks;
use crate::application::state_machine::RestoreError;
use crate::base::id::{NodeId, PeerName};
use crate::cluster_state::ledger::ClusterState;
use crate::raft::{Content, Entry, Snapshot};

/// Returns the replicated cluster state after these entries. It does not depend on the answers of the state machine.
pub(super) fn replay_cluster_state(
    snapshot: &Snapshot,
    entries: &[Entry],
) -> Result<ClusterState, RestoreError> {
    let (mut cluster_state, _) = ClusterState::restore(&snapshot.state)?;
    for entry in entries {
        apply(&mut cluster_state, entry);
    }
    adopt_restored_copies(&mut cluster_state, entries);
    Ok(cluster_state)
}

/// Returns the last address that the directory had for `node`, even if one of the entries removes that node.
pub(super) fn replay_address(snapshot: &Snapshot, entries: &[Entry], node: NodeId) -> Option<PeerName> {
    let listed_address = |state: &ClusterState| Some(state.directory().find(node)?.address.clone());
    let (mut cluster_state, _) = ClusterState::restore(&snapshot.state).ok()?;
    let mut address = listed_address(&cluster_state);
    for entry in entries {
        apply(&mut cluster_state, entry);
        address = listed_address(&cluster_state).or(address);
    }
    address
}

fn apply(cluster_state: &mut ClusterState, entry: &Entry) {
    if let Content::Change(change) = &entry.content {
        cluster_state.apply_change(change);
    } else if let Some(command) = entry.command() {
        cluster_state.apply(entry.at, command, |_| Bytes::new());
    }
}

/// Applies the entry of [`ForcedRecovery::with_restored_copies`](super::ForcedRecovery::with_restored_copies), if there is one. Only marks can follow it.
pub(super) fn adopt_restored_copies(cluster_state: &mut ClusterState, entries: &[Entry]) {
    if let Some(copies) = marks::decode_all(entries, marks::COPIES_PREFIX).next() {
        cluster_state.adopt_copies(&copies);
    }
}
