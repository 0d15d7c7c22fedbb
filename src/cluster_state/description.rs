//! The metadata that a node publishes through SWIM gossip, in addition to its gossip address.

use serde::{Deserialize, Serialize};

use crate::base::codec;
use crate::base::id::PeerName;

/// Format version, the first byte of the encoding. Other versions are rejected.
const FORMAT_VERSION: u8 = 1;

/// The gossip metadata of a node.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Description {
    /// Address at which peers and clients connect to the node.
    pub address: PeerName,
}

impl Description {
    /// Encodes the description.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut bytes = vec![FORMAT_VERSION];
        bytes.extend(codec::encode(self));
        bytes
    }

    /// Decodes the result of [`Description::encode`]. Returns `None` if the bytes are invalid or of another format
    /// version.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Description> {
        let (format, bytes) = bytes.split_first()?;
        if *format != FORMAT_VERSION {
            return None;
        }
        codec::decode(bytes).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn description_round_trips_and_invalid_bytes_are_rejected() {
        let description = Description { address: "node1.example:9093".parse().unwrap() };
        let bytes = description.encode();
        assert_eq!(Description::decode(&bytes), Some(description));
        assert_eq!(Description::decode(&[]), None);
        assert_eq!(Description::decode(&bytes[1..]), None);
        assert_eq!(Description::decode(&bytes[..bytes.len() - 1]), None);
        // An invalid address.
        assert_eq!(Description::decode(&[FORMAT_VERSION, 1, b' ']), None);
    }
}
