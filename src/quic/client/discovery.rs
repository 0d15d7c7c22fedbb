//! Discovery: a client that is in use asks for the members every few seconds, in the background.
//!
//! Any node answers from its own state, so this needs no leader. This request follows another one, so an idle client
//! sends nothing.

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

/// Time between two requests, and the time limit for each.
const DISCOVERY_INTERVAL: Duration = Duration::from_secs(3);

impl Client {
    /// Asks a node that has just answered for the members, unless the client has asked recently.
    pub(super) fn discover_members_if_due(&self, now: time::Instant, address: &PeerName) {
        let next_discovery_at_ns = &self.shared.next_discovery_at_ns;
        let due_at_ns = next_discovery_at_ns.load(Ordering::Relaxed);
        let next_due_at_ns = (now + DISCOVERY_INTERVAL).as_nanos();
        if now.as_nanos() < due_at_ns {
            return;
        }
        // Of several concurrent callers, only the one that advances the time sends the request.
        let is_claimed = next_discovery_at_ns
            .compare_exchange(due_at_ns, next_due_at_ns, Ordering::Relaxed, Ordering::Relaxed)
            .is_ok();
        if !is_claimed {
            return;
        }
        let shared = Arc::clone(&self.shared);
        let address = address.clone();
        spawn(async move {
            let deadline = Instant::now() + DISCOVERY_INTERVAL;
            let reply =
                shared.attempt(&address, Request::Members, deadline, deadline, StreamKind::Requests).await;
            let Ok(Reply::Members(members)) = reply else { return };
            shared.nodes().set_members(&members);
            if let Transport::Quic(connections) = &shared.transport {
                connections.drop_stale_connections(&members);
            }
        });
    }
}
