//! Discovery: a client that is in use asks for the members every few seconds, in the background.
//!
//! Any node answers from its own state, so this needs no leader. Only the reply to another request triggers a discovery,
//! so an idle client sends nothing.

use core::sync::atomic::Ordering;
use core::time::Duration;
use std::sync::Arc;

use tokio::time::Instant;

use super::node_connection::StreamKind;
use super::{Client, Transport};
use crate::base::id::PeerName;
use crate::base::time;
use crate::node::{Reply, Request};
use crate::quic::task::spawn;

/// Minimum time between two requests for the members.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(3);
/// Timeout for such a request, including its dial.
const DISCOVERY_TIMEOUT: Duration = DISCOVERY_INTERVAL;

impl Client {
    /// Asks a node that has just answered for the members, unless the client has asked recently.
    pub(super) fn discover_members_if_due(&self, now: time::Instant, address: &PeerName) {
        let due_at_ns = self.shared.next_discovery_at_ns.load(Ordering::Relaxed);
        if now.as_nanos() < due_at_ns {
            return;
        }
        // Of several concurrent callers, only the one that advances the due time sends the request.
        let new_due_at_ns = (now + DISCOVERY_INTERVAL).as_nanos();
        let has_won_race = self
            .shared
            .next_discovery_at_ns
            .compare_exchange(due_at_ns, new_due_at_ns, Ordering::Relaxed, Ordering::Relaxed)
            .is_ok();
        if !has_won_race {
            return;
        }
        let shared = Arc::clone(&self.shared);
        let address = address.clone();
        spawn(async move {
            let deadline = Instant::now() + DISCOVERY_TIMEOUT;
            let connect_deadline = deadline;
            let reply = shared
                .send_unless_closed(
                    &address,
                    Request::Members,
                    connect_deadline,
                    deadline,
                    StreamKind::Requests,
                )
                .await;
            let Ok(Reply::Members(members)) = reply else { return };
            shared.nodes().set_members(&members);
            if let Transport::Quic(connections) = &shared.transport {
                connections.drop_stale_connections(&members);
            }
        });
    }
}
