//! Passes the connections of joining nodes to the task that serves them, within the limits for all handshakes.

use std::sync::Arc;

use quinn::{Connection, Incoming};
use tokio::sync::{mpsc, oneshot};

use super::admission::Admission;
use crate::quic::connection::endpoint::Endpoint;
use crate::quic::connection::socket::canonical;

/// Queue of connections, each with a channel that receives a message if the joining node had a valid token.
pub(crate) type JoinQueue = mpsc::Sender<(Connection, oneshot::Sender<()>)>;

pub(super) async fn handle_connection(
    incoming: Incoming,
    endpoint: Endpoint,
    admission: Arc<Admission>,
    joiners: JoinQueue,
) {
    let from = canonical(incoming.remote_address()).ip();
    let Ok(connection) = admission.complete_handshake_with(incoming, |_| endpoint.config_for_joiner()).await
    else {
        return metrics::counter!("rivven_joins_total", "result" => "handshake").increment(1);
    };
    let (had_token_sender, had_token) = oneshot::channel();
    // A joining node retries if the queue is full.
    if joiners.try_send((connection, had_token_sender)).is_ok() && had_token.await.is_err() {
        admission.record_failures(from, 1);
    }
}
