//! Indirect probes on behalf of other members (SWIM §3.1: ping-req), and nacks that show that the helper is alive.
//!
//! A *requester* whose probe got no ack asks this member, the *helper*, to ping the target. Such a ping is a *relay*. The
//! helper uses its own sequence number, and forwards the ack. If no ack has arrived when most of the requester's timeout
//! has elapsed, the helper sends a nack. A requester that receives neither acks nor nacks is probably slow itself
//! (Lifeguard §4.1).

use core::time::Duration;

use super::message::{Body, Kind};
use super::send::ExtraUpdate;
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
/// Minimum delay before the nack, whatever the requester asks for.
const NACK_DELAY_MIN: Duration = Duration::from_millis(1);
/// Maximum delay before the nack, in protocol periods. The probe of a member with the worst health score takes this long.
const NACK_DELAY_PERIODS_MAX: u32 = 8;

impl Relays {
    /// Returns the earliest time at which a relay sends its nack or, if it already has, expires.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.pending.iter().map(|relay| relay.nack_at.unwrap_or(relay.expires_at)).min()
    }

    fn has_capacity_for(&self, requester: Target) -> bool {
        let requester_relay_count =
            self.pending.iter().filter(|relay| relay.requester.id == requester.id).count();
        requester_relay_count < RELAYS_PER_REQUESTER_MAX && self.pending.len() < RELAYS_MAX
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
        let Some(to) = self.target_of(target_id) else {
            self.refuse_ping_req(requester, requester_sequence, target_id);
            return;
        };
        if target_id == self.config.id || !self.relays.has_capacity_for(requester) {
            self.refuse_ping_req(requester, requester_sequence, target_id);
            return;
        }
        let sequence = self.probing.allocate_sequence();
        let nack_delay = Duration::from_millis(u64::from(nack_after_ms)).max(NACK_DELAY_MIN);
        let nack_delay_max = self.protocol_period().saturating_mul(NACK_DELAY_PERIODS_MAX);
        let nack_at = self.now + nack_delay.min(nack_delay_max);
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
        self.send(to, Kind::Ping, Body::Empty, sequence, ExtraUpdate::Nothing);
    }

    fn refuse_ping_req(&mut self, requester: Target, requester_sequence: u32, target_id: NodeId) {
        self.stats.relays_refused += 1;
        let body = Body::PingReqResponse { target: target_id };
        self.send(requester, Kind::Nack, body, requester_sequence, ExtraUpdate::Nothing);
    }

    /// Forwards an ack to the requester if it answers a relay. Returns whether it did.
    pub(super) fn handle_relay_ack(&mut self, source: NodeId, sequence: u32) -> bool {
        let is_match = |relay: &Relay| relay.sequence == sequence && relay.target == source;
        let Some(position) = self.relays.pending.iter().position(is_match) else { return false };
        let relay = self.relays.pending.remove(position).expect("it was just found");
        let body = Body::PingReqResponse { target: relay.target };
        self.send(relay.requester, Kind::ForwardedAck, body, relay.requester_sequence, ExtraUpdate::Nothing);
        true
    }

    /// Sends the nacks that are due, and removes the relays that have expired.
    pub(super) fn nack_and_expire_relays(&mut self) {
        for position in 0..self.relays.pending.len() {
            let relay = &mut self.relays.pending[position];
            if relay.nack_at.is_some_and(|at| at <= self.now) {
                relay.nack_at = None;
                let to = relay.requester;
                let sequence = relay.requester_sequence;
                let body = Body::PingReqResponse { target: relay.target };
                self.send(to, Kind::Nack, body, sequence, ExtraUpdate::Nothing);
            }
        }
        self.relays.pending.retain(|relay| relay.expires_at > self.now);
    }
}
