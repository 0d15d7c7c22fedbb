//! Local copy of the metadata that follows the cluster's log.

use core::time::Duration;
use std::sync::{Arc, OnceLock, RwLock};

use tokio::time::sleep;

use crate::base::features::SIZED_RINGS;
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

/// Copy of the metadata, and the log index that it corresponds to.
pub(super) struct MetadataCopy {
    pub(super) applied_index: LogIndex,
    pub(super) metadata: Metadata,
}

/// Task that keeps the copy up to date.
#[derive(Clone)]
pub(super) struct MetadataFollower {
    pub(super) client: Client,
    pub(super) local_copy: Arc<RwLock<MetadataCopy>>,
    /// Virtual nodes of the cluster's ring. It is set once the number is final, and to `None` if each client decides.
    pub(super) virtual_nodes: Arc<OnceLock<Option<u32>>>,
    /// The index of the local copy, for tasks that wait for it.
    pub(super) applied_index_signal: Signal<LogIndex>,
    pub(super) events: Arc<Events<MetadataEvent>>,
}

impl MetadataFollower {
    pub(super) async fn run(self) {
        let _ = self.client.unless_closed(self.follow()).await;
        self.events.close();
    }

    async fn follow(&self) {
        loop {
            if self.fetch_ring_size().await.is_err() {
                sleep(RETRY_DELAY).await;
            }
            let applied_index = self.applied_index_signal.get();
            match self.client.watch_metadata(applied_index).await {
                Ok(Some(followed)) => self.apply_commands(followed),
                // The node no longer has the commands, so a full copy is needed.
                Ok(None) => match self.client.metadata().await {
                    Ok((applied_index, metadata)) => self.replace(applied_index, metadata),
                    Err(_) => sleep(RETRY_DELAY).await,
                },
                Err(_) => sleep(RETRY_DELAY).await,
            }
        }
    }

    /// Asks for the size of the ring, as soon as the feature level makes that final.
    pub(super) async fn fetch_ring_size(&self) -> Result<(), ClientError> {
        let feature_level = unpoisoned(self.local_copy.read()).metadata.feature_level();
        if self.virtual_nodes.get().is_none() && feature_level >= SIZED_RINGS {
            let reply = self.client.call(|| NodeRequest::VirtualNodes.into()).await?;
            let virtual_nodes = reply.node_answer().ok_or_else(|| ClientError::unexpected(&reply))?;
            let _ = self.virtual_nodes.set(virtual_nodes);
        }
        Ok(())
    }

    /// Returns the number of virtual nodes that the cluster prescribes, if it does and the number is known.
    pub(super) fn cluster_virtual_nodes(&self) -> Option<u32> {
        self.virtual_nodes.get().copied().flatten()
    }

    fn apply_commands(&self, followed: Followed) {
        let Followed { applied, commands } = followed;
        let mut local_copy = unpoisoned(self.local_copy.write());
        for (index, command) in commands {
            // A node that is behind may return commands that the copy has already applied.
            if index > local_copy.applied_index {
                let (_, deltas) = local_copy.metadata.replay(index, &command);
                local_copy.applied_index = index;
                for delta in deltas {
                    self.events.send(MetadataEvent::Changed(index, delta));
                }
            }
        }
        local_copy.applied_index = local_copy.applied_index.max(applied);
        self.applied_index_signal.set(local_copy.applied_index);
    }

    /// Replaces the local copy with a full one, if that is newer.
    pub(super) fn replace(&self, applied_index: LogIndex, metadata: Metadata) {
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
