//! The reasons for closing a connection, and their error codes.

use core::time::Duration;

use quinn::{Connection, VarInt};

use super::reason::RejectionCause;
use crate::quic::IdentityError;
use crate::wire::WireError;

/// The reason why an endpoint closes a connection. The peer receives it as an error code and a message.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum CloseReason {
    /// The process is shutting down.
    #[error("the node is shutting down")]
    Shutdown,
    /// The peer's certificate names no node, client or operator.
    #[error(transparent)]
    Nameless(#[from] IdentityError),
    /// The peer's certificate is for another cluster.
    #[error("this is cluster {ours:?}, but the certificate is for {theirs}")]
    OtherCluster {
        /// Name of this cluster.
        ours: String,
        /// The identity in the peer's certificate, which includes its cluster.
        theirs: String,
    },
    /// The peer's certificate contains the ID of this node.
    #[error("the peer's certificate identifies this node itself")]
    OwnIdentity,
    /// The dialled peer is not a node. Contains the identity in its certificate.
    #[error("{0} is not a node")]
    NotANode(String),
    /// The peer's data cannot be decoded.
    #[error("cannot decode the stream: {0}")]
    Wire(#[from] WireError),
    /// The node has reached its limit of client connections, in total or for this address. Connect to another node,
    /// or close connections. Contains the total limit.
    #[error(
        "this node serves {0} clients at most, and the limit or this address's share of it is reached; connect to another node"
    )]
    TooManyClients(usize),
    /// The kind of frame is not allowed in this stream, or on this connection. Contains the name of the kind.
    #[error("a {0} is not allowed in this stream")]
    Misplaced(&'static str),
    /// The peer began a frame and did not finish it within this time.
    #[error("a frame was not completed within {0:?}")]
    Stalled(Duration),
    /// A frame exceeds the maximum size for its sender. Contains that maximum, in bytes.
    #[error("a frame has more than {0} bytes")]
    TooLong(usize),
    /// The node's memory quota had no space for the peer's request within this time.
    #[error("no memory for the request became available within {0:?}")]
    NoRoom(Duration),
    /// The peer did not read a response within this time.
    #[error("an answer was not read within {0:?}")]
    Unread(Duration),
    /// The peer is rejected when it connects, because its certificate is revoked or its CA has expired. Contains the reason.
    #[error("access denied: {0}")]
    Untrusted(String),
    /// While the connection was open, the peer's certificate has expired or was revoked, or its CA was removed. Contains the
    /// reason.
    #[error("access has ended: {0}")]
    NoLongerTrusted(String),
}

impl CloseReason {
    /// Returns the application error code of QUIC's `CONNECTION_CLOSE` frame. The codes are part of the wire protocol.
    pub(in crate::quic) fn code(&self) -> u32 {
        match self {
            CloseReason::Shutdown => 0,
            // `Untrusted` shares this code, because earlier releases already take it to mean that no request was read.
            CloseReason::Nameless(_) | CloseReason::Untrusted(_) => 1,
            CloseReason::OtherCluster { .. } => 2,
            CloseReason::OwnIdentity => 3,
            CloseReason::NotANode(_) => 4,
            CloseReason::Wire(_) => 5,
            CloseReason::Misplaced(_) => 6,
            CloseReason::TooManyClients(_) => 7,
            CloseReason::Stalled(_) => 8,
            CloseReason::Unread(_) => 9,
            CloseReason::TooLong(_) => 10,
            CloseReason::NoRoom(_) => 11,
            CloseReason::NoLongerTrusted(_) => 12,
        }
    }

    /// Returns the category under which the connection is counted as rejected, or `None` if closing it is no rejection.
    pub(in crate::quic) fn rejection_cause(&self) -> Option<RejectionCause> {
        match self {
            CloseReason::Shutdown => None,
            // The certificate names a different kind of peer or another cluster than expected.
            CloseReason::Nameless(_) | CloseReason::OtherCluster { .. } | CloseReason::NotANode(_) => {
                Some(RejectionCause::OtherName)
            }
            CloseReason::Untrusted(_) | CloseReason::NoLongerTrusted(_) => Some(RejectionCause::Untrusted),
            CloseReason::OwnIdentity => Some(RejectionCause::OwnIdentity),
            CloseReason::Wire(_) | CloseReason::Misplaced(_) | CloseReason::TooLong(_) => {
                Some(RejectionCause::InvalidData)
            }
            CloseReason::TooManyClients(_) | CloseReason::NoRoom(_) => Some(RejectionCause::LimitReached),
            CloseReason::Stalled(_) => Some(RejectionCause::FrameStalled),
            CloseReason::Unread(_) => Some(RejectionCause::RepliesUnread),
        }
    }

    /// Closes the connection, and sends the reason to the peer.
    pub(in crate::quic) fn close(&self, connection: &Connection) {
        connection.close(VarInt::from_u32(self.code()), self.to_string().as_bytes());
    }
}
