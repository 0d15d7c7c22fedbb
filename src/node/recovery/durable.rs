//! The durable state from which a node starts.
//!
//! [`marks`] are special entries at the end of the log. They record a planned recovery, or that the node is superseded.

use super::marks;
use super::replay::{replay_address, replay_cluster_state};
#[cfg(feature = "storage")]
use crate::application::state_machine::StateMachine;
use crate::base::id::{BootId, LogIndex, NodeId, PeerName, WriteId};
use crate::cluster_state::ledger::ClusterState;
use crate::formation;
use crate::node::{StartError, Superseded, WriteBatch};
use crate::partition::log::Logs;
use crate::partition::metadata::Metadata;
use crate::raft::{Entry, HardState, Recovered, Snapshot};

/// ID of a batch that is written while no node runs. It is the only batch, so its ID is the first.
const OFFLINE_WRITE_ID: u64 = 1;

/// The durable state from which a node starts. The default value represents an empty disk.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Durable {
    /// Boot number of the last start.
    pub boot: BootId,
    /// The node's progress in bootstrapping or joining its cluster.
    pub standing: formation::FormationState,
    /// The latest snapshot, or `None` until the node belongs to a cluster.
    pub snapshot: Option<Snapshot>,
    /// The entries after the snapshot.
    pub entries: Vec<Entry>,
    /// Term, vote and commit index.
    pub hard_state: HardState,
    /// The structure of the partition logs, without their records. The node reads records on demand.
    pub logs: Logs<()>,
}

impl Durable {
    /// Returns the batch that writes the founding record into an empty store. It makes `node` the only initial voter of a new
    /// cluster.
    ///
    /// Write it only when you set up a new cluster, never at a start, and then open the store again. See
    /// [`StartOptions::founding`](crate::node::StartOptions::founding).
    #[must_use]
    pub fn founding_record(node: NodeId) -> WriteBatch {
        let initial_voters = formation::VoterSet::new([node].into());
        // A pledge is an irrevocable promise to bootstrap a cluster with exactly these voters.
        let formation_state = initial_voters.map(formation::FormationState::Pledged);
        WriteBatch { id: WriteId::new(OFFLINE_WRITE_ID), standing: formation_state, ..WriteBatch::default() }
    }

    /// Applies a write batch to this state, as a store must.
    ///
    /// A custom driver can recover the state for [`Node::start`](crate::node::Node::start) by applying all durable batches in
    /// order. The records of partitions are not retained: the driver must store them itself to serve
    /// [`Output::Read`](crate::node::Output::Read).
    pub fn apply(&mut self, batch: &WriteBatch) {
        if let Some(boot) = batch.boot {
            self.boot = boot;
        }
        if let Some(formation_state) = &batch.standing {
            self.standing = formation_state.clone();
        }
        // `batch.snapshot` replaces the whole log, and `batch.compact` only the entries that it covers.
        if let Some(snapshot) = &batch.snapshot {
            self.snapshot = Some(snapshot.clone());
            self.entries.clear();
        }
        if let Some(snapshot) = &batch.compact {
            self.snapshot = Some(snapshot.clone());
            self.entries.retain(|entry| entry.at.index > snapshot.at.index);
        }
        if let Some(first_entry) = batch.entries.first() {
            let kept_count = self.entries.partition_point(|entry| entry.at.index < first_entry.at.index);
            self.entries.truncate(kept_count);
            self.entries.extend(batch.entries.iter().cloned());
        }
        if let Some(hard_state) = batch.hard_state {
            self.hard_state = hard_state;
        }
        for change in &batch.logs {
            // This applies the change without keeping its records.
            self.logs.note(change);
        }
    }

    /// Returns the cluster metadata that results from applying all entries, committed or not.
    ///
    /// # Errors
    ///
    /// Fails if the snapshot is missing or cannot be decoded.
    pub fn metadata(&self) -> Result<Metadata, StartError> {
        Ok(self.cluster_state()?.metadata().clone())
    }

    /// Returns the whole state of the cluster after all entries.
    pub(crate) fn cluster_state(&self) -> Result<ClusterState, StartError> {
        let snapshot = self.snapshot.as_ref().ok_or(StartError::SnapshotMissing)?;
        Ok(replay_cluster_state(snapshot, &self.entries)?)
    }

    /// Returns the last address of a member, if the state is readable and has one.
    #[must_use]
    pub fn address_of(&self, node: NodeId) -> Option<PeerName> {
        replay_address(self.snapshot.as_ref()?, &self.entries, node)
    }

    /// Returns the address of each member, skipping the members whose address is unknown.
    #[cfg(feature = "config-base")]
    pub(crate) fn addresses_of(
        &self,
        membership: &crate::raft::Membership,
    ) -> Result<Vec<PeerName>, StartError> {
        let cluster_state = self.cluster_state()?;
        // An initial member that is still alone is not in the member directory yet, but may be registered in the metadata.
        let address_of = |node| {
            let listed_address = cluster_state.directory().find(node).map(|listing| &listing.address);
            let registered_address = || cluster_state.metadata().node(node).map(|record| &record.address);
            listed_address.or_else(registered_address).cloned()
        };
        Ok(membership.members().filter_map(address_of).collect())
    }

    /// Returns the index at which the log continues, if a forced recovery waits for the next start.
    #[must_use]
    pub fn continues_at(&self) -> Option<LogIndex> {
        marks::decode_resume_index(&self.entries)
    }

    /// Returns the reason if a later generation of the cluster has stopped this node.
    #[must_use]
    pub fn superseded(&self) -> Option<Superseded> {
        marks::decode_superseded(&self.entries)
    }

    /// Returns the batch that lets a [superseded](Self::superseded) node start again, or `None` if the node is not superseded.
    ///
    /// The node stops again when it meets the later generation, so stop all nodes of the later generation first.
    ///
    /// The cluster continues below the indexes and the fencing tokens of the later generation. If that generation has served
    /// clients, use [`survive_at`](Self::survive_at) instead, which continues above them.
    #[must_use]
    pub fn resume(&self) -> Option<WriteBatch> {
        let is_superseded = self.superseded().is_some();
        if !is_superseded {
            return None;
        }
        // The last entry marks the node as superseded. A batch can truncate it only by rewriting the entry or the snapshot
        // before it.
        let previous_entry = self.entries.iter().nth_back(1).cloned();
        let snapshot = if previous_entry.is_none() { self.snapshot.clone() } else { None };
        Some(WriteBatch {
            id: WriteId::new(OFFLINE_WRITE_ID),
            snapshot,
            entries: previous_entry.into_iter().collect(),
            ..WriteBatch::default()
        })
    }

    /// Returns whether the snapshot only refers to a [state on disk](crate::state_machine::Stored), instead of containing the state.
    #[must_use]
    pub fn refers_to_database(&self) -> bool {
        let Some(snapshot) = &self.snapshot else { return false };
        let Ok(machine_state) = ClusterState::machine_state_in(&snapshot.state) else { return false };
        crate::application::kv::refers_to_database(machine_state)
    }

    /// Restores the snapshot into a state machine. Returns the last index of the log.
    #[cfg(feature = "storage")]
    pub(crate) fn restore_snapshot(&self, machine: &mut dyn StateMachine) -> Result<LogIndex, StartError> {
        let snapshot = self.snapshot.as_ref().ok_or(StartError::NoMember)?;
        let (cluster_state, machine_state) = ClusterState::restore(&snapshot.state)?;
        machine.restore_as(cluster_state.active_version(), machine_state)?;
        let last_position = self.entries.last().map_or(snapshot.at, |entry| entry.at);
        Ok(last_position.index)
    }

    /// Checks that the state is consistent, that is, that a correct node with this ID could have written it.
    ///
    /// # Errors
    ///
    /// Returns the first inconsistency, which means that the disk has lost or changed synced data.
    pub fn check(&self, node: NodeId) -> Result<(), StartError> {
        let formation_state = &self.standing;
        let is_member = formation_state.cluster().is_some();
        if !is_member {
            return Ok(());
        }
        let snapshot = self.snapshot.clone().ok_or(StartError::SnapshotMissing)?;
        let recovered = Recovered { snapshot, hard_state: self.hard_state, entries: self.entries.clone() };
        Ok(recovered.check(node)?)
    }
}
