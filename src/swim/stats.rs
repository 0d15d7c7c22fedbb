//! Counters of a member. They include rare branches, so that a simulation can require that each was taken.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[cfg(doc)]
use super::message::Kind;
use super::message::{KINDS, Malformed};

/// Counters of a member since it started.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub struct Stats {
    /// Datagrams sent.
    pub sent: u64,
    /// Total size of the sent datagrams in bytes.
    pub sent_bytes: u64,
    /// Accepted datagrams, indexed by [`Kind`] in declaration order.
    pub received: [u64; KINDS.len()],
    /// Datagrams that were rejected as malformed, by reason.
    pub malformed: BTreeMap<Malformed, u64>,
    /// Datagrams that were dropped because they come from another cluster.
    pub foreign: u64,
    /// Messages that were dropped because their sender ID does not match the certificate, or is this member's own ID.
    pub forged: u64,
    /// Datagrams and requests that were rejected because they exceeded the rate limit.
    pub flooding: u64,
    /// Datagrams addressed to another member, and responses from a member other than the one that was asked.
    pub misdirected: u64,
    /// Claims about a member's state that were dropped as invalid, usually because their epoch is too far ahead.
    pub implausible: u64,
    /// Second-hand claims that a member has left. Each starts a suspicion, which that member can refute.
    pub hearsay_goodbyes: u64,
    /// Detected conflicts between two processes with the same ID.
    pub id_conflicts: u64,
    /// Refutations of claims about this member.
    pub refutations: u64,
    /// Claims that this member is suspect, dead or has left, with an epoch below its current one.
    pub stale_accusations: u64,
    /// Probes that were started.
    pub probes: u64,
    /// Probes that were skipped because their target had just sent a datagram.
    pub probes_spared: u64,
    /// Probes that got no ack.
    pub probes_failed: u64,
    /// Probes whose direct ping got no ack, but that succeeded through another member or over a stream.
    pub probes_saved: u64,
    /// Probes that were discarded because this process had been paused.
    pub probes_voided: u64,
    /// Suspicions that were started.
    pub suspicions: u64,
    /// Independent confirmations of suspicions by other members.
    pub confirmations: u64,
    /// Members that this member declared dead when their suspicion timed out.
    pub declared_dead: u64,
    /// Suspicions whose timeout was postponed because many members were suspected at once, as after a network failure.
    pub damped: u64,
    /// Pings to dead members and to unreachable seeds, which are sent to heal a network partition.
    pub heal_pings: u64,
    /// Anti-entropy rounds that were started.
    pub syncs: u64,
    /// Accusations that were forwarded to the accused member, so that it can refute them.
    pub accusations_passed_on: u64,
    /// Dead members that were removed from the table.
    pub forgotten: u64,
    /// Unknown members that were not added because the table was full.
    pub table_full: u64,
    /// Indirect probe requests (ping-req) that were rejected.
    pub relays_refused: u64,
}
