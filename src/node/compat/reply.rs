//! Encodes a [`NodeReply`], the reply to a request for the node itself, as a [`Reply::Answer`] with an [`envelope`].

use serde::de::DeserializeOwned;

use super::envelope::{self, Tagged};
use super::grants;
use crate::base::id::LogIndex;
use crate::node::Reply;
use crate::node::protocol::request::NodeReply;

/// Encodes the reply of a node that has applied the log up to the index `applied`.
pub(in crate::node) fn encode(reply: &NodeReply<'_>, applied: LogIndex) -> Reply {
    let answer = match reply {
        NodeReply::Empty => envelope::encode(&()),
        NodeReply::Health(status, health) => envelope::encode(&(status, health.to_fields())),
        NodeReply::Lineage(lineage) => envelope::encode(lineage),
        NodeReply::Enrollment(response) => envelope::encode(response),
        NodeReply::Exported { export_id, result, data } => {
            Tagged::Exported(*export_id, *result).encode_with_data(data)
        }
        NodeReply::Policy(policy) => grants::encode_policy(policy),
        NodeReply::Access(answer) => grants::encode_answer(answer),
        NodeReply::VirtualNodes(hash_ring_size) => envelope::encode(hash_ring_size),
        NodeReply::Moves(reassignments) => envelope::encode(reassignments),
        NodeReply::PolicyError(error) => envelope::encode(error),
        // The reply to a batch of partition requests uses the field `applied` for another purpose.
        NodeReply::Exchanged(exchange_reply) => return Reply::from_exchange_reply(exchange_reply),
    };
    Reply::Answer { applied, answer }
}

impl Reply {
    /// Decodes the value in an encoded [`NodeReply`]. Trailing bytes are ignored, so `T` may be just the first of several values.
    ///
    /// Returns `None` for any other reply, such as that of a release which does not know the request.
    pub(crate) fn decode_node_reply<T: DeserializeOwned>(&self) -> Option<T> {
        let Reply::Answer { answer, .. } = self else { return None };
        envelope::decode(answer)
    }

    /// Decodes [`NodeReply::Exported`] into its result and the exported bytes.
    #[cfg(any(test, feature = "storage"))]
    pub(crate) fn decode_export_reply(
        &self,
    ) -> Option<(crate::node::backup::data::ExportResult, bytes::Bytes)> {
        let Reply::Answer { answer, .. } = self else { return None };
        let (tagged, data) = Tagged::decode_with_data(answer)?;
        let Tagged::Exported(_export_id, result) = tagged else { return None };
        Some((result, data))
    }
}
