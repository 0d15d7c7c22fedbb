//! Changes replication factors, and asks the controller for its *moves*, which are partition reassignments.

use super::PartitionManager;
use crate::base::features::REPLICATION_FACTOR_CHANGES;
use crate::client::{ClientError, PartitionError};
use crate::node::Reply;
use crate::node::protocol::request::NodeRequest;
use crate::partition::controller::MoveList;
use crate::partition::metadata::{FactorChange, Metadata, Refusal};
use crate::partition::planning::AssignError;

impl PartitionManager {
    /// Raises or lowers the replication factor of a topic. Its minimum ISR size stays as it is.
    ///
    /// The controller then adds or removes replicas, while the topic keeps serving. This does not wait for that;
    /// [`moves`](Self::moves) reports the progress.
    ///
    /// # Errors
    ///
    /// Returns [`Refusal::FactorBelowMinInSync`] if `replication_factor` is below the topic's minimum ISR size,
    /// [`AssignError::TooFewNodes`] if the factor would grow beyond the number of nodes, and [`Refusal::FeatureLevelTooLow`]
    /// below feature level 7. Otherwise fails like [`PartitionManager::configure_topic`].
    #[expect(clippy::wildcard_enum_match_arm, reason = "a reply of any other kind is equally wrong")]
    pub async fn set_replication_factor(
        &self,
        topic_name: &str,
        replication_factor: u16,
    ) -> Result<(), PartitionError> {
        let client = self.begin_operation_and_refresh().await?;
        let Some(change) =
            self.with_metadata(|metadata| plan_factor_change(metadata, topic_name, replication_factor))?
        else {
            return Ok(());
        };
        match client.call(NodeRequest::SetReplicationFactor(change).into()).await? {
            // The log entry was applied, but has no effect after a concurrent change of the topic. So the metadata is checked below.
            Reply::Done { .. } => {}
            // The result of a metadata command.
            Reply::Ordered { answer, .. } => match *answer {
                // The version is also stale if this request was sent twice, and the first attempt has succeeded.
                Ok(_) | Err(Refusal::TopicVersionStale { .. }) => {}
                Err(refusal) => return Err(refusal.into()),
            },
            // A node of an earlier release does not know the request, and answers it like a query.
            Reply::Answer { .. } => {
                let current = self.with_metadata(Metadata::feature_level);
                return Err(
                    Refusal::FeatureLevelTooLow { current, needed: REPLICATION_FACTOR_CHANGES }.into()
                );
            }
            other => return Err(ClientError::unexpected_answer(&other).into()),
        }
        // Without fresh metadata, it is unknown whether the change has taken effect.
        self.refresh().await.map_err(|error| ClientError::Unknown(error.to_string()))?;
        self.with_metadata(|metadata| match metadata.topic(change.topic) {
            Some(topic) if topic.spec.replicas == replication_factor => Ok(()),
            Some(topic) => Err(Refusal::TopicVersionStale { current: topic.version }.into()),
            None => Err(PartitionError::TopicUnknown(topic_name.to_owned())),
        })
    }

    /// Returns the moves that are in progress or waiting, automatic ones as well as those of a plan, with their reasons.
    ///
    /// # Errors
    ///
    /// Returns [`ClientError::NotUpgraded`] if the node that answers runs a release before 0.1.5. Otherwise fails like
    /// [`Client::explain`](crate::quic::Client::explain).
    pub async fn moves(&self) -> Result<MoveList, ClientError> {
        let reply = self.client.call(NodeRequest::ListMoves.into()).await?;
        reply
            .decode_node_reply()
            .ok_or_else(|| ClientError::NotUpgraded("it needs release 0.1.5 on all nodes".to_owned()))
    }
}

/// Returns the change that sets the replication factor of a topic, or `None` if the topic already has that factor.
fn plan_factor_change(
    metadata: &Metadata,
    topic_name: &str,
    replication_factor: u16,
) -> Result<Option<FactorChange>, PartitionError> {
    let (topic_id, topic) = metadata
        .topic_named(topic_name)
        .ok_or_else(|| PartitionError::TopicUnknown(topic_name.to_owned()))?;
    let usable_node_count = metadata.nodes().filter(|(_, node)| !node.is_draining).count();
    let current_factor = topic.spec.replicas;
    if replication_factor > current_factor && usize::from(replication_factor) > usable_node_count {
        return Err(
            AssignError::TooFewNodes { replicas: replication_factor, nodes: usable_node_count }.into()
        );
    }
    if replication_factor == current_factor {
        return Ok(None);
    }
    Ok(Some(FactorChange { topic: topic_id, version: topic.version, replicas: replication_factor }))
}
