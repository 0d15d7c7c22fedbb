//! Applies claims about members: changes the table, the gossip queue and the suspicions, and emits events.
//!
//! [`evaluate_claim`](super::member::evaluate_claim) decides which claim wins, and this module carries out the decision. Claims
//! about this member itself are not checked but [refuted](super::own).
//!
//! An *accusation* is a Suspect, Dead or Left claim. A claim is *first-hand* if its sender is the member that it is about,
//! and *forwarded* otherwise. Its [`Epoch`] is SWIM's incarnation number. A *tombstone* keeps a member that is dead or has left in
//! the table for some time, so that older claims do not revive it.

use core::time::Duration;

use super::epoch::Epoch;
use super::member::{Claim, Record, State, Verdict, evaluate_claim};
use super::state::{Cause, RecentDeath, TimeoutRange, Tombstone, Tombstones};
use super::suspicion::{Accusation, DueAction};
use super::table::MemberIndex;
use super::{Event, Swim, Target};
use crate::base::id::NodeId;
use crate::base::time::Instant;

/// Number of tombstones that may be kept even in a small cluster.
const TOMBSTONE_CAPACITY_MIN: usize = 4096;
/// Number of tombstones that may be kept for each live member.
const TOMBSTONES_PER_MEMBER: usize = 4;

/// A suspect gets a final notice before its timeout only while fewer accusations than this are queued.
const FINAL_NOTICE_BACKLOG_MAX: usize = 64;
/// Maximum number of recently dead members that still receive updates.
const RECENT_DEATHS_MAX: usize = 64;

impl Tombstones {
    fn add(&mut self, id: NodeId, epoch: Epoch, expires_at: Instant) {
        self.by_expiry.push_back(Tombstone { expires_at, id, epoch });
    }

    /// Records that a member has just been declared dead. It still receives gossip for a while, in case it is alive.
    fn add_recent_death(&mut self, id: NodeId, now: Instant) {
        if self.recent_deaths.len() == RECENT_DEATHS_MAX {
            self.recent_deaths.pop_front();
        }
        self.recent_deaths.push_back(RecentDeath { died_at: now, id });
    }

    /// Returns the number of members that died within the last `window`.
    pub(super) fn recently_dead_count(&self, now: Instant, window: Duration) -> usize {
        self.recent_deaths.iter().rev().take_while(|death| now < death.died_at + window).count()
    }

    /// Returns a recently dead member by position, the latest first.
    pub(super) fn nth_recently_dead(&self, position: usize) -> Option<NodeId> {
        self.recent_deaths.iter().rev().nth(position).map(|death| death.id)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.by_expiry.front().map(|tombstone| tombstone.expires_at)
    }
}

impl Swim {
    /// Applies an Alive claim. If it is accepted and `should_gossip` is set, it is passed on to other members.
    pub(super) fn apply_alive(
        &mut self,
        record: &Record,
        metadata: Option<&[u8]>,
        is_first_hand: bool,
        should_gossip: bool,
    ) {
        if record.id == self.config.id {
            self.handle_claim_with_own_id(record.epoch, record.boot, Some(record.address));
            return;
        }
        let known_index = self.table.find(record.id);
        let known_epoch = known_index.map(|index| self.table.entry(index).epoch);
        // A forwarded claim may be forged, with an epoch that the member could never exceed. It therefore has to pass
        // the same strict check against the wall clock as an accusation.
        let needs_strict_check = !is_first_hand;
        let is_epoch_plausible = record.epoch.is_plausible(needs_strict_check, known_epoch, self.wall);
        if !is_epoch_plausible || !record.has_address() {
            self.stats.implausible += 1;
            return;
        }
        if let Some(index) = known_index
            && known_epoch == Some(record.epoch)
        {
            self.apply_alive_with_known_epoch(index, record, metadata);
            return;
        }
        let known_state_and_epoch = known_index.map(|index| self.state_and_epoch(index));
        if evaluate_claim(Claim::Alive, record.epoch, known_state_and_epoch) != Verdict::Accept {
            return;
        }
        if known_index.is_none() && self.table.len() >= self.config.members_max {
            self.stats.table_full += 1;
            return;
        }
        let index = self.store_record(known_index, record);
        self.store_metadata(record, metadata);
        if should_gossip {
            self.broadcasts.enqueue(&self.table, index);
        }
    }

    /// Stores the record of an accepted Alive claim, and emits the events for what has changed.
    fn store_record(&mut self, known_index: Option<MemberIndex>, record: &Record) -> MemberIndex {
        let now_seconds = self.now_seconds();
        let Some(index) = known_index else {
            self.emit(Event::Joined(record.id));
            return self.table.insert(record, State::Alive, now_seconds, &mut self.rngs.order);
        };
        let old_record = self.table.record(index);
        let old_state = self.table.entry(index).state;
        self.suspicions.end(index);
        self.table.replace_record(index, record, State::Alive, now_seconds, &mut self.rngs.order);
        match old_state {
            State::Alive => {}
            State::Suspect => {
                // The suspect has refuted the suspicion.
                self.emit(Event::Cleared(record.id));
                self.on_suspect_answered();
            }
            State::Dead | State::Left => self.emit(Event::Rejoined(record.id)),
        }
        // There was no address if the member was known only from a Dead or Left claim.
        let had_address = old_record.has_address();
        if had_address && old_record.address != record.address {
            self.emit(Event::AddressChanged(record.id));
        }
        let metadata_and_zone =
            |record: &Record| (record.metadata_version, record.metadata_hash, record.zone);
        // A member that restarts before it is declared dead does not rejoin, so its restart is reported as an update.
        let has_restarted = old_record.boot != record.boot && had_address && old_state.is_live();
        if metadata_and_zone(&old_record) != metadata_and_zone(record) || has_restarted {
            self.emit(Event::Updated(record.id));
        }
        index
    }

    /// Handles a record with the epoch that is already known.
    ///
    /// Usually it is a repetition. It can also be the missing record for an epoch that is known only from an accusation,
    /// or show that two processes share one ID.
    ///
    /// The same epoch with another boot number is no conflict: the member was started twice within one second.
    /// If both processes are running, they learn of each other and report it themselves.
    fn apply_alive_with_known_epoch(&mut self, index: MemberIndex, record: &Record, metadata: Option<&[u8]>) {
        let entry = self.table.entry(index);
        if entry.is_record_outdated {
            let state = entry.state;
            let now_seconds = self.now_seconds();
            self.table.replace_record(index, record, state, now_seconds, &mut self.rngs.order);
            self.store_metadata(record, metadata);
        } else if self.table.conflicts_with(index, record) {
            self.report_id_conflict(record.id);
        }
    }

    /// Applies the claim of member `accuser` that `id` is a suspect. If `id` is this member, the refutation goes to `reply_to`.
    pub(super) fn apply_suspect(
        &mut self,
        id: NodeId,
        epoch: Epoch,
        accuser: NodeId,
        reply_to: Option<Target>,
    ) {
        if !self.admit_accusation(id, epoch, Some(accuser), reply_to) {
            return;
        }
        // A member that is known only from a Dead or Left claim counts as unknown.
        let known_index = self.table.find(id).filter(|index| !self.table.entry(*index).is_address_unknown());
        let verdict =
            evaluate_claim(Claim::Suspect, epoch, known_index.map(|index| self.state_and_epoch(index)));
        match (verdict, known_index) {
            (Verdict::Accept, Some(index)) => self.begin_suspicion(index, epoch, accuser, Cause::FailedProbe),
            (Verdict::Confirm, Some(index)) => {
                if self.suspicions.confirm(index, accuser) {
                    self.stats.confirmations += 1;
                    self.broadcasts.enqueue(&self.table, index);
                }
            }
            // The table lacks the suspect, so anti-entropy has to complete it.
            (Verdict::Incomplete, _) => self.syncing.record_unknown_member(),
            (Verdict::Ignore, _) => {}
            // These cannot occur: `Doubt` is for Dead claims, and `Accept` and `Confirm` need a known member.
            (Verdict::Doubt, _) | (Verdict::Accept | Verdict::Confirm, None) => {}
        }
    }

    /// Applies this member's own claim that `id` is a suspect.
    pub(super) fn suspect_on_own_evidence(&mut self, id: NodeId, epoch: Epoch) {
        let accuser = self.config.id;
        let reply_to = None;
        self.apply_suspect(id, epoch, accuser, reply_to);
    }

    /// Starts a suspicion, or restarts it with a higher epoch.
    pub(super) fn begin_suspicion(
        &mut self,
        index: MemberIndex,
        epoch: Epoch,
        accuser: NodeId,
        cause: Cause,
    ) {
        let entry = self.table.entry(index);
        let id = entry.id();
        let old_state = entry.state;
        let zone = self.table.zone(index);
        // When many members fail their probes at once, no suspicion times out before this time.
        let mass_suspicion_end =
            if cause == Cause::FailedProbe { self.update_mass_suspicion(zone) } else { None };
        let accusation = Accusation {
            by: accuser,
            cause,
            zone,
            timeout_range: self.timeout_range(cause),
            held_until: mass_suspicion_end,
        };
        let now_seconds = self.now_seconds();
        self.table.set_state_and_epoch(index, State::Suspect, epoch, now_seconds, &mut self.rngs.order);
        self.suspicions.begin(index, accusation, self.now);
        self.stats.suspicions += 1;
        match old_state {
            State::Alive => self.emit(Event::Suspected(id)),
            State::Suspect => {}
            State::Dead | State::Left => {
                self.emit(Event::Rejoined(id));
                self.emit(Event::Suspected(id));
            }
        }
        self.broadcasts.enqueue(&self.table, index);
    }

    /// Returns the timeout range of a suspicion that begins now.
    fn timeout_range(&self, cause: Cause) -> TimeoutRange {
        let timing = &self.config.timing;
        let cluster_size = self.table.cluster_size();
        let timeout_min = timing.min_suspicion_timeout(cluster_size);
        let timeout_max = timing.max_suspicion_timeout(cluster_size);
        let can_be_confirmed = cause == Cause::FailedProbe && self.config.caution.confirmation;
        // A suspicion that requires no confirmations has the minimum timeout from the start.
        let required_confirmations =
            if can_be_confirmed { timing.required_confirmations(cluster_size) } else { 0 };
        TimeoutRange::new(timeout_min, timeout_max, required_confirmations)
    }

    /// Applies a claim that `id` is dead. If `id` is this member, the refutation goes to `reply_to`.
    pub(super) fn apply_dead(&mut self, id: NodeId, epoch: Epoch, reply_to: Option<Target>) {
        // A Dead claim does not name its accuser.
        let accuser = None;
        if !self.admit_accusation(id, epoch, accuser, reply_to) {
            return;
        }
        let known_index = self.table.find(id);
        let verdict =
            evaluate_claim(Claim::Dead, epoch, known_index.map(|index| self.state_and_epoch(index)));
        match (verdict, known_index) {
            (Verdict::Accept, Some(index)) => {
                let is_delayed = self.delay_dead_claim(index, epoch);
                if !is_delayed {
                    self.mark_dead_or_left(index, State::Dead, epoch);
                }
            }
            (Verdict::Accept, None) => self.insert_tombstone(id, epoch, State::Dead),
            // `Doubt`: the member is alive in the table. It gets the chance to refute the claim, unless `caution.doubt` is off.
            (Verdict::Doubt, Some(index)) if !self.config.caution.doubt => {
                self.mark_dead_or_left(index, State::Dead, epoch);
            }
            (Verdict::Doubt, _) => self.queue_accusation_to_accused(id, epoch),
            (Verdict::Ignore | Verdict::Confirm | Verdict::Incomplete, _) => {}
        }
    }

    /// Delays a Dead claim about a suspect, so that the suspect can refute it. Returns whether the claim was
    /// delayed.
    ///
    /// The suspect is notified, and its timeout drops to the minimum, with a grace period. Without this delay, a
    /// malicious member could kill any member by sending a Suspect and a Dead claim together, and stale Dead claims from
    /// a network partition would arrive before the refutations.
    fn delay_dead_claim(&mut self, index: MemberIndex, epoch: Epoch) -> bool {
        let is_delay_enabled = self.config.caution.doubt;
        if self.table.entry(index).state != State::Suspect || !is_delay_enabled {
            return false;
        }
        if epoch > self.table.entry(index).epoch {
            // The suspicion restarts with the new epoch. With this cause, it has the minimum timeout.
            let accuser = self.config.id;
            self.begin_suspicion(index, epoch, accuser, Cause::PossiblyGone);
            return true;
        }
        let grace_until = self.now + self.protocol_period();
        let has_granted_grace = self.suspicions.shorten_on_dead_claim(index, grace_until);
        if has_granted_grace {
            self.queue_accusation_to_accused(self.table.entry(index).id(), epoch);
        }
        true
    }

    /// Applies a claim that `id` has left, which member `sender_id` has sent.
    pub(super) fn apply_left(
        &mut self,
        id: NodeId,
        epoch: Epoch,
        sender_id: NodeId,
        reply_to: Option<Target>,
    ) {
        // A Left claim does not name its accuser.
        let accuser = None;
        if !self.admit_accusation(id, epoch, accuser, reply_to) {
            return;
        }
        let known_index = self.table.find(id);
        if sender_id != id {
            self.apply_forwarded_left(known_index, epoch, sender_id);
            return;
        }
        let verdict =
            evaluate_claim(Claim::Left, epoch, known_index.map(|index| self.state_and_epoch(index)));
        if verdict != Verdict::Accept {
            return;
        }
        match known_index {
            Some(index) => self.mark_dead_or_left(index, State::Left, epoch),
            None => self.insert_tombstone(id, epoch, State::Left),
        }
    }

    /// Handles a Left claim that did not come from the leaving member itself.
    ///
    /// Leaving is final, so other members must not be able to forge it. The member gets the minimum suspicion
    /// timeout to refute the claim, and is marked as left if it does not.
    fn apply_forwarded_left(&mut self, known_index: Option<MemberIndex>, epoch: Epoch, sender_id: NodeId) {
        let Some(index) = known_index else { return };
        let (state, known_epoch) = self.state_and_epoch(index);
        let is_suspected_of_leaving =
            self.suspicions.latest_accuser(index).is_some_and(|accuser| accuser.reported_left);
        let is_already_reported = is_suspected_of_leaving && known_epoch >= epoch;
        if !state.is_live() || epoch < known_epoch || is_already_reported {
            return;
        }
        // This counts the forwarded Left claims that start a suspicion.
        self.stats.hearsay_goodbyes += 1;
        self.begin_suspicion(index, epoch, sender_id, Cause::ReportedLeft);
    }

    /// Refutes an accusation against this member, and drops one with an implausible epoch.
    ///
    /// Returns `true` for any other accusation, which the caller then applies to the table.
    fn admit_accusation(
        &mut self,
        id: NodeId,
        epoch: Epoch,
        accuser: Option<NodeId>,
        reply_to: Option<Target>,
    ) -> bool {
        if id == self.config.id {
            self.handle_accusation_against_self(epoch, accuser, reply_to);
            return false;
        }
        let known_epoch = self.table.find(id).map(|index| self.table.entry(index).epoch);
        let is_plausible = epoch.is_plausible_accusation(known_epoch, self.wall);
        if !is_plausible {
            self.stats.implausible += 1;
        }
        is_plausible
    }

    pub(super) fn state_and_epoch(&self, index: MemberIndex) -> (State, Epoch) {
        let entry = self.table.entry(index);
        (entry.state, entry.epoch)
    }

    /// Sets a member's state to `state`, which is Dead or Left, and gossips that.
    fn mark_dead_or_left(&mut self, index: MemberIndex, state: State, epoch: Epoch) {
        let old_state = self.table.entry(index).state;
        let id = self.table.entry(index).id();
        self.suspicions.end(index);
        let now_seconds = self.now_seconds();
        self.table.set_state_and_epoch(index, state, epoch, now_seconds, &mut self.rngs.order);
        if old_state != state {
            self.emit(if state == State::Left { Event::Left(id) } else { Event::Dead(id) });
        }
        self.tombstones.add(id, epoch, self.now + self.config.timing.retention);
        if state == State::Dead && !self.table.entry(index).is_address_unknown() {
            self.tombstones.add_recent_death(id, self.now);
        }
        self.broadcasts.enqueue(&self.table, index);
        self.evict_excess_tombstones();
    }

    /// Stores a Dead or Left claim about an unknown member, and gossips it.
    fn insert_tombstone(&mut self, id: NodeId, epoch: Epoch, state: State) {
        if self.table.len() >= self.config.members_max {
            self.stats.table_full += 1;
            return;
        }
        let record = Record::without_address(id, epoch);
        let now_seconds = self.now_seconds();
        let index = self.table.insert(&record, state, now_seconds, &mut self.rngs.order);
        self.tombstones.add(id, epoch, self.now + self.config.timing.retention);
        self.broadcasts.enqueue(&self.table, index);
        self.evict_excess_tombstones();
    }

    /// Declares suspects dead when their timeout has expired, and notifies others whose timeout is close.
    pub(super) fn expire_suspicions(&mut self) {
        while let Some(action) = self.suspicions.pop_due_action(self.now) {
            match action {
                DueAction::Notify(index) => self.queue_final_notice(index),
                DueAction::TimedOut { index, reported_left: true } => {
                    let epoch = self.table.entry(index).epoch;
                    self.mark_dead_or_left(index, State::Left, epoch);
                }
                DueAction::TimedOut { index, reported_left: false } => {
                    self.stats.declared_dead += 1;
                    let epoch = self.table.entry(index).epoch;
                    self.mark_dead_or_left(index, State::Dead, epoch);
                }
            }
        }
    }

    /// Queues the final notice, which tells a suspect of its suspicion shortly before the timeout.
    ///
    /// After a partition there may be thousands of suspects. Then only some are notified, and an answer from
    /// one of them gives all others more time.
    fn queue_final_notice(&mut self, index: MemberIndex) {
        let is_notice_enabled = self.config.caution.doubt;
        if is_notice_enabled && self.syncing.queued_accusation_count() < FINAL_NOTICE_BACKLOG_MAX {
            let entry = self.table.entry(index);
            self.queue_accusation_to_accused(entry.id(), entry.epoch);
        }
    }

    /// Removes members that have been dead for the retention time.
    pub(super) fn expire_tombstones(&mut self) {
        while self.tombstones.deadline().is_some_and(|expires_at| expires_at <= self.now) {
            self.remove_oldest_tombstone();
        }
    }

    fn evict_excess_tombstones(&mut self) {
        let capacity = TOMBSTONE_CAPACITY_MIN.max(TOMBSTONES_PER_MEMBER * self.table.cluster_size());
        while self.tombstones.by_expiry.len() > capacity {
            self.remove_oldest_tombstone();
        }
    }

    fn remove_oldest_tombstone(&mut self) {
        let Tombstone { id, epoch, .. } =
            self.tombstones.by_expiry.pop_front().expect("the caller has seen a tombstone");
        let Some(index) = self.table.find(id) else { return };
        // The tombstone is outdated if the member has rejoined, or has another epoch by now.
        if self.table.entry(index).state.is_live() || self.table.entry(index).epoch != epoch {
            return;
        }
        self.broadcasts.remove(index);
        self.table.remove(index);
        self.metadata_cache.remove(id);
        self.stats.forgotten += 1;
    }
}
