//! The types that a node works on. Each variant says what it is, and any of them may grow.
//!
//! ```text
//!   a peer     ─► PeerMessage ───┐
//!   a caller   ─► RemoteRequest ─┤
//!   the driver ─► LocalInput ────┼─► Incoming ─► Node::step
//!   a job      ─► JobResult ─────┘
//! ```
//!
//! The source of an input decides its type, so a caller cannot send what only a job or the driver may. These types have no
//! encoding of their own: [`compat`](super::compat) translates them from and to the released types and the wire.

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
    /// `lineage` is that of the sender, if the message has it.
    Message {
        from: NodeId,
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
    Named(Arc<Sender>),
}

/// An input that only the node's own driver can produce.
#[derive(Debug)]
pub(crate) enum LocalInput {
    Link {
        name: PeerName,
        state: LinkState,
    },
    /// The transport has dropped a message to this node.
    Unreachable(NodeId),
    Gossip(swim::Input),
    WallClock(WallSeconds),
    /// Begin a graceful shutdown.
    Leave,
    /// The following requests come from this sender.
    Sender(Arc<Sender>),
    /// The senders of the following messages have this lineage, or name none.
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
    Upkeep(UpkeepResult),
    /// The disk, which was full, has free space again.
    SpaceFreed,
}

/// The part that waits for a read of records, with its own number for that read.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Reader {
    Replicas(ReadId),
    Repair(u64),
}
