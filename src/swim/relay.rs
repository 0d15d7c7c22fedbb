//! Indirect probes on behalf of other members (SWIM §3.1: ping-req), and nacks that show that the helper is alive.
//!
//! A helper pings the target with its own sequence number, and forwards the ack. If no ack has arrived when most of the
//! requester's timeout has elapsed, the helper sends a nack. A requester that receives neither acks nor nacks is
//! probably slow itself (Lifeguard §4.1).

use core::time::Duration;

use super::message::{Body, Kind};
use super::send::FirstItem;
use super::state::{Relay, Relays};
use super::{Swim, Target};
use crate::base::id::NodeId;
use crate::base::time::Instant;

/// Maximum number of pings in progress for other members. When it is reached, requests are answered with a
/// nack.
const RELAYS_MAX: usize = 256;
/// Time after the nack in which an ack is still forwarded.
const ACK_WAIT_AFTER_NACK: Duration = Duration::from_secs(1);
/// Maximum number of pings in progress for one requester.
const RELAYS_PER_REQUESTER_MAX: usize = 8;
/// Maximum time before the nack that a requester can ask for, in periods: the length of the slowest member's
/// probe.
const NACK_AFTER_PERIODS_MAX: u32 = 8;

impl Relays {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.pending.iter().map(|relay| relay.nack_at.unwrap_or(relay.expires_at)).min()
    }

    pub(super) fn clear(&mut self) {
        self.pending.clear();
    }

    pub(super) fn assert_invariants(&self) {
        assert!(self.pending.len() <= RELAYS_MAX, "{} probes for others", self.pending.len());
    }
}

impl Swim {
    /// Handles a request to ping `target_id` for another member.
    pub(super) fn handle_ping_req(
        &mut self,
        requester: Target,
        requester_sequence: u32,
        target_id: NodeId,
        nack_after_ms: u16,
    ) {
        // The address comes from the local table: no member may make this one send to arbitrary addresses.
        let destination = self.target_of(target_id);
        let requester_relay_count =
            self.relays.pending.iter().filter(|relay| relay.requester.id == requester.id).count();
        let has_capacity =
            requester_relay_count < RELAYS_PER_REQUESTER_MAX && self.relays.pending.len() < RELAYS_MAX;
        let is_accepted = has_capacity && target_id != self.config.id;
        let to = match destination {
            Some(to) if is_accepted => to,
            Some(_) | None => {
                self.stats.relays_refused += 1;
                self.send(
                    requester,
                    Kind::Nack,
                    Body::PingReqResponse { target: target_id },
                    requester_sequence,
                    FirstItem::Nothing,
                );
                return;
            }
        };
        let sequence = self.probing.allocate_sequence();
        let nack_delay = Duration::from_millis(u64::from(nack_after_ms.max(1)));
        let nack_at = self.now + nack_delay.min(self.period().saturating_mul(NACK_AFTER_PERIODS_MAX));
        let expires_at = nack_at + ACK_WAIT_AFTER_NACK;
        let relay = Relay {
            sequence,
            requester,
            requester_sequence,
            target: target_id,
            nack_at: Some(nack_at),
            expires_at,
        };
        self.relays.pending.push_back(relay);
        self.send(to, Kind::Ping, Body::Empty, sequence, FirstItem::Nothing);
    }

    /// Forwards an ack to the requester. Returns whether it belonged to a ping for another member.
    pub(super) fn handle_relay_ack(&mut self, source: NodeId, sequence: u32) -> bool {
        let is_match = |relay: &Relay| relay.sequence == sequence && relay.target == source;
        let Some(position) = self.relays.pending.iter().position(is_match) else { return false };
        let relay = self.relays.pending.remove(position).expect("it was just found");
        let body = Body::PingReqResponse { target: relay.target };
        self.send(relay.requester, Kind::ForwardedAck, body, relay.requester_sequence, FirstItem::Nothing);
        true
    }

    pub(super) fn nack_and_expire_relays(&mut self) {
        for position in 0..self.relays.pending.len() {
            let relay = &mut self.relays.pending[position];
            if relay.nack_at.is_some_and(|at| at <= self.now) {
                relay.nack_at = None;
                let to = relay.requester;
                let sequence = relay.requester_sequence;
                let body = Body::PingReqResponse { target: relay.target };
                self.send(to, Kind::Nack, body, sequence, FirstItem::Nothing);
            }
        }
        self.relays.pending.retain(|relay| relay.expires_at > self.now);
    }
}
