//! The unit in which requests reach a node, and their replies return.
//!
//! What one read of a stream delivers is one batch. It takes one item in the node's queue, one reading of the clock and one entry
//! in the table of pending requests. The request of a caller in the same process is a batch of one.

use crate::application::access::Sender;
use crate::node::{Rejection, Reply, Request};

/// Requests of one caller, which the node handles in order.
pub(crate) struct RequestBatch {
    pub(crate) sender: Sender,
    /// The requests. There is at least one.
    pub(crate) requests: Vec<Request>,
    pub(crate) replier: Box<dyn Replier>,
}

/// Receives the replies to a batch. It runs on the node's task, so it must not block.
///
/// It is dropped after the last reply, or earlier if the node stops. It then passes on the replies that it still holds.
pub(crate) trait Replier: Send {
    /// Takes the reply to the request at `index` of the batch. Each request gets at most one, in any order.
    fn reply(&mut self, index: usize, reply: Reply);

    /// Passes on the replies so far, because the others are not ready yet.
    fn flush(&mut self) {}
}

/// The replier of a single request, which passes the reply to a function.
pub(super) struct Callback<F>(Option<F>);

impl<F: FnOnce(Reply) + Send + 'static> Callback<F> {
    pub(super) fn boxed(reply_to: F) -> Box<dyn Replier> {
        Box::new(Callback(Some(reply_to)))
    }
}

impl<F: FnOnce(Reply) + Send> Replier for Callback<F> {
    fn reply(&mut self, _index: usize, reply: Reply) {
        if let Some(reply_to) = self.0.take() {
            reply_to(reply);
        }
    }
}

impl RequestBatch {
    pub(super) fn of_one(
        sender: Sender,
        request: Request,
        reply_to: impl FnOnce(Reply) + Send + 'static,
    ) -> RequestBatch {
        RequestBatch { sender, requests: vec![request], replier: Callback::boxed(reply_to) }
    }

    /// Ends a batch that the node will never handle.
    ///
    /// Proposals and requests to partitions are rejected, so that their callers know that they had no effect. The others are dropped.
    pub(super) fn reject_unhandled(mut self) {
        for (index, request) in self.requests.iter().enumerate() {
            if matches!(request, Request::Propose(_)) || request.is_of_records() {
                self.replier.reply(index, Reply::Rejected(Rejection::Halted));
            }
        }
    }
}
