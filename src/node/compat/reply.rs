//! The reply to a request for the node itself travels as an answer.

use serde::de::DeserializeOwned;

use super::envelope::{self, Tagged};
use super::grants;
use crate::base::id::LogIndex;
use crate::node::Reply;
use crate::node::protocol::request::NodeReply;

/// Encodes the reply of a node that has applied the log up to an index.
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
        NodeReply::VirtualNodes(count) => envelope::encode(count),
        NodeReply::Moves(moves) => envelope::encode(moves),
        NodeReply::PolicyError(error) => envelope::encode(error),
        NodeReply::Exchanged(exchanged) => return Reply::of_exchanged(exchanged),
    };
    Reply::Answer { applied, answer }
}

impl Reply {
    /// Decodes the value of a [`NodeReply`], or the first one if it has several.
    ///
    /// Returns `None` for any other reply, such as that of a release which does not know the request.
    pub(crate) fn node_answer<T: DeserializeOwned>(&self) -> Option<T> {
        let Reply::Answer { answer, .. } = self else { return None };
        envelope::decode(answer)
    }

    /// Decodes [`NodeReply::Exported`].
    #[cfg(any(test, feature = "storage"))]
    pub(crate) fn exported(&self) -> Option<(crate::node::backup::data::ExportResult, bytes::Bytes)> {
        let Reply::Answer { answer, .. } = self else { return None };
        let (Tagged::Exported(_, result), data) = Tagged::decode_with_data(answer)? else { return None };
        Some((result, data))
    }
}
