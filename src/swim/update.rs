//! Applies claims about members: changes the table, the gossip queue and the suspicions, and emits events.
//!
//! [`judge`](super::member::judge) decides which claim wins, and this module carries out the decision. Claims
//! about this member itself are not judged but [refuted](super::own).

use core::net::{Ipv4Addr, SocketAddr};
use core::time::Duration;

use super::epoch::Epoch;
use super::member::{Claim, Record, State, Verdict, judge};
use super::state::{Cause, TimeoutRange, Tombstones};
use super::suspicion::{Accusation, Due};
use super::table::MemberIndex;
use super::{Event, Swim, Target};
use crate::base::id::NodeId;
use crate::base::time::Instant;

/// Minimum capacity for dead members, however few members are live.
const DEAD_MIN: usize = 4096;
/// Maximum number of accused members that wait to be notified. Above it, suspects get no notice before their
/// timeout.
const NOTICES_MAX: usize = 64;
/// Maximum number of recently dead members that still receive updates.
const RECENT_MAX: usize = 64;

impl Tombstones {
    fn add(&mut self, id: NodeId, epoch: Epoch, now: Instant, until: Instant, is_reachable: bool) {
        self.all.push_back((until, id, epoch));
        if !is_reachable {
            return;
        }
        if self.recent.len() == RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((now, id));
    }

    /// Returns the number of members that died within the last `patience`.
    pub(super) fn recently_dead(&self, now: Instant, patience: Duration) -> usize {
        self.recent.iter().rev().take_while(|(died, _)| now < *died + patience).count()
    }

    /// Returns a recently dead member by position, the latest first.
    pub(super) fn recent(&self, position: usize) -> Option<NodeId> {
        self.recent.iter().rev().nth(position).map(|(_, id)| *id)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.all.front().map(|(until, _, _)| *until)
    }
}

impl Swim {
    /// Applies an Alive claim.
    ///
    /// `is_first_hand` means that the claim came from the member itself. `is_news` means that it is passed on
    /// by gossip.
    pub(super) fn apply_alive(
        &mut self,
        record: &Record,
        metadata: Option<&[u8]>,
        is_first_hand: bool,
        is_news: bool,
    ) {
        if record.id == self.config.id {
            self.apply_own_id_claim(record.epoch, record.boot, Some(record.address));
            return;
        }
        let found = self.table.find(record.id);
        // A claim that another member passed on may be forged, with an epoch that the owner cannot exceed. So
        // it has to pass the stricter check.
        let known = found.map(|place| self.table.entry(place).epoch);
        if !record.epoch.is_plausible(!is_first_hand, known, self.wall) || record.address.port() == 0 {
            self.stats.implausible += 1;
            return;
        }
        if let Some(place) = found.filter(|_| known == Some(record.epoch)) {
            self.apply_again(place, record, metadata);
            return;
        }
        let held = found.map(|place| self.held(place));
        if judge(Claim::Alive, record.epoch, held) != Verdict::Accept {
            return;
        }
        if found.is_none() && self.table.len() >= self.config.members_max {
            self.stats.table_full += 1;
            return;
        }
        let place = self.store_record(found, record);
        self.keep_description(record, metadata);
        if is_news {
            self.news.put(&self.table, place);
        }
    }

    fn store_record(&mut self, found: Option<MemberIndex>, record: &Record) -> MemberIndex {
        let second = self.second();
        let Some(place) = found else {
            self.emit(Event::Joined(record.id));
            return self.table.insert(record, State::Alive, second, &mut self.draws.order);
        };
        let before = self.table.record(place);
        let state = self.table.entry(place).state;
        self.suspicions.end(place);
        self.table.renew(place, record, State::Alive, second, &mut self.draws.order);
        match state {
            State::Alive => {}
            State::Suspect => {
                self.emit(Event::Cleared(record.id));
                self.grant_grace_period();
            }
            State::Dead | State::Left => self.emit(Event::Rejoined(record.id)),
        }
        if before.address != record.address && before.address.port() != 0 {
            self.emit(Event::AddressChanged(record.id));
        }
        let description = |record: &Record| (record.metadata_version, record.metadata_hash, record.zone);
        // A member that restarts within a suspicion would otherwise cause no event.
        let has_restarted = before.boot != record.boot
            && before.address.port() != 0
            && matches!(state, State::Alive | State::Suspect);
        if description(&before) != description(record) || has_restarted {
            self.emit(Event::Updated(record.id));
        }
        place
    }

    /// Handles a record with the epoch that is already known.
    ///
    /// It is a repetition, or the record that belongs to an epoch known only from an accusation, or a sign that
    /// two processes share one ID.
    ///
    /// The same epoch with another boot number is no conflict: the member was started twice within one second.
    /// If both processes are running, they learn of each other and report it themselves.
    fn apply_again(&mut self, place: MemberIndex, record: &Record, metadata: Option<&[u8]>) {
        let entry = self.table.entry(place);
        if entry.is_record_outdated {
            let state = entry.state;
            let second = self.second();
            self.table.renew(place, record, state, second, &mut self.draws.order);
            self.keep_description(record, metadata);
        } else if self.table.is_doubled_by(place, record) {
            self.note_conflict(record.id);
        }
    }

    pub(super) fn apply_suspect(&mut self, id: NodeId, epoch: Epoch, by: NodeId, back: Option<Target>) {
        if !self.is_to_be_judged(id, epoch, Some(by), back) {
            return;
        }
        let found = self.table.find(id).filter(|place| !self.table.entry(*place).is_address_unknown());
        match (judge(Claim::Suspect, epoch, found.map(|place| self.held(place))), found) {
            (Verdict::Accept, Some(place)) => self.suspect(place, epoch, by, Cause::Silence),
            (Verdict::Confirm, Some(place)) => {
                if self.suspicions.confirm(place, by) {
                    self.stats.confirmations += 1;
                    self.news.put(&self.table, place);
                }
            }
            (Verdict::Incomplete, _) => self.syncing.note_unknown_member(),
            (Verdict::Ignore | Verdict::Accept | Verdict::Confirm | Verdict::Doubt, _) => {}
        }
    }

    /// Starts a suspicion, or restarts it with a higher epoch.
    pub(super) fn suspect(&mut self, place: MemberIndex, epoch: Epoch, by: NodeId, cause: Cause) {
        let (id, state, zone) = {
            let entry = self.table.entry(place);
            (entry.id(), entry.state, self.table.zone(place))
        };
        let held_until = if cause == Cause::Silence { self.check_mass_suspicion(zone) } else { None };
        let accusation = Accusation { by, cause, zone, timeout_range: self.timeout_range(cause), held_until };
        let second = self.second();
        self.table.set(place, State::Suspect, epoch, second, &mut self.draws.order);
        self.suspicions.begin(place, accusation, self.now);
        self.stats.suspicions += 1;
        match state {
            State::Alive => self.emit(Event::Suspected(id)),
            State::Suspect => {}
            State::Dead | State::Left => {
                self.emit(Event::Rejoined(id));
                self.emit(Event::Suspected(id));
            }
        }
        self.news.put(&self.table, place);
    }

    /// Returns the timeout range of a suspicion that begins now.
    fn timeout_range(&self, cause: Cause) -> TimeoutRange {
        let timing = &self.config.timing;
        let n = self.table.size();
        let shortest = timing.suspicion_shortest(n);
        let longest = timing.suspicion_longest(n);
        let is_fixed = cause != Cause::Silence || !self.config.caution.confirmation;
        let confirmations = if is_fixed { 0 } else { timing.confirmations(n) };
        TimeoutRange::new(shortest, longest, confirmations)
    }

    pub(super) fn apply_dead(&mut self, id: NodeId, epoch: Epoch, back: Option<Target>) {
        if !self.is_to_be_judged(id, epoch, None, back) {
            return;
        }
        let found = self.table.find(id);
        match (judge(Claim::Dead, epoch, found.map(|place| self.held(place))), found) {
            (Verdict::Accept, Some(place)) if self.delay_dead_claim(place, epoch) => {}
            (Verdict::Accept, Some(place)) => self.declare(place, State::Dead, epoch),
            (Verdict::Accept, None) => self.insert_tombstone(id, epoch, State::Dead),
            (Verdict::Doubt, Some(place)) if !self.config.caution.doubt => {
                self.declare(place, State::Dead, epoch);
            }
            (Verdict::Doubt, _) => self.accuse(id, epoch),
            (Verdict::Ignore | Verdict::Confirm | Verdict::Incomplete, _) => {}
        }
    }

    /// Delays a Dead claim about a suspect, so that the suspect can refute it. Returns whether the claim was
    /// delayed.
    ///
    /// The suspect gets the shortest suspicion timeout and is notified. The last period of its time is not
    /// taken from it. Otherwise a malicious member could send a Suspect and a Dead claim together and kill any
    /// member. And after a partition, Dead claims from that time would arrive before the refutations.
    fn delay_dead_claim(&mut self, place: MemberIndex, epoch: Epoch) -> bool {
        if self.table.entry(place).state != State::Suspect || !self.config.caution.doubt {
            return false;
        }
        if epoch > self.table.entry(place).epoch {
            self.suspect(place, epoch, self.config.id, Cause::PossiblyGone);
            return true;
        }
        let is_first = self.suspicions.hasten(place, self.now + self.period());
        if is_first {
            self.accuse(self.table.entry(place).id(), epoch);
        }
        true
    }

    pub(super) fn apply_left(&mut self, id: NodeId, epoch: Epoch, from: NodeId, back: Option<Target>) {
        if !self.is_to_be_judged(id, epoch, None, back) {
            return;
        }
        let found = self.table.find(id);
        if from != id {
            self.apply_leave(found, epoch, from);
            return;
        }
        if judge(Claim::Left, epoch, found.map(|place| self.held(place))) != Verdict::Accept {
            return;
        }
        match found {
            Some(place) => self.declare(place, State::Left, epoch),
            None => self.insert_tombstone(id, epoch, State::Left),
        }
    }

    /// Handles a Left claim that did not come from the leaving member itself.
    ///
    /// Leaving is final, so other members must not be able to forge it. The member gets the shortest suspicion
    /// timeout to refute the claim, and has left if it does not.
    fn apply_leave(&mut self, found: Option<MemberIndex>, epoch: Epoch, from: NodeId) {
        let Some(place) = found else { return };
        let (state, held) = self.held(place);
        let is_suspected_of_it =
            self.suspicions.accuser(place).is_some_and(|(_, reported_left)| reported_left && held >= epoch);
        if !state.is_live() || epoch < held || is_suspected_of_it {
            return;
        }
        self.stats.hearsay_goodbyes += 1;
        self.suspect(place, epoch, from, Cause::ReportedLeft);
    }

    /// Checks that a claim about another member is to be judged.
    ///
    /// Claims against this member are refuted here, and claims with implausible epochs are dropped.
    fn is_to_be_judged(
        &mut self,
        id: NodeId,
        epoch: Epoch,
        by: Option<NodeId>,
        back: Option<Target>,
    ) -> bool {
        if id == self.config.id {
            self.accused(epoch, by, back);
            return false;
        }
        let known = self.table.find(id).map(|place| self.table.entry(place).epoch);
        let is_plausible = epoch.is_plausible(true, known, self.wall);
        self.stats.implausible += u64::from(!is_plausible);
        is_plausible
    }

    pub(super) fn held(&self, place: MemberIndex) -> (State, Epoch) {
        let entry = self.table.entry(place);
        (entry.state, entry.epoch)
    }

    /// Marks a member as dead or left.
    fn declare(&mut self, place: MemberIndex, state: State, epoch: Epoch) {
        let before = self.table.entry(place).state;
        let id = self.table.entry(place).id();
        self.suspicions.end(place);
        let second = self.second();
        self.table.set(place, state, epoch, second, &mut self.draws.order);
        if before != state {
            match state {
                State::Left => self.emit(Event::Left(id)),
                State::Alive | State::Suspect | State::Dead => self.emit(Event::Dead(id)),
            }
        }
        let until = self.now + self.config.timing.retention;
        let is_reachable = state == State::Dead && !self.table.entry(place).is_address_unknown();
        self.tombstones.add(id, epoch, self.now, until, is_reachable);
        self.news.put(&self.table, place);
        self.limit_tombstones();
    }

    /// Stores a Dead or Left claim about an unknown member, so that older claims do not revive it.
    fn insert_tombstone(&mut self, id: NodeId, epoch: Epoch, state: State) {
        if self.table.len() >= self.config.members_max {
            self.stats.table_full += 1;
            return;
        }
        let address = SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0));
        let record = Record { id, epoch, address, boot: 0, zone: 0, metadata_version: 0, metadata_hash: 0 };
        let second = self.second();
        let place = self.table.insert(&record, state, second, &mut self.draws.order);
        self.tombstones.add(id, epoch, self.now, self.now + self.config.timing.retention, false);
        self.news.put(&self.table, place);
        self.limit_tombstones();
    }

    /// Declares suspects dead when their timeout has expired, and notifies others whose timeout is close.
    pub(super) fn expire_suspicions(&mut self) {
        while let Some(due) = self.suspicions.next_due(self.now) {
            match due {
                Due::Notify(place) => self.give_notice(place),
                Due::TimedOut { place, reported_left: true } => {
                    let epoch = self.table.entry(place).epoch;
                    self.declare(place, State::Left, epoch);
                }
                Due::TimedOut { place, reported_left: false } => {
                    self.stats.declared_dead += 1;
                    let epoch = self.table.entry(place).epoch;
                    self.declare(place, State::Dead, epoch);
                }
            }
        }
    }

    /// Notifies a suspect that its time is almost up.
    ///
    /// After a partition there may be thousands of suspects. Then only some are notified, and an answer from
    /// one of them gives all others more time.
    fn give_notice(&mut self, place: MemberIndex) {
        if self.config.caution.doubt && self.syncing.accused() < NOTICES_MAX {
            let entry = self.table.entry(place);
            self.accuse(entry.id(), entry.epoch);
        }
    }

    /// Removes members that have been dead for the retention time.
    pub(super) fn expire_tombstones(&mut self) {
        while self.tombstones.deadline().is_some_and(|until| until <= self.now) {
            self.forget_oldest();
        }
    }

    fn limit_tombstones(&mut self) {
        let most = DEAD_MIN.max(4 * self.table.size());
        while self.tombstones.all.len() > most {
            self.forget_oldest();
        }
    }

    fn forget_oldest(&mut self) {
        let (_, id, epoch) = self.tombstones.all.pop_front().expect("the caller has seen a tombstone");
        let Some(place) = self.table.find(id) else { return };
        if self.held(place).0.is_live() || self.held(place).1 != epoch {
            return;
        }
        self.news.take(place);
        self.table.remove(place);
        self.descriptions.forget(id);
        self.stats.forgotten += 1;
    }
}
