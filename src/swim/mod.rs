//! SWIM: gossip-based group membership and failure detection.
//!
//! # The protocol
//!
//! Once per protocol period, each member *probes* one other member with a ping. If no ack arrives, it asks a few other
//! members (*helpers*) to probe the target indirectly, and also pings the target over a stream. If that fails too, the
//! target becomes a *suspect*. The suspicion is gossiped to all members, and the target is declared *dead* unless it
//! refutes the suspicion in time. Membership updates are piggybacked on probes, and are also sent in dedicated gossip
//! datagrams while any are queued (SWIM: Das, Gupta, Motivala 2002). An idle member therefore sends about two messages
//! per period, a ping and an ack, regardless of the cluster size. A crashed member is typically suspected within a
//! period or two, and an update reaches all members in O(log n) gossip rounds.
//!
//! ```text
//!               no ack            no ack from helpers              not refuted in time
//!   ping ───────────────► ping-req ──────────────────► Suspect ─────────────────────────► Dead
//!    ▲ ack                   │ ack                        │ refuted by a higher epoch       │ likewise
//!    └───────────────────────┴───────────── Alive ◄───────┴─────────────────────────────────┘
//! ```
//!
//! # Problems that the paper leaves open
//!
//! * *A slow member suspects healthy ones.* A member probes less often when its local health score is poor, a suspect
//!   is notified of the suspicion as early as possible, and a suspicion lasts longer if no other member confirms it
//!   (Lifeguard: Dadgar, Phillips, Currey 2017; see `probe` and `suspicion`). A member whose process was paused (a
//!   *stall*) discards the probe that was in progress.
//! * *After a network partition, each side considers the other dead forever.* Members keep pinging dead members
//!   (`heal`). When one responds, the two compare their membership tables (`sync`), and each member that was wrongly
//!   declared dead refutes the claim once.
//! * *Groups that start apart never hear of each other.* Members keep resolving their seeds, and ping each address at
//!   which they know no live member (`seeds`).
//! * *After a mass failure, too few members are left to probe the others.* The survivors ping all members in batches
//!   (`roll_call`).
//! * *Gossip can lose updates.* Every datagram carries a hash of the membership table (`table`). If their hashes
//!   differ, two members compare their tables and repair the differences (anti-entropy).
//! * *Incarnation numbers can be lost or exhausted.* A member that restarts without its disk would start below the
//!   number with which it was declared dead, and a malicious member could claim a number that its owner cannot exceed.
//!   An [`Epoch`] replaces the incarnation number to prevent both.
//!
//! # Reading the source
//!
//! An incoming datagram passes through `receive`, `update` and `table`; `member` decides which of two conflicting
//! claims wins. `send` packs the resulting updates into datagrams, in the order that `gossip` defines. `probe`
//! implements the protocol period. A *step* is the handling of one input or one timeout.
//!
//! # Limitations
//!
//! SWIM is only eventually consistent. "Dead" is the local opinion of one member, on which all live members eventually
//! converge. Use Raft for decisions that require consensus.

mod call;
mod config;
mod epoch;
mod gossip;
mod heal;
mod io;
mod join;
mod leave;
mod logarithm;
mod mass_suspicion;
mod member;
mod message;
mod metadata;
mod outbox;
mod own;
mod probe;
mod receive;
mod relay;
mod roll_call;
mod seeds;
mod send;
mod state;
mod stats;
mod suspicion;
mod sync;
mod table;
#[cfg(test)]
mod tests;
mod update;

use core::fmt;
use core::net::SocketAddr;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use self::gossip::BroadcastQueue;
use self::outbox::Outbox;
use self::state::{
    Calls, ChangedTimers, Healing, Joining, LeaveState, LocalMember, MassSuspicion, MetadataCache, Probing,
    RateLimit, Relays, RollCall, SendState, Suspicions, Syncing, Tombstones,
};
use self::table::{MemberIndex, Table};
use crate::base::id::NodeId;
use crate::base::machine::Machine;
use crate::base::primitives::{saturating_u32, saturating_u64};
use crate::base::rng::{Seed, Stream};
use crate::base::time::Instant;

pub use self::config::{Caution, Config, ConfigError, IdConflictPolicy, Timing};
pub use self::epoch::Epoch;
pub use self::io::{
    Answer, CallId, Card, DialFailure, Event, Input, Known, Lifecycle, Member, Output, Question, Target,
};
pub use self::member::{Record, State};
#[cfg(test)]
pub(crate) use self::message::hash_metadata;
pub use self::message::{Kind, METADATA_INLINE_MAX, METADATA_MAX, Malformed, VERSION};
pub use self::stats::Stats;
pub use crate::base::time::WallSeconds;

/// The SWIM protocol of one member, including its view of the other members.
///
/// `Swim` implements [`Machine`] and performs no IO. The driver passes it [`Input`]s and the current time, and carries
/// out its [`Output`]s. See the [module documentation](self) for the protocol.
///
/// # Duties of a driver
///
/// Give each start a different [`Config::boot`] and [`Start::seed`], and pass `WallClock` every few seconds.
///
/// | Output | What the driver does |
/// |---|---|
/// | `Datagram` | Sends the datagram, or drops it if the socket cannot take it at once. Never queue datagrams. |
/// | `Ask` | Sends the request, and passes `Answered` or `Unanswered`. Without either, it times out after ten periods. |
/// | `Answer` | Returns the answer to a request that the driver passed in as `Asked`. |
/// | `Resolve` | Resolves the name without blocking the loop, and passes `Resolved`. |
/// | `Event` | Passes the event to the application. |
///
/// Datagrams alone are not enough. A member joins, compares member tables and fetches large metadata through `Ask` and
/// `Answer`, so **a member whose driver ignores them never joins**. They can exceed the size of a datagram, so use
/// streams.
// `repr(C)` keeps the fields that nearly every step reads together at the front. In a simulation with thousands of
// members, each step begins with a cold CPU cache.
#[derive(Clone, Deserialize, Serialize)]
#[repr(C)]
pub struct Swim {
    now: Instant,
    /// Earliest deadline of all timers, as of the last step.
    next_deadline: Option<Instant>,
    /// Earliest deadline of all timers except the probe's, which is the only one that changes in most steps.
    other_timers_due: Option<Instant>,
    lifecycle: Lifecycle,
    /// Hash of the cluster name. Datagrams with another tag are dropped.
    cluster_tag: [u8; 4],
    /// Latest wall-clock time from the driver, which limits the epochs that are plausible.
    wall: WallSeconds,
    outputs: Outbox,
    table: Table,
    /// The gossip queue.
    broadcasts: BroadcastQueue,
    /// The gossip timer, and the buffers for outgoing datagrams.
    send_state: SendState,
    /// The state of this member itself, including the record that it publishes.
    own: LocalMember,
    probing: Probing,
    /// State of anti-entropy.
    syncing: Syncing,
    suspicions: Suspicions,
    rate_limit: RateLimit,
    /// Indirect probes on behalf of other members.
    relays: Relays,
    /// Pings of all members after a mass failure.
    roll_call: RollCall,
    /// Pings of dead members, to merge the sides of a network partition.
    healing: Healing,
    joining: Joining,
    /// `None` unless this member is announcing that it leaves.
    leave_state: Option<LeaveState>,
    tombstones: Tombstones,
    config: Config,
    stats: Stats,
    /// Requests on streams that wait for a response.
    calls: Calls,
    mass_suspicion: MassSuspicion,
    metadata_cache: MetadataCache,
    rngs: RandomStreams,
}

/// Independent random streams, one for each purpose.
#[derive(Clone, Deserialize, Serialize)]
struct RandomStreams {
    probe: Stream,
    gossip: Stream,
    /// For healing, joins and table comparisons.
    heal: Stream,
    /// For the position at which a member enters the probe order.
    order: Stream,
    roll_call: Stream,
}

/// The values besides its [`Config`] that a member needs to start.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Start {
    /// Current wall-clock time.
    pub wall: WallSeconds,
    /// Last epoch that the member persisted before a restart, if any.
    pub remembered: Option<Epoch>,
    /// Seed of the random number generators. Each member needs a different one.
    pub seed: Seed,
}

impl Swim {
    /// Starts a member at time `now`, and asks the driver to resolve the names of its seeds.
    ///
    /// # Errors
    ///
    /// Returns a [`ConfigError`] if the configuration is invalid.
    pub fn start(config: Config, start: Start, now: Instant) -> Result<Swim, ConfigError> {
        config.validate()?;
        let Start { wall, remembered, seed: rng_seed } = start;
        // Each name has only one stream, with index 0.
        let stream = |name: &str| rng_seed.stream(name, 0);
        let mut rngs = RandomStreams {
            probe: stream("swim probe"),
            gossip: stream("swim gossip"),
            heal: stream("swim heal"),
            order: stream("swim order"),
            roll_call: stream("swim roll call"),
        };
        let own = LocalMember::new(&config, Epoch::at_start(wall, remembered));
        let first_probe_at = now + random_delay(&mut rngs.probe, config.timing.period);
        let lifecycle = if config.seeds.is_empty() { Lifecycle::Idle } else { Lifecycle::Joining };
        let mut swim = Swim {
            cluster_tag: message::cluster_tag_of(&config.cluster),
            now,
            wall,
            lifecycle,
            table: Table::new(own.record()),
            broadcasts: BroadcastQueue::default(),
            send_state: SendState::new(now),
            suspicions: Suspicions::new(config.timing.period),
            mass_suspicion: MassSuspicion::default(),
            probing: Probing::new(first_probe_at),
            relays: Relays::default(),
            roll_call: RollCall::default(),
            healing: Healing::default(),
            joining: Joining::new(&config.seeds),
            calls: Calls::default(),
            syncing: Syncing::new(now, config.timing.sync_interval),
            own,
            tombstones: Tombstones::default(),
            metadata_cache: MetadataCache::default(),
            leave_state: None,
            rate_limit: RateLimit::default(),
            rngs,
            next_deadline: None,
            other_timers_due: None,
            outputs: Outbox::default(),
            stats: Stats::default(),
            config,
        };
        swim.begin_join_attempt();
        swim.finish_step();
        Ok(swim)
    }

    /// Adds a member to the table without gossiping it or emitting an event.
    ///
    /// Use this directly after [`start`](Swim::start), to begin with a known membership. It discards all queued
    /// outputs, including the initial requests to resolve the seeds.
    pub fn introduce(&mut self, record: &Record) {
        let metadata = None;
        let is_first_hand = true;
        let should_gossip = false;
        self.apply_alive(record, metadata, is_first_hand, should_gossip);
        self.finish_step();
        self.outputs.clear();
    }

    /// Changes the address of this member, and announces it to the others.
    pub fn relocate(&mut self, now: Instant, address: SocketAddr) {
        self.advance_time(now);
        if !self.has_stopped() {
            self.change_address(address);
            self.finish_step();
        }
    }

    /// Returns the ID of this member.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.own.record().id
    }

    /// Returns the lifecycle state of this member.
    #[must_use]
    pub fn lifecycle(&self) -> Lifecycle {
        self.lifecycle
    }

    /// Returns the record that this member publishes about itself.
    #[must_use]
    pub fn record(&self) -> &Record {
        self.own.record()
    }

    /// Returns the number of live members (alive or suspect), including this one.
    #[must_use]
    pub fn size(&self) -> usize {
        self.table.cluster_size()
    }

    /// Returns the hash of the membership table.
    ///
    /// Two members have the same hash if they agree on the live members and their records.
    #[must_use]
    pub fn membership_hash(&self) -> u64 {
        self.table.membership_hash()
    }

    /// Returns the local health score, from 0 (healthy) to 7 (slow).
    ///
    /// This is the local health multiplier of Lifeguard §4.1, which memberlist calls awareness.
    #[must_use]
    pub fn health(&self) -> u32 {
        self.probing.health_score()
    }

    /// Returns the number of queued membership updates.
    #[must_use]
    pub fn backlog(&self) -> usize {
        self.broadcasts.len()
    }

    /// Returns the number of suspicions in progress.
    #[must_use]
    pub fn suspicions(&self) -> usize {
        self.suspicions.len()
    }

    /// Returns the local view of a member, or `None` if the member is unknown.
    #[must_use]
    pub fn member(&self, id: NodeId) -> Option<Member> {
        self.table.find(id).map(|index| self.member_at(index))
    }

    /// Returns the most recently received metadata of a member.
    ///
    /// During an update, this is the previous value. It is empty if the member has none, or before its first value
    /// has arrived.
    #[must_use]
    pub fn metadata(&self, id: NodeId) -> &[u8] {
        if id == self.config.id { &self.config.metadata } else { self.metadata_cache.get(id) }
    }

    /// Returns all known members, including dead ones.
    ///
    /// This member comes first, and the others follow in no particular order.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        let peers = self.table.live_peers().iter().chain(self.table.dead_peers()).copied();
        core::iter::once(MemberIndex::OWN).chain(peers).map(|index| self.member_at(index))
    }

    /// Returns the counters of this member.
    #[must_use]
    pub fn stats(&self) -> &Stats {
        &self.stats
    }

    /// Returns the number of accesses to the member table and its index since the start, as a measure of CPU cost.
    #[must_use]
    pub fn work(&self) -> u64 {
        self.table.access_count()
    }

    /// Returns the heap size of the member table and its index, in bytes.
    #[must_use]
    pub fn table_bytes(&self) -> usize {
        self.table.heap_bytes()
    }

    /// Checks the invariants that hold after every step.
    ///
    /// # Panics
    ///
    /// Panics if an invariant is violated, which indicates a bug in this crate.
    pub fn assert_invariants(&self) {
        self.table.assert_invariants();
        let own_entry = self.table.entry(MemberIndex::OWN);
        assert_eq!(own_entry.state, State::Alive, "a member considers itself alive");
        assert_eq!(own_entry.epoch, self.own.record().epoch, "the table holds this member's published epoch");
        assert!(self.broadcasts.len() <= self.table.len(), "at most one update per member is queued");
        self.broadcasts.assert_invariants(&self.table);
        let suspects =
            self.table.live_peers().iter().filter(|index| self.table.entry(**index).state == State::Suspect);
        assert_eq!(suspects.count(), self.suspicions.len(), "each suspect has a suspicion timer");
        self.relays.assert_invariants();
        self.roll_call.assert_invariants();
    }

    fn member_at(&self, index: MemberIndex) -> Member {
        let entry = self.table.entry(index);
        Member { record: self.table.record(index), state: entry.state, since: entry.since }
    }

    /// Returns the driver's time in whole seconds, the resolution of the table.
    fn now_seconds(&self) -> u32 {
        saturating_u32(Duration::from_nanos(self.now.as_nanos()).as_secs())
    }

    fn protocol_period(&self) -> Duration {
        self.config.timing.period
    }

    /// Checks whether this member has left, or was fenced after it lost an ID conflict. It then sends nothing.
    fn has_stopped(&self) -> bool {
        matches!(self.lifecycle, Lifecycle::Gone | Lifecycle::Fenced)
    }

    fn emit(&mut self, event: Event) {
        self.outputs.push(Output::Event(event));
    }

    /// Updates the current time, and detects a stall (a pause of this process).
    ///
    /// A timer that fires late by more than half a period indicates a stall. Answers may have arrived in the meantime
    /// without being processed, so timeouts that expired during the stall prove nothing.
    fn advance_time(&mut self, now: Instant) {
        assert!(now >= self.now, "time went back from {} to {now}", self.now);
        let previous_step_at = self.now;
        self.now = now;
        let Some(deadline) = self.next_deadline else { return };
        // Lateness up to the previous step was already checked in that step, so it does not count again.
        let lateness = now.saturating_since(deadline.max(previous_step_at));
        let stall_threshold = (self.protocol_period() / 2).max(STALL_LATENESS_MIN);
        if lateness > stall_threshold {
            self.recover_from_stall(lateness);
        }
    }

    /// Discards or extends everything that waited for an answer while this process was paused for `stall_duration`.
    fn recover_from_stall(&mut self, stall_duration: Duration) {
        let is_recovery_enabled = self.config.caution.stall;
        if !is_recovery_enabled {
            return;
        }
        self.discard_probe();
        self.suspicions.postpone_deadlines(stall_duration);
        self.mass_suspicion.postpone_deadline(stall_duration);
        self.syncing.postpone_deadlines(stall_duration);
        self.relays.clear();
        self.roll_call.postpone(self.now + self.protocol_period());
        self.raise_health_score(STALL_PENALTY);
        self.other_timers_due = self.compute_other_timers_due();
    }

    /// Updates the lifecycle state and all timers after a step.
    fn finish_step(&mut self) {
        self.update_lifecycle();
        self.update_gossip_timer();
        self.update_heal_timer();
        self.other_timers_due = self.compute_other_timers_due();
        self.next_deadline = if self.has_stopped() { None } else { Some(self.earliest_deadline()) };
    }

    /// Updates the deadline after a step that changed nothing but the probe.
    ///
    /// This is the fast path of [`Swim::finish_step`] for a [quiet](Swim::is_quiet) member, whose steps would otherwise
    /// spend most of their time checking the other timers.
    fn finish_probe_step(&mut self) {
        debug_assert_eq!(
            self.other_timers_due,
            self.compute_other_timers_due(),
            "only the probe has changed"
        );
        debug_assert!(self.send_state.is_queue_marked_empty(), "the gossip queue was empty before the step");
        // An *accusation* tells a member that it is suspected or declared dead. The gossip timer sends it.
        debug_assert!(
            !self.syncing.has_queued_accusations() || self.send_state.deadline().is_some(),
            "the gossip timer runs while accusations are queued"
        );
        self.next_deadline = Some(self.earliest_deadline());
    }

    /// Checks that no updates are queued and no suspicion or roll call is in progress.
    fn is_quiet(&self) -> bool {
        self.broadcasts.is_empty() && self.suspicions.is_empty() && self.roll_call.deadline().is_none()
    }

    fn earliest_deadline(&self) -> Instant {
        let probe_due = self.probing.deadline();
        match self.other_timers_due {
            Some(other_timers_due) => probe_due.min(other_timers_due),
            None => probe_due,
        }
    }

    /// Computes the earliest deadline of all timers except the probe's. `other_timers_due` caches it.
    fn compute_other_timers_due(&self) -> Option<Instant> {
        let timers = [
            self.suspicions.deadline(),
            self.relays.deadline(),
            self.roll_call.deadline(),
            self.send_state.deadline(),
            self.healing.deadline(),
            self.joining.deadline(),
            self.leave_state.as_ref().map(LeaveState::deadline),
            self.tombstones.deadline(),
        ];
        timers.into_iter().flatten().min()
    }
}

impl Machine for Swim {
    type Input = Input;
    type Output = Output;

    fn handle(&mut self, now: Instant, input: Input) {
        self.advance_time(now);
        if self.has_stopped() {
            return;
        }
        match input {
            Input::Datagram { from, via, bytes } => {
                let effect = self.handle_datagram(from, via, bytes);
                if effect == ChangedTimers::ProbeOnly {
                    self.finish_probe_step();
                    return;
                }
            }
            Input::Asked { call, from, question } => self.handle_question(call, from, question),
            Input::Answered { call, from, answer } => self.handle_answer(call, from, answer),
            Input::Unanswered { call } => self.handle_call_failure(call),
            Input::Resolved { name, addresses } => self.handle_resolved(&name, addresses),
            Input::Met { id, address } => self.handle_discovered(id, address),
            Input::WallClock(wall) => self.set_wall_clock(wall),
            Input::Describe(metadata) => self.set_metadata(metadata),
            Input::Leave => self.leave(),
        }
        self.finish_step();
    }

    fn handle_timeout(&mut self, now: Instant) {
        self.advance_time(now);
        if self.has_stopped() {
            return;
        }
        let was_quiet = self.is_quiet();
        self.probe_if_due();
        let is_other_timer_due = self.other_timers_due.is_some_and(|due| due <= now);
        if was_quiet && self.is_quiet() && !is_other_timer_due {
            self.finish_probe_step();
            return;
        }
        // Suspicions expire after the probe, because a failed probe may confirm one and so shorten its timeout.
        self.expire_suspicions();
        self.nack_and_expire_relays();
        self.gossip_if_due();
        self.heal_if_due();
        self.retry_join_if_due();
        self.leave_round_if_due();
        self.expire_tombstones();
        self.finish_step();
    }

    fn poll(&mut self) -> Option<Output> {
        self.outputs.pop()
    }

    fn deadline(&self) -> Option<Instant> {
        self.next_deadline
    }
}

impl fmt::Debug for Swim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut debug = f.debug_struct("Swim");
        debug.field("id", &self.config.id).field("lifecycle", &self.lifecycle);
        debug.field("epoch", &self.own.record().epoch).field("size", &self.table.cluster_size());
        debug.finish_non_exhaustive()
    }
}

/// Minimum delay of a new timer, so that it is due after the current step.
const TIMER_DELAY_MIN: Duration = Duration::from_nanos(1);

/// Lateness of a timer that never counts as a stall, however short the period is. It allows for scheduling jitter.
const STALL_LATENESS_MIN: Duration = Duration::from_millis(50);

/// Amount by which a stall raises (worsens) the health score.
const STALL_PENALTY: u32 = 2;

/// Returns a random duration in `0..bound`, or zero if `bound` is zero.
fn random_delay(rng: &mut Stream, bound: Duration) -> Duration {
    let nanos = saturating_u64(bound.as_nanos()).max(1);
    Duration::from_nanos(rng.below(nanos))
}
