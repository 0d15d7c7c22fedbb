//! The private types that a node works on. Unlike the public ones, they have a variant for each meaning, and may gain variants.
//!
//! ```text
//!   a peer     ─► PeerMessage ───┐
//!   a caller   ─► RemoteRequest ─┤
//!   the driver ─► LocalInput ────┼─► Incoming ─► Node::step
//!   a job      ─► JobResult ─────┘
//! ```
//!
//! The source of an input decides its type, so a caller cannot send what only a job or the driver may. These types have no
//! encoding of their own: [`compat`](super::compat) translates them from and to the public types and the wire.

pub(crate) mod fitness;
pub(crate) mod job;
pub(crate) mod message;
pub(crate) mod request;

use std::sync::Arc;

use self::job::JobResult;
use self::message::PeerMessage;
use self::request::RemoteRequest;
use super::{Caller, Lineage, LinkState};
use crate::application::access::Sender;
use crate::base::id::{NodeId, PeerName, ReadId, RequestId, WriteId};
use crate::base::time::WallSeconds;
use crate::partition::replica::io::Batch;
use crate::partition::upkeep::UpkeepResult;
use crate::swim;

/// A decoded input of a node.
#[derive(Debug)]
pub(crate) enum Incoming {
    Message {
        from: NodeId,
        /// The ID and the generation of the sender's cluster, if the message carries them.
        lineage: Option<Lineage>,
        message: PeerMessage,
    },
    Request {
        id: RequestId,
        from: Requester,
        request: RemoteRequest,
    },
    Local(LocalInput),
    JobDone(JobResult),
}

/// The caller of a request, as far as the driver has identified it.
#[derive(Debug)]
pub(crate) enum Requester {
    /// Only the role is known. If the last [`LocalInput::Sender`] named a sender with this role, that sender is the caller.
    Role(Caller),
    /// The driver has authenticated this sender.
    Named(Arc<Sender>),
}

/// An input that only the node's own driver can produce.
#[derive(Debug)]
pub(crate) enum LocalInput {
    /// The connection to the peer address `name` has come up or gone down.
    Link {
        name: PeerName,
        state: LinkState,
    },
    /// The transport has dropped a message to the given peer.
    Unreachable(NodeId),
    Gossip(swim::Input),
    WallClock(WallSeconds),
    /// Begin a graceful shutdown.
    Leave,
    /// The following requests come from this sender.
    Sender(Arc<Sender>),
    /// The following messages come from a cluster with this lineage. `None` if their sender has not stated one.
    PeerLineage(Option<Lineage>),
    Store(StoreResult),
}

/// The result of an operation of the store.
#[derive(Debug)]
pub(crate) enum StoreResult {
    Written(WriteId),
    WriteFailed {
        id: WriteId,
        reason: String,
    },
    Read {
        reader: Reader,
        batches: Vec<Batch>,
    },
    ReadFailed {
        reader: Reader,
        reason: String,
    },
    SnapshotSaved,
    SnapshotFailed {
        reason: String,
    },
    /// A maintenance task has ended: a step of the scrub, a repair, or a measurement of the free space.
    Upkeep(UpkeepResult),
    /// The disk, which was full, has free space again.
    SpaceFreed,
}

/// The component that has requested a read of records, with the ID that it has given to the read.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Reader {
    /// The partition replicas, for a consumer or a follower.
    Replicas(ReadId),
    /// The repair of damaged records, which numbers its reads consecutively.
    Repair(u64),
}
