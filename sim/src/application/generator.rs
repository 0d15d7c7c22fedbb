//! Draws the random faults of one call of [`World::random_faults`](super::World::random_faults).
//!
//! ```text
//!   long:      ├───── host 2 is paused ─────┤                      ├──── host 1 is isolated ────┤
//!   short:                                   ├┤ ├──┤├┤  ├─┤           ├┤      ├───┤      ├┤      ├──┤ ├┤
//! ```
//!
//! Short faults find races and bugs of recovery. Long ones outlast timeouts, so that a lease expires and another host takes over.
//! Each seed draws one minimum length for its long faults, and places them so that they fit into the period of the call. Long and
//! short faults mostly alternate: after a crash, a lock stays with the dead process for its TTL, so constant short faults would
//! leave no holder to pause.
//!
//! Most bugs need a fault of the one host that does the work, such as the holder of a lock. So each fault is drawn when it begins,
//! and most hit a busy host. The plan records that host, so it replays and shrinks without this module.
//!
//! A stale request of the old holder does the most harm between two requests of the new one. So half of the long faults end just
//! after a *takeover*: the time at which a host that was idle becomes busy.
//!
//! A restart also repairs: it ends a hang, and rebuilds a stale cache. So some seeds terminate no process, and others only the
//! processes of one host. The latter still fill the disks of all nodes, which usually survive that.
//!
//! Times are in milliseconds of plan time. The plan stores one [`Window`], with a start and an end, for each host of a fault.

use core::num::NonZeroU16;
use core::ops::Range;

use rivven_cluster::primitives::to_u64;
use rivven_cluster::rng::Stream;

use super::plan::{PRIMARY_KINDS, Plan, SECONDARY_KINDS};
use super::schedule::PAUSE_DELAY_MAX_MS;
use crate::kit::faults::bursts::{self, windows_conflict};
use crate::kit::faults::{Fault, FaultKind, Window, WorldKind};
use crate::kit::runtime::choice::pick;

/// The first range of [`SHORT_LENGTHS_MS`].
const SHORTEST_LENGTHS_MS: Range<u64> = 5..150;
/// The lengths of short faults. Each range is equally likely.
const SHORT_LENGTHS_MS: [Range<u64>; 4] = [SHORTEST_LENGTHS_MS, 150..2000, 2000..6000, 4000..10_000];
/// The time between the end of a long fault and the next one.
const LONG_GAPS_MS: Range<u64> = 4000..12_000;
/// Shortest time between the starts of two short faults.
const SHORT_INTERVAL_MIN_MS: u64 = 50;
/// Time in which a lease or a request of 10 s expires, and the failover after it completes.
const LEASE_FAILOVER_MS: u64 = 14_000;
/// Time in which a producer, which retries for 30 s, gives up.
const RETRY_EXHAUSTION_MS: u64 = 36_000;
/// Time in which a cluster forms and its application begins to work.
const STARTUP_MS: u64 = 2500;
/// Longest time for which a long fault waits until a host is busy. A lease of 10 s expires within it.
const BUSY_HOST_TIMEOUT_MS: u64 = 12_000;
/// Shortest length to which a takeover shortens a fault.
///
/// A pause takes effect after at most `min(PAUSE_DELAY_MAX_MS, length / 4)`. From this length on, that delay is constant, so a
/// replay of the shortened pause begins at the same time.
const SHORTENED_LENGTH_MIN_MS: u64 = 4 * PAUSE_DELAY_MAX_MS;
/// Time after its end for which a fault is still checked for collisions.
const COLLISION_MARGIN_MS: u64 = 1000;
/// Probability, in eighths, that a long fault hits a busy host.
const LONG_FAULT_BUSY_EIGHTHS: u64 = 7;
/// Probability, in eighths, that a short fault hits a busy host.
const SHORT_FAULT_BUSY_EIGHTHS: u64 = 4;

/// The kinds of long faults other than pauses. A kind that is listed several times is drawn more often.
const LONG_KINDS: [FaultKind; 9] = {
    use FaultKind::{DiskFills, Isolation, Partition, PowerLoss, Restart, Unreachable};
    [Isolation, Isolation, Isolation, Partition, Unreachable, Restart, PowerLoss, DiskFills, DiskFills]
};

/// The kinds of faults that interrupt the update of a file.
const CRASH_KINDS: [FaultKind; 4] = {
    use FaultKind::{PowerLoss, ReorderedWrites, Restart, TornWrites};
    [Restart, PowerLoss, TornWrites, ReorderedWrites]
};
/// The kinds of faults that take a quorum away.
const OUTAGE_KINDS: [FaultKind; 5] = {
    use FaultKind::{DiskFills, Isolation, PowerLoss};
    [Isolation, Isolation, PowerLoss, DiskFills, DiskFills]
};

/// The hosts that a fault can hit.
pub(super) struct Targets {
    /// Number of all hosts.
    pub(super) host_count: u64,
    /// Number of the hosts that have nodes. They are the hosts 1 to `node_count`.
    pub(super) node_count: u64,
    /// The hosts whose programs have just sent or stored something.
    pub(super) busy_hosts: Vec<u64>,
    /// The hosts whose programs have just called a resource.
    pub(super) resource_callers: Vec<u64>,
    /// Whether any program has changed a file.
    pub(super) has_changed_files: bool,
}

/// The hosts whose processes the faults may [terminate](terminates_process).
#[derive(Clone, Copy, Eq, PartialEq)]
enum CrashScope {
    Nowhere,
    /// Only one host, which is `None` until the first terminating fault has chosen it.
    OneHost(Option<u64>),
    Anywhere,
}

/// A long fault that ends when another host takes over.
struct AwaitedTakeover {
    /// The IDs of the fault's windows, one for each host.
    window_ids: Range<u64>,
    /// The start of the fault, and its end if no host takes over.
    planned_range: Range<u64>,
    /// The hosts that have not been busy since the fault began.
    idle_hosts: Vec<u64>,
}

/// A long fault that a takeover has ended early.
pub(super) struct ShortenedFault {
    /// The IDs of its windows, one for each host.
    pub(super) window_ids: Range<u64>,
    /// The new end of the fault.
    pub(super) ends_at: u64,
}

pub(super) struct FaultGenerator {
    rng: Stream,
    /// End of the period in which faults occur. A fault that is scheduled for this time never begins.
    period_end: u64,
    /// Longest time between the starts of two short faults.
    short_interval_max: u64,
    /// Shortest length of a long fault.
    long_length_min: u64,
    /// Whether short faults must leave a quorum intact. Without a quorum, no other host can take over.
    must_preserve_quorum: bool,
    crash_scope: CrashScope,
    /// The active long fault, if a takeover may end it early.
    awaited_takeover: Option<AwaitedTakeover>,
    next_short_fault_at: u64,
    /// Time from which the next long fault waits for a busy host. No short fault begins while it waits.
    next_long_fault_at: u64,
    /// Whether any host has been busy. Some programs never are.
    has_seen_busy_host: bool,
    /// The faults that a new one can collide with.
    recent_windows: Vec<Window>,
}

impl FaultGenerator {
    pub(super) fn new(mut rng: Stream, period: &Range<u64>) -> FaultGenerator {
        let period_length = period.end - period.start;
        // Startup takes at most a quarter of a short period.
        let startup_ends_at = period.start + STARTUP_MS.min(period_length / 4);
        // A time at the end of the period is never reached.
        let never = period.end;
        let (next_short_fault_at, next_long_fault_at) = match rng.below(8) {
            // Only short faults.
            0 | 1 => (period.start, never),
            // Short faults first, and a long fault within half a period after startup.
            2 => (period.start, startup_ends_at + rng.below(period_length / 2 + 1)),
            // A long fault first, soon after startup. It schedules the first short fault.
            _ => (never, startup_ends_at + rng.below(period_length / 10 + 1)),
        };
        let mut long_length_min = if rng.chance(1, 2) { LEASE_FAILOVER_MS } else { RETRY_EXHAUSTION_MS };
        let short_interval_max = *pick(&mut rng, &[500, 1500, 3000]);
        // A long period suggests an application with long timeouts, so half of the seeds scale their long faults with it.
        if rng.chance(1, 2) {
            long_length_min = long_length_min.max(period_length / 4);
        }
        FaultGenerator {
            period_end: period.end,
            short_interval_max,
            long_length_min,
            must_preserve_quorum: rng.chance(2, 3),
            crash_scope: *pick(
                &mut rng,
                &[CrashScope::Nowhere, CrashScope::OneHost(None), CrashScope::Anywhere, CrashScope::Anywhere],
            ),
            awaited_takeover: None,
            next_short_fault_at,
            next_long_fault_at,
            has_seen_busy_host: false,
            recent_windows: Vec::new(),
            rng,
        }
    }

    /// Draws the number of changes that a node keeps for watches, or `None` for the default limit.
    pub(super) fn random_history_limit(&mut self) -> Option<NonZeroU16> {
        *pick(&mut self.rng, &[None, None, NonZeroU16::new(2), NonZeroU16::new(8), NonZeroU16::new(32)])
    }

    /// Returns whether a fault may begin, or a takeover may end one, at `now`.
    pub(super) fn is_due(&self, now: u64) -> bool {
        let is_fault_due = self.next_short_fault_at <= now || self.next_long_fault_at <= now;
        now < self.period_end && (is_fault_due || self.awaited_takeover.is_some())
    }

    /// Shortens the long fault in the plan if another host has just taken over.
    pub(super) fn shorten_at_takeover(
        &mut self,
        now: u64,
        targets: &Targets,
        plan: &mut Plan,
    ) -> Option<ShortenedFault> {
        let AwaitedTakeover { window_ids, planned_range, mut idle_hosts } = self.awaited_takeover.take()?;
        if now >= planned_range.end {
            return None;
        }
        let previous_idle_count = idle_hosts.len();
        idle_hosts.retain(|host| !targets.busy_hosts.contains(host));
        let has_taken_over = idle_hosts.len() < previous_idle_count;
        let is_too_early = now < planned_range.start + SHORTENED_LENGTH_MIN_MS;
        if !has_taken_over || is_too_early {
            // Keep waiting.
            self.awaited_takeover = Some(AwaitedTakeover { window_ids, planned_range, idle_hosts });
            return None;
        }
        // Leave the host that has taken over a few milliseconds for its first request.
        let ends_at = planned_range.end.min(now + self.rng.between(1, 4));
        for window in plan.faults.iter_mut().chain(&mut self.recent_windows) {
            if window_ids.contains(&window.id) {
                window.ends = ends_at;
            }
        }
        self.next_short_fault_at = self.next_short_fault_at.min(ends_at);
        self.schedule_next_long_fault(ends_at);
        Some(ShortenedFault { window_ids, ends_at })
    }

    /// Adds the faults that begin at `now` to the plan.
    pub(super) fn add_due_faults(&mut self, now: u64, targets: &Targets, plan: &mut Plan) {
        self.recent_windows.retain(|window| window.ends + COLLISION_MARGIN_MS > now);
        if !targets.busy_hosts.is_empty() {
            self.has_seen_busy_host = true;
        }
        if now < self.next_long_fault_at {
            if self.next_short_fault_at <= now {
                self.add_short_fault(now, targets, plan);
            }
            return;
        }
        // A long fault is due. It waits for a busy host until a timeout, and only while a failover still fits into the period.
        let timeout = if self.has_seen_busy_host { BUSY_HOST_TIMEOUT_MS } else { STARTUP_MS };
        let can_wait = now < self.next_long_fault_at + timeout && self.has_time_for_failover(now);
        let waits_for_busy_host = targets.busy_hosts.is_empty() && can_wait;
        if !waits_for_busy_host {
            self.add_long_fault(now, targets, plan);
        }
    }

    fn add_long_fault(&mut self, now: u64, targets: &Targets, plan: &mut Plan) {
        let length = self.long_length_min + self.rng.below(self.long_length_min / 3);
        // Messages that the fault has held back must arrive before the test checks its results. So the last 2 % of the remaining
        // period stay free.
        let drain_time = (self.period_end - now) / 50;
        let ends_at = (now + length).min(self.period_end - drain_time);
        // Two cases are drawn most often. An outage takes the quorum away, and is the only fault that exhausts the retries of a
        // call. A pause is the only fault after which a process acts on stale knowledge.
        let is_outage = ends_at - now >= RETRY_EXHAUSTION_MS && self.rng.chance(2, 3);
        let is_pause = !is_outage && self.rng.chance(5, 8);
        let kinds = if is_outage { &OUTAGE_KINDS[..] } else { &LONG_KINDS };
        let drawn_kind = if is_pause { FaultKind::Pause } else { *pick(&mut self.rng, kinds) };
        let kind = self.permitted_kind(drawn_kind);
        let first_victim = self.random_victim(kind, targets, LONG_FAULT_BUSY_EIGHTHS);
        let voter_count = targets.voter_count();
        // A node usually survives a disk that fills, so that fault need not spare the other nodes.
        let fills_disks_of_nodes = kind == FaultKind::DiskFills && targets.node_count > 0;
        let victims = if self.is_confined_to_one_host(kind) && !fills_disks_of_nodes {
            vec![first_victim]
        } else if kind == FaultKind::DiskFills {
            // Clients do not notice one full disk, so the disks of all voters fill.
            let mut victims = consecutive_hosts(first_victim, voter_count, voter_count);
            victims.extend((first_victim > voter_count).then_some(first_victim));
            victims
        } else if is_outage || (!is_pause && self.rng.chance(1, 4)) {
            let majority = voter_count / 2 + 1;
            consecutive_hosts(first_victim, majority, voter_count)
        } else {
            vec![first_victim]
        };
        let first_window_id = next_window_id(plan);
        let mut has_added_fault = false;
        for host in victims {
            let fault = if kind == FaultKind::Partition {
                Fault::Partition { island: vec![host] }
            } else {
                self.random_fault(kind, host, targets)
            };
            if self.try_add_fault(plan, now..ends_at, fault) {
                has_added_fault = true;
            }
        }
        if !has_added_fault {
            return;
        }
        let overlaps_with_short_faults = !is_outage && self.rng.chance(1, 2);
        self.next_short_fault_at =
            if overlaps_with_short_faults { self.rng.between(now, ends_at) } else { ends_at };
        self.schedule_next_long_fault(ends_at);
        let awaits_takeover = !is_outage && !terminates_process(kind) && self.rng.chance(1, 2);
        if awaits_takeover {
            let idle_hosts =
                (1..=targets.host_count).filter(|host| !targets.busy_hosts.contains(host)).collect();
            self.awaited_takeover = Some(AwaitedTakeover {
                window_ids: first_window_id..next_window_id(plan),
                planned_range: now..ends_at,
                idle_hosts,
            });
        }
    }

    /// Schedules the next long fault, unless too little of the period would remain for it.
    fn schedule_next_long_fault(&mut self, previous_ends_at: u64) {
        let next_at = previous_ends_at + self.rng.between(LONG_GAPS_MS.start, LONG_GAPS_MS.end);
        self.next_long_fault_at = if self.has_time_for_failover(next_at) { next_at } else { self.period_end };
    }

    /// Checks whether a fault that begins at `begins_at` can cause a failover before the period ends.
    fn has_time_for_failover(&self, begins_at: u64) -> bool {
        begins_at + LEASE_FAILOVER_MS < self.period_end
    }

    fn add_short_fault(&mut self, now: u64, targets: &Targets, plan: &mut Plan) {
        self.next_short_fault_at = now + self.rng.between(SHORT_INTERVAL_MIN_MS, self.short_interval_max);
        // Some kinds need more hosts than the test has.
        let secondary_kinds = fault_sampler(targets).burst_kinds(|kind| SECONDARY_KINDS.contains(&kind));
        let kinds = if self.rng.chance(2, 3) { &PRIMARY_KINDS[..] } else { &secondary_kinds };
        // Only few steps of a file update are unsafe to interrupt, so a program with files needs many crashes. They get the
        // shortest lengths, so that more of them fit into the period.
        let interrupts_file_update =
            targets.has_changed_files && self.crash_scope != CrashScope::Nowhere && self.rng.chance(1, 2);
        let drawn_kind = *pick(&mut self.rng, if interrupts_file_update { &CRASH_KINDS } else { kinds });
        let kind = self.permitted_kind(drawn_kind);
        let length_range = if interrupts_file_update {
            &SHORTEST_LENGTHS_MS
        } else {
            pick(&mut self.rng, &SHORT_LENGTHS_MS)
        };
        let ends_at = (now + self.rng.between(length_range.start, length_range.end)).min(self.period_end);
        let hits_several_hosts = !self.is_confined_to_one_host(kind) && self.rng.chance(1, 8);
        let victim_count = if hits_several_hosts { self.rng.between(1, targets.host_count + 1) } else { 1 };
        let first_victim = self.random_victim(kind, targets, SHORT_FAULT_BUSY_EIGHTHS);
        for host in consecutive_hosts(first_victim, victim_count, targets.host_count) {
            let fault = self.random_fault(kind, host, targets);
            if !self.must_preserve_quorum || self.preserves_quorum(now, &fault, targets) {
                self.try_add_fault(plan, now..ends_at, fault);
            }
        }
    }

    /// Returns `kind`, or a substitute if it would terminate a process outside of the crash scope.
    fn permitted_kind(&self, kind: FaultKind) -> FaultKind {
        match self.crash_scope {
            CrashScope::Nowhere if terminates_process(kind) => FaultKind::Isolation,
            CrashScope::OneHost(_) if kind == FaultKind::RollingRestart => FaultKind::PowerLoss,
            CrashScope::Nowhere | CrashScope::OneHost(_) | CrashScope::Anywhere => kind,
        }
    }

    /// Checks whether faults of this kind may hit only one host in this seed.
    fn is_confined_to_one_host(&self, kind: FaultKind) -> bool {
        terminates_process(kind) && self.crash_scope != CrashScope::Anywhere
    }

    /// Chooses the host of a fault. It is a busy one with a probability of `busy_eighths` / 8.
    fn random_victim(&mut self, kind: FaultKind, targets: &Targets, busy_eighths: u64) -> u64 {
        if let CrashScope::OneHost(Some(host)) = self.crash_scope
            && terminates_process(kind)
        {
            return host;
        }
        // `Unreachable` cuts a host off from the clients and resources, so it matters most to a host that calls a resource.
        let prefers_resource_caller =
            kind == FaultKind::Unreachable || (!terminates_process(kind) && self.rng.chance(1, 2));
        let host = if prefers_resource_caller && !targets.resource_callers.is_empty() {
            *pick(&mut self.rng, &targets.resource_callers)
        } else if !targets.busy_hosts.is_empty() && self.rng.chance(busy_eighths, 8) {
            *pick(&mut self.rng, &targets.busy_hosts)
        } else {
            self.rng.between(1, targets.host_count + 1)
        };
        if self.is_confined_to_one_host(kind) {
            self.crash_scope = CrashScope::OneHost(Some(host));
        }
        host
    }

    fn random_fault(&mut self, kind: FaultKind, host: u64, targets: &Targets) -> Fault {
        if kind == FaultKind::RollingRestart {
            Fault::RollingRestart
        } else if kind == FaultKind::DiskFills && host > targets.node_count {
            // `DiskFills` limits only the log of a node, and this host has no node. `FullDisk` fails every write.
            Fault::FullDisk { node: host }
        } else {
            fault_sampler(targets).draw_fault(&mut self.rng, kind, host)
        }
    }

    /// Adds a fault unless it collides with another one. Returns whether it was added.
    fn try_add_fault(&mut self, plan: &mut Plan, time_range: Range<u64>, fault: Fault) -> bool {
        let window =
            Window { id: next_window_id(plan), begins: time_range.start, ends: time_range.end, fault };
        // `windows_conflict` rejects any two overlapping isolations, but an outage must isolate several hosts at once.
        let isolates_another_host =
            |recent: &Window| matches!(recent.fault, Fault::Isolation { .. }) && recent.fault != window.fault;
        let collides = |recent: &Window| windows_conflict(recent, &window) && !isolates_another_host(recent);
        if self.recent_windows.iter().any(collides) {
            return false;
        }
        self.recent_windows.push(window.clone());
        plan.faults.push(window);
        true
    }

    /// Checks that a new fault hits no voter, or together with the active faults only a minority of the voters.
    ///
    /// Fewer than three voters cannot spare any, so for them every fault passes.
    fn preserves_quorum(&self, now: u64, fault: &Fault, targets: &Targets) -> bool {
        let voter_count = targets.voter_count();
        let active_faults =
            self.recent_windows.iter().filter(|recent| recent.ends > now).map(|recent| &recent.fault);
        let mut hit_voters = Vec::from_iter(active_faults.chain([fault]).flat_map(Fault::victims));
        hit_voters.retain(|host| *host <= voter_count);
        hit_voters.sort_unstable();
        hit_voters.dedup();
        let spares_voters = fault.victims().iter().all(|host| *host > voter_count);
        let hits_minority = 2 * to_u64(hit_voters.len()) < voter_count;
        voter_count < 3 || spares_voters || hits_minority
    }
}

impl Targets {
    /// Returns the number of voters, which are the first hosts. Without nodes, every host counts as a voter.
    fn voter_count(&self) -> u64 {
        if self.node_count > 0 { self.node_count } else { self.host_count }
    }
}

/// Checks whether a fault terminates a process, or causes a disk error on which most programs exit.
fn terminates_process(kind: FaultKind) -> bool {
    use FaultKind::{
        DiskFills, FailedSync, FullDisk, PowerLoss, ReorderedWrites, Restart, RollingRestart, TornWrites,
    };
    matches!(
        kind,
        Restart
            | PowerLoss
            | TornWrites
            | ReorderedWrites
            | RollingRestart
            | FailedSync
            | FullDisk
            | DiskFills
    )
}

/// Returns the ID of the next window that is added to the plan. IDs count from 1.
fn next_window_id(plan: &Plan) -> u64 {
    to_u64(plan.faults.len()) + 1
}

/// Returns an empty plan of the cluster simulator, which can list the possible kinds of faults and draw their parameters.
fn fault_sampler(targets: &Targets) -> bursts::Plan {
    // No fault is added to this plan, so it needs no duration.
    let faults_until_ms = 0;
    let initial_voter_count = targets.host_count;
    bursts::Plan::new(WorldKind::Turmoil, targets.host_count, initial_voter_count, faults_until_ms)
}

/// Returns `count` hosts from `first_host` on, wrapping around from `last_host` to host 1.
fn consecutive_hosts(first_host: u64, count: u64, last_host: u64) -> Vec<u64> {
    let first_index = first_host - 1;
    (first_index..first_index + count).map(|index| index % last_host + 1).collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rivven_cluster::rng::Seed;

    use super::*;

    fn plan_of(seed: u64, targets: &Targets, period: Range<u64>) -> Plan {
        let mut plan = Plan::empty(seed, targets.host_count);
        let mut generator = FaultGenerator::new(Seed::new(seed).stream("faults", 0), &period);
        plan.history = generator.random_history_limit();
        for now in period {
            if generator.is_due(now) {
                generator.add_due_faults(now, targets, &mut plan);
            }
        }
        plan
    }

    #[test]
    fn drawn_plans_have_every_kind_stay_in_their_period_and_can_be_read_back() {
        let mut kinds = BTreeSet::new();
        for (seed, hosts) in (0..300).zip((1..=5).cycle()) {
            let plan = plan_of(
                seed,
                &Targets {
                    host_count: hosts,
                    node_count: hosts,
                    busy_hosts: Vec::new(),
                    resource_callers: Vec::new(),
                    has_changed_files: false,
                },
                7000..27_000,
            );
            assert!(plan.faults.iter().all(|window| window.begins >= 7000 && window.ends <= 27_000));
            assert_eq!(Plan::parse(&plan.to_json(), hosts).unwrap(), plan);
            kinds.extend(plan.faults.iter().map(|window| window.fault.kind()));
        }
        assert_eq!(kinds, PRIMARY_KINDS.into_iter().chain(SECONDARY_KINDS).collect());
    }

    fn three_nodes_and_a_busy_host() -> Targets {
        Targets {
            host_count: 9,
            node_count: 3,
            busy_hosts: vec![7],
            resource_callers: Vec::new(),
            has_changed_files: false,
        }
    }

    #[test]
    fn the_disk_of_a_host_without_a_node_can_stay_full_for_long() {
        let targets = three_nodes_and_a_busy_host();
        let is_hit = |window: &Window| {
            window.fault == Fault::FullDisk { node: 7 } && window.ends - window.begins >= RETRY_EXHAUSTION_MS
        };
        assert!((0..100).any(|seed| plan_of(seed, &targets, 0..60_000).faults.iter().any(is_hit)));
    }

    #[test]
    fn a_third_of_the_seeds_pause_the_busy_host_for_longer_than_a_lease() {
        let targets = three_nodes_and_a_busy_host();
        let is_hit = |window: &Window| {
            window.fault == Fault::Pause { node: 7 } && window.ends - window.begins >= 12_000
        };
        let hits = (0..300).filter(|seed| plan_of(*seed, &targets, 0..20_000).faults.iter().any(is_hit));
        assert!(hits.count() >= 100);
    }

    /// The first fault does not depend on what the application does, so every test of a minute meets this one.
    #[test]
    fn a_default_seed_begins_by_filling_the_disks_of_all_nodes() {
        let targets = three_nodes_and_a_busy_host();
        let fills_all_disks = |seed| {
            let is_long_fill = |window: &&Window| {
                window.fault.kind() == FaultKind::DiskFills
                    && window.ends - window.begins >= RETRY_EXHAUSTION_MS
            };
            plan_of(seed, &targets, 0..60_000).faults.iter().take(3).filter(is_long_fill).count() == 3
        };
        assert!((0..20).any(fills_all_disks));
    }
}
