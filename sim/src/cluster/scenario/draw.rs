//! Draws the [conditions](super::conditions) of a run.
//!
//! A value that is repeated in a list of choices is more likely. [`Shape`] documents each field that is set here; its times
//! are in milliseconds unless their names say otherwise. A *knob* is an internal limit of the library that only the simulator
//! can lower.

use core::num::NonZeroU16;
use core::ops::{Range, RangeInclusive};

use rivven_cluster::knobs::{Knob, Knobs};
use rivven_cluster::partition::metadata::{FEATURE_LEVEL, FEATURE_LEVEL_FIRST};
use rivven_cluster::partition::replicas;
use rivven_cluster::primitives::to_usize;
use rivven_cluster::rng::Stream;

use super::WorldKind;
use super::conditions::{RecordLimits, Traffic, Trial, WorkloadPause};
use super::kind::Kind;
use super::shape::Shape;
use crate::kit::runtime::choice::pick;

/// Each knob, with the values that a run may give it.
const KNOBS: [(Knob, RangeInclusive<u64>); 22] = [
    (Knob::HistoryChanges, 2..=40),
    (Knob::ChangeGroups, 2..=8),
    (Knob::ScanKeys, 1..=4),
    (Knob::ScanBytes, 1..=300),
    (Knob::DeletedKeys, 2..=5),
    (Knob::SessionKeys, 3..=6),
    (Knob::Sessions, 5..=12),
    (Knob::SessionsPerEntry, 1..=2),
    (Knob::SessionAnswers, 1..=3),
    (Knob::MapChunk, 2..=8),
    (Knob::WatchesPerStep, 1..=2),
    (Knob::AppliedPerStep, 1..=20),
    (Knob::SentPerStep, 1..=40),
    (Knob::CommandBatchBytes, 1..=300),
    (Knob::ComparedBytes, 200..=4000),
    (Knob::MetadataHistory, 1..=6),
    (Knob::PartitionsPerStep, 1..=4),
    (Knob::PlanPart, 1..=3),
    (Knob::BatchesPerRead, 1..=4),
    (Knob::DiskReads, 1..=2),
    (Knob::IndexBytes, 1..=2000),
    (Knob::GroupPositions, 1..=3),
];

/// The knobs that only runs with partitions lower, with their values.
const PARTITION_KNOBS: [(Knob, RangeInclusive<u64>); 3] = [
    (Knob::WindowBytes, 2000..=20_000),
    (Knob::ExchangeQuestions, 2..=6),
    (Knob::ReadAheadBytes, 500..=50_000),
];

/// Time for which the clients with restricted permissions get no new certificate.
const CERTIFICATE_LAPSE_SECONDS: u64 = 4;

/// The value of `Shape::certificate_seconds` for certificates that do not expire.
const NO_EXPIRY: u16 = 0;
/// The value of `Shape::link_kbits` for links without a limit.
const UNLIMITED_KBITS: u64 = 0;
/// Bandwidth of the slowest links, in kbit/s.
const SLOW_LINK_KBITS: u64 = 2000;

impl Shape {
    /// Draws the application, the speed of hosts and links, and a pause of the workload.
    pub fn draw_conditions(&mut self, rng: &mut Stream) {
        use super::conditions::Program::{Ledger, LedgerUpgrade, Map, MapUpgrade};
        self.program =
            *pick(rng, &[Ledger, Ledger, Ledger, Ledger, LedgerUpgrade, LedgerUpgrade, MapUpgrade, Map]);
        // The longest time for which a node is descheduled after a step.
        self.stall_micros = *pick(rng, &[0, 1000, 5000, 30_000]);
        // Whether an idle store compacts itself.
        self.tidies = rng.chance(1, 2);
        if self.has_upgrade() && rng.chance(1, 2) {
            // The nodes start at an earlier feature level. The upper bound of `between` is exclusive.
            let any_earlier_level = rng.between(FEATURE_LEVEL_FIRST.into(), FEATURE_LEVEL.into());
            // The previous level is the most likely, because most upgrades start from the last release.
            self.old_level = if rng.chance(1, 2) {
                FEATURE_LEVEL - 1
            } else {
                u16::try_from(any_earlier_level).expect("it is a feature level")
            };
        }
        if self.is_large() {
            return;
        }
        self.link_kbits = *pick(
            rng,
            &[UNLIMITED_KBITS, UNLIMITED_KBITS, SLOW_LINK_KBITS, SLOW_LINK_KBITS, 10_000, 100_000],
        );
        // This is the padding of a record, so 0 gives the smallest records.
        self.record_bytes_max = *pick(rng, &[0, 0, 300, 300, 3000]);
        if self.link_kbits == SLOW_LINK_KBITS && rng.chance(1, 4) {
            self.record_bytes_max = 12_000;
        }
        // Very slow writes are tolerable only if at most one write in 20 is slow, and the clients' timeout is long.
        let client_timeout_ms = self.patience;
        let tolerates_very_slow_writes = self.slow_write_in >= 20 && client_timeout_ms >= 2000;
        if rng.chance(1, 10) && tolerates_very_slow_writes {
            // The maximum latency of a slow write.
            self.slow_write = 900;
        }
        if self.has_partitions() && rng.chance(1, 5) {
            // Either the traffic through the Raft log or that of the partitions pauses until the faults end.
            let traffic = *pick(rng, &[Traffic::Log, Traffic::Log, Traffic::Records]);
            let start_ms = rng.between(self.faults_until / 3, self.faults_until / 2);
            self.rest = Some(WorkloadPause { traffic, from: start_ms, until: self.faults_until });
        }
        // Whether the flight recorders are on.
        self.records_flights = rng.chance(1, 16);
        // A hasty producer has a timeout of a few milliseconds.
        self.has_hasty_producer = self.has_partitions() && rng.chance(1, 2);
    }

    /// Draws the faults of DNS, and the renewal of certificates.
    pub(super) fn draw_dns_and_certificates(&mut self, rng: &mut Stream) {
        if rng.chance(1, 4) {
            self.slow_down_dns();
        }
        // Whether DNS also returns stale addresses.
        self.stale_names = rng.chance(1, 4);
        self.renews_certificates = rng.chance(1, 4);
        self.certificate_seconds = *pick(rng, &[NO_EXPIRY, NO_EXPIRY, NO_EXPIRY, 6, 8, 16]);
    }

    /// Draws the optional features of the nodes, and the clients and operators that use them.
    pub(super) fn draw_features(&mut self, rng: &mut Stream, kind: Kind, world: WorldKind) {
        // The pure world drives sans-IO nodes, without QUIC.
        let is_pure = world == WorldKind::Pure;
        let uses_production_defaults = self.has_defaults;
        self.has_custom_driver = is_pure && rng.chance(3, 4);
        self.lease_reads = rng.chance(2, 5) && !uses_production_defaults;
        self.without_gossip_seeds = rng.chance(1, 4);
        self.gossips_at_wildcard = is_pure && rng.chance(1, 8);
        self.backs_up = is_pure && rng.chance(1, 6);
        self.has_priorities = rng.chance(1, 5);
        self.is_monitored = true;
        let has_joining_nodes = self.newcomers > 0;
        let can_add_joiner = matches!(kind, Kind::Short | Kind::Lasting | Kind::Long) && has_joining_nodes;
        // Whether an operator adds a joining node to the members, instead of the node asking for it alone.
        self.adds_by_hand = can_add_joiner && rng.chance(1, 6);
        if !self.is_large() {
            // Whether a client sends invalid or forbidden requests.
            self.blunders = rng.chance(1, 8);
            // The number of clients that make random calls from the whole API.
            self.explorers = *pick(rng, &[0, 1, 1, 2]);
            // Whether an operator restricts the permissions of some clients.
            self.restricts = rng.chance(1, 5);
            self.suspends_access = self.restricts && rng.chance(2, 3);
        }
        self.has_noisy_neighbor = !is_pure && !uses_production_defaults && rng.chance(1, 5);
    }

    /// Returns a knob whose value is lower than any that a seed draws, and that minimum.
    pub(super) fn knob_below_minimum(&self) -> Option<(Knob, u64)> {
        for (knob, values) in KNOBS.into_iter().chain(PARTITION_KNOBS) {
            let minimum = *values.start();
            if self.knobs.get(&knob).is_some_and(|value| u64::from(value.get()) < minimum) {
                return Some((knob, minimum));
            }
        }
        None
    }

    /// Lowers a random subset of the limits, in three of four runs.
    pub fn lower_limits(&mut self, rng: &mut Stream) {
        // The chance that each limit is lowered in this run, in tenths.
        let chance_in_tenths = *pick(rng, &[0, 3, 6, 8]);
        if self.is_large() {
            return;
        }
        for (knob, values) in KNOBS {
            let is_lowered = rng.chance(chance_in_tenths, 10);
            let value = draw_in_inclusive_range(rng, values);
            // An upgrade may start below feature level 4, where a full session table ends sessions that are in use.
            let must_keep_default = knob == Knob::Sessions && self.has_upgrade();
            if is_lowered && !must_keep_default {
                self.set_knob(knob, value);
            }
        }
        if rng.chance(chance_in_tenths, 10) {
            self.snapshot_bytes = *pick(rng, &[20_000, 100_000]);
        }
        if rng.chance(chance_in_tenths, 10) {
            // The limits in bytes must admit a batch of four records.
            let batch_bytes_max = self.record_bytes_max * 4;
            self.record_limits = Some(RecordLimits {
                tail_bytes: *pick(rng, &[0, 2000, 50_000]),
                answer_bytes: batch_bytes_max.max(*pick(rng, &[200, 2000, 1_000_000])),
                unwritten_bytes: batch_bytes_max.max(*pick(rng, &[1000, 1_000_000])),
                waiting: *pick(rng, &[24, 8192]),
            });
        }
        // The limit of the compacted entries that stay in memory is lowered half as often as the others.
        if rng.chance(chance_in_tenths, 20) {
            self.retained_bytes = 2000;
        }
        for (knob, values) in PARTITION_KNOBS {
            if self.has_partitions() && rng.chance(chance_in_tenths, 10) {
                self.set_knob(knob, draw_in_inclusive_range(rng, values));
            }
        }
    }

    /// Lowers a knob. Ignores a value that is 0 or exceeds 16 bits.
    pub fn set_knob(&mut self, knob: Knob, value: u64) {
        if let Some(value) = u16::try_from(value).ok().and_then(NonZeroU16::new) {
            self.knobs.insert(knob, value);
        }
    }

    /// Returns the knobs of the run. They must be in effect while its nodes, clients and checkers run.
    pub fn knobs(&self) -> Knobs {
        self.knobs.iter().map(|(knob, value)| (*knob, *value)).collect()
    }

    /// Returns when this traffic resumes, if it pauses at the time `at_ms`. Both are in milliseconds.
    pub fn idle_until(&self, traffic: Traffic, at_ms: u64) -> Option<u64> {
        let pause = self.rest?;
        let is_paused = pause.traffic == traffic && (pause.from..pause.until).contains(&at_ms);
        is_paused.then_some(pause.until)
    }

    /// Returns the seconds of the run in which the clients with restricted permissions get no new certificate, so that their
    /// certificates expire. Returns `None` if the run has no such period.
    pub(crate) fn certificate_lapse(&self) -> Option<Range<u64>> {
        let has_expiring_certificates = self.certificate_seconds != NO_EXPIRY;
        if !self.suspends_access || !has_expiring_certificates {
            return None;
        }
        let start_ms = match self.trial {
            // A trial checks the liveness of every call. The lapse falls into the period of these checks.
            Some(Trial::Lasting) => self.faults_until + self.recovery_bound_ms(),
            Some(Trial::Graceful) => self.faults_until + 1000,
            // Otherwise, it is centered in the fault phase, with a second to spare.
            None => self.faults_until.saturating_sub((CERTIFICATE_LAPSE_SECONDS + 1) * 1000) / 2,
        };
        let first_second = start_ms / 1000;
        Some(first_second..first_second + CERTIFICATE_LAPSE_SECONDS)
    }

    /// Applies the lowered limits to the settings of the replicas.
    pub(super) fn apply_record_limits(&self, settings: replicas::Settings) -> replicas::Settings {
        let Some(limits) = self.record_limits else { return settings };
        replicas::Settings {
            tail_bytes: to_usize(limits.tail_bytes),
            answer_bytes: to_usize(limits.answer_bytes),
            message_bytes: to_usize(limits.answer_bytes).saturating_mul(2),
            unwritten_bytes_max: to_usize(limits.unwritten_bytes),
            waiting_max: to_usize(limits.waiting),
            ..settings
        }
    }
}

fn draw_in_inclusive_range(rng: &mut Stream, values: RangeInclusive<u64>) -> u64 {
    rng.between(*values.start(), values.end() + 1)
}
