//! Backs off from an address at which another process has answered instead of the member that was dialed.
//!
//! Members keep dialing a dead member for a day. If another cluster gets its address meanwhile, each attempt is a failed
//! handshake in the metrics and the audit logs of both clusters. Attempts do not stop altogether, because the process at the
//! address may be the member itself with a wrong certificate, which an operator will correct. Seeds have no backoff, so a
//! wrong seed keeps being reported.
//!
//! A member whose certificates were corrected resets its backoffs and dials the other members. When it connects, they reset
//! their backoffs for it.

use core::time::Duration;
use std::net::SocketAddr;

use tokio::time::Instant;

use crate::base::backoff::Backoff;
use crate::base::id::NodeId;
use crate::base::sorted_map::SortedMap;

/// Shortest and longest backoff. Each backoff is four times as long as the one before.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(3600));
/// Maximum number of members with a backoff. Beyond it, the one with the lowest ID is forgotten.
const MEMBERS_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct DialBackoffs {
    backoffs: SortedMap<NodeId, MemberBackoff>,
    /// Number of changes of this member's certificate and CAs, as of the last call of `reset_if_credentials_changed`.
    credential_change_count: u64,
}

struct MemberBackoff {
    address: SocketAddr,
    started_at: Instant,
    duration: Duration,
}

impl DialBackoffs {
    /// Ends all backoffs if the certificate or the CAs of this member have changed.
    pub(super) fn reset_if_credentials_changed(&mut self, credential_change_count: u64) {
        if self.credential_change_count != credential_change_count {
            self.credential_change_count = credential_change_count;
            self.backoffs.clear();
        }
    }

    /// Checks whether a member must not be dialed at an address now.
    pub(super) fn is_backing_off(&self, now: Instant, member: NodeId, address: SocketAddr) -> bool {
        self.backoff_of(member, address).is_some_and(|backoff| now < backoff.started_at + backoff.duration)
    }

    /// Records that another process has answered at the address of a member.
    pub(super) fn record_wrong_peer(&mut self, now: Instant, member: NodeId, address: SocketAddr) {
        // Concurrent dials fail together, and count as one failure.
        if self.is_backing_off(now, member, address) {
            return;
        }
        let duration = match self.backoff_of(member, address) {
            // `delay_after` doubles its argument, which makes a factor of four.
            Some(previous) => BACKOFF.delay_after(previous.duration * 2),
            None => BACKOFF.min,
        };
        self.backoffs.insert(member, MemberBackoff { address, started_at: now, duration });
        if self.backoffs.len() > MEMBERS_MAX {
            self.backoffs.pop_first();
        }
    }

    /// Ends the backoff of a member that is connected, whichever side has dialed.
    pub(super) fn reset(&mut self, member: NodeId) {
        self.backoffs.remove(&member);
    }

    /// Returns the member's last backoff, elapsed or not, unless it was for another address.
    fn backoff_of(&self, member: NodeId, address: SocketAddr) -> Option<&MemberBackoff> {
        let backoff = self.backoffs.get(&member)?;
        if backoff.address == address { Some(backoff) } else { None }
    }
}
