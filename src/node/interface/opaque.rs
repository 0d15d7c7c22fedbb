//! The values that a driver carries over the network without looking inside.

use serde::{Deserialize, Serialize};

use crate::base::codec::{self, CodecError};
use crate::node::{Lane, Message, Reply, Request};

/// Defines an opaque value around the released type that has its bytes.
macro_rules! opaque {
    ($(#[$doc:meta])* $name:ident($released:ident)) => {
        $(#[$doc])*
        ///
        /// It can be a field of a value that [`codec`] encodes.
        #[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
        #[serde(transparent)]
        pub struct $name($released);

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

        impl From<$released> for $name {
            fn from(value: $released) -> $name {
                $name(value)
            }
        }

        impl From<$name> for $released {
            fn from(opaque: $name) -> $released {
                opaque.0
            }
        }
    };
}

opaque! {
    /// A message from one node to another.
    OpaqueMessage(Message)
}

opaque! {
    /// A request to a node. A client creates it from a [`Request`].
    OpaqueRequest(Request)
}

opaque! {
    /// The reply to an [`OpaqueRequest`]. A client converts it into a [`Reply`].
    OpaqueReply(Reply)
}

impl OpaqueMessage {
    /// Returns the traffic class. A transport with one stream for each lane keeps heartbeats from waiting behind snapshots.
    #[must_use]
    pub fn lane(&self) -> Lane {
        self.0.lane()
    }
}
