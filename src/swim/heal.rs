//! Pings dead members, so that the two sides of a network partition find each other again.
//!
//! After a partition, each side considers the other dead, and members do not probe dead members. Every few seconds, a
//! member may therefore make a *heal attempt*: it pings one dead member, or the *lost* addresses of one
//! [seed](super::seeds), which are those at which it knows no live member. In a cluster of n members, each does so with
//! probability `10 / n`, so a large cluster makes about two attempts per second regardless of its size. An isolated
//! member makes three attempts per second indefinitely. An attempt also resolves the names of the seeds again, if their
//! addresses are old.
//!
//! The ping carries the sender's accusation against the receiver. A receiver that was wrongly declared dead refutes the
//! accusation with a higher epoch (SWIM's incarnation number), and then the two members compare their [tables](super::sync).

use core::time::Duration;

use super::member::State;
use super::message::{Body, Header, Kind, NO_SEQUENCE};
use super::seeds::Seed;
use super::send::ExtraUpdate;
use super::state::Healing;
use super::table::random_position;
use super::{Lifecycle, Output, Swim, TIMER_DELAY_MIN, Target, random_delay};
use crate::base::id::NodeId;
use crate::base::primitives::to_u64;
use crate::base::time::Instant;

/// Expected number of attempts of all members together in one heal interval. Each member makes at most one.
const CLUSTER_ATTEMPTS_PER_INTERVAL: u64 = 10;
/// Interval between attempts of a member that knows no live member.
const ISOLATED_INTERVAL: Duration = Duration::from_secs(1);
/// Number of attempts of an isolated member in each [`ISOLATED_INTERVAL`].
const ISOLATED_ATTEMPTS_PER_INTERVAL: usize = 3;
/// Members that died within this multiple of `Timing::recently_dead` are pinged more often than other dead ones.
const RECENTLY_DEAD_FACTOR: u32 = 4;

/// Maximum number of random draws in search of a member that is dead and has not left.
const DEAD_MEMBER_DRAWS_MAX: usize = 4;

impl Healing {
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.next_attempt_at
    }
}

impl Swim {
    /// Starts the timer if a member is dead or a seed may lead to unknown members, and stops it otherwise.
    pub(super) fn update_heal_timer(&mut self) {
        let is_healing_suspended =
            matches!(self.lifecycle, Lifecycle::Idle | Lifecycle::Joining | Lifecycle::Leaving);
        let may_find_members =
            |seed: &Seed| seed.may_resolve_to_new_addresses() || seed.has_lost_address(&self.table);
        let has_candidates =
            !self.table.dead_peers().is_empty() || self.joining.seeds.iter().any(may_find_members);
        if is_healing_suspended || !has_candidates {
            self.healing.next_attempt_at = None;
        } else if self.healing.next_attempt_at.is_none() {
            let interval = self.heal_interval();
            let delay = random_delay(&mut self.rngs.heal, interval);
            self.healing.next_attempt_at = Some(self.now + delay.max(TIMER_DELAY_MIN));
        }
    }

    /// Stops the timer, so that `update_heal_timer` restarts it with the interval of the current lifecycle state.
    pub(super) fn stop_heal_timer(&mut self) {
        self.healing.next_attempt_at = None;
    }

    fn heal_interval(&self) -> Duration {
        if self.lifecycle == Lifecycle::Isolated {
            ISOLATED_INTERVAL
        } else {
            self.config.timing.heal_interval
        }
    }

    pub(super) fn heal_if_due(&mut self) {
        let is_due = self.healing.next_attempt_at.is_some_and(|attempt_at| attempt_at <= self.now);
        if !is_due {
            return;
        }
        self.healing.next_attempt_at = Some(self.now + self.heal_interval());
        if self.lifecycle == Lifecycle::Isolated {
            for _ in 0..ISOLATED_ATTEMPTS_PER_INTERVAL {
                self.attempt_heal();
            }
            return;
        }
        let cluster_size = to_u64(self.table.cluster_size());
        // In a small cluster, every member makes an attempt.
        let attempting_member_count = CLUSTER_ATTEMPTS_PER_INTERVAL.min(cluster_size);
        if self.rngs.heal.chance(attempting_member_count, cluster_size) {
            self.attempt_heal();
        }
    }

    /// Resolves the seed names that are due, and pings one dead member or the lost addresses of one seed.
    fn attempt_heal(&mut self) {
        for seed in self.joining.seeds.iter_mut().filter(|seed| seed.is_lookup_due(self.now)) {
            self.outputs.push(Output::Resolve(seed.begin_lookup(self.now)));
        }
        if let Some(seed_index) = self.choose_seed() {
            self.ping_seed(seed_index);
        } else if let Some(to) = self.choose_recently_dead_member().or_else(|| self.choose_dead_member()) {
            self.send_heal_ping(to);
        }
    }

    /// Returns the index of a random seed with a lost address, or `None` to leave the attempt to a dead member.
    fn choose_seed(&mut self) -> Option<usize> {
        let seeds = &self.joining.seeds;
        let candidates: Vec<usize> =
            (0..seeds.len()).filter(|index| seeds[*index].has_lost_address(&self.table)).collect();
        if candidates.is_empty() {
            return None;
        }
        // Seeds get half of the attempts, however many members are dead.
        if !self.table.dead_peers().is_empty() && !self.rngs.heal.chance(1, 2) {
            return None;
        }
        Some(candidates[random_position(&mut self.rngs.heal, candidates.len())])
    }

    /// In half of the calls, returns a random member that died recently. Such a member is more likely to be back.
    fn choose_recently_dead_member(&mut self) -> Option<Target> {
        let recency_window = self.config.timing.recently_dead.saturating_mul(RECENTLY_DEAD_FACTOR);
        let recently_dead_count = self.tombstones.recently_dead_count(self.now, recency_window);
        if recently_dead_count == 0 || !self.rngs.heal.chance(1, 2) {
            return None;
        }
        let position = random_position(&mut self.rngs.heal, recently_dead_count);
        let id = self.tombstones.nth_recently_dead(position)?;
        // The member may have rejoined or left since it died.
        if self.is_dead(id) { self.target_of(id) } else { None }
    }

    /// Returns a random dead member with a known address, if a few draws find one.
    fn choose_dead_member(&mut self) -> Option<Target> {
        for _ in 0..DEAD_MEMBER_DRAWS_MAX {
            // A member that has left is not pinged.
            let index = self.table.random_dead_or_left(&mut self.rngs.heal)?;
            let to = self.target_at(index);
            let entry = self.table.entry(index);
            if entry.state == State::Dead && !entry.is_address_unknown() {
                return Some(to);
            }
        }
        None
    }

    fn send_heal_ping(&mut self, to: Target) {
        self.stats.heal_pings += 1;
        self.send(to, Kind::HealPing, Body::Empty, NO_SEQUENCE, ExtraUpdate::OwnRecord);
    }

    fn is_dead(&self, id: NodeId) -> bool {
        self.table.find(id).is_some_and(|index| self.table.entry(index).state == State::Dead)
    }

    /// Pings addresses of a seed at which no live member is known.
    pub(super) fn ping_seed(&mut self, seed_index: usize) {
        for address in self.joining.seeds[seed_index]
            .sample_addresses_without_live_member(&self.table, &mut self.rngs.heal)
        {
            self.send_heal_ping(Target { id: None, address });
        }
    }

    /// Handles the answer to a heal ping.
    pub(super) fn handle_heal_ack(&mut self, header: &Header, responder: Target) {
        self.joining.record_responder(responder.address, header.source);
        if header.membership_hash != self.table.membership_hash() {
            self.start_sync(responder);
        }
    }
}
