//! Keeps a client's copy of the metadata up to date, by replaying the metadata commands of the Raft log.

use core::time::Duration;
use std::sync::{Arc, OnceLock, RwLock};

use tokio::time::sleep;

use crate::base::features::CONFIGURABLE_RING_SIZE;
use crate::base::id::LogIndex;
use crate::base::primitives::unpoisoned;
use crate::client::ClientError;
use crate::node::protocol::request::NodeRequest;
use crate::partition::metadata::{Delta, Metadata};
use crate::quic::client::events::Events;
use crate::quic::signal::Signal;
use crate::quic::{Client, Followed};

/// Delay before the client contacts an unreachable cluster again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(200);

/// A change of the metadata, from [`PartitionManager::subscribe`](crate::PartitionManager::subscribe).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum MetadataEvent {
    /// The command at this log index made this change.
    Changed(LogIndex, Delta),
    /// The manager fetched a full copy as of this log index, so anything may have changed.
    FetchedAnew(LogIndex),
}

/// The metadata as of the log index `applied_index`.
pub(super) struct MetadataCopy {
    pub(super) applied_index: LogIndex,
    pub(super) metadata: Metadata,
}

/// Who chooses the number of virtual nodes on the hash ring.
pub(super) enum RingSize {
    /// The cluster prescribes it.
    Prescribed { virtual_nodes: u32 },
    /// Each client uses its own setting.
    ChosenByClient,
}

/// Keeps the client's [`MetadataCopy`] up to date. It is not a Raft follower. Clones share all state.
#[derive(Clone)]
pub(super) struct MetadataFollower {
    pub(super) client: Client,
    pub(super) local_copy: Arc<RwLock<MetadataCopy>>,
    /// Unset until [`fetch_ring_size`](Self::fetch_ring_size) has asked the cluster.
    pub(super) ring_size: Arc<OnceLock<RingSize>>,
    /// Mirrors the applied index of `local_copy`, for tasks that wait for it.
    pub(super) applied_index_signal: Signal<LogIndex>,
    pub(super) events: Arc<Events<MetadataEvent>>,
}

impl MetadataFollower {
    /// Updates the copy until the client is closed.
    pub(super) async fn run(self) {
        let _ = self.client.unless_closed(self.follow()).await;
        self.events.close();
    }

    async fn follow(&self) {
        loop {
            if self.fetch_ring_size().await.is_err() {
                sleep(RETRY_DELAY).await;
            }
            match self.client.watch_metadata(self.applied_index_signal.get()).await {
                Ok(Some(changes)) => self.apply_commands(changes),
                // The node no longer has the commands, so a full copy is needed.
                Ok(None) => match self.client.metadata().await {
                    Ok((applied_index, metadata)) => self.replace_local_copy(applied_index, metadata),
                    Err(_) => sleep(RETRY_DELAY).await,
                },
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Asks the cluster for the size of the hash ring, unless it is known.
    ///
    /// Below feature level [`CONFIGURABLE_RING_SIZE`], the size is not final, and this does nothing.
    pub(super) async fn fetch_ring_size(&self) -> Result<(), ClientError> {
        let feature_level = unpoisoned(self.local_copy.read()).metadata.feature_level();
        if self.ring_size.get().is_none() && feature_level >= CONFIGURABLE_RING_SIZE {
            let reply = self.client.call(NodeRequest::VirtualNodes.into()).await?;
            let prescribed_count: Option<u32> =
                reply.decode_node_reply().ok_or_else(|| ClientError::unexpected_answer(&reply))?;
            let ring_size = match prescribed_count {
                Some(virtual_nodes) => RingSize::Prescribed { virtual_nodes },
                None => RingSize::ChosenByClient,
            };
            // The size is final, so it does not matter if it has been set meanwhile.
            let _ = self.ring_size.set(ring_size);
        }
        Ok(())
    }

    /// Returns the number of virtual nodes that the cluster prescribes; `None` if it prescribes none, or has not been asked yet.
    pub(super) fn cluster_virtual_nodes(&self) -> Option<u32> {
        match self.ring_size.get() {
            Some(RingSize::Prescribed { virtual_nodes }) => Some(*virtual_nodes),
            Some(RingSize::ChosenByClient) | None => None,
        }
    }

    fn apply_commands(&self, changes: Followed) {
        let Followed { applied: node_applied_index, commands } = changes;
        let mut local_copy = unpoisoned(self.local_copy.write());
        for (index, command) in commands {
            // A node that is behind may return commands that the copy has already applied.
            if index > local_copy.applied_index {
                let (_outcome, deltas) = local_copy.metadata.replay(index, &command);
                local_copy.applied_index = index;
                for delta in deltas {
                    self.events.send(MetadataEvent::Changed(index, delta));
                }
            }
        }
        // The entries between the last command and the node's applied index do not change the metadata.
        local_copy.applied_index = local_copy.applied_index.max(node_applied_index);
        self.applied_index_signal.set(local_copy.applied_index);
    }

    /// Replaces the local copy with a full one, if that is newer.
    pub(super) fn replace_local_copy(&self, applied_index: LogIndex, metadata: Metadata) {
        let mut local_copy = unpoisoned(self.local_copy.write());
        if applied_index > local_copy.applied_index {
            if metadata != local_copy.metadata {
                self.events.send(MetadataEvent::FetchedAnew(applied_index));
            }
            *local_copy = MetadataCopy { applied_index, metadata };
            self.applied_index_signal.set(applied_index);
        }
    }
}
