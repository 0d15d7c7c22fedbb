//! Request IDs with a special meaning. The two highest bits of an ID tell who has assigned it.

use crate::base::id::RequestId;

/// Source of a request ID that no driver assigns. Those of drivers are below 2^63.
#[derive(Clone, Copy, Debug)]
pub(in crate::node) enum Origin {
    /// A request of the node to itself, which carries the result of work on another thread.
    Job,
    /// A proposal that another node has forwarded.
    Peer,
}

impl Origin {
    /// Returns the ID with this number, of which the lower 62 bits count.
    pub(in crate::node) fn id(self, number: u64) -> RequestId {
        let tag = match self {
            Origin::Job => 0b10,
            Origin::Peer => 0b11,
        };
        RequestId::new((tag << 62) | (number & (u64::MAX >> 2)))
    }

    /// Returns the number in an ID.
    pub(in crate::node) fn number(id: RequestId) -> u64 {
        id.value() & (u64::MAX >> 2)
    }

    pub(in crate::node) fn has_assigned(self, id: RequestId) -> bool {
        self.id(id.value()) == id
    }
}
