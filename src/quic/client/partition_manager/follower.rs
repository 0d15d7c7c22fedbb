//! Local copy of the metadata that follows the cluster's log.

use core::time::Duration;
use std::sync::{Arc, RwLock};

use tokio::time::sleep;

use crate::base::id::LogIndex;
use crate::base::primitives::unpoisoned;
use crate::partition::metadata::{Delta, Metadata};
use crate::quic::client::events::Events;
use crate::quic::signal::Signal;
use crate::quic::{Client, Followed};

/// Delay before the client contacts an unreachable cluster again.
pub(super) const PAUSE: Duration = Duration::from_millis(200);

/// A change of the metadata, from [`PartitionManager::subscribe`](crate::PartitionManager::subscribe).
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum MetadataEvent {
    /// The command at this log index made this change.
    Changed(LogIndex, Delta),
    /// The manager fetched a full copy as of this log index, so anything may have changed.
    FetchedAnew(LogIndex),
}

/// Copy of the metadata, and the log index that it corresponds to.
pub(super) struct Copy {
    pub(super) at: LogIndex,
    pub(super) metadata: Metadata,
}

/// Task that keeps the copy up to date.
#[derive(Clone)]
pub(super) struct Follower {
    pub(super) client: Client,
    pub(super) copy: Arc<RwLock<Copy>>,
    pub(super) at: Signal<LogIndex>,
    pub(super) news: Arc<Events<MetadataEvent>>,
}

impl Follower {
    pub(super) async fn run(self) {
        let _ = self.client.unless_closed(self.follow()).await;
        self.news.close();
    }

    async fn follow(&self) {
        loop {
            let after = self.at.get();
            match self.client.watch_metadata(after).await {
                Ok(Some(followed)) => self.execute(followed),
                Ok(None) => match self.client.metadata().await {
                    Ok((at, metadata)) => self.replace(at, metadata),
                    Err(_) => sleep(PAUSE).await,
                },
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    fn execute(&self, Followed { applied, commands }: Followed) {
        let mut copy = unpoisoned(self.copy.write());
        for (index, command) in commands {
            // A node that is behind may return commands that the copy has already applied.
            if index > copy.at {
                let (_, deltas) = copy.metadata.replay(index, &command);
                copy.at = index;
                for delta in deltas {
                    self.news.send(MetadataEvent::Changed(index, delta));
                }
            }
        }
        copy.at = copy.at.max(applied);
        self.at.set(copy.at);
    }

    pub(super) fn replace(&self, at: LogIndex, metadata: Metadata) {
        let mut copy = unpoisoned(self.copy.write());
        if at > copy.at {
            if metadata != copy.metadata {
                self.news.send(MetadataEvent::FetchedAnew(at));
            }
            *copy = Copy { at, metadata };
            self.at.set(at);
        }
    }
}
