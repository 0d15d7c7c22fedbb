//! Passes the connections of joining nodes to the task that serves them.
//!
//! Their handshakes go through the same [`Admission`] as all others, and count against the same limits.

use std::sync::Arc;

use quinn::{Connection, Incoming};
use tokio::sync::{mpsc, oneshot};

use super::admission::Admission;
use crate::quic::connection::endpoint::Endpoint;
use crate::quic::connection::socket::canonical_address;

/// Queue of the joining nodes that have completed their handshake.
pub(crate) type JoinQueue = mpsc::Sender<PendingJoiner>;

/// A joining node that waits to be served.
pub(crate) struct PendingJoiner {
    pub(crate) connection: Connection,
    /// The serving task sends on this if the join token is valid. If it drops the sender instead, the connection counts as
    /// a failure against the rate limit of its address.
    pub(crate) token_accepted: oneshot::Sender<()>,
}

/// Completes the handshake of a joining node, queues its connection, and waits until its token is checked.
pub(super) async fn handle_connection(
    incoming: Incoming,
    endpoint: Endpoint,
    admission: Arc<Admission>,
    join_queue: JoinQueue,
) {
    let remote_ip = canonical_address(incoming.remote_address()).ip();
    let make_config = |_expired_holder_slot| endpoint.config_for_joiner();
    let Ok(connection) = admission.complete_handshake_with(incoming, make_config).await else {
        // The label names the step at which the join failed.
        metrics::counter!("rivven_joins_total", "result" => "handshake").increment(1);
        return;
    };
    let (token_accepted, token_accepted_receiver) = oneshot::channel();
    let is_queued = join_queue.try_send(PendingJoiner { connection, token_accepted }).is_ok();
    if !is_queued {
        // A joining node retries if the queue is full.
        return;
    }
    let has_valid_token = token_accepted_receiver.await.is_ok();
    if !has_valid_token {
        admission.record_failure(remote_ip);
    }
}
