//! The values that a driver carries over the network without looking inside.

use serde::{Deserialize, Serialize};

use crate::base::codec::{self, CodecError};
use crate::node::compat::lineage::MessageWithLineage;
use crate::node::{Lane, Message, Reply, Request};

/// Defines `$name` as an opaque wrapper of `$inner`, and a conversion from `$public`, the public type with a compatible encoding.
macro_rules! opaque {
    ($(#[$doc:meta])* $name:ident($inner:ident) from $public:ident) => {
        $(#[$doc])*
        ///
        /// It can be a field of a value that [`codec`] encodes.
        #[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
        #[serde(transparent)]
        pub struct $name(pub(super) $inner);

        impl $name {
            /// Returns the bytes to send. Nodes and clients of other releases can decode them.
            #[must_use]
            pub fn encode(&self) -> Vec<u8> {
                codec::encode(self)
            }

            /// Decodes the result of [`encode`](Self::encode). The bytes need not be trusted.
            ///
            /// # Errors
            ///
            /// Fails if the bytes are malformed. Drop them, or close their connection.
            pub fn decode(bytes: &[u8]) -> Result<$name, CodecError> {
                codec::decode(bytes)
            }
        }

        impl From<$public> for $name {
fn from(value: $public) -> $name {
                $name(value.into())
            }
        }
    };
}

opaque! {
    /// A message from one node to another.
    ///
    /// From feature level 7, it carries the [lineage](crate::node::Lineage) (cluster ID) of its sender. The recipient uses it to
/// distinguish a member from a node of another cluster with the same node ID. A conversion to [`Message`] drops the lineage.
    OpaqueMessage(MessageWithLineage) from Message
}

opaque! {
    /// A request to a node. A client creates it from a [`Request`].
    OpaqueRequest(Request) from Request
}

opaque! {
    /// The reply to an [`OpaqueRequest`]. A client converts it into a [`Reply`].
    OpaqueReply(Reply) from Reply
}

impl OpaqueMessage {
    /// Returns the traffic class. A transport with one stream for each lane keeps heartbeats from waiting behind snapshots.
    #[must_use]
    pub fn lane(&self) -> Lane {
        self.0.message.lane()
    }
}

impl From<OpaqueMessage> for Message {
    fn from(opaque: OpaqueMessage) -> Message {
        opaque.0.message
    }
}

impl From<OpaqueRequest> for Request {
    fn from(opaque: OpaqueRequest) -> Request {
        opaque.0
    }
}

impl From<OpaqueReply> for Reply {
    fn from(opaque: OpaqueReply) -> Reply {
        opaque.0
    }
}
