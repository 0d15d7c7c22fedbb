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
    /// Datagrams that were dropped because they belong to another cluster.
    pub foreign: u64,
    /// Messages whose sender does not match its certificate, or uses the ID of this member.
    pub forged: u64,
    /// Datagrams and requests above the rate limit.
    pub flooding: u64,
    /// Datagrams addressed to another member, and responses from a member other than the one that was asked.
    pub misdirected: u64,
    /// Claims with an epoch that the owner cannot have created, or could never exceed.
    pub implausible: u64,
    /// Left claims that did not come from the leaving member itself. The member has time to refute them.
    pub hearsay_goodbyes: u64,
    /// Detected conflicts between two processes with the same ID.
    pub id_conflicts: u64,
    /// Refutations of claims about this member.
    pub refutations: u64,
    /// Accusations against this member with an outdated epoch.
    pub stale_accusations: u64,
    /// Probes that were started.
    pub probes: u64,
    /// Targets that were skipped because they had just sent a datagram.
    pub probes_spared: u64,
    /// Probes that got no ack.
    pub probes_failed: u64,
    /// Probes that succeeded only indirectly or over a stream.
    pub probes_saved: u64,
    /// Probes that were discarded because this process had been paused.
    pub probes_voided: u64,
    /// Suspicions that were started.
    pub suspicions: u64,
    /// Independent confirmations of suspicions by other members.
    pub confirmations: u64,
    /// Members that this member declared dead when their suspicion timed out.
    pub declared_dead: u64,
    /// Suspicions that began during a mass suspicion and were held until its end.
    pub damped: u64,
    /// Pings to dead members and lost seeds.
    pub heal_pings: u64,
    /// Anti-entropy rounds that were started.
    pub syncs: u64,
    /// Members that were informed of an accusation against them, so that they can refute it.
    pub accusations_passed_on: u64,
    /// Dead members that were removed from the table.
    pub forgotten: u64,
    /// Unknown members that were not added because the table was full.
    pub table_full: u64,
    /// Indirect probe requests (ping-req) that were rejected.
    pub relays_refused: u64,
}
