//! Anti-entropy: compares the tables of two members, and repairs what gossip has lost.
//!
//! Other implementations use push-pull: they exchange whole tables periodically, whether or not these differ. Here
//! every datagram carries a hash of the membership, so two members that agree send nothing more. A member starts a
//! comparison if the hashes differ and one of these conditions holds: neither side has updates left to send, there are
//! more updates than gossip can spread, or an unknown member was mentioned.
//!
//! ```text
//!   this member                                 the other member
//!   Digest: 256 bucket hashes            ─────►
//!                                        ◄───── Differences: (id, epoch, state) in buckets that differ
//!   Exchange: IDs of wanted records,
//!             records the other lacks,
//!             its members that are dead
//!             here                       ─────►
//!                                        ◄───── Exchanged: the records, and members that are dead there
//! ```
//!
//! The cost is proportional to the differences.
//!
//! *Members that the other side considers dead.* After a network partition, each side considers the other dead. If a
//! comparison copied Dead states, a merge would kill all members. If it copied Alive states, dead members would never
//! be removed. It therefore copies neither. Instead, the accused members are notified directly, a few at a time, and
//! refute the accusation with a higher epoch. A member that does not do so within two periods becomes a suspect here,
//! with the local timeout, so the other side's opinion alone never kills a member in a merge. One case is not covered:
//! a local suspicion that began during the partition can time out before the suspect is reached again.
//!
//! Records that are learned through a comparison are gossiped only if there are few of them. A joining member that has
//! just learned of ten thousand members must not announce them all.

use core::time::Duration;
use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use super::member::State;
use super::message::{Body, Header, Kind};
use super::send::FirstItem;
use super::state::{Purpose, Syncing};
use super::table::{BUCKETS, MemberIndex};
use super::{Answer, Card, Epoch, Event, Known, Lifecycle, Question, Swim, Target};
use crate::base::id::NodeId;
use crate::base::primitives::to_usize;
use crate::base::time::Instant;

/// Maximum number of entries in one answer. The rest is compared next time.
const KNOWN_MAX: usize = 20_000;
/// Maximum number of records from a table that are passed on by gossip. If there are more, none is.
const NEWS_MAX: usize = 64;
/// Maximum number of accused members that wait to be notified. Further ones are not added.
const ACCUSED_MAX: usize = 65_536;
/// Maximum number of accused members that are notified per gossip interval.
const NOTIFIED_AT_ONCE: usize = 64;
/// Maximum number of comparisons in progress. One of them is reserved for those that this member starts on its
/// own.
const UNDER_WAY_MAX: usize = 3;
/// Number of periods for which a failed comparison counts. In that time, a different hash alone does not start
/// another one with the same member.
const BACK_OFF_PERIODS: u32 = 30;
/// Maximum number of failed comparisons that are remembered.
const FAILED_MAX: usize = 64;
/// Number of consecutive datagrams with an equal hash that count as convergence.
const AGREED: u32 = 3;

impl Syncing {
    pub(super) fn start(now: Instant, interval: Duration) -> Syncing {
        Syncing {
            next: now + interval,
            not_before: now,
            under_way: Vec::new(),
            failed: VecDeque::new(),
            is_incomplete: false,
            has_disagreed: false,
            agreed: 0,
            accused: VecDeque::new(),
            notified: VecDeque::new(),
        }
    }

    /// Notes that an unknown member was mentioned.
    pub(super) fn note_unknown_member(&mut self) {
        self.is_incomplete = true;
    }

    pub(super) fn has_accusations(&self) -> bool {
        !self.accused.is_empty()
    }

    /// Returns the number of accused members that wait to be notified.
    pub(super) fn accused(&self) -> usize {
        self.accused.len()
    }

    /// Gives notified members more time after a pause of this process. Refutations may have been missed in it.
    pub(super) fn extend(&mut self, by: Duration) {
        for (until, _, _) in &mut self.notified {
            *until = *until + by;
        }
    }
}

impl Swim {
    /// Compares the membership hash in a header with the local one. Starts a table comparison if needed.
    pub(super) fn compare_hash(&mut self, header: &Header, from: Target) {
        if header.membership_hash == self.table.hash() {
            self.syncing.agreed = self.syncing.agreed.saturating_add(1);
            self.syncing.is_incomplete = false;
            if self.syncing.has_disagreed && self.syncing.agreed >= AGREED {
                self.syncing.has_disagreed = false;
                self.emit(Event::Converged(header.membership_hash));
            }
            return;
        }
        self.syncing.has_disagreed = true;
        self.syncing.agreed = 0;
        let gossip_is_over = self.is_settled() && header.is_settled;
        let gossip_is_not_enough = self.is_overwhelmed() || header.is_overwhelmed;
        let is_due = gossip_is_over || gossip_is_not_enough || self.syncing.is_incomplete;
        if is_due && self.may_ask_for_its_hash(from) {
            self.compare_tables(from);
        }
    }

    /// Checks that a different hash in a datagram may start a comparison with its sender.
    ///
    /// Such datagrams make this member send requests. A sender that does not answer them must not block
    /// comparisons with others. A member that knows no live one has no other source, so it does not back off.
    fn may_ask_for_its_hash(&self, from: Target) -> bool {
        let is_it = |other: &Target| other.id == from.id;
        let has_failed = !self.table.live().is_empty()
            && self.syncing.failed.iter().any(|(until, with)| self.now < *until && is_it(with));
        let is_under_way = self.syncing.under_way.iter().any(is_it);
        !has_failed && !is_under_way && self.syncing.under_way.len() + 1 < UNDER_WAY_MAX
    }

    /// Compares tables with a random member at intervals, if recent datagrams had a different hash.
    pub(super) fn sync_if_due(&mut self) {
        if self.syncing.next > self.now {
            return;
        }
        self.syncing.next = self.now + self.config.timing.sync_every(self.table.size());
        if self.syncing.has_disagreed
            && let Some(place) = self.table.random_live(&mut self.draws.heal)
        {
            self.compare_tables(self.target_at(place));
        }
    }

    /// Starts a table comparison with another member, unless one has just started.
    pub(super) fn compare_tables(&mut self, with: Target) {
        // A member without seeds depends on being contacted by others. It compares tables like all other
        // members.
        let is_here = matches!(
            self.lifecycle,
            Lifecycle::Idle | Lifecycle::Active | Lifecycle::Isolated | Lifecycle::Joining
        );
        if !is_here || self.now < self.syncing.not_before || self.syncing.under_way.len() >= UNDER_WAY_MAX {
            return;
        }
        let buckets = self.table.buckets().to_vec();
        if self.ask(with, Purpose::Digest, Question::Digest(buckets)) {
            self.stats.syncs += 1;
            self.syncing.under_way.push(with);
            self.syncing.is_incomplete = false;
            self.syncing.not_before = self.now + self.period() / 2;
        }
    }

    /// Removes a comparison that has finished or failed.
    pub(super) fn sync_has_ended(&mut self, with: Target) {
        let is_it = |other: &Target| other.address == with.address;
        if let Some(position) = self.syncing.under_way.iter().position(is_it) {
            self.syncing.under_way.swap_remove(position);
        }
    }

    /// Handles the failure of a comparison.
    pub(super) fn sync_has_failed(&mut self, with: Target) {
        self.sync_has_ended(with);
        if self.syncing.failed.len() == FAILED_MAX {
            self.syncing.failed.pop_front();
        }
        self.syncing.failed.push_back((self.now + self.period().saturating_mul(BACK_OFF_PERIODS), with));
    }

    /// Returns the entries in all buckets whose hashes differ from `theirs`.
    pub(super) fn differences(&mut self, theirs: &[u64]) -> Answer {
        let mut buckets = Vec::new();
        let mut known = Vec::new();
        if theirs.len() == BUCKETS {
            // The first bucket is random, so that entries that do not fit are compared another time.
            let first = to_usize(self.draws.heal.below(256));
            let ours = self.table.buckets();
            for bucket in (0..BUCKETS).map(|step| (first + step) % BUCKETS) {
                if theirs[bucket] == ours[bucket] {
                    continue;
                }
                if known.len() >= KNOWN_MAX {
                    break;
                }
                buckets.push(u8::try_from(bucket).expect("there are 256 buckets"));
                known.extend(self.table.bucket(bucket).map(|place| self.known(place)));
            }
        }
        Answer::Differences { buckets, known }
    }

    fn known(&self, place: MemberIndex) -> Known {
        let entry = self.table.entry(place);
        Known { id: entry.id(), epoch: entry.epoch, state: entry.state, word: self.table.word(place) }
    }

    /// Processes the differences: determines which records to request and which to send.
    pub(super) fn differ(&mut self, from: Target, mut buckets: Vec<u8>, mut known: Vec<Known>) {
        buckets.sort_unstable();
        buckets.dedup();
        known.truncate(KNOWN_MAX * 2);
        known.sort_unstable_by_key(|known| known.id);
        known.dedup_by_key(|known| known.id);
        let mut wanted = Vec::new();
        let mut cards = Vec::new();
        let mut accused = Vec::new();
        for theirs in &known {
            match self.weigh(*theirs, from) {
                Weight::Same => {}
                Weight::Wanted => wanted.push(theirs.id),
                Weight::Lacking(place) => cards.extend(self.card_if_said(place)),
                Weight::Accused(epoch) => accused.push((theirs.id, epoch)),
            }
        }
        for bucket in buckets {
            // What does not fit is compared next time, because the other side then starts at another bucket.
            if cards.len() >= KNOWN_MAX {
                break;
            }
            for place in self.table.bucket(usize::from(bucket)) {
                let entry = self.table.entry(place);
                let is_mentioned = known.binary_search_by_key(&entry.id(), |known| known.id).is_ok();
                if !is_mentioned && entry.state.is_live() {
                    cards.extend(self.card_if_said(place));
                }
            }
        }
        let is_nothing = wanted.is_empty() && cards.is_empty() && accused.is_empty();
        let question = Question::Exchange { wanted, cards, accused };
        if is_nothing || !self.ask(from, Purpose::Exchange, question) {
            self.sync_has_ended(from);
        }
    }

    /// Compares the other side's entry for a member with the local one.
    fn weigh(&mut self, theirs: Known, from: Target) -> Weight {
        let Some(place) = self.table.find(theirs.id) else {
            return if theirs.state.is_live() { Weight::Wanted } else { Weight::Same };
        };
        if theirs.id == self.config.id && theirs.state == State::Left {
            self.start_later_generation(theirs.epoch);
        }
        let (state, epoch) = self.held(place);
        let word = self.table.word(place);
        let is_disputed = theirs.epoch == epoch && theirs.word != word && theirs.word != 0 && word != 0;
        if is_disputed && state.is_live() && theirs.state.is_live() {
            // Only the owner knows which record is correct. A new epoch resolves the conflict.
            self.accuse(theirs.id, epoch);
            return Weight::Same;
        }
        if theirs.state == State::Left && from.id == Some(theirs.id) {
            self.apply_left(theirs.id, theirs.epoch, theirs.id, None);
            return Weight::Same;
        }
        let is_unsaid = theirs.epoch == epoch && word == 0 && theirs.word != 0;
        match (state.is_live(), theirs.state.is_live()) {
            (true, true) if is_unsaid => Weight::Wanted,
            (true, true) if theirs.epoch > epoch => Weight::Wanted,
            (true, true) if theirs.epoch < epoch => Weight::Lacking(place),
            (true, false) if theirs.epoch >= epoch => {
                self.accuse(theirs.id, theirs.epoch);
                Weight::Same
            }
            (true, false) => Weight::Lacking(place),
            (false, true) if theirs.epoch > epoch => Weight::Wanted,
            (false, true) => Weight::Accused(epoch),
            (true, true) | (false, false) => Weight::Same,
        }
    }

    /// Answers an exchange: applies the records and accusations of the other side, and returns the requested
    /// records.
    pub(super) fn exchange(
        &mut self,
        wanted: &[NodeId],
        cards: Vec<Card>,
        accused: Vec<(NodeId, Epoch)>,
        from: NodeId,
    ) -> Answer {
        let theirs = self.apply_cards(cards, Some(from));
        self.accuse_all(accused);
        let places = wanted.iter().take(KNOWN_MAX * 2).filter_map(|id| self.table.find(*id));
        let live = places.filter(|place| self.held(*place).0.is_live());
        let cards = live.filter_map(|place| self.card_if_said(place)).collect();
        Answer::Exchanged { cards, accused: theirs }
    }

    pub(super) fn exchanged(&mut self, from: Target, cards: Vec<Card>, accused: Vec<(NodeId, Epoch)>) {
        self.sync_has_ended(from);
        self.apply_cards(cards, from.id);
        self.accuse_all(accused);
    }

    /// Applies records from another table. Returns the members that are considered dead here in spite of them.
    fn apply_cards(&mut self, cards: Vec<Card>, from: Option<NodeId>) -> Vec<(NodeId, Epoch)> {
        let is_news = cards.len() <= NEWS_MAX;
        let mut dead = Vec::new();
        for card in cards.iter().take(KNOWN_MAX * 2) {
            self.apply_card(card, from == Some(card.record.id), is_news);
            if let Some(place) = self.table.find(card.record.id)
                && let (State::Dead | State::Left, epoch) = self.held(place)
            {
                dead.push((card.record.id, epoch));
            }
        }
        dead
    }

    fn accuse_all(&mut self, accused: Vec<(NodeId, Epoch)>) {
        for (id, epoch) in accused.into_iter().take(KNOWN_MAX * 2) {
            self.accuse(id, epoch);
        }
    }

    /// Handles an accusation that `id` is dead as of `epoch`. The accused member is notified, unless it has a
    /// higher epoch.
    pub(super) fn accuse(&mut self, id: NodeId, epoch: Epoch) {
        if id == self.config.id {
            self.accused(epoch, None, None);
            return;
        }
        let Some(place) = self.table.find(id) else { return };
        let (state, held) = self.held(place);
        let is_plausible = epoch.is_plausible(true, Some(held), self.wall);
        if !is_plausible {
            self.stats.implausible += 1;
        } else if state.is_live() && epoch >= held && self.syncing.accused.len() < ACCUSED_MAX {
            self.syncing.accused.push_back((id, epoch));
        }
    }

    /// Notifies some of the accused members. This happens together with gossip.
    pub(super) fn tell_accused(&mut self) {
        let mut notified = 0;
        while notified < NOTIFIED_AT_ONCE {
            let Some((id, epoch)) = self.syncing.accused.pop_front() else { return };
            let Some(place) = self.table.find(id) else { continue };
            let (state, held) = self.held(place);
            if !state.is_live() || held > epoch {
                continue;
            }
            let to = self.target_at(place);
            self.stats.accusations_passed_on += 1;
            self.send(to, Kind::Gossip, Body::Empty, 0, FirstItem::Accusation(epoch));
            self.syncing.notified.push_back((self.now + self.period().saturating_mul(2), id, epoch));
            notified += 1;
        }
    }

    /// Starts suspicions of notified members that have not refuted the accusation, a few per period.
    pub(super) fn doubt_accused(&mut self) {
        let most = 3.max(self.table.size() / 20);
        let mut doubted = 0;
        while doubted < most
            && let Some((_, id, epoch)) =
                self.syncing.notified.pop_front_if(|(until, _, _)| *until <= self.now)
        {
            let Some(place) = self.table.find(id) else { continue };
            let (state, held) = self.held(place);
            if state == State::Alive && held <= epoch {
                self.apply_suspect(id, epoch, self.config.id, None);
                doubted += 1;
            }
        }
    }
}

/// Result of comparing the entries for one member.
#[derive(Clone, Deserialize, Serialize)]
enum Weight {
    /// Nothing has to be done.
    Same,
    /// The other side's record is newer.
    Wanted,
    /// The local record is newer.
    Lacking(MemberIndex),
    /// The member is alive for the other side, and dead here as of this epoch.
    Accused(Epoch),
}
