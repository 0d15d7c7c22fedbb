//! The state of each activity of a member. The module of the activity has its logic.
//!
//! A flight recording contains these types, as part of the image of a node.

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
    /// Source of the last Alive claim with this member's ID that it did not make, if there was one.
    pub(super) duplicate: Option<DuplicateProcess>,
}

/// Another process that uses this member's ID, or this member's own past.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct DuplicateProcess {
    pub(super) boot: u32,
    pub(super) relative_start: RelativeStart,
    /// This member's epoch after it exceeded that of the other process.
    pub(super) refutation_epoch: Epoch,
    /// Number of refutations after the first.
    pub(super) refutation_count: u32,
    /// Earliest time of the next refutation.
    pub(super) backoff_until: Instant,
}

/// Start time of another process with this ID, relative to this one. Derived from its first claim with a higher
/// epoch.
///
/// Of two processes, at most one considers the other one later, and at most one considers the other one
/// earlier. So they never both give way.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum RelativeStart {
    /// The other process was already running: it has this member's generation, with a higher incarnation.
    Earlier,
    /// Its first epoch has the same generation as this member's.
    InTheSameSecond,
    /// Its generation is later.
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
    /// The local health score (Lifeguard's LHM). 0 is healthy.
    pub(super) awareness: u32,
    /// `None` before the first ack.
    pub(super) round_trip: Option<RoundTrip>,
    /// Position in the ring buffer `recent_senders` that is overwritten next.
    pub(super) next_sender_slot: usize,
    pub(super) recent_senders: [Option<RecentSender>; RECENT_SENDERS_MAX],
}

/// A member that has sent a datagram, and so needs no probe for a while.
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct RecentSender {
    pub(super) id: NodeId,
    pub(super) received_at: Instant,
}

/// A probe of the member `id`, which waits for an ack.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Probe {
    pub(super) to: Target,
    pub(super) id: NodeId,
    /// Epoch of the target at the start of the probe. If the target has announced a higher one since, a failure
    /// of the probe is ignored.
    pub(super) epoch: Epoch,
    pub(super) sequence: u32,
    pub(super) started_at: Instant,
    /// Time at which helpers are asked; `None` once they have been.
    pub(super) indirect_probe_at: Option<Instant>,
    pub(super) deadline: Instant,
    /// Members that were asked to ping the target. The first `nack_count` of them have sent a nack.
    pub(super) helpers: Vec<NodeId>,
    pub(super) nack_count: u32,
}

/// Round-trip time in nanoseconds, estimated with Jacobson's algorithm as in TCP (RFC 6298).
#[derive(Clone, Copy, Deserialize, Serialize)]
pub(super) struct RoundTrip {
    pub(super) smoothed: u64,
    pub(super) variation: u64,
}

/// Pings in progress for other members.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Relays {
    pub(super) pending: VecDeque<Relay>,
}

/// A ping to `target` on behalf of `requester`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Relay {
    /// Sequence number of this member's ping to the target.
    pub(super) sequence: u32,
    pub(super) requester: Target,
    pub(super) requester_sequence: u32,
    pub(super) target: NodeId,
    /// Time at which a nack is sent; `None` once it has been.
    pub(super) nack_at: Option<Instant>,
    pub(super) expires_at: Instant,
}

/// Number of accusers that are remembered: the first, and as many as can shorten a suspicion.
pub(super) const ACCUSERS_MAX: usize = 1 + CONFIRMATIONS_MAX;

/// Range of a suspicion timeout.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct TimeoutRange {
    pub(super) min_ms: u32,
    pub(super) max_ms: u32,
    /// k: number of confirmations that reduce the timeout to the shortest. With 0, it is the shortest from the
    /// start.
    pub(super) confirmations: u8,
}

/// Reason for a suspicion.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) enum Cause {
    /// The member did not answer. It has the longest timeout, which each confirmation shortens.
    Silence,
    /// The member may be gone: another one answers at its address, or it was reported dead with a newer epoch.
    PossiblyGone,
    /// Another member reports that this one has left. That is accepted if the member does not refute it.
    ReportedLeft,
}

/// A suspicion.
///
/// After a partition there are as many as half the cluster has members, so this struct is kept small. Times are
/// stored in milliseconds since its start, rounded up.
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
    /// The suspect has been notified that its time is almost up.
    pub(super) is_notified: bool,
    /// Earliest timeout, in milliseconds since the start, after another member reported the suspect dead, or after another suspect answered.
    pub(super) grace_until_ms: Option<NonZeroU32>,
    /// Earliest timeout due to a mass suspicion, in milliseconds since the start. Confirmations cannot shorten it.
    pub(super) held_until: Option<NonZeroU32>,
}

/// Suspicions, indexed by table position.
///
/// During a mass suspicion, each update needs a lookup, so a lookup takes two memory accesses and no search.
/// When the last suspicion ends, only the index is kept, so that the next one needs no new index.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct SuspicionSlab {
    /// Index in `entries` of the suspicion of each table position. An index beyond the end of `entries` means that
    /// there is none.
    pub(super) slots: Vec<u32>,
    pub(super) entries: Vec<(MemberIndex, Suspicion)>,
}

/// All suspicions that one member has about others.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Suspicions {
    pub(super) by_member: SuspicionSlab,
    pub(super) by_due_time: BTreeSet<(Instant, MemberIndex)>,
    /// Number of suspects in each failure domain.
    pub(super) count_by_zone: SortedMap<u16, usize>,
    /// Time before the timeout at which the suspect is notified.
    pub(super) notice_period: Duration,
}

/// State of a mass suspicion.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct MassSuspicion {
    /// End of the mass suspicion; `None` if there is none. No silent suspect is declared dead before it.
    pub(super) until: Option<Instant>,
    /// Number of suspects when it began.
    pub(super) initial_suspect_count: usize,
    /// A suspect answered shortly before the end, and the end was postponed.
    pub(super) is_extended: bool,
}

/// State of a roll call. It counts time in rounds of one period, so a pause of this process does not count as silence.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct RollCall {
    /// Start of the next round; `None` if there is no roll call.
    pub(super) next_round_at: Option<Instant>,
    /// Number of the current round.
    pub(super) round: u32,
    /// Maximum suspicion timeout when the roll call began.
    pub(super) timeout: Duration,
    /// `None` once no further members are called. Those that are silent are still followed up.
    pub(super) pass: Option<Pass>,
    /// Whether a probe has succeeded only over a stream, and no datagram has arrived since. Silence then proves nothing.
    pub(super) are_datagrams_blocked: bool,
    /// Members that were called and have not answered.
    pub(super) silent: SortedMap<NodeId, Silence>,
    /// The same members, ordered by the round of their next ping or their suspicion.
    pub(super) by_due_round: BTreeSet<(u32, NodeId)>,
}

/// A pass over the table, with a random start and stride. Neighbors in the table joined together, and often fail together.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Pass {
    /// Position of the entry that was read last.
    pub(super) position: usize,
    /// Distance between two positions. It is coprime to `index_bound`, so the pass visits each entry once.
    pub(super) stride: usize,
    /// Number of entries in the table when the pass began, including free ones.
    pub(super) index_bound: usize,
    /// Number of entries that are still to be read.
    pub(super) remaining: usize,
    pub(super) called_count: usize,
    pub(super) answer_count: usize,
}

/// A member that has not answered the pings of a roll call.
#[derive(Clone, Copy, Debug, Deserialize, Serialize)]
pub(super) struct Silence {
    /// Epoch of the member at the first ping. A higher one shows that it was alive later.
    pub(super) epoch: Epoch,
    /// Round of the first ping.
    pub(super) first_round: u32,
    pub(super) ping_count: u32,
    /// Round of the next action.
    pub(super) due_round: u32,
}

/// Members that are dead or have left, in order to remove them from the table later. Recently dead members
/// still receive updates for a while.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Tombstones {
    pub(super) by_expiry: VecDeque<Tombstone>,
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

/// Timer for sending updates, and the buffers for datagrams.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Sender {
    /// `None` while there is nothing to send.
    pub(super) next_gossip_at: Option<Instant>,
    pub(super) last_gossip_at: Instant,
    /// Time since which no updates are queued; `None` while some are.
    pub(super) settled_since: Option<Instant>,
    /// Time since which the queue is longer than a few datagrams; `None` while it is shorter.
    pub(super) backlogged_since: Option<Instant>,
    /// Buffer of the datagram that was received last. In a quiet cluster there is no other.
    pub(super) last_buffer: Option<Vec<u8>>,
    pub(super) spare_buffers: Vec<Vec<u8>>,
    /// Reusable buffer for the members whose updates go into one datagram.
    pub(super) chosen: Vec<MemberIndex>,
}

/// Number of classes of peers. A peer's class follows from its ID, which bounds the memory for the rate limit.
pub(super) const PEER_CLASSES: usize = 32;

/// Rate limit for datagrams and requests from peers, counted per period.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct RateLimit {
    /// Number of datagrams from each class in this period. A request counts as the datagrams that it would fill.
    pub(super) cost_by_class: [u16; PEER_CLASSES],
    /// Time of the last `Event::VersionMismatch`, which is emitted at most once per period.
    pub(super) mismatch_reported_at: Option<Instant>,
}

/// Part of the state that a datagram may have changed.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Effect {
    /// The probe, and nothing else that has a timer.
    ProbeOnly,
    /// Any part.
    Any,
}

/// Requests of this member that wait for an answer.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Calls {
    pub(super) next_id: u64,
    pub(super) open: SortedMap<CallId, Call>,
}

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
    Ping {
        sequence: u32,
    },
    Digest,
    Exchange,
    Metadata(Fetch),
    /// Checks whether another process with this member's ID runs at an address.
    DuplicateProcess {
        epoch: Epoch,
        boot: u32,
    },
}

/// A request for metadata, with the owner's epoch and boot number when it was sent.
#[derive(Clone, Copy, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Fetch {
    pub(super) owner: NodeId,
    pub(super) epoch: Epoch,
    pub(super) boot: u32,
}

/// State of the table comparisons.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Syncing {
    /// Time of the next periodic comparison.
    pub(super) next_sync_at: Instant,
    /// Earliest start of the next comparison.
    pub(super) not_before: Instant,
    /// Peers with which this member is comparing its table.
    pub(super) in_progress: Vec<Target>,
    pub(super) failed: VecDeque<FailedSync>,
    /// An unknown member was mentioned.
    pub(super) is_incomplete: bool,
    /// A datagram carried another membership hash, and the tables have not converged since.
    pub(super) has_disagreed: bool,
    /// Number of consecutive datagrams that carried this member's own membership hash.
    pub(super) consecutive_matches: u32,
    /// Live members that another one considers dead, and that are to be notified.
    pub(super) accused: VecDeque<(NodeId, Epoch)>,
    /// Accused members that were notified, in the order of their deadlines.
    pub(super) notified: VecDeque<Notice>,
}

/// A member with which a comparison has failed.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct FailedSync {
    pub(super) backoff_until: Instant,
    pub(super) peer: Target,
}

/// A member that was notified of an accusation, and can refute it until `deadline`.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Notice {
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
    /// Member that was asked last. The search continues after it, so that one that does not answer delays no
    /// other.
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
    pub(super) attempts: u32,
}

/// Timer for the attempts to reach dead members.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Healing {
    /// `None` while the timer is stopped.
    pub(super) next_attempt_at: Option<Instant>,
}

/// State of a member that is leaving.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct LeaveState {
    pub(super) next_round_at: Instant,
    pub(super) round_count: u32,
    /// Sequence numbers of the pings that carried the announcement.
    pub(super) unacked_sequences: Vec<u32>,
    pub(super) ack_count: usize,
    /// Number of remaining rounds, once there are enough acks or the maximum number of rounds is reached.
    pub(super) final_rounds_left: Option<u32>,
}
