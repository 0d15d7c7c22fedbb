//! The state of each part of the protocol. The logic is in the module of that part, such as [`probe`](super::probe).
//!
//! These types are serialized when a flight recording saves the state of a node.
//!
//! A *period* is SWIM's protocol period, in which a member sends one probe. An [`Epoch`] extends SWIM's incarnation
//! number. A *boot number* differs on every start of a member, and so identifies one of its processes. A *claim* is a gossiped
//! statement about a member, and an *accusation* is the claim that it is suspect or dead. The *table* lists all known members.

use core::num::NonZeroU32;
use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};

use serde::{Deserialize, Serialize};

use super::config::CONFIRMATIONS_MAX;
use super::epoch::Epoch;
use super::member::Record;
use super::seeds::Seed;
use super::table::MemberIndex;
use super::{CallId, Target};
use crate::base::id::NodeId;
use crate::base::sorted_map::SortedMap;
use crate::base::time::Instant;

/// This member's own record, and what others have claimed about it.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct LocalMember {
    pub(super) record: Record,
    /// Time at which this member last answered an accusation with an old epoch. It does so at most once per period.
    pub(super) stale_accusation_answered_at: Option<Instant>,
    /// Time of the last `Event::IdConflict`, which is emitted at most once per period.
    pub(super) conflict_reported_at: Option<Instant>,
    /// Source of the last Alive claim that had this member's ID, but was not made by this process.
    pub(super) duplicate: Option<DuplicateProcess>,
}

/// Another process with this member's ID. It is either still running, or an earlier run of this member.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct DuplicateProcess {
    /// Boot number of the other process.
    pub(super) boot: u32,
    pub(super) relative_start: RelativeStart,
    /// Epoch with which this member last refuted a claim of the other process.
    pub(super) refutation_epoch: Epoch,
    /// Number of refutations after the first.
    pub(super) refutation_count: u32,
    /// Earliest time of the next refutation.
    pub(super) backoff_until: Instant,
}

/// Start time of a [`DuplicateProcess`], relative to the start of this process. It is derived from the generation (the
/// start time in seconds) in the epoch of the duplicate's first claim.
///
/// Two processes never both consider the other one later, or both earlier, so at most one of them loses an ID conflict.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum RelativeStart {
    /// The other process was already running: it has this member's generation, with a higher incarnation.
    Earlier,
    /// The other process has this member's generation, and incarnation 0.
    InTheSameSecond,
    /// The other process has a later generation.
    Later,
}

/// Number of recent senders that are remembered.
pub(super) const RECENT_SENDERS_MAX: usize = 16;

/// State of the failure detector. The largest field is last, so that the others share cache lines.
#[derive(Clone, Deserialize, Serialize)]
#[repr(C)]
pub(super) struct Probing {
    /// Start of the next probe.
    pub(super) next_probe_at: Instant,
    /// The probe that waits for an ack, if any.
    pub(super) current: Option<Probe>,
    /// Sequence number of the last ping.
    pub(super) sequence: u32,
    /// Local health score (Lifeguard's local health multiplier). 0 is healthy, and a higher score slows probing down.
    pub(super) awareness: u32,
    /// `None` before the first ack.
    pub(super) round_trip: Option<RoundTrip>,
    /// Position in the ring buffer `recent_senders` that is overwritten next.
    pub(super) next_sender_slot: usize,
    /// The members that have sent the latest datagrams. A slot is `None` until it is first used.
    pub(super) recent_senders: [Option<RecentSender>; RECENT_SENDERS_MAX],
}

/// A member that has sent a datagram, and so needs no probe for a while.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct RecentSender {
    pub(super) id: NodeId,
    pub(super) received_at: Instant,
}

/// A probe that waits for an ack.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Probe {
    /// Address to which the ping is sent, with the member that is expected there.
    pub(super) to: Target,
    /// ID of the probed member, the *target*.
    pub(super) id: NodeId,
    /// Epoch of the target at the start of the probe. If the target has announced a higher one since, a failure
    /// of the probe is ignored.
    pub(super) epoch: Epoch,
    /// Sequence number of the ping, which its ack repeats.
    pub(super) sequence: u32,
    pub(super) started_at: Instant,
    /// Time at which other members are asked to ping the target (SWIM's ping-req); `None` once they have been asked.
    pub(super) indirect_probe_at: Option<Instant>,
    pub(super) deadline: Instant,
    /// Members that were asked to ping the target. A helper that sends a nack moves to the front.
    pub(super) helpers: Vec<NodeId>,
    /// Number of members at the front of `helpers` that have sent a nack.
    pub(super) nack_count: u32,
}

/// Round-trip time in nanoseconds, estimated with Jacobson's algorithm as in TCP (RFC 6298).
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct RoundTrip {
    pub(super) smoothed: u64,
    pub(super) variation: u64,
}

/// Indirect probes that this member is carrying out as a helper of other members.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Relays {
    pub(super) pending: VecDeque<Relay>,
}

/// A ping to `target` on behalf of `requester`. A [`Target`] is the address of any recipient, and not only of a probed member.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Relay {
    /// Sequence number of this member's ping to the target.
    pub(super) sequence: u32,
    pub(super) requester: Target,
    /// Sequence number of the requester's probe, which the forwarded ack or the nack carries.
    pub(super) requester_sequence: u32,
    pub(super) target: NodeId,
    /// Time at which a nack is sent; `None` once it has been.
    pub(super) nack_at: Option<Instant>,
    pub(super) expires_at: Instant,
}

/// Number of accusers that a suspicion remembers: the one that started it, and those that confirm it.
pub(super) const ACCUSERS_MAX: usize = 1 + CONFIRMATIONS_MAX;

/// Range of a suspicion timeout.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct TimeoutRange {
    pub(super) min_ms: u32,
    pub(super) max_ms: u32,
    /// Number of confirmations that reduce the timeout from `max_ms` to `min_ms` (Lifeguard's k). If this is 0, the
    /// timeout is always `min_ms`.
    pub(super) confirmations: u8,
}

/// Reason for a suspicion.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Cause {
    /// The suspect did not answer a probe. The suspicion starts with the maximum timeout, which confirmations shorten.
    FailedProbe,
    /// Another member answers at the suspect's address, or the suspect was reported dead with a newer epoch.
    PossiblyGone,
    /// Another member reports that the suspect has left. The report is accepted unless the suspect refutes it.
    ReportedLeft,
}

/// The suspicion of one member.
///
/// After a network partition, half of the cluster can be suspected, so this struct is kept small. Deadlines are stored
/// as milliseconds since `started_at`, rounded up.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Suspicion {
    pub(super) started_at: Instant,
    pub(super) timeout_range: TimeoutRange,
    /// Hashes of the accusers, so that each counts once; 0 marks a free slot. If two accusers have the same
    /// hash, the second does not count, and the suspect has more time.
    pub(super) accusers: [u16; ACCUSERS_MAX],
    /// Latest accuser. Its ID is sent with the update about the suspicion.
    pub(super) latest_accuser: NodeId,
    pub(super) cause: Cause,
    /// Failure domain of the suspect.
    pub(super) zone: u16,
    /// Whether the final notice, which warns the suspect shortly before the timeout, has been issued.
    pub(super) is_notified: bool,
    /// End of the grace period, before which the suspicion does not time out. A suspect gets at most one grace period:
    /// when another member reports it dead, or when another suspect answers.
    pub(super) grace_until_ms: Option<NonZeroU32>,
    /// End of the [`MassSuspicion`], in milliseconds since `started_at`. The suspicion does not time out before it.
    pub(super) held_until: Option<NonZeroU32>,
}

/// Map from a [`MemberIndex`] to the member's suspicion, stored as a sparse set.
///
/// During a mass suspicion, each update needs a lookup, which takes two memory accesses and no search. When the last
/// suspicion ends, `entries` is freed, and `slots` is kept for the next one.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct SuspicionSlab {
    /// For each member index, the position of its suspicion in `entries`, or `NO_SLOT` if the member is no suspect.
    pub(super) slots: Vec<u32>,
    pub(super) entries: Vec<(MemberIndex, Suspicion)>,
}

/// All suspicions that one member has about others.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Suspicions {
    pub(super) by_member: SuspicionSlab,
    /// The suspects, ordered by the time of their next action: the final notice or the timeout.
    pub(super) by_due_time: BTreeSet<(Instant, MemberIndex)>,
    /// Number of suspects in each failure domain.
    pub(super) count_by_zone: SortedMap<u16, usize>,
    /// Time before the timeout at which the suspect is notified.
    pub(super) notice_period: Duration,
}

/// State of a [mass suspicion](super::mass_suspicion): so many members are suspects that the network has probably failed.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct MassSuspicion {
    /// End of the mass suspicion; `None` if there is none. No suspicion with [`Cause::FailedProbe`] times out before it.
    pub(super) until: Option<Instant>,
    /// Number of suspects when it began.
    pub(super) initial_suspect_count: usize,
    /// Whether `until` was postponed because a suspect answered shortly before it. That happens at most once.
    pub(super) is_extended: bool,
}

/// State of a [roll call](super::roll_call), which pings ("calls") the members in batches to detect a mass failure.
///
/// It counts time in rounds of one period, so a pause of this process does not count as silence.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct RollCall {
    /// Start of the next round; `None` if there is no roll call.
    pub(super) next_round_at: Option<Instant>,
    /// Number of the current round.
    pub(super) round: u32,
    /// Maximum suspicion timeout when the roll call began.
    pub(super) timeout: Duration,
    /// Progress through the table; `None` once no further members are called. Those in `silent` are still pinged, or suspected.
    pub(super) pass: Option<TablePass>,
    /// Whether a probe has succeeded only over a stream, and no datagram has arrived since. Silence then proves nothing.
    pub(super) are_datagrams_blocked: bool,
    /// Members that were called and have not answered.
    pub(super) silent: SortedMap<NodeId, SilentMember>,
    /// The members in `silent`, ordered by the round of their next ping or their suspicion.
    pub(super) by_due_round: BTreeSet<(u32, NodeId)>,
}

/// Progress of a roll call through the table.
///
/// It has a random start and stride, because neighbors in the table joined together, and often fail together.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct TablePass {
    /// Position of the entry that was read last.
    pub(super) position: usize,
    /// Distance between two positions. It is coprime to `index_bound`, so the pass visits each entry once.
    pub(super) stride: usize,
    /// Number of entries in the table when the pass began, including free ones.
    pub(super) index_bound: usize,
    /// Number of entries that are still to be read.
    pub(super) remaining: usize,
    /// Number of members that were pinged in this pass.
    pub(super) called_count: usize,
    /// Number of answers in this pass.
    pub(super) answer_count: usize,
}

/// A member that has not answered the pings of a roll call.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct SilentMember {
    /// Epoch of the member at the first ping. A higher one shows that it was alive later.
    pub(super) epoch: Epoch,
    /// Round of the first ping.
    pub(super) first_round: u32,
    pub(super) ping_count: u32,
    /// Round in which the member is pinged again, or suspected.
    pub(super) due_round: u32,
}

/// Members that are dead or have left, and are still in the table.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Tombstones {
    pub(super) by_expiry: VecDeque<Tombstone>,
    /// The latest deaths, oldest first. These members still receive gossip for a while, in case they are alive.
    pub(super) recent_deaths: VecDeque<RecentDeath>,
}

/// A member that is removed from the table at `expires_at`, unless it has a new epoch by then.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Tombstone {
    pub(super) expires_at: Instant,
    pub(super) id: NodeId,
    pub(super) epoch: Epoch,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct RecentDeath {
    pub(super) died_at: Instant,
    pub(super) id: NodeId,
}

/// State of the sending side: the gossip timer, the load of the update queue, and reusable buffers.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct SendState {
    /// `None` while there is nothing to send.
    pub(super) next_gossip_at: Option<Instant>,
    pub(super) last_gossip_at: Instant,
    /// Time since which the update queue is empty; `None` while it has updates.
    pub(super) settled_since: Option<Instant>,
    /// Time since which more updates are queued than fit into a few datagrams; `None` while there are fewer.
    pub(super) backlogged_since: Option<Instant>,
    /// Buffer of the last received datagram, which is reused for the next one that is sent. It is not in
    /// `spare_buffers`, because a quiet cluster needs only this one.
    pub(super) last_buffer: Option<Vec<u8>>,
    pub(super) spare_buffers: Vec<Vec<u8>>,
    /// Reusable buffer for the members whose updates go into one datagram.
    pub(super) chosen: Vec<MemberIndex>,
}

/// Number of counters in the rate limit. A *class* is the peers whose IDs map to the same counter, which bounds the memory.
pub(super) const PEER_CLASSES: usize = 32;

/// Rate limit for datagrams and requests from peers, counted per period.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct RateLimit {
    /// Number of datagrams from each class of peers in this period. A request counts as the datagrams that it would fill.
    pub(super) cost_by_class: [u16; PEER_CLASSES],
    /// Time of the last `Event::VersionMismatch`, which is emitted at most once per period.
    pub(super) mismatch_reported_at: Option<Instant>,
}

/// The timers that a received datagram may have changed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ChangedTimers {
    /// Only the timers of the probe.
    ProbeOnly,
    /// Any timer.
    Any,
}

/// Requests (RPCs) that this member has sent on streams, and that wait for an answer. They are unrelated to a [`RollCall`].
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Calls {
    pub(super) next_id: u64,
    pub(super) open: SortedMap<CallId, Call>,
}

/// A request that waits for its answer.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Call {
    pub(super) to: Target,
    pub(super) purpose: Purpose,
    pub(super) sent_at: Instant,
}

/// Purpose of a request, which decides how its answer is processed.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Purpose {
    Join,
    /// Ping over a stream, in case datagrams are blocked, for the probe with this sequence number.
    Ping {
        sequence: u32,
    },
    /// First step of a sync: compares the hashes of the tables.
    Digest,
    /// Second step of a sync: exchanges the records that differ.
    Exchange,
    Metadata(MetadataFetch),
    /// Checks whether another process with this member's ID, and with this epoch and boot number, runs at an address.
    DuplicateProcess {
        epoch: Epoch,
        boot: u32,
    },
}

/// A request for the metadata of the member `owner`, with that member's epoch and boot number at the time of sending.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct MetadataFetch {
    pub(super) owner: NodeId,
    pub(super) epoch: Epoch,
    pub(super) boot: u32,
}

/// State of [anti-entropy](super::sync). A *sync* compares this member's table with that of a peer, and repairs both.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Syncing {
    /// Time of the next periodic sync.
    pub(super) next_sync_at: Instant,
    /// Earliest start of any further sync, which limits their rate.
    pub(super) not_before: Instant,
    /// Peers with which a sync is in progress.
    pub(super) in_progress: Vec<Target>,
    /// Recent failures, oldest first.
    pub(super) failed: VecDeque<FailedSync>,
    /// Whether the table is known to be incomplete, because a datagram referred to a member or record that it lacks.
    pub(super) is_incomplete: bool,
    /// Whether a datagram carried another hash of the table (*membership hash*) than this member's,
    /// and the tables have not converged since.
    pub(super) has_disagreed: bool,
    /// Number of consecutive datagrams that carried this member's own membership hash.
    pub(super) consecutive_matches: u32,
    /// Live members that are yet to be notified of an accusation against them, each with the accused epoch.
    pub(super) accused: VecDeque<(NodeId, Epoch)>,
    /// Accused members that were notified, in the order of their deadlines.
    pub(super) notified: VecDeque<NotifiedMember>,
}

/// A peer with which a sync has failed.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct FailedSync {
    pub(super) backoff_until: Instant,
    pub(super) peer: Target,
}

/// A member that was notified of an accusation, and can refute it until `deadline`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct NotifiedMember {
    pub(super) deadline: Instant,
    pub(super) id: NodeId,
    pub(super) epoch: Epoch,
}

/// Known metadata of the other members.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct MetadataCache {
    pub(super) by_member: SortedMap<NodeId, CachedMetadata>,
    /// Members whose metadata is to be fetched. Each is in the table.
    pub(super) to_fetch: BTreeSet<NodeId>,
    /// Member whose metadata was requested last. `to_fetch` is served round-robin from there, so that a member that does
    /// not answer delays no other.
    pub(super) last_requested: Option<NodeId>,
}

/// The latest metadata of a member that has arrived.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct CachedMetadata {
    pub(super) bytes: Vec<u8>,
    pub(super) hash: u32,
    /// Boot number of the process that published it. Each process counts its versions from 1.
    pub(super) boot: u32,
    pub(super) version: u32,
}

/// The seeds, and the timer for the next join request.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Joining {
    pub(super) seeds: Vec<Seed>,
    /// Time of the next attempt; `None` unless this member is joining.
    pub(super) retry_at: Option<Instant>,
    /// Number of attempts so far, which determines the backoff.
    pub(super) attempts: u32,
}

/// Timer for the attempts to reach dead members, which heal a network partition.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Healing {
    /// `None` while the timer is stopped.
    pub(super) next_attempt_at: Option<Instant>,
}

/// State of a member that is leaving. It announces that in rounds, one per gossip interval, until enough peers have acked.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct LeaveState {
    pub(super) next_round_at: Instant,
    pub(super) round_count: u32,
    /// Sequence numbers of the pings that carried the announcement, and have no ack yet.
    pub(super) unacked_sequences: Vec<u32>,
    pub(super) ack_count: usize,
    /// Number of rounds until the member has left; `None` while it still waits for acks.
    pub(super) final_rounds_left: Option<u32>,
}
